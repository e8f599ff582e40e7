//! Transfers messages between a shovel's open source and destination.
//!
//! Available deliveries are published as a batch. Confirms arrive in order, and their deliveries are acknowledged together. A message that
//! the destination refuses is retried, and no more are taken for [`REFUSED_PAUSE`]. It is requeued for that, unless the source would not
//! redeliver it or would count the requeue towards a delivery limit.
//!
//! A message that must stay in the source (its original queue is unknown, it does not match the filter, or its headers are too large) is
//! held unsettled until the transfer ends. All held messages are then requeued together, so they keep their positions.
//!
//! A held message uses no memory here, and at most [`HELD_MAX`] are held. A consumer that holds half of its prefetch is replaced by a new
//! one, so at most twice the prefetch is in memory. Connecting and restarting are in `worker`.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::definition::{AckMode, DeleteAfter, ShovelDefinition, ShovelDestination};
use super::forward::Forwarding;
use super::header;
use super::status::{ShovelProgress, ShovelStatus};
use leveret_amqp::AMQPValue;
use leveret_amqp::value::as_int;
use leveret_base::{Clock, Millis, WallClock};
use leveret_core::{FilterableMessage, Publication};
use leveret_endpoint::EndpointError;
use leveret_endpoint::{Delivery, Endpoint, Outgoing, PublishOutcome, Settle};

/// The maximum number of messages published together.
const BATCH: usize = 128;
/// The pause after the destination refuses a message.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// The maximum number of skipped messages that are held.
const HELD_MAX: u64 = 100_000;
/// The maximum time that skipped messages are held. Their leases last one hour longer.
const HOLD_TIME_MAX: Duration = Duration::from_secs(11 * 3600);
/// The idle time after which the shovel checks whether the source has more messages.
const IDLE_CHECK_AFTER: Duration = Duration::from_secs(1);
/// The allowance for other nodes' clocks when deciding whether a retained message was published before the copy began.
const CLOCK_SKEW_MAX: Millis = Millis(5_000);

/// A transfer between an open source and an open destination.
pub(super) struct ShovelTransfer<'a> {
    pub definition: &'a ShovelDefinition,
    pub forwarding: Forwarding<'a>,
    pub from: &'a mut Endpoint,
    pub to: &'a mut Endpoint,
    pub queue: String,
    pub progress: ShovelProgress,
    pub held: HeldMessages,
    pub in_flight: InFlight,
}

/// The messages that were passed to the destination and do not count as forwarded yet.
#[derive(Default)]
pub(super) struct InFlight {
    /// With confirms: the messages in publish order.
    unconfirmed: VecDeque<Unconfirmed>,
    /// Without confirms: the tags of the batch that the destination is sending.
    sending: Vec<u64>,
}

