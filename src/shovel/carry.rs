//! What a shovel does between its two open ends.
//!
//! Shape: deliveries that are there are published together; confirms come back in order and are acked together. What the
//! destination refuses comes again, and for [`REFUSED_PAUSE`] nothing more is taken. What is to stay in the source (it has no
//! home, or does not fit the filter) is held unsettled until the others are through, so nothing overtakes it, and then goes back
//! to its place at once.
//!
//! Bounds: a message that is held costs nothing here, and at most [`HELD_MAX`] are. A consumer that holds half of its prefetch is
//! replaced by a new one, so no more than twice the prefetch is in memory, however much is held.
//! Not here: how the ends are reached, and what comes after (worker.rs).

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

use super::client::Fault;
use super::definition::{AckMode, Definition, DeleteAfter, Destination};
use super::header;
use super::status::{Progress, Status};
use leveret_amqp::value::as_int;
use leveret_base::{Clock, Millis, WallClock};
use leveret_core::Filtered;

/// Messages published together.
const BATCH: usize = 128;
/// After a refused message.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// Messages that are passed over and held, at most.
const HELD_MAX: u64 = 100_000;
/// And for how long; the broker holds them for an hour more.
const HELD_FOR: Duration = Duration::from_secs(11 * 3600);
/// When nothing has come for so long, the source is asked whether there is more.
const QUIET: Duration = Duration::from_secs(1);
/// What a queue had when a copy of its past began was published at most so long after, by the clocks of other nodes.
const SKEW: Millis = Millis(5_000);
const CLOSED: &str = "the source queue is gone: the shovel's consumer was cancelled";

/// Both ends, open.
pub(super) struct Ends<'a> {
    pub definition: &'a Definition,
    pub from: Channel,
    pub to: Channel,
    pub queue: ShortString,
    pub consumer: Consumer,
    /// The row of `x-shovelled` that is added to each message.
    pub row: Option<AMQPValue>,
    pub progress: Progress,
    pub held: Held,
}

/// What is neither through nor on its way.
pub(super) struct Held {
    /// Messages that stay where they are.
    count: u64,
    /// How many of them the present consumer had.
    here: u64,
    /// Of them, those that have no home.
    homeless: u64,
    since: Instant,
    /// Messages that have come and are to be looked at before what the consumer brings.
    next: VecDeque<Delivery>,
    /// Messages in a row that came after the past that is copied; parts of a queue come in any order.
    late: u64,
    began: Millis,
    /// Some go again behind later ones, so none can be acked with those before it.
    mixed: bool,
}

/// How the work ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// All that was to go is through.
    Through,
    /// Somebody ended it.
    Stopped,
    /// It has passed over as much as it can hold.
    Full,
}

/// A message that is on its way.
struct Sent {
    tag: u64,
    /// Itself, where the source would not bring it again.
    again: Option<Box<Delivery>>,
}

type Verdict = lapin::Result<Confirmation>;

const REQUEUE: BasicNackOptions = BasicNackOptions {
    multiple: false,
    requeue: true,
};

impl Default for Held {
    fn default() -> Self {
        Self {
            count: 0,
            here: 0,
            homeless: 0,
            since: Instant::now(),
            next: VecDeque::new(),
            late: 0,
            began: WallClock.now(),
            mixed: false,
        }
    }
}

/// A delivery as a message filter sees it.
struct Candidate<'a>(&'a Delivery);

impl Filtered for Candidate<'_> {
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

/// A consumer of the source.
pub(super) async fn consume(
    from: &Channel,
    queue: &ShortString,
    arguments: &FieldTable,
) -> lapin::Result<Consumer> {
    let options = BasicConsumeOptions::default();
    from.basic_consume(queue.clone(), "".into(), options, arguments.clone())
        .await
}

/// The next message.
async fn next(
    before: &mut VecDeque<Delivery>,
    consumer: &mut Consumer,
) -> Option<lapin::Result<Delivery>> {
    match before.pop_front() {
        Some(delivery) => Some(Ok(delivery)),
        None => consumer.next().await,
    }
}

