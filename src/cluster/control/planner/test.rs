//! Tests of the planner's rules for failures, draining and equal counts.

use super::*;
use leveret_topology::NodeState;

/// Plans for a cluster without zones and load reports.
fn plan(
    nodes: &[NodeRecord],
    sets: &[SetRecord],
    groups: &BTreeMap<SetId, GroupStatus>,
    health: &NodeHealth,
    sets_per_node: usize,
) -> Vec<MembersCommand> {
    let state = ClusterState {
        nodes: nodes.to_vec(),
        sets: sets.to_vec(),
        health: health.clone(),
        sets_per_node,
        ..ClusterState::default()
    };
    let changes = super::plan(&state, groups).into_iter();
    changes.map(|change| change.command).collect()
}

fn topology_voters(
    nodes: &[NodeRecord],
    voters: &BTreeSet<NodeId>,
    health: &NodeHealth,
) -> BTreeSet<NodeId> {
    let state = ClusterState {
        nodes: nodes.to_vec(),
        health: health.clone(),
        ..ClusterState::default()
    };
    super::topology_voters(&state, voters)
}

pub(super) fn active(count: u64) -> Vec<NodeRecord> {
    let node = |id| NodeRecord {
        id: NodeId(id),
        name: format!("n{id}"),
        address: String::new(),
        token: id,
        incarnation: 1,
        state: NodeState::Active,
    };
    (1..=count).map(node).collect()
}

/// Returns `count` nodes, of which the last one has this state.
fn with_last(count: u64, state: NodeState) -> Vec<NodeRecord> {
    let mut nodes = active(count);
    nodes.last_mut().unwrap().state = state;
    nodes
}

pub(super) fn ids<C: FromIterator<NodeId>>(ids: &[u64]) -> C {
    ids.iter().copied().map(NodeId).collect()
}

pub(super) fn set(id: u32, members: &[u64], leader: u64) -> SetRecord {
    SetRecord {
        id: SetId(id),
        members: ids(members),
        leader: NodeId(leader),
        generation: 0,
        ..SetRecord::default()
    }
}

/// Returns the sets of a newly formed cluster: each is on three neighbouring nodes.
pub(super) fn ring(nodes: u64) -> Vec<SetRecord> {
    let one = |at: u64| {
        let mut members = [0, 1, 2].map(|step| (at + step) % nodes + 1);
        members.sort_unstable();
        set(at as u32 + 1, &members, at + 1)
    };
    (0..nodes).map(one).collect()
}

pub(super) fn lost(nodes: &[u64]) -> NodeHealth {
    NodeHealth {
        unreachable: ids(nodes),
        lost: ids(nodes),
    }
}

fn unreachable(nodes: &[u64]) -> NodeHealth {
    NodeHealth {
        unreachable: ids(nodes),
        lost: BTreeSet::new(),
    }
}

/// Returns groups that match their records and have a leader if a majority answers.
pub(super) fn groups(sets: &[SetRecord], health: &NodeHealth) -> BTreeMap<SetId, GroupStatus> {
    let group = |set: &SetRecord| {
        let members = set.members.iter();
        let up = members.filter(|node| !health.unreachable.contains(node));
        GroupStatus {
            has_leader: up.count() * 2 > set.members.len(),
            ..GroupStatus::as_recorded(set)
        }
    };
    sets.iter().map(|set| (set.id, group(set))).collect()
}

/// Applies plans until the sets no longer change.
fn settle(nodes: &[NodeRecord], sets: &[SetRecord], health: &NodeHealth) -> Vec<SetRecord> {
    let mut sets = sets.to_vec();
    for _ in 0..40 {
        let before = sets.clone();
        for change in plan(nodes, &before, &groups(&before, health), health, 1) {
            let MembersCommand::PutSet(mut new) = change else {
                continue;
            };
            assert!(new.members.contains(&new.leader), "{new:?}");
            match sets.iter_mut().find(|set| set.id == new.id) {
                Some(old) => *old = new,
                None => {
                    new.id = SetId(sets.len() as u32 + 1);
                    sets.push(new);
                }
            }
        }
        if sets == before {
            return sets;
        }
    }
    panic!("the plan does not settle: {sets:?}");
}

