//! The connection's side of a consumer: its partitions, its unsettled messages and its credit window.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use leveret_amqp::FieldTable;
use leveret_base::{BrokerError, ChannelId, ConsumerId, ErrorCode, HashMap, QueueId, SetId};
use leveret_client::{ChannelAnswer, FailedOperation};
use leveret_cluster::{PendingReply, SkippedEntries};
use leveret_queue::set::{Command, ConsumerConfig, Credit, Delivery, HeldMessages, TimedOut};
use leveret_topology::StreamFilter;

use crate::SettleOutcome;
use crate::connection::consume::claim::{PoolAccess, PoolWaiter};
use crate::connection::consume::lease_ahead::LeaseAhead;
use crate::connection::consume::no_ack::Announcements;
use crate::connection::consume::receipt_tags::ReceiptTags;
use crate::connection::consume::send_window::SendWindow;
use crate::connection::{Connection, Posted, Work};
use crate::observe::stats::QueueType;
use crate::rules::answers::settle_command;

/// Messages sent to a no-ack consumer are reported to its broker set within this time, however few they are. Until then, the broker set
/// keeps them.
const REPORT_SENT_WITHIN: Duration = Duration::from_secs(1);

/// The kind and state of a lease holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HolderKind {
    /// A `basic.consume` that is still pending. Deliveries wait for consume-ok.
    Opening,
    /// basic.consume.
    Open,
    /// Cancelled; its unsettled messages may still be settled.
    Cancelled,
    /// A channel's basic.get on one queue.
    Holder,
    /// Direct reply-to.
    Replies,
    /// Receives the messages of an additional partition on behalf of another consumer.
    Part,
}

/// The connection's state of one consumer or other lease holder.
#[derive(Debug)]
pub(crate) struct LocalConsumer {
    pub channel: ChannelId,
    pub set: SetId,
    pub kind: HolderKind,
    pub queue: QueueId,
    /// The consumer whose tag its deliveries carry: itself, or for a `Part` the main consumer.
    pub main: ConsumerId,
    /// The sets and IDs under which a main consumer is attached, including its own. Empty for a `Part`.
    pub parts: Vec<(SetId, ConsumerId)>,
    /// The configuration with which it is attached to further partitions.
    pub config: Option<ConsumerConfig>,
    pub no_ack: bool,
    /// Deliveries carry x-delivery-count and x-acquired-count (quorum queues).
    pub has_delivery_counts: bool,
    /// Its queue is a stream.
    pub stream: bool,
    /// It reads the queue's retained messages without consuming them.
    pub reads_retained: bool,
    /// Set if its deliveries carry receipts.
    pub receipts: Option<Box<ReceiptTags>>,
    /// The header in which its deliveries carry their position, and the ID of its partition as a source.
    pub sequence: Option<(Arc<str>, u128)>,
    /// Its stream filter.
    pub filter: Option<Arc<StreamFilter>>,
    /// Set if its credit is a window instead of a prefetch.
    pub window: Option<SendWindow>,
    /// The prefetch from `basic.qos`. 0 means unlimited.
    pub prefetch: u32,
    /// Arguments of basic.consume.
    pub arguments: FieldTable,
    /// Delivered and not settled.
    pub unsettled: u64,
    /// The next delivery number to send, not counting deliveries in the work queue.
    pub next_no: u64,
    /// For a `Part`, the sequence number of the command that attached it.
    pub attach_seq: u64,
    /// Whether its client is cancelling it.
    pub cancelling: bool,
    /// Deliveries that arrived before the subscription was answered, or that wait for link credit or for their announcement.
    pub early: Vec<(Delivery, Option<Bytes>)>,
    pub announcements: Announcements,
    /// Messages leased beyond its prefetch.
    pub ahead: LeaseAhead,
    pub pool: PoolAccess,
    /// For a get holder: whether the broker set has answered one of its gets with a message.
    pub has_fetched: bool,
    /// Its queue has message groups.
    pub groups: bool,
    /// Settlements that may not have been sent to the set yet.
    pub unflushed_settlements: u64,
    /// Set if it reads a stream without leases.
    pub cursor: Option<Box<crate::connection::consume::stream_cursor::StreamCursor>>,
    /// Set if its broker set leases by its link credit.
    pub link: Option<crate::connection::consume::credit::LinkProgress>,
}

