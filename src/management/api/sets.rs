//! The broker sets, each with its members and how far they are: `GET /api/leveret/sets`.
//!
//! Shape: every node tells of its own replicas ([`own`]); which sets there are and who is to be in them, the topology says.
//! A set's leader is the one of the highest term that anybody knows. Not here: nodes' own sets, which have no replicas.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{Api, Context, Handled, peers};
use leveret_base::{NodeId, SetId};

/// A set as the topology has it.
struct Planned {
    id: SetId,
    members: Vec<NodeId>,
    leader: Option<NodeId>,
    queues: u64,
}

/// This node's replicas.
pub fn own(api: &Api) -> Value {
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

pub async fn answer(context: &Context) -> Handled {
    let told = peers::all(context, &json!({"what": "replicas"})).await;
    let cluster = &context.node().cluster;
    let voters = cluster.topology_group().members().voters;
    let topology = Planned {
        id: SetId::TOPOLOGY,
        members: voters.into_keys().collect(),
        leader: None,
        queues: 0,
    };
    let (names, sets) = cluster.topology.read(|topology| {
        let names = topology.nodes().map(|node| (node.id, node.name.clone()));
        let sets = topology.sets().map(|set| Planned {
            id: set.id,
            members: set.members.clone(),
            leader: Some(set.leader),
            queues: topology.queues_in(set.id),
        });
        (names.collect::<BTreeMap<_, _>>(), sets.collect::<Vec<_>>())
    });
    let told: BTreeMap<NodeId, Value> = told
        .into_iter()
        .map(|(node, _, answer)| (node, answer))
        .collect();
    let sets = std::iter::once(&topology).chain(&sets);
    context.all(sets.map(|set| row(set, &names, &told)).collect())
}

/// A node's replica of a set.
fn replica(answer: &Value, set: SetId) -> Option<&Value> {
    let mut rows = answer.as_array()?.iter();
    rows.find(|row| row["set"].as_u64() == Some(u64::from(set.0)))
}

fn row(set: &Planned, names: &BTreeMap<NodeId, String>, told: &BTreeMap<NodeId, Value>) -> Value {
    let name = |node: NodeId| names.get(&node).cloned();
    let ids = |list: &Value| -> Vec<NodeId> {
        let list = list.as_array().into_iter().flatten();
        list.filter_map(Value::as_u64).map(NodeId).collect()
    };
    let replicas = told
        .iter()
        .filter_map(|(node, answer)| Some((*node, replica(answer, set.id)?)));
    let replicas: BTreeMap<NodeId, &Value> = replicas.collect();
    let number = |value: &Value, key: &str| value[key].as_u64().unwrap_or_default();
    // One that was cut off may still take itself for the leader of an earlier term.
    let newest = replicas
        .values()
        .max_by_key(|one| (number(one, "term"), one["leading"] == true));
    let newest = newest.copied().unwrap_or(&Value::Null);
    let leader = newest["leader"].as_u64().map(NodeId);
    let learners = ids(&newest["learners"]);
    // Whoever is on the way in or out is a member too.
    let mut members: Vec<NodeId> = set.members.clone();
    members.extend(ids(&newest["voters"]).iter().chain(&learners));
    members.sort_unstable();
    members.dedup();
    let progress = newest["progress"].as_array();
    let members = members.into_iter().map(|node| {
        let own = replicas.get(&node).copied().unwrap_or(&Value::Null);
        let mut known = progress.into_iter().flatten();
        let known = known.find(|one| one["node"].as_u64() == Some(node.0));
        let known = known.unwrap_or(&Value::Null);
        let state = match (told.contains_key(&node), own.is_null()) {
            (false, _) => "away",
            (true, true) => "starting",
            _ if leader == Some(node) => "leader",
            _ if learners.contains(&node) => "learner",
            _ => "follower",
        };
        json!({
            "node": name(node),
            "state": state,
            "entries_behind": known["behind"],
            "silent_ms": known["silent_ms"],
            "last_entry": own["last"],
            "last_applied": own["applied"],
            "log_bytes": own["log_bytes"],
        })
    });
    let leads = leader.and_then(|leader| replicas.get(&leader));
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
        "log_bytes": leads.map_or(&newest["log_bytes"], |leads| &leads["log_bytes"]),
        "members": members.collect::<Value>(),
    })
}

#[cfg(test)]
mod test {
    use super::*;

    fn set() -> Planned {
        Planned {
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
    fn the_leader_of_the_highest_term_says_how_far_the_others_are() {
        let old = json!([{"set": 1, "leading": true, "leader": 1, "term": 4, "last": 9, "log_bytes": 10,
            "voters": [1, 2, 3], "learners": [], "progress": [{"node": 2, "behind": 0, "silent_ms": 9000}]}]);
        let new = json!([{"set": 1, "leading": true, "leader": 2, "term": 5, "last": 20, "log_bytes": 30,
            "voters": [1, 2, 3], "learners": [4], "progress": [
                {"node": 1, "behind": 11, "silent_ms": 7000}, {"node": 2, "behind": 0, "silent_ms": null},
                {"node": 3, "behind": 2, "silent_ms": 40}]}]);
        let told = BTreeMap::from([(NodeId(1), old), (NodeId(2), new), (NodeId(4), json!([]))]);
        let row = row(&set(), &names(), &told);
        let seen = (&row["leader"], &row["preferred_leader"], &row["term"]);
        assert_eq!(seen, (&json!("n2"), &json!("n1"), &json!(5)));
        assert_eq!((&row["log_bytes"], &row["queues"]), (&json!(30), &json!(7)));
        let members = row["members"].as_array().unwrap().iter();
        let members = members.map(|one| (one["state"].as_str().unwrap(), &one["entries_behind"]));
        let (far, near, none) = (json!(11), json!(2), Value::Null);
        let want = [
            ("follower", &far),
            ("leader", &json!(0)),
            ("away", &near),
            ("starting", &none),
        ];
        assert_eq!(members.collect::<Vec<_>>(), want);
    }

    #[test]
    fn of_a_set_that_nobody_answers_for_there_are_its_members() {
        let row = row(&set(), &names(), &BTreeMap::new());
        assert_eq!((&row["leader"], &row["term"]), (&Value::Null, &Value::Null));
        assert_eq!(row["members"][2]["state"], "away");
    }
}
