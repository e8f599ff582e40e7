//! Records client operations on queues with special features, and checks each feature's guarantee.
//!
//! [`crate::history`] checks leases and acknowledgements of plain queues. This module checks what purges, rewinds, moves and backups do to
//! queues with deduplication, length limits, message groups, delays, a single active consumer and dead-lettering. Clients write to a
//! [`Journal`] from any task. [`Journal::check`] applies the rules, which are listed in `journal/check.rs`.
//!
//! Clients record a request before they send it, and a reply after they have read it. The rules rely on this and assume nothing about the
//! speed of the host. Each queue has one publisher at a time, so message IDs increase in the order of publishing. A message and its
//! delivery take about 80 bytes, kept until the end of the run.

mod check;
#[cfg(test)]
mod test;

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

pub use check::{Rule, Summary};

/// Milliseconds since the journal was created.
pub type Millis = u32;

/// The end of an operation that has had no reply, and may therefore still take effect.
const NEVER: Millis = Millis::MAX;

/// A message. Ids rise in the order in which messages are first sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageId(pub u32);

/// A queue, together with its dead-letter queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueId(u16);

/// One subscription of a consumer. A consumer that reconnects gets a new id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConsumerId(u32);

/// One delivery of a message.
#[derive(Clone, Copy, Debug)]
pub struct DeliveryId(usize);

/// A purge, delete or rewind.
#[derive(Clone, Copy, Debug)]
pub struct OperationId(usize);

/// The guarantees of a queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct Guarantees {
    /// Each consumer gets first deliveries in the order of publishing.
    pub ordered: bool,
    /// The deduplication window, if the queue has one.
    pub deduplication: Option<Millis>,
    /// How the queue delivers the messages of one group, if it has message groups.
    pub groups: Option<Groups>,
    /// At most one consumer holds messages at a time.
    pub single_active: bool,
}

/// How a queue delivers the messages of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Groups {
    /// The next message comes after the one before it was settled, as over AMQP.
    OneAtATime,
    /// One receive may return several, in order, as over SQS.
    InBatches,
}

/// The options that a publisher sets on a message.
#[derive(Clone, Copy, Debug, Default)]
pub struct Properties {
    /// Its message group. The number has no meaning in a queue without groups.
    pub group: u8,
    /// Its delay in milliseconds, or 0.
    pub delay: u16,
    /// The message expires or is rejected, and must arrive in the dead-letter queue.
    pub expect_dead_letter: bool,
}

#[derive(Clone, Copy, Debug)]
struct Message {
    queue: QueueId,
    properties: Properties,
    first_sent: Millis,
    sends: u16,
    /// It was sent again before it was confirmed.
    retried: bool,
    confirmed: Option<Millis>,
    /// Its publisher gave up, and the broker must not enqueue it after this time.
    deadline: Option<Millis>,
    dead_lettered: Option<Millis>,
}

#[derive(Clone, Copy, Debug)]
struct Delivery {
    message: MessageId,
    consumer: ConsumerId,
    at: Millis,
    redelivered: bool,
    /// When the consumer was about to acknowledge, reject or delete it.
    settled: Option<Millis>,
    /// When the consumer knew that the broker had processed the settlement.
    committed: Option<Millis>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    /// A purge, a delete or a destructive get.
    Removes,
    /// A rewind, which must bring back the messages that were first sent at this time or later.
    Rewinds(Millis),
}

#[derive(Clone, Copy, Debug)]
struct Operation {
    queue: QueueId,
    effect: Effect,
    start: Millis,
    end: Millis,
}

struct Backup {
    start: Millis,
    end: Millis,
    restored: BTreeSet<MessageId>,
}

struct Queue {
    name: String,
    guarantees: Guarantees,
    /// When the newest of its delivered messages was first sent.
    newest_delivered: Option<Millis>,
}

#[derive(Default)]
struct Records {
    queues: Vec<Queue>,
    messages: Vec<Message>,
    deliveries: Vec<Delivery>,
    /// The queue of each consumer.
    consumers: Vec<QueueId>,
    operations: Vec<Operation>,
    backups: Vec<Backup>,
    refusals: u64,
    /// Descriptions of the first few deliveries of a body that was never published to that queue.
    invented: Vec<(QueueId, String)>,
    /// Added to the clock. The unit tests have no other clock.
    offset: Millis,
}