impl LocalConsumer {
    /// Creates a consumer with default settings and no deliveries.
    pub(crate) fn new(
        channel: ChannelId,
        set: SetId,
        kind: HolderKind,
        queue: QueueId,
        main: ConsumerId,
    ) -> Self {
        Self {
            channel,
            set,
            kind,
            queue,
            main,
            parts: Vec::new(),
            config: None,
            no_ack: false,
            has_delivery_counts: false,
            stream: false,
            reads_retained: false,
            receipts: None,
            sequence: None,
            filter: None,
            window: None,
            prefetch: 0,
            arguments: FieldTable::default(),
            unsettled: 0,
            next_no: 1,
            attach_seq: 0,
            cancelling: false,
            early: Vec::new(),
            announcements: Announcements::default(),
            ahead: LeaseAhead::default(),
            pool: PoolAccess::default(),
            has_fetched: false,
            groups: false,
            unflushed_settlements: 0,
            cursor: None,
            link: None,
        }
    }

    /// Moves its held deliveries to the front of the connection's work queue.
    pub(in crate::connection) fn resume_deliveries(&mut self, work: &mut VecDeque<Work>) {
        for (delivery, body) in self.early.drain(..).rev() {
            work.push_front(Work::Deliver(self.set, delivery, body));
        }
    }

    /// Returns whether its set keeps delivered messages until they are reported as sent. An in-memory set does not.
    pub(super) fn keeps_unsent(&self) -> bool {
        self.window.is_some() && self.no_ack && !self.reads_retained && !self.set.is_local()
    }

    /// Returns whether its broker set still keeps messages that have been sent.
    fn has_unreported(&self) -> bool {
        self.keeps_unsent() && self.window.is_some_and(|window| window.is_used())
    }

    /// Counts `settled` more settlements, and returns whether they must be sent at once. That is so if the set counts half of the prefetch
    /// as used and little is buffered ahead, if the next message of a group may be waiting, or if the set is local.
    pub(crate) fn needs_flush(&mut self, settled: u64) -> bool {
        self.unflushed_settlements += settled;
        let full = match self.config.map(|config| config.credit) {
            Some(Credit::Prefetch(prefetch)) => {
                (self.unsettled + self.unflushed_settlements) * 2 >= prefetch.into()
            }
            Some(Credit::Window(_)) => false,
            None => true,
        };
        let needs_flush = (full && !self.ahead.has_enough_buffered(self.unflushed_settlements))
            || self.groups
            || self.set.is_local();
        if needs_flush {
            self.unflushed_settlements = 0;
        }
        needs_flush
    }

    pub(super) fn queue_type(&self) -> QueueType {
        match (self.stream, self.has_delivery_counts) {
            (true, _) => QueueType::Stream,
            (false, true) => QueueType::Quorum,
            (false, false) => QueueType::Classic,
        }
    }
}

/// The consumers of a connection.
#[derive(Default)]
pub(crate) struct Consumers {
    /// All consumers, including cancelled ones that still have unsettled messages. They are boxed, because a tree node has room for 11.
    pub all: BTreeMap<ConsumerId, Box<LocalConsumer>>,
    /// The holder of the `basic.get` leases for each channel, queue and partition.
    pub holders: HashMap<(ChannelId, QueueId, SetId), ConsumerId>,
    /// The remaining link credit of the consumers that use it.
    pub credit: HashMap<ConsumerId, u32>,
    /// The queues in which each channel has rejected messages recently.
    pub rejected: crate::node::rejected::Rejections,
    /// The direct reply-to token of each reply consumer.
    pub reply_tokens: HashMap<ConsumerId, String>,
    /// The event to emit at the end of each consumer that was reported to the event exchange.
    pub deletion_events: HashMap<ConsumerId, crate::node::events::BrokerEvent>,
    /// The placement version at which the consumers were last attached to their queues' partitions.
    pub parts_version: u64,
    /// Whether any consumer is a no-ack consumer of an in-memory queue, whose front end may drop messages.
    pub may_drop: bool,
    /// Whether any channel has its own prefetch limit.
    pub has_channel_limit: bool,
    /// The deadline for reporting messages that were sent to no-ack consumers.
    pub report_sent_at: Option<Instant>,
    /// Whether any consumer has been leased messages ahead.
    pub leases_ahead: bool,
    /// The next time to check for buffered messages that must be recalled.
    pub recall_at: Option<Instant>,
    /// The consumers and gets that wait for the lease pool of a queue.
    pub pool_waiters: Vec<(QueueId, PoolWaiter)>,
}

