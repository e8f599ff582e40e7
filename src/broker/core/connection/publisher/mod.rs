//! A connection's publishes and transactions: returns, confirms and commits. [`crate::publish::message`] routes and appends the messages.

mod key_changes;
mod receipts;
mod transactions;

use std::convert::Infallible;
use std::sync::Arc;

use tokio::sync::oneshot;

use leveret_base::{BrokerError, ChannelId, ErrorCode, QueueId};
use leveret_client::{ChannelAnswer, Frontend, OutgoingMessage, PublishRequest};
use leveret_cluster::{Event, LeaseStatus};
use leveret_queue::set::{Command, KeyRole};

use crate::node::Broker;
use crate::node::receipt::RECEIPTS_EXCHANGE;
use crate::observe::meters::MessageCounter;
use crate::observe::tally::Tally;
use crate::publish::confirms::{ConfirmOutcome, PublishResult};
use crate::publish::message::MessageRef;
use crate::publish::message_keys::KEYS_EXCHANGE;
use crate::publish::publisher::ConfirmTicket;
use crate::publish::routes::Route;
use crate::work::{ClientIo, Posted};
use transactions::Transactions;

/// The reason why a publish must wait.
#[derive(Clone, Copy)]
pub(super) enum PublishWait {
    /// A target queue is being switched to another broker set in this version of the topology.
    Switch(u64),
    /// The disks of a target queue are full in this version of the topology.
    Disk(u64),
    /// This node's copy of the topology may be outdated.
    Lease,
}

impl PublishWait {
    /// A node that is shutting down does not wait.
    #[inline]
    fn of(node: &Broker, route: &Route) -> Option<Self> {
        let version = route.switching.or(route.full)?;
        let wait = if route.full.is_some() {
            Self::Disk(version)
        } else {
            Self::Switch(version)
        };
        (!node.supervisor.is_stopping()).then_some(wait)
    }
}

/// A commit whose messages have been appended. Its settlements follow.
pub(super) struct StartedCommit {
    channel: ChannelId,
    first_number: u64,
    ended: oneshot::Receiver<Infallible>,
}

/// The publishing side of a connection's channels.
#[derive(Default)]
pub(super) struct ChannelPublisher {
    transactions: Transactions,
    /// Whether the client is a shovel, a federation link or a migration ([`crate::LINK_PRODUCT`]).
    is_link: bool,
}

impl ChannelPublisher {
    pub fn new(is_link: bool) -> Self {
        Self {
            is_link,
            ..Self::default()
        }
    }

    /// Publishes one message outside a transaction, unless it has to wait.
    ///
    /// # Errors
    /// The error that closes the channel.
    #[inline]
    pub fn publish(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        publish: &PublishRequest,
        lease: LeaseStatus,
    ) -> Result<Option<PublishWait>, BrokerError> {
        let ticket = publish
            .confirm
            .map(|number| ConfirmTicket::new(channel, number));
        if publish.exchange == RECEIPTS_EXCHANGE.as_bytes() {
            return receipts::publish(io, publish, ticket);
        }
        if publish.exchange == KEYS_EXCHANGE.as_bytes() {
            return if lease == LeaseStatus::Held {
                key_changes::publish(io, publish, ticket)
            } else {
                Ok(Some(PublishWait::Lease))
            };
        }
        let Some(route) = io
            .context
            .route_under(lease, &MessageRef::from(publish))
            .transpose()
        else {
            return Ok(Some(PublishWait::Lease));
        };
        if let Some(wait) = route
            .as_ref()
            .ok()
            .and_then(|route| PublishWait::of(&io.node, route))
        {
            return Ok(Some(wait));
        }
        // A publish that waits for a permission or for the lease is counted when it is retried.
        if route.is_ok()
            || (lease == LeaseStatus::Held && io.context.caller.user.remote().is_none())
        {
            io.context
                .tally
                .received(channel, publish.body.size, ticket.is_some());
        }
        self.send(io, channel, publish, &*route?, ticket);
        Ok(None)
    }

    /// Appends a routed message. If no queue takes it, returns it to the publisher or drops it, and confirms it at once. A message that is
    /// too large for one of its queues is nacked, like one that a full queue refuses, unless a link sent it and another queue takes it.
    fn send(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        publish: &PublishRequest,
        route: &Route,
        mut ticket: Option<ConfirmTicket>,
    ) {
        let message = MessageRef::from(publish);
        if self.is_link {
            io.context.key_role = KeyRole::Forwarded;
        }
        let plan = io.context.plan(&message, route);
        let is_settled_by_others = self.is_link && !route.unroutable;
        let is_refused = !route.limits.is_complete() && !is_settled_by_others;
        if let Some(ticket) = ticket.take_if(|_| is_refused) {
            self.report_outcome(io, ticket, PublishResult::Refused(None));
        }
        if !io.context.append(channel, &message, &plan, ticket) && !is_refused {
            handle_unroutable(io, channel, publish);
        }
        if let Some(ticket) = ticket.filter(|_| plan.targets.is_empty()) {
            self.report_outcome(io, ticket, PublishResult::Stored);
        }
    }

    /// Reports the outcome of a publish that waits for no broker set.
    fn report_outcome(&mut self, io: &mut ClientIo, ticket: ConfirmTicket, result: PublishResult) {
        let outcome = ConfirmOutcome {
            channel: ticket.channel,
            numbers: ticket.number..=ticket.number,
            result,
            tx: ticket.tx,
        };
        self.pass_on(&io.node, &mut io.frontend, &mut io.context.tally, outcome);
    }

