//! What becomes of messages that are traced, as a connection and the API see it: noted in the trace, and told as spans.
//!
//! Need: whether a message is traced is decided once, when it is published ([`uid_for`]); from then on a flag says it, and its
//! header `x-message-uid` under which name, so copies elsewhere (dead letters, shovels, whoever publishes its headers again) are
//! one story. Shape: what a connection has in every event is written once; neighbours are noted with it in common. Bounds: what is
//! remembered is what a queue may still refuse. Not here: what is traced (`model::topology`), what a client got (`held`).

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;

use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::{ChannelId, Clock, ConsumerId, HashMap, Millis, QueueId, SetId, SystemClock};
use leveret_queue::batch::MessageFlags;
use leveret_queue::set::{DeathReason, Rewind, Rewound};
use leveret_session::PublishRequest;
use leveret_topology::{QueueRecord, Traces, user_shown};
use leveret_trace::{Field, Gathered, Kind, Row, Run, Span, SpanKind, Uid, fields};

use super::connection::Connection;
use super::death::death_reason;
use super::direct::{Direct, Settled};
use super::held::{Delivered, Holder};
use super::node::Node;
use super::published::{Named, PublishOrigin, Published, kept, named};
use super::routes::Route;

/// What a connection remembers for the trace.
#[derive(Debug, Default)]
pub(super) struct Story {
    /// Vhost, user and connection.
    who: Option<Arc<[u8]>>,
    /// When this connection last read its socket.
    pub now: Millis,
    /// The last name given to a message.
    last: Option<Uid>,
    /// Properties that got their name.
    pub named: Named,
    /// Who publishes what to where, as the last publish had it.
    place: PublishOrigin,
    pub holders: HashMap<ConsumerId, Holder>,
    /// What went out and is to be noted; empty between runs.
    pub delivered: Vec<Delivered>,
    /// Published and not applied yet, by their numbers in the pipe to each set.
    sent: Vec<(SetId, VecDeque<Row>)>,
    /// The last publishes, if they were alike.
    published: Option<Published>,
    /// What happened and is noted before anybody is told of it.
    pub gathered: Gathered,
}

/// The name under which a publish is traced, if it is: its own if it has one.
fn uid_for(traces: Traces, properties: &RawProperties, new: impl FnOnce() -> Uid) -> Option<Uid> {
    if traces == Traces::Never {
        return None;
    }
    let (mut asked, mut uid) = (traces == Traces::Always, None);
    for (name, value) in properties.iter_headers() {
        if name == b"x-trace" {
            asked |= value.decode() == Some(AMQPValue::Boolean(true));
        } else if name == Uid::HEADER.as_bytes() {
            uid = Uid::of(value.bytes).filter(|_| value.tag == b'S');
        }
    }
    (asked || uid.is_some()).then(|| uid.unwrap_or_else(new))
}

/// The name of a message that is traced.
pub(super) fn uid_of(properties: &RawProperties) -> Option<Uid> {
    let mut headers = properties.iter_headers();
    let (_, value) = headers.find(|(name, _)| *name == Uid::HEADER.as_bytes())?;
    Uid::of(value.bytes)
}

pub(super) fn traceparent(properties: &RawProperties) -> Option<String> {
    match properties.header(b"traceparent")? {
        AMQPValue::LongString(text) => String::from_utf8(text.as_bytes().to_vec()).ok(),
        _ => None,
    }
}

pub(super) fn about(uid: &Uid, properties: &RawProperties) -> Vec<(&'static str, String)> {
    let text = |text: Option<Bytes>| text.map(|text| String::from_utf8_lossy(&text).into_owned());
    let all = [
        ("leveret.message_uid", Some(uid.as_str().to_owned())),
        ("messaging.message.id", text(properties.message_id())),
        (
            "messaging.message.conversation_id",
            text(properties.correlation_id()),
        ),
    ];
    all.into_iter()
        .filter_map(|(key, text)| Some((key, text?)))
        .collect()
}

