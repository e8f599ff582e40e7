//! Findings about zones, roles and the number of replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Finding, FindingKind, SetFacts, Severity, format_duration};
use leveret_base::NodeId;
use leveret_topology::{
    Layout, NodeRecord, NodeRole, QuorumPlacement, SetRecord, ZONES_MIN, ZoneGoal,
};

/// A queue that asks for more replicas than the broker sets have.
#[derive(Clone, Debug)]
pub struct UnmetRequest {
    /// `queue 'q' in vhost '/'`
    pub title: String,
    /// The number that its arguments or policy ask for.
    pub requested: usize,
    /// The number that it has.
    pub replicas: usize,
}

/// The nodes and their placement settings.
#[derive(Clone, Debug)]
pub struct LayoutFacts {
    /// Every member.
    pub nodes: Vec<NodeRecord>,
    /// Their settings.
    pub layout: Layout,
    /// The members that may hold replicas.
    pub storage: Vec<NodeId>,
    /// The queues that ask for more replicas than they have.
    pub unmet: Vec<UnmetRequest>,
}

pub(super) fn warning(
    subject: impl Into<String>,
    problem: String,
    action: impl Into<String>,
) -> Finding {
    Finding::new(Severity::Warning, FindingKind::Placement, subject, problem).with_action(action)
}

/// Returns the findings about the nodes' settings, and about queues that have fewer replicas than they ask for.
pub fn layout_findings(facts: &LayoutFacts) -> Vec<Finding> {
    let checks = [
        two_zones,
        without_zone,
        too_few_storage_nodes,
        unknown_main_zone,
        quorum_without_zones,
    ];
    let settings = checks
        .into_iter()
        .filter_map(|check| check(facts))
        .chain(disagreements(facts));
    settings.chain(facts.unmet.iter().map(unmet)).collect()
}

fn two_zones(facts: &LayoutFacts) -> Option<Finding> {
    let zones = facts.layout.count_by_zone(&facts.storage);
    let [first, second] = zones.into_keys().collect::<Vec<_>>()[..] else {
        return None;
    };
    // An operator who has chosen a main zone has accepted that.
    if facts.layout.zones.main_zone.is_some() {
        return None;
    }
    let problem = format!(
        "its storage nodes are in only two zones, {first} and {second}, so the loss of either can stop queues or the whole cluster"
    );
    let action = "Add a storage node in a third zone. If you have only two, choose one as leveret.cluster.main_zone";
    Some(warning("the cluster", problem, action))
}

fn without_zone(facts: &LayoutFacts) -> Option<Finding> {
    let layout = &facts.layout;
    let lacks_zone = |node: &&NodeRecord| {
        facts.storage.contains(&node.id)
            && layout.zone(node.id).is_none()
            && !layout.awaits_profile(node.id)
    };
    let nodes = facts.nodes.iter().filter(lacks_zone);
    let names: Vec<&str> = nodes.map(|node| node.name.as_str()).collect();
    if names.is_empty() || layout.count_by_zone(&facts.storage).is_empty() {
        return None;
    }
    let problem = format!(
        "some storage nodes have no zone, so the loss of one zone may leave a broker set without a quorum: {}",
        names.join(", ")
    );
    let action = "Set node_tags.zone on these nodes, and restart them one at a time";
    Some(warning("the cluster", problem, action))
}

fn unknown_main_zone(facts: &LayoutFacts) -> Option<Finding> {
    let zone = facts.layout.zones.main_zone.as_deref()?;
    let problem = format!(
        "leveret.cluster.main_zone has no effect, because no storage node is in zone {zone}"
    );
    let action = "Name one of the zones in `leveret cluster status` on every node, and restart the nodes one at a time";
    (facts.layout.count_in(Some(zone), &facts.storage) == 0)
        .then(|| warning("the cluster", problem, action))
}

fn quorum_without_zones(facts: &LayoutFacts) -> Option<Finding> {
    let is_unused = facts.layout.zones.quorum == QuorumPlacement::Home
        && facts.layout.count_by_zone(&facts.storage).len() < 2;
    let problem = "leveret.cluster.quorum = home has no effect, because its storage nodes are in fewer than two zones";
    is_unused.then(|| {
        warning(
            "the cluster",
            problem.to_owned(),
            "Set node_tags.zone on every node, or remove the setting",
        )
    })
}

