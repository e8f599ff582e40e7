//! The event exchange `amq.rabbitmq.event`, with the routing keys and headers of RabbitMQ's plugin. An event has no body.
//!
//! The exchange exists only once an operator has asked for it, because its events describe every vhost. The node on which something
//! happens publishes the event, from one task and without a confirm. At most [`PENDING_MAX`] events wait for that task, and further ones
//! are dropped and logged. Events about connections are in `clients`, and those about definitions in `definitions`.

mod clients;
mod definitions;

use std::sync::{Arc, OnceLock};

use tokio::sync::mpsc;
use tokio::time::Instant;

use leveret_amqp::value::{long_string, type_name};
use leveret_amqp::{AMQPValue, FieldTable, PERSISTENT, Properties};
use leveret_base::{BrokerError, Clock, WallClock};
use leveret_topology::{
    DeclareExchange, EVENT_EXCHANGE, Principal, TopologyCommand, format_erlang_term,
};

use super::context::ClientContext;
use super::log_limit::LogLimit;
use super::node::Broker;
use super::queues::Caller;

const PENDING_MAX: usize = 10_000;

/// An event that is being built.
#[derive(Debug)]
pub struct BrokerEvent {
    pub(super) key: &'static str,
    pub(super) headers: FieldTable,
}

impl BrokerEvent {
    /// Creates an event with this routing key.
    #[must_use]
    pub fn new(key: &'static str) -> Self {
        Self {
            key,
            headers: FieldTable::default(),
        }
    }

    /// Adds a header.
    #[must_use]
    pub fn with(mut self, name: &str, value: AMQPValue) -> Self {
        self.headers.insert(name.into(), value);
        self
    }

    /// Adds a string header.
    #[must_use]
    pub fn text(self, name: &str, value: &str) -> Self {
        self.with(name, long_string(value))
    }

    fn flag(self, name: &str, value: bool) -> Self {
        self.with(name, AMQPValue::Boolean(value))
    }

    fn number(self, name: &str, value: impl TryInto<i64>) -> Self {
        self.with(
            name,
            AMQPValue::LongLongInt(value.try_into().unwrap_or(i64::MAX)),
        )
    }

    fn list(self, name: &str, items: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let items: Vec<_> = items
            .into_iter()
            .map(|item| long_string(item.as_ref()))
            .collect();
        self.with(name, AMQPValue::FieldArray(items.into()))
    }

    /// Adds a table as RabbitMQ does: as a list of Erlang tuples in text form.
    fn terms(self, name: &str, table: &FieldTable) -> Self {
        let term = |(key, value): (_, &AMQPValue)| {
            format!(
                "{{<<\"{key}\">>,{},{}}}",
                type_name(value),
                format_erlang_term(value)
            )
        };
        self.list(name, table.into_iter().map(term))
    }

    fn by(self, user: &Principal) -> Self {
        self.text(
            "user_who_performed_action",
            if user.is_operator() {
                "rmq-internal"
            } else {
                user.name()
            },
        )
    }
}

/// The vhost of the event exchange, and the events that wait to be published.
#[derive(Default)]
pub(super) struct PendingEvents {
    open: OnceLock<(String, mpsc::Sender<BrokerEvent>)>,
    drops_logged: LogLimit,
}

impl PendingEvents {
    /// Starts collecting events for the exchange in `vhost`.
    pub fn open(&self, vhost: String) -> mpsc::Receiver<BrokerEvent> {
        let (sender, events) = mpsc::channel(PENDING_MAX);
        self.open.get_or_init(|| (vhost, sender));
        events
    }
}

impl Broker {
    /// Returns the vhost in which the event exchange is, or would be.
    #[must_use]
    pub fn event_vhost(&self) -> Option<&str> {
        self.events.open.get().map(|(vhost, _)| vhost.as_str())
    }

    /// Returns whether the event exchange exists. Do not call this under the topology's lock.
    #[must_use]
    pub fn has_event_exchange(&self) -> bool {
        let exists = |vhost| {
            self.topology()
                .read(|topology| topology.exchange(vhost, EVENT_EXCHANGE).is_some())
        };
        self.event_vhost().is_some_and(exists)
    }

