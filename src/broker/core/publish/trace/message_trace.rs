//! Records the events of traced messages, as seen by connections and the HTTP APIs, in the message trace and as spans.
//!
//! Whether a message is traced is decided once, at publish ([`trace_id_for`]). From then on a flag marks it, and the `x-message-uid` header
//! carries its trace ID. Copies that keep the header, such as dead letters, shovelled messages and republished ones, therefore belong to
//! the same trace.
//!
//! The fields that all of a connection's events share are encoded once, and consecutive events are recorded together. A publish is
//! remembered only while a queue can still refuse it. `model::topology` decides which messages are traced, and `held` tracks deliveries.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::{ChannelId, Clock, QueueId, SetId, SystemClock};
use leveret_queue::batch::MessageFlags;
use leveret_queue::set::DeathReason;
use leveret_topology::{QueueRecord, TraceMode};
use leveret_trace::{EventBuffer, Field, Kind, MessageSequence, Span, SpanKind, Uid, fields};

use crate::node::Broker;
use crate::node::events::message_trace::client_fields;
use crate::publish::context::ClientContext;
use crate::publish::message::MessageRef;
use crate::publish::routes::Route;
use crate::publish::trace::traced_publishes::{
    PublishOrigin, TraceIdWriter, TracedPublishes, add_trace_id, properties_to_record,
};
use crate::rules::death::death_reason;

/// The client name in the events of HTTP requests.
pub(crate) const HTTP_CLIENT: &str = "management API";

/// A client's state for the message trace.
#[derive(Debug, Default)]
pub(crate) struct ConnectionTrace {
    /// The encoded vhost, user and connection.
    client_fields: Option<Arc<[u8]>>,
    /// The last trace ID that this connection generated.
    last_id: Option<Uid>,
    /// Adds the trace ID header to properties.
    pub id_writer: TraceIdWriter,
    /// The client, exchange and queues of the last publish.
    origin: PublishOrigin,
    /// Traced publishes that are not applied yet, by their sequence numbers in the pipe to each broker set.
    sent: Vec<(SetId, VecDeque<MessageSequence>)>,
    /// The latest run of similar publishes.
    published: Option<TracedPublishes>,
    /// Buffered events. They are recorded before their effects become visible outside the connection.
    pub buffered: EventBuffer,
}

/// Returns the trace ID of a publish, or `None` if it is not traced. A message that already has an ID keeps it.
fn trace_id_for(
    traces: TraceMode,
    properties: &RawProperties,
    new: impl FnOnce() -> Uid,
) -> Option<Uid> {
    if traces == TraceMode::Never {
        return None;
    }
    let (mut requested, mut uid) = (traces == TraceMode::Always, None);
    for (name, value) in properties.iter_headers() {
        if name == b"x-trace" {
            // MQTT and STOMP have only text.
            requested |= value.decode() == Some(AMQPValue::Boolean(true))
                || (value.tag, value.bytes) == (b'S', b"true");
        } else if name == Uid::HEADER.as_bytes() {
            uid = Uid::parse(value.bytes).filter(|_| value.tag == b'S');
        }
    }
    (requested || uid.is_some()).then(|| uid.unwrap_or_else(new))
}

/// Returns the trace ID in a message's headers.
pub(crate) fn trace_id_of(properties: &RawProperties) -> Option<Uid> {
    let mut headers = properties.iter_headers();
    let (_, value) = headers.find(|(name, _)| *name == Uid::HEADER.as_bytes())?;
    Uid::parse(value.bytes)
}

pub(crate) fn traceparent(properties: &RawProperties) -> Option<String> {
    match properties.header(b"traceparent")? {
        AMQPValue::LongString(text) => String::from_utf8(text.as_bytes().to_vec()).ok(),
        _ => None,
    }
}

