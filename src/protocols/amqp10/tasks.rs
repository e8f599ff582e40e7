//! The lookups in the topology that links and management requests need.

use std::sync::{Arc, Weak};

use leveret_amqp::value::table_to_bytes;
use leveret_base::text::percent_encode;
use leveret_base::{BrokerError, ConsumerId, ErrorCode, QueueId};
use leveret_core::{Broker, ClientHandle};
use leveret_runtime::BoxedTask;
use leveret_topology::{Permission, QueueRecord, Resource, Topology};

use crate::Amqp10Connection;
use crate::address::Address;
use crate::message::from_table;
use crate::types::Value;
use leveret_amqp::FieldTable;

/// A connection checks its publishers' queues at most this often, however often the topology changes.
const DELETION_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_millis(250);

/// A binding's source, whether its destination is a queue, its destination and its key.
pub type BindingEnds = (String, bool, String, String);

/// A lookup that a connection requests.
pub enum Amqp10Task {
    /// Finds a queue. No permission is needed, so the result must not reach the client by itself.
    FindQueue(String),
    /// Checks that the user may publish to an address, and that it exists.
    CheckTarget(Address),
    /// Finds the arguments of the bindings with these ends.
    FindBindings(BindingEnds),
    /// Waits until a consumer is no longer as active as is known, or its link drops the queue. No job waits for it.
    AwaitActivity(Weak<QueueId>, ConsumerId, Option<bool>),
    /// Waits until a queue is deleted. No job waits for it.
    AwaitDeletion(QueueId),
}

/// A queue, and the names of its leader and of its replicas.
pub struct FoundQueue {
    pub(crate) record: Arc<QueueRecord>,
    pub(crate) is_single_active: bool,
    leader: Option<String>,
    replicas: Vec<String>,
}

/// The result of an [`Amqp10Task`].
pub enum Amqp10Lookup {
    /// For `FindQueue`.
    Queue(Option<FoundQueue>),
    /// For `CheckTarget`, and for a `FindBindings` that has failed.
    Target(Result<(), BrokerError>),
    /// For `FindBindings`.
    Bindings(Vec<FieldTable>),
    /// For `AwaitActivity`.
    Activity(ConsumerId, bool),
    /// For `AwaitDeletion`.
    Deleted(QueueId),
}

impl FoundQueue {
    /// Returns the queue's description for a management response. Clients rely on these exact types.
    pub(crate) fn info(&self, messages: u32, consumers: u32) -> Value {
        let record = &self.record;
        let fields = [
            ("name", Value::string(&record.name)),
            ("vhost", Value::string(&*record.vhost)),
            ("durable", Value::WideBoolean(record.durable)),
            ("auto_delete", Value::WideBoolean(record.auto_delete)),
            ("exclusive", Value::WideBoolean(record.exclusive.is_some())),
            ("type", Value::string(record.kind.name())),
            ("arguments", from_table(&record.arguments, Value::String)),
            (
                "replicas",
                Value::Array(self.replicas.iter().map(Value::string).collect()),
            ),
            ("message_count", Value::ULong(messages.into())),
            ("consumer_count", Value::UInt(consumers)),
        ];
        Value::map(
            Value::String,
            fields.into_iter().chain(
                self.leader
                    .as_ref()
                    .map(|leader| ("leader", Value::string(leader))),
            ),
        )
    }
}

/// Returns the digest by which a binding's location names its arguments.
pub(crate) fn arguments_digest(arguments: &FieldTable) -> String {
    let bytes = table_to_bytes(arguments).unwrap_or_default();
    if arguments.inner().is_empty() {
        String::new()
    } else {
        format!("{:08x}{:x}", crc32fast::hash(&bytes), bytes.len())
    }
}

pub(crate) fn binding_info(
    (source, to_queue, destination, key): &BindingEnds,
    arguments: &FieldTable,
) -> Value {
    let (short, long) = if *to_queue {
        ("dstq", "destination_queue")
    } else {
        ("dste", "destination_exchange")
    };
    let [from, to, by] = [source, destination, key].map(|name| percent_encode(name));
    let location = format!(
        "/bindings/src={from};{short}={to};key={by};args={}",
        arguments_digest(arguments)
    );
    let texts = [
        ("source", source),
        (long, destination),
        ("binding_key", key),
        ("location", &location),
    ];
    Value::map(
        Value::String,
        texts
            .map(|(name, text)| (name, Value::string(text)))
            .into_iter()
            .chain([("arguments", from_table(arguments, Value::String))]),
    )
}

