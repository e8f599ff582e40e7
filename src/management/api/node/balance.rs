//! `GET /api/leveret/balance`, and the placement of a queue in its details.
//!
//! The report comes from the controller's last summary and the local topology, so it does not wait for another node.

use serde_json::json;

use crate::api::queue::queue_stats::{self, QueueLocation};
use crate::api::{ApiResponse, Context, HandlerResult};
use leveret_api_types::balance::{
    BalanceReport, Decision, NodeLoad, Partition, PinnedQueue, SetBalance, SetLoad,
};
use leveret_api_types::rows::{QueueDetails, QueueMove};
use leveret_control::{Cluster, SetState, part_state_name};
use leveret_topology::{FailoverMode, QueueRecord};

pub async fn get_report(context: &Context) -> HandlerResult {
    let cluster = &context.node().cluster;
    let ((mode, waiting), load) = (
        cluster.reports().balance_status(),
        cluster.load().summary().unwrap_or_default(),
    );
    let (nodes, pinned) = cluster.topology().read(|topology| {
        let measured = load.nodes.iter().filter(|(_, one)| one.is_measured());
        let nodes = measured.filter_map(|(id, resources)| {
            Some(NodeLoad {
                name: topology.members().node(*id)?.name.clone(),
                cpu: resources.cpu,
                disk_used: resources.disk_used,
                disk_headroom: resources.disk_free,
            })
        });
        let pinned = topology
            .scheduling()
            .pinned()
            .filter_map(|id| topology.queue_by_id(id));
        let pinned = pinned.map(|queue| PinnedQueue {
            vhost: queue.vhost.to_string(),
            name: queue.name.clone(),
            sets: queue.active_sets().map(|set| set.0).collect(),
        });
        (nodes.collect(), pinned.collect())
    });
    let decisions = cluster
        .load()
        .decisions()
        .into_iter()
        .map(|decision| Decision {
            time: decision.at.0,
            text: decision.text,
        });
    Ok(ApiResponse::Json(json!(BalanceReport {
        mode,
        waiting,
        sets: set_rows(cluster),
        nodes,
        pinned,
        decisions: decisions.collect(),
    })))
}

/// Returns the state and the load of every broker set.
pub fn set_rows(cluster: &Cluster) -> Vec<SetBalance> {
    let rows = cluster
        .reports()
        .set_conditions()
        .into_iter()
        .map(|one| SetBalance {
            id: one.set.0,
            state: one.state.name().to_owned(),
            disk_used: one.disk_used,
            load: one.load.map(|load| SetLoad {
                utilisation: load.utilisation,
                rate: load.rate,
                commit_micros: load.commit_micros,
                message_bytes: load.live_bytes,
            }),
        });
    rows.collect()
}

/// Returns a failover mode as it is written in a policy.
pub const fn failover_name(mode: FailoverMode) -> &'static str {
    match mode {
        FailoverMode::Ordered => "ordered",
        FailoverMode::Available => "available",
        FailoverMode::Wait => "wait",
    }
}

/// Returns a queue's partitions with their messages. A queue that is local to one node has none.
pub async fn partitions(context: &Context, record: &QueueRecord) -> Vec<Partition> {
    if record.is_local() {
        return Vec::new();
    }
    let locations = record.sets().map(|set| QueueLocation {
        sets: vec![set],
        ..QueueLocation::from_record(record)
    });
    let summaries = queue_stats::collect(context, &locations.collect::<Vec<_>>()).await;
    let cluster = &context.node().cluster;
    let conditions = cluster.reports().set_conditions();
    let rows = record.parts.iter().zip(summaries).map(|(part, summary)| {
        // The controller cannot mark a broker set as unavailable while the topology has no quorum either.
        let lacks_quorum = conditions
            .iter()
            .any(|one| one.set == part.set && one.state == SetState::NoQuorum);
        let is_counted = !summary.unreachable && !summary.partial;
        Partition {
            set: part.set.0,
            state: part_state_name(part.state).to_owned(),
            available: !summary.partial && !lacks_quorum,
            held: summary.held_remotely || queue_stats::is_held(cluster, part.set, record.id),
            messages: is_counted.then_some(summary.stats.ready + summary.stats.unsettled),
        }
    });
    rows.collect()
}

/// Returns the details of a queue that describe its placement.
pub fn queue_placement(context: &Context, record: &QueueRecord) -> QueueDetails {
    let cluster = &context.node().cluster;
    cluster.topology().read(|topology| {
        let scheduling = cluster.reports().queue_scheduling(topology, record);
        QueueDetails {
            r#move: topology
                .transfers()
                .get(record.id)
                .map(|transfer| QueueMove {
                    to: transfer.to.0,
                    copied_bytes: transfer.copied_bytes,
                    total_bytes: transfer.total_bytes,
                }),
            home_zone: topology.home_zone_of(record),
            pinned: topology.scheduling().is_pinned(record.id),
            failover: failover_name(scheduling.failover).to_owned(),
            ..QueueDetails::default()
        }
    })
}
