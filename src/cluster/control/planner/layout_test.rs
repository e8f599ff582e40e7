//! Tests of the planner's rules for zones, roles, set sizes, disks and load.

use super::test::{active, groups, ids, lost, replicas_on, ring, set};
use super::*;
use leveret_topology::{NodeProfile, NodeRole, NodeState};

const GIB: u64 = 1 << 30;

/// Returns a newly formed cluster. Each letter is a node's zone, `-` is no zone, and a capital letter is an access node.
pub(super) fn cluster(zones: &str) -> ClusterState {
    let profile = |zone: char| NodeProfile {
        zone: (zone != '-').then(|| zone.to_ascii_lowercase().to_string()),
        role: [NodeRole::Storage, NodeRole::Access][usize::from(zone.is_uppercase())],
        ..NodeProfile::default()
    };
    let mut state = ClusterState {
        nodes: active(zones.len() as u64),
        sets: ring(zones.len() as u64),
        sets_per_node: 1,
        ..ClusterState::default()
    };
    state.layout.profiles = (1..).map(NodeId).zip(zones.chars().map(profile)).collect();
    state
}

/// Like [`cluster`], after the plans that give the sets their home zones.
fn cluster_with_homes(zones: &str) -> ClusterState {
    let mut state = cluster(zones);
    while state.sets.iter().any(|set| set.home_zone.is_none()) {
        assert!(!step(&mut state).is_empty());
    }
    state
}

/// Applies one plan, checks that it keeps the limits on moves, and returns it.
fn step(state: &mut ClusterState) -> Vec<Change> {
    let changes = plan(state, &groups(&state.sets, &state.health));
    let mut receivers = Vec::new();
    for change in &changes {
        if let MembersCommand::RemoveNode { node } = &change.command {
            state.nodes.retain(|record| record.id != *node);
        }
        let MembersCommand::PutSet(new) = &change.command else {
            continue;
        };
        assert!(new.members.contains(&new.leader), "{change:?}");
        let Some(old) = state.sets.iter_mut().find(|set| set.id == new.id) else {
            let id = SetId(state.sets.len() as u32 + 1);
            state.sets.push(SetRecord { id, ..new.clone() });
            continue;
        };
        let [before, after] = [&*old, new].map(|set| BTreeSet::from_iter(set.members.clone()));
        let (added, removed) = (&after - &before, &before - &after);
        let is_single = added.len() <= 1 || before.len() < SetRecord::REPLICAS;
        assert!(is_single && removed.len() <= 1, "{old:?}: {change:?}");
        if !added.is_empty() && !state.empty_sets.contains(&new.id) {
            let is_first = |other: &BTreeSet<NodeId>| other.is_disjoint(&added);
            assert!(receivers.iter().all(is_first), "{changes:?}");
            receivers.push(added);
        }
        *old = new.clone();
    }
    assert!(receivers.len() <= nodes::MOVES_MAX, "{changes:?}");
    changes
}

/// Applies plans until one is empty, and returns all their changes.
pub(super) fn settle(state: &mut ClusterState) -> Vec<Change> {
    let mut all = Vec::new();
    for _ in 0..20 + state.sets.len() * 8 {
        let changes = step(state);
        if changes.is_empty() {
            return all;
        }
        all.extend(changes);
    }
    panic!("the plan does not settle: {:?}", step(state));
}

fn crowded_sets(state: &ClusterState) -> usize {
    let is_crowded = |set: &&SetRecord| state.layout.crowded_zones(&set.members).count() > 0;
    state.sets.iter().filter(is_crowded).count()
}

/// Gives each node a disk of 100 GiB that is full to this percentage.
pub(super) fn set_disks(state: &mut ClusterState, used: &[u8]) {
    for (node, used) in (1..).map(NodeId).zip(used) {
        state.load.disk_used.insert(node, *used);
        let free = u64::from(100 - used) * GIB;
        state.load.disk_free.insert(node, free);
    }
}

