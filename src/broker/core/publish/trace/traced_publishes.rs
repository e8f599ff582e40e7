//! The message trace's record of publishes, and the trace ID header that it adds to their messages.
//!
//! Most publishes differ from the previous one only in their body and IDs, so the parts that they share are written, compared or copied
//! once. [`PROPERTIES_BYTES_MAX`] and [`TAILS_BYTES_MAX`] bound the size of an event.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;

use leveret_amqp::{Properties, RawProperties};
use leveret_base::coding::Writer as _;
use leveret_base::{ChannelId, Timestamp};
use leveret_trace::{EventRun, Field, MessageSequence, Uid, fields};

use crate::publish::message::MessageRef;

/// Properties up to this size are recorded in full. Larger ones are recorded without their headers.
const PROPERTIES_BYTES_MAX: usize = 4096;

/// Limits for publishes with differing properties that are merged into one event: their number, and the bytes recorded for them. A reader
/// has to skip all earlier publishes in the event to reach one.
const TAILS_MAX: u64 = 200;

const TAILS_BYTES_MAX: usize = 8 << 10;

/// The channel, exchange and target queues that consecutive publishes share.
#[derive(Debug, Default)]
pub(crate) struct PublishOrigin {
    exchange: Bytes,
    channel: Option<ChannelId>,
    /// The encoded queue names, shared with the route.
    queues: Arc<[u8]>,
    /// All of the above, encoded as trace fields.
    pub encoded_fields: Arc<[u8]>,
}

impl PublishOrigin {
    pub fn new(
        client_fields: &[u8],
        channel: Option<ChannelId>,
        exchange: &Bytes,
        queues: &Arc<[u8]>,
    ) -> Self {
        let encoded_fields = fields(|fields| {
            fields
                .append_encoded(client_fields)
                .text(Field::Exchange, exchange);
            if let Some(channel) = channel {
                fields.number(Field::Channel, channel.0.into());
            }
            fields.append_encoded(queues);
        });
        Self {
            exchange: Bytes::copy_from_slice(exchange),
            channel,
            queues: Arc::clone(queues),
            encoded_fields: encoded_fields.into(),
        }
    }

    pub fn matches(
        &self,
        channel: Option<ChannelId>,
        exchange: &Bytes,
        queues: &Arc<[u8]>,
    ) -> bool {
        channel == self.channel && Arc::ptr_eq(&self.queues, queues) && exchange == &self.exchange
    }
}

/// Consecutive publishes that differ only in their bodies and in the properties after the headers, such as `message_id`. They are recorded
/// promptly, because they keep the connection's read buffer alive.
#[derive(Debug)]
pub(crate) struct TracedPublishes {
    pub row: MessageSequence,
    pub at: Timestamp,
    pub exchange: Bytes,
    pub routing_key: Bytes,
    /// The properties of the first message.
    pub properties: RawProperties,
    /// The properties after the headers of each further message, encoded as in [`Field::Tails`]. Empty while all properties are equal.
    pub tails: Vec<u8>,
    /// The size of each body.
    pub size: usize,
    /// `Some` if no queue accepts the messages, with whether they are returned to the publisher.
    pub unroutable: Option<bool>,
}

impl TracedPublishes {
    /// Merges in another publish with the same [`PublishOrigin`] if it is similar enough. Returns whether it did.
    pub fn try_append<Part>(
        &mut self,
        publish: &MessageRef<'_, Part>,
        unroutable: Option<bool>,
        now: Timestamp,
        uid: &Uid,
    ) -> bool {
        let properties = publish.properties;
        if (self.size, self.unroutable, self.at) != (publish.size, unroutable, now)
            || self.routing_key != *publish.routing_key
        {
            return false;
        }
        if self.tails.is_empty() && self.properties == *properties {
            return self.row.try_push(uid, None);
        }
        if self.tails.is_empty() && self.row.times > 1 || self.row.times >= TAILS_MAX {
            return false;
        }
        let (length, head) = (properties.len(), self.common_prefix_len());
        if length.max(self.properties.len()) > PROPERTIES_BYTES_MAX
            || self.tails.len() + length > TAILS_BYTES_MAX
        {
            return false;
        }
        let tail = properties.0.strip_prefix(&self.properties.0[..head]);
        let Some(tail) = tail.filter(|_| self.row.try_push(uid, None)) else {
            return false;
        };
        if self.tails.is_empty() {
            self.tails.reserve(TAILS_BYTES_MAX);
        }
        self.tails.put_blob(tail);
        true
    }