/// The number behind a row.
fn end(row: &Row) -> u64 {
    row.number.unwrap_or_default() + row.times
}

/// Who acts, as every event has it.
fn who(vhost: &str, user: &str, ends: Option<[SocketAddr; 2]>, name: &str) -> Arc<[u8]> {
    let written = fields(|fields| {
        fields.text(Field::Vhost, vhost);
        fields.text(Field::User, user_shown(user));
        if let Some([peer, local]) = ends {
            fields.text(Field::Connection, format!("{peer} -> {local}"));
        }
        if !name.is_empty() {
            fields.text(Field::Client, name);
        }
    });
    written.into()
}

impl Node {
    /// Tells a collector of a publish.
    fn tell_publish(&self, publish: &Published) {
        let Some(spans) = &self.trace.spans else {
            return;
        };
        let place = match publish.exchange.is_empty() {
            true => &publish.routing_key,
            false => &publish.exchange,
        };
        let place = String::from_utf8_lossy(place).into_owned();
        let (properties, now) = (&publish.properties, SystemClock.now());
        let uid = &publish.row.uid;
        let (parent, about) = (traceparent(properties), about(uid, properties));
        let begun = Span::begin(
            SpanKind::Producer,
            uid,
            parent.as_deref(),
            now,
            place,
            about,
        );
        let failed = publish.nowhere.map(|_| "no queue");
        begun
            .into_iter()
            .for_each(|span| spans.tell(span.end(now, failed)));
    }

    /// The names of the queues a route leads to, and how long they keep messages.
    fn told<'r>(&self, route: &'r Route) -> &'r Arc<[u8]> {
        route.told.get_or_init(|| {
            let whole = route.sets.iter().flat_map(|(_, queues)| queues);
            let queues = whole.chain(route.spread.iter().map(|(queue, _)| queue));
            self.told_queues(queues.copied()).into()
        })
    }

    fn told_queues(&self, queues: impl Iterator<Item = QueueId>) -> Box<[u8]> {
        let defaults = &self.options.queue_defaults;
        self.cluster.topology.read(|topology| {
            let records = queues.filter_map(|queue| topology.queue_by_id(queue));
            fields(|fields| {
                for record in records.filter(|record| !record.keeps_history()) {
                    fields.text(Field::To, &record.name);
                    let config = record.config(defaults, topology.level());
                    if let Some(ttl) = config.message_ttl {
                        fields.number(Field::TimeToLive, ttl.0);
                    }
                }
            })
        })
    }

    /// Records an operation on a traced queue.
    pub(super) fn note_queue(&self, kind: Kind, record: &QueueRecord, user: &str, messages: u64) {
        self.note_queue_with(kind, record, user, messages, &[]);
    }

    /// Records a rewind of a traced queue, with the details that tell which messages it affected.
    pub(super) fn note_rewind(
        &self,
        record: &QueueRecord,
        user: &str,
        to: Rewind,
        rewound: &Rewound,
    ) {
        let details = fields(|fields| {
            if let Some(first) = rewound.first {
                fields.number(Field::FirstPublished, first.0);
            }
            if matches!(to, Rewind::Undo) {
                fields.text(Field::Reason, "undo");
            }
        });
        self.note_queue_with(Kind::Rewound, record, user, rewound.messages, &details);
    }

    fn note_queue_with(
        &self,
        kind: Kind,
        record: &QueueRecord,
        user: &str,
        messages: u64,
        details: &[u8],
    ) {
        if record.is_traced() {
            self.trace.note(kind, None, |fields| {
                fields.ready(&who(&record.vhost, user, None, ""));
                fields.text(Field::Queue, &record.name);
                fields.number(Field::Messages, messages).ready(details);
            });
        }
    }
}

impl Direct {
    fn who(&self) -> Arc<[u8]> {
        who(&self.0.vhost, &self.0.user, None, "management API")
    }