#[test]
fn a_new_cluster_spreads_all_its_sets_over_the_zones_in_one_plan() {
    let mut state = cluster_with_homes("aabbcc");
    state.empty_sets = state.sets.iter().map(|set| set.id).collect();
    assert_eq!(crowded_sets(&state), 6);
    let changes = step(&mut state);
    assert_eq!(changes[0].reason, "zone a held 2 of its 3 replicas");
    assert_eq!(crowded_sets(&state), 0);
    settle(&mut state);
    assert!((1..=6).all(|node| replicas_on(&state.sets, node) == 3));
}

#[test]
fn a_lost_zone_is_replaced_in_the_others_and_used_again_when_it_returns() {
    let mut state = cluster("aabbcc");
    settle(&mut state);
    state.health = lost(&[5, 6]);
    settle(&mut state);
    assert_eq!([5, 6].map(|node| replicas_on(&state.sets, node)), [0, 0]);
    assert!(state.sets.iter().all(|set| set.members.len() == 3));
    state.health = lost(&[]);
    settle(&mut state);
    assert_eq!(crowded_sets(&state), 0);
}

#[test]
fn the_topologys_voters_are_spread_over_the_zones_and_exclude_access_nodes() {
    for (zones, expected) in [
        ("aaabbc", &[2, 3, 4, 5, 6][..]),
        ("aaaabc", &[2, 5, 6]),
        ("ABabcC", &[3, 4, 5]),
        ("AAAAA", &[1, 2, 3, 4, 5]),
    ] {
        let state = cluster(zones);
        let voters = topology_voters(&state, &ids(&[1, 2, 3, 4, 5]));
        assert_eq!(voters, ids(expected), "{zones}");
        assert_eq!(topology_voters(&state, &voters), voters);
    }
}

#[test]
fn sets_grow_and_shrink_by_one_member_and_keep_their_zones() {
    let mut state = cluster("aaabbbccc");
    for replicas in [7, 5, 3] {
        state.layout.replicas = replicas;
        settle(&mut state);
        assert!(state.sets.iter().all(|set| set.members.len() == replicas));
        assert_eq!(crowded_sets(&state), 0);
    }
}

#[test]
fn a_second_lost_member_waits_until_the_first_is_replaced() {
    let mut state = cluster("abcdefg");
    (state.layout.replicas, state.sets_per_node) = (5, 0);
    (state.sets, state.health) = (vec![set(1, &[1, 2, 3, 4, 5], 1)], lost(&[4, 5]));
    let before = groups(&state.sets, &state.health);
    assert_eq!(step(&mut state).len(), 1);
    assert_eq!(plan(&state, &before), []);
    settle(&mut state);
    assert_eq!(state.sets, [set(1, &[1, 2, 3, 6, 7], 1)]);
}

#[test]
fn a_stalled_move_is_withdrawn_and_goes_to_another_node() {
    let mut state = cluster("aabcc");
    (state.sets, state.sets_per_node) = (vec![set(1, &[1, 2, 3], 1)], 0);
    let before = groups(&state.sets, &state.health);
    step(&mut state);
    assert_eq!(state.sets, [set(1, &[1, 3, 4], 1)]);
    assert_eq!(plan(&state, &before), []);
    state
        .stalled_sets
        .insert(SetId(1), Duration::from_secs(600));
    let [withdrawal] = &plan(&state, &before)[..] else {
        panic!("expected one change");
    };
    state.sets = vec![set(1, &[1, 2, 3], 1)];
    assert_eq!(
        withdrawal.command,
        MembersCommand::PutSet(state.sets[0].clone())
    );
    assert_eq!(withdrawal.goal, Goal::Withdrawal(NodeId(4)));
    state.failed_nodes = ids(&[4]);
    settle(&mut state);
    assert_eq!(state.sets, [set(1, &[1, 3, 5], 1)]);
}

