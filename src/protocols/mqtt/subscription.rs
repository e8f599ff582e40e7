//! A subscription, and the binding that stores it.

use bytes::{BufMut, Bytes};

use leveret_amqp::value::{as_int, as_text, long_string, table};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_topology::{MqttSessionKey, Topology, mqtt_queue_names, mqtt_shared_queue_name};

use crate::MqttSettings;
use crate::codec::{MqttVersion, SubscriptionOptions};
use crate::topic::{KEY_BYTES_MAX, SHARE_PREFIX, TopicMapping, is_valid_filter};

const OPTIONS: &str = "x-mqtt-subscription-opts";
/// Holds a filter that its binding key does not lead back to.
const FILTER: &str = "x-mqtt-filter";

/// One of the queues that a session consumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionQueue {
    /// Its own queue for QoS 0 (index 0), or for QoS 1 and 2 (index 1).
    Own(usize),
    /// The queue of the shared subscription with this name.
    Shared(Box<str>),
}

impl SessionQueue {
    pub fn name(&self, client_id: &str) -> String {
        match self {
            Self::Own(index) => std::mem::take(&mut mqtt_queue_names(client_id)[*index]),
            Self::Shared(name) => mqtt_shared_queue_name(&name[SHARE_PREFIX.len()..]),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct MqttSubscription {
    /// The filter as the client wrote it, with any `$share/GROUP/`.
    pub name: Box<str>,
    pub options: SubscriptionOptions,
    /// Its place among the subscriptions that this connection has made, or 0.
    pub number: u64,
    /// The arguments of a binding that was found on a reconnect.
    pub stored_arguments: Option<Box<FieldTable>>,
}

impl MqttSubscription {
    /// Returns `None` if the filter is invalid, or too long for a binding key.
    pub fn new(
        name: &str,
        mut options: SubscriptionOptions,
        mapping: TopicMapping,
    ) -> Option<Self> {
        if let Some(shared) = name.strip_prefix(SHARE_PREFIX) {
            shared
                .split_once('/')
                .filter(|(group, _)| !group.is_empty() && !group.contains(['+', '#']))?;
            // A member's unfinished deliveries go to the other members, which QoS 2 does not allow.
            options.qos = options.qos.min(1);
        }
        let subscription = Self {
            name: name.into(),
            options,
            number: 0,
            stored_arguments: None,
        };
        (is_valid_filter(subscription.filter())
            && mapping.key(subscription.filter()).len() <= KEY_BYTES_MAX)
            .then_some(subscription)
    }

    pub fn is_shared(&self) -> bool {
        self.name.starts_with(SHARE_PREFIX)
    }

    /// Returns the filter without `$share/GROUP/`.
    pub fn filter(&self) -> &str {
        self.name
            .strip_prefix(SHARE_PREFIX)
            .and_then(|shared| shared.split_once('/'))
            .map_or(&self.name, |(_, filter)| filter)
    }

    pub fn queue(&self) -> SessionQueue {
        if self.is_shared() {
            SessionQueue::Shared(self.name.clone())
        } else {
            SessionQueue::Own(self.options.qos.min(1).into())
        }
    }

    /// Returns the arguments of its binding. They are RabbitMQ's, which has none before MQTT 5.0.
    pub fn arguments(&self, version: MqttVersion, mapping: TopicMapping) -> FieldTable {
        if let Some(stored) = &self.stored_arguments {
            return (**stored).clone();
        }
        let (key, options) = (mapping.key(self.filter()), self.options);
        let mut arguments = Vec::from_iter(
            (mapping.filter(&key) != self.filter()).then(|| (FILTER, long_string(self.filter()))),
        );
        if version == MqttVersion::V5 || options.qos == 2 || options.no_local {
            let named = [
                ("qos", AMQPValue::ShortShortUInt(options.qos)),
                (
                    "retain-handling",
                    AMQPValue::ShortShortUInt(options.retain_handling),
                ),
                ("no-local", AMQPValue::Boolean(options.no_local)),
                (
                    "retain-as-published",
                    AMQPValue::Boolean(options.retain_as_published),
                ),
            ];
            let id = options.id.map(|id| ("id", AMQPValue::LongUInt(id)));
            let options = table(named.into_iter().chain(id));
            arguments.extend([
                ("x-binding-key", long_string(&key)),
                (OPTIONS, AMQPValue::FieldTable(options)),
            ]);
        }
        table(arguments.into_iter().filter(|_| !self.is_shared()))
    }

    /// Returns the stored subscriptions of a session, the shared ones first.
    pub fn all_of(topology: &Topology, key: &MqttSessionKey, settings: &MqttSettings) -> Vec<Self> {
        let ((vhost, client_id), exchange) = (key, settings.exchange_name());
        let shared = topology.mqtt().shared_subscriptions(key);
        let mut all: Vec<_> = shared
            .filter_map(|(_, bytes)| Self::decode(bytes))
            .collect();
        for (index, name) in mqtt_queue_names(client_id).iter().enumerate() {
            if let Some(queue) = topology.queue(vhost, name) {
                let bindings = topology.bindings().between(vhost, &exchange, queue.id);
                all.extend(bindings.map(|(key, arguments)| {
                    Self::from_binding(index, key, &arguments, settings.mapping)
                }));
            }
        }
        all
    }

    /// Reads a binding of the session's own queue number `queue`.
    pub fn from_binding(
        queue: usize,
        key: &str,
        arguments: &FieldTable,
        mapping: TopicMapping,
    ) -> Self {
        let options = arguments.inner().get(OPTIONS);
        let options = options.and_then(|options| Some(options.as_field_table()?.inner()));
        let number = |name: &str| options.and_then(|options| as_int(options.get(name)?));
        let flag = |name: &str| {
            options.and_then(|options| options.get(name)) == Some(&AMQPValue::Boolean(true))
        };
        let options = SubscriptionOptions {
            qos: if queue == 0 {
                0
            } else {
                1 + u8::from(number("qos") == Some(2))
            },
            no_local: flag("no-local"),
            retain_as_published: flag("retain-as-published"),
            retain_handling: number("retain-handling").unwrap_or(0).clamp(0, 2) as u8,
            id: number("id")
                .and_then(|id| u32::try_from(id).ok())
                .filter(|id| (1..1 << 28).contains(id)),
        };
        let name = arguments
            .inner()
            .get(FILTER)
            .and_then(as_text)
            .map_or_else(|| mapping.filter(key), str::to_owned);
        Self {
            name: name.into(),
            options,
            number: 0,
            stored_arguments: Some(Box::new(arguments.clone())),
        }
    }

    /// Encodes a shared subscription for the topology: the options byte, the identifier or 0, and the name.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![self.options.to_byte()];
        out.put_u32(self.options.id.unwrap_or(0));
        out.put_slice(self.name.as_bytes());
        out.into()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[options, ref id @ ..], name) = bytes.split_first_chunk::<5>()?;
        let options = SubscriptionOptions::from_byte(
            options,
            Some(u32::from_be_bytes(*id)).filter(|id| *id != 0),
        );
        Some(Self {
            name: std::str::from_utf8(name).ok()?.into(),
            options,
            number: 0,
            stored_arguments: None,
        })
    }
}