impl Connection {
    /// Counts sent messages. A window is renewed each time a quarter of it has been used.
    pub(super) fn record_sent(&mut self, consumer: ConsumerId, count: u32, bytes: usize) {
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        if !entry.no_ack {
            entry.unsettled += u64::from(count);
        }
        if entry.cursor.is_some() || entry.link.is_some() {
            return;
        }
        let Some(window) = &mut entry.window else {
            if entry.unsettled == u64::from(count) {
                entry.ahead.start_processing();
            }
            return;
        };
        if window.record(count, bytes, entry.no_ack) {
            let add = window.renew();
            let set = entry.set;
            self.context.push(set, &Command::Grant { consumer, add });
        } else if self.consumers.report_sent_at.is_none() && entry.keeps_unsent() {
            self.consumers.report_sent_at = Some(Instant::now() + REPORT_SENT_WITHIN);
        }
    }

    /// Cancels the selected no-ack consumers that have unreported sent messages, and then reports those. Messages that were not sent stay
    /// in the queue. Cancelling first keeps the report from granting more credit.
    pub(in crate::connection) fn cancel_no_ack_consumers(
        &mut self,
        selected: impl Fn(&LocalConsumer) -> bool,
    ) -> Vec<PendingReply> {
        let ending = self
            .consumers
            .all
            .iter()
            .filter(|(_, entry)| entry.has_unreported() && selected(entry));
        let mut ending: Vec<_> = ending.map(|(id, entry)| (*id, entry.set)).collect();
        ending.sort_unstable();
        let ends = ending.iter().filter_map(|(consumer, set)| {
            let handle = self.node.cluster.set(*set)?;
            let consumer = *consumer;
            Some(handle.send_request(&Command::Unsubscribe { consumer }))
        });
        let ends = ends.collect();
        self.report_sent(|consumer, _| ending.iter().any(|(id, _)| *id == consumer));
        ends
    }

    /// Reports how many messages were actually sent to the selected no-ack consumers. Only those count as consumed.
    pub(in crate::connection) fn report_sent(
        &mut self,
        selected: impl Fn(ConsumerId, &LocalConsumer) -> bool,
    ) {
        let mut grants = Vec::new();
        for (consumer, entry) in &mut self.consumers.all {
            if entry.has_unreported()
                && selected(*consumer, entry)
                && let Some(window) = &mut entry.window
            {
                grants.push((entry.set, *consumer, window.renew()));
            }
        }
        for (set, consumer, add) in grants {
            self.context.push(set, &Command::Grant { consumer, add });
        }
    }

    /// Cancels the consumers of a set that has lost track of them, which makes their messages available again.
    pub(in crate::connection) fn handle_set_lost(&mut self, set: SetId) {
        let in_set = self.consumers.all.iter().filter(|(_, entry)| {
            entry.set == set && !matches!(entry.kind, HolderKind::Replies | HolderKind::Opening)
        });
        let gone: Vec<ConsumerId> = in_set.map(|(consumer, _)| *consumer).collect();
        if gone.is_empty() {
            return;
        }
        drop(self.cancel_no_ack_consumers(|entry| entry.set == set));
        let close = Command::CloseSession {
            session: self.context.caller.session,
            channel: None,
        };
        self.context.push(set, &close);
        for consumer in gone {
            self.cancelled(consumer);
        }
    }

