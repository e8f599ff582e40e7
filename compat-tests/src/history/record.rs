//! Records events from many tasks.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use super::Message;

/// The kind of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// A publish is about to be sent; `subject` is the queue.
    Attempt,
    /// Its confirm was an ack.
    Confirm,
    /// Its confirm was a nack.
    Refuse,
    /// A consumer starts on node `message.publisher`. The low 16 bits of `message.number` are its queue, and the rest is its
    /// [`ConsumerMode`].
    Start,
    /// Consumer `subject` received the message without the redelivered flag.
    Deliver,
    /// Consumer `subject` received the message with the redelivered flag.
    Redeliver,
    /// Consumer `subject` is about to send an ack.
    Ack,
    /// The broker responded to a synchronous method sent after the ack, so it has processed the ack.
    AckCommitted,
    /// Consumer `subject` is about to requeue the message.
    Requeue,
    /// Consumer `subject` is about to close, or has found that its channel is gone.
    Stop,
    /// The connection of consumer `subject` broke, so it never reads the deliveries in transit.
    ConnectionLost,
    /// Queue `subject` now has `message.number` partitions; 0 means that it is being moved.
    Parts,
    /// A fault is about to be injected into node `subject`.
    FaultBegin,
    /// The fault is over.
    FaultEnd,
    /// Consumer `subject` received a body that was never published.
    Unreadable,
}

/// The delivery guarantee that applies to a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ConsumerMode {
    /// Each message once, until its ack.
    #[default]
    ManualAck,
    /// Each message once; one that was written to a connection that broke may be gone.
    NoAck,
    /// Each message at least once, in any order, from its queue or from the dead-letter queue.
    DeadLetters,
}

impl ConsumerMode {
    const ALL: [Self; 3] = [Self::ManualAck, Self::NoAck, Self::DeadLetters];
}

/// One thing that happened, 16 bytes.
#[derive(Clone, Copy, Debug)]
pub struct Event {
    /// Publisher in the upper 24 bits, number in the lower 40.
    message: u64,
    /// Milliseconds since the history began.
    pub at_ms: u32,
    /// Consumer, queue or node: see the kind.
    pub subject: u16,
    /// The kind of event.
    pub kind: EventKind,
}

const NUMBER_BITS: u32 = 40;

impl Event {
    /// The message it is about.
    #[must_use]
    pub fn message(&self) -> Message {
        Message {
            publisher: u32::try_from(self.message >> NUMBER_BITS).expect("24 bits"),
            number: self.message & ((1 << NUMBER_BITS) - 1),
        }
    }

    /// The node, queue and mode of a `Start` event.
    pub(super) fn consumer_details(&self) -> (u16, u16, ConsumerMode) {
        let Message { publisher, number } = self.message();
        let node = u16::try_from(publisher).expect("a node");
        let queue = u16::try_from(number & 0xFFFF).expect("16 bits");
        (node, queue, ConsumerMode::ALL[(number >> 16) as usize])
    }
}

/// The events of one test run, in the order in which clients observed them.
pub struct History {
    begin: Instant,
    begin_wall: SystemTime,
    events: Mutex<Vec<Event>>,
    publishers: AtomicU32,
    consumers: AtomicU32,
}

impl Default for History {
    fn default() -> Self {
        Self {
            begin: Instant::now(),
            begin_wall: SystemTime::now(),
            events: Mutex::default(),
            publishers: AtomicU32::new(0),
            consumers: AtomicU32::new(0),
        }
    }
}

const NO_MESSAGE: Message = Message {
    publisher: 0,
    number: 0,
};

impl History {
    fn add(&self, kind: EventKind, message: Message, subject: u16) {
        assert!(message.publisher < 1 << 24 && message.number < 1 << NUMBER_BITS);
        let packed = (u64::from(message.publisher) << NUMBER_BITS) | message.number;
        let mut events = self.events.lock().expect("events");
        // Under the lock, so that times never go back in the list.
        events.push(Event {
            message: packed,
            at_ms: self.now_ms(),
            subject,
            kind,
        });
    }

    /// Milliseconds since the history began.
    #[must_use]
    pub fn now_ms(&self) -> u32 {
        u32::try_from(self.begin.elapsed().as_millis()).expect("less than seven weeks")
    }

    /// Allocates a publisher ID.
    pub fn new_publisher(&self) -> u32 {
        self.publishers.fetch_add(1, Ordering::Relaxed)
    }

    /// Registers a consumer with manual acks that is about to subscribe to `queue` on `node`, and returns its ID.
    pub fn start_consumer(&self, queue: u16, node: usize) -> u16 {
        self.start_consumer_with_mode(ConsumerMode::ManualAck, queue, node)
    }

    /// Like [`Self::start_consumer`], with any mode. All consumers of a queue must use the same mode.
    pub fn start_consumer_with_mode(&self, mode: ConsumerMode, queue: u16, node: usize) -> u16 {
        let number = self.consumers.fetch_add(1, Ordering::Relaxed);
        let consumer = u16::try_from(number).expect("65 thousand consumers");
        let packed = Message {
            publisher: u32::try_from(node).expect("a node"),
            number: u64::from(queue) | (mode as u64) << 16,
        };
        self.add(EventKind::Start, packed, consumer);
        consumer
    }

    /// Call before a publish is sent, and again before each retry.
    pub fn attempt(&self, message: Message, queue: u16) {
        self.add(EventKind::Attempt, message, queue);
    }

