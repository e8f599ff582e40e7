//! The front end of a local endpoint: the state of its one channel, which the core updates through [`Frontend`].

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use leveret_amqp::RawProperties;
use leveret_base::{BrokerError, ChannelId, ConsumerId, ErrorCode};
use leveret_client::{
    ChannelAnswer, ChannelState, FailedOperation, Frontend, Lease, OutgoingMessage, SettleOutcome,
    Settlement,
};
use leveret_core::Publication;

use super::endpoint::{Delivery, PublishOutcome, Settle};

pub(super) const CHANNEL: ChannelId = ChannelId(1);
/// Above this many bytes of deliveries that the shovel has not taken, further ones wait in the core without being copied.
const BUFFERED_BYTES_MAX: usize = 1024 * 1024;

/// The publishes whose outcomes the shovel has not taken yet. Outcomes arrive in any order, and are taken in publish order.
#[derive(Debug, Default)]
pub(super) struct Confirms {
    /// The number of outcomes that were taken. Publishes are numbered from 1.
    taken: u64,
    outcomes: VecDeque<Option<PublishOutcome>>,
}

impl Confirms {
    /// Adds a publish and returns its number.
    pub(super) fn add(&mut self) -> u64 {
        self.outcomes.push_back(None);
        self.taken + self.outcomes.len() as u64
    }

    /// Records a publish's outcome, unless it already has one.
    fn record(&mut self, number: u64, outcome: PublishOutcome) {
        let index = number.checked_sub(self.taken + 1);
        if let Some(slot) = index.and_then(|index| self.outcomes.get_mut(index as usize)) {
            slot.get_or_insert(outcome);
        }
    }

    /// Removes and returns the outcomes that precede the first unconfirmed publish.
    pub(super) fn take(&mut self) -> Vec<PublishOutcome> {
        let known: Vec<_> = self.outcomes.iter().map_while(|outcome| *outcome).collect();
        self.outcomes.drain(..known.len());
        self.taken += known.len() as u64;
        known
    }
}

/// The channel of a local endpoint.
#[derive(Default)]
pub(super) struct LocalChannel {
    /// The error that ended the channel or the connection.
    pub failure: Option<BrokerError>,
    /// Whether a request is in progress.
    pub awaits_answer: bool,
    pub answer: Option<ChannelAnswer>,
    pub prefetch: u16,
    /// The active consumers and their tags. There are two while one replaces the other.
    pub consumers: Vec<(ConsumerId, String)>,
    deliveries: VecDeque<Delivery>,
    buffered_bytes: usize,
    last_tag: u64,
    /// The leases of unsettled deliveries, by tag.
    unsettled: BTreeMap<u64, Lease>,
    /// Settlements that have not been passed to the core yet.
    pub settlements: Vec<Settlement>,
    /// `None` without publisher confirms.
    pub confirms: Option<Confirms>,
    /// Whether the core has returned a message. The next confirm is that message's.
    returned: bool,
    /// Whether an alarm or an operator forbids publishing.
    pub publishing_forbidden: bool,
    /// Whether a message is waiting for that reason.
    pub blocked: Arc<AtomicBool>,
}

fn size(message: &Publication) -> usize {
    message.properties.len() + message.body.len()
}

impl LocalChannel {
    pub(super) fn fail(&mut self, error: BrokerError) {
        self.failure.get_or_insert(error);
    }

    pub(super) fn has_consumer(&self, consumer: ConsumerId) -> bool {
        self.consumers.iter().any(|(id, _)| *id == consumer)
    }

    pub(super) fn take_delivery(&mut self) -> Option<Delivery> {
        let delivery = self.deliveries.pop_front()?;
        self.buffered_bytes -= size(&delivery.message);
        Some(delivery)
    }

    /// Moves deliveries from the unsettled ones to [`Self::settlements`].
    pub(super) fn settle(&mut self, settle: Settle) {
        let (tags, outcome) = match settle {
            Settle::Ack(tag) => (tag..=tag, SettleOutcome::Ack),
            Settle::AckThrough(tag) => (0..=tag, SettleOutcome::Ack),
            Settle::Requeue(tag) => (tag..=tag, SettleOutcome::Requeue),
            Settle::RequeueAll => (0..=u64::MAX, SettleOutcome::Requeue),
        };
        while let Some((&tag, &Lease { consumer, no })) = self.unsettled.range(tags.clone()).next()
        {
            self.unsettled.remove(&tag);
            match self.settlements.last_mut() {
                Some(run)
                    if (run.consumer, run.last + 1, run.outcome) == (consumer, no, outcome) =>
                {
                    run.last = no;
                }
                _ => self.settlements.push(Settlement {
                    consumer,
                    first: no,
                    last: no,
                    outcome,
                }),
            }
        }
    }

    fn record_outcome(&mut self, number: u64, outcome: PublishOutcome) {
        if let Some(confirms) = &mut self.confirms {
            confirms.record(number, outcome);
        }
    }

