//! The ways in which a connection's client receives messages.
//!
//! | Type | Job |
//! | --- | --- |
//! | [`consumers::Consumers`] | `basic.consume`: attaches each consumer to its queue's partitions, and detaches it |
//! | [`consumer::LocalConsumer`] | One consumer in one partition: its flow control, and the sending of its deliveries |
//! | [`gets::Gets`] | `basic.get` |
//! | [`replies::ReplyConsumers`] | Direct reply-to |
//! | [`leases::HeldLeases`] | What a consumer and a channel's gets have in common: receipts, traces and settlements |
//!
//! [`Receivers`] passes on what may concern any of them.

mod consumer;
mod consumers;
mod gets;
mod leases;
mod pace;
mod pool_access;
mod replies;

use leveret_amqp::FieldTable;
use leveret_base::{ChannelId, ConsumerId, QueueId, SetId};
use leveret_client::{ChannelAnswer, Lease, SettleOutcome, Settlement};
use leveret_control::{PendingReply, SkippedEntries};
use leveret_queue::set::{Command, LeaseSettlement, TimedOut};

use crate::node::{Broker, random_name};
use crate::observe::stats::QueueType;
use crate::rules::answers::{outcome_of, requeues};
use crate::work::ClientIo;
use consumers::Consumers;
use gets::Gets;
use leases::HeldLeases;
use replies::ReplyConsumers;

/// One channel of a connection, or all of them.
#[derive(Clone, Copy)]
pub(crate) enum ChannelScope {
    One(ChannelId),
    All,
}

impl ChannelScope {
    fn includes(self, channel: ChannelId) -> bool {
        match self {
            Self::One(one) => one == channel,
            Self::All => true,
        }
    }
}

/// The place of a settlement's leases.
pub(crate) enum LeasePlace {
    Set(SetId, LeaseSettlement),
    /// The consumer reads a stream by its cursor, or the messages have already been requeued.
    Nowhere,
    /// The broker set has ended all leases of their holder.
    Ended,
}

/// All consumers and gets of a connection.
pub(crate) struct Receivers {
    pub consumers: Consumers,
    pub gets: Gets,
    pub replies: ReplyConsumers,
}

impl Receivers {
    pub fn new(node: &Broker) -> Self {
        Self {
            consumers: Consumers::new(node.cluster.topology().parts_version()),
            gets: Gets::default(),
            replies: ReplyConsumers::default(),
        }
    }

    pub fn uses(&self, queue: QueueId) -> bool {
        self.consumers
            .leases()
            .chain(self.gets.leases())
            .any(|leases| leases.queue() == queue)
    }

    /// Handles `basic.cancel`.
    pub fn cancel(&mut self, io: &mut ClientIo, channel: ChannelId, consumer: ConsumerId) {
        if self.replies.cancel(io, consumer) || !self.consumers.cancel(io, channel, consumer) {
            io.frontend.answer_channel(channel, ChannelAnswer::Done);
        }
    }

    /// Sends the client's settlements to the broker sets.
    pub fn settle(&mut self, io: &mut ClientIo, settlements: &[Settlement]) {
        settlements
            .iter()
            .for_each(|settlement| self.settle_one(io, settlement, false));
    }

    /// Accounts for a settlement, and sends it to its broker set unless a commit has applied it.
    #[inline]
    pub fn settle_one(&mut self, io: &mut ClientIo, settlement: &Settlement, is_applied: bool) {
        let is_reject = settlement.outcome == SettleOutcome::Reject;
        if is_reject && let Some(leases) = self.leases_of(settlement.consumer) {
            let (channel, set, queue) = (leases.channel(), leases.set(), leases.queue());
            self.gets.expect_dead_letters(channel, set, queue);
        }
        if !self.consumers.settle(io, settlement, is_applied) {
            self.gets.settle(io, settlement, is_applied);
        }
    }

    /// Returns the broker set that a holder's settlements are sent to.
    pub fn set_of(&self, holder: ConsumerId) -> Option<SetId> {
        self.leases_of(holder).map(HeldLeases::set)
    }

    /// Returns the place of the leases that a transaction is about to settle.
    pub fn locate(&self, node: &Broker, settlement: &Settlement) -> LeasePlace {
        let Settlement {
            consumer,
            first,
            last,
            outcome,
        } = *settlement;
        let (set, queue) = match self.leases_of(consumer) {
            Some(leases) => {
                if requeues(outcome) {
                    leases.close_pool(node);
                }
                (leases.set(), leases.queue())
            }
            None if requeues(outcome) || self.consumers.contains(consumer) => {
                return LeasePlace::Nowhere;
            }
            None => match self.consumers.partition_of_cancelled(consumer) {
                Some(partition) => partition,
                None => return LeasePlace::Ended,
            },
        };
        LeasePlace::Set(
            set,
            LeaseSettlement {
                queue,
                consumer,
                first,
                last,
                outcome: outcome_of(outcome),
            },
        )
    }

    /// Returns the leases of a consumer or a get holder. A consumer that reads a stream by its cursor has none.
    fn leases_of(&self, holder: ConsumerId) -> Option<&HeldLeases> {
        self.consumers
            .leases_of(holder)
            .or_else(|| self.gets.leases_of(holder))
    }

    pub fn annotate(&self, io: &mut ClientIo, lease: Lease, headers: &FieldTable) {
        if let Some(leases) = self.leases_of(lease.consumer) {
            leases.annotate(io, lease.no, headers);
        }
    }