/// Reports each setting that takes effect only when all nodes have the same value.
fn disagreements(facts: &LayoutFacts) -> Vec<Finding> {
    let layout = &facts.layout;
    let disagreement = |key: &str, in_force: String, value_of: &dyn Fn(NodeId) -> String| {
        let mut values = BTreeMap::<String, Vec<&str>>::new();
        for node in facts
            .nodes
            .iter()
            .filter(|node| !node.is_leaving() && layout.profiles.contains_key(&node.id))
        {
            values
                .entry(value_of(node.id))
                .or_default()
                .push(&node.name);
        }
        let values = Vec::from_iter(
            values
                .iter()
                .map(|(value, nodes)| format!("{value} on {}", nodes.join(", "))),
        );
        let problem = format!(
            "its nodes disagree on leveret.cluster.{key}, so the cluster still uses {in_force}: {}",
            values.join("; ")
        );
        let action =
            "Set the same value on every node, and restart the changed nodes one at a time";
        (values.len() > 1).then(|| warning("the cluster", problem, action))
    };
    let zone = |zone: Option<String>| zone.unwrap_or_else(|| "no main zone".to_owned());
    let found = [
        disagreement("replicas", layout.replicas.to_string(), &|node| {
            layout.profiles[&node].replicas.to_string()
        }),
        disagreement("quorum", layout.zones.quorum.name().to_owned(), &|node| {
            layout.zone_settings_of(node).quorum.name().to_owned()
        }),
        disagreement("main_zone", zone(layout.zones.main_zone.clone()), &|node| {
            zone(layout.zone_settings_of(node).main_zone)
        }),
    ];
    found.into_iter().flatten().collect()
}

fn too_few_storage_nodes(facts: &LayoutFacts) -> Option<Finding> {
    let (layout, storage) = (&facts.layout, facts.storage.len());
    let is_access = |node: &NodeId| layout.role(*node) == NodeRole::Access;
    let has_access_nodes = facts.nodes.iter().any(|node| is_access(&node.id));
    let wanted = layout.replicas;
    let problem = if facts.storage.iter().any(is_access) {
        "it has only access nodes, so they hold the replicas".to_owned()
    } else if storage < wanted && (has_access_nodes || wanted > SetRecord::REPLICAS) {
        format!(
            "its broker sets need {wanted} storage nodes for their replicas, but it has {storage}"
        )
    } else {
        return None;
    };
    let action = "Add nodes with leveret.cluster.role = storage, or give that role to access nodes";
    Some(warning("the cluster", problem, action))
}

fn unmet(queue: &UnmetRequest) -> Finding {
    let (requested, replicas) = (queue.requested, queue.replicas);
    let problem = format!("it asks for {requested} replicas, but its broker set has {replicas}");
    let action = match requested {
        ..=3 => "Run at least three storage nodes".to_owned(),
        4..=7 => format!(
            "Run at least {0} storage nodes, and set leveret.cluster.replicas = {0} on every node",
            requested | 1
        ),
        _ => {
            "A broker set has at most 7 replicas. Ask for fewer in the queue's arguments or policy"
                .to_owned()
        }
    };
    warning(&queue.title, problem, action)
}

/// Reports a group that would not survive the loss of one zone in a cluster that has enough zones, or whose majority should be in its
/// home zone and is not.
pub fn misplaced_voters(
    facts: &LayoutFacts,
    set: &SetFacts,
    home_zone: Option<&str>,
    duration: Duration,
) -> Option<Finding> {
    let (layout, size) = (&facts.layout, set.members.len());
    let held = |zone, count| {
        format!(
            "zone {zone} has held {count} of its {size} voters for {}",
            format_duration(duration)
        )
    };
    let problem = match layout.zone_goal(set.id, home_zone, &facts.storage) {
        ZoneGoal::MajorityIn(zone) => match layout.count_in(home_zone, &set.members) {
            count if count * 2 <= size => format!(
                "its home {}, so each commit waits for another zone",
                held(zone, count)
            ),
            count if count == size => format!(
                "its home {}, so no other zone has a copy",
                held(zone, count)
            ),
            _ => return None,
        },
        _ if layout.count_by_zone(&facts.storage).len() < ZONES_MIN => return None,
        _ => {
            let (zone, count) = layout.crowded_zones(&set.members).next()?;
            format!(
                "{}, so it would not survive the loss of that zone",
                held(zone, count)
            )
        }
    };
    let action = "The cluster moves a replica as soon as the right zone has a running, undrained storage node \
                with a disk at most 80% full. \
                Start or add such a node. To follow the progress: leveret cluster status";
    Some(warning(set.id.title(), problem, action))
}