    fn unconfirmed(&self) -> u64 {
        let confirms = self.confirms.as_ref();
        confirms.map_or(0, |confirms| confirms.outcomes.len() as u64)
    }
}

impl Frontend for LocalChannel {
    fn has_room(&mut self) -> bool {
        // An answer waits behind earlier deliveries, which the prefetch bounds.
        self.awaits_answer || self.buffered_bytes < BUFFERED_BYTES_MAX
    }

    fn answer_channel(&mut self, _: ChannelId, answer: ChannelAnswer) {
        match &answer {
            ChannelAnswer::Consuming { consumer, tag, .. } => {
                self.consumers.push((*consumer, tag.clone()));
            }
            ChannelAnswer::Failed(error) if error.code.is_fatal() => self.fail(error.clone()),
            _ => {}
        }
        self.awaits_answer = false;
        self.answer = Some(answer);
    }

    fn deliver(
        &mut self,
        _: ChannelId,
        consumer: ConsumerId,
        lease: Lease,
        _redelivered: bool,
        message: OutgoingMessage<'_>,
    ) -> bool {
        if !self.has_consumer(consumer) {
            return false;
        }
        let OutgoingMessage {
            exchange,
            routing_key,
            properties,
            body,
        } = message;
        let mut copy = Bytes::from([exchange, routing_key, properties, body].concat());
        let message = Publication {
            exchange: copy.split_to(exchange.len()),
            routing_key: copy.split_to(routing_key.len()),
            properties: RawProperties(copy.split_to(properties.len())),
            body: copy,
        };
        self.last_tag += 1;
        let tag = self.last_tag;
        self.unsettled.insert(tag, lease);
        self.buffered_bytes += size(&message);
        self.deliveries.push_back(Delivery { tag, message });
        true
    }

    fn return_message(&mut self, _: ChannelId, _: OutgoingMessage<'_>) {
        self.returned = true;
    }

    fn confirm(&mut self, _: ChannelId, numbers: RangeInclusive<u64>) {
        let outcome = if std::mem::take(&mut self.returned) {
            PublishOutcome::Returned
        } else {
            PublishOutcome::Confirmed
        };
        numbers.for_each(|number| self.record_outcome(number, outcome));
    }

    fn nack_publish(&mut self, _: ChannelId, number: u64) {
        self.record_outcome(number, PublishOutcome::Refused);
    }

    fn cancel_consumer(&mut self, _: ChannelId, consumer: ConsumerId) {
        self.consumers.retain(|(id, _)| *id != consumer);
    }

    fn fail_channel(&mut self, _: ChannelId, error: BrokerError, _: FailedOperation) {
        self.fail(error);
    }

    fn set_blocked(&mut self, reason: Option<&str>) {
        self.publishing_forbidden = reason.is_some();
    }

    fn shut_down(&mut self, reason: &str) {
        self.fail(BrokerError::new(ErrorCode::ConnectionForced, reason));
    }

    fn released(&mut self) {
        self.answer_channel(CHANNEL, ChannelAnswer::Done);
    }

    fn is_blocked(&self) -> bool {
        self.blocked.load(Ordering::Relaxed)
    }

    fn channel_states(&self) -> Vec<ChannelState> {
        vec![ChannelState {
            number: CHANNEL.0,
            prefetch: self.prefetch,
            global_prefetch: 0,
            unacked: self.unsettled.len(),
            unconfirmed: self.unconfirmed(),
            uncommitted: (0, 0),
            confirm: self.confirms.is_some(),
            transactional: false,
            consumers: self.consumers.clone(),
        }]
    }

    fn outstanding_counts(&mut self, _: ChannelId) -> Option<[u64; 2]> {
        Some([self.unsettled.len() as u64, self.unconfirmed()])
    }

    fn consumer_tag(&self, _: ChannelId, consumer: ConsumerId) -> Option<String> {
        let mut consumers = self.consumers.iter();
        consumers.find_map(|(id, tag)| (*id == consumer).then(|| tag.clone()))
    }

    fn last_tag(&mut self, _: ChannelId) -> u64 {
        self.last_tag
    }

    fn forget_delivery(&mut self, _: ChannelId, tag: u64) -> bool {
        self.unsettled.remove(&tag).is_some()
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn outcomes_are_taken_in_publish_order() {
        use PublishOutcome::{Confirmed, Refused};
        let mut confirms = Confirms::default();
        assert_eq!([(); 3].map(|()| confirms.add()), [1, 2, 3]);
        confirms.record(2, Refused);
        confirms.record(2, Confirmed);
        assert_eq!(confirms.take(), []);
        confirms.record(1, Confirmed);
        assert_eq!(confirms.take(), [Confirmed, Refused]);
        confirms.record(2, Refused);
        assert_eq!(confirms.add(), 4);
        confirms.record(3, Confirmed);
        assert_eq!(confirms.take(), [Confirmed]);
    }
}
