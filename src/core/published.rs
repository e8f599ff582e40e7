//! What the trace keeps of publishes, and the name it gives to their messages.
//!
//! Need: most publishes differ from the one before in their bodies and their ids only, so what they have in common is written,
//! compared or copied once. Bounds: [`PROPERTIES_BYTES_MAX`], [`TAILS_BYTES_MAX`].

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;

use leveret_amqp::{Properties, RawProperties};
use leveret_base::coding::Writer as _;
use leveret_base::{ChannelId, Millis};
use leveret_session::PublishRequest;
use leveret_trace::{Field, Row, Run, Uid, fields};

/// Properties are kept up to this; of longer ones all but the headers.
const PROPERTIES_BYTES_MAX: usize = 4096;
/// Of publishes that are noted as one: how many, if their properties differ, and what is kept of these. Whoever reads them passes
/// over all that come before.
const TAILS_MAX: u64 = 200;
const TAILS_BYTES_MAX: usize = 8 << 10;

/// What a publish has in common with its neighbours.
#[derive(Debug, Default)]
pub(super) struct PublishOrigin {
    exchange: Bytes,
    channel: Option<ChannelId>,
    /// The names of the queues, as the route has them.
    queues: Arc<[u8]>,
    /// All of it as fields.
    pub whole: Arc<[u8]>,
}

impl PublishOrigin {
    pub fn new(
        who: &[u8],
        channel: Option<ChannelId>,
        exchange: &Bytes,
        queues: &Arc<[u8]>,
    ) -> Self {
        let whole = fields(|fields| {
            fields.ready(who).text(Field::Exchange, exchange);
            if let Some(channel) = channel {
                fields.number(Field::Channel, channel.0.into());
            }
            fields.ready(queues);
        });
        Self {
            exchange: Bytes::copy_from_slice(exchange),
            channel,
            queues: Arc::clone(queues),
            whole: whole.into(),
        }
    }

    pub fn is(&self, channel: Option<ChannelId>, exchange: &Bytes, queues: &Arc<[u8]>) -> bool {
        channel == self.channel && Arc::ptr_eq(&self.queues, queues) && exchange == &self.exchange
    }
}

/// Publishes in a row that differ in nothing but their bodies, and in what their properties have behind the headers, such as a
/// message's own id; noted before they hold what was read for long.
#[derive(Debug)]
pub(super) struct Published {
    pub row: Row,
    pub at: Millis,
    pub exchange: Bytes,
    pub routing_key: Bytes,
    /// Of the first.
    pub properties: RawProperties,
    /// Of each further one what follows the headers, as [`Field::Tails`] has them; empty while all are equal.
    pub tails: Vec<u8>,
    /// Of each body.
    pub size: usize,
    /// No queue takes them, and whether their publisher gets them back.
    pub nowhere: Option<bool>,
}

impl Published {
    /// Takes one more publish to the same [`PublishOrigin`] if it is like these.
    pub fn take(
        &mut self,
        publish: &PublishRequest,
        nowhere: Option<bool>,
        now: Millis,
        uid: &Uid,
    ) -> bool {
        let properties = &publish.properties;
        if (self.size, self.nowhere, self.at) != (publish.body.size, nowhere, now)
            || self.routing_key != publish.routing_key
        {
            return false;
        }
        if self.tails.is_empty() && self.properties == *properties {
            return self.row.take(uid, None);
        }
        if self.tails.is_empty() && self.row.times > 1 || self.row.times >= TAILS_MAX {
            return false;
        }
        let (whole, head) = (properties.len(), self.head());
        if whole.max(self.properties.len()) > PROPERTIES_BYTES_MAX
            || self.tails.len() + whole > TAILS_BYTES_MAX
        {
            return false;
        }
        let tail = properties.0.strip_prefix(&self.properties.0[..head]);
        let Some(tail) = tail.filter(|_| self.row.take(uid, None)) else {
            return false;
        };
        if self.tails.is_empty() {
            self.tails.reserve(TAILS_BYTES_MAX);
        }
        self.tails.put_blob(tail);
        true
    }