pub(crate) fn span_attributes(
    uid: &Uid,
    properties: &RawProperties,
) -> Vec<(&'static str, String)> {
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

/// Returns the first sequence number after a row.
fn end_number(row: &MessageSequence) -> u64 {
    row.number.unwrap_or_default() + row.times
}

impl Broker {
    /// Exports a span for a publish, if a collector is configured.
    fn export_publish_span(&self, publish: &TracedPublishes) {
        let Some(spans) = &self.trace.spans else {
            return;
        };
        let destination = match publish.exchange.is_empty() {
            true => &publish.routing_key,
            false => &publish.exchange,
        };
        let destination = String::from_utf8_lossy(destination).into_owned();
        let (properties, now) = (&publish.properties, SystemClock.now());
        let uid = &publish.row.uid;
        let (parent, attributes) = (traceparent(properties), span_attributes(uid, properties));
        let kind = match trace_id_of(properties) == Some(*uid) {
            true => SpanKind::ProducerWithUid,
            false => SpanKind::Producer,
        };
        let started = Span::begin(kind, uid, parent.as_deref(), now, destination, attributes);
        let failed = publish.unroutable.map(|_| "no queue");
        started
            .into_iter()
            .for_each(|span| spans.submit(span.end(now, failed)));
    }

    /// Returns the encoded names and message TTLs of a route's queues.
    fn route_queue_fields<'r>(&self, route: &'r Route) -> &'r Arc<[u8]> {
        route.traced_queue_names.get_or_init(|| {
            let unpartitioned = route.sets.iter().flat_map(|(_, queues)| queues);
            let queues = unpartitioned.chain(route.partitioned.iter().map(|target| &target.queue));
            self.encode_queue_fields(queues.copied()).into()
        })
    }
}

/// The trace event for a dead-lettered message, including its destination.
pub(crate) struct TracedDeath {
    uid: Uid,
    fields: Box<[u8]>,
}

impl TracedDeath {
    /// Creates the event for a dead letter from `record`, or returns `None` if it is not traced. An untraced message gets a trace ID if its
    /// destination traces all messages.
    pub fn new(
        node: &Broker,
        record: &QueueRecord,
        letter: (&mut MessageFlags, &mut RawProperties),
        traces: TraceMode,
        reason: DeathReason,
        (exchange, routing_key): (&str, &[u8]),
        to: &[(SetId, Vec<QueueId>)],
    ) -> Option<Self> {
        let (flags, properties) = letter;
        let was_traced = flags.traced;
        if !node.trace.is_enabled() || !(was_traced || traces == TraceMode::Always) {
            return None;
        }
        let uid = trace_id_of(properties).unwrap_or_default();
        flags.traced = true;
        if !was_traced {
            let made = Bytes::copy_from_slice(add_trace_id(properties, &uid, &mut Vec::new()));
            *properties = RawProperties(made);
        }
        let queues = to.iter().flat_map(|(_, queues)| queues).copied();
        let queues = node.encode_queue_fields(queues);
        let fields = fields(|fields| {
            fields.text(Field::Vhost, &*record.vhost);
            fields.text(Field::Queue, &record.name);
            fields.text(Field::Reason, death_reason(reason));
            fields.text(Field::Exchange, exchange);
            fields
                .text(Field::RoutingKey, routing_key)
                .append_encoded(&queues);
            if !was_traced {
                fields.text(Field::Properties, &**properties_to_record(properties));
            }
        });
        Some(Self { uid, fields })
    }

    /// Records the event.
    pub fn record(&self, node: &Broker) {
        let fields = &self.fields;
        node.trace
            .record(Kind::DeadLettered, Some(&self.uid), |out| {
                out.append_encoded(fields);
            });
    }
}

impl ClientContext {
    pub(crate) fn client_fields(&mut self) -> Arc<[u8]> {
        let (caller, name) = (
            &self.caller,
            self.endpoints.map_or(HTTP_CLIENT, |_| &self.name),
        );
        let addresses = self.endpoints.map(|ends| [ends.peer, ends.local]);
        let made = || client_fields(&caller.vhost, caller.user.name(), addresses, name);
        Arc::clone(self.trace_events.client_fields.get_or_insert_with(made))
    }

