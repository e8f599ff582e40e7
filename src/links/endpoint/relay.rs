//! Moves messages from one endpoint to another, for federation links and migrations.
//!
//! A message that the destination refuses is requeued at the source, and no more are taken for a pause that doubles while the refusals
//! continue. If the source counts that towards a limit (`delivery_limit`), the relay publishes it again from a copy instead. Of all
//! other messages in flight it keeps only the tags.

mod delivery_limit;

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use leveret_client::ChannelAnswer;

pub use delivery_limit::RedeliveryBackoff;

use super::inbox::Confirms;
use super::{BlockedProbe, Delivery, Endpoint, EndpointError, Outgoing, PublishOutcome, Settle};

/// The maximum number of messages that are published together.
const BATCH: usize = 256;
const REFUSED_PAUSE_MIN: Duration = Duration::from_millis(500);
const REFUSED_PAUSE_MAX: Duration = Duration::from_secs(16);

/// The point at which a message is acknowledged at the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckMode {
    /// On delivery: at most once.
    NoAck,
    /// After it is published to the destination: at most once.
    OnPublish,
    /// After the destination has confirmed it: at least once.
    OnConfirm,
}

/// Something that the relay's user must handle or may want to know.
#[derive(Debug)]
pub enum RelayEvent {
    /// Messages from the source, which the user passes to [`Relay::forward`].
    Deliveries(Vec<Delivery>),
    /// The source's answer to [`Endpoint::send`].
    Answer(ChannelAnswer),
    /// This many more messages have reached the destination.
    Forwarded(u64),
}

/// A message that the destination has not stored yet.
struct Unconfirmed {
    tag: u64,
    /// The message, if it must not be requeued at the source.
    copy: Option<Box<Outgoing>>,
}

fn copy_of(outgoing: &Outgoing) -> Outgoing {
    Outgoing {
        message: outgoing.message.clone(),
        mandatory: outgoing.mandatory,
        link: outgoing.link.clone(),
    }
}

/// A source and a destination, with the messages in flight between them.
pub struct Relay {
    /// The source.
    pub from: Endpoint,
    /// The destination.
    pub to: Endpoint,
    ack_mode: AckMode,
    is_blocked: BlockedProbe,
    /// The messages that were published and do not count as forwarded yet, in order.
    in_flight: VecDeque<Unconfirmed>,
    /// The refused messages that are published again after the pause, in the order of their tags. The prefetch bounds their number.
    refused: VecDeque<Unconfirmed>,
    /// Whether a refused message may still be unsettled, so that an ack with `multiple` could cover it.
    is_retrying: bool,
    /// The end and the length of the last pause, until a message is confirmed again.
    refusal: Option<(Instant, Duration)>,
    must_yield: bool,
}

impl Relay {
    /// Creates a relay. The caller starts the consumer.
    #[must_use]
    pub fn new(from: Endpoint, mut to: Endpoint, ack_mode: AckMode) -> Self {
        let is_blocked = to.start_publishing(ack_mode == AckMode::OnConfirm);
        Self {
            from,
            to,
            ack_mode,
            is_blocked,
            in_flight: VecDeque::new(),
            refused: VecDeque::new(),
            is_retrying: false,
            refusal: None,
            must_yield: false,
        }
    }

    /// Returns the number of messages that were published and are not confirmed yet.
    #[must_use]
    pub fn in_flight(&self) -> u64 {
        self.in_flight.len() as u64
    }

    /// Returns the number of messages that the source has delivered and the destination has not stored yet.
    pub fn pending(&mut self) -> u64 {
        self.in_flight() + (self.refused.len() + self.from.inbox().buffered()) as u64
    }

    /// Returns whether refused messages are waiting to be published again.
    #[must_use]
    pub fn has_refused(&self) -> bool {
        !self.refused.is_empty()
    }

    /// Requeues those messages at the source.
    pub fn requeue_refused(&mut self) {
        for Unconfirmed { tag, .. } in self.refused.drain(..) {
            self.from.settle(Settle::Requeue(tag));
        }
    }