const INVENTED_KEPT: usize = 100;

/// A thread-safe record of the queues, messages, deliveries and operations of one test run.
pub struct Journal {
    created: Option<Instant>,
    records: Mutex<Records>,
}

impl Default for Journal {
    fn default() -> Self {
        Self {
            created: Some(Instant::now()),
            records: Mutex::default(),
        }
    }
}

impl MessageId {
    const fn index(self) -> usize {
        self.0 as usize
    }

    /// The message's body: text, because SQS carries nothing else. Every byte depends on the id.
    #[must_use]
    pub fn body(self) -> String {
        let filler = u64::from(self.0).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        format!("{}-{}", self.0, format!("{filler:016x}").repeat(8))
    }

    /// The message that has exactly this body.
    #[must_use]
    pub fn from_body(body: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(body).ok()?;
        let id = Self(text.split_once('-')?.0.parse().ok()?);
        (id.body() == text).then_some(id)
    }
}

impl Records {
    fn queue(&self, queue: QueueId) -> &Queue {
        &self.queues[usize::from(queue.0)]
    }

    /// The message with this body, if it was published to `queue`. Anything else is recorded as invented.
    fn identify(&mut self, queue: QueueId, body: &[u8]) -> Option<MessageId> {
        let published = |id: &MessageId| {
            let message = self.messages.get(id.index());
            message.is_some_and(|message| message.queue == queue)
        };
        let id = MessageId::from_body(body).filter(published);
        if id.is_none() && self.invented.len() < INVENTED_KEPT {
            let (name, body) = (&self.queue(queue).name, String::from_utf8_lossy(body));
            let text = format!("{name} delivered a body that was never published to it: {body}");
            self.invented.push((queue, text));
        }
        id
    }
}

impl Journal {
    /// Reads the clock under the lock, so that the order of records agrees with their times.
    fn lock(&self) -> (MutexGuard<'_, Records>, Millis) {
        let records = self.records.lock().expect("the journal");
        let elapsed = self.created.map_or(0, |at| at.elapsed().as_millis());
        let now = Millis::try_from(elapsed).expect("less than seven weeks") + records.offset;
        (records, now)
    }

    /// The current time.
    #[must_use]
    pub fn now(&self) -> Millis {
        self.lock().1
    }

    /// Adds a queue.
    pub fn add_queue(&self, name: &str, guarantees: Guarantees) -> QueueId {
        let (mut records, _) = self.lock();
        let id = QueueId(u16::try_from(records.queues.len()).expect("few queues"));
        records.queues.push(Queue {
            name: name.to_owned(),
            guarantees,
            newest_delivered: None,
        });
        id
    }

    /// Adds a consumer of `queue`.
    pub fn add_consumer(&self, queue: QueueId) -> ConsumerId {
        let (mut records, _) = self.lock();
        let id = ConsumerId(u32::try_from(records.consumers.len()).expect("few consumers"));
        records.consumers.push(queue);
        id
    }

    /// Records a new message that is about to be sent.
    pub fn send(&self, queue: QueueId, properties: Properties) -> MessageId {
        let (mut records, now) = self.lock();
        let id = MessageId(u32::try_from(records.messages.len()).expect("few messages"));
        records.messages.push(Message {
            queue,
            properties,
            first_sent: now,
            sends: 1,
            retried: false,
            confirmed: None,
            deadline: None,
            dead_lettered: None,
        });
        id
    }

    /// Records that a message is about to be sent again, with the same deduplication id.
    pub fn resend(&self, id: MessageId) {
        let (mut records, _) = self.lock();
        let message = &mut records.messages[id.index()];
        message.sends = message.sends.saturating_add(1);
        message.retried |= message.confirmed.is_none();
    }

    /// The properties that a message was sent with.
    #[must_use]
    pub fn properties(&self, id: MessageId) -> Properties {
        self.lock().0.messages[id.index()].properties
    }

    /// Records a confirm.
    pub fn confirmed(&self, id: MessageId) {
        let (mut records, now) = self.lock();
        records.messages[id.index()].confirmed.get_or_insert(now);
    }