    /// How much of the properties all of them have.
    fn head(&self) -> usize {
        self.properties.len() - self.properties.after_headers().len()
    }

    pub fn add_to(&self, run: &mut Run) {
        run.add(&self.row, |fields| {
            fields.text(Field::RoutingKey, &self.routing_key);
            fields.number(Field::Size, self.size as u64);
            if self.nowhere.is_some() {
                fields.text(Field::Reason, "no queue");
            }
            fields.text(Field::Properties, &**kept(&self.properties));
            if !self.tails.is_empty() {
                fields.tails(self.head(), &self.tails);
            }
        });
        if !self.tails.is_empty() {
            run.part();
        }
    }
}

/// The last properties that got a name. Of the next ones mostly what follows the headers is new, such as a message's own id.
#[derive(Debug, Default)]
pub(super) struct Named {
    /// What they began with, up to the end of their headers.
    head: Vec<u8>,
    made: Vec<u8>,
    /// Where in `made` the name stands, if it may be written over, and what follows the headers.
    at: Option<(usize, usize)>,
}

impl Named {
    /// The same properties, with the name.
    pub fn with<'a>(&'a mut self, properties: &'a RawProperties, uid: &Uid) -> &'a [u8] {
        let new = uid.as_bytes();
        if let Some((name, tail)) = self.at
            && let Some(rest) = properties.0.strip_prefix(self.head.as_slice())
            && let Some(old) = self.made.get_mut(name..name + new.len())
        {
            old.copy_from_slice(new);
            self.made.truncate(tail);
            self.made.extend_from_slice(rest);
            return &self.made;
        }
        self.made.clear();
        self.at = None;
        named(properties, uid, &mut self.made);
        if self.made.is_empty() {
            // It is theirs already.
            return &properties.0;
        }
        let after = properties.after_headers();
        self.head.clear();
        self.head
            .extend_from_slice(&properties.0[..properties.len() - after.len()]);
        if (1..=PROPERTIES_BYTES_MAX).contains(&self.head.len()) && uid.is_made() {
            let name = self.made.windows(new.len()).position(|text| text == new);
            self.at = name.map(|name| (name, self.made.len() - after.len()));
        }
        &self.made
    }
}

/// The same properties, with the name; written to `made`, which is empty, where they lack it.
pub(super) fn named<'p>(
    properties: &'p RawProperties,
    uid: &Uid,
    made: &'p mut Vec<u8>,
) -> &'p [u8] {
    let name = Uid::HEADER.as_bytes();
    match properties
        .iter_headers()
        .find(|(header, _)| *header == name)
    {
        Some((_, value)) if value.bytes == uid.as_bytes() => return &properties.0,
        Some(_) => properties
            .without_header(name)
            .put_with_header(made, name, uid.as_bytes()),
        None => properties.put_with_header(made, name, uid.as_bytes()),
    }
    made
}

