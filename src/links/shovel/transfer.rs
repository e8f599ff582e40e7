//! Decides what a shovel's [`Relay`] does with each message, at which rate, and when the shovel has done its work.
//!
//! A message that must stay in the source (its original queue is unknown, it does not match the filter, or its headers are too large) is
//! held unsettled until the transfer ends. All held messages are then requeued together, so they keep their positions.
//!
//! A held message uses no memory here, and at most [`HELD_MAX`] are held. A consumer that holds half of its prefetch is replaced by a new
//! one, so at most twice the prefetch is in memory.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::definition::{DeleteAfter, ShovelDefinition};
use super::forward::Forwarding;
use super::header;
use super::status::{ShovelProgress, ShovelStatus};
use leveret_amqp::AMQPValue;
use leveret_amqp::value::as_int;
use leveret_base::{Clock, Millis, Timestamp, WallClock};
use leveret_core::{FilterableMessage, Publication};
use leveret_endpoint::{Delivery, Disposition, EndpointError, Outgoing, Relay, RelayEvent};

/// The maximum number of skipped messages that are held.
const HELD_MAX: u64 = 100_000;
/// The maximum time that skipped messages are held. Their leases last one hour longer.
const HOLD_TIME_MAX: Duration = Duration::from_secs(11 * 3600);
/// The idle time after which the shovel checks whether the source has more messages.
const IDLE_CHECK_AFTER: Duration = Duration::from_secs(1);
/// The allowance for other nodes' clocks when deciding whether a retained message was published before the copy began.
const CLOCK_SKEW_MAX: Millis = Millis(5_000);

/// The state of one attempt.
pub(super) struct ShovelTransfer<'a> {
    definition: &'a ShovelDefinition,
    forwarding: Forwarding<'a>,
    queue: String,
    progress: ShovelProgress,
    /// The number of messages that were held when the current consumer started.
    held_before_consumer: u64,
    /// The number of messages that have no original queue to be redriven to.
    without_origin: u64,
    /// The number of consecutive messages that were published after the copy began. One is not enough to stop, because partitions deliver
    /// in any order.
    late: u64,
    since: Instant,
    started_at: Timestamp,
    too_large_logged: bool,
}

/// The reason why a transfer ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransferEnd {
    /// All requested messages were forwarded.
    Completed,
    /// The shovel was stopped.
    Stopped,
    /// The shovel reached its limit for holding skipped messages.
    HeldLimitReached,
}

/// A message as the shovel's filter sees it.
struct Candidate<'a>(&'a Publication);

impl FilterableMessage for Candidate<'_> {
    fn routing_key(&self) -> &[u8] {
        &self.0.routing_key
    }

    fn message_id(&self) -> Option<Bytes> {
        self.0.properties.message_id()
    }

    fn correlation_id(&self) -> Option<Bytes> {
        self.0.properties.correlation_id()
    }

    fn header(&self, name: &str) -> Option<AMQPValue> {
        self.0.properties.header(name.as_bytes())
    }

    fn body(&self) -> &[u8] {
        &self.0.body
    }
}

impl<'a> ShovelTransfer<'a> {
    pub(super) fn new(
        definition: &'a ShovelDefinition,
        forwarding: Forwarding<'a>,
        queue: String,
        progress: ShovelProgress,
    ) -> Self {
        Self {
            definition,
            forwarding,
            queue,
            progress,
            held_before_consumer: 0,
            without_origin: 0,
            late: 0,
            since: Instant::now(),
            started_at: WallClock.now(),
            too_large_logged: false,
        }
    }

