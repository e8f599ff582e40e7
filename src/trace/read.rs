//! Finding events again.
//!
//! Shape: one walk through the files by time, from a moment on; a page ends with a whole millisecond, so the next begins at a
//! moment too, and pages of several nodes can be put together. Bounds: [`BYTES_MAX`] and [`TIME_MAX`] for a page, whatever is
//! looked for, and the events asked for.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use leveret_amqp::RawProperties;
use leveret_amqp::value::reads;
use leveret_base::Millis;

use super::record::{Event, Field, Value};
use super::{Trace, Uid};

/// Bytes of files that a page may go through.
const BYTES_MAX: usize = 256 << 20;
/// How long it may take, but for the file it is at.
const TIME_MAX: Duration = Duration::from_millis(700);

/// What is looked for; all that is set must fit.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// In this vhost.
    pub vhost: String,
    /// None that was before.
    pub since: Millis,
    /// None that was after.
    pub until: Option<Millis>,
    /// So many, and the rest of the last one's millisecond.
    pub count: usize,
    /// Of these messages, and of the queues they were in.
    pub uids: Option<BTreeSet<Uid>>,
    /// Queues that those are known to have been in.
    pub queues: BTreeSet<Vec<u8>>,
    /// Events in this queue, and publishes that went there.
    pub queue: Option<String>,
    /// Events of this lease: whose, and which.
    pub lease: Option<(u64, u64)>,
    /// Publishes to this exchange.
    pub exchange: Option<String>,
    /// Publishes with this routing key.
    pub routing_key: Option<String>,
    /// Publishes with this message id.
    pub message_id: Option<String>,
    /// Publishes with this correlation id.
    pub correlation_id: Option<String>,
    /// Publishes with this header: name, and value as text.
    pub header: Option<(String, String)>,
}

/// What was found.
#[derive(Debug, Default)]
pub struct Page {
    /// In order.
    pub events: Vec<Event>,
    /// From when on there may be more.
    pub next: Option<Millis>,
}

impl Wanted {
    /// Whether only a publish can say that it is meant.
    fn by_publish(&self) -> bool {
        let texts = [
            &self.message_id,
            &self.correlation_id,
            &self.exchange,
            &self.routing_key,
        ];
        self.header.is_some() || texts.iter().any(|text| text.is_some())
    }

    /// Which of the messages for which an event stands may be meant; `places` are those of the uids.
    fn those(&self, event: &Event, places: &BTreeSet<u128>) -> impl Iterator<Item = u64> {
        let (times, first) = (
            event.times,
            Uid::of(event.uid()).and_then(|uid| uid.place()),
        );
        let (mut some, mut all) = (Vec::new(), 0..times);
        if times > 1 {
            if let (Some(_), Some(first)) = (&self.uids, first) {
                let found = places.range(first..first + u128::from(times));
                (some, all) = (found.map(|place| (place - first) as u64).collect(), 0..0);
            } else if let (Some((_, number)), Some(first)) = (self.lease, event.number()) {
                let nth = number.checked_sub(first).filter(|nth| *nth < times);
                (some, all) = (nth.into_iter().collect(), 0..0);
            }
        }
        some.into_iter().chain(all)
    }

    fn takes(&self, event: &Event, queues: &mut BTreeSet<Vec<u8>>) -> bool {
        if event.time < self.since || self.until.is_some_and(|until| event.time > until) {
            return false;
        }
        let Some(kind) = event.kind() else {
            return false;
        };
        if self.by_publish() && !kind.is_publish() {
            return false;
        }
        if let Some(uids) = &self.uids {
            let uid = Uid::of(event.uid());
            let known = uid.as_ref().is_some_and(|uid| uids.contains(uid));
            let of_queue = uid.is_none()
                && event
                    .text(Field::Queue)
                    .is_some_and(|queue| queues.contains(queue));
            if !known && !of_queue {
                return false;
            }
        }
        event.text(Field::Vhost) == Some(self.vhost.as_bytes())
            && self
                .queue
                .as_ref()
                .is_none_or(|queue| is_in(event, queue.as_bytes()))
            && self.lease.is_none_or(|lease| is_of(event, lease))
            && (!self.by_publish() || self.fits(event))
            && (self.uids.is_none() || note_queues(event, queues))
    }