/// The state of messages that were delivered to the shovel but are neither forwarded nor in flight.
pub(super) struct HeldMessages {
    /// The number of messages that stay in the source.
    count: u64,
    /// How many of them were delivered to the current consumer.
    by_current_consumer: u64,
    /// How many of them have no original queue to be redriven to.
    without_origin: u64,
    since: Instant,
    /// Deliveries to process before any new ones from the consumer.
    next: VecDeque<Delivery>,
    /// The number of consecutive messages that were published after the copy began. One is not enough to stop, because partitions deliver
    /// in any order.
    late: u64,
    started_at: Millis,
    /// Whether a message was retried after later ones, which rules out acknowledging with `multiple`.
    out_of_order: bool,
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

/// A published message that is waiting for its confirm.
struct Unconfirmed {
    tag: u64,
    /// A copy of the message, if it must not be requeued.
    retry_copy: Option<Box<Publication>>,
}

impl Default for HeldMessages {
    fn default() -> Self {
        Self {
            count: 0,
            by_current_consumer: 0,
            without_origin: 0,
            since: Instant::now(),
            next: VecDeque::new(),
            late: 0,
            started_at: WallClock.now(),
            out_of_order: false,
            too_large_logged: false,
        }
    }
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

/// Returns the next buffered delivery, or else the source's next one. If none is `wanted`, only keeps the source running.
async fn next_delivery(
    buffered: &mut VecDeque<Delivery>,
    source: &mut Endpoint,
    wanted: bool,
) -> Result<Delivery, EndpointError> {
    if !wanted {
        return Err(source.serve().await);
    }
    match buffered.pop_front() {
        Some(delivery) => Ok(delivery),
        None => source.next_delivery().await,
    }
}

impl ShovelTransfer<'_> {
    /// Transfers messages until the requested number is forwarded or `stop` is cancelled.
    pub(super) async fn transfer(
        mut self,
        status: &ShovelStatus,
        stop: &CancellationToken,
    ) -> Result<TransferEnd, EndpointError> {
        let mut pause = Instant::now();
        let mut end = None;
        // A finite shovel must not wait forever for messages that other consumers have taken.
        let may_run_out = self.definition.delete_after != DeleteAfter::Never
            && (self.definition.filter.is_some() || self.definition.read_only);
        loop {
            let sending = self.to.has_unsent();
            if !sending {
                self.finish_sending();
            }
            self.progress.pending = self.in_flight.unconfirmed.len() as u64;
            status.progress(self.progress);
            let ending = end.or_else(|| self.end_reason(stop));
            let idle = !sending && self.in_flight.unconfirmed.is_empty();
            if let Some(end) = ending.filter(|_| idle) {
                self.requeue_remaining().await?;
                return Ok(end);
            }
            let paused = pause > Instant::now();
            let wants_more = !paused && !sending && ending.is_none();
            tokio::select! {
                outcomes = self.to.next_outcomes(sending) => {
                    if self.settle(outcomes?)? {
                        pause = Instant::now() + REFUSED_PAUSE;
                    }
                }
                () = stop.cancelled(), if ending.is_none() => {}
                () = tokio::time::sleep_until(pause), if paused => {}
                delivery = next_delivery(&mut self.held.next, self.from, wants_more) => {
                    let batch = self.collect_batch(delivery?);
                    let count = self.publish(batch, idle);
                    if let Some(rate) = self.definition.rate {
                        pause = Instant::now() + Duration::from_secs(1) * count / rate;
                    }
                    // Between in-memory queues nothing else would wait, and other tasks on this thread must run too.
                    tokio::task::yield_now().await;
                }
                () = tokio::time::sleep(IDLE_CHECK_AFTER), if may_run_out && idle && wants_more => {
                    if self.source_is_exhausted().await? {
                        end = Some(TransferEnd::Completed);
                    }
                }
            }
            if ending.is_none()
                && self.held.by_current_consumer * 2 >= u64::from(self.definition.prefetch)
            {
                self.replace_consumer().await?;
            }
        }
    }

    /// Returns the reason to stop taking messages, if there is one.
    fn end_reason(&self, stop: &CancellationToken) -> Option<TransferEnd> {
        let held = &self.held;
        if stop.is_cancelled() {
            return Some(TransferEnd::Stopped);
        }
        let caught_up = held.late >= u64::from(self.definition.prefetch);
        if caught_up || self.progress.remaining == Some(0) {
            return Some(TransferEnd::Completed);
        }
        let full =
            held.count >= HELD_MAX || (held.count > 0 && held.since.elapsed() >= HOLD_TIME_MAX);
        full.then_some(TransferEnd::HeldLimitReached)
    }

    /// Returns whether the source has no more messages. Call it only while none are in flight.
    async fn source_is_exhausted(&mut self) -> Result<bool, EndpointError> {
        let ready = self
            .to
            .serve_during(self.from.inspect_queue(&self.queue))
            .await?
            .ready;
        match self.from.try_next_delivery() {
            Some(delivery) => {
                self.held.next.push_back(delivery);
                Ok(false)
            }
            None => Ok(self.definition.read_only || ready == 0),
        }
    }

    /// Replaces a consumer whose prefetch is largely used up by held messages.
    async fn replace_consumer(&mut self) -> Result<(), EndpointError> {
        let (prefetch, arguments) = (
            self.definition.prefetch,
            &self.definition.consumer_arguments,
        );
        let consume = self.from.consume(&self.queue, "", prefetch, arguments);
        self.to.serve_during(consume).await?;
        self.held.by_current_consumer = 0;
        Ok(())
    }

