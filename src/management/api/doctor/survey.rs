//! Gathers the reports of all nodes, and derives the facts about the whole cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::divergence::NodeChecksums;
use super::findings::{ClusterFacts, ClusterMember, Finding, MemberFacts, SetFacts};
use super::{Api, local_report};
use crate::api::node::node_query::{DoctorQuery, NodeQuery, Query};
use leveret_base::{ClusterLevel, NodeId, SetId};
use leveret_topology::{Layout, NodeRecord};

/// A member's report to the node that examines the cluster. Nodes, sets and queues appear as their IDs.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberReport {
    pub release: String,
    #[serde(rename = "knows")]
    pub max_level: u8,
    pub leaders: BTreeMap<u32, Option<u64>>,
    /// The voters of each set that the node leads.
    pub voters: BTreeMap<u32, Vec<u64>>,
    pub lagging: Vec<u32>,
    pub changing: Vec<u32>,
    pub relayed: Vec<u64>,
    pub holds_level: bool,
    pub checksums: NodeChecksums,
    pub findings: Vec<Finding>,
    pub held: Vec<u64>,
}

/// The state of the cluster at one moment.
pub struct Survey {
    pub facts: ClusterFacts,
    /// The [`local_report`] of each node that has responded.
    pub reports: BTreeMap<NodeId, MemberReport>,
    pub nodes: Vec<NodeRecord>,
    pub layout: Layout,
}

/// Queries this node, and all others that are not known to be unreachable.
pub async fn take(api: &Arc<Api>, threshold: Duration) -> Survey {
    let cluster = &api.node.cluster;
    let health = cluster.monitor().health();
    let (unreachable, starting, mut stalled) = (
        health.reported_unreachable(),
        health.starting(),
        health.stalled(),
    );
    stalled.extend(cluster.monitor().is_stalled().then_some(cluster.node()));
    let others = cluster.other_nodes().into_iter().map(|(node, ..)| node);
    let others: Vec<NodeId> = others
        .filter(|node| !unreachable.contains_key(node))
        .collect();
    let request = NodeQuery::from(DoctorQuery {
        threshold: threshold.as_secs(),
    });
    let peer_requests = cluster.ask_peers(&request, Some(&others));
    let (local, responses) = tokio::join!(local_report(api, threshold), peer_requests);
    let mut reports = BTreeMap::from([(cluster.node(), local)]);
    let decoded = responses
        .into_iter()
        .filter_map(|peer| Some((peer.node, DoctorQuery::decode(peer.answer?)?)));
    reports.extend(decoded);
    let member_facts = |node: NodeId| match reports.get(&node) {
        _ if stalled.contains(&node) => MemberFacts::Unreachable(None),
        None => MemberFacts::Unreachable(unreachable.get(&node).copied()),
        Some(report) => reachable_member(report),
    };
    // Prefer the voters that the Raft leader reports, because the topology record may be ahead of the actual membership.
    let voters_from_leader = |set: SetId| {
        let voters = reports.values().find_map(|one| one.voters.get(&set.0))?;
        Some(voters.iter().copied().map(NodeId).collect())
    };
    let is_changing = |set: SetId| reports.values().any(|one| one.changing.contains(&set.0));
    let holders = reports.iter().filter(|(_, report)| report.holds_level);
    let level_holders = holders
        .map(|(node, _)| cluster.reports().name_of(*node))
        .collect();
    let cut_links = reports.iter().flat_map(|(node, report)| {
        let relayed = report.relayed.iter().copied().map(NodeId);
        relayed.map(|other| (other.min(*node), other.max(*node)))
    });
    let cut_links = cut_links.collect();
    let voters = cluster.topology_group().members().voters;
    let (nodes, layout) = cluster.topology().read(|topology| {
        let nodes: Vec<_> = topology.members().nodes().cloned().collect();
        (nodes, topology.members().layout().clone())
    });
    let storage = layout.storage_nodes(&nodes);
    let topology = SetFacts {
        voters_needed: layout.voters_needed(SetId::TOPOLOGY, &storage),
        id: SetId::TOPOLOGY,
        members: voters_from_leader(SetId::TOPOLOGY)
            .unwrap_or_else(|| voters.into_keys().collect()),
        is_changing: is_changing(SetId::TOPOLOGY),
        queues: 0,
    };
    let mut facts = cluster.topology().read(|topology| ClusterFacts {
        nodes: topology
            .members()
            .nodes()
            .map(|node| ClusterMember {
                id: node.id,
                name: node.name.clone(),
                zone: layout.zone(node.id).map(str::to_owned),
                response: member_facts(node.id),
            })
            .collect(),
        sets: topology
            .members()
            .sets()
            .map(|set| SetFacts {
                id: set.id,
                is_changing: is_changing(set.id),
                members: voters_from_leader(set.id).unwrap_or_else(|| set.members.clone()),
                voters_needed: layout.voters_needed(set.id, &storage),
                queues: leveret_control::listed_queues_in(topology, set.id),
            })
            .collect(),
        level: topology.level(),
        starting,
        stalled: stalled.clone(),
        excluded: cluster.excluded_nodes(),
        advice: health.advice(),
        cut_links,
        level_holders,
    });
    facts.sets.insert(0, topology);
    Survey {
        facts,
        reports,
        nodes,
        layout,
    }
}

fn reachable_member(report: &MemberReport) -> MemberFacts {
    let leader = |(set, node): (&u32, &Option<u64>)| (SetId(*set), node.map(NodeId));
    MemberFacts::Reachable {
        release: report.release.clone(),
        max_level: ClusterLevel(report.max_level),
        leaders: report.leaders.iter().map(leader).collect(),
        lagging: report.lagging.iter().copied().map(SetId).collect(),
    }
}
