//! A consumer as its connection sees it: where it is attached, what it still holds, and the window it lives by.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use leveret_amqp::{FieldTable, ProtocolError, ReplyCode};
use leveret_base::limits::WINDOW_MESSAGES;
use leveret_base::{ChannelId, ConsumerId, HashMap, QueueId, SetId};
use leveret_cluster::{PendingReply, Skipped};
use leveret_queue::set::{Command, ConsumerConfig, Credit, Delivery, Held, Outcome, TimedOut};
use leveret_session::ChannelAnswer;
use leveret_topology::StreamFilter;

use super::ahead::Ahead;
use super::connection::{Connection, Posted, Work};
use super::stats::QueueType;

/// Bytes that may have been sent to a consumer without acks before its set is told.
const SENT_BYTES_MAX: usize = 1024 * 1024;

/// What was sent to a consumer without acks is told to its set within this time, however little it is: until then it would
/// come again if the node were lost.
const SAY_WITHIN: Duration = Duration::from_secs(1);

/// What kind of holder of leases it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HolderKind {
    /// basic.consume, not answered yet: deliveries wait for consume-ok.
    Opening,
    /// basic.consume.
    Open,
    /// Cancelled; its unsettled messages may still be settled.
    Cancelled,
    /// A channel's basic.get on one queue.
    Holder,
    /// Direct reply-to.
    Replies,
    /// Takes what one more part of a queue has for another consumer.
    Part,
}

/// See the module's head.
#[derive(Debug)]
pub(super) struct LocalConsumer {
    pub channel: ChannelId,
    pub set: SetId,
    pub kind: HolderKind,
    pub queue: QueueId,
    /// Whose tag its deliveries have: itself, or for a part the consumer.
    pub main: ConsumerId,
    /// Where a consumer is attached, itself included; empty for a part.
    pub parts: Vec<(SetId, ConsumerId)>,
    /// How it is attached to further parts.
    pub config: Option<ConsumerConfig>,
    pub no_ack: bool,
    /// Deliveries carry x-delivery-count and x-acquired-count (quorum queues).
    pub counts: bool,
    /// Its queue is a stream.
    pub stream: bool,
    /// It reads its queue's past, and takes nothing.
    pub reads: bool,
    /// Its deliveries carry receipts; of those that are not settled, the channel's tag by their number.
    pub receipts: bool,
    /// See `receipts`.
    pub tags: BTreeMap<u64, u64>,
    /// Tags of what was ended by receipt, in that order.
    pub redeemed: VecDeque<u64>,
    /// Which messages of a stream it wants.
    pub filter: Option<Arc<StreamFilter>>,
    /// Lives by a window renewed as messages are sent, not by a prefetch.
    pub window: bool,
    /// Sent since the window was last renewed, messages and bytes.
    pub sent: u32,
    /// See `sent`.
    pub sent_bytes: usize,
    /// As basic.qos said; 0 = unlimited.
    pub prefetch: u32,
    /// Arguments of basic.consume.
    pub arguments: FieldTable,
    /// Delivered and not settled.
    pub unsettled: u64,
    /// The number after those it was given, what waits in the line aside.
    pub next_no: u64,
    /// The number, in the pipe, of the command that attached a part.
    pub since: u64,
    /// Its client cancels it.
    pub leaving: bool,
    /// Came before consume-ok.
    pub early: Vec<(Delivery, Option<Bytes>)>,
    /// What waits until its client may have it.
    pub ahead: Ahead,
    /// Its queue has message groups.
    pub groups: bool,
    /// Settled, and perhaps not on its way to the set yet.
    pub owed: u64,
}