/// Plans for one set whose Raft group has these voters.
fn plan_one(
    nodes: &[NodeRecord],
    set: &SetRecord,
    voters: &[u64],
    health: &NodeHealth,
) -> Vec<MembersCommand> {
    let group = GroupStatus {
        voters: ids(voters),
        ..GroupStatus::as_recorded(set)
    };
    let groups = BTreeMap::from([(set.id, group)]);
    plan(nodes, std::slice::from_ref(set), &groups, health, 0)
}

pub(super) fn replicas_on(sets: &[SetRecord], node: u64) -> usize {
    let sets = sets.iter();
    sets.filter(|set| set.members.contains(&NodeId(node)))
        .count()
}

#[test]
fn a_balanced_cluster_is_left_alone() {
    for count in 3..=9 {
        let sets = ring(count);
        assert_eq!(settle(&active(count), &sets, &lost(&[])), sets);
    }
}

#[test]
fn nodes_that_join_receive_equal_shares_of_replicas_and_leaderships() {
    for count in [3, 5] {
        let sets = settle(&active(count), &[set(1, &[1], 1)], &lost(&[]));
        assert_eq!(sets.len() as u64, count);
        assert!((1..=count).all(|node| replicas_on(&sets, node) == 3));
        let leaders: BTreeSet<NodeId> = sets.iter().map(|set| set.leader).collect();
        assert!(count != 3 || leaders.len() == 3, "{sets:?}");
    }
}

#[test]
fn each_node_leads_the_configured_number_of_sets() {
    let changes = plan(&active(3), &[], &BTreeMap::new(), &lost(&[]), 4);
    let leads = |node: u64| {
        let led = changes.iter().filter(
            |change| matches!(change, MembersCommand::PutSet(set) if set.leader == NodeId(node)),
        );
        led.count()
    };
    assert_eq!((changes.len(), [1, 2, 3].map(leads)), (12, [4, 4, 4]));
}

#[test]
fn a_drained_node_gives_up_its_replicas_and_gets_them_back_when_undrained() {
    let without = settle(&with_last(4, NodeState::Draining), &ring(4), &lost(&[]));
    assert_eq!(replicas_on(&without, 4), 0);
    let back = settle(&active(4), &without, &lost(&[]));
    assert_eq!(replicas_on(&back, 4), 3, "{back:?}");
    assert!(back.iter().any(|set| set.leader == NodeId(4)), "{back:?}");
    assert!(back.iter().all(|set| set.members.len() == 3), "{back:?}");
}

#[test]
fn a_drained_node_of_three_keeps_voting_and_leads_nothing() {
    let nodes = with_last(3, NodeState::Draining);
    // Earlier releases left such a cluster with two members in each set.
    let shrunk = [set(1, &[1, 2], 1), set(2, &[1, 2], 2), set(3, &[1, 2], 1)];
    for before in [&ring(3)[..], &shrunk] {
        let sets = settle(&nodes, before, &lost(&[]));
        assert_eq!(replicas_on(&sets, 3), 3, "{sets:?}");
        assert!(sets.iter().all(|set| set.leader != NodeId(3)), "{sets:?}");
    }
}

#[test]
fn a_lost_member_is_replaced_only_if_a_spare_node_exists() {
    let kept = settle(&active(3), &ring(3), &lost(&[3]));
    assert_eq!(replicas_on(&kept, 3), 3);
    assert!(kept.iter().all(|set| set.leader != NodeId(3)), "{kept:?}");
    let moved = settle(&active(4), &ring(3), &lost(&[3]));
    assert_eq!(replicas_on(&moved, 3), 0);
    assert!(moved.iter().all(|set| set.members.len() == 3), "{moved:?}");
}

#[test]
fn sets_are_unchanged_without_quorum_or_during_an_outage() {
    for count in 5..=9_u64 {
        let (nodes, before) = (active(count), ring(count));
        for mask in 0..1_u32 << count {
            let down: Vec<u64> = (1..=count).filter(|id| mask >> (id - 1) & 1 == 1).collect();
            let after = settle(&nodes, &before, &lost(&down));
            assert_eq!(after.len(), before.len());
            for (before, after) in before.iter().zip(&after) {
                let missing = |set: &SetRecord| {
                    let members = set.members.iter();
                    members.filter(|node| down.contains(&node.0)).count()
                };
                if missing(before) >= 2 || down.len() as u64 * 3 > count {
                    assert_eq!(after, before, "{down:?} of {count} are down");
                } else {
                    let found = (missing(after), after.members.len());
                    assert_eq!(found, (0, 3), "{down:?} of {count} are down");
                }
            }
        }
    }
}