    /// Transfers messages until the requested number is forwarded or `stop` is cancelled. Messages may then still be in flight.
    pub(super) async fn run(
        &mut self,
        relay: &mut Relay,
        status: &ShovelStatus,
        stop: &CancellationToken,
    ) -> Result<TransferEnd, EndpointError> {
        let (mut pause, mut is_exhausted) = (Instant::now(), false);
        // A finite shovel must not wait forever for messages that other consumers have taken.
        let may_run_out = self.definition.delete_after != DeleteAfter::Never
            && (self.definition.filter.is_some() || self.definition.read_only);
        let end = loop {
            self.progress.pending = relay.unfinished();
            status.progress(self.progress);
            let is_idle = relay.unfinished() == 0;
            let is_done = is_exhausted
                || self.late >= u64::from(self.definition.prefetch)
                || self.progress.remaining == Some(0);
            if stop.is_cancelled() {
                break TransferEnd::Stopped;
            } else if is_done && is_idle {
                break TransferEnd::Completed;
            } else if !is_done && self.holds_too_much(relay.kept()) {
                break TransferEnd::HeldLimitReached;
            }
            if !is_done
                && (relay.kept() - self.held_before_consumer) * 2
                    >= u64::from(self.definition.prefetch)
            {
                self.consume(relay).await?;
            }
            let is_paused = pause > Instant::now();
            let limit = if is_paused || is_done {
                0
            } else {
                self.batch_max()
            };
            tokio::select! {
                event = relay.next(limit) => match event? {
                    RelayEvent::Deliveries(batch) => {
                        let count = self.forward(relay, batch);
                        if let Some(rate) = self.definition.rate {
                            pause = Instant::now() + Duration::from_secs(1) * count / rate;
                        }
                    }
                    RelayEvent::Settled(settled) => {
                        self.progress.forwarded += settled.forwarded;
                        self.progress.undo_examined(settled.requeued);
                        self.without_origin += settled.returned;
                    }
                    RelayEvent::Answer(_) => {}
                },
                () = stop.cancelled() => {}
                () = tokio::time::sleep_until(pause), if is_paused => {}
                () = tokio::time::sleep(IDLE_CHECK_AFTER), if may_run_out && is_idle && limit > 0 => {
                    is_exhausted = self.source_is_exhausted(relay).await?;
                }
            }
        };
        if self.without_origin > 0 {
            tracing::warn!(
                left = self.without_origin,
                "redrive left messages in the queue because their source queue is unknown or no longer exists"
            );
        }
        Ok(end)
    }

    fn holds_too_much(&self, held: u64) -> bool {
        held >= HELD_MAX || (held > 0 && self.since.elapsed() >= HOLD_TIME_MAX)
    }

    /// Returns whether the source has no more messages. Call it only while none are in flight.
    async fn source_is_exhausted(&self, relay: &mut Relay) -> Result<bool, EndpointError> {
        // A request lifts the limit on buffered deliveries.
        if relay.pending() > 0 {
            return Ok(false);
        }
        let queue = relay
            .to
            .serve_during(relay.from.inspect_queue(&self.queue))
            .await?;
        Ok(relay.pending() == 0 && (self.definition.read_only || queue.ready == 0))
    }

    /// Starts a consumer. It replaces one whose prefetch is largely used up by held messages.
    pub(super) async fn consume(&mut self, relay: &mut Relay) -> Result<(), EndpointError> {
        let (prefetch, arguments) = (
            self.definition.prefetch,
            &self.definition.consumer_arguments,
        );
        let consume = relay.from.consume(&self.queue, "", prefetch, arguments);
        relay.to.serve_during(consume).await?;
        self.held_before_consumer = relay.kept();
        Ok(())
    }

    fn batch_max(&self) -> usize {
        let remaining = self.progress.remaining.unwrap_or(u64::MAX);
        // Batches are small, so that the rate also holds within a second.
        let of_rate = self
            .definition
            .rate
            .map_or(u64::MAX, |rate| rate.div_ceil(10).into());
        usize::try_from(remaining.min(of_rate)).unwrap_or(usize::MAX)
    }

    /// Publishes the messages that match, and returns their number.
    fn forward(&mut self, relay: &mut Relay, batch: Vec<Delivery>) -> u32 {
        let has_room_for_headers = relay.header_check();
        let published = relay.forward(batch, |Delivery { message, .. }| {
            if self.is_newer_than_copy(&message) {
                self.late += 1;
                return Disposition::Drop;
            }
            self.late = 0;
            self.progress.add_examined(1);
            let filter = self.definition.filter.as_deref();
            if filter.is_some_and(|filter| !filter.matches(&Candidate(&message))) {
                return Disposition::Keep;
            }
            if !has_room_for_headers(&message) {
                if !std::mem::replace(&mut self.too_large_logged, true) {
                    let queue = &self.queue;
                    tracing::warn!(queue, "a shovel leaves messages in its source, because their headers do not fit into an AMQP frame");
                }
                return Disposition::Keep;
            }
            Disposition::Publish(Outgoing {
                message: self.forwarding.apply(message),
                mandatory: self.forwarding.is_mandatory(),
                link: None,
            })
        });
        published as u32
    }

    /// Returns whether the message was published after the copy of retained messages began, as the copies themselves were.
    fn is_newer_than_copy(&self, message: &Publication) -> bool {
        if self.definition.rewind_to.is_none() || self.definition.delete_after == DeleteAfter::Never
        {
            return false;
        }
        let end = i64::try_from(self.started_at.plus(CLOCK_SKEW_MAX).0).unwrap_or(i64::MAX);
        let published = message.properties.header(header::PUBLISHED.as_bytes());
        published
            .and_then(|at| as_int(&at))
            .is_some_and(|at| at > end)
    }
}
