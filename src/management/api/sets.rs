//! `GET /api/leveret/sets`: the broker sets, with their members and replication progress.
//!
//! Each node reports its own replicas ([`local_replicas`]), and the topology supplies the sets and their intended members. A set's leader
//! is taken from the replica with the highest term. Local sets are not listed, because they have no replicas.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{Api, Context, HandlerResult, peers};
use leveret_base::{NodeId, SetId};

/// A broker set as recorded in the topology.
struct PlannedSet {
    id: SetId,
    members: Vec<NodeId>,
    leader: Option<NodeId>,
    queues: u64,
}

/// This node's replicas.
pub fn local_replicas(api: &Api) -> Value {
    let replicas = api.node.cluster.replicas();
    let rows = replicas.map(|one| {
        let progress = one.progress.iter().map(|member| {
            let silent = member.silent.map(|silent| silent.as_millis());
            let silent = silent.and_then(|silent| u64::try_from(silent).ok());
            json!({"node": member.node.0, "behind": member.behind, "silent_ms": silent})
        });
        json!({
            "set": one.set.0,
            "leading": one.leading,
            "leader": one.leader.map(|node| node.0),
            "term": one.term,
            "last": one.last,
            "applied": one.applied,
            "log_bytes": one.log_bytes,
            "voters": one.voters.iter().map(|node| node.0).collect::<Value>(),
            "learners": one.learners.iter().map(|node| node.0).collect::<Value>(),
            "progress": progress.collect::<Value>(),
        })
    });
    rows.collect()
}

pub async fn set_status(context: &Context) -> HandlerResult {
    let responses = peers::query_all(context, &json!({"what": "replicas"})).await;
    let cluster = &context.node().cluster;
    let voters = cluster.topology_group().members().voters;
    let topology = PlannedSet {
        id: SetId::TOPOLOGY,
        members: voters.into_keys().collect(),
        leader: None,
        queues: 0,
    };
    let (names, sets) = cluster.topology.read(|topology| {
        let names = topology.nodes().map(|node| (node.id, node.name.clone()));
        let sets = topology.sets().map(|set| PlannedSet {
            id: set.id,
            members: set.members.clone(),
            leader: Some(set.leader),
            queues: topology.queues_in(set.id),
        });
        (names.collect::<BTreeMap<_, _>>(), sets.collect::<Vec<_>>())
    });
    let responses: BTreeMap<NodeId, Value> = responses
        .into_iter()
        .map(|(node, _, set_status)| (node, set_status))
        .collect();
    let sets = std::iter::once(&topology).chain(&sets);
    context.list_response(sets.map(|set| row(set, &names, &responses)).collect())
}

/// Finds a broker set's replica in a node's response.
fn replica(response: &Value, set: SetId) -> Option<&Value> {
    let mut rows = response.as_array()?.iter();
    rows.find(|row| row["set"].as_u64() == Some(u64::from(set.0)))
}

fn row(
    set: &PlannedSet,
    names: &BTreeMap<NodeId, String>,
    responses: &BTreeMap<NodeId, Value>,
) -> Value {
    let name = |node: NodeId| names.get(&node).cloned();
    let ids = |list: &Value| -> Vec<NodeId> {
        let list = list.as_array().into_iter().flatten();
        list.filter_map(Value::as_u64).map(NodeId).collect()
    };
    let replicas = responses
        .iter()
        .filter_map(|(node, response)| Some((*node, replica(response, set.id)?)));
    let replicas: BTreeMap<NodeId, &Value> = replicas.collect();
    let number = |value: &Value, key: &str| value[key].as_u64().unwrap_or_default();
    // A node on the minority side of a network partition may still consider itself the leader of an earlier term.
    let newest = replicas
        .values()
        .max_by_key(|one| (number(one, "term"), one["leading"] == true));
    let newest = newest.copied().unwrap_or(&Value::Null);
    let leader = newest["leader"].as_u64().map(NodeId);
    let learners = ids(&newest["learners"]);
    // Include the nodes that are joining or leaving the set.
    let mut members: Vec<NodeId> = set.members.clone();
    members.extend(ids(&newest["voters"]).iter().chain(&learners));
    members.sort_unstable();
    members.dedup();
    let progress = newest["progress"].as_array();
    let members = members.into_iter().map(|node| {
        let member_replica = replicas.get(&node).copied().unwrap_or(&Value::Null);
        let mut member_progress = progress.into_iter().flatten();
        let member_progress = member_progress.find(|one| one["node"].as_u64() == Some(node.0));
        let member_progress = member_progress.unwrap_or(&Value::Null);
        let state = match (responses.contains_key(&node), member_replica.is_null()) {
            (false, _) => "away",
            (true, true) => "starting",
            _ if leader == Some(node) => "leader",
            _ if learners.contains(&node) => "learner",
            _ => "follower",
        };
        json!({
            "node": name(node),
            "state": state,
            "entries_behind": member_progress["behind"],
            "silent_ms": member_progress["silent_ms"],
            "last_entry": member_replica["last"],
            "last_applied": member_replica["applied"],
            "log_bytes": member_replica["log_bytes"],
        })
    });
    let leader_replica = leader.and_then(|leader| replicas.get(&leader));
    let title = match set.id {
        SetId::TOPOLOGY => "topology".to_owned(),
        id => format!("set {id}"),
    };
    json!({
        "id": set.id.0,
        "name": title,
        "leader": leader.and_then(name),
        "preferred_leader": set.leader.and_then(name),
        "term": newest["term"],
        "queues": set.queues,
        "log_bytes": leader_replica.map_or(&newest["log_bytes"], |leader_replica| &leader_replica["log_bytes"]),
        "members": members.collect::<Value>(),
    })
}

#[cfg(test)]
mod test {
    use super::*;

    fn set() -> PlannedSet {
        PlannedSet {
            id: SetId(1),
            members: vec![NodeId(1), NodeId(2), NodeId(3)],
            leader: Some(NodeId(1)),
            queues: 7,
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
        let responses =
            BTreeMap::from([(NodeId(1), old), (NodeId(2), new), (NodeId(4), json!([]))]);
        let row = row(&set(), &names(), &responses);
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
        let row = row(&set(), &names(), &BTreeMap::new());
        assert_eq!((&row["leader"], &row["term"]), (&Value::Null, &Value::Null));
        assert_eq!(row["members"][2]["state"], "away");
    }
}
