//! Collects the output of `leveret cluster status`.

use crate::membership::state_name;
use crate::sets::Cluster;
use leveret_api_types::status::*;
use leveret_base::SetId;
use leveret_topology::{NodeProfile, NodeRole, PartState, QueueRecord, Topology};

/// Returns the name of a partition's state, as commands and the API show it.
#[must_use]
pub const fn part_state_name(state: PartState) -> &'static str {
    match state {
        PartState::Active | PartState::Staying => "active",
        PartState::Draining => "draining",
        PartState::Incoming => "incoming",
    }
}

/// Returns the number of queues with a partition in a broker set. MQTT's shards do not count, because no list of queues shows them.
#[must_use]
pub fn listed_queues_in(topology: &Topology, set: SetId) -> u64 {
    let queues = topology.queue_table();
    let shards = topology.mqtt().all_shards().flat_map(|shards| shards.all());
    let shards = shards.filter(|id| queues.get(*id).is_some_and(|shard| shard.has_part_in(set)));
    queues
        .partitions_in(set)
        .saturating_sub(shards.count() as u64)
}

/// Returns the cluster's nodes, broker sets, queue placement and scheduling, with the report of each reachable node.
pub(super) async fn collect(cluster: &Cluster) -> ClusterStatus {
    let (nodes, mut status) = (cluster.records().0, ClusterStatus::default());
    let reports = nodes
        .iter()
        .map(|node| cluster.reports().report_of(node.id));
    let reports = futures_util::future::join_all(reports).await;
    let mut stalled = cluster.monitor().health().stalled();
    stalled.extend(cluster.monitor().is_stalled().then(|| cluster.node()));
    for (node, report) in nodes.into_iter().zip(reports) {
        let is_up = report.is_some() && !stalled.contains(&node.id);
        status.nodes.push(MemberStatus {
            id: node.id.0,
            name: node.name,
            address: node.address,
            state: state_name(node.state).into(),
            here: if is_up { "up" } else { "away" }.into(),
        });
        let report = report.unwrap_or_default();
        status.replicas.extend(report.replicas);
        status.snapshots.extend(report.snapshots);
    }
    cluster.topology().read(|topology| {
        add_zones(&mut status, topology);
        add_placement(&mut status, topology);
    });
    add_scheduling(&mut status, cluster);
    status
}

/// Adds nothing unless a node has a zone or is an access node.
fn add_zones(status: &mut ClusterStatus, topology: &Topology) {
    let layout = topology.members().layout();
    let is_plain = |one: &NodeProfile| one.zone.is_none() && one.role == NodeRole::Storage;
    if layout.profiles.values().all(is_plain) {
        return;
    }
    for (node, profile) in &layout.profiles {
        let (node, zone, role) = (node.0, profile.zone.clone(), profile.role.name().into());
        status.zones.push(ZoneStatus { node, zone, role });
    }
    let (quorum, main_zone) = (
        layout.zones.quorum.name().into(),
        layout.zones.main_zone.clone(),
    );
    status.zoning = Some(ZoningStatus { quorum, main_zone });
    for set in topology.members().sets() {
        let (set, zone) = (set.id.0, set.home_zone.clone());
        status
            .homes
            .extend(zone.map(|zone| HomeStatus { set, zone }));
    }
}

fn parts_of(queue: &QueueRecord) -> PartsStatus {
    let parts = queue.parts.iter();
    let parts = parts.map(|part| format!("{} {}", part.set, part_state_name(part.state)));
    PartsStatus {
        vhost: queue.vhost.to_string(),
        name: queue.name.to_string(),
        parts: Vec::from_iter(parts).join(", "),
    }
}

fn add_placement(status: &mut ClusterStatus, topology: &Topology) {
    for set in topology.members().sets() {
        status.sets.push(PlacementStatus {
            id: set.id.0,
            members: set.members.iter().map(|node| node.0).collect(),
            leader_should_be: set.leader.0,
            queues: listed_queues_in(topology, set.id),
        });
    }
    let spread = topology.queues().filter(|queue| queue.parts.len() > 1);
    status.queues = spread.map(parts_of).collect();
    let pinned = topology.scheduling().pinned();
    status.pins = Vec::from_iter(pinned.filter_map(|id| Some(parts_of(topology.queue_by_id(id)?))));
    for transfer in topology.transfers().all() {
        let queue = topology.queue_by_id(transfer.queue);
        status.moves.extend(queue.map(|queue| MoveStatus {
            vhost: queue.vhost.to_string(),
            name: queue.name.to_string(),
            from: transfer.from.0,
            to: transfer.to.0,
            copied_bytes: transfer.copied_bytes,
            total_bytes: transfer.total_bytes,
        }));
    }
}

fn add_scheduling(status: &mut ClusterStatus, cluster: &Cluster) {
    let (mode, waiting) = cluster.reports().balance_status();
    status.balance = Some(BalanceStatus { mode, waiting });
    for set in cluster.reports().set_conditions() {
        status.loads.push(LoadStatus {
            set: set.set.0,
            state: set.state.name().into(),
            utilisation: set.load.map(|load| load.utilisation),
            rate: set.load.map(|load| load.rate),
            commit_micros: set.load.map(|load| load.commit_micros),
            message_bytes: set.load.map(|load| load.live_bytes),
            log_bytes: set.load.map(|load| load.log_bytes),
            disk_used: set.disk_used,
        });
    }
    let summary = cluster.load().summary().unwrap_or_default();
    for (node, used) in summary.nodes.iter().filter(|(_, used)| used.is_measured()) {
        status.resources.push(ResourceStatus {
            node: node.0,
            cpu: used.cpu,
            disk_used: used.disk_used,
            disk_headroom: used.disk_free,
        });
    }
    for decision in cluster.load().decisions() {
        let (time, text) = (decision.at.0, decision.text);
        status.decisions.push(DecisionStatus { time, text });
    }
}