fn find_queue(broker: &Broker, vhost: &str, name: &str) -> Option<FoundQueue> {
    let record = broker
        .topology()
        .read(|topology| topology.shared_queue(vhost, name).cloned())?;
    let (leader, replicas) = broker.replica_nodes(&record);
    let is_single_active = broker.queue_config(&record).single_active;
    let name = |node| {
        broker
            .topology()
            .read(|topology| topology.members().node(node).map(|node| node.name.clone()))
    };
    Some(FoundQueue {
        is_single_active,
        record,
        leader: leader.and_then(name),
        replicas: replicas.into_iter().filter_map(name).collect(),
    })
}

pub(crate) fn start_task(
    _: &(),
    client: &mut ClientHandle<Amqp10Connection>,
    task: Amqp10Task,
) -> BoxedTask<Amqp10Lookup> {
    let (broker, user, vhost) = (
        Arc::clone(client.broker()),
        client.user().clone(),
        client.vhost().to_owned(),
    );
    let session = client.session_id();
    Box::pin(async move {
        match task {
            Amqp10Task::AwaitDeletion(queue) => {
                let topology = broker.topology();
                while let Some(version) = topology
                    .read(|topology| topology.queue_by_id(queue).map(|_| topology.version()))
                {
                    tokio::time::sleep(DELETION_CHECK_INTERVAL).await;
                    topology.changed_since(version).await;
                }
                Amqp10Lookup::Deleted(queue)
            }
            Amqp10Task::AwaitActivity(queue, consumer, known) => {
                let mut current = known;
                while current == known
                    && let Some(queue) = queue.upgrade()
                {
                    current = broker
                        .consumer_activity(*queue, consumer, session, known)
                        .await
                        .or(known);
                }
                Amqp10Lookup::Activity(consumer, current == Some(true))
            }
            Amqp10Task::FindQueue(name) => {
                let missing = || BrokerError::new(ErrorCode::NotFound, "no such queue");
                let check = |topology: &Topology| {
                    topology.queue(&vhost, &name).map(drop).ok_or_else(missing)
                };
                let exists = broker.authorized(&user, check).await;
                Amqp10Lookup::Queue(
                    exists
                        .ok()
                        .and_then(|()| find_queue(&broker, &vhost, &name)),
                )
            }
            Amqp10Task::CheckTarget(address) => {
                let check = |topology: &Topology| {
                    let (exchange, _) = address.route();
                    topology.access(&user).check_permission(
                        &vhost,
                        Resource::Exchange(exchange),
                        Permission::Write,
                    )?;
                    topology.check_publish(&vhost, exchange.as_bytes())?;
                    let missing = address
                        .queue()
                        .filter(|queue| topology.queue(&vhost, queue).is_none());
                    missing.map_or(Ok(()), |queue| {
                        Err(BrokerError::new(
                            ErrorCode::NotFound,
                            format!("no queue '{queue}' in vhost '{vhost}'"),
                        ))
                    })
                };
                Amqp10Lookup::Target(broker.authorized(&user, check).await)
            }
            Amqp10Task::FindBindings((source, to_queue, destination, key)) => {
                let find = |topology: &Topology| {
                    let all = topology.bindings().with_source(&vhost, &source);
                    let found = all.filter(|one| {
                        (one.to_queue, one.destination, one.routing_key)
                            == (to_queue, &destination, &key)
                    });
                    let found: Vec<_> = found.map(|one| one.arguments()).collect();
                    // As an error, the absence of bindings is reported only under the topology's lease.
                    let missing = || BrokerError::new(ErrorCode::NotFound, "no such binding");
                    Some(found)
                        .filter(|all| !all.is_empty())
                        .ok_or_else(missing)
                };
                match broker.authorized(&user, find).await {
                    Err(error) if error.code != ErrorCode::NotFound => {
                        Amqp10Lookup::Target(Err(error))
                    }
                    found => Amqp10Lookup::Bindings(found.unwrap_or_default()),
                }
            }
        }
    })
}
