//! The firehose tracer (`rabbit_trace` in RabbitMQ). While tracing is on for a vhost (`rabbitmqctl trace_on`), a copy of every message that
//! a client publishes or receives there is published to the vhost's `amq.rabbitmq.trace` exchange.
//!
//! A copy has the routing key `publish.EXCHANGE` or `deliver.QUEUE` and the original body. Everything else about the message is in headers,
//! and the copy has no other properties. Messages that went through the trace exchange are not traced again, and copies are never
//! confirmed.
//!
//! With tracing off, the cost is one comparison per publish and per run of deliveries. With tracing on, the topology is read for each copy.
//! Copies wait in the outboxes of the connection that made them, whose socket is not read while an outbox is full. Deliveries are bounded
//! by the connection's windows.

use bytes::Bytes;

use leveret_amqp::{AMQPValue, FieldArray, FieldTable, Properties, RawProperties};
use leveret_base::{ChannelId, QueueId};
use leveret_queue::batch::{Message, MessageFlags, MessageParts, PublishOptions};
use leveret_topology::route::RouteInput;

use crate::node::access::clients::Endpoints;
use crate::publish::context::ClientContext;
use crate::publish::message::MessageRef;
use crate::publish::own_messages::route_copy;
use crate::publish::routes::Route;
use crate::rules::death::{routing_keys, text};

const EXCHANGE: &str = "amq.rabbitmq.trace";

/// Caches whether the firehose is on for the connection's vhost, with the topology version that this was read from.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FirehoseState {
    version: u64,
    enabled: bool,
}

/// The parts of a message that go into its firehose copy.
struct FirehoseMessage<'a> {
    exchange: &'a [u8],
    keys: Vec<Bytes>,
    properties: &'a RawProperties,
    body: &'a [&'a [u8]],
}

impl ClientContext {
    pub(crate) fn firehose_enabled(&mut self) -> bool {
        let topology = self.caller.node.cluster.topology();
        let version = topology.version();
        if self.firehose.version != version {
            let enabled = topology.read(|topology| {
                let settings = topology.vhost_table().settings(&self.caller.vhost);
                settings.is_some_and(|settings| settings.tracing)
            });
            self.firehose = FirehoseState { version, enabled };
        }
        self.firehose.enabled
    }

    /// Publishes the firehose copy of a message that was published and routed to `route`.
    pub(in crate::publish) fn firehose_publish(
        &mut self,
        channel: ChannelId,
        publish: &MessageRef<'_, impl AsRef<[u8]>>,
        route: &Route,
    ) {
        let mut headers = self.origin_headers(channel);
        let unpartitioned = route.sets.iter().flat_map(|(_, queues)| queues);
        let parts = route.partitioned.iter().map(|target| &target.queue);
        let names = self.caller.node.cluster.topology().read(|topology| {
            let records = unpartitioned
                .chain(parts)
                .filter_map(|id| topology.queue_by_id(*id));
            records
                .filter(|record| !record.is_history_queue())
                .map(|record| text(record.name.as_bytes()))
                .collect()
        });
        headers.insert("routed_queues".into(), array(names));
        let mut keys = vec![publish.routing_key.clone()];
        keys.extend(publish.extra_keys.iter().cloned());
        let original = FirehoseMessage {
            exchange: publish.exchange,
            keys,
            properties: publish.properties,
            body: &publish.body_slices(),
        };
        self.publish_firehose_copy("publish.", publish.exchange, headers, &original);
    }

    /// Publishes the firehose copy of a message that is being delivered from `queue`.
    pub(crate) fn firehose_delivery(
        &mut self,
        channel: ChannelId,
        queue: QueueId,
        redelivered: bool,
        message: &Message,
    ) {
        let topology = self.caller.node.cluster.topology();
        let name = topology.read(|topology| Some(topology.queue_by_id(queue)?.name.clone()));
        let Some(name) = name else { return };
        let mut headers = self.origin_headers(channel);
        let redelivered = AMQPValue::LongInt(redelivered.into());
        headers.insert("redelivered".into(), redelivered);
        let properties = RawProperties(message.properties.clone());
        let original = FirehoseMessage {
            exchange: &message.exchange,
            keys: routing_keys(message, properties.headers().as_ref()),
            properties: &properties,
            body: &[&message.body],
        };
        self.publish_firehose_copy("deliver.", name.as_bytes(), headers, &original);
    }