    /// Returns why the destination is not taking messages, if that is so.
    #[must_use]
    pub fn obstacle(&self) -> Option<&'static str> {
        let refusal = self
            .refusal
            .map(|_| "a destination queue refuses messages, because it is full");
        (self.is_blocked)()
            .then_some("a resource alarm blocks publishers at the destination")
            .or(refusal)
    }

    /// Runs both endpoints until something happens. It returns at most `limit` deliveries. This is cancel-safe.
    ///
    /// # Errors
    /// A connection or a request failed, the consumer was cancelled, or a mandatory message was returned.
    pub async fn next(&mut self, limit: usize) -> Result<RelayEvent, EndpointError> {
        if std::mem::take(&mut self.must_yield) {
            // Under load nothing else would wait, and other tasks on this thread must run too.
            tokio::task::yield_now().await;
        }
        loop {
            self.to.step();
            let forwarded = self.settle()?;
            self.from.step();
            if forwarded > 0 {
                return Ok(RelayEvent::Forwarded(forwarded));
            }
            self.from.check().and(self.to.check())?;
            if let Some(answer) = self.from.inbox().answers.pop_front() {
                return answer.map(RelayEvent::Answer);
            }
            let pause = self
                .refusal
                .map(|(until, _)| until)
                .filter(|until| *until > Instant::now());
            if pause.is_none() && !self.to.has_unsent() {
                if self.has_refused() {
                    self.retry_refused();
                    continue;
                }
                let batch: Vec<_> = std::iter::from_fn(|| self.from.try_next_delivery())
                    .take(limit.min(BATCH))
                    .collect();
                if !batch.is_empty() {
                    self.must_yield = true;
                    return Ok(RelayEvent::Deliveries(batch));
                }
            }
            if self.from.was_cancelled() && self.pending() == 0 {
                return Err(EndpointError::ConsumerCancelled);
            }
            tokio::select! {
                () = self.from.ready() => {}
                () = self.to.ready() => {}
                () = tokio::time::sleep_until(pause.unwrap_or_else(Instant::now)), if pause.is_some() => {}
            }
        }
    }

    /// Publishes what `convert` returns for each delivery. A delivery for which it returns nothing is acknowledged.
    pub fn forward(
        &mut self,
        deliveries: Vec<Delivery>,
        mut convert: impl FnMut(Delivery) -> Option<Outgoing>,
    ) {
        let mut messages = Vec::with_capacity(deliveries.len());
        for delivery in deliveries {
            let tag = delivery.tag;
            let needs_copy = self.ack_mode == AckMode::OnConfirm && delivery.counts_requeues();
            let message = convert(delivery);
            if message.is_none() || self.ack_mode == AckMode::NoAck {
                self.from.settle(Settle::Ack(tag));
            }
            self.in_flight
                .extend(message.as_ref().map(|message| Unconfirmed {
                    tag,
                    copy: needs_copy.then(|| Box::new(copy_of(message))),
                }));
            messages.extend(message);
        }
        self.to.publish(messages);
    }

    fn retry_refused(&mut self) {
        let count = self.refused.len().min(BATCH);
        let copies = self
            .refused
            .range(..count)
            .filter_map(|one| one.copy.as_deref());
        self.to.publish(copies.map(copy_of));
        self.in_flight.extend(self.refused.drain(..count));
    }

    /// Settles the messages whose outcome is known, and returns how many of them were forwarded.
    fn settle(&mut self) -> Result<u64, EndpointError> {
        let outcomes = match self.ack_mode {
            AckMode::OnConfirm => self.to.take_outcomes(),
            _ if self.to.has_unsent() || self.to.check().is_err() => Vec::new(),
            _ => vec![PublishOutcome::Confirmed; self.in_flight.len()],
        };
        let (mut forwarded, mut last_confirmed, mut result) = (0, None, Ok(()));
        for (outcome, message) in outcomes
            .into_iter()
            .zip(std::iter::from_fn(|| self.in_flight.pop_front()))
        {
            let tag = message.tag;
            if outcome == PublishOutcome::Confirmed {
                forwarded += 1;
                if self.is_retrying {
                    self.from.settle(Settle::Ack(tag));
                } else {
                    last_confirmed = Some(tag);
                }
                self.refusal.take_if(|(until, _)| *until <= Instant::now());
                continue;
            }
            if outcome == PublishOutcome::Refused && message.copy.is_some() {
                let at = self.refused.partition_point(|earlier| earlier.tag < tag);
                self.refused.insert(at, message);
                self.is_retrying = true;
            } else {
                self.from.settle(Settle::Requeue(tag));
            }
            if outcome == PublishOutcome::Returned {
                result = Err(EndpointError::Other(
                    "the destination queue no longer exists",
                ));
            } else if self
                .refusal
                .is_none_or(|(until, _)| until <= Instant::now())
            {
                let pause = self.refusal.map_or(REFUSED_PAUSE_MIN, |(_, pause)| {
                    (pause * 2).min(REFUSED_PAUSE_MAX)
                });
                self.refusal = Some((Instant::now() + pause, pause));
            }
        }
        if let Some(tag) = last_confirmed.filter(|_| self.ack_mode != AckMode::NoAck) {
            self.from.settle(Settle::AckThrough(tag));
        }
        self.is_retrying &= self.has_refused() || !self.in_flight.is_empty();
        result.map(|()| forwarded)
    }

    /// Cancels the consumer. Deliveries that have arrived stay available.
    ///
    /// # Errors
    /// A connection failed.
    pub async fn cancel(&mut self) -> Result<(), EndpointError> {
        self.to.serve_during(self.from.cancel()).await
    }

    /// Cancels the consumer, waits for the messages in flight, and requeues the other deliveries. Returns the number that were forwarded
    /// meanwhile. Answers that arrive meanwhile are discarded.
    ///
    /// # Errors
    /// As for [`Self::next`].
    pub async fn pause(&mut self) -> Result<u64, EndpointError> {
        self.cancel().await?;
        let mut forwarded = 0;
        while !self.in_flight.is_empty() {
            let outcomes = self.to.run_until(|to| {
                let has_outcome = to.inbox().confirms.as_ref().map(Confirms::has_outcome);
                has_outcome.unwrap_or(!to.has_unsent()).then_some(())
            });
            self.from.serve_during(outcomes).await?;
            forwarded += self.settle()?;
            self.to.check()?;
        }
        self.from.inbox().answers.clear();
        self.refused.clear();
        while self.from.try_next_delivery().is_some() {}
        self.from.settle(Settle::RequeueAll);
        Ok(forwarded)
    }

    /// Stops without causing a duplicate, and closes both connections. Returns the number of messages that were forwarded meanwhile.
    ///
    /// # Errors
    /// As for [`Self::next`].
    pub async fn finish(mut self) -> Result<u64, EndpointError> {
        let forwarded = self.pause().await?;
        tokio::try_join!(self.from.close(), self.to.close())?;
        Ok(forwarded)
    }
}