    /// Records a publish if it is traced, and returns its trace ID.
    #[inline]
    pub(in crate::publish) fn record_publish<Part>(
        &mut self,
        channel: ChannelId,
        publish: &MessageRef<'_, Part>,
        route: &Route,
        unroutable: bool,
    ) -> Option<Uid> {
        let last_seen = &mut self.trace_events.last_id;
        let uid = trace_id_for(route.traces, publish.properties, || {
            *last_seen.insert(last_seen.map_or_else(Uid::new, Uid::next))
        })?;
        if !self.caller.node.trace.is_enabled() {
            return None;
        }
        let (channel, now) = (self.endpoints.map(|_| channel), SystemClock.now());
        let unroutable = unroutable.then_some(publish.mandatory);
        let to = self.caller.node.route_queue_fields(route);
        if !self
            .trace_events
            .origin
            .matches(channel, publish.exchange, to)
        {
            self.flush_traced_publishes();
            let client = self.client_fields();
            self.trace_events.origin = PublishOrigin::new(&client, channel, publish.exchange, to);
        } else if let Some(last_seen) = &mut self.trace_events.published
            && last_seen.try_append(publish, unroutable, now, &uid)
        {
            return Some(uid);
        }
        self.flush_traced_publishes();
        let published = TracedPublishes {
            row: MessageSequence::new(uid, None),
            at: now,
            exchange: publish.exchange.clone(),
            routing_key: publish.routing_key.clone(),
            properties: publish.properties.clone(),
            tails: Vec::new(),
            size: publish.size,
            unroutable,
        };
        self.caller.node.export_publish_span(&published);
        self.trace_events.published = Some(published);
        if self.caller.node.trace.spans.is_some() {
            // A collector needs one span per publish, so publishes are not merged.
            self.flush_traced_publishes();
        }
        Some(uid)
    }

    /// Moves the latest run of publishes to the buffered events.
    fn flush_traced_publishes(&mut self) {
        let Some(published) = self.trace_events.published.take() else {
            return;
        };
        let (trace, common) = (
            &self.caller.node.trace,
            &self.trace_events.origin.encoded_fields,
        );
        let (buffered, at) = (&mut self.trace_events.buffered, published.at);
        published.add_to(buffered.run(trace, Kind::Published, at, common));
        if published.unroutable == Some(true) {
            let run = buffered.run(trace, Kind::Returned, at, common);
            run.add(&published.row, |fields| {
                fields.text(Field::Reason, "no queue");
            });
        }
    }

    /// Writes the buffered events to the trace. Must run before their effects become visible outside the connection.
    pub(crate) fn flush_trace(&mut self) {
        self.flush_traced_publishes();
        self.trace_events.buffered.flush(&self.caller.node.trace);
    }

    /// Remembers a traced publish that was sent to a broker set, which may still refuse it.
    pub(in crate::publish) fn track_traced_publish(&mut self, set: SetId, seq: u64, uid: Uid) {
        let sent = &mut self.trace_events.sent;
        let at = sent.iter().position(|(to, _)| *to == set);
        let at = at.unwrap_or_else(|| {
            sent.push((set, VecDeque::new()));
            sent.len() - 1
        });
        let (_, waiting) = &mut sent[at];
        if !waiting
            .back_mut()
            .is_some_and(|row| row.try_push(&uid, Some(seq)))
        {
            waiting.push_back(MessageSequence::new(uid, Some(seq)));
        }
    }

    /// Forgets the traced publishes that a broker set has applied, up to `seq`.
    pub(in crate::publish) fn forget_applied_publishes(&mut self, set: SetId, seq: u64) {
        for (_, waiting) in self
            .trace_events
            .sent
            .iter_mut()
            .filter(|(to, _)| *to == set)
        {
            while waiting
                .front()
                .is_some_and(|row| end_number(row) <= seq + 1)
            {
                waiting.pop_front();
            }
        }
    }

    /// Records that a queue in a broker set refused a publish.
    pub(in crate::publish) fn record_refused(&mut self, set: SetId, seq: u64) {
        let sent = self.trace_events.sent.iter().find(|(to, _)| *to == set);
        let found = sent.and_then(|(_, waiting)| {
            let row = waiting.get(waiting.partition_point(|row| end_number(row) <= seq))?;
            let nth = seq.checked_sub(row.number?)?;
            Some(row.slice(nth, 1).uid)
        });
        if let Some(uid) = found {
            self.record_refusal(&uid, "queue full");
        }
    }

    pub(crate) fn record_refusal(&mut self, uid: &Uid, reason: &str) {
        // The event of the publish may still be buffered.
        self.flush_trace();
        let client = self.client_fields();
        self.caller
            .node
            .trace
            .record(Kind::Refused, Some(uid), |fields| {
                fields.append_encoded(&client).text(Field::Reason, reason);
            });
    }
}