    /// Reconciles the consumers after this node's replica has installed a snapshot. Delivers the messages that were leased in the skipped
    /// entries, and cancels the consumers that were cancelled in them.
    pub(in crate::connection) fn skipped(&mut self, set: SetId, skipped: &SkippedEntries) {
        let in_set = self
            .consumers
            .all
            .iter()
            .filter(|(_, entry)| entry.set == set);
        let mut in_set: Vec<ConsumerId> = in_set.map(|(consumer, _)| *consumer).collect();
        in_set.sort_unstable();
        for consumer in in_set {
            let Some(entry) = self.consumers.all.get(&consumer) else {
                continue;
            };
            let (kind, main) = (entry.kind, entry.main);
            let stream = entry.stream || entry.reads_retained;
            self.complete_recall_if_applied(consumer, skipped.applied);
            let Some(entry) = self.consumers.all.get(&consumer) else {
                continue;
            };
            let applied = entry.attach_seq <= skipped.applied;
            let live = matches!(
                kind,
                HolderKind::Opening | HolderKind::Open | HolderKind::Part
            );
            match skipped.held(self.context.caller.session, consumer) {
                Some(held) if live && held.attached && entry.cursor.is_some() => {}
                Some(held) if live && held.attached && !stream => {
                    let missed_deliveries = self.missed_deliveries(consumer, held);
                    let missed_deliveries =
                        missed_deliveries.map(|delivery| Work::Deliver(set, delivery, None));
                    self.work.extend(missed_deliveries.collect::<Vec<_>>());
                }
                Some(held) if live && held.attached => {
                    self.resubscribe_or_cancel(set, consumer, held.next_no)
                }
                // The consumer was detached, either by its client, which gets a reply, or by a timeout.
                Some(held) => {
                    let client_knows = entry.cancelling || !live;
                    let missed_deliveries: Vec<Delivery> =
                        self.missed_deliveries(consumer, held).collect();
                    for delivery in missed_deliveries {
                        self.requeue_delivery(set, &delivery);
                    }
                    if !client_knows {
                        self.stop_consumer(main);
                    }
                }
                // The subscription of a `Part` or an opening consumer may not have been applied yet.
                None if kind == HolderKind::Open || (kind == HolderKind::Part && applied) => {
                    self.cancelled(consumer);
                }
                None => {}
            }
        }
        for (consumer, held) in skipped.held_by_session(self.context.caller.session) {
            if !self.consumers.all.contains_key(&consumer) {
                for delivery in &held.deliveries {
                    self.requeue_delivery(set, delivery);
                }
            }
        }
    }

    /// Handles a consumer of a stream or of retained messages, for which the delivered offsets are not recorded. It restarts at the
    /// requested offset if consume-ok has not been sent yet, and is cancelled otherwise.
    fn resubscribe_or_cancel(&mut self, set: SetId, consumer: ConsumerId, next_no: u64) {
        self.context.push(set, &Command::Unsubscribe { consumer });
        // Deliveries since the snapshot are bounded by the consumer's credit.
        let last = next_no + u64::from(u16::MAX);
        let settle = settle_command(consumer, 1..=last, SettleOutcome::Requeue);
        self.context.push(set, &settle);
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        if entry.kind == HolderKind::Opening
            && let Some(config) = entry.config
        {
            entry.early.clear();
            let queue = entry.queue;
            let subscribe = Command::Subscribe {
                consumer,
                queue,
                config,
            };
            self.context.push(set, &subscribe);
        } else {
            self.cancelled(consumer);
        }
    }