    /// Returns the length of the encoded properties that all these messages share.
    fn common_prefix_len(&self) -> usize {
        self.properties.len() - self.properties.after_headers().len()
    }

    pub fn add_to(&self, run: &mut EventRun) {
        run.add(&self.row, |fields| {
            fields.text(Field::RoutingKey, &self.routing_key);
            fields.number(Field::Size, self.size as u64);
            if self.unroutable.is_some() {
                fields.text(Field::Reason, "no queue");
            }
            fields.text(Field::Properties, &**properties_to_record(&self.properties));
            if !self.tails.is_empty() {
                fields.tails(self.common_prefix_len(), &self.tails);
            }
        });
        if !self.tails.is_empty() {
            run.end_merging();
        }
    }
}

/// Adds the trace ID header to properties, and caches the last result. Usually only the properties after the headers change between
/// messages, such as `message_id`.
#[derive(Debug, Default)]
pub(crate) struct TraceIdWriter {
    /// The start of the last input, up to the end of its headers.
    head: Vec<u8>,
    buffer: Vec<u8>,
    /// The offsets in `buffer` of the trace ID and of the properties after the headers, if the ID can be overwritten in place.
    at: Option<(usize, usize)>,
}

impl TraceIdWriter {
    /// Returns the properties with the trace ID header set.
    pub fn with_trace_id<'a>(&'a mut self, properties: &'a RawProperties, uid: &Uid) -> &'a [u8] {
        let new = uid.as_bytes();
        if let Some((id_offset, tail)) = self.at
            && let Some(rest) = properties.0.strip_prefix(self.head.as_slice())
            && let Some(old) = self.buffer.get_mut(id_offset..id_offset + new.len())
        {
            old.copy_from_slice(new);
            self.buffer.truncate(tail);
            self.buffer.extend_from_slice(rest);
            return &self.buffer;
        }
        self.buffer.clear();
        self.at = None;
        add_trace_id(properties, uid, &mut self.buffer);
        if self.buffer.is_empty() {
            // The properties already have this trace ID.
            return &properties.0;
        }
        let after = properties.after_headers();
        self.head.clear();
        self.head
            .extend_from_slice(&properties.0[..properties.len() - after.len()]);
        if (1..=PROPERTIES_BYTES_MAX).contains(&self.head.len()) && uid.is_generated() {
            let id_offset = self.buffer.windows(new.len()).position(|text| text == new);
            self.at = id_offset.map(|id_offset| (id_offset, self.buffer.len() - after.len()));
        }
        &self.buffer
    }
}

/// Returns the properties with the trace ID header set. If they have to change, the result is written to `buffer`, which must be empty.
pub(super) fn add_trace_id<'p>(
    properties: &'p RawProperties,
    uid: &Uid,
    buffer: &'p mut Vec<u8>,
) -> &'p [u8] {
    let name = Uid::HEADER.as_bytes();
    match properties
        .iter_headers()
        .find(|(header, _)| *header == name)
    {
        Some((_, value)) if value.bytes == uid.as_bytes() => return &properties.0,
        Some(_) => properties
            .without_header(name)
            .put_with_header(buffer, name, uid.as_bytes()),
        None => properties.put_with_header(buffer, name, uid.as_bytes()),
    }
    buffer
}

pub(super) fn properties_to_record(properties: &RawProperties) -> Cow<'_, RawProperties> {
    if properties.len() <= PROPERTIES_BYTES_MAX {
        return Cow::Borrowed(properties);
    }
    let rest = Properties {
        headers: None,
        ..properties.decode()
    };
    Cow::Owned(rest.encode())
}

#[cfg(test)]
mod test {
    use std::sync::Arc;

    use super::*;
    use leveret_amqp::{AMQPValue, FieldTable};
    use leveret_base::Millis;
    use leveret_client::{Body, PublishRequest};
    use leveret_log::OsDisk;
    use leveret_trace::{Kind, Trace, TraceOptions, TraceQuery};

    fn publish(properties: &Properties) -> PublishRequest {
        PublishRequest {
            exchange: Bytes::new(),
            routing_key: Bytes::from_static(b"q"),
            extra_keys: Vec::new(),
            bcc_count: 0,
            mandatory: false,
            properties: properties.encode(),
            body: Body::default(),
            ttl_ms: None,
            confirm: None,
            link: None,
        }
    }