impl LocalConsumer {
    /// One that was not told anything yet.
    pub(super) fn new(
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
            counts: false,
            stream: false,
            reads: false,
            receipts: false,
            tags: BTreeMap::new(),
            redeemed: VecDeque::new(),
            filter: None,
            window: false,
            sent: 0,
            sent_bytes: 0,
            prefetch: 0,
            arguments: FieldTable::default(),
            unsettled: 0,
            next_no: 1,
            since: 0,
            leaving: false,
            early: Vec::new(),
            ahead: Ahead::default(),
            groups: false,
            owed: 0,
        }
    }

    /// Its set keeps what it was given until it hears that it was sent. One in memory does not, and would only give more.
    fn keeps_unsent(&self) -> bool {
        self.window && self.no_ack && !self.reads && !self.set.is_local()
    }

    /// Whether somebody may wait for the room that `settled` more settlements make: itself, as the set has half of its prefetch
    /// with it and little is ahead, or who may have the next of a group.
    pub(super) fn waits(&mut self, settled: u64) -> bool {
        self.owed += settled;
        let full = match self.config.map(|config| config.credit) {
            Some(Credit::Prefetch(prefetch)) => (self.unsettled + self.owed) * 2 >= prefetch.into(),
            Some(Credit::Window(_)) => false,
            None => true,
        };
        let waits = (full && !self.ahead.covers(self.owed)) || self.groups || self.set.is_local();
        if waits {
            self.owed = 0;
        }
        waits
    }

    pub(super) fn queue_type(&self) -> QueueType {
        match (self.stream, self.counts) {
            (true, _) => QueueType::Stream,
            (false, true) => QueueType::Quorum,
            (false, false) => QueueType::Classic,
        }
    }
}

/// The consumers of a connection.
#[derive(Default)]
pub(super) struct Consumers {
    /// Also those that have ended and hold something.
    pub all: BTreeMap<ConsumerId, LocalConsumer>,
    /// Who holds what basic.get took of a queue's part.
    pub holders: HashMap<(ChannelId, QueueId, SetId), ConsumerId>,
    /// The queues in which each channel has rejected messages recently.
    pub rejected: super::rejected::Rejections,
    /// What the direct replies of each are sent to.
    pub reply_tokens: HashMap<ConsumerId, String>,
    /// What was known when they were last attached to the parts of their queues.
    pub parts_version: u64,
    /// One of the channels has a limit of its own.
    pub limited: bool,
    /// When what was sent without acks is told at the latest.
    pub say_at: Option<Instant>,
    /// One of them was leased messages ahead.
    pub quick: bool,
    /// When it is looked whether clients come to what waits for them.
    pub tires_at: Option<Instant>,
}

impl Connection {
    /// Counts a sent message against the window, and renews that by quarters.
    pub(super) fn sent(&mut self, consumer: ConsumerId, bytes: usize) {
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        if !entry.no_ack {
            entry.unsettled += 1;
        }
        if !entry.window {
            if entry.unsettled == 1 {
                entry.ahead.begins();
            }
            return;
        }
        entry.sent += 1;
        entry.sent_bytes += bytes;
        // What was sent without acks is kept until this is said, so it is said by bytes too.
        let large = entry.no_ack && entry.sent_bytes >= SENT_BYTES_MAX;
        if large || entry.sent >= WINDOW_MESSAGES / 4 {
            entry.sent_bytes = 0;
            let add = std::mem::take(&mut entry.sent);
            let set = entry.set;
            self.push(set, &Command::Grant { consumer, add });
        } else if self.consumers.say_at.is_none() && entry.keeps_unsent() {
            self.consumers.say_at = Some(Instant::now() + SAY_WITHIN);
        }
    }

    /// Ends the consumers without acks to which something was sent that their set does not know of yet, and tells it: the
    /// rest is not consumed. They end first, so that they are given no more.
    pub(super) fn end_automatic(
        &mut self,
        of: impl Fn(&LocalConsumer) -> bool,
    ) -> Vec<PendingReply> {
        let ending = self
            .consumers
            .all
            .iter()
            .filter(|(_, entry)| entry.keeps_unsent() && entry.sent > 0 && of(entry));
        let mut ending: Vec<_> = ending.map(|(id, entry)| (*id, entry.set)).collect();
        ending.sort_unstable();
        let ends = ending.iter().filter_map(|(consumer, set)| {
            let handle = self.node.cluster.set(*set)?;
            let consumer = *consumer;
            Some(handle.asking(&Command::Unsubscribe { consumer }))
        });
        let ends = ends.collect();
        self.say_sent(|consumer, _| ending.iter().any(|(id, _)| *id == consumer));
        ends
    }

