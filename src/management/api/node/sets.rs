//! `GET /api/leveret/sets`: the broker sets, with their members and replication progress.
//!
//! Each node reports its own replicas ([`local_replicas`]), and the topology supplies the sets and their intended members. A set's leader
//! is taken from the replica with the highest term. Local sets are not listed, because they have no replicas.

use std::collections::BTreeMap;

use serde_json::json;

use super::node_query::ReplicasQuery;
use super::{balance, peers};
use crate::api::{Api, Context, HandlerResult};
use leveret_api_types::sets::{MemberStatus, ReplicaStatus, ReplicationProgress, SetStatus};
use leveret_base::{NodeId, SetId};

/// A broker set as recorded in the topology.
struct PlannedSet {
    id: SetId,
    members: Vec<NodeId>,
    leader: Option<NodeId>,
    home_zone: Option<String>,
    queues: u64,
    is_retiring: bool,
}

/// This node's replicas.
pub fn local_replicas(api: &Api) -> Vec<ReplicaStatus> {
    let replicas = api.node.cluster.reports().replicas();
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
    let rows = replicas.map(|one| {
        let progress = one.progress.iter().map(|member| ReplicationProgress {
            node: member.node.0,
            behind: member.behind,
            last_contact_ms: member
                .silent
                .and_then(|silent| u64::try_from(silent.as_millis()).ok()),
        });
        ReplicaStatus {
            set: one.set.0,
            leading: one.leading,
            leader: one.leader.map(|node| node.0),
            term: one.term,
            last: Some(one.last),
            applied: Some(one.applied),
            log_bytes: Some(one.log_bytes),
            disk_bytes: api
                .node
                .cluster
                .set(one.set)
                .and_then(|handle| Some(api.disk_usages.of(handle)?.bytes)),
            voters: ids(&one.voters),
            learners: ids(&one.learners),
            progress: progress.collect(),
        }
    });
    rows.collect()
}

pub async fn set_status(context: &Context) -> HandlerResult {
    let responses = peers::ask_all(context, ReplicasQuery {}).await;
    let cluster = &context.node().cluster;
    let voters = cluster.topology_group().members().voters;
    let topology = PlannedSet {
        id: SetId::TOPOLOGY,
        members: voters.into_keys().collect(),
        leader: None,
        home_zone: cluster.topology().read(|topology| {
            let layout = topology.members().layout();
            let has_nodes = |zone: &String| {
                topology
                    .members()
                    .nodes()
                    .any(|node| layout.zone(node.id) == Some(zone))
            };
            layout.zones.main_zone.clone().filter(has_nodes)
        }),
        queues: 0,
        is_retiring: false,
    };
    let (names, sets) = cluster.topology().read(|topology| {
        let names = topology
            .members()
            .nodes()
            .map(|node| (node.id, node.name.clone()));
        let sets = topology.members().sets().map(|set| PlannedSet {
            id: set.id,
            members: set.members.clone(),
            leader: Some(set.leader),
            home_zone: set.home_zone.clone(),
            queues: leveret_control::listed_queues_in(topology, set.id),
            is_retiring: topology.members().is_retiring(set.id),
        });
        (names.collect::<BTreeMap<_, _>>(), sets.collect::<Vec<_>>())
    });
    let responses = responses.into_iter();
    let responses = responses.map(|(node, _, rows)| (node, rows)).collect();
    let sets = std::iter::once(&topology).chain(&sets);
    let conditions = balance::set_rows(cluster);
    let rows = sets.map(|set| {
        let mut row = row(set, &names, &responses);
        if let Some(one) = conditions.iter().find(|one| one.id == row.id) {
            (row.state, row.disk_used, row.load) =
                (Some(one.state.clone()), one.disk_used, one.load);
        }
        json!(row)
    });
    context.list_response(rows.collect())
}