#[test]
fn moves_that_are_under_way_count_towards_the_limits() {
    let mut state = cluster_with_homes("aaaaabbbbbccccc");
    let before = groups(&state.sets, &state.health);
    assert_eq!(step(&mut state).len(), nodes::MOVES_MAX);
    let more = plan(&state, &before);
    assert!(
        more.iter().all(|one| !one.reason.contains("replicas")),
        "{more:?}"
    );
}

#[test]
fn a_node_receives_nothing_before_it_has_stated_its_role() {
    let mut state = cluster("abca");
    state.sets = ring(3);
    state.layout.profiles.remove(&NodeId(4));
    state.health = lost(&[3]);
    settle(&mut state);
    assert_eq!(replicas_on(&state.sets, 4), 0);
}

#[test]
fn a_replica_leaves_a_full_disk_only_for_a_node_with_room_in_a_suitable_zone() {
    // The disks of nodes 1 and 4, the zone of node 4, whether balancing is on, and whether the replica of 10 GiB moves.
    for (source, target, zone, may_balance, moves) in [
        (86, 59, 'a', true, true),
        (85, 10, 'a', true, false),
        (86, 60, 'a', true, false),
        (99, 10, 'b', true, false),
        (99, 10, 'a', false, false),
    ] {
        let mut state = cluster(&format!("abc{zone}"));
        (state.sets, state.sets_per_node) = (vec![set(1, &[1, 2, 3], 2)], 0);
        set_disks(&mut state, &[source, 50, 50, target]);
        state.load.set_bytes.insert(SetId(1), 10 * GIB);
        state.load.may_balance = may_balance;
        state.resting_nodes = ids(&[1]);
        assert_eq!(settle(&mut state), []);
        state.resting_nodes.clear();
        let reasons: Vec<_> = settle(&mut state)
            .into_iter()
            .map(|one| one.reason)
            .collect();
        let reason =
            "the disk of n1 is 86% full, and that of n4 will be 69% full with the set's 10240 MiB";
        assert_eq!(reasons, [reason][..usize::from(moves)]);
    }
}

#[test]
fn a_full_node_receives_a_replica_only_to_replace_a_lost_one() {
    let mut state = cluster("abcd");
    state.sets = ring(3);
    set_disks(&mut state, &[10, 10, 10, 81]);
    settle(&mut state);
    assert_eq!(replicas_on(&state.sets, 4), 0);
    state.health = lost(&[3]);
    settle(&mut state);
    assert_eq!(replicas_on(&state.sets, 4), state.sets.len());
}

fn leaders(state: &ClusterState) -> Vec<u64> {
    state.sets.iter().map(|set| set.leader.0).collect()
}

#[test]
fn a_leader_follows_its_clients_with_hysteresis() {
    let mut state = cluster("abcA");
    (state.sets, state.load.may_balance) = (ring(3), true);
    // The share of the access node in zone a, and the leaders of the three sets.
    for (share, expected) in [(60, [1, 2, 3]), (70, [1, 1, 1]), (55, [1, 1, 1])] {
        let sent = BTreeMap::from([(NodeId(4), share << 20), (NodeId(2), (100 - share) << 20)]);
        state.load.sent = (1..=3).map(|set| (SetId(set), sent.clone())).collect();
        settle(&mut state);
        assert_eq!(leaders(&state), expected, "{share}%");
    }
    state.load.sent.clear();
    settle(&mut state);
    assert_eq!(BTreeSet::from_iter(leaders(&state)).len(), 3);
}