    /// Publishes an event if the event exchange exists. Do not call this under the topology's lock.
    pub fn emit(&self, event: impl FnOnce() -> BrokerEvent) {
        if self.has_event_exchange() {
            self.send_event(event());
        }
    }

    fn send_event(&self, event: BrokerEvent) {
        let Some((_, sender)) = self.events.open.get() else {
            return;
        };
        if let Err(mpsc::error::TrySendError::Full(_)) =
            sender.try_send(event.number("timestamp_in_ms", WallClock.now().0))
            && let Some(events) = self.events.drops_logged.count(Instant::now())
        {
            tracing::warn!(
                events,
                "dropped events, because the queues that are bound to {EVENT_EXCHANGE} do not keep up"
            );
        }
    }

    /// Creates or deletes the event exchange.
    ///
    /// # Errors
    /// Its vhost does not exist, or not every node has been upgraded.
    pub async fn set_event_exchange(self: &Arc<Self>, enabled: bool) -> Result<(), BrokerError> {
        let Some(vhost) = self
            .event_vhost()
            .filter(|_| enabled != self.has_event_exchange())
        else {
            return Ok(());
        };
        let caller = Caller::new(self, Principal::operator(), vhost);
        let (vhost, name) = (vhost.to_owned(), EVENT_EXCHANGE.to_owned());
        let command = if enabled {
            TopologyCommand::DeclareExchange(DeclareExchange {
                vhost,
                name,
                kind: "topic".to_owned(),
                durable: true,
                auto_delete: false,
                internal: true,
                arguments: FieldTable::default(),
                user: String::new(),
                node: self.cluster.pipe.node,
                incarnation: self.cluster.pipe.incarnation,
            })
        } else {
            TopologyCommand::DeleteExchange {
                vhost,
                name,
                if_unused: false,
            }
        };
        caller.change_topology(command).await.map(drop)
    }
}

impl Caller {
    /// Creates the event exchange when an administrator first uses it, so that monitoring tools need no further setup.
    pub(super) async fn create_event_exchange_on_use(
        &self,
        exchange: &str,
    ) -> Result<(), BrokerError> {
        let is_requested =
            exchange == EVENT_EXCHANGE && self.node.event_vhost() == Some(&*self.vhost);
        match is_requested
            && (self.user.is_operator()
                || self.user.tags().iter().any(|tag| tag == "administrator"))
        {
            true => self.node.set_event_exchange(true).await,
            false => Ok(()),
        }
    }
}

/// Starts collecting events for the exchange in `vhost`, and returns the task that publishes them. It runs until it is dropped.
pub fn publish_events(node: Arc<Broker>, vhost: String) -> leveret_runtime::BoxedTask {
    let mut context = ClientContext::new(Caller::new(&node, Principal::operator(), &vhost), None);
    let mut events = node.events.open(vhost);
    Box::pin(async move {
        let publish = async {
            while let Some(BrokerEvent { key, headers }) = events.recv().await {
                let (headers, timestamp) = (Some(headers), Some(WallClock.now().0 / 1000));
                let properties = Properties {
                    headers,
                    timestamp,
                    delivery_mode: Some(PERSISTENT),
                    ..Properties::default()
                };
                context.publish_internal(EVENT_EXCHANGE, key.as_bytes(), &properties.encode(), &[]);
                context.flush_commands();
                context.mailbox.take(&mut Vec::new());
                if let Some(outbox) = node.cluster.full_outbox(&context.mailbox) {
                    outbox.wait_for_room().await;
                }
            }
        };
        tokio::join!(publish, report_alarms(&node));
    })
}

async fn report_alarms(node: &Broker) {
    let (mut measurements, mut before) = (node.alarms.subscribe_to_resources(), node.alarms.own());
    while measurements.changed().await.is_ok() {
        let now = node.alarms.own();
        for (source, was, is) in std::mem::replace(&mut before, now).changes(now) {
            if was != is {
                let key = if is { "alarm.set" } else { "alarm.cleared" };
                node.emit(|| {
                    BrokerEvent::new(key)
                        .text("source", source)
                        .text("node", &node.options.name)
                });
            }
        }
    }
}
