//! The plugins and runtime versions that a node reports. The configuration, the command line and the management API share these lists.

/// The Erlang/OTP version that a node reports, for tools that require one.
pub const ERLANG_VERSION: &str = "27.0";
/// The description of the runtime that a node reports.
pub const ERLANG_FULL_VERSION: &str = "none: Leveret is written in Rust";

/// A listener that starts only if its plugin is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PluginListener {
    /// The management API and the web UI.
    Management,
    /// The metrics endpoint.
    Prometheus,
    /// MQTT over TCP.
    Mqtt,
    /// STOMP over TCP.
    Stomp,
    /// MQTT over WebSocket.
    WebMqtt,
    /// STOMP over WebSocket.
    WebStomp,
    /// AMQP 1.0 over WebSocket.
    WebAmqp,
    /// The stream protocol.
    Stream,
}

impl PluginListener {
    /// Every listener.
    pub const ALL: [Self; 8] = [
        Self::Management,
        Self::Prometheus,
        Self::Mqtt,
        Self::Stomp,
        Self::WebMqtt,
        Self::WebStomp,
        Self::WebAmqp,
        Self::Stream,
    ];

    /// Returns the plugin's name, the protocol's name for people, and the listener's names without and with TLS.
    const fn names(self) -> [&'static str; 4] {
        match self {
            Self::Management => ["rabbitmq_management", "HTTP API", "http", "https"],
            Self::Prometheus => [
                "rabbitmq_prometheus",
                "Prometheus",
                "http/prometheus",
                "https/prometheus",
            ],
            Self::WebAmqp => [
                "rabbitmq_web_amqp",
                "Web AMQP",
                "http/web-amqp",
                "https/web-amqp",
            ],
            Self::Stream => ["rabbitmq_stream", "stream", "stream", "stream/ssl"],
            Self::Mqtt => ["rabbitmq_mqtt", "MQTT", "mqtt", "mqtt/ssl"],
            Self::Stomp => ["rabbitmq_stomp", "STOMP", "stomp", "stomp/ssl"],
            Self::WebMqtt => [
                "rabbitmq_web_mqtt",
                "Web MQTT",
                "http/web-mqtt",
                "https/web-mqtt",
            ],
            Self::WebStomp => [
                "rabbitmq_web_stomp",
                "Web STOMP",
                "http/web-stomp",
                "https/web-stomp",
            ],
        }
    }

    /// Returns the name of the plugin that provides the listener in RabbitMQ.
    #[must_use]
    pub const fn plugin(self) -> &'static str {
        self.names()[0]
    }

    /// Returns the protocol's name for people. The protocol of a connection begins with it.
    #[must_use]
    pub const fn title(self) -> &'static str {
        self.names()[1]
    }

    /// Returns the listener's names in the management API, without and with TLS.
    #[must_use]
    pub const fn listener_names(self) -> [&'static str; 2] {
        [self.names()[2], self.names()[3]]
    }

    /// Whether the listener is open unless a list of plugins omits it. The others can be enabled and disabled while the node runs.
    #[must_use]
    pub const fn is_default(self) -> bool {
        matches!(self, Self::Management | Self::Prometheus)
    }

    /// Whether it is a WebSocket listener.
    #[must_use]
    pub const fn provides_websocket(self) -> bool {
        matches!(self, Self::WebMqtt | Self::WebStomp | Self::WebAmqp)
    }

    /// Whether enabling this listener's plugin also enables `other`.
    #[must_use]
    pub fn implies(self, other: Self) -> bool {
        self == other
            || matches!(
                (self, other),
                (Self::WebMqtt, Self::Mqtt) | (Self::WebStomp, Self::Stomp)
            )
    }
}

/// The plugin that provides `amq.rabbitmq.event`. Enabling it explicitly creates that exchange.
pub const EVENT_PLUGIN: &str = "rabbitmq_event_exchange";

/// The plugin of the trust store. If it is listed, TLS clients must present a certificate.
pub const TRUST_STORE_PLUGIN: &str = "rabbitmq_trust_store";

/// The plugin that implies both the stream listener and the HTTP API.
pub const STREAM_MANAGEMENT_PLUGIN: &str = "rabbitmq_stream_management";

/// The plugins whose features are built in, each with the listener that it needs. A plugin without a listener is always enabled.
pub const BUILT_IN_PLUGINS: [(&str, Option<PluginListener>); 39] = [
    ("oauth2_client", None),
    ("rabbitmq_amqp1_0", None),
    ("rabbitmq_auth_backend_cache", None),
    ("rabbitmq_auth_backend_http", None),
    ("rabbitmq_auth_backend_internal_loopback", None),
    ("rabbitmq_auth_backend_ldap", None),
    ("rabbitmq_auth_backend_oauth2", None),
    ("rabbitmq_auth_mechanism_ssl", None),
    ("rabbitmq_consistent_hash_exchange", None),
    ("rabbitmq_delayed_message_exchange", None),
    (EVENT_PLUGIN, None),
    ("rabbitmq_exchange_federation", None),
    ("rabbitmq_federation", None),
    ("rabbitmq_federation_common", None),
    (
        "rabbitmq_federation_management",
        Some(PluginListener::Management),
    ),
    (
        "rabbitmq_federation_prometheus",
        Some(PluginListener::Prometheus),
    ),
    ("rabbitmq_jms_topic_exchange", None),
    ("rabbitmq_management", Some(PluginListener::Management)),
    ("rabbitmq_management_agent", None),
    ("rabbitmq_message_deduplication", None),
    ("rabbitmq_mqtt", Some(PluginListener::Mqtt)),
    ("rabbitmq_peer_discovery_common", None),
    ("rabbitmq_peer_discovery_dns", None),
    ("rabbitmq_peer_discovery_k8s", None),
    ("rabbitmq_prometheus", Some(PluginListener::Prometheus)),
    ("rabbitmq_queue_federation", None),
    ("rabbitmq_random_exchange", None),
    ("rabbitmq_recent_history_exchange", None),
    ("rabbitmq_shovel", None),
    (
        "rabbitmq_shovel_management",
        Some(PluginListener::Management),
    ),
    (
        "rabbitmq_shovel_prometheus",
        Some(PluginListener::Prometheus),
    ),
    ("rabbitmq_stomp", Some(PluginListener::Stomp)),
    ("rabbitmq_stream", Some(PluginListener::Stream)),
    (STREAM_MANAGEMENT_PLUGIN, Some(PluginListener::Stream)),
    (TRUST_STORE_PLUGIN, None),
    ("rabbitmq_web_amqp", Some(PluginListener::WebAmqp)),
    ("rabbitmq_web_dispatch", None),
    ("rabbitmq_web_mqtt", Some(PluginListener::WebMqtt)),
    ("rabbitmq_web_stomp", Some(PluginListener::WebStomp)),
];

/// Unsupported plugins that implicitly enable a listener's plugin in RabbitMQ. Listing one of them starts that listener.
pub const DEPENDENT_PLUGINS: [(&str, PluginListener); 2] = [
    ("rabbitmq_top", PluginListener::Management),
    ("rabbitmq_tracing", PluginListener::Management),
];

/// Unsupported plugins that images often enable without using them. `rabbitmq-plugins enable` warns about them instead of failing.
pub const TOLERATED_PLUGINS: [&str; 4] = [
    "rabbitmq_peer_discovery_aws",
    "rabbitmq_peer_discovery_consul",
    "rabbitmq_peer_discovery_etcd",
    "rabbitmq_sharding",
];