#[test]
fn a_busy_set_leaves_an_overloaded_node_and_does_not_return_for_its_clients() {
    let mut state = cluster("---");
    state.load.may_balance = true;
    state.load.cpu = (1..).map(NodeId).zip([90, 40, 30]).collect();
    state.load.sent = [(SetId(1), [(NodeId(1), GIB)].into())].into();
    assert_eq!(settle(&mut state), []);
    state.load.utilisation.insert(SetId(1), 60);
    state.resting_sets.insert(SetId(1));
    assert_eq!(settle(&mut state), []);
    state.resting_sets.clear();
    assert_eq!(settle(&mut state)[0].goal, Goal::Cpu(NodeId(1)));
    // An idle set takes its place, which keeps the counts equal.
    assert_eq!(leaders(&state), [3, 2, 1]);
}

/// Returns how many sets of rank 0 each node leads.
fn first_sets_led(state: &ClusterState) -> Vec<usize> {
    let first = || state.sets.iter().filter(|set| set.rank == 0);
    let led = |node: &NodeRecord| first().filter(|set| set.leader == node.id).count();
    state.nodes.iter().map(led).collect()
}

#[test]
fn every_node_leads_a_set_of_rank_0_after_an_upgrade_a_drain_and_growth() {
    for zones in ["---", "-----"] {
        let (mut state, nodes) = (cluster(zones), zones.len());
        state.sets_per_node = 4;
        settle(&mut state);
        // The sets of a release before 0.5.0 have no ranks.
        state.sets.iter_mut().for_each(|set| set.rank = 0);
        assert_eq!(first_sets_led(&state), vec![4; nodes]);
        let changes = settle(&mut state);
        assert_eq!(first_sets_led(&state), vec![1; nodes]);
        assert_eq!(
            changes[0].reason,
            format!("rank 0 had {} sets and needs {nodes}", nodes * 4)
        );
        let ranks = |state: &ClusterState| {
            Vec::from_iter(state.sets.iter().take(nodes * 4).map(|set| set.rank))
        };
        let before = ranks(&state);
        for node in [0, 1] {
            for change in [NodeState::Draining, NodeState::Active] {
                state.nodes[node].state = change;
                settle(&mut state);
            }
            assert_eq!(first_sets_led(&state), vec![1; nodes], "{:?}", state.sets);
        }
        let grown = cluster(&format!("{zones}---"));
        (state.nodes, state.layout) = (grown.nodes, grown.layout);
        settle(&mut state);
        assert_eq!(first_sets_led(&state), vec![1; nodes + 3]);
        assert_eq!(ranks(&state), before);
    }
}

#[test]
fn the_sets_with_queues_have_rank_0_after_a_replacement_and_after_a_restore() {
    let resize = |state: &mut ClusterState, nodes: usize| {
        let resized = cluster(&"-".repeat(nodes));
        (state.nodes, state.layout) = (resized.nodes, resized.layout);
        settle(state);
    };
    let mut state = cluster("---");
    (state.sets_per_node, state.empty_sets) = (4, (4..=16).map(SetId).collect());
    settle(&mut state);
    resize(&mut state, 4);
    state.nodes[1].state = NodeState::Leaving;
    settle(&mut state);
    assert_eq!(first_sets_led(&state), [1, 1, 1]);
    assert!(
        state.sets[..3].iter().all(|set| set.rank == 0),
        "{:?}",
        state.sets
    );
    for set in &mut state.sets {
        (set.members, set.leader) = (ids(&[1]), NodeId(1));
    }
    (1..=3).for_each(|nodes| resize(&mut state, nodes));
    assert_eq!(first_sets_led(&state), [1, 1, 1]);
    assert!(
        state.sets[..3].iter().all(|set| set.rank == 0),
        "{:?}",
        state.sets
    );
}

#[test]
fn an_upgrade_copies_no_replica_to_balance_the_ranks() {
    let mut state = cluster("----");
    (state.sets, state.sets_per_node) = (ring(3), 4);
    settle(&mut state);
    let members =
        |state: &ClusterState| Vec::from_iter(state.sets.iter().map(|set| set.members.clone()));
    let before = members(&state);
    settle(&mut state);
    assert_eq!(members(&state), before);
}
