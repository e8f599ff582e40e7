//! Queries of the trace files.
//!
//! A query scans the files in time order from a start time. A page always ends with a complete millisecond, so the next page starts at a
//! timestamp and the pages of several nodes can be merged. Every page is limited by [`BYTES_MAX`], [`TIME_MAX`] and the requested number of
//! events.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use leveret_amqp::RawProperties;
use leveret_amqp::value::matches_text;
use leveret_base::Timestamp;

use super::record::{Event, Field, Value};
use super::{Trace, Uid};

/// Maximum bytes of files scanned for one page.
const BYTES_MAX: usize = 256 << 20;
/// Time limit for one page. The current file is always finished.
const TIME_MAX: Duration = Duration::from_millis(700);

/// A trace query. An event must match every filter that is set.
#[derive(Clone, Debug, Default)]
pub struct TraceQuery {
    /// In this vhost.
    pub vhost: String,
    /// Earliest event time, inclusive.
    pub since: Timestamp,
    /// Latest event time, inclusive.
    pub until: Option<Timestamp>,
    /// Page size. The remaining events of the last millisecond are added to it.
    pub count: usize,
    /// Events of these messages, and of the queues that they were in.
    pub uids: Option<BTreeSet<Uid>>,
    /// Queues that the messages in `uids` are already known to have been in.
    pub queues: BTreeSet<Vec<u8>>,
    /// Events in this queue, and publishes routed to it.
    pub queue: Option<String>,
    /// Events of this lease: consumer and delivery number.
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

/// One page of query results.
#[derive(Debug, Default)]
pub struct TracePage {
    /// The events, oldest first.
    pub events: Vec<Event>,
    /// Start time of the next page, if there may be more events.
    pub next: Option<Timestamp>,
}

impl TraceQuery {
    /// Whether the query has a filter that only publish events can match.
    fn has_publish_filter(&self) -> bool {
        let texts = [
            &self.message_id,
            &self.correlation_id,
            &self.exchange,
            &self.routing_key,
        ];
        self.header.is_some() || texts.iter().any(|text| text.is_some())
    }

    /// Returns the indexes of the messages within an event that may match. `ordinals` are those of the queried UIDs.
    fn candidates(&self, event: &Event, ordinals: &BTreeSet<u128>) -> impl Iterator<Item = u64> {
        let (times, first) = (
            event.times,
            Uid::parse(event.uid()).and_then(|uid| uid.ordinal()),
        );
        let (mut some, mut all) = (Vec::new(), 0..times);
        if times > 1 {
            if let (Some(_), Some(first)) = (&self.uids, first) {
                let found = ordinals.range(first..first + u128::from(times));
                (some, all) = (
                    found.map(|ordinal| (ordinal - first) as u64).collect(),
                    0..0,
                );
            } else if let (Some((_, number)), Some(first)) = (self.lease, event.number()) {
                let nth = number.checked_sub(first).filter(|nth| *nth < times);
                (some, all) = (nth.into_iter().collect(), 0..0);
            }
        }
        some.into_iter().chain(all)
    }

    fn matches_event(&self, event: &Event, queues: &mut BTreeSet<Vec<u8>>) -> bool {
        if event.time < self.since || self.until.is_some_and(|until| event.time > until) {
            return false;
        }
        let Some(kind) = event.kind() else {
            return false;
        };
        if self.has_publish_filter() && !kind.is_publish() {
            return false;
        }
        if let Some(uids) = &self.uids {
            let uid = Uid::parse(event.uid());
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
                .is_none_or(|queue| involves_queue(event, queue.as_bytes()))
            && self
                .lease
                .is_none_or(|lease| belongs_to_lease(event, lease))
            && (!self.has_publish_filter() || self.matches_publish(event))
            && (self.uids.is_none() || collect_queues(event, queues))
    }

    fn matches_publish(&self, event: &Event) -> bool {
        let filters = [
            (&self.exchange, Field::Exchange),
            (&self.routing_key, Field::RoutingKey),
        ];
        for (wanted, field) in filters {
            let wanted = wanted.as_ref().map(String::as_bytes);
            if wanted.is_some() && event.text(field) != wanted {
                return false;
            }
        }
        let properties = event.properties().unwrap_or_default();
        let has_property =
            |wanted: &Option<String>, value: fn(&RawProperties) -> Option<bytes::Bytes>| {
                let wanted = wanted.as_ref();
                wanted.is_none_or(|text| value(&properties).is_some_and(|id| id == text.as_bytes()))
            };
        has_property(&self.message_id, RawProperties::message_id)
            && has_property(&self.correlation_id, RawProperties::correlation_id)
            && self.header.as_ref().is_none_or(|(name, text)| {
                let value = properties.header(name.as_bytes());
                value.is_some_and(|value| matches_text(&value, text))
            })
    }
}

/// Whether the event happened in `queue`, or routed a message to it.
fn involves_queue(event: &Event, queue: &[u8]) -> bool {
    let names_queue =
        |(field, value)| matches!(field, Field::Queue | Field::To) && value == Value::Text(queue);
    event.fields().any(names_queue)
}

fn belongs_to_lease(event: &Event, (consumer, number): (u64, u64)) -> bool {
    let has = |wanted| event.fields().any(|field| field == wanted);
    has((Field::Consumer, Value::Number(consumer))) && has((Field::Number, Value::Number(number)))
}

/// Adds the event's queues to `queues`, because events of a queue also concern its messages. Always returns true.
fn collect_queues(event: &Event, queues: &mut BTreeSet<Vec<u8>>) -> bool {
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
    /// Runs a query, and returns events oldest first. It reads files, so call it only on a thread that may block.
    #[must_use]
    pub fn read(&self, query: &TraceQuery) -> TracePage {
        self.flush();
        let (started, mut read) = (Instant::now(), 0);
        let (mut page, mut queues) = (TracePage::default(), query.queues.clone());
        let uids = query.uids.iter().flatten();
        let ordinals: BTreeSet<u128> = uids.filter_map(Uid::ordinal).collect();
        for (name, content) in self.files(query.since) {
            if query.until.is_some_and(|until| name > until) {
                break;
            }
            if read >= BYTES_MAX || (read > 0 && started.elapsed() >= TIME_MAX) {
                page.next = Some(name);
                break;
            }
            let (bodies, bytes) = content.bodies();
            read += bytes;
            for all in bodies.into_iter().flat_map(Event::parse_record) {
                let last = page.events.last().map(|last| last.time);
                let full = page.events.len() >= query.count && last < Some(all.time);
                let mut candidates = query
                    .candidates(&all, &ordinals)
                    .map(|nth| all.nth_message(nth));
                let uniform = all.is_uniform();
                let first = match uniform {
                    // The messages are identical, so if one matches, all do.
                    true => candidates
                        .next()
                        .filter(|one| query.matches_event(one, &mut queues)),
                    false => candidates.find(|one| query.matches_event(one, &mut queues)),
                };
                let Some(first) = first else {
                    continue;
                };
                if full && last.is_some() {
                    page.next = Some(all.time);
                    return page;
                }
                let copy = first.detached();
                page.events.push(copy.clone());
                let others =
                    candidates.filter(|one| uniform || query.matches_event(one, &mut queues));
                page.events.extend(others.map(|one| copy.sibling(&one)));
            }
        }
        page
    }
}