    /// Requeues all messages that were not forwarded, without counting a failed delivery.
    async fn requeue_remaining(&mut self) -> Result<(), EndpointError> {
        self.to.serve_during(self.from.cancel()).await?;
        if !self.definition.read_only {
            self.from.settle(Settle::RequeueAll);
        }
        let left = self.held.without_origin;
        if left > 0 {
            tracing::warn!(
                left,
                "redrive left messages in the queue because their source queue is unknown or no longer exists"
            );
        }
        Ok(())
    }

    /// Returns `first` and any further deliveries that have already arrived.
    fn collect_batch(&mut self, first: Delivery) -> Vec<Delivery> {
        let limit = self.progress.remaining.unwrap_or(u64::MAX);
        let limit = usize::try_from(limit).unwrap_or(BATCH).min(BATCH);
        // Use small batches, so that the rate also holds within a second.
        let rate_limit = self
            .definition
            .rate
            .map_or(BATCH, |rate| rate.div_ceil(10) as usize);
        let limit = limit.min(rate_limit);
        let mut batch = vec![first];
        let buffered = self.held.next.len().min(limit.saturating_sub(1));
        batch.extend(self.held.next.drain(..buffered));
        while batch.len() < limit
            && let Some(more) = self.from.try_next_delivery()
        {
            batch.push(more);
        }
        batch
    }

    /// Publishes the messages that match, and returns their number. `idle` means that no other message is in flight.
    fn publish(&mut self, batch: Vec<Delivery>, idle: bool) -> u32 {
        let received = batch.len();
        let batch = self.drop_newer_messages(batch);
        let idle = idle && batch.len() == received;
        self.progress.add_examined(batch.len() as u64);
        let filter = self.definition.filter.as_deref();
        let matches = |delivery: &Delivery| {
            filter.is_none_or(|filter| filter.matches(&Candidate(&delivery.message)))
        };
        let (batch, others): (Vec<_>, Vec<_>) = batch.into_iter().partition(matches);
        let (batch, too_large): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .partition(|one| self.from.can_forward(self.to, &one.message));
        if !too_large.is_empty() && !std::mem::replace(&mut self.held.too_large_logged, true) {
            let queue = &self.queue;
            tracing::warn!(
                queue,
                "a shovel leaves messages in its source, because their headers do not fit into an AMQP frame"
            );
        }
        let others: Vec<u64> = others
            .iter()
            .chain(&too_large)
            .map(|other| other.tag)
            .collect();
        self.leave_in_source(&others, idle && batch.is_empty());
        if batch.is_empty() {
            return 0;
        }
        let tags: Vec<u64> = batch.iter().map(|delivery| delivery.tag).collect();
        let count = batch.len() as u32;
        if self.definition.ack_mode == AckMode::NoAck {
            self.ack_batch(&tags);
        }
        let mut messages = Vec::with_capacity(batch.len());
        for delivery in batch {
            let needs_copy = self.definition.read_only || delivery.counts_requeues();
            let Delivery { tag, message, .. } = delivery;
            if self.definition.ack_mode == AckMode::OnConfirm {
                let retry_copy = needs_copy.then(|| Box::new(message.clone()));
                self.in_flight
                    .unconfirmed
                    .push_back(Unconfirmed { tag, retry_copy });
            }
            messages.push(Outgoing {
                message: self.forwarding.apply(message),
                mandatory: self.forwarding.is_mandatory(),
                link: None,
            });
        }
        if self.definition.ack_mode != AckMode::OnConfirm {
            self.in_flight.sending = tags;
        }
        self.to.publish(messages);
        count
    }

    /// Completes a batch that needs no confirms. Call it once the destination has no unsent messages.
    fn finish_sending(&mut self) {
        let tags = std::mem::take(&mut self.in_flight.sending);
        if self.definition.ack_mode == AckMode::OnPublish {
            self.ack_batch(&tags);
        }
        self.progress.forwarded += tags.len() as u64;
    }

