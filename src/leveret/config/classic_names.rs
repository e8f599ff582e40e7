//! The `rabbitmq.conf` names of RabbitMQ's Erlang-term settings.

/// Settings that have a different name in `rabbitmq.conf`. The first matching prefix applies.
pub(super) const RENAMED: &[(&str, &str)] = &[
    ("rabbit.tcp_listeners", "listeners.tcp"),
    ("rabbit.ssl_listeners", "listeners.ssl"),
    ("rabbit.num_tcp_acceptors", "num_acceptors.tcp"),
    ("rabbit.num_ssl_acceptors", "num_acceptors.ssl"),
    (
        "rabbit.cluster_nodes",
        "cluster_formation.classic_config.nodes",
    ),
    (
        "rabbit.cluster_formation.peer_discovery_dns",
        "cluster_formation.dns",
    ),
    (
        "rabbit.cluster_formation.peer_discovery_k8s",
        "cluster_formation.k8s",
    ),
    ("rabbit.writer_gc_threshold", "socket_writer.gc_threshold"),
    ("rabbit.definitions.local_path", "definitions.local.path"),
    ("rabbit.definitions.url", "definitions.https.url"),
    ("rabbit.definitions.ssl_options", "definitions.tls"),
    ("rabbit.product_name", "product.name"),
    ("rabbit.product_version", "product.version"),
    ("rabbit.log_root", "log.dir"),
    ("rabbit.log.console.enabled", "log.console"),
    ("rabbit.log.syslog.enabled", "log.syslog"),
    ("rabbit.log.file.size", "log.file.rotation.size"),
    ("rabbit.log.file.count", "log.file.rotation.count"),
    ("rabbit.log.file.date", "log.file.rotation.date"),
    ("rabbit.log.file.file", "log.file"),
    ("rabbit.log.categories", "log"),
    ("rabbit.log_levels", "log"),
    (
        "rabbit.classic_queue_default_version",
        "classic_queue.default_version",
    ),
    ("rabbit", ""),
    (
        "rabbitmq_management.tcp_config.cowboy_opts",
        "management.tcp",
    ),
    ("rabbitmq_management.tcp_config", "management.tcp"),
    (
        "rabbitmq_management.ssl_config.cowboy_opts",
        "management.ssl",
    ),
    ("rabbitmq_management.ssl_config", "management.ssl"),
    (
        "rabbitmq_management.listener.cowboy_opts",
        "management.listener.server",
    ),
    (
        "rabbitmq_management.max_http_body_size",
        "management.http.max_body_size",
    ),
    (
        "rabbitmq_management.cors_allow_origins",
        "management.cors.allow_origins",
    ),
    (
        "rabbitmq_management.cors_max_age",
        "management.cors.max_age",
    ),
    (
        "rabbitmq_management.content_security_policy",
        "management.csp.policy",
    ),
    (
        "rabbitmq_management.strict_transport_security",
        "management.hsts.policy",
    ),
    (
        "rabbitmq_management.disable_management_stats",
        "management.disable_stats",
    ),
    ("rabbitmq_management", "management"),
    ("rabbitmq_management_agent", "management_agent"),
    (
        "rabbitmq_prometheus.tcp_config.cowboy_opts",
        "prometheus.tcp",
    ),
    ("rabbitmq_prometheus.tcp_config", "prometheus.tcp"),
    (
        "rabbitmq_prometheus.ssl_config.cowboy_opts",
        "prometheus.ssl",
    ),
    ("rabbitmq_prometheus.ssl_config.ssl_opts", "prometheus.ssl"),
    ("rabbitmq_prometheus.ssl_config", "prometheus.ssl"),
    ("rabbitmq_prometheus", "prometheus"),
    ("rabbitmq_web_dispatch", "http_dispatch"),
    (
        "rabbitmq_auth_backend_ldap.vhost_access_query",
        "auth_ldap.queries.vhost_access",
    ),
    (
        "rabbitmq_auth_backend_ldap.resource_access_query",
        "auth_ldap.queries.resource_access",
    ),
    (
        "rabbitmq_auth_backend_ldap.topic_access_query",
        "auth_ldap.queries.topic_access",
    ),
    (
        "rabbitmq_auth_backend_ldap.tag_queries",
        "auth_ldap.queries.tags",
    ),
    (
        "rabbitmq_auth_backend_ldap.pool_size",
        "auth_ldap.connection_pool_size",
    ),
    ("rabbitmq_auth_backend_oauth2.key_config", "auth_oauth2"),
    ("rabbitmq_auth_backend_ldap", "auth_ldap"),
    ("rabbitmq_auth_backend_http", "auth_http"),
    ("rabbitmq_auth_backend_oauth2", "auth_oauth2"),
    ("rabbitmq_auth_backend_cache", "auth_cache"),
    ("rabbitmq_mqtt.tcp_listeners", "mqtt.listeners.tcp"),
    ("rabbitmq_mqtt.ssl_listeners", "mqtt.listeners.ssl"),
    ("rabbitmq_web_mqtt.tcp_config", "web_mqtt.tcp"),
    ("rabbitmq_web_mqtt.ssl_config", "web_mqtt.ssl"),
    ("rabbitmq_web_amqp.tcp_config", "web_amqp.tcp"),
    ("rabbitmq_web_amqp.ssl_config", "web_amqp.ssl"),
    ("rabbitmq_web_amqp", "web_amqp"),
    ("rabbitmq_amqp1_0", "amqp1_0"),
    ("rabbitmq_stomp.tcp_listeners", "stomp.listeners.tcp"),
    ("rabbitmq_stomp.ssl_listeners", "stomp.listeners.ssl"),
    ("rabbitmq_web_stomp.tcp_config", "web_stomp.tcp"),
    ("rabbitmq_web_stomp.ssl_config", "web_stomp.ssl"),
    ("rabbitmq_stomp.default_user.login", "stomp.default_user"),
    ("rabbitmq_stomp.default_user.passcode", "stomp.default_pass"),
    ("rabbitmq_mqtt", "mqtt"),
    ("rabbitmq_stream.tcp_listeners", "stream.listeners.tcp"),
    ("rabbitmq_stream.ssl_listeners", "stream.listeners.ssl"),
    ("rabbitmq_stream", "stream"),
    ("rabbitmq_stomp", "stomp"),
    ("rabbitmq_web_mqtt", "web_mqtt"),
    ("rabbitmq_web_stomp", "web_stomp"),
    ("rabbitmq_trust_store", "trust_store"),
    ("rabbitmq_shovel", "shovel"),
    ("rabbitmq_federation", "federation"),
    ("amqp_client", "amqp_client"),
    ("amqp10_client", "amqp10_client"),
    ("ra", "raft"),
    (
        "kernel.inet_dist_use_interface",
        "distribution.listener.interface",
    ),
    ("kernel.net_ticktime", "net_ticktime"),
    (
        "kernel.inet_dist_listen_min",
        "distribution.listener.port_range.min",
    ),
    (
        "kernel.inet_dist_listen_max",
        "distribution.listener.port_range.max",
    ),
];

