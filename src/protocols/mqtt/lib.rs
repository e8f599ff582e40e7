//! The MQTT front end: versions 3.1, 3.1.1 and 5.0 over TCP and WebSocket, with RabbitMQ's mapping to a topic exchange.
//!
//! A session is up to two queues, and a subscription is a binding. Session ownership, wills, retained messages and QoS 2 state are in
//! shards in the broker sets (`store`), so they survive the loss of a node. `codec` and `session` do no I/O, and `tasks` has a
//! connection's operations on that state.

mod codec;
mod flows;
mod message;
mod operator;
mod session;
mod store;
mod subscription;
mod subscriptions;
mod tasks;
mod topic;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use leveret_amqp::value::as_text;
use leveret_base::{Millis, QueueId, SessionId};
use leveret_core::Broker;
use leveret_core::mqtt::{MqttTotals, RetainedLimits};
use leveret_net::tls::NameFrom;
use leveret_transport::{
    AcceptedUpgrade, ConnectionHandler, IncomingConnection, WebSocketOptions, run_session,
    websocket_handler,
};

pub use codec::{ClientPacket, MqttVersion, decode_packet};
pub use operator::{RetainedView, SessionView, SubscriptionView};
pub use session::{MqttPeer, MqttSession};
pub use tasks::RetainOutcome;
pub use topic::TopicMapping;

const SUBPROTOCOLS: (&[&str], bool) = (&["mqtt", "mqttv3.1"], true);

/// The `mqtt.*` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MqttSettings {
    /// `allow_anonymous`
    pub allows_anonymous: bool,
    /// `ssl_cert_login`
    pub certificate_login: bool,
    /// `ssl_cert_client_id_from`
    pub client_id_from: Option<NameFrom>,
    /// `vhost`
    pub vhost: String,
    /// `ignore_colons_in_username`
    pub ignores_colons: bool,
    /// `exchange`
    pub exchange: Bytes,
    /// The mapping of topics to routing keys.
    pub mapping: TopicMapping,
    /// `max_session_expiry_interval_seconds`. The highest value is for ever.
    pub session_expiry_max_s: u32,
    /// `prefetch`, at least 1.
    pub prefetch: u16,
    /// `durable_queue_type = quorum`
    pub uses_quorum_queues: bool,
    /// `disconnect_on_unauthorized`
    pub disconnects_unauthorized: bool,
    /// `max_packet_size_unauthenticated` and `max_packet_size_authenticated`.
    pub packet_bytes_max: [usize; 2],
    /// `topic_alias_maximum`
    pub topic_aliases_max: u16,
    /// `mailbox_soft_limit`
    pub qos0_backlog_max: u32,
    /// Whether messages are retained at all.
    pub retains: bool,
    /// `retained_message_store.max_messages` and `.max_size_bytes`.
    pub retained_limits: RetainedLimits,
    /// `message_interceptors.incoming.set_client_id_annotation.enabled`
    pub adds_client_id: bool,
    /// `login_timeout`
    pub login_timeout: Duration,
}

impl Default for MqttSettings {
    fn default() -> Self {
        Self {
            allows_anonymous: true,
            certificate_login: false,
            client_id_from: None,
            vhost: "/".to_owned(),
            ignores_colons: false,
            exchange: Bytes::from_static(b"amq.topic"),
            mapping: TopicMapping::default(),
            session_expiry_max_s: 86_400,
            prefetch: 10,
            uses_quorum_queues: false,
            disconnects_unauthorized: true,
            packet_bytes_max: [65_536, 16 * 1024 * 1024],
            topic_aliases_max: 16,
            qos0_backlog_max: 200,
            retains: true,
            retained_limits: RetainedLimits {
                messages: 2_000_000,
                bytes: 4 << 30,
            },
            adds_client_id: false,
            login_timeout: Duration::from_secs(10),
        }
    }
}

impl MqttSettings {
    fn exchange_name(&self) -> String {
        String::from_utf8_lossy(&self.exchange).into_owned()
    }
}

/// Converts a Session Expiry Interval. `None` is for ever.
fn session_expiry(seconds: u32) -> Option<Millis> {
    (seconds != u32::MAX).then(|| Millis(u64::from(seconds) * 1000))
}

/// The state that the MQTT connections of a node share.
pub struct MqttServer {
    broker: Arc<Broker>,
    settings: Arc<MqttSettings>,
    /// The connections that have a session, or want one.
    owners: Mutex<BTreeMap<SessionId, store::LocalOwner>>,
    /// The last known size of each shard, for a node without its replica.
    last_totals: Mutex<BTreeMap<QueueId, MqttTotals>>,
}

impl MqttServer {
    /// Creates the front end of a broker. Spawn [`Self::maintain_sessions`] too.
    #[must_use]
    pub fn new(broker: Arc<Broker>, settings: MqttSettings) -> Arc<Self> {
        Arc::new(Self {
            broker,
            settings: Arc::new(settings),
            owners: Mutex::default(),
            last_totals: Mutex::default(),
        })
    }

    /// Returns the function that serves a listener's connections, over WebSocket if it has such options.
    #[must_use]
    pub fn handler(self: &Arc<Self>, websocket: Option<&WebSocketOptions>) -> ConnectionHandler {
        let (server, login_timeout) = (Arc::clone(self), self.settings.login_timeout);
        let serve = move |incoming: IncomingConnection, mut upgrade: Option<AcceptedUpgrade>| {
            upgrade
                .iter_mut()
                .for_each(|upgrade| upgrade.decoder.binary_only = true);
            let session = MqttSession::new(
                Arc::clone(&server.settings),
                server.peer(&incoming, upgrade.is_some()),
            );
            run_session(
                incoming,
                (session, upgrade),
                login_timeout,
                (Arc::clone(&server), tasks::start_task),
                tasks::give_up_session,
            )
        };
        websocket_handler(websocket, SUBPROTOCOLS, login_timeout, serve)
    }

    fn peer(&self, incoming: &IncomingConnection, is_web: bool) -> MqttPeer {
        let mapped_vhost = |parameter: &str, name: &str| {
            self.broker.topology().read(|topology| {
                let vhosts = topology.parameter_table().global(parameter)?;
                as_text(vhosts.as_field_table()?.inner().get(name)?).map(str::to_owned)
            })
        };
        let name = incoming.certificate_name(None);
        MqttPeer {
            is_web,
            has_certificate: name.is_some(),
            required_client_id: self
                .settings
                .client_id_from
                .and_then(|from| incoming.certificate_name(Some(from))),
            certificate_vhost: name.and_then(|name| mapped_vhost("mqtt_default_vhosts", &name)),
            port_vhost: mapped_vhost(
                "mqtt_port_to_vhost_mapping",
                &incoming.endpoints.local.port().to_string(),
            ),
        }
    }
}