#[test]
fn unreachable_node_keeps_its_replicas_and_receives_none() {
    let sets = settle(&active(4), &ring(3), &unreachable(&[4]));
    assert_eq!(sets, ring(3));
    assert_eq!(settle(&active(4), &ring(4), &unreachable(&[4])), ring(4));
}

#[test]
fn a_set_finishes_one_membership_change_before_the_next_begins() {
    let mut nodes = active(5);
    nodes[1].state = NodeState::Draining;
    let record = set(1, &[1, 2, 4], 1);
    assert_eq!(plan_one(&nodes, &record, &[1, 2, 3], &lost(&[])), []);
    let next = MembersCommand::PutSet(set(1, &[1, 3, 4], 1));
    assert_eq!(plan_one(&nodes, &record, &[1, 2, 4], &lost(&[])), [next]);
}

#[test]
fn a_change_is_withdrawn_if_its_new_member_is_lost_before_it_votes() {
    let changes = plan_one(&active(4), &set(1, &[1, 2, 4], 1), &[1, 2, 3], &lost(&[4]));
    assert_eq!(changes, [MembersCommand::PutSet(set(1, &[1, 2, 3], 1))]);
}

#[test]
fn a_forgotten_node_is_removed_only_after_it_has_stopped_voting() {
    let nodes = with_last(4, NodeState::Leaving);
    let sets = settle(&nodes, &ring(4), &lost(&[]));
    assert_eq!(replicas_on(&sets, 4), 0);
    assert!(sets.iter().all(|set| set.members.len() == 3));
    let record = set(1, &[1, 2, 3], 1);
    assert_eq!(plan_one(&nodes, &record, &[1, 2, 4], &lost(&[])), []);
    let removal = MembersCommand::RemoveNode { node: NodeId(4) };
    assert_eq!(plan_one(&nodes, &record, &[1, 2, 3], &lost(&[])), [removal]);
}

#[test]
fn a_forgotten_node_that_runs_keeps_voting_until_its_successor_answers() {
    let (nodes, record) = (with_last(4, NodeState::Leaving), set(1, &[1, 2, 4], 1));
    assert_eq!(
        plan_one(&nodes, &record, &[1, 2, 4], &unreachable(&[3])),
        []
    );
}

#[test]
fn a_nameless_record_loses_its_replicas_and_its_vote_and_is_removed() {
    let mut nodes = active(4);
    (nodes[3].name, nodes[3].token) = (String::new(), 0);
    let health = unreachable(&[4]);
    let sets = settle(&nodes, &ring(4), &health);
    assert_eq!(replicas_on(&sets, 4), 0);
    let voters = topology_voters(&nodes, &ids(&[1, 2, 3, 4]), &health);
    assert_eq!(voters, ids(&[1, 2, 3]));
    let last = plan(&nodes, &sets, &groups(&sets, &health), &health, 1);
    assert_eq!(last, [MembersCommand::RemoveNode { node: NodeId(4) }]);
}

#[test]
fn topology_voters_are_replaced_like_replicas() {
    const FIRST: &[u64] = &[1, 2, 3, 4, 5];
    let draining = |count| with_last(count, NodeState::Draining);
    let cases: [(Vec<NodeRecord>, &[u64], NodeHealth, &[u64]); 9] = [
        (active(7), &[1], lost(&[]), FIRST),
        (active(7), FIRST, unreachable(&[2]), FIRST),
        (active(7), FIRST, lost(&[2]), &[1, 3, 4, 5, 6]),
        (active(7), &[1, 3, 4, 5, 6], lost(&[]), &[1, 3, 4, 5, 6]),
        (active(7), FIRST, lost(&[1, 2, 7]), FIRST),
        (active(5), FIRST, lost(&[2]), FIRST),
        (draining(3), &[1, 2, 3], lost(&[]), &[1, 2, 3]),
        (draining(4), &[1, 2, 3, 4], lost(&[]), &[1, 2, 3]),
        (draining(5), FIRST, lost(&[]), FIRST),
    ];
    for (nodes, before, health, after) in cases {
        let chosen = topology_voters(&nodes, &ids(before), &health);
        assert_eq!(chosen, ids(after), "from {before:?} with {health:?}");
    }
}
