//! Checks a history in one pass over its events.
//!
//! | Property | Violation |
//! | --- | --- |
//! | no loss | a confirmed message is never delivered (the history must end with a drain) |
//! | no invention | a delivered message was never published, comes from the wrong queue, or has other bytes |
//! | duplicates | a repeated delivery has no explanation, or is not flagged as redelivered |
//! | acks | a message is delivered after its ack was committed |
//! | leases | a message is delivered while any consumer holds it |
//! | order | an unflagged message follows a later one of the same publisher and queue; see below |
//!
//! Order is compared with the consumer's own deliveries, and with those seen before the consumer started. For partitioned or moved queues,
//! see [`super::order`]. Messages published twice are not checked for order. Neither are those that were waiting while acknowledging
//! consumers used several nodes, because each node may then have a lease pool.
//!
//! In no-ack mode, a message is lost if the connection that it was written to breaks. That is possible only if it was sent before the
//! consumer noticed the break, and the consumer had received nothing that was published after the message's confirm, since such a message
//! is behind it in the queue. Every other message must arrive.
//!
//! Dead letters arrive at least once and in any order, so their queues are checked only for loss and invention.
//!
//! A client notices a disconnect later than the broker. A consumer that notices it within [`CheckRules::grace_ms`] therefore counts as
//! already gone.

use std::collections::HashMap;

use super::order::{OrderTracker, PlacementEpoch};
use super::record::{ConsumerMode, Event, EventKind};
use super::report::{DuplicateCause, Report};
use super::{History, Message};

/// The test parameters that the check depends on.
#[derive(Clone, Copy, Debug)]
pub struct CheckRules {
    /// The lease timeout, in milliseconds.
    pub lease_ms: u32,
    /// The maximum delay between the broker and the client noticing a disconnect, in milliseconds.
    pub grace_ms: u32,
    /// Whether an unreachable node loses its leases although it and its consumers are still running. That is the case if
    /// `consumer_disconnected_timeout` is shorter than the faults.
    pub disconnect_ends_leases: bool,
}

