//! Transfers messages between a shovel's open source and destination.
//!
//! Available deliveries are published as a batch. Confirms arrive in order, and their deliveries are acknowledged together. A message that
//! the destination refuses is retried, and no more are taken for [`REFUSED_PAUSE`].
//!
//! A message that must stay in the source (its original queue is unknown, or it does not match the filter) is held unsettled until the
//! transfer ends. All held messages are then requeued together, so they keep their positions.
//!
//! A held message uses no memory here, and at most [`HELD_MAX`] are held. A consumer that holds half of its prefetch is replaced by a new
//! one, so at most twice the prefetch is in memory. Connecting and restarting are in `worker`.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{BoxStream, FuturesOrdered};
use futures_util::{FutureExt, StreamExt};
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicNackOptions,
    BasicPublishOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldArray, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Confirmation, Consumer, Event, PublisherConfirm};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::client::ShovelError;
use super::definition::{AckMode, DeleteAfter, ShovelDefinition, ShovelDestination};
use super::header;
use super::status::{ShovelProgress, ShovelStatus};
use leveret_amqp::value::as_int;
use leveret_base::{Clock, Millis, WallClock};
use leveret_core::FilterableMessage;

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
const SOURCE_CLOSED: &str = "the source queue is gone: the shovel's consumer was cancelled";

/// A transfer between an open source and an open destination.
pub(super) struct ShovelTransfer<'a> {
    pub definition: &'a ShovelDefinition,
    pub from: Channel,
    pub to: Channel,
    pub queue: ShortString,
    pub consumer: Consumer,
    /// The `x-shovelled` entry that is added to each message.
    pub shovelled_entry: Option<AMQPValue>,
    pub progress: ShovelProgress,
    pub held: HeldMessages,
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
    /// A copy of the message, if the source would not redeliver it.
    retry_copy: Option<Box<Delivery>>,
}

type ConfirmResult = lapin::Result<Confirmation>;

const REQUEUE: BasicNackOptions = BasicNackOptions {
    multiple: false,
    requeue: true,
};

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
        }
    }
}

/// A delivery as a message filter sees it.
struct Candidate<'a>(&'a Delivery);

impl FilterableMessage for Candidate<'_> {
    fn routing_key(&self) -> &[u8] {
        self.0.routing_key.as_str().as_bytes()
    }

    fn message_id(&self) -> Option<Bytes> {
        bytes(self.0.properties.message_id())
    }

    fn correlation_id(&self) -> Option<Bytes> {
        bytes(self.0.properties.correlation_id())
    }

    fn header(&self, name: &str) -> Option<AMQPValue> {
        let headers = self.0.properties.headers().as_ref()?;
        headers.inner().get(name).cloned()
    }

    fn body(&self) -> &[u8] {
        &self.0.data
    }
}

fn bytes(text: &Option<ShortString>) -> Option<Bytes> {
    let text = text.as_ref()?;
    Some(Bytes::copy_from_slice(text.as_str().as_bytes()))
}

/// Starts a consumer on the source queue.
pub(super) async fn consume(
    from: &Channel,
    queue: &ShortString,
    arguments: &FieldTable,
) -> lapin::Result<Consumer> {
    let options = BasicConsumeOptions::default();
    from.basic_consume(queue.clone(), "".into(), options, arguments.clone())
        .await
}

/// Returns the next buffered delivery, or else the consumer's next one.
async fn next_delivery(
    buffered: &mut VecDeque<Delivery>,
    consumer: &mut Consumer,
) -> Option<lapin::Result<Delivery>> {
    match buffered.pop_front() {
        Some(delivery) => Some(Ok(delivery)),
        None => consumer.next().await,
    }
}