    /// Passes an outcome on to the publisher or to its transaction.
    #[inline]
    fn pass_on(
        &mut self,
        node: &crate::Broker,
        frontend: &mut dyn Frontend,
        tally: &mut Tally,
        outcome: ConfirmOutcome,
    ) {
        let (channel, numbers) = (outcome.channel, outcome.numbers);
        let is_stored = outcome.result == PublishResult::Stored;
        if outcome.tx {
            self.transactions
                .record_outcome(channel, numbers, is_stored);
        } else if is_stored {
            tally.count(
                channel,
                MessageCounter::Confirm,
                numbers.end() - numbers.start() + 1,
            );
            frontend.confirm(channel, numbers);
        } else {
            tally.touch(channel);
            let full = match outcome.result {
                PublishResult::Refused(Some(queue)) => node.topology().read(|topology| {
                    Some(topology.queue_table().governing_queue(queue)?.name.clone())
                }),
                _ => None,
            };
            numbers.for_each(|number| match &full {
                Some(queue) => frontend.nack_for_queue(channel, number, queue),
                None => frontend.nack_publish(channel, number),
            });
        }
    }

    /// Sends the confirms and answers the commits that an event decides.
    pub fn on_event(&mut self, io: &mut ClientIo, event: &Event) {
        io.context.on_publish_event(event, |tally, outcome| {
            self.pass_on(&io.node, &mut io.frontend, tally, outcome)
        });
        self.answer_commits(io);
    }

    /// Checks whether a transactional publish would be accepted, and remembers its route. Returns `false` if it needs a better lease.
    ///
    /// # Errors
    /// The error that closes the channel.
    pub fn check(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        publish: &PublishRequest,
        lease: LeaseStatus,
    ) -> Result<bool, BrokerError> {
        let Some(route) = io.context.route_under(lease, &MessageRef::from(publish))? else {
            return Ok(false);
        };
        if let Some(index) = publish.confirm {
            self.transactions.remember_route(channel, index, route);
        }
        io.frontend.answer_channel(channel, ChannelAnswer::Done);
        Ok(true)
    }

    /// Sends a transaction's messages in order, along the routes chosen when they were published.
    ///
    /// # Errors
    /// Nothing was sent, because one of the messages has to wait.
    pub fn begin_commit(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        publishes: &[PublishRequest],
    ) -> Result<StartedCommit, PublishWait> {
        // Consecutive messages usually have the same route.
        let runs = self.transactions.routes(channel).chunk_by(Arc::ptr_eq);
        let runs: Vec<(Route, usize)> = runs
            .map(|run| (run[0].with_current_placement(&io.node), run.len()))
            .collect();
        if let Some(wait) = runs
            .iter()
            .find_map(|(route, _)| PublishWait::of(&io.node, route))
        {
            return Err(wait);
        }
        let (first_number, ended) = self
            .transactions
            .begin_commit(channel, publishes.len() as u64);
        let mut routes = runs
            .iter()
            .flat_map(|(route, count)| std::iter::repeat_n(route, *count));
        for (number, publish) in (first_number..).zip(publishes) {
            let Some(route) = routes.next() else {
                self.transactions
                    .record_outcome(channel, number..=number, false);
                break;
            };
            io.context.tally.received(channel, publish.body.size, false);
            self.send(
                io,
                channel,
                publish,
                route,
                Some(ConfirmTicket::of_commit(channel, number)),
            );
        }
        // The commit must not wait for the broker sets of earlier acknowledgements.
        io.context.pushed.forget_deferred();
        Ok(StartedCommit {
            channel,
            first_number,
            ended,
        })
    }

    /// Handles the end of a commit's wait for its broker sets. The outcomes of its publishes may arrive before or after that.
    pub fn on_commit_applied(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        first_number: u64,
        is_applied: bool,
    ) {
        self.transactions
            .record_applied(channel, first_number, is_applied);
        self.answer_commits(io);
    }

    /// Answers the commits whose result is known.
    fn answer_commits(&mut self, io: &mut ClientIo) {
        while let Some((channel, has_succeeded)) = self.transactions.take_decided() {
            let answer = if has_succeeded {
                ChannelAnswer::Done
            } else {
                let text = "partial tx completion";
                ChannelAnswer::Failed(BrokerError::new(ErrorCode::PreconditionFailed, text))
            };
            io.frontend.answer_channel(channel, answer);
        }
    }

    pub fn forget(&mut self, io: &mut ClientIo, channel: ChannelId) {
        io.context.publisher.forget(channel);
        self.transactions.forget(channel);
    }
}

impl StartedCommit {
    /// Waits until every broker set has applied the commit's messages and settlements.
    pub fn await_sets(self, io: &mut ClientIo) {
        // A no-op command serves as a barrier: its reply arrives once all earlier commands are applied.
        let barrier = Command::Inspect {
            queue: QueueId(0),
            touch: false,
        };
        let sets = io.context.pushed.sets();
        let answers: Vec<_> = sets
            .filter_map(|set| io.send_request(set, &barrier))
            .collect();
        let Self {
            channel,
            first_number,
            ended,
        } = self;
        io.tasks.wait_for(async move {
            let applied = async {
                for answer in answers {
                    answer.reply().await.ok()?;
                }
                Some(())
            };
            tokio::select! {
                biased;
                _ = ended => None,
                applied = applied => Some(Posted::Committed {
                    channel,
                    first_number,
                    is_applied: applied.is_some(),
                }),
            }
        });
    }
}

fn handle_unroutable(io: &mut ClientIo, channel: ChannelId, publish: &PublishRequest) {
    io.context.tally.unroutable(channel, publish.mandatory);
    if publish.mandatory {
        let message = OutgoingMessage {
            exchange: &publish.exchange,
            routing_key: &publish.routing_key,
            properties: &publish.properties.0,
            body: &publish.body.parts.concat(),
            source: None,
        };
        io.frontend
            .return_message(channel, publish.confirm, message);
    }
}
