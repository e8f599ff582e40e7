//! Gathers the reports of all nodes, and derives the facts about the whole cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::findings::{ClusterFacts, ClusterMember, MemberFacts, SetFacts};
use super::{Api, local_report};
use crate::api::node::node_query::NodeQuery;
use crate::api::web::json::elements;
use leveret_base::{ClusterLevel, NodeId, SetId};
use leveret_topology::{Layout, NodeRecord};

/// The state of the cluster at one moment.
pub struct Survey {
    pub facts: ClusterFacts,
    /// The [`local_report`] of each node that has responded.
    pub reports: BTreeMap<NodeId, Value>,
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
    let request = NodeQuery::Doctor {
        threshold: threshold.as_secs(),
    };
    let peer_requests = cluster.ask_peers(&request, Some(&others));
    let (local, responses) = tokio::join!(local_report(api, threshold), peer_requests);
    let mut reports = BTreeMap::from([(cluster.node(), local)]);
    reports.extend(
        responses
            .into_iter()
            .filter_map(|response| Some((response.node, response.answer?))),
    );
    let member_facts = |node: NodeId| match reports.get(&node) {
        _ if stalled.contains(&node) => MemberFacts::Unreachable(None),
        None => MemberFacts::Unreachable(unreachable.get(&node).copied()),
        Some(reports) => parse_member_facts(reports).unwrap_or(MemberFacts::Unreachable(None)),
    };
    // Prefer the voters that the Raft leader reports, because the topology record may be ahead of the actual membership.
    let voters_from_leader = |set: SetId| {
        let mut lists = reports.values();
        let list = lists.find_map(|reports| reports["voters"][set.to_string()].as_array())?;
        Some(list.iter().filter_map(Value::as_u64).map(NodeId).collect())
    };
    let is_changing = |set: SetId| {
        reports
            .values()
            .any(|report| sets_in(&report["changing"]).contains(&set))
    };
    let holders = reports
        .iter()
        .filter(|(_, report)| report["holds_level"] == true);
    let level_holders = holders
        .map(|(node, _)| cluster.reports().name_of(*node))
        .collect();
    let cut_links = reports.iter().flat_map(|(node, report)| {
        let relayed = elements(&report["relayed"])
            .filter_map(Value::as_u64)
            .map(NodeId);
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

/// Reads a list of set IDs.
fn sets_in(list: &Value) -> BTreeSet<SetId> {
    let ids = elements(list);
    ids.filter_map(|id| u32::try_from(id.as_u64()?).ok())
        .map(SetId)
        .collect()
}

/// Parses a node's report.
fn parse_member_facts(report: &Value) -> Option<MemberFacts> {
    let leader = |(set, leader): (&String, &Value)| {
        let set = SetId(set.parse().ok()?);
        Some((set, leader.as_u64().map(NodeId)))
    };
    Some(MemberFacts::Reachable {
        release: report["release"].as_str()?.to_owned(),
        max_level: ClusterLevel(u8::try_from(report["knows"].as_u64()?).ok()?),
        leaders: report["leaders"]
            .as_object()?
            .iter()
            .filter_map(leader)
            .collect(),
        lagging: sets_in(&report["lagging"]),
    })
}