    /// Counts a nack, or an error reply to a send.
    pub fn refused(&self) {
        self.lock().0.refusals += 1;
    }

    /// Records that the broker must not enqueue an abandoned message from now on.
    pub fn send_expired(&self, id: MessageId) {
        let (mut records, now) = self.lock();
        records.messages[id.index()].deadline = Some(now);
    }

    /// Records a delivery. Returns `None` if this body was never published to the consumer's queue.
    pub fn delivered(
        &self,
        consumer: ConsumerId,
        body: &[u8],
        redelivered: bool,
    ) -> Option<(MessageId, DeliveryId)> {
        let (mut records, at) = self.lock();
        let queue = records.consumers[consumer.0 as usize];
        let message = records.identify(queue, body)?;
        let sent = Some(records.messages[message.index()].first_sent);
        let newest = &mut records.queues[usize::from(queue.0)].newest_delivered;
        *newest = sent.max(*newest);
        records.deliveries.push(Delivery {
            message,
            consumer,
            at,
            redelivered,
            settled: None,
            committed: None,
        });
        Some((message, DeliveryId(records.deliveries.len() - 1)))
    }

    /// Records that a consumer is about to acknowledge, reject or delete a message.
    pub fn settle(&self, delivery: DeliveryId) {
        let (mut records, now) = self.lock();
        records.deliveries[delivery.0].settled = Some(now);
    }

    /// Records that the broker has answered a synchronous method that was sent after the settlement.
    pub fn settlement_committed(&self, delivery: DeliveryId) {
        let (mut records, now) = self.lock();
        records.deliveries[delivery.0].committed = Some(now);
    }

    /// Records a delivery from the dead-letter queue of `queue`, which is about to be acknowledged.
    pub fn dead_lettered(&self, queue: QueueId, body: &[u8]) {
        let (mut records, now) = self.lock();
        if let Some(id) = records.identify(queue, body) {
            let message = &mut records.messages[id.index()];
            message.dead_lettered.get_or_insert(now);
        }
    }

    fn begin(&self, queue: QueueId, effect: Effect) -> OperationId {
        let (mut records, start) = self.lock();
        records.operations.push(Operation {
            queue,
            effect,
            start,
            end: NEVER,
        });
        OperationId(records.operations.len() - 1)
    }

    /// Records that a purge, a delete or a destructive get is about to be sent.
    pub fn begin_removal(&self, queue: QueueId) -> OperationId {
        self.begin(queue, Effect::Removes)
    }

    /// Records that a rewind is about to be sent.
    pub fn begin_rewind(&self, queue: QueueId) -> OperationId {
        self.begin(queue, Effect::Rewinds(NEVER))
    }

    /// Records that a removal has no effect on messages that are sent from now on.
    pub fn end_removal(&self, removal: OperationId) {
        let (mut records, now) = self.lock();
        records.operations[removal.0].end = now;
    }

    /// Records the success of a rewind that went back by at least `span` from the moment when the broker handled it.
    pub fn end_rewind(&self, rewind: OperationId, span: Millis) {
        let (mut records, now) = self.lock();
        let rewind = &mut records.operations[rewind.0];
        (rewind.end, rewind.effect) = (now, Effect::Rewinds(now.saturating_sub(span)));
    }

    /// The messages that a backup must contain if it was taken between `start` and `end`.
    #[must_use]
    pub fn required_in_backup(&self, start: Millis, end: Millis) -> BTreeSet<MessageId> {
        check::required_in_backup(&self.lock().0, start, end)
    }

    /// Records the messages that a broker delivered after it was restored from such a backup.
    pub fn backup_restored(&self, start: Millis, end: Millis, restored: BTreeSet<MessageId>) {
        self.lock().0.backups.push(Backup {
            start,
            end,
            restored,
        });
    }

    /// Whether `queue` has delivered a message that was first sent at `since` or later.
    #[must_use]
    pub fn has_delivered_since(&self, queue: QueueId, since: Millis) -> bool {
        self.lock().0.queue(queue).newest_delivered >= Some(since)
    }

    /// Applies all rules. Messages that are still in a queue count as lost, so the queues must be drained first.
    #[must_use]
    pub fn check(&self) -> Summary {
        check::check(&self.lock().0)
    }
}