fn row(
    set: &PlannedSet,
    names: &BTreeMap<NodeId, String>,
    responses: &BTreeMap<NodeId, Vec<ReplicaStatus>>,
) -> SetStatus {
    let name = |node: NodeId| names.get(&node).cloned();
    let replicas = responses.iter().filter_map(|(node, replicas)| {
        Some((*node, replicas.iter().find(|one| one.set == set.id.0)?))
    });
    let replicas: BTreeMap<NodeId, &ReplicaStatus> = replicas.collect();
    // A node on the minority side of a network partition may still consider itself the leader of an earlier term.
    let newest = replicas.values().max_by_key(|one| (one.term, one.leading));
    let term = newest.map(|newest| newest.term);
    let no_replica = ReplicaStatus::default();
    let newest = newest.copied().unwrap_or(&no_replica);
    let leader = newest.leader.map(NodeId);
    // Include the nodes that are joining or leaving the set.
    let mut members: Vec<NodeId> = set.members.clone();
    members.extend(
        newest
            .voters
            .iter()
            .chain(&newest.learners)
            .copied()
            .map(NodeId),
    );
    members.sort_unstable();
    members.dedup();
    let members = members.into_iter().map(|node| {
        let replica = replicas.get(&node);
        let progress = leader.and(newest.progress.iter().find(|one| one.node == node.0));
        let state = match replica {
            None if responses.contains_key(&node) => "starting",
            None => "away",
            _ if leader == Some(node) => "leader",
            _ if newest.learners.contains(&node.0) => "learner",
            _ => "follower",
        };
        MemberStatus {
            node: name(node),
            state: state.to_owned(),
            // A new leader does not know the log of a member that it has never reached.
            entries_behind: progress
                .map(|progress| progress.behind)
                .filter(|behind| replica.is_some() || Some(*behind) != newest.last),
            last_contact_ms: progress.and_then(|progress| progress.last_contact_ms),
            last_entry: replica.and_then(|replica| replica.last),
            last_applied: replica.and_then(|replica| replica.applied),
            log_bytes: replica.and_then(|replica| replica.log_bytes),
        }
    });
    let leader_replica = leader.and_then(|leader| replicas.get(&leader).copied());
    SetStatus {
        id: set.id.0,
        name: match set.id {
            SetId::TOPOLOGY => "topology".to_owned(),
            id => format!("set {id}"),
        },
        leader: leader.and_then(name),
        preferred_leader: set.leader.and_then(name),
        home_zone: set.home_zone.clone(),
        term,
        queues: set.queues,
        retiring: set.is_retiring,
        log_bytes: leader_replica.unwrap_or(newest).log_bytes,
        disk_bytes: leader_replica.unwrap_or(newest).disk_bytes,
        members: members.collect(),
        ..SetStatus::default()
    }
}

#[cfg(test)]
mod test {
    use serde_json::{Value, from_value};

    use super::*;

    fn set() -> PlannedSet {
        PlannedSet {
            id: SetId(1),
            members: vec![NodeId(1), NodeId(2), NodeId(3)],
            leader: Some(NodeId(1)),
            home_zone: None,
            queues: 7,
            is_retiring: false,
        }
    }

    fn names() -> BTreeMap<NodeId, String> {
        (1..=4).map(|id| (NodeId(id), format!("n{id}"))).collect()
    }

    #[test]
    fn replication_progress_comes_from_the_leader_of_the_highest_term() {
        let old = json!([{"set": 1, "leading": true, "leader": 1, "term": 4, "last": 9, "log_bytes": 10,
            "voters": [1, 2, 3], "learners": [], "progress": [{"node": 2, "behind": 0, "silent_ms": 9000}]}]);
        let new = json!([{"set": 1, "leading": true, "leader": 2, "term": 5, "last": 20, "log_bytes": 30,
            "voters": [1, 2, 3], "learners": [4], "progress": [
                {"node": 1, "behind": 11, "silent_ms": 7000}, {"node": 2, "behind": 0, "silent_ms": null},
                {"node": 3, "behind": 2, "silent_ms": 40}]}]);
        let responses = [(1, old), (2, new), (4, json!([]))];
        let responses = responses.map(|(id, replicas)| (NodeId(id), from_value(replicas).unwrap()));
        let row = json!(row(&set(), &names(), &responses.into()));
        let actual = (&row["leader"], &row["preferred_leader"], &row["term"]);
        assert_eq!(actual, (&json!("n2"), &json!("n1"), &json!(5)));
        assert_eq!((&row["log_bytes"], &row["queues"]), (&json!(30), &json!(7)));
        let members = row["members"].as_array().unwrap().iter();
        let members = members.map(|one| (one["state"].as_str().unwrap(), &one["entries_behind"]));
        let (far, near, none) = (json!(11), json!(2), Value::Null);
        let expected = [
            ("follower", &far),
            ("leader", &json!(0)),
            ("away", &near),
            ("starting", &none),
        ];
        assert_eq!(members.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn set_without_responses_still_lists_its_members() {
        let row = json!(row(&set(), &names(), &BTreeMap::new()));
        assert_eq!((&row["leader"], &row["term"]), (&Value::Null, &Value::Null));
        assert_eq!(row["members"][2]["state"], "away");
    }
}
