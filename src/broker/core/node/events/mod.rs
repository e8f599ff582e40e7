//! The event exchange `amq.rabbitmq.event`, with the routing keys and headers of RabbitMQ's plugin. An event has no body.
//!
//! The exchange exists only once an operator has asked for it, because its events describe every vhost. The node on which something
//! happens publishes the event, from one task and without a confirm. At most [`PENDING_MAX`] events wait for that task, and further ones
//! are dropped and logged. Events about connections are in `clients`, and those about definitions in `definitions`.

pub(crate) mod definitions;
pub(crate) mod message_trace;

use std::net::{IpAddr, SocketAddr};
use std::sync::OnceLock;

use tokio::sync::mpsc;
use tokio::time::Instant;

use leveret_amqp::value::{long_string, type_name};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::{Clock, WallClock};
use leveret_topology::{EVENT_EXCHANGE, Principal, format_erlang_term};

use crate::node::Broker;
use crate::node::access::login::LoginError;
use leveret_runtime::LogLimit;

const PENDING_MAX: usize = 10_000;

/// An event that is being built.
#[derive(Debug)]
pub struct BrokerEvent {
    pub(crate) key: &'static str,
    pub(crate) headers: FieldTable,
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

    pub(crate) fn flag(self, name: &str, value: bool) -> Self {
        self.with(name, AMQPValue::Boolean(value))
    }

    pub(crate) fn number(self, name: &str, value: impl TryInto<i64>) -> Self {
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
    pub(crate) fn terms(self, name: &str, table: &FieldTable) -> Self {
        let term = |(key, value): (_, &AMQPValue)| {
            format!(
                "{{<<\"{key}\">>,{},{}}}",
                type_name(value),
                format_erlang_term(value)
            )
        };
        self.list(name, table.into_iter().map(term))
    }

    pub(crate) fn by(self, user: &Principal) -> Self {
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
pub(crate) struct PendingEvents {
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
}

/// Formats an address as an Erlang tuple.
pub(crate) fn host(address: SocketAddr) -> String {
    let parts: Vec<String> = match address.ip().to_canonical() {
        IpAddr::V4(ip) => ip.octets().iter().map(ToString::to_string).collect(),
        IpAddr::V6(ip) => ip.segments().iter().map(ToString::to_string).collect(),
    };
    format!("{{{}}}", parts.join(","))
}

impl Broker {
    pub(super) fn emit_login(
        &self,
        user: &str,
        mechanism: &str,
        (peer, tls): (SocketAddr, bool),
        error: Option<LoginError>,
    ) {
        self.emit(|| {
            let event = match error {
                None => BrokerEvent::new("user.authentication.success"),
                Some(error) => BrokerEvent::new("user.authentication.failure")
                    .text("error", &format!("user '{user}' - {error}")),
            };
            let event = event
                .text("name", user)
                .text("auth_mechanism", mechanism)
                .text("connection_type", "network");
            event
                .text("peer_host", &host(peer))
                .number("peer_port", peer.port())
                .flag("ssl", tls)
        });
    }
}