    /// Handles a lease that was settled by its receipt. The channel may still settle it, but does not have to.
    pub fn on_settled_by_receipt(&mut self, io: &mut ClientIo, holder: ConsumerId, no: u64) {
        self.consumers.on_settled_by_receipt(io, holder, no);
        self.gets.on_settled_by_receipt(io, holder, no);
    }

    /// Handles a broker set's cancellation of a consumer or a get holder.
    pub fn on_cancelled(&mut self, io: &mut ClientIo, holder: ConsumerId) {
        self.consumers.cancel_after_held(io, holder);
        self.gets.revoke_where(io, |leases| leases.id() == holder);
    }

    /// Handles a consumer timeout: cancels the consumer if its client expects that, and closes its channel otherwise.
    pub fn on_timed_out(&mut self, io: &mut ClientIo, event: TimedOut) {
        let Some(leases) = self.leases_of(event.consumer) else {
            return;
        };
        let expects_close = event.timeout.is_some()
            && io.frontend.expects_close_at_timeout(
                leases.channel(),
                leases.queue_type() == QueueType::Classic,
            );
        let cancels = !event.close && !expects_close && io.frontend.supports_cancel_notify();
        leases.report_timeout(io, event.timeout, cancels);
        // A queue that ends without consumers does not wait for this one to continue.
        let queue_stays = io
            .node
            .record_of(leases.queue())
            .is_some_and(|record| !io.node.queue_config(&record).deletes_itself());
        if cancels {
            self.consumers
                .stop_for(io, event.consumer, event.timeout.is_some() && queue_stays);
        }
    }

    /// Lets the consumers and gets that wait for a queue's lease pool try again.
    pub fn on_pool_available(&mut self, io: &mut ClientIo, queue: QueueId) {
        self.consumers.on_pool_available(&mut io.work, queue);
        self.gets.on_pool_available(&mut io.work, queue);
    }

    /// Cancels the consumers of a set that has lost track of them, which makes their messages available again.
    pub fn on_set_lost(&mut self, io: &mut ClientIo, set: SetId) {
        let lost = self.consumers.subscribed_in(set);
        if lost.is_empty() && !self.gets.leases().any(|leases| leases.set() == set) {
            return;
        }
        drop(self.consumers.end_no_ack(io, |leases| leases.set() == set));
        io.context.push(set, &close_session(io, ChannelScope::All));
        self.gets.revoke_where(io, |leases| leases.set() == set);
        self.consumers.revoke_opening(set);
        for consumer in lost {
            self.consumers.on_cancelled(io, consumer);
        }
    }

    /// Reconciles the leases after this node's replica has installed a snapshot. Consumers get the messages that were leased in the skipped
    /// entries. The other leases of those entries are given back.
    pub fn on_skipped(&mut self, io: &mut ClientIo, set: SetId, skipped: &SkippedEntries) {
        self.consumers.on_skipped(io, set, skipped);
        for (holder, held) in skipped.held_by_session(io.context.caller.session) {
            if self.consumers.contains(holder) {
                continue;
            }
            let next_no = self
                .gets
                .leases_of(holder)
                .map_or(0, |leases| leases.first_unseen(&io.work));
            for delivery in held
                .deliveries
                .iter()
                .filter_map(|run| run.from_no(next_no))
            {
                io.requeue(set, &delivery);
            }
        }
    }

    /// Sends the commands that release the leases and detach the consumers of closing channels. Returns their replies.
    pub fn begin_close(&mut self, io: &mut ClientIo, scope: ChannelScope) -> Vec<PendingReply> {
        self.consumers.return_unsent(io, scope);
        self.gets.stop_waiting(io, scope);
        if matches!(scope, ChannelScope::All) && io.node.supervisor.is_stopping() {
            self.consumers.keep_auto_delete_queues(io);
        }
        let is_closing = |leases: &HeldLeases| scope.includes(leases.channel());
        let mut replies = self.consumers.end_no_ack(io, is_closing);
        let all = self.consumers.leases().chain(self.gets.leases());
        let mut sets: Vec<SetId> = all
            .filter(|one| is_closing(one))
            .map(HeldLeases::set)
            .collect();
        sets.sort_unstable();
        sets.dedup();
        let close = close_session(io, scope);
        // The client does not wait for a set that stores only a limit.
        for set in self.consumers.limited_sets(scope) {
            if !sets.contains(&set) {
                io.context.push(set, &close);
            }
        }
        replies.extend(
            sets.into_iter()
                .filter_map(|set| io.send_request(set, &close)),
        );
        replies
    }

    /// Removes the state of closed channels.
    pub fn forget(&mut self, io: &mut ClientIo, scope: ChannelScope) {
        self.consumers.forget_channels(io, scope);
        self.gets.forget_channels(io, scope);
        self.replies.forget_channels(io, scope);
    }
}

fn close_session(io: &ClientIo, scope: ChannelScope) -> Command {
    Command::CloseSession {
        session: io.context.caller.session,
        channel: match scope {
            ChannelScope::One(channel) => Some(channel.0),
            ChannelScope::All => None,
        },
    }
}

/// Changes the node's count of consumers.
fn count_consumers(io: &ClientIo, change: i64) {
    io.node.stats.consumers.add(change);
    io.node
        .stats
        .consumers_by_protocol
        .add(io.context.tally.protocol, change);
}

/// Returns the client's consumer tag, or generates one.
fn tag_or_generated(tag: &str) -> String {
    if tag.is_empty() {
        format!("amq.ctag-{}", random_name())
    } else {
        tag.to_owned()
    }
}
