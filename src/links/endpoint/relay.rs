//! Moves messages from one endpoint to another, for shovels, federation links and migrations.
//!
//! A message that the destination refuses is requeued at the source, and no more are taken for a pause that doubles while the refusals
//! continue. If the source counts that towards a limit (`delivery_limit`), the relay publishes it again from a copy instead. Of all
//! other messages in flight it keeps only the tags.
//!
//! A destination that closes its channel over one message may have stored the others in flight without confirming them. The next attempt
//! therefore sends these messages one at a time. Otherwise every attempt would store them again.

mod delivery_limit;

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use leveret_amqp::oversized::{OMITTED_HEADERS, fits_frame};
use leveret_base::Limit;
use leveret_client::ChannelAnswer;
use leveret_core::Publication;
use leveret_runtime::Backoff;

pub(super) use delivery_limit::RedeliveryBackoff;

use super::inbox::Confirms;
use super::{BlockedProbe, Delivery, Endpoint, EndpointError, Outgoing, PublishOutcome, Settle};

/// The maximum number of messages that are published together.
const BATCH: Limit<usize> = Limit::new(256, 1);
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
    /// The relay is done with some messages.
    Settled(Settled),
}

/// The numbers of messages that a relay has finished with. They come in one event, so that their sum is never behind
/// [`Relay::unfinished`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settled {
    /// Messages that have reached the destination.
    pub forwarded: u64,
    /// Refused messages that the source will deliver again.
    pub requeued: u64,
    /// Returned messages that stay in the source ([`Relay::keeps_returned`]).
    pub returned: u64,
}

/// The action that a relay takes for a delivery.
#[derive(Debug)]
pub enum Disposition {
    /// It publishes this message, and acknowledges the delivery according to its [`AckMode`].
    Publish(Outgoing),
    /// It acknowledges the delivery.
    Drop,
    /// It leaves the message in the source. The delivery stays unsettled until the relay pauses or ends, so that it keeps its position.
    Keep,
}

/// A message that the destination has not stored yet.
struct Unconfirmed {
    tag: u64,
    /// The message, if it must not be requeued at the source.
    copy: Option<Box<Outgoing>>,
}

/// A source and a destination, with the messages in flight between them.
pub struct Relay {
    /// The source.
    pub from: Endpoint,
    /// The destination.
    pub to: Endpoint,
    /// Whether the source's consumer removes no messages. Its acknowledgements only free prefetch, and it cannot requeue.
    pub only_reads: bool,
    /// Whether a message that the destination returns stays in the source. Otherwise the relay fails.
    pub keeps_returned: bool,
    /// The number of messages that are still to be sent one at a time.
    pub(super) unbatched: u64,
    /// The number of unsettled deliveries that stay in the source.
    kept: u64,
    ack_mode: AckMode,
    is_blocked: BlockedProbe,
    /// The messages that were published and do not count as forwarded yet, in order.
    in_flight: VecDeque<Unconfirmed>,
    /// The refused messages that are published again after the pause, in the order of their tags. The prefetch bounds their number.
    refused: VecDeque<Unconfirmed>,
    /// Whether a refused message may still be unsettled, so that an ack with `multiple` could cover it.
    is_retrying: bool,
    /// The end and the length of the last pause, until a message is confirmed again.
    refusal: Option<(Instant, Backoff)>,
    must_yield: bool,
}

