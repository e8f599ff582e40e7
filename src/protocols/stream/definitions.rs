//! The queues, exchanges and bindings that streams and super streams consist of. The management API creates them the same way.

use std::collections::BTreeSet;

use leveret_amqp::value::{as_int, long_string, table};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_client::{BindingRequest, ChannelRequest, ExchangeDeclaration, QueueDeclaration};
use leveret_topology::Topology;

/// The most partitions of a super stream.
pub const SUPER_STREAM_PARTITIONS_MAX: usize = 1000;
const PARTITION_ORDER: &str = "x-stream-partition-order";
const NUMBER_ARGUMENTS: [&str; 4] = [
    "max-length-bytes",
    "stream-max-segment-size-bytes",
    "initial-cluster-size",
    "stream-filter-size-bytes",
];
const TEXT_ARGUMENTS: [&str; 2] = ["max-age", "queue-leader-locator"];
/// Each partition of a super stream stores its own copy of a setting.
const TEXT_BYTES_MAX: usize = 255;

/// Returns the queue arguments for the settings of a Create, or `None` if one is invalid. Unknown settings are left out, as in RabbitMQ.
#[must_use]
pub fn stream_arguments(settings: &[(String, String)]) -> Option<FieldTable> {
    let mut arguments = table([("x-queue-type", long_string("stream"))]);
    for (name, text) in settings {
        let value = match &name[..] {
            "stream-filter-size-bytes" => {
                AMQPValue::LongLongInt(text.parse().ok().filter(|size| (16..=255).contains(size))?)
            }
            name if NUMBER_ARGUMENTS.contains(&name) => AMQPValue::LongLongInt(text.parse().ok()?),
            name if TEXT_ARGUMENTS.contains(&name) => {
                (text.len() <= TEXT_BYTES_MAX).then(|| long_string(text))?
            }
            _ => continue,
        };
        arguments.insert(format!("x-{name}").into(), value);
    }
    Some(arguments)
}

pub(crate) fn is_valid_name(name: &str) -> bool {
    (1..=255).contains(&name.len()) && !name.starts_with("amq.") && !name.contains(['\r', '\n'])
}

pub(crate) fn declare_stream(name: &str, arguments: &FieldTable) -> ChannelRequest {
    let (queue, arguments) = (name.to_owned(), arguments.clone());
    ChannelRequest::DeclareQueue(QueueDeclaration {
        queue,
        durable: true,
        arguments,
        ..QueueDeclaration::default()
    })
}

pub(crate) fn delete_stream(name: &str) -> ChannelRequest {
    ChannelRequest::DeleteQueue {
        queue: name.to_owned(),
        if_unused: false,
        if_empty: false,
    }
}

/// A super stream: a direct exchange, and the streams that are bound to it in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SuperStream {
    /// The exchange.
    pub name: String,
    /// Each partition's stream and binding key.
    pub partitions: Vec<(String, String)>,
}

impl SuperStream {
    /// Reads a super stream, if its exchange exists.
    #[must_use]
    pub fn find(topology: &Topology, vhost: &str, name: &str) -> Option<Self> {
        topology.exchange(vhost, name)?;
        let order = |arguments: FieldTable| as_int(arguments.inner().get(PARTITION_ORDER)?);
        let mut bindings: Vec<_> = topology
            .bindings()
            .with_source(vhost, name)
            .filter(|binding| binding.to_queue)
            .collect();
        bindings.sort_by_cached_key(|binding| (order(binding.arguments()), binding.destination));
        let partitions = bindings
            .iter()
            .map(|binding| {
                (
                    binding.destination.to_owned(),
                    binding.routing_key.to_owned(),
                )
            })
            .collect();
        Some(Self {
            name: name.to_owned(),
            partitions,
        })
    }

    /// Returns whether the names are valid and distinct, and their number is within the limit.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let distinct: BTreeSet<_> = self
            .partitions
            .iter()
            .filter(|(stream, key)| is_valid_name(stream) && key.len() <= 255)
            .map(|(stream, _)| stream)
            .collect();
        is_valid_name(&self.name)
            && distinct.len() == self.partitions.len()
            && (1..=SUPER_STREAM_PARTITIONS_MAX).contains(&distinct.len())
    }

    /// Returns whether its exchange or one of its partitions exists.
    #[must_use]
    pub fn exists_partly(&self, topology: &Topology, vhost: &str) -> bool {
        topology.exchange(vhost, &self.name).is_some()
            || self
                .partitions
                .iter()
                .any(|(stream, _)| topology.queue(vhost, stream).is_some())
    }

    /// Returns the requests that create it. `arguments` are those of each partition.
    #[must_use]
    pub fn creation(&self, arguments: &FieldTable) -> Vec<ChannelRequest> {
        let exchange = ExchangeDeclaration {
            exchange: self.name.clone(),
            kind: "direct".to_owned(),
            passive: false,
            durable: true,
            auto_delete: false,
            internal: false,
            arguments: table([("x-super-stream", AMQPValue::Boolean(true))]),
        };
        let partitions = self
            .partitions
            .iter()
            .zip(0..)
            .flat_map(|((stream, key), order)| {
                let (source, destination, routing_key) =
                    (self.name.clone(), stream.clone(), key.clone());
                let binding = BindingRequest {
                    source,
                    destination,
                    routing_key,
                    arguments: table([(PARTITION_ORDER, AMQPValue::LongInt(order))]),
                };
                [
                    declare_stream(stream, arguments),
                    ChannelRequest::BindQueue(binding),
                ]
            });
        [ChannelRequest::DeclareExchange(exchange)]
            .into_iter()
            .chain(partitions)
            .collect()
    }

    /// Returns the requests that delete it.
    #[must_use]
    pub fn deletion(&self) -> Vec<ChannelRequest> {
        let exchange = ChannelRequest::DeleteExchange {
            exchange: self.name.clone(),
            if_unused: false,
        };
        [exchange]
            .into_iter()
            .chain(
                self.partitions
                    .iter()
                    .map(|(stream, _)| delete_stream(stream)),
            )
            .collect()
    }
}
