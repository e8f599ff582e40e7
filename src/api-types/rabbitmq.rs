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
}

/// The plugin that provides `amq.rabbitmq.event`. Enabling it explicitly creates that exchange.
pub const EVENT_PLUGIN: &str = "rabbitmq_event_exchange";

/// The plugins whose features are built in, each with the listener that it needs. A plugin without a listener is always enabled.
pub const BUILT_IN_PLUGINS: [(&str, Option<PluginListener>); 28] = [
    ("oauth2_client", None),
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
    ("rabbitmq_management", Some(PluginListener::Management)),
    ("rabbitmq_management_agent", None),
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
    ("rabbitmq_web_dispatch", None),
];

/// Unsupported plugins that implicitly enable a listener's plugin in RabbitMQ. Listing one of them starts that listener.
pub const DEPENDENT_PLUGINS: [(&str, PluginListener); 3] = [
    ("rabbitmq_stream_management", PluginListener::Management),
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