impl Relay {
    /// Creates a relay. The caller starts the consumer.
    #[must_use]
    pub fn new(from: Endpoint, mut to: Endpoint, ack_mode: AckMode) -> Self {
        to.start_publishing(ack_mode == AckMode::OnConfirm);
        Self {
            is_blocked: to.blocked_probe(),
            from,
            to,
            only_reads: false,
            keeps_returned: false,
            unbatched: 0,
            kept: 0,
            ack_mode,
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
        self.unfinished() + self.from.inbox().buffered() as u64
    }

    /// Returns the number of messages that were passed to [`Self::forward`] and are still on their way.
    #[must_use]
    pub fn unfinished(&self) -> u64 {
        self.in_flight() + self.refused.len() as u64
    }

    /// Returns the number of unsettled deliveries that stay in the source.
    #[must_use]
    pub fn kept(&self) -> u64 {
        self.kept
    }

    /// Returns whether the relay sends one message at a time.
    #[must_use]
    pub fn is_unbatched(&self) -> bool {
        self.unbatched > 0
    }

    /// Returns how many messages the attempt after this failure must send one at a time.
    pub(super) fn unbatched_after(&mut self, error: &EndpointError) -> u64 {
        let suspected = if error.has_code(406) {
            self.pending()
        } else {
            0
        };
        self.unbatched.max(suspected)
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
            let settled = self.settle()?;
            self.from.step();
            if settled != Settled::default() {
                return Ok(RelayEvent::Settled(settled));
            }
            self.from.check().and(self.to.check())?;
            if let Some(answer) = self.from.inbox().answers.pop_front() {
                return answer.map(RelayEvent::Answer);
            }
            let pause = self
                .refusal
                .map(|(until, _)| until)
                .filter(|until| *until > Instant::now());
            let batch_max = if self.is_unbatched() {
                usize::from(self.in_flight.is_empty())
            } else {
                BATCH.get()
            };
            if pause.is_none() && !self.to.has_unsent() && batch_max > 0 {
                if self.has_refused() {
                    self.retry_refused(batch_max);
                    continue;
                }
                let batch: Vec<_> = std::iter::from_fn(|| self.from.inbox().take_delivery())
                    .take(limit.min(batch_max))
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

    /// Handles each delivery as `decide` says, and returns the number of messages that it has published.
    pub fn forward(
        &mut self,
        deliveries: Vec<Delivery>,
        mut decide: impl FnMut(Delivery) -> Disposition,
    ) -> usize {
        let mut messages = Vec::with_capacity(deliveries.len());
        for delivery in deliveries {
            let tag = delivery.tag;
            let needs_copy = self.ack_mode == AckMode::OnConfirm
                && (self.only_reads || delivery.counts_requeues());
            match decide(delivery) {
                Disposition::Drop => self.from.settle(Settle::Ack(tag)),
                Disposition::Keep => self.keep(tag),
                Disposition::Publish(message) => {
                    if self.ack_mode == AckMode::NoAck {
                        self.from.settle(Settle::Ack(tag));
                    }
                    let copy = needs_copy.then(|| Box::new(message.clone()));
                    self.in_flight.push_back(Unconfirmed { tag, copy });
                    messages.push(message);
                }
            }
        }
        let count = messages.len();
        self.to.publish(messages);
        count
    }

    fn keep(&mut self, tag: u64) {
        if self.only_reads {
            self.from.settle(Settle::Ack(tag));
        } else {
            self.kept += 1;
        }
    }

    /// Returns a function that says whether a message can be forwarded with all of its headers.
    pub fn header_check(&self) -> impl Fn(&Publication) -> bool + use<> {
        // The allowance for the headers that a shovel adds.
        const ADDED_BYTES: u32 = 1024;
        let may_be_incomplete = self.from.frame_max().is_some();
        let room = self
            .to
            .frame_max()
            .map(|max| max.saturating_sub(ADDED_BYTES));
        move |message| {
            let properties = &message.properties;
            let is_incomplete =
                may_be_incomplete && properties.header(OMITTED_HEADERS.as_bytes()).is_some();
            !is_incomplete && room.is_none_or(|room| fits_frame(&properties.0, room))
        }
    }

    fn retry_refused(&mut self, max: usize) {
        let count = self.refused.len().min(max);
        let copies = self
            .refused
            .range(..count)
            .filter_map(|one| one.copy.as_deref());
        self.to.publish(copies.cloned());
        self.in_flight.extend(self.refused.drain(..count));
    }

    /// Settles the messages whose outcome is known, and counts them.
    fn settle(&mut self) -> Result<Settled, EndpointError> {
        let outcomes = match self.ack_mode {
            AckMode::OnConfirm => self.to.take_outcomes(),
            _ if self.to.has_unsent() || self.to.check().is_err() => Vec::new(),
            _ => vec![PublishOutcome::Confirmed; self.in_flight.len()],
        };
        let (mut settled, mut last_confirmed, mut result) = (Settled::default(), None, Ok(()));
        for outcome in outcomes {
            let Some(message) = self.in_flight.pop_front() else {
                break;
            };
            let tag = message.tag;
            match outcome {
                PublishOutcome::Confirmed => {
                    settled.forwarded += 1;
                    self.refusal.take_if(|(until, _)| *until <= Instant::now());
                    match self.ack_mode {
                        AckMode::NoAck => {}
                        // An ack with `multiple` would also cover the refused and the kept messages.
                        _ if self.is_retrying || self.kept > 0 => {
                            self.from.settle(Settle::Ack(tag))
                        }
                        _ => last_confirmed = Some(tag),
                    }
                }
                PublishOutcome::Returned if self.keeps_returned => {
                    self.keep(tag);
                    settled.returned += 1;
                }
                PublishOutcome::Returned => {
                    self.kept += 1;
                    result = Err(EndpointError::Other(
                        "the destination queue no longer exists",
                    ));
                }
                PublishOutcome::Refused => {
                    settled.requeued += u64::from(message.copy.is_none());
                    self.handle_refusal(message);
                }
            }
        }
        if let Some(tag) = last_confirmed {
            self.from.settle(Settle::AckThrough(tag));
        }
        self.is_retrying &= self.has_refused() || !self.in_flight.is_empty();
        self.unbatched = self.unbatched.saturating_sub(settled.forwarded);
        result.map(|()| settled)
    }

    fn handle_refusal(&mut self, message: Unconfirmed) {
        if message.copy.is_some() {
            let at = self
                .refused
                .partition_point(|earlier| earlier.tag < message.tag);
            self.refused.insert(at, message);
            self.is_retrying = true;
        } else {
            self.from.settle(Settle::Requeue(message.tag));
        }
        if self
            .refusal
            .is_none_or(|(until, _)| until <= Instant::now())
        {
            let first = Backoff::new(REFUSED_PAUSE_MIN, REFUSED_PAUSE_MAX);
            let mut backoff = self.refusal.map_or(first, |(_, backoff)| backoff);
            self.refusal = Some((Instant::now() + backoff.next_pause(), backoff));
        }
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
            forwarded += self.settle()?.forwarded;
            self.to.check()?;
        }
        self.from.inbox().answers.clear();
        self.refused.clear();
        while self.from.inbox().take_delivery().is_some() {}
        if !self.only_reads {
            self.from.settle(Settle::RequeueAll);
        }
        self.kept = 0;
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