impl Ends<'_> {
    /// Carries messages until as many as were to go are through, or `stop`.
    pub(super) async fn carry(
        mut self,
        status: &Status,
        mut destination: BoxStream<'static, Event>,
        stop: &CancellationToken,
    ) -> Result<End, Fault> {
        let mut waiting = FuturesOrdered::new();
        let mut pause = Instant::now();
        let mut end = None;
        // A source with an end is not waited for when others have taken what was to come.
        let may_run_dry = self.definition.delete_after != DeleteAfter::Never
            && (self.definition.filter.is_some() || self.definition.reads);
        loop {
            let over = end.or_else(|| self.end(stop));
            if let Some(end) = over.filter(|_| waiting.is_empty()) {
                self.give_back().await?;
                return Ok(end);
            }
            let (paused, idle) = (pause > Instant::now(), waiting.is_empty());
            tokio::select! {
                Some((sent, confirmed)) = waiting.next(), if !idle => {
                    let mut verdicts = vec![(sent, confirmed)];
                    while let Some(Some(more)) = waiting.next().now_or_never() {
                        verdicts.push(more);
                    }
                    if self.settle(verdicts).await? {
                        pause = Instant::now() + REFUSED_PAUSE;
                    }
                }
                Some(event) = destination.next() => {
                    if let Event::Error(error) = event {
                        return Err(error.into());
                    }
                }
                () = stop.cancelled(), if over.is_none() => {}
                () = tokio::time::sleep_until(pause), if paused => {}
                delivery = next(&mut self.held.next, &mut self.consumer), if !paused && over.is_none() => {
                    let first = delivery.ok_or(Fault::Other(CLOSED))??;
                    let batch = self.gather(first)?;
                    let (count, sent) = self.publish(batch, idle).await?;
                    if let Some(rate) = self.definition.rate {
                        pause = Instant::now() + Duration::from_secs(1) * count / rate;
                    }
                    waiting.extend(sent.into_iter().map(confirmed));
                }
                () = tokio::time::sleep(QUIET), if may_run_dry && idle && !paused && over.is_none() => {
                    if self.is_dry().await? {
                        end = Some(End::Through);
                    }
                }
            }
            if over.is_none() && self.held.here * 2 >= u64::from(self.definition.prefetch) {
                self.renew().await?;
            }
            self.progress.pending = waiting.len() as u64;
            status.progress(self.progress);
        }
    }

    /// Whether no more is to be taken.
    fn end(&self, stop: &CancellationToken) -> Option<End> {
        let held = &self.held;
        if stop.is_cancelled() {
            return Some(End::Stopped);
        }
        let later = held.late >= u64::from(self.definition.prefetch);
        if later || self.progress.remaining == Some(0) {
            return Some(End::Through);
        }
        let full = held.count >= HELD_MAX || (held.count > 0 && held.since.elapsed() >= HELD_FOR);
        full.then_some(End::Full)
    }

    /// Whether there is nothing more in the source, of which nothing is under way.
    async fn is_dry(&mut self) -> Result<bool, Fault> {
        let passive = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::default()
        };
        let (queue, none) = (self.queue.clone(), FieldTable::default());
        let found = self.from.queue_declare(queue, passive, none).await?;
        // What had been given to this consumer has come before the answer.
        match self.consumer.next().now_or_never() {
            Some(delivery) => {
                let delivery = delivery.ok_or(Fault::Other(CLOSED))??;
                self.held.next.push_back(delivery);
                Ok(false)
            }
            None => Ok(self.definition.reads || found.message_count() == 0),
        }
    }

    /// Another consumer takes the place of one that holds too much to get enough.
    async fn renew(&mut self) -> Result<(), Fault> {
        // The new one comes first: some queues go with their last consumer.
        let arguments = &self.definition.consumer_arguments;
        let new = consume(&self.from, &self.queue, arguments).await?;
        let mut old = std::mem::replace(&mut self.consumer, new);
        let options = BasicCancelOptions::default();
        self.from.basic_cancel(old.tag(), options).await?;
        while let Some(delivery) = old.next().await {
            self.held.next.push_back(delivery?);
        }
        // Both were given messages in turns.
        while let Some(delivery) = self.consumer.next().now_or_never() {
            let delivery = delivery.ok_or(Fault::Other(CLOSED))??;
            self.held.next.push_back(delivery);
        }
        let next = self.held.next.make_contiguous();
        next.sort_unstable_by_key(|delivery| delivery.delivery_tag);
        self.held.here = 0;
        Ok(())
    }

    /// What has come and has not gone is where it was, and nobody is blamed for it.
    async fn give_back(&self) -> Result<(), Fault> {
        let (tag, options) = (self.consumer.tag(), BasicCancelOptions::default());
        self.from.basic_cancel(tag, options).await?;
        if !self.definition.reads {
            let all = BasicNackOptions {
                multiple: true,
                requeue: true,
            };
            self.from.basic_nack(0, all).await?;
        }
        let left = self.held.homeless;
        if left > 0 {
            tracing::warn!(
                left,
                "redrive left messages in the queue because their source queue is unknown or no longer exists"
            );
        }
        Ok(())
    }

    /// What has come besides the first.
    fn gather(&mut self, first: Delivery) -> Result<Vec<Delivery>, Fault> {
        let most = self.progress.remaining.unwrap_or(u64::MAX);
        let most = usize::try_from(most).unwrap_or(BATCH).min(BATCH);
        // Small steps: a rate is one within a second, too.
        let slow = self
            .definition
            .rate
            .map_or(BATCH, |rate| rate.div_ceil(10) as usize);
        let most = most.min(slow);
        let mut batch = vec![first];
        while batch.len() < most
            && let Some(more) = next(&mut self.held.next, &mut self.consumer).now_or_never()
        {
            batch.push(more.ok_or(Fault::Other(CLOSED))??);
        }
        Ok(batch)
    }

    /// Sends those that are to go: how many, and those that are to be confirmed. `idle`: nothing else is on its way.
    async fn publish(
        &mut self,
        batch: Vec<Delivery>,
        idle: bool,
    ) -> Result<(u32, Vec<(Sent, PublisherConfirm)>), Fault> {
        let came = batch.len();
        let batch = self.of_the_past(batch).await?;
        let idle = idle && batch.len() == came;
        self.progress.look_at(batch.len() as u64);
        let filter = self.definition.filter.as_deref();
        let fits =
            |delivery: &Delivery| filter.is_none_or(|filter| filter.takes(&Candidate(delivery)));
        let (mut batch, others): (Vec<_>, Vec<_>) = batch.into_iter().partition(fits);
        let others: Vec<u64> = others.iter().map(|other| other.delivery_tag).collect();
        self.leave(&others, idle && batch.is_empty()).await?;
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
        let reads = self.definition.reads;
        let sent = batch.into_iter().map(|delivery| Sent {
            tag: delivery.delivery_tag,
            again: reads.then(|| Box::new(delivery)),
        });
        Ok((count, sent.zip(confirms).collect()))
    }

    /// Without those that a queue got after the copying of its past had begun, the copies themselves among them.
    async fn of_the_past(&mut self, batch: Vec<Delivery>) -> Result<Vec<Delivery>, Fault> {
        let past = self.definition.rewind_to.is_some();
        if !past || self.definition.delete_after == DeleteAfter::Never {
            return Ok(batch);
        }
        let end = i64::try_from(self.held.began.plus(SKEW).0).unwrap_or(i64::MAX);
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
            Destination::Queue { name, .. } => ("".into(), name.as_str().into()),
            Destination::Exchange { name, key } => (
                name.as_ref()
                    .map_or_else(|| delivery.exchange.clone(), |name| name.as_str().into()),
                key.as_ref()
                    .map_or_else(|| delivery.routing_key.clone(), |key| key.as_str().into()),
            ),
            // Without one it comes back, as from a queue that is not there.
            Destination::Home => ("".into(), home(&delivery.properties).unwrap_or_default()),
            // It is not run.
            Destination::Address(_) => ("".into(), "".into()),
        };
        let properties = match self.definition.reads {
            true => delivery.properties.clone(),
            false => std::mem::take(&mut delivery.properties),
        };
        let options = BasicPublishOptions {
            // A queue that was deleted meanwhile must not swallow messages that are then acknowledged at the source.
            mandatory: self.definition.ack_mode == AckMode::OnConfirm
                && matches!(
                    self.definition.destination,
                    Destination::Home | Destination::Queue { .. }
                ),
            ..BasicPublishOptions::default()
        };
        let properties = self.properties(properties);
        self.to
            .basic_publish(exchange, key, options, &delivery.data, properties)
            .await
    }

    fn properties(&self, properties: BasicProperties) -> BasicProperties {
        let properties = self.definition.overwrite(properties);
        let past = self.definition.rewind_to.is_some();
        let Definition {
            count_header,
            timestamp_header,
            ..
        } = self.definition;
        if self.row.is_none() && !timestamp_header && !count_header && !past {
            return properties;
        }
        let mut headers = properties.headers().clone().unwrap_or_default();
        if past {
            // It was added for the reader.
            let others = headers.inner().iter();
            let others = others.filter(|(name, _)| name.as_str() != header::PUBLISHED);
            headers = others
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect::<std::collections::BTreeMap<_, _>>()
                .into();
        }
        if let Some(row) = &self.row {
            let mut rows = FieldArray::default();
            rows.push(row.clone());
            if let Some(AMQPValue::FieldArray(before)) = headers.inner().get(header::SHOVELLED) {
                before
                    .as_slice()
                    .iter()
                    .for_each(|row| rows.push(row.clone()));
            }
            headers.insert(header::SHOVELLED.into(), AMQPValue::FieldArray(rows));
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

    /// These stay in the source. `alone`: no other message is unsettled.
    async fn leave(&mut self, tags: &[u64], alone: bool) -> Result<(), Fault> {
        if !self.definition.reads {
            self.held.count += tags.len() as u64;
            self.held.here += tags.len() as u64;
            return Ok(());
        }
        // They stay anyway; this only makes room for more.
        match tags.last().filter(|_| alone && self.held.next.is_empty()) {
            Some(last) => self.ack(*last).await?,
            None => {
                for tag in tags {
                    self.ack_one(*tag).await?;
                }
            }
        }
        Ok(())
    }

    /// All up to this one.
    async fn ack(&self, tag: u64) -> Result<(), Fault> {
        let all = BasicAckOptions { multiple: true };
        Ok(self.from.basic_ack(tag, all).await?)
    }

    async fn ack_one(&self, tag: u64) -> Result<(), Fault> {
        let one = BasicAckOptions::default();
        Ok(self.from.basic_ack(tag, one).await?)
    }

    /// Acks what was confirmed and gives back what was refused; whether anything was.
    async fn settle(&mut self, verdicts: Vec<(Sent, Verdict)>) -> Result<bool, Fault> {
        let (mut acked, mut refused) = (None, false);
        for (sent, verdict) in verdicts {
            let tag = sent.tag;
            let verdict = verdict?;
            let returned = matches!(verdict, Confirmation::Ack(Some(_)));
            if !returned && !verdict.is_nack() {
                self.progress.forwarded += 1;
                // Several at once would be those that are held, too.
                match self.held.count > 0 || self.held.mixed {
                    true => self.ack_one(tag).await?,
                    false => acked = Some(tag),
                }
                continue;
            }
            // Up to here, before it is one that would be acked too.
            if let Some(tag) = acked.take() {
                self.ack(tag).await?;
            }
            if returned && self.definition.destination != Destination::Home {
                return Err(Fault::Other("the destination queue no longer exists"));
            }
            if returned {
                self.held.homeless += 1;
                self.leave(&[tag], false).await?;
                continue;
            }
            refused = true;
            self.progress.look_again();
            match sent.again {
                Some(delivery) => {
                    self.held.mixed = true;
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

/// The queue a message died in last.
fn home(properties: &BasicProperties) -> Option<ShortString> {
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

async fn confirmed((sent, confirm): (Sent, PublisherConfirm)) -> (Sent, Verdict) {
    (sent, confirm.await)
}
