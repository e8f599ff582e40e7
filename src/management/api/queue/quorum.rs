//! Quorum queue replica status, as RabbitMQ's tools expect it. A queue's replicas are those of its broker set, which the controller
//! manages, so they are read-only here.

use serde_json::{Value, json};

use crate::api::web::error::ApiError;
use crate::api::{Context, HandlerResult};
use leveret_api_types::node::QuorumMember;
use leveret_topology::QueueRecord;

pub async fn status(context: &Context, vhost: &str, queue: &str) -> HandlerResult {
    let record = context.find_queue(vhost, queue)?;
    context.list_response(rows(context, &record))
}

pub async fn refuse_replica_change(_: &Context) -> HandlerResult {
    Err(ApiError::bad_request(
        "replicas cannot be changed for a single queue: a queue uses the replicas of its broker set, which the cluster manages",
    ))
}

/// Returns one row per member. Only the local replica's indexes are known, plus each follower's last index if this node is the leader.
fn rows(context: &Context, record: &QueueRecord) -> Vec<Value> {
    let cluster = &context.node().cluster;
    let names = context.api.node_names();
    let set = cluster
        .topology()
        .read(|topology| topology.members().set(record.set()).cloned());
    let Some(set) = set else {
        return Vec::new();
    };
    let group = cluster.set(set.id).and_then(|handle| handle.group());
    let group = group.as_ref();
    let metrics = group.map(|group| group.metrics()).unwrap_or_default();
    let matched = group.map(|group| group.replication()).unwrap_or_default();
    let unreachable = cluster.monitor().unreachable_nodes();
    let members = set.members.iter().map(|id| {
        let is_local = *id == cluster.node();
        let state = match metrics.leader == Some(*id) {
            _ if unreachable.contains_key(id) => "noproc",
            true => "leader",
            false => "follower",
        };
        let last = match is_local {
            true => metrics.last_log,
            false => matched
                .iter()
                .find(|(node, _)| *node == id)
                .and_then(|(_, last)| *last),
        };
        json!(QuorumMember {
            node: names.get(id).cloned(),
            state: state.to_owned(),
            membership: "voter".to_owned(),
            term: metrics.term,
            last_log: last,
            last_written: last,
            applied: metrics.applied.filter(|_| is_local),
            committed: metrics.committed.filter(|_| is_local),
            snapshot: metrics.snapshot.filter(|_| is_local),
            machine_version: 1,
        })
    });
    members.collect()
}