    /// The broker confirmed it, or refused it.
    pub fn answered(&self, message: Message, confirmed: bool) {
        let kind = if confirmed {
            EventKind::Confirm
        } else {
            EventKind::Refuse
        };
        self.add(kind, message, 0);
    }

    /// Records a delivery.
    pub fn delivered(&self, message: Message, consumer: u16, redelivered: bool) {
        let kind = if redelivered {
            EventKind::Redeliver
        } else {
            EventKind::Deliver
        };
        self.add(kind, message, consumer);
    }

    /// Records a delivery whose body was never published.
    pub fn unreadable(&self, consumer: u16) {
        self.add(EventKind::Unreadable, NO_MESSAGE, consumer);
    }

    /// Call before an ack is sent.
    pub fn acked(&self, message: Message, consumer: u16) {
        self.add(EventKind::Ack, message, consumer);
    }

    /// Records that the broker responded to a synchronous method sent after the ack.
    pub fn ack_committed(&self, message: Message, consumer: u16) {
        self.add(EventKind::AckCommitted, message, consumer);
    }

    /// Call before a message is requeued.
    pub fn requeued(&self, message: Message, consumer: u16) {
        self.add(EventKind::Requeue, message, consumer);
    }

    /// Call before a consumer closes, or when it finds that its channel is gone.
    pub fn stop_consumer(&self, consumer: u16) {
        self.add(EventKind::Stop, NO_MESSAGE, consumer);
    }

    /// Records that a consumer lost its connection, and with it the deliveries in transit.
    pub fn consumer_connection_lost(&self, consumer: u16) {
        self.add(EventKind::ConnectionLost, NO_MESSAGE, consumer);
    }

    /// Records a queue's new number of partitions. Call with 0 before a move is requested.
    pub fn parts(&self, queue: u16, parts: u16) {
        let number = u64::from(parts);
        self.add(
            EventKind::Parts,
            Message {
                publisher: 0,
                number,
            },
            queue,
        );
    }

    /// Call before a node is killed, paused or cut off.
    pub fn fault_begins(&self, node: usize) {
        let node = u16::try_from(node).expect("a node");
        self.add(EventKind::FaultBegin, NO_MESSAGE, node);
    }

    /// Call when the node works again.
    pub fn fault_ends(&self, node: usize) {
        let node = u16::try_from(node).expect("a node");
        self.add(EventKind::FaultEnd, NO_MESSAGE, node);
    }

    /// Inserts a fault from `from_ms` to `to_ms` that was only discovered afterwards.
    pub fn record_past_fault(&self, node: usize, from_ms: u32, to_ms: u32) {
        let subject = u16::try_from(node).expect("a node");
        let mut events = self.events.lock().expect("events");
        let ends = [
            (from_ms, EventKind::FaultBegin),
            (to_ms.max(from_ms), EventKind::FaultEnd),
        ];
        for (at_ms, kind) in ends {
            let begins = kind == EventKind::FaultBegin;
            let before = |event: &Event| event.at_ms < at_ms || (event.at_ms == at_ms && !begins);
            let index = events.partition_point(before);
            events.insert(
                index,
                Event {
                    message: 0,
                    at_ms,
                    subject,
                    kind,
                },
            );
        }
    }

    /// Converts the timestamp of a log line, `2026-11-26 07:17:20.532 …`, to the history's time. Returns `None` if it is outside the
    /// history.
    #[must_use]
    pub fn time_of_log_line(&self, line: &str) -> Option<u32> {
        const DAY_MS: u64 = 24 * 3600 * 1000;
        const SLACK_MS: u32 = 1000;
        let (_, time) = line.split_once(' ')?;
        let number = |from: usize, to: usize| time.get(from..to)?.parse::<u64>().ok();
        let seconds = (number(0, 2)? * 60 + number(3, 5)?) * 60 + number(6, 8)?;
        let at = seconds * 1000 + number(9, 12)?;
        let begin = self.begin_wall.duration_since(UNIX_EPOCH).ok()?;
        let begin = u64::try_from(begin.as_millis()).ok()? % DAY_MS;
        let since = (at + DAY_MS - begin) % DAY_MS;
        let since = u32::try_from(since).ok()?;
        // The wall clock is read in whole milliseconds, and may be adjusted.
        let now = self.now_ms();
        (since <= now.saturating_add(SLACK_MS)).then_some(since.min(now))
    }

    /// Calls `read` with all events so far.
    pub fn with<T>(&self, read: impl FnOnce(&[Event]) -> T) -> T {
        read(&self.events.lock().expect("events"))
    }

    /// How many events there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.with(<[Event]>::len)
    }

    /// Whether nothing has happened.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Events of one message, as text.
    #[must_use]
    pub fn timeline(&self, message: Message) -> String {
        let about = |event: &&Event| {
            let other = matches!(
                event.kind,
                EventKind::Start
                    | EventKind::Stop
                    | EventKind::ConnectionLost
                    | EventKind::Parts
                    | EventKind::FaultBegin
                    | EventKind::FaultEnd
            );
            !other && event.message() == message
        };
        let line = |event: &Event| format!("{} ms {:?} {}", event.at_ms, event.kind, event.subject);
        self.with(|events| {
            let lines: Vec<String> = events.iter().filter(about).map(line).collect();
            lines.join(", ")
        })
    }
}