    fn fits(&self, event: &Event) -> bool {
        let places = [
            (&self.exchange, Field::Exchange),
            (&self.routing_key, Field::RoutingKey),
        ];
        for (wanted, field) in places {
            let wanted = wanted.as_ref().map(String::as_bytes);
            if wanted.is_some() && event.text(field) != wanted {
                return false;
            }
        }
        let properties = event.properties().unwrap_or_default();
        let is = |wanted: &Option<String>, value: fn(&RawProperties) -> Option<bytes::Bytes>| {
            let wanted = wanted.as_ref();
            wanted.is_none_or(|text| value(&properties).is_some_and(|id| id == text.as_bytes()))
        };
        is(&self.message_id, RawProperties::message_id)
            && is(&self.correlation_id, RawProperties::correlation_id)
            && self.header.as_ref().is_none_or(|(name, text)| {
                let value = properties.header(name.as_bytes());
                value.is_some_and(|value| reads(&value, text))
            })
    }
}

/// Whether it happened in a queue, or led there.
fn is_in(event: &Event, queue: &[u8]) -> bool {
    let in_it =
        |(field, value)| matches!(field, Field::Queue | Field::To) && value == Value::Text(queue);
    event.fields().any(in_it)
}

fn is_of(event: &Event, (consumer, number): (u64, u64)) -> bool {
    let has = |wanted| event.fields().any(|field| field == wanted);
    has((Field::Consumer, Value::Number(consumer))) && has((Field::Number, Value::Number(number)))
}

/// What happens to a queue concerns the messages that were in it.
fn note_queues(event: &Event, queues: &mut BTreeSet<Vec<u8>>) -> bool {
    for (field, value) in event.fields() {
        if let (Field::Queue | Field::To, Value::Text(queue)) = (field, value)
            && !queues.contains(queue)
        {
            queues.insert(queue.to_vec());
        }
    }
    true
}

impl Trace {
    /// Looks for events, the oldest first. It reads files: not for a thread that others wait for.
    #[must_use]
    pub fn read(&self, wanted: &Wanted) -> Page {
        self.flush();
        let (begun, mut read) = (Instant::now(), 0);
        let (mut page, mut queues) = (Page::default(), wanted.queues.clone());
        let uids = wanted.uids.iter().flatten();
        let places: BTreeSet<u128> = uids.filter_map(Uid::place).collect();
        for (name, content) in self.files(wanted.since) {
            if wanted.until.is_some_and(|until| name > until) {
                break;
            }
            if read >= BYTES_MAX || (read > 0 && begun.elapsed() >= TIME_MAX) {
                page.next = Some(name);
                break;
            }
            let (bodies, bytes) = content.bodies();
            read += bytes;
            for all in bodies.into_iter().flat_map(Event::all) {
                let last = page.events.last().map(|last| last.time);
                let full = page.events.len() >= wanted.count && last < Some(all.time);
                let mut those = wanted.those(&all, &places).map(|nth| all.one(nth));
                let uniform = all.is_uniform();
                let first = match uniform {
                    // What is true of one is true of all.
                    true => those.next().filter(|one| wanted.takes(one, &mut queues)),
                    false => those.find(|one| wanted.takes(one, &mut queues)),
                };
                let Some(first) = first else {
                    continue;
                };
                if full && last.is_some() {
                    page.next = Some(all.time);
                    return page;
                }
                let copy = first.copied();
                page.events.push(copy.clone());
                let others = those.filter(|one| uniform || wanted.takes(one, &mut queues));
                page.events.extend(others.map(|one| copy.like(&one)));
            }
        }
        page
    }
}