    /// Says how much really went to consumers without acks: the rest is not consumed.
    pub(super) fn say_sent(&mut self, of: impl Fn(ConsumerId, &LocalConsumer) -> bool) {
        let mut said = Vec::new();
        for (consumer, entry) in &mut self.consumers.all {
            if entry.keeps_unsent() && entry.sent > 0 && of(*consumer, entry) {
                entry.sent_bytes = 0;
                said.push((entry.set, *consumer, std::mem::take(&mut entry.sent)));
            }
        }
        for (set, consumer, add) in said {
            self.push(set, &Command::Grant { consumer, add });
        }
    }

    /// A set elsewhere has forgotten this node's consumers: they end, and what they held is visible again.
    pub(super) fn lost(&mut self, set: SetId) {
        let here = self.consumers.all.iter().filter(|(_, entry)| {
            entry.set == set && !matches!(entry.kind, HolderKind::Replies | HolderKind::Opening)
        });
        let gone: Vec<ConsumerId> = here.map(|(consumer, _)| *consumer).collect();
        if gone.is_empty() {
            return;
        }
        let close = Command::CloseSession {
            session: self.id,
            channel: None,
        };
        self.push(set, &close);
        for consumer in gone {
            self.cancelled(consumer);
        }
    }

    /// This node's replica of a set was brought up to date at once. What it gave to this connection's consumers meanwhile
    /// is delivered now, and those it ended meanwhile end.
    pub(super) fn skipped(&mut self, set: SetId, skipped: &Skipped) {
        let here = self
            .consumers
            .all
            .iter()
            .filter(|(_, entry)| entry.set == set);
        let mut here: Vec<ConsumerId> = here.map(|(consumer, _)| *consumer).collect();
        here.sort_unstable();
        for consumer in here {
            let Some(entry) = self.consumers.all.get(&consumer) else {
                continue;
            };
            let (kind, main) = (entry.kind, entry.main);
            let stream = entry.stream || entry.reads;
            self.recalled_by(consumer, skipped.applied);
            let Some(entry) = self.consumers.all.get(&consumer) else {
                continue;
            };
            let applied = entry.since <= skipped.applied;
            let live = matches!(
                kind,
                HolderKind::Opening | HolderKind::Open | HolderKind::Part
            );
            match skipped.held(self.id, consumer) {
                Some(held) if live && held.attached && !stream => {
                    let unseen = self.unseen(consumer, held);
                    let unseen = unseen.map(|delivery| Work::Deliver(set, delivery, None));
                    self.work.extend(unseen.collect::<Vec<_>>());
                }
                Some(held) if live && held.attached => self.begin_anew(set, consumer, held.next_no),
                // Detached: by its client, who hears of it, or because it was too slow.
                Some(held) => {
                    let leaves = entry.leaving || !live;
                    let unseen: Vec<Delivery> = self.unseen(consumer, held).collect();
                    for delivery in unseen {
                        self.hand_back(set, &delivery);
                    }
                    if !leaves {
                        self.stop_consumer(main);
                    }
                }
                // A part, or one that is being opened, may not have come there yet.
                None if kind == HolderKind::Open || (kind == HolderKind::Part && applied) => {
                    self.cancelled(consumer);
                }
                None => {}
            }
        }
        for (consumer, held) in skipped.of(self.id) {
            if !self.consumers.all.contains_key(&consumer) {
                for delivery in &held.deliveries {
                    self.hand_back(set, delivery);
                }
            }
        }
    }

