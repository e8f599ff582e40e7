//! The management API of a simulated node, which has no listener. Compiled only with the feature `sim`.

use std::path::PathBuf;
use std::sync::Arc;

use leveret_core::Broker;
use leveret_core::alarm::AlarmLimits;
use leveret_http::ClusterServices;
use leveret_shovel::Shovels;

use crate::api::{Api, cluster_services};
use crate::host::{ProcessHandle, ProcessInfo};
use crate::{ApiOptions, NodeDescription};

/// Creates the services that a simulated node's SQS front end needs, with default options.
#[must_use]
pub fn simulated_services(node: &Arc<Broker>) -> Box<dyn ClusterServices> {
    let names = NodeDescription {
        node: node.cluster.node_name().to_owned(),
        cluster_id: String::new(),
        version: String::new(),
        product: String::new(),
        default_queue_type: String::new(),
        cluster_tags: Vec::new(),
        node_tags: Vec::new(),
    };
    let api = Api::new(
        (Arc::clone(node), Arc::default()),
        names,
        AlarmLimits::new(u64::MAX, 0, PathBuf::new()),
        Vec::new(),
        ApiOptions::default(),
        (
            Shovels::new(Arc::clone(node), false, Default::default()),
            leveret_mqtt::MqttServer::new(Arc::clone(node), Default::default()),
        ),
        ProcessHandle::new(ProcessInfo::default(), Arc::default()).0,
    );
    cluster_services(&api)
}
