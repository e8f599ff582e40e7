//! The changes that a link makes to a message.

use bytes::Bytes;

use leveret_amqp::value::{as_int, as_text, long_string, table};
use leveret_amqp::{AMQPValue, FieldTable, RawProperties};
use leveret_client::LinkOptions;
use leveret_core::{Publication, SEQUENCE_HEADER_ARGUMENT, take_sequence};
use leveret_endpoint::{BrokerUri, Delivery, Outgoing};
use leveret_topology::{HopLimit, RECEIVED_FROM};

use super::link::LinkDefinition;

/// Turns a link's deliveries into its publishes.
pub(crate) struct Rewriter {
    /// The local exchange or queue.
    name: Bytes,
    uri: String,
    trust_user_id: bool,
    sequence_header: String,
}

fn hops_of(properties: &RawProperties) -> Vec<AMQPValue> {
    match properties.header(RECEIVED_FROM.as_bytes()) {
        Some(AMQPValue::FieldArray(hops)) => hops.as_slice().to_vec(),
        _ => Vec::new(),
    }
}

impl Rewriter {
    pub fn new(definition: &LinkDefinition, uri: &BrokerUri) -> Self {
        Self {
            name: definition.key.name.clone().into(),
            uri: uri.redacted.clone(),
            trust_user_id: definition.upstream.trust_user_id,
            sequence_header: format!("x-{:016x}", rand::random::<u64>()),
        }
    }

    /// Returns the consumer argument that makes a Leveret upstream identify each message.
    pub fn sequence_argument(&self) -> (&'static str, AMQPValue) {
        (SEQUENCE_HEADER_ARGUMENT, long_string(&self.sequence_header))
    }

    fn prepare(&self, properties: &mut RawProperties) -> Box<LinkOptions> {
        if !self.trust_user_id {
            *properties = properties.without_user_id();
        }
        Box::new(LinkOptions {
            sequence: take_sequence(properties, &self.sequence_header),
            ..LinkOptions::default()
        })
    }

    fn name(&self) -> AMQPValue {
        AMQPValue::LongString(self.name[..].into())
    }

    /// Returns the publish of an exchange link, unless the message exceeds `limit`. `site` is the upstream's cluster name and vhost.
    pub fn for_exchange(
        &self,
        delivery: Delivery,
        limit: &HopLimit,
        site: &[String; 2],
    ) -> Option<Outgoing> {
        let mut message =
            Some(delivery.message).filter(|message| limit.allows(&message.properties))?;
        let link = self.prepare(&mut message.properties);
        let mut hops = hops_of(&message.properties);
        let hop = table([
            ("uri", long_string(&self.uri)),
            ("exchange", self.name()),
            ("redelivered", AMQPValue::Boolean(delivery.redelivered)),
            ("cluster-name", long_string(&site[0])),
            ("vhost", long_string(&site[1])),
        ]);
        hops.insert(0, AMQPValue::FieldTable(hop));
        message.properties = message
            .properties
            .with_headers_set(&[(RECEIVED_FROM, AMQPValue::FieldArray(hops.into()))]);
        message.exchange = self.name.clone();
        Some(Outgoing {
            message,
            mandatory: false,
            link: Some(link),
        })
    }

    /// Returns the publish of a queue link.
    pub fn for_queue(&self, delivery: Delivery) -> Outgoing {
        let Publication {
            exchange,
            routing_key,
            mut properties,
            body,
        } = delivery.message;
        let mut link = self.prepare(&mut properties);
        link.queue = Some(self.name.clone());
        let mut headers = Vec::new();
        if properties.header(b"x-original-exchange").is_none() {
            headers.push((
                "x-original-exchange",
                AMQPValue::LongString(exchange[..].into()),
            ));
            headers.push((
                "x-original-routing-key",
                AMQPValue::LongString(routing_key[..].into()),
            ));
        }
        if let Some(keys) = properties.header(b"CC") {
            properties = properties.without_header(b"CC");
            headers.push(("x-original-cc", keys));
        }
        let is_this_link = |hop: &FieldTable| {
            hop.inner().get("uri").and_then(as_text) == Some(&self.uri)
                && hop.inner().get("queue") == Some(&self.name())
        };
        let (visits, mut hops): (Vec<_>, Vec<_>) = hops_of(&properties)
            .into_iter()
            .partition(|hop| hop.as_field_table().is_some_and(is_this_link));
        let counts = visits
            .iter()
            .filter_map(|hop| as_int(hop.as_field_table()?.inner().get("visit-count")?));
        let hop = table([
            ("uri", long_string(&self.uri)),
            ("queue", self.name()),
            ("redelivered", AMQPValue::Boolean(delivery.redelivered)),
            (
                "visit-count",
                AMQPValue::LongLongInt(counts.max().unwrap_or(0).saturating_add(1)),
            ),
        ]);
        hops.insert(0, AMQPValue::FieldTable(hop));
        headers.push((RECEIVED_FROM, AMQPValue::FieldArray(hops.into())));
        let message = Publication {
            exchange: Bytes::new(),
            routing_key: self.name.clone(),
            properties: properties.with_headers_set(&headers),
            body,
        };
        Outgoing {
            message,
            mandatory: true,
            link: Some(link),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_queue_link_continues_its_visit_count_and_keeps_the_first_address() {
        let rewriter = Rewriter {
            name: "q".into(),
            uri: "amqp://h".into(),
            trust_user_id: false,
            sequence_header: "x-s".into(),
        };
        let malformed = (
            RECEIVED_FROM,
            AMQPValue::FieldArray(vec![AMQPValue::Void].into()),
        );
        let properties = RawProperties::default()
            .with_headers_set(&[malformed, ("CC", AMQPValue::FieldArray(Vec::new().into()))]);
        let mut message = Publication {
            exchange: "x".into(),
            routing_key: "k".into(),
            properties,
            body: Bytes::new(),
        };
        for _ in 0..3 {
            message = rewriter
                .for_queue(Delivery {
                    may_count_requeues: false,
                    tag: 1,
                    redelivered: false,
                    message,
                })
                .message;
        }
        let (properties, hops) = (&message.properties, hops_of(&message.properties));
        assert_eq!(hops.len(), 2);
        assert_eq!(
            hops[0].as_field_table().unwrap().inner()["visit-count"],
            AMQPValue::LongLongInt(3)
        );
        assert_eq!(
            properties.header(b"x-original-routing-key"),
            Some(long_string("k"))
        );
        assert!(
            properties.header(b"CC").is_none() && properties.header(b"x-original-cc").is_some()
        );
    }
}