/// The TLS options in the OAuth 2 backend's `key_config`.
const KEY_CONFIG_TLS: [&str; 8] = [
    "cacertfile",
    "crl_cache",
    "crl_check",
    "depth",
    "fail_if_no_peer_cert",
    "hostname_verification",
    "peer_verification",
    "verify",
];

/// Returns the key for the dotted path of a setting.
pub(super) fn conf_key(path: &str) -> String {
    let found = RENAMED.iter().find_map(|(from, to)| {
        let rest = path.strip_prefix(from)?;
        (rest.is_empty() || rest.starts_with('.')).then(|| format!("{to}{rest}"))
    });
    let key = found.unwrap_or_else(|| path.to_owned());
    let key = key.trim_start_matches('.');
    match key.rsplit_once('.') {
        Some(("auth_oauth2", name)) if KEY_CONFIG_TLS.contains(&name) => {
            conf_key(&format!("auth_oauth2.https.{name}"))
        }
        Some((owner, "extra_scopes_source")) => format!("{owner}.additional_scopes_key"),
        Some((owner, name)) if owner.starts_with("default_limits.") => {
            format!("{owner}.{}", name.replace('-', "_"))
        }
        Some((owner, "crl_cache")) => format!("{owner}.crl_sources"),
        _ => key.to_owned(),
    }
}