    #[test]
    fn merged_publishes_are_read_back_with_their_own_properties() {
        let dir = tempfile::tempdir().unwrap();
        let trace = Trace::open(TraceOptions {
            dir: dir.path().to_owned(),
            disk: Arc::new(OsDisk),
            bytes_max: 1 << 20,
            age_max: Millis(3_600_000),
            collector: None,
            node: String::new(),
        });
        let make_properties = |kind: &str, id: String| Properties {
            content_type: Some(Bytes::copy_from_slice(kind.as_bytes())),
            message_id: Some(id.into()),
            delivery_mode: Some(2),
            ..Properties::default()
        };
        // Identical properties, then more distinct IDs than fit in one event, then a mix of other properties.
        let mut all: Vec<Properties> = (0..3)
            .map(|_| make_properties("a", "same".to_owned()))
            .collect();
        all.extend((0..500).map(|nth| make_properties("a", format!("order-{nth}"))));
        all.extend((0..4).map(|nth| make_properties(["a", "b"][nth % 2], format!("other-{nth}"))));
        all.push(make_properties("b", "x".repeat(255)));
        all.extend((0..3).map(|nth| make_properties("b", "y".repeat(nth))));
        let (mut uid, mut run, now) = (Uid::new(), EventRun::default(), Timestamp(1_000));
        let (mut last, mut events): (Option<TracedPublishes>, usize) = (None, 0);
        for properties in &all {
            let publish = publish(properties);
            uid = uid.next();
            if last
                .as_mut()
                .is_some_and(|last| last.try_append(&MessageRef::from(&publish), None, now, &uid))
            {
                continue;
            }
            last.iter().for_each(|last| last.add_to(&mut run));
            events += 1;
            last = Some(TracedPublishes {
                row: MessageSequence::new(uid, None),
                at: now,
                exchange: publish.exchange,
                routing_key: publish.routing_key,
                properties: publish.properties,
                tails: Vec::new(),
                size: 0,
                unroutable: None,
            });
        }
        last.iter().for_each(|last| last.add_to(&mut run));
        assert!(events < 20, "{events} events");
        let common = fields(|fields| {
            fields.text(Field::Vhost, "/");
        });
        trace.record_run((Kind::Published, now), &common, &mut run);
        let query = TraceQuery {
            vhost: "/".to_owned(),
            count: 10_000,
            ..TraceQuery::default()
        };
        let read = |query: &TraceQuery| -> Vec<Properties> {
            let events = trace.read(query).events.into_iter();
            events
                .map(|event| event.properties().unwrap().decode())
                .collect()
        };
        assert_eq!(read(&query), all);
        for id in ["same", "order-0", "order-333", "other-3", "none"] {
            let has = |one: &&Properties| one.message_id.as_deref() == Some(id.as_bytes());
            let expected_matches: Vec<Properties> = all.iter().filter(has).cloned().collect();
            let message_id = Some(id.to_owned());
            let found = read(&TraceQuery {
                message_id,
                ..query.clone()
            });
            assert_eq!(found, expected_matches, "{id}");
        }
    }

    #[test]
    fn cached_trace_id_insertion_matches_uncached() {
        let id = |id: &'static str| Some(Bytes::from_static(id.as_bytes()));
        let mut headers = FieldTable::default();
        headers.insert("a".into(), AMQPValue::LongInt(1));
        let make_properties = |headers: Option<&FieldTable>, kind, message_id, mode| Properties {
            content_type: kind,
            headers: headers.cloned(),
            message_id,
            delivery_mode: mode,
            ..Properties::default()
        };
        let foreign = make_properties(None, None, id("1"), None).encode();
        let foreign =
            foreign.with_headers_set(&[(Uid::HEADER, AMQPValue::LongString("order-1".into()))]);
        let all = [
            make_properties(None, None, id("1"), Some(2)).encode(),
            make_properties(None, None, id("22"), Some(2)).encode(),
            make_properties(None, None, id(""), Some(1)).encode(),
            make_properties(None, None, None, Some(1)).encode(),
            make_properties(Some(&headers), None, id("1"), None).encode(),
            make_properties(Some(&headers), None, id("333"), None).encode(),
            make_properties(Some(&headers), id("text"), id("333"), None).encode(),
            foreign,
            RawProperties::default(),
            make_properties(None, None, None, None).encode(),
            make_properties(None, None, id("1"), Some(2)).encode(),
        ];
        let (mut cached, mut uid) = (TraceIdWriter::default(), Uid::new());
        for before in &all {
            for properties in &all {
                cached.with_trace_id(before, &uid);
                uid = uid.next();
                let expected = add_trace_id(properties, &uid, &mut Vec::new()).to_vec();
                assert_eq!(
                    cached.with_trace_id(properties, &uid),
                    expected,
                    "{before:?}, {properties:?}"
                );
            }
        }
    }
}