#[cfg(test)]
pub(super) mod test {
    use super::*;
    use leveret_base::SetId;
    use leveret_topology::{NodeProfile, NodeState};

    /// Each word is a node: its zone or `-`, `s` or `a` for its role, and its setting for the replicas.
    pub fn facts(nodes: &str) -> LayoutFacts {
        let (mut records, mut layout) = (Vec::new(), Layout::default());
        for (id, word) in (1..).zip(nodes.split(' ')) {
            records.push(NodeRecord {
                id: NodeId(id),
                name: format!("n{id}"),
                address: String::new(),
                token: id,
                incarnation: 1,
                state: NodeState::Active,
            });
            let profile = NodeProfile {
                zone: Some(word[..1].to_owned()).filter(|zone| zone != "-"),
                role: [NodeRole::Storage, NodeRole::Access][usize::from(&word[1..2] == "a")],
                replicas: word[2..].parse().unwrap(),
                ..NodeProfile::default()
            };
            layout.profiles.insert(NodeId(id), profile);
        }
        LayoutFacts {
            storage: layout.storage_nodes(&records),
            nodes: records,
            layout,
            unmet: Vec::new(),
        }
    }

    #[test]
    fn each_weak_layout_has_one_finding() {
        for nodes in ["-s3", "xs3 xs3 xs3", "xs3 ys3 zs3 -a3"] {
            assert_eq!(layout_findings(&facts(nodes)), [], "{nodes}");
        }
        for (nodes, expected) in [
            ("xs3 xs3 ys3 za3", "only two zones, x and y"),
            ("xs3 ys3 zs3 -s3", "without a quorum: n4"),
            ("-s3 -s5 -s5", "still uses 3: 3 on n1; 5 on n2, n3"),
            ("-a3 -a3 -a3", "only access nodes"),
            ("-s3 -s3 -a3", "need 3 storage nodes"),
        ] {
            let found = layout_findings(&facts(nodes));
            let is_expected = matches!(&found[..], [one] if one.problem.contains(expected));
            assert!(is_expected, "{nodes}: {found:?}");
        }
    }

    #[test]
    fn settings_for_zones_that_have_no_effect_are_named() {
        let problems = |facts: &LayoutFacts| {
            Vec::from_iter(layout_findings(facts).into_iter().map(|one| one.problem)).join("\n")
        };
        let mut two = facts("xs3 xs3 ys3");
        two.layout.zones.main_zone = Some("x".to_owned());
        assert_eq!(problems(&two), "");
        two.layout
            .stored_zone_settings
            .insert(NodeId(3), two.layout.zones.clone());
        assert!(
            problems(&two).ends_with(
                "main_zone, so the cluster still uses x: no main zone on n1, n2; x on n3"
            )
        );
        let mut none = facts("-s3");
        (none.layout.zones.quorum, none.layout.zones.main_zone) =
            (QuorumPlacement::Home, Some("paris".to_owned()));
        assert!(problems(&none).contains(
            "no storage node is in zone paris\nleveret.cluster.quorum = home has no effect"
        ));
    }

    #[test]
    fn a_crowded_zone_is_reported_only_if_there_are_three_zones() {
        let find = |nodes, members: [u64; 3]| {
            let set = SetFacts {
                is_changing: false,
                id: SetId(1),
                members: members.map(NodeId).into(),
                voters_needed: 3,
                queues: 0,
            };
            misplaced_voters(&facts(nodes), &set, None, Duration::from_secs(180))
                .map(|one| one.problem)
        };
        let problem = find("xs3 xs3 ys3 zs3", [1, 2, 3]).unwrap();
        assert!(problem.starts_with("zone x has held 2 of its 3 voters for 3 min"));
        assert_eq!(find("xs3 xs3 ys3 zs3", [1, 3, 4]), None);
        assert_eq!(find("xs3 xs3 ys3", [1, 2, 3]), None);
    }
}
