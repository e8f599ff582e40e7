//! The input that an endpoint has received from its broker, and that its user has not taken yet.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use leveret_base::{ConsumerId, Limit};
use leveret_client::ChannelAnswer;
use leveret_core::Publication;

use super::error::EndpointError;
use super::{Delivery, PublishOutcome};

/// Above this many bytes of deliveries, further ones wait at the broker.
const BUFFERED_BYTES_MAX: Limit<usize> = Limit::new(1 << 20, 256);
/// The limit while a request is in progress, because its answer may be behind deliveries.
const BUFFERED_BYTES_MAX_WITH_REQUEST: usize = 64 << 20;

const TIMEOUT_EXTENSIONS_MAX: u32 = 30;

/// The publishes whose outcomes have not been taken yet. Outcomes arrive in any order, and are taken in publish order.
#[derive(Debug, Default)]
pub(super) struct Confirms {
    /// The number of outcomes that were taken. Publishes are numbered from 1.
    taken: u64,
    outcomes: VecDeque<Option<PublishOutcome>>,
}

impl Confirms {
    /// Adds a publish and returns its number.
    pub fn add(&mut self) -> u64 {
        self.outcomes.push_back(None);
        self.taken + self.unconfirmed()
    }

    pub fn unconfirmed(&self) -> u64 {
        self.outcomes.len() as u64
    }

    /// Returns the number of the oldest publish whose outcome has not been taken.
    pub fn first(&self) -> u64 {
        self.taken + 1
    }

    /// Records a publish's outcome, unless it already has one.
    pub fn record(&mut self, number: u64, outcome: PublishOutcome) {
        let index = number.checked_sub(self.first());
        if let Some(slot) = index.and_then(|index| self.outcomes.get_mut(index as usize)) {
            slot.get_or_insert(outcome);
        }
    }

    /// Returns whether [`Self::take`] would return anything.
    pub fn has_outcome(&self) -> bool {
        self.outcomes.front().is_some_and(Option::is_some)
    }

    /// Removes and returns the outcomes that precede the first unconfirmed publish.
    pub fn take(&mut self) -> Vec<PublishOutcome> {
        let known: Vec<_> = self.outcomes.iter().map_while(|outcome| *outcome).collect();
        self.outcomes.drain(..known.len());
        self.taken += known.len() as u64;
        known
    }
}

#[derive(Default)]
pub(super) struct Inbox {
    /// The error that ended the connection or its channel.
    pub failure: Option<EndpointError>,
    /// The number of requests without an answer.
    pub requests: usize,
    /// Whether the user is blocked until they have all been answered. Only the prefetch then limits the deliveries.
    pub is_calling: bool,
    pub answers: VecDeque<Result<ChannelAnswer, EndpointError>>,
    /// The active consumers and their tags. There are two while one replaces the other.
    pub consumers: Vec<(ConsumerId, String)>,
    /// The number of calls of [`Self::add_consumer`], which is the ID of the last consumer.
    pub consumers_started: u64,
    /// `None` without publisher confirms.
    pub confirms: Option<Confirms>,
    /// Whether the broker blocks publishes.
    pub blocked: Arc<AtomicBool>,
    /// For a shared connection: the number of body frames that it has received.
    pub body_frames: Option<Arc<AtomicU64>>,
    /// Whether a delivery has shown that the broker [counts requeues](Delivery::counts_requeues).
    pub has_counted_redelivery: bool,
    deliveries: VecDeque<Delivery>,
    buffered_bytes: usize,
}

fn size(message: &Publication) -> usize {
    message.properties.len() + message.body.len()
}

impl Inbox {
    pub fn fail(&mut self, error: impl Into<EndpointError>) {
        self.failure.get_or_insert(error.into());
    }

    /// Completes when a request has had no answer for `limit`. On a shared connection, the time does not count while deliveries are ahead
    /// of the answer or the broker blocks the connection. Giving up would then only requeue or duplicate messages.
    pub fn request_timeout(&self, limit: Duration) -> impl Future<Output = ()> + use<> {
        let (frames, blocked) = (self.body_frames.clone(), Arc::clone(&self.blocked));
        let received = move || frames.as_ref().map(|count| count.load(Ordering::Relaxed));
        async move {
            for _ in 0..TIMEOUT_EXTENSIONS_MAX {
                let before = received();
                tokio::time::sleep(limit).await;
                if before.is_none() || (received() == before && !blocked.load(Ordering::Relaxed)) {
                    return;
                }
            }
        }
    }

    pub fn has_room(&self) -> bool {
        let limit = if self.requests > 0 {
            BUFFERED_BYTES_MAX_WITH_REQUEST
        } else {
            BUFFERED_BYTES_MAX.get()
        };
        self.is_calling || self.buffered_bytes < limit
    }

    /// Gives a new consumer at another broker an ID, and returns the answer to its request.
    pub fn add_consumer(&mut self, tag: String) -> ChannelAnswer {
        self.consumers_started += 1;
        let consumer = ConsumerId(self.consumers_started);
        self.consumers.push((consumer, tag.clone()));
        ChannelAnswer::Consuming {
            consumer,
            tag,
            no_ack: false,
            token: None,
        }
    }

    pub fn has_consumer(&self, consumer: ConsumerId) -> bool {
        self.consumers.iter().any(|(id, _)| *id == consumer)
    }

    pub fn add_answer(&mut self, answer: Result<ChannelAnswer, EndpointError>) {
        self.requests = self.requests.saturating_sub(1);
        self.answers.push_back(answer);
    }

    pub fn add_delivery(&mut self, delivery: Delivery) {
        self.has_counted_redelivery |= delivery.counts_requeues();
        self.buffered_bytes += size(&delivery.message);
        self.deliveries.push_back(delivery);
    }

    pub fn take_delivery(&mut self) -> Option<Delivery> {
        let delivery = self.deliveries.pop_front()?;
        self.buffered_bytes -= size(&delivery.message);
        Some(delivery)
    }

    pub fn deliveries(&self) -> impl Iterator<Item = &Delivery> {
        self.deliveries.iter()
    }

    pub fn buffered(&self) -> usize {
        self.deliveries.len()
    }

    pub fn record_outcome(&mut self, number: u64, outcome: PublishOutcome) {
        if let Some(confirms) = &mut self.confirms {
            confirms.record(number, outcome);
        }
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