    /// Acknowledges a batch that needs no confirms. An ack with `multiple` would also cover any held messages.
    fn ack_batch(&mut self, tags: &[u64]) {
        if let Some(last) = tags.last().filter(|_| self.held.count == 0) {
            return self.ack(*last);
        }
        for tag in tags {
            self.ack_one(*tag);
        }
    }

    /// Acknowledges and removes the messages that were published after the copy of retained messages began, which include the copies
    /// themselves.
    fn drop_newer_messages(&mut self, batch: Vec<Delivery>) -> Vec<Delivery> {
        let rewinding = self.definition.rewind_to.is_some();
        if !rewinding || self.definition.delete_after == DeleteAfter::Never {
            return batch;
        }
        let end = i64::try_from(self.held.started_at.plus(CLOCK_SKEW_MAX).0).unwrap_or(i64::MAX);
        let (late, batch): (Vec<_>, Vec<_>) = batch.into_iter().partition(|delivery| {
            let published = delivery
                .message
                .properties
                .header(header::PUBLISHED.as_bytes());
            published
                .and_then(|at| as_int(&at))
                .is_some_and(|at| at > end)
        });
        for delivery in &late {
            self.ack_one(delivery.tag);
        }
        self.held.late = match batch.is_empty() {
            true => self.held.late + late.len() as u64,
            false => 0,
        };
        batch
    }

    /// Leaves these messages in the source.
    fn leave_in_source(&mut self, tags: &[u64], nothing_else_unsettled: bool) {
        if !self.definition.read_only {
            self.held.count += tags.len() as u64;
            self.held.by_current_consumer += tags.len() as u64;
            return;
        }
        // A reading consumer never removes messages. Acknowledging them only frees prefetch.
        match tags
            .last()
            .filter(|_| nothing_else_unsettled && self.held.next.is_empty())
        {
            Some(last) => self.ack(*last),
            None => {
                for tag in tags {
                    self.ack_one(*tag);
                }
            }
        }
    }

    /// Acknowledges all deliveries up to `tag`.
    fn ack(&mut self, tag: u64) {
        self.from.settle(Settle::AckThrough(tag))
    }

    fn ack_one(&mut self, tag: u64) {
        self.from.settle(Settle::Ack(tag))
    }

    /// Acknowledges confirmed messages and retries refused ones. Returns whether any was refused.
    fn settle(&mut self, outcomes: Vec<PublishOutcome>) -> Result<bool, EndpointError> {
        let (mut acked, mut refused) = (None, false);
        for outcome in outcomes {
            let Some(Unconfirmed { tag, retry_copy }) = self.in_flight.unconfirmed.pop_front()
            else {
                break;
            };
            let returned = outcome == PublishOutcome::Returned;
            if outcome == PublishOutcome::Confirmed {
                self.progress.forwarded += 1;
                // An ack with `multiple` would also cover the held messages.
                match self.held.count > 0 || self.held.out_of_order {
                    true => self.ack_one(tag),
                    false => acked = Some(tag),
                }
                continue;
            }
            // Acknowledge the earlier messages now, because a later `multiple` ack would cover this one too.
            if let Some(tag) = acked.take() {
                self.ack(tag);
            }
            if returned && self.definition.destination != ShovelDestination::OriginalQueue {
                return Err(EndpointError::Other(
                    "the destination queue no longer exists",
                ));
            }
            if returned {
                self.held.without_origin += 1;
                self.leave_in_source(&[tag], false);
                continue;
            }
            refused = true;
            self.progress.undo_examined();
            match retry_copy {
                Some(message) => {
                    self.held.out_of_order = true;
                    let at = self.held.next.partition_point(|earlier| earlier.tag < tag);
                    self.held.next.insert(
                        at,
                        Delivery {
                            tag,
                            redelivered: true,
                            message: *message,
                        },
                    );
                }
                None => self.from.settle(Settle::Requeue(tag)),
            }
        }
        if let Some(tag) = acked {
            self.ack(tag);
        }
        Ok(refused)
    }
}