    /// Returns the headers that identify the vhost, connection, channel and user.
    fn origin_headers(&self, channel: ChannelId) -> FieldTable {
        let mut headers = FieldTable::default();
        let connection = match self.endpoints {
            Some(Endpoints { peer, local }) => format!("{peer} -> {local}"),
            None => "HTTP".to_owned(),
        };
        headers.insert("vhost".into(), text(self.caller.vhost.as_bytes()));
        headers.insert("connection".into(), text(connection.as_bytes()));
        headers.insert("channel".into(), AMQPValue::LongInt(channel.0.into()));
        let user = self.caller.user.to_string();
        headers.insert("user".into(), text(user.as_bytes()));
        headers
    }

    fn publish_firehose_copy(
        &mut self,
        prefix: &str,
        suffix: &[u8],
        mut headers: FieldTable,
        original: &FirehoseMessage<'_>,
    ) {
        if original.exchange == EXCHANGE.as_bytes() {
            return;
        }
        headers.insert("exchange_name".into(), text(original.exchange));
        let keys = original.keys.iter().map(text).collect();
        headers.insert("routing_keys".into(), array(keys));
        let properties = AMQPValue::FieldTable(table(&original.properties.decode()));
        headers.insert("properties".into(), properties);
        headers.insert(
            "node".into(),
            text(self.caller.node.options.name.as_bytes()),
        );
        let properties = Properties {
            headers: Some(headers),
            ..Properties::default()
        }
        .encode();
        let mut key = [prefix.as_bytes(), suffix].concat();
        key.truncate(255);
        self.publish_internal(EXCHANGE, &key, &properties, original.body);
    }

    /// Publishes one of the broker's own messages to an internal exchange, without a confirm. The caller flushes the commands.
    pub(in crate::publish) fn publish_internal(
        &mut self,
        exchange: &str,
        key: &[u8],
        properties: &RawProperties,
        body: &[&[u8]],
    ) {
        let topology = self.caller.node.cluster.topology();
        let targets = topology.read(|topology| {
            let input = RouteInput {
                vhost: &self.caller.vhost,
                exchange: exchange.as_bytes(),
                keys: &[key],
                properties,
                random: rand::random(),
            };
            route_copy(topology, &input)
        });
        let parts = MessageParts {
            flags: MessageFlags::default(),
            exchange: exchange.as_bytes(),
            routing_key: key,
            bcc_keys: &[],
            properties: &properties.0,
            body,
        };
        self.publish_own(targets, PublishOptions::default(), &parts);
    }
}

fn array(values: Vec<AMQPValue>) -> AMQPValue {
    AMQPValue::FieldArray(FieldArray::from(values))
}

/// Converts the properties that are set to a table, using RabbitMQ's names.
fn table(properties: &Properties) -> FieldTable {
    let mut table = FieldTable::default();
    let texts = [
        ("content_type", &properties.content_type),
        ("content_encoding", &properties.content_encoding),
        ("correlation_id", &properties.correlation_id),
        ("reply_to", &properties.reply_to),
        ("expiration", &properties.expiration),
        ("message_id", &properties.message_id),
        ("type", &properties.kind),
        ("user_id", &properties.user_id),
        ("app_id", &properties.app_id),
        ("cluster_id", &properties.cluster_id),
    ];
    for (name, value) in texts {
        if let Some(value) = value {
            table.insert(name.into(), text(value));
        }
    }
    if let Some(headers) = &properties.headers {
        table.insert("headers".into(), AMQPValue::FieldTable(headers.clone()));
    }
    let octets = [
        ("delivery_mode", properties.delivery_mode),
        ("priority", properties.priority),
    ];
    for (name, value) in octets {
        if let Some(value) = value {
            table.insert(name.into(), AMQPValue::LongInt(value.into()));
        }
    }
    if let Some(at) = properties.timestamp {
        let at = i64::try_from(at).unwrap_or(i64::MAX);
        table.insert("timestamp".into(), AMQPValue::LongLongInt(at));
    }
    table
}