    /// Returns the leases of a consumer that this connection has not received.
    fn missed_deliveries<'h>(
        &self,
        consumer: ConsumerId,
        held: &'h HeldMessages,
    ) -> impl Iterator<Item = Delivery> + use<'h> {
        let end = |delivery: &Delivery| delivery.first_no + u64::from(delivery.count);
        let entry = self.consumers.all.get(&consumer);
        let mut next = entry.map_or(1, |entry| entry.next_no);
        for work in &self.work {
            match work {
                Work::Deliver(_, delivery, _) if delivery.consumer == consumer => {
                    next = next.max(end(delivery));
                }
                Work::Posted(Posted::Got(
                    _,
                    _,
                    ChannelAnswer::GetOk {
                        lease: Some(got), ..
                    },
                )) if got.consumer == consumer => {
                    next = next.max(got.no + 1);
                }
                _ => {}
            }
        }
        let waiting = entry.iter().flat_map(|entry| entry.ahead.buffered());
        let early = entry.iter().flat_map(|entry| &entry.early);
        for (delivery, _) in early.chain(waiting) {
            next = next.max(end(delivery));
        }
        let all = held.deliveries.iter();
        all.filter_map(move |delivery| delivery.from_no(next))
    }

    /// Handles a set's cancellation of a consumer.
    pub(in crate::connection) fn cancelled(&mut self, consumer: ConsumerId) {
        let Some(entry) = self.consumers.all.get(&consumer) else {
            return;
        };
        let (channel, main) = (entry.channel, entry.main);
        if entry.kind == HolderKind::Holder {
            self.consumers
                .holders
                .retain(|_, holder| *holder != consumer);
        } else if self.remove_consumer_part(main, consumer) {
            // The queue still has other partitions.
            if consumer != main {
                self.forget_consumer(consumer);
            }
            return;
        } else {
            self.frontend.cancel_consumer(channel, main);
            self.forget_consumer(main);
        }
        self.forget_consumer(consumer);
    }

    /// Handles a consumer timeout: cancels the consumer if its client supports that, and closes its channel otherwise.
    pub(crate) fn timed_out(&mut self, event: TimedOut) {
        let Some(entry) = self.consumers.all.get(&event.consumer) else {
            return;
        };
        let (channel, main) = (entry.channel, entry.main);
        let cancels = !event.close && self.frontend.supports_cancel_notify();
        tracing::warn!(
            vhost = &*self.context.caller.vhost,
            queue = self.node.record_of(entry.queue).map(|record| record.name),
            %channel,
            timeout_ms = event.timeout.0,
            "a consumer did not acknowledge a delivery in time; {}",
            if cancels { "cancelling it" } else { "closing its channel" }
        );
        if cancels {
            return self.stop_consumer(main);
        }
        let text = format!(
            "delivery acknowledgement on channel {channel} timed out. Timeout value used: {} ms. This timeout value can \
             be configured, see consumers doc guide to learn more",
            event.timeout.0
        );
        let error = BrokerError::new(ErrorCode::PreconditionFailed, text);
        self.frontend
            .fail_channel(channel, error, FailedOperation::Settlement);
    }

    /// Cancels a consumer on the broker's initiative, in every partition of its queue. Its unsettled messages may still be settled.
    pub(in crate::connection) fn stop_consumer(&mut self, main: ConsumerId) {
        let Some(entry) = self.consumers.all.get(&main) else {
            return;
        };
        let channel = entry.channel;
        self.recall(main);
        let Some(entry) = self.consumers.all.get(&main) else {
            return;
        };
        for (set, consumer) in entry.parts.clone() {
            self.context.push(set, &Command::Unsubscribe { consumer });
        }
        self.frontend.cancel_consumer(channel, main);
        self.detach_all_parts(main);
    }

    /// Detaches a cancelled consumer from every partition, and returns the messages that it was not sent.
    pub(in crate::connection) fn detach_all_parts(&mut self, main: ConsumerId) {
        let attached = self.part_consumers(main);
        self.report_sent(|one, _| attached.contains(&one));
        for one in attached {
            self.requeue_unsent(one);
            self.detach_consumer(one);
        }
    }

    /// Removes all of the connection's state for a consumer.
    pub(in crate::connection) fn forget_consumer(&mut self, consumer: ConsumerId) {
        self.emit_consumer_deleted(consumer);
        self.consumers.credit.remove(&consumer);
        self.record_released(consumer);
        self.node.cluster.registry.unregister(consumer);
        if let Some(entry) = self.consumers.all.remove(&consumer)
            && matches!(
                entry.kind,
                HolderKind::Open | HolderKind::Opening | HolderKind::Replies
            )
        {
            self.count_consumers(-1);
        }
        if let Some(token) = self.consumers.reply_tokens.remove(&consumer) {
            self.node.replies.close(&token);
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::SessionId;
    use leveret_queue::set::StreamStart;

    #[test]
    fn settlements_are_flushed_before_the_prefetch_is_used_up() {
        let config = ConsumerConfig {
            session: SessionId(1),
            channel: 1,
            no_ack: false,
            until_sent: false,
            exclusive: false,
            priority: 0,
            credit: Credit::Prefetch(10),
            visibility: None,
            start: StreamStart::Next,
            read_only: false,
            keep_leases: false,
            timeout_action: None,
        };
        let (channel, set, queue) = (ChannelId(1), SetId(1), QueueId(1));
        let mut consumer = LocalConsumer {
            config: Some(config),
            ..LocalConsumer::new(channel, set, HolderKind::Open, queue, ConsumerId(1))
        };
        // A fast client settles ten messages one by one. Each half of the prefetch triggers one flush.
        let waits: Vec<bool> = (0..10).map(|_| consumer.needs_flush(1)).collect();
        assert_eq!(waits.iter().filter(|waits| **waits).count(), 2);
        assert!(waits[4] && waits[9]);
        consumer.unsettled = 9;
        assert!(consumer.needs_flush(1));
    }
}