impl Default for CheckRules {
    fn default() -> Self {
        Self {
            lease_ms: u32::MAX,
            grace_ms: 5000,
            disconnect_ends_leases: false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
enum PublishResult {
    #[default]
    None,
    Confirmed,
    Refused,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
enum LeaseState {
    #[default]
    Unleased,
    Held,
    Acked,
    AckCommitted,
    Requeued,
}

/// The known state of one message.
#[derive(Clone, Copy, Debug, Default)]
struct MessageState {
    attempts: u8,
    answer: PublishResult,
    lease: LeaseState,
    delivered: bool,
    /// Only flagged deliveries were seen so far: the first delivery is still in transit or was lost.
    first_unseen: bool,
    queue: u16,
    holder: u16,
    held_since_ms: u32,
    attempt_ms: u32,
    answer_ms: u32,
    /// The queue's placement epoch when the message was published.
    epoch: PlacementEpoch,
    /// The broker responded within that same epoch.
    enqueued_in_epoch: bool,
}

struct Consumer {
    queue: u16,
    node: u16,
    mode: ConsumerMode,
    /// Computed before the pass, because a client may notice its disconnect after others have seen the effects.
    end_ms: Option<u32>,
    /// Its connection broke.
    connection_lost: bool,
    /// The latest publish time among its first deliveries from an unpartitioned queue.
    newest_ms: u32,
    /// The unflagged deliveries that any consumer of the queue had seen when this one started, plus its own since then.
    seen: OrderTracker,
}

#[derive(Default)]
struct Node {
    active_faults: u32,
    last_end_ms: Option<u32>,
}

#[derive(Default)]
struct Checker {
    publishers: Vec<Vec<MessageState>>,
    consumers: HashMap<u16, Consumer>,
    nodes: HashMap<u16, Node>,
    /// The current placement epoch of each queue that has moved.
    epochs: HashMap<u16, PlacementEpoch>,
    /// The unflagged deliveries of each queue while it had one partition.
    seen: HashMap<u16, OrderTracker>,
    /// For each queue, the time until which it has had acknowledging consumers on several nodes.
    shared_until_ms: HashMap<u16, u32>,
    report: Report,
}

/// Checks a history.
#[must_use]
pub fn check(history: &History, rules: CheckRules) -> Report {
    let mut report = history.with(|events| {
        let mut checker = Checker::default();
        let ended =
            |event: &&Event| matches!(event.kind, EventKind::Stop | EventKind::ConnectionLost);
        let stops = events.iter().filter(ended);
        let mut ends: HashMap<u16, u32> = HashMap::new();
        for stop in stops {
            ends.entry(stop.subject).or_insert(stop.at_ms);
        }
        for event in events {
            checker.step(event, &ends, rules);
        }
        checker.finish()
    });
    for (message, text) in &mut report.violations {
        text.push_str(" [");
        text.push_str(&history.timeline(*message));
        text.push(']');
    }
    report
}

impl Checker {
    fn state(&mut self, message: Message) -> Option<&mut MessageState> {
        let publisher = self.publishers.get_mut(message.publisher as usize)?;
        let at = usize::try_from(message.number).ok()?.checked_sub(1)?;
        publisher.get_mut(at).filter(|state| state.attempts > 0)
    }

    fn step(&mut self, event: &Event, ends: &HashMap<u16, u32>, rules: CheckRules) {
        let message = event.message();
        match event.kind {
            EventKind::Attempt => self.attempt(event),
            EventKind::Confirm => self.answer(event, PublishResult::Confirmed),
            EventKind::Refuse => self.answer(event, PublishResult::Refused),
            EventKind::Start => self.start(event, ends.get(&event.subject).copied()),
            EventKind::Deliver => self.deliver(event, false, rules),
            EventKind::Redeliver => self.deliver(event, true, rules),
            EventKind::Ack => self.settle(event, LeaseState::Acked),
            EventKind::AckCommitted => self.commit_ack(event, rules),
            EventKind::Requeue => self.settle(event, LeaseState::Requeued),
            EventKind::Stop => {}
            EventKind::ConnectionLost => {
                if let Some(consumer) = self.consumers.get_mut(&event.subject) {
                    consumer.connection_lost = true;
                }
            }
            EventKind::Parts => {
                let epoch = self.epochs.entry(event.subject).or_default();
                *epoch = epoch.next(u16::try_from(message.number).expect("16 bits"));
            }
            EventKind::FaultBegin => {
                self.nodes.entry(event.subject).or_default().active_faults += 1
            }
            EventKind::FaultEnd => {
                let node = self.nodes.entry(event.subject).or_default();
                node.active_faults = node.active_faults.saturating_sub(1);
                node.last_end_ms = Some(event.at_ms);
            }
            EventKind::Unreadable => {
                let text = format!("consumer {} got bytes no publisher sent", event.subject);
                self.report.add_violation(message, text);
            }
        }
    }

    fn epoch(&self, queue: u16) -> PlacementEpoch {
        self.epochs.get(&queue).copied().unwrap_or_default()
    }

    fn attempt(&mut self, event: &Event) {
        let (message, queue) = (event.message(), event.subject);
        let epoch = self.epoch(queue);
        let publisher = message.publisher as usize;
        if self.publishers.len() <= publisher {
            self.publishers.resize_with(publisher + 1, Vec::new);
        }
        let at = usize::try_from(message.number - 1).expect("numbers are dense");
        let states = &mut self.publishers[publisher];
        if states.len() <= at {
            states.resize(at + 1, MessageState::default());
        }
        let state = &mut states[at];
        state.attempts = state.attempts.saturating_add(1);
        state.queue = queue;
        state.attempt_ms = event.at_ms;
        state.epoch = epoch;
    }

    fn answer(&mut self, event: &Event, answer: PublishResult) {
        let message = event.message();
        let epoch = self.state(message).map(|state| state.queue);
        let epoch = epoch.map(|queue| self.epoch(queue));
        let Some(state) = self.state(message) else {
            let text = "an answer to what was not published".to_owned();
            return self.report.add_violation(message, text);
        };
        // A retry may be refused after the first attempt was confirmed. The confirm takes precedence.
        if state.answer != PublishResult::Confirmed {
            state.answer = answer;
            state.answer_ms = event.at_ms;
            state.enqueued_in_epoch |= epoch == Some(state.epoch);
        }
    }

    fn start(&mut self, event: &Event, end_ms: Option<u32>) {
        let (node, queue, mode) = event.consumer_details();
        let others = self.consumers.values().filter(|one| {
            one.queue == queue
                && one.node != node
                && [one.mode, mode] == [ConsumerMode::ManualAck; 2]
        });
        let other_end = others.map(|one| one.end_ms.unwrap_or(u32::MAX)).max();
        if let Some(other_end) = other_end.filter(|end| *end > event.at_ms) {
            let until = self.shared_until_ms.entry(queue).or_default();
            *until = other_end.min(end_ms.unwrap_or(u32::MAX)).max(*until);
        }
        let consumer = Consumer {
            queue,
            node,
            mode,
            end_ms,
            connection_lost: false,
            newest_ms: 0,
            seen: self.seen.get(&queue).cloned().unwrap_or_default(),
        };
        self.consumers.insert(event.subject, consumer);
    }

    fn settle(&mut self, event: &Event, lease: LeaseState) {
        let Some(state) = self.state(event.message()) else {
            return;
        };
        // If another consumer holds the message by now, this settlement is stale and does not affect that lease.
        let own = state.holder == event.subject;
        if own && !(state.lease == LeaseState::AckCommitted && lease == LeaseState::Acked) {
            state.lease = lease;
        }
    }

    /// An ack is only certain to have settled the message if the lease cannot have ended before it.
    fn commit_ack(&mut self, event: &Event, rules: CheckRules) {
        let since = self
            .state(event.message())
            .map_or(0, |one| one.held_since_ms);
        let node = self.consumers.get(&event.subject).map(|one| one.node);
        let faulty = node
            .and_then(|node| self.nodes.get(&node))
            .is_some_and(|node| {
                let reaches = |end: u32| end.saturating_add(rules.grace_ms) >= since;
                node.active_faults > 0 || node.last_end_ms.is_some_and(reaches)
            });
        if !(faulty && rules.disconnect_ends_leases) {
            self.settle(event, LeaseState::AckCommitted);
        }
    }

    fn deliver(&mut self, event: &Event, flagged: bool, rules: CheckRules) {
        let message = event.message();
        self.report.deliveries += 1;
        let consumer = self.consumers.get(&event.subject);
        let (queue, mode) = consumer.map(|one| (one.queue, one.mode)).unzip();
        let Some(state) = self.state(message).map(|state| *state) else {
            let text = format!(
                "consumer {} got it, and no publisher sent it",
                event.subject
            );
            return self.report.add_violation(message, text);
        };
        if queue != Some(state.queue) {
            let text = format!(
                "published to queue {}, delivered from {queue:?}",
                state.queue
            );
            self.report.add_violation(message, text);
        }
        if mode == Some(ConsumerMode::DeadLetters) {
            if state.delivered {
                *self
                    .report
                    .duplicates
                    .entry(DuplicateCause::DeadLettered)
                    .or_default() += 1;
            }
            if let Some(state) = self.state(message) {
                state.delivered = true;
            }
            return;
        }
        if state.first_unseen && !flagged && self.ends_soon(event, rules) {
            self.report.read_late += 1;
            if let Some(state) = self.state(message) {
                state.first_unseen = false;
            }
            return;
        }
        if state.delivered {
            self.check_duplicate(event, state, flagged, rules);
        } else if flagged {
            self.report.flagged_at_first += 1;
        }
        let shared_until = self.shared_until_ms.get(&state.queue);
        let was_shared = shared_until
            .is_some_and(|until| state.attempt_ms <= until.saturating_add(rules.grace_ms));
        if !flagged && !state.delivered && state.attempts == 1 && !was_shared {
            self.order(event, state);
        }
        if let Some(state) = self.state(message) {
            state.first_unseen |= flagged && !state.delivered;
            state.delivered = true;
            state.lease = LeaseState::Held;
            state.holder = event.subject;
            state.held_since_ms = event.at_ms;
        }
    }

    fn check_duplicate(
        &mut self,
        event: &Event,
        state: MessageState,
        flagged: bool,
        rules: CheckRules,
    ) {
        let message = event.message();
        let cause = self.explain(event, state, rules);
        if let Some(cause) = cause {
            *self.report.duplicates.entry(cause).or_default() += 1;
        } else {
            let text = match state.lease {
                LeaseState::AckCommitted => "came back after its ack was certain",
                LeaseState::Acked => "came back after its ack, and its consumer lives",
                _ => "delivered to a second consumer while the first held it",
            };
            let text = format!("{text}: {} then {}", state.holder, event.subject);
            self.report.add_violation(message, text);
        }
        if !flagged && cause.is_some() && cause != Some(DuplicateCause::PublishRepeated) {
            let text = format!("came back ({cause:?}) without its redelivered flag");
            self.report.add_violation(message, text);
        }
    }

    /// Whether the consumer is about to end. If its connection breaks, it may read buffered deliveries after other consumers have received
    /// them again.
    fn ends_soon(&self, event: &Event, rules: CheckRules) -> bool {
        let end = self
            .consumers
            .get(&event.subject)
            .and_then(|one| one.end_ms);
        end.is_some_and(|end| end <= event.at_ms.saturating_add(rules.grace_ms))
    }

    /// Returns the reason why the previous lease ended, if there is one.
    fn explain(
        &self,
        event: &Event,
        state: MessageState,
        rules: CheckRules,
    ) -> Option<DuplicateCause> {
        if state.attempts > 1 {
            return Some(DuplicateCause::PublishRepeated);
        }
        match state.lease {
            LeaseState::AckCommitted => return None,
            LeaseState::Requeued => return Some(DuplicateCause::Requeued),
            LeaseState::Unleased | LeaseState::Held | LeaseState::Acked => {}
        }
        let holder = self.consumers.get(&state.holder)?;
        let gone = holder
            .end_ms
            .is_some_and(|end| end <= event.at_ms.saturating_add(rules.grace_ms));
        if gone && state.lease == LeaseState::Acked {
            return Some(DuplicateCause::AckLost);
        }
        if gone {
            return Some(DuplicateCause::ConsumerLost);
        }
        let faulty = self.nodes.get(&holder.node).is_some_and(|node| {
            let since = |end: u32| end.saturating_add(rules.grace_ms) >= state.held_since_ms;
            node.active_faults > 0 || node.last_end_ms.is_some_and(since)
        });
        if faulty {
            return Some(DuplicateCause::NodeFault);
        }
        let held_ms = event.at_ms.saturating_sub(state.held_since_ms);
        (held_ms.saturating_add(rules.grace_ms) >= rules.lease_ms)
            .then_some(DuplicateCause::LeaseEnded)
    }

    fn order(&mut self, event: &Event, state: MessageState) {
        let Message { publisher, number } = event.message();
        let epoch = state.epoch;
        if !(state.enqueued_in_epoch || self.epoch(state.queue) == epoch) {
            return;
        }
        if let Some(consumer) = self.consumers.get_mut(&event.subject) {
            if epoch.parts == 1 {
                consumer.newest_ms = consumer.newest_ms.max(state.attempt_ms);
            }
            if let Some(before) = consumer.seen.observe(epoch, publisher, number) {
                let text = format!("first delivered after {before} of its publisher");
                self.report.add_violation(event.message(), text);
            }
        }
        if epoch.parts == 1 {
            // Concurrent consumers may see messages in any order, so only the highest number counts.
            let seen = self.seen.entry(state.queue).or_default();
            seen.observe(epoch, publisher, number);
        }
    }

    /// Whether the message may have been in transit to a no-ack consumer whose connection broke.
    fn may_be_lost_with_connection(&self, state: &MessageState) -> bool {
        let mut consumers = self.consumers.values();
        consumers.any(|one| {
            let connection_lost =
                one.mode == ConsumerMode::NoAck && one.connection_lost && one.queue == state.queue;
            let reached = one.end_ms.is_some_and(|end| state.attempt_ms <= end);
            connection_lost && reached && one.newest_ms <= state.answer_ms
        })
    }

    fn finish(mut self) -> Report {
        for (publisher, states) in (0..).zip(&self.publishers) {
            for (number, state) in (1..).zip(states) {
                if state.attempts == 0 {
                    continue;
                }
                let missed = state.answer == PublishResult::Confirmed && !state.delivered;
                let with_connection = missed && self.may_be_lost_with_connection(state);
                let report = &mut self.report;
                report.attempted += 1;
                match state.answer {
                    PublishResult::Confirmed => report.confirmed += 1,
                    PublishResult::Refused => report.refused += 1,
                    PublishResult::None => report.unknown += 1,
                }
                if state.delivered {
                    report.unknown_delivered += u64::from(state.answer == PublishResult::None);
                    report.refused_delivered += u64::from(state.answer == PublishResult::Refused);
                } else if with_connection {
                    report.lost_with_connection += 1;
                } else if missed {
                    report.lost += 1;
                    let message = Message { publisher, number };
                    let text = format!("lost: confirmed to queue {}, never delivered", state.queue);
                    report.keep_example(message, text);
                }
            }
        }
        self.report
    }
}
