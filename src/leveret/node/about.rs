//! Static information about a node, which the CLI can query even before the node serves.

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::config::{Config, Loaded, Threshold, in_force};
use leveret_management::control::ProcessInfo;

/// Builds the node's description from its configuration. It contains no secrets.
#[must_use]
pub fn about(loaded: &Loaded) -> ProcessInfo {
    let config = &loaded.config;
    let addresses = |all: &[SocketAddr]| all.iter().map(ToString::to_string).collect::<Value>();
    let watermark = match config.memory_high_watermark {
        Threshold::Relative(part) => json!({"relative": part}),
        Threshold::Absolute(bytes) => json!({"absolute": bytes}),
    };
    let environment = json!({
        "auth_mechanisms": config.auth_mechanisms,
        "channel_max": config.session.channel_max,
        "cluster_name": config.cluster_name.as_ref().unwrap_or(&config.node_name),
        "consumer_timeout": config.queue_defaults.consumer_timeout.0,
        "data_dir": config.data_dir,
        "default_queue_type": config.default_queue_type,
        "default_user": config.default_user,
        "default_user_tags": config.default_user_tags,
        "default_vhost": config.default_vhost,
        "frame_max": config.session.frame_max,
        "handshake_timeout": config.session.handshake_timeout.0,
        "heartbeat": config.session.heartbeat_s,
        "loopback_users": config.loopback_users,
        "max_message_size": config.session.max_message_size,
        "tcp_listeners": addresses(&config.listeners),
        "vm_memory_high_watermark": watermark,
    });
    let variables = std::env::vars().filter(|(name, _)| name.starts_with("RABBITMQ_"));
    let shown = variables.map(|(name, value)| {
        let hidden = in_force::is_secret(&name);
        (
            name,
            Value::from(if hidden { "(hidden)" } else { value.as_str() }),
        )
    });
    ProcessInfo {
        node: config.node_name.clone(),
        data_dir: config.data_dir.clone(),
        config_files: loaded.files.clone(),
        log_files: log_files(config),
        version: config.advertised("version"),
        product: config.advertised("product"),
        memory_high_watermark: watermark.clone(),
        environment,
        variables: Value::Object(shown.collect()),
        configuration: loaded.in_force.rows(),
    }
}

/// Returns the log destinations as RabbitMQ's CLI prints them.
fn log_files(config: &Config) -> Vec<String> {
    let console = config.log_console.then(|| "<stdout>".to_owned());
    let file = config.log_file.as_ref();
    let file = file.map(|file| file.path.display().to_string());
    console.into_iter().chain(file).collect()
}
