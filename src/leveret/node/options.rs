//! Builds the options of the node's parts from its configuration.

use std::sync::Arc;

use leveret_base::Millis;
use leveret_log::OsDisk;
use leveret_management::NodeDescription;
use leveret_pubsub::push::PushOptions;
use leveret_trace::TraceOptions;

use crate::config::Config;

/// Collects the node's names, version and tags.
pub fn names(config: &Config, cluster_id: String) -> NodeDescription {
    NodeDescription {
        node: config.node_name.clone(),
        cluster_id,
        version: config.advertised("version"),
        product: config.advertised("product"),
        default_queue_type: config.default_queue_type.clone(),
        cluster_tags: config.tags[0].clone(),
        node_tags: config.tags[1].clone(),
    }
}

/// Builds the options for push delivery from topics.
pub fn push_options(config: &Config) -> PushOptions {
    PushOptions {
        guard: config.push.clone(),
        authorities: config.push_authorities.clone(),
        mail: config.mail.clone(),
        sms: config.sms.clone(),
        region: config.queues_http.region.clone(),
    }
}

/// Builds the options for message traces.
pub fn trace_options(config: &Config) -> TraceOptions {
    TraceOptions {
        dir: config.data_dir.join("trace"),
        disk: Arc::new(OsDisk),
        bytes_max: config.trace_bytes_max,
        age_max: Millis(config.trace_age_max_ms),
        collector: config.otlp.clone(),
        node: config.node_name.clone(),
    }
}