pub(super) fn kept(properties: &RawProperties) -> Cow<'_, RawProperties> {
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
    use leveret_log::OsDisk;
    use leveret_session::Body;
    use leveret_trace::{Kind, Trace, TraceOptions, Wanted};

    fn publish(properties: &Properties) -> PublishRequest {
        PublishRequest {
            exchange: Bytes::new(),
            routing_key: Bytes::from_static(b"q"),
            more_keys: Vec::new(),
            blind: 0,
            mandatory: false,
            properties: properties.encode(),
            body: Body::default(),
            ttl_ms: None,
            confirm: None,
        }
    }

    #[test]
    fn publishes_that_are_noted_as_one_are_found_each_with_its_own_properties() {
        let folder = tempfile::tempdir().unwrap();
        let trace = Trace::open(TraceOptions {
            dir: folder.path().to_owned(),
            disk: Arc::new(OsDisk),
            bytes_max: 1 << 20,
            age_max: Millis(3_600_000),
            collector: None,
            node: String::new(),
        });
        let of = |kind: &str, id: String| Properties {
            content_type: Some(Bytes::copy_from_slice(kind.as_bytes())),
            message_id: Some(id.into()),
            delivery_mode: Some(2),
            ..Properties::default()
        };
        // The same again and again, then each its own, more of them than one event may stand for; others in between.
        let mut all: Vec<Properties> = (0..3).map(|_| of("a", "same".to_owned())).collect();
        all.extend((0..500).map(|nth| of("a", format!("order-{nth}"))));
        all.extend((0..4).map(|nth| of(["a", "b"][nth % 2], format!("other-{nth}"))));
        all.push(of("b", "x".repeat(255)));
        all.extend((0..3).map(|nth| of("b", "y".repeat(nth))));
        let (mut uid, mut run, now) = (Uid::new(), Run::default(), Millis(1_000));
        let (mut last, mut noted): (Option<Published>, usize) = (None, 0);
        for properties in &all {
            let publish = publish(properties);
            uid = uid.next();
            if last
                .as_mut()
                .is_some_and(|last| last.take(&publish, None, now, &uid))
            {
                continue;
            }
            last.iter().for_each(|last| last.add_to(&mut run));
            noted += 1;
            last = Some(Published {
                row: Row::new(uid, None),
                at: now,
                exchange: publish.exchange,
                routing_key: publish.routing_key,
                properties: publish.properties,
                tails: Vec::new(),
                size: 0,
                nowhere: None,
            });
        }
        last.iter().for_each(|last| last.add_to(&mut run));
        assert!(noted < 20, "{noted} events");
        let common = fields(|fields| {
            fields.text(Field::Vhost, "/");
        });
        trace.note_run((Kind::Published, now), &common, &mut run);
        let wanted = Wanted {
            vhost: "/".to_owned(),
            count: 10_000,
            ..Wanted::default()
        };
        let read = |wanted: &Wanted| -> Vec<Properties> {
            let events = trace.read(wanted).events.into_iter();
            events
                .map(|event| event.properties().unwrap().decode())
                .collect()
        };
        assert_eq!(read(&wanted), all);
        for id in ["same", "order-0", "order-333", "other-3", "none"] {
            let has = |one: &&Properties| one.message_id.as_deref() == Some(id.as_bytes());
            let some: Vec<Properties> = all.iter().filter(has).cloned().collect();
            let message_id = Some(id.to_owned());
            let found = read(&Wanted {
                message_id,
                ..wanted.clone()
            });
            assert_eq!(found, some, "{id}");
        }
    }

    #[test]
    fn properties_are_named_alike_whatever_the_ones_before_were() {
        let id = |id: &'static str| Some(Bytes::from_static(id.as_bytes()));
        let mut headers = FieldTable::default();
        headers.insert("a".into(), AMQPValue::LongInt(1));
        let of = |headers: Option<&FieldTable>, kind, message_id, mode| Properties {
            content_type: kind,
            headers: headers.cloned(),
            message_id,
            delivery_mode: mode,
            ..Properties::default()
        };
        let foreign = of(None, None, id("1"), None).encode();
        let foreign =
            foreign.with_headers_set(&[(Uid::HEADER, AMQPValue::LongString("order-1".into()))]);
        let all = [
            of(None, None, id("1"), Some(2)).encode(),
            of(None, None, id("22"), Some(2)).encode(),
            of(None, None, id(""), Some(1)).encode(),
            of(None, None, None, Some(1)).encode(),
            of(Some(&headers), None, id("1"), None).encode(),
            of(Some(&headers), None, id("333"), None).encode(),
            of(Some(&headers), id("text"), id("333"), None).encode(),
            foreign,
            RawProperties::default(),
            of(None, None, None, None).encode(),
            of(None, None, id("1"), Some(2)).encode(),
        ];
        let (mut cached, mut uid) = (Named::default(), Uid::new());
        for before in &all {
            for properties in &all {
                cached.with(before, &uid);
                uid = uid.next();
                let want = named(properties, &uid, &mut Vec::new()).to_vec();
                assert_eq!(
                    cached.with(properties, &uid),
                    want,
                    "{before:?}, {properties:?}"
                );
            }
        }
    }
}