    /// Notes a publish without a connection if it is traced; the name it is to have then.
    pub(super) fn note_publish(
        &self,
        route: &Route,
        (exchange, routing_key): (&Bytes, &Bytes),
        properties: &RawProperties,
        size: usize,
    ) -> Option<Uid> {
        let node = &self.0.node;
        let uid = uid_for(route.traces, properties, Uid::new).filter(|_| node.trace.is_on())?;
        let published = Published {
            row: Row::new(uid, None),
            at: SystemClock.now(),
            exchange: exchange.clone(),
            routing_key: routing_key.clone(),
            properties: properties.clone(),
            tails: Vec::new(),
            size,
            nowhere: route.nowhere.then_some(false),
        };
        let place = PublishOrigin::new(&self.who(), None, exchange, node.told(route));
        let mut run = Run::default();
        published.add_to(&mut run);
        node.trace
            .note_run((Kind::Published, published.at), &place.whole, &mut run);
        node.tell_publish(&published);
        Some(uid)
    }

    /// Notes that a traced message was got without a connection, and what follows at once.
    pub(super) fn note_got(
        &self,
        record: &QueueRecord,
        redelivered: bool,
        properties: &RawProperties,
        settled: Settled,
    ) {
        let Some(uid) = uid_of(properties).filter(|_| !record.keeps_history()) else {
            return;
        };
        let after = match settled {
            Settled::Consumed => None,
            Settled::Requeued => Some(Kind::Requeued),
            Settled::Rejected => Some(Kind::Rejected),
        };
        for kind in std::iter::once(Kind::Delivered).chain(after) {
            self.0.node.trace.note(kind, Some(&uid), |fields| {
                fields.ready(&self.who()).text(Field::Queue, &record.name);
                if redelivered {
                    fields.number(Field::Redelivered, 1);
                }
            });
        }
    }
}

/// A traced message that died, where it went.
pub(super) struct TracedDeath {
    uid: Uid,
    fields: Box<[u8]>,
}

impl TracedDeath {
    /// Of a dead letter of `record`; `None` if it is not traced. One that was not gets a name where it comes to be.
    pub fn new(
        node: &Node,
        record: &QueueRecord,
        letter: (&mut MessageFlags, &mut RawProperties),
        traces: Traces,
        reason: DeathReason,
        (exchange, routing_key): (&str, &[u8]),
        to: &[(SetId, Vec<QueueId>)],
    ) -> Option<Self> {
        let (flags, properties) = letter;
        let before = flags.traced;
        if !node.trace.is_on() || !(before || traces == Traces::Always) {
            return None;
        }
        let uid = uid_of(properties).unwrap_or_default();
        flags.traced = true;
        if !before {
            let made = Bytes::copy_from_slice(named(properties, &uid, &mut Vec::new()));
            *properties = RawProperties(made);
        }
        let queues = to.iter().flat_map(|(_, queues)| queues).copied();
        let queues = node.told_queues(queues);
        let fields = fields(|fields| {
            fields.text(Field::Vhost, &*record.vhost);
            fields.text(Field::Queue, &record.name);
            fields.text(Field::Reason, death_reason(reason));
            fields.text(Field::Exchange, exchange);
            fields.text(Field::RoutingKey, routing_key).ready(&queues);
            if !before {
                fields.text(Field::Properties, &**kept(properties));
            }
        });
        Some(Self { uid, fields })
    }

    /// Notes it.
    pub fn note(&self, node: &Node) {
        let fields = &self.fields;
        node.trace.note(Kind::DeadLettered, Some(&self.uid), |out| {
            out.ready(fields);
        });
    }
}

impl Connection {
    pub(super) fn who(&mut self) -> Arc<[u8]> {
        let (peer, local) = (self.peer, self.local);
        let name = self.session.name().unwrap_or_default();
        let made = || who(&self.vhost, &self.user, Some([peer, local]), name);
        Arc::clone(self.story.who.get_or_insert_with(made))
    }