impl ShovelTransfer<'_> {
    /// Transfers messages until the requested number is forwarded or `stop` is cancelled.
    pub(super) async fn transfer(
        mut self,
        status: &ShovelStatus,
        mut destination: BoxStream<'static, Event>,
        stop: &CancellationToken,
    ) -> Result<TransferEnd, ShovelError> {
        let mut waiting = FuturesOrdered::new();
        let mut pause = Instant::now();
        let mut end = None;
        // A finite shovel must not wait forever for messages that other consumers have taken.
        let may_run_out = self.definition.delete_after != DeleteAfter::Never
            && (self.definition.filter.is_some() || self.definition.read_only);
        loop {
            let ending = end.or_else(|| self.end_reason(stop));
            if let Some(end) = ending.filter(|_| waiting.is_empty()) {
                self.requeue_remaining().await?;
                return Ok(end);
            }
            let (paused, idle) = (pause > Instant::now(), waiting.is_empty());
            tokio::select! {
                Some((sent, confirmed)) = waiting.next(), if !idle => {
                    let mut results = vec![(sent, confirmed)];
                    while let Some(Some(more)) = waiting.next().now_or_never() {
                        results.push(more);
                    }
                    if self.settle(results).await? {
                        pause = Instant::now() + REFUSED_PAUSE;
                    }
                }
                Some(event) = destination.next() => {
                    if let Event::Error(error) = event {
                        return Err(error.into());
                    }
                }
                () = stop.cancelled(), if ending.is_none() => {}
                () = tokio::time::sleep_until(pause), if paused => {}
                delivery = next_delivery(&mut self.held.next, &mut self.consumer), if !paused && ending.is_none() => {
                    let first = delivery.ok_or(ShovelError::Other(SOURCE_CLOSED))??;
                    let batch = self.collect_batch(first)?;
                    let (count, sent) = self.publish(batch, idle).await?;
                    if let Some(rate) = self.definition.rate {
                        pause = Instant::now() + Duration::from_secs(1) * count / rate;
                    }
                    waiting.extend(sent.into_iter().map(confirmed));
                }
                () = tokio::time::sleep(IDLE_CHECK_AFTER), if may_run_out && idle && !paused && ending.is_none() => {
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
            self.progress.pending = waiting.len() as u64;
            status.progress(self.progress);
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
    async fn source_is_exhausted(&mut self) -> Result<bool, ShovelError> {
        let passive = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::default()
        };
        let (queue, none) = (self.queue.clone(), FieldTable::default());
        let found = self.from.queue_declare(queue, passive, none).await?;
        // Any delivery already sent to this consumer arrives before the `declare-ok`.
        match self.consumer.next().now_or_never() {
            Some(delivery) => {
                let delivery = delivery.ok_or(ShovelError::Other(SOURCE_CLOSED))??;
                self.held.next.push_back(delivery);
                Ok(false)
            }
            None => Ok(self.definition.read_only || found.message_count() == 0),
        }
    }

    /// Replaces a consumer whose prefetch is largely used up by held messages.
    async fn replace_consumer(&mut self) -> Result<(), ShovelError> {
        // Start the new consumer first, because an auto-delete queue is deleted with its last consumer.
        let arguments = &self.definition.consumer_arguments;
        let new = consume(&self.from, &self.queue, arguments).await?;
        let mut old = std::mem::replace(&mut self.consumer, new);
        let options = BasicCancelOptions::default();
        self.from.basic_cancel(old.tag(), options).await?;
        while let Some(delivery) = old.next().await {
            self.held.next.push_back(delivery?);
        }
        // The two consumers received messages alternately, so restore the delivery order.
        while let Some(delivery) = self.consumer.next().now_or_never() {
            let delivery = delivery.ok_or(ShovelError::Other(SOURCE_CLOSED))??;
            self.held.next.push_back(delivery);
        }
        let next = self.held.next.make_contiguous();
        next.sort_unstable_by_key(|delivery| delivery.delivery_tag);
        self.held.by_current_consumer = 0;
        Ok(())
    }

    /// Requeues all messages that were not forwarded, without counting a failed delivery.
    async fn requeue_remaining(&self) -> Result<(), ShovelError> {
        let (tag, options) = (self.consumer.tag(), BasicCancelOptions::default());
        self.from.basic_cancel(tag, options).await?;
        if !self.definition.read_only {
            let all = BasicNackOptions {
                multiple: true,
                requeue: true,
            };
            self.from.basic_nack(0, all).await?;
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
    fn collect_batch(&mut self, first: Delivery) -> Result<Vec<Delivery>, ShovelError> {
        let limit = self.progress.remaining.unwrap_or(u64::MAX);
        let limit = usize::try_from(limit).unwrap_or(BATCH).min(BATCH);
        // Use small batches, so that the rate also holds within a second.
        let rate_limit = self
            .definition
            .rate
            .map_or(BATCH, |rate| rate.div_ceil(10) as usize);
        let limit = limit.min(rate_limit);
        let mut batch = vec![first];
        while batch.len() < limit
            && let Some(more) =
                next_delivery(&mut self.held.next, &mut self.consumer).now_or_never()
        {
            batch.push(more.ok_or(ShovelError::Other(SOURCE_CLOSED))??);
        }
        Ok(batch)
    }

    /// Publishes the messages that match. Returns their number, and those that await a confirm. `idle` means that no other message is in
    /// flight.
    async fn publish(
        &mut self,
        batch: Vec<Delivery>,
        idle: bool,
    ) -> Result<(u32, Vec<(Unconfirmed, PublisherConfirm)>), ShovelError> {
        let received = batch.len();
        let batch = self.drop_newer_messages(batch).await?;
        let idle = idle && batch.len() == received;
        self.progress.add_examined(batch.len() as u64);
        let filter = self.definition.filter.as_deref();
        let matches =
            |delivery: &Delivery| filter.is_none_or(|filter| filter.matches(&Candidate(delivery)));
        let (mut batch, others): (Vec<_>, Vec<_>) = batch.into_iter().partition(matches);
        let others: Vec<u64> = others.iter().map(|other| other.delivery_tag).collect();
        self.leave_in_source(&others, idle && batch.is_empty())
            .await?;
        let Some(last) = batch.last().map(|delivery| delivery.delivery_tag) else {
            return Ok((0, Vec::new()));
        };
        let count = batch.len() as u32;
        if self.definition.ack_mode == AckMode::NoAck {
            self.ack(last).await?;
        }
        let sending = batch.iter_mut().map(|delivery| self.send(delivery));
        let mut confirms = Vec::with_capacity(sending.len());
        for sent in join_all(sending).await {
            confirms.push(sent?);
        }
        if self.definition.ack_mode == AckMode::OnPublish {
            self.ack(last).await?;
        }
        if self.definition.ack_mode != AckMode::OnConfirm {
            self.progress.forwarded += u64::from(count);
            return Ok((count, Vec::new()));
        }
        let reads = self.definition.read_only;
        let sent = batch.into_iter().map(|delivery| Unconfirmed {
            tag: delivery.delivery_tag,
            retry_copy: reads.then(|| Box::new(delivery)),
        });
        Ok((count, sent.zip(confirms).collect()))
    }

    /// Acknowledges and removes the messages that were published after the copy of retained messages began, which include the copies
    /// themselves.
    async fn drop_newer_messages(
        &mut self,
        batch: Vec<Delivery>,
    ) -> Result<Vec<Delivery>, ShovelError> {
        let rewinding = self.definition.rewind_to.is_some();
        if !rewinding || self.definition.delete_after == DeleteAfter::Never {
            return Ok(batch);
        }
        let end = i64::try_from(self.held.started_at.plus(CLOCK_SKEW_MAX).0).unwrap_or(i64::MAX);
        let (late, batch): (Vec<_>, Vec<_>) = batch.into_iter().partition(|delivery| {
            let published = Candidate(delivery).header(header::PUBLISHED);
            published
                .and_then(|at| as_int(&at))
                .is_some_and(|at| at > end)
        });
        for delivery in &late {
            self.ack_one(delivery.delivery_tag).await?;
        }
        self.held.late = match batch.is_empty() {
            true => self.held.late + late.len() as u64,
            false => 0,
        };
        Ok(batch)
    }

    async fn send(&self, delivery: &mut Delivery) -> lapin::Result<PublisherConfirm> {
        let (exchange, key) = match &self.definition.destination {
            ShovelDestination::Queue { name, .. } => ("".into(), name.as_str().into()),
            ShovelDestination::Exchange { name, key } => (
                name.as_ref()
                    .map_or_else(|| delivery.exchange.clone(), |name| name.as_str().into()),
                key.as_ref()
                    .map_or_else(|| delivery.routing_key.clone(), |key| key.as_str().into()),
            ),
            // Without an original queue the message is returned, as it is for a missing queue.
            ShovelDestination::OriginalQueue => (
                "".into(),
                origin_queue(&delivery.properties).unwrap_or_default(),
            ),
            // Unreachable: shovels with an AMQP 1.0 address are not started.
            ShovelDestination::Address(_) => ("".into(), "".into()),
        };
        let properties = match self.definition.read_only {
            true => delivery.properties.clone(),
            false => std::mem::take(&mut delivery.properties),
        };
        let options = BasicPublishOptions {
            // A queue that was deleted meanwhile must not swallow messages that are then acknowledged at the source.
            mandatory: self.definition.ack_mode == AckMode::OnConfirm
                && matches!(
                    self.definition.destination,
                    ShovelDestination::OriginalQueue | ShovelDestination::Queue { .. }
                ),
            ..BasicPublishOptions::default()
        };
        let properties = self.properties(properties);
        self.to
            .basic_publish(exchange, key, options, &delivery.data, properties)
            .await
    }

    fn properties(&self, properties: BasicProperties) -> BasicProperties {
        let properties = self.definition.apply_publish_properties(properties);
        let rewinding = self.definition.rewind_to.is_some();
        let ShovelDefinition {
            count_header,
            timestamp_header,
            ..
        } = self.definition;
        if self.shovelled_entry.is_none() && !timestamp_header && !count_header && !rewinding {
            return properties;
        }
        let mut headers = properties.headers().clone().unwrap_or_default();
        if rewinding {
            // The broker added this header for the shovel's consumer, so remove it.
            let others = headers.inner().iter();
            let others = others.filter(|(name, _)| name.as_str() != header::PUBLISHED);
            headers = others
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect::<std::collections::BTreeMap<_, _>>()
                .into();
        }
        if let Some(entry) = &self.shovelled_entry {
            let mut entries = FieldArray::default();
            entries.push(entry.clone());
            if let Some(AMQPValue::FieldArray(before)) = headers.inner().get(header::SHOVELLED) {
                before
                    .as_slice()
                    .iter()
                    .for_each(|entry| entries.push(entry.clone()));
            }
            headers.insert(header::SHOVELLED.into(), AMQPValue::FieldArray(entries));
        }
        if *count_header {
            let before = headers.inner().get(header::COUNT);
            let count = before.and_then(as_int).unwrap_or(0).saturating_add(1);
            headers.insert(header::COUNT.into(), AMQPValue::LongLongInt(count));
        }
        if *timestamp_header {
            let seconds = i64::try_from(WallClock.now().0 / 1000).unwrap_or(0);
            headers.insert(header::TIMESTAMP.into(), AMQPValue::LongLongInt(seconds));
        }
        properties.with_headers(headers)
    }

    /// Leaves these messages in the source.
    async fn leave_in_source(
        &mut self,
        tags: &[u64],
        nothing_else_unsettled: bool,
    ) -> Result<(), ShovelError> {
        if !self.definition.read_only {
            self.held.count += tags.len() as u64;
            self.held.by_current_consumer += tags.len() as u64;
            return Ok(());
        }
        // A reading consumer never removes messages. Acknowledging them only frees prefetch.
        match tags
            .last()
            .filter(|_| nothing_else_unsettled && self.held.next.is_empty())
        {
            Some(last) => self.ack(*last).await?,
            None => {
                for tag in tags {
                    self.ack_one(*tag).await?;
                }
            }
        }
        Ok(())
    }

    /// Acknowledges all deliveries up to `tag`.
    async fn ack(&self, tag: u64) -> Result<(), ShovelError> {
        let all = BasicAckOptions { multiple: true };
        Ok(self.from.basic_ack(tag, all).await?)
    }

    async fn ack_one(&self, tag: u64) -> Result<(), ShovelError> {
        let one = BasicAckOptions::default();
        Ok(self.from.basic_ack(tag, one).await?)
    }

    /// Acknowledges confirmed messages and retries refused ones. Returns whether any was refused.
    async fn settle(
        &mut self,
        results: Vec<(Unconfirmed, ConfirmResult)>,
    ) -> Result<bool, ShovelError> {
        let (mut acked, mut refused) = (None, false);
        for (sent, result) in results {
            let tag = sent.tag;
            let result = result?;
            let returned = matches!(result, Confirmation::Ack(Some(_)));
            if !returned && !result.is_nack() {
                self.progress.forwarded += 1;
                // An ack with `multiple` would also cover the held messages.
                match self.held.count > 0 || self.held.out_of_order {
                    true => self.ack_one(tag).await?,
                    false => acked = Some(tag),
                }
                continue;
            }
            // Acknowledge the earlier messages now, because a later `multiple` ack would cover this one too.
            if let Some(tag) = acked.take() {
                self.ack(tag).await?;
            }
            if returned && self.definition.destination != ShovelDestination::OriginalQueue {
                return Err(ShovelError::Other("the destination queue no longer exists"));
            }
            if returned {
                self.held.without_origin += 1;
                self.leave_in_source(&[tag], false).await?;
                continue;
            }
            refused = true;
            self.progress.undo_examined();
            match sent.retry_copy {
                Some(delivery) => {
                    self.held.out_of_order = true;
                    self.held.next.push_back(*delivery);
                }
                None => self.from.basic_nack(tag, REQUEUE).await?,
            }
        }
        if let Some(tag) = acked {
            self.ack(tag).await?;
        }
        Ok(refused)
    }
}

/// Returns the queue that last dead-lettered the message.
fn origin_queue(properties: &BasicProperties) -> Option<ShortString> {
    let headers = properties.headers().as_ref()?;
    let AMQPValue::FieldArray(deaths) = headers.inner().get("x-death")? else {
        return None;
    };
    let AMQPValue::FieldTable(last) = deaths.as_slice().first()? else {
        return None;
    };
    let AMQPValue::LongString(queue) = last.inner().get("queue")? else {
        return None;
    };
    ShortString::try_new(String::from_utf8_lossy(queue.as_bytes()).into_owned()).ok()
}

async fn confirmed(
    (sent, confirm): (Unconfirmed, PublisherConfirm),
) -> (Unconfirmed, ConfirmResult) {
    (sent, confirm.await)
}