    /// Of a stream, and of the past, it is not kept which offsets a consumer was given: it begins again where its client asked
    /// for, if that does not know of it yet, and ends otherwise.
    fn begin_anew(&mut self, set: SetId, consumer: ConsumerId, next_no: u64) {
        self.push(set, &Command::Unsubscribe { consumer });
        let settle = Command::Settle {
            consumer,
            first: 1,
            // What came since the snapshot is within its credit.
            last: next_no + u64::from(u16::MAX),
            outcome: Outcome::Requeue { failed: false },
        };
        self.push(set, &settle);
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
            self.push(set, &subscribe);
        } else {
            self.cancelled(consumer);
        }
    }

    /// Of what a consumer holds, that which has not been handed to this connection.
    fn unseen<'h>(
        &self,
        consumer: ConsumerId,
        held: &'h Held,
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
                    ChannelAnswer::Got {
                        lease: Some(got), ..
                    },
                )) if got.consumer == consumer => {
                    next = next.max(got.no + 1);
                }
                _ => {}
            }
        }
        let waiting = entry.iter().flat_map(|entry| entry.ahead.waiting());
        let early = entry.iter().flat_map(|entry| &entry.early);
        for (delivery, _) in early.chain(waiting) {
            next = next.max(end(delivery));
        }
        let all = held.deliveries.iter();
        all.filter_map(move |delivery| delivery.from_no(next))
    }

    /// The set has ended a consumer.
    pub(super) fn cancelled(&mut self, consumer: ConsumerId) {
        let Some(entry) = self.consumers.all.get(&consumer) else {
            return;
        };
        let (channel, main) = (entry.channel, entry.main);
        if entry.kind == HolderKind::Holder {
            self.consumers
                .holders
                .retain(|_, holder| *holder != consumer);
        } else if self.leaves_parts(main, consumer) {
            // The queue lives on elsewhere.
            if consumer != main {
                self.forget_consumer(consumer);
            }
            return;
        } else {
            self.session.cancel_consumer(channel, main);
            self.forget_consumer(main);
        }
        self.forget_consumer(consumer);
    }

    /// A consumer was too slow: it is cancelled if its client can take that, otherwise its channel closes.
    pub(super) fn timed_out(&mut self, late: TimedOut) {
        let Some(entry) = self.consumers.all.get(&late.consumer) else {
            return;
        };
        let (channel, main) = (entry.channel, entry.main);
        tracing::info!(%channel, timeout_ms = late.timeout.0, close = late.close, "consumer timed out");
        if !late.close && self.session.takes_cancel() {
            return self.stop_consumer(main);
        }
        let text = format!(
            "delivery acknowledgement on channel {channel} timed out. Timeout value used: {} ms. This timeout value can \
             be configured, see consumers doc guide to learn more",
            late.timeout.0
        );
        let error = ProtocolError::new(ReplyCode::PreconditionFailed, text);
        self.session.fail_channel(channel, error, (0, 0));
    }

    /// Ends a consumer by the broker's wish, in every part of its queue; what it holds may still be settled.
    pub(super) fn stop_consumer(&mut self, main: ConsumerId) {
        let Some(entry) = self.consumers.all.get(&main) else {
            return;
        };
        let channel = entry.channel;
        self.recall(main);
        let Some(entry) = self.consumers.all.get(&main) else {
            return;
        };
        for (set, consumer) in entry.parts.clone() {
            self.push(set, &Command::Unsubscribe { consumer });
        }
        self.session.cancel_consumer(channel, main);
        let attached = self.attached(main);
        self.say_sent(|one, _| attached.contains(&one));
        for one in attached {
            self.detached(one);
        }
    }

    /// Nothing of this consumer is left.
    pub(super) fn forget_consumer(&mut self, consumer: ConsumerId) {
        self.note_released(consumer);
        self.node.cluster.registry.forget(consumer);
        if let Some(entry) = self.consumers.all.remove(&consumer)
            && matches!(
                entry.kind,
                HolderKind::Open | HolderKind::Opening | HolderKind::Replies
            )
        {
            self.node.stats.consumers.dec();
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
    fn room_is_asked_for_before_a_prefetch_is_used_up() {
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
            reads: false,
            outlived: false,
            overdue: None,
        };
        let (channel, set, queue) = (ChannelId(1), SetId(1), QueueId(1));
        let mut consumer = LocalConsumer {
            config: Some(config),
            ..LocalConsumer::new(channel, set, HolderKind::Open, queue, ConsumerId(1))
        };
        // Of ten that a quick client settles one by one, each half makes room by itself.
        let waits: Vec<bool> = (0..10).map(|_| consumer.waits(1)).collect();
        assert_eq!(waits.iter().filter(|waits| **waits).count(), 2);
        assert!(waits[4] && waits[9]);
        consumer.unsettled = 9;
        assert!(consumer.waits(1));
    }
}