    /// Notes a publish if it is traced; the name it is to have then.
    pub(super) fn note_publish(
        &mut self,
        channel: ChannelId,
        publish: &PublishRequest,
        route: &Route,
        nowhere: bool,
    ) -> Option<Uid> {
        let last = &mut self.story.last;
        let uid = uid_for(route.traces, &publish.properties, || {
            *last.insert(last.map_or_else(Uid::new, Uid::next))
        })?;
        if !self.node.trace.is_on() {
            return None;
        }
        let nowhere = nowhere.then_some(publish.mandatory);
        let to = self.node.told(route);
        if !self.story.place.is(Some(channel), &publish.exchange, to) {
            self.note_published();
            let who = self.who();
            self.story.place = PublishOrigin::new(&who, Some(channel), &publish.exchange, to);
        } else if let Some(last) = &mut self.story.published
            && last.take(publish, nowhere, self.story.now, &uid)
        {
            return Some(uid);
        }
        self.note_published();
        let published = Published {
            row: Row::new(uid, None),
            at: self.story.now,
            exchange: publish.exchange.clone(),
            routing_key: publish.routing_key.clone(),
            properties: publish.properties.clone(),
            tails: Vec::new(),
            size: publish.body.size,
            nowhere,
        };
        self.node.tell_publish(&published);
        self.story.published = Some(published);
        if self.node.trace.spans.is_some() {
            // A collector is told of each of them.
            self.note_published();
        }
        Some(uid)
    }

    /// Notes the last publishes.
    fn note_published(&mut self) {
        let Some(published) = self.story.published.take() else {
            return;
        };
        let (trace, place) = (&self.node.trace, &self.story.place.whole);
        let (gathered, at) = (&mut self.story.gathered, published.at);
        published.add_to(gathered.run(trace, Kind::Published, at, place));
        if published.nowhere == Some(true) {
            let run = gathered.run(trace, Kind::Returned, at, place);
            run.add(&published.row, |fields| {
                fields.text(Field::Reason, "no queue");
            });
        }
    }

    /// Notes what gathered, before anybody else knows of it.
    pub(super) fn tell_story(&mut self) {
        self.note_published();
        self.story.gathered.note(&self.node.trace);
    }

    /// A traced publish is under way to a set, which may refuse it.
    pub(super) fn note_sent(&mut self, set: SetId, seq: u64, uid: Uid) {
        let sent = &mut self.story.sent;
        let at = sent.iter().position(|(to, _)| *to == set);
        let at = at.unwrap_or_else(|| {
            sent.push((set, VecDeque::new()));
            sent.len() - 1
        });
        let (_, waiting) = &mut sent[at];
        if !waiting
            .back_mut()
            .is_some_and(|row| row.take(&uid, Some(seq)))
        {
            waiting.push_back(Row::new(uid, Some(seq)));
        }
    }

    /// A set has taken what was sent up to `seq`, but for what it refused.
    pub(super) fn note_applied(&mut self, set: SetId, seq: u64) {
        for (_, waiting) in self.story.sent.iter_mut().filter(|(to, _)| *to == set) {
            while waiting.front().is_some_and(|row| end(row) <= seq + 1) {
                waiting.pop_front();
            }
        }
    }

    /// A queue of a set did not take a publish.
    pub(super) fn note_refused(&mut self, set: SetId, seq: u64) {
        let sent = self.story.sent.iter().find(|(to, _)| *to == set);
        let found = sent.and_then(|(_, waiting)| {
            let row = waiting.get(waiting.partition_point(|row| end(row) <= seq))?;
            let nth = seq.checked_sub(row.number?)?;
            Some(row.part(nth, 1).uid)
        });
        if let Some(uid) = found {
            let who = self.who();
            self.node.trace.note(Kind::Refused, Some(&uid), |fields| {
                fields.ready(&who).text(Field::Reason, "queue full");
            });
        }
    }
}
