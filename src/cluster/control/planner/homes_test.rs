//! Tests of the planner's rules for home zones.

use super::layout_test::{cluster, settle};
use super::test::{ids, lost};
use super::*;
use leveret_topology::NodeState;
use leveret_topology::QuorumPlacement::{self, Home, Spread};

fn settled(zones: &str, quorum: QuorumPlacement) -> ClusterState {
    let mut state = cluster(zones);
    state.layout.zones.quorum = quorum;
    settle(&mut state);
    state.sets_with_home_queues = state.sets.iter().map(|set| set.id).collect();
    settle(&mut state);
    state
}

/// Returns a word for each set: its home zone, the zone of its leader, and the number of its members at home.
fn homes(state: &ClusterState) -> String {
    let word = |set: &SetRecord| {
        let (home, leader) = (set.home_zone.as_deref(), state.layout.zone(set.leader));
        format!(
            "{}{}{}",
            home.unwrap_or("-"),
            leader.unwrap_or("-"),
            state.layout.count_in(home, &set.members)
        )
    };
    let mut words = Vec::from_iter(state.sets.iter().map(word));
    words.sort();
    words.join(" ")
}

#[test]
fn each_zone_is_the_home_of_its_share_of_the_sets_and_leads_them() {
    for (zones, quorum, expected) in [
        ("aaabbc", Spread, "aa1 aa1 aa1 bb1 bb1 cc1"),
        ("aaabbc", Home, "aa2 aa2 aa2 bb2 bb2 cc1"),
        ("aaabb", Spread, "aa2 aa2 aa2 bb2 bb2"),
        ("abcde", Spread, "aa1 bb1 cc1 dd1 ee1"),
        ("aab", Spread, "aa2 aa2 ba1"),
    ] {
        assert_eq!(
            homes(&settled(zones, quorum)),
            expected,
            "{zones}, {quorum:?}"
        );
    }
}

#[test]
fn a_change_of_the_quorum_setting_moves_replicas_and_no_home() {
    let mut state = settled("aabbcc", Spread);
    let before = Vec::from_iter(state.sets.iter().map(|set| set.home_zone.clone()));
    for (quorum, expected) in [
        (Home, "aa2 aa2 bb2 bb2 cc2 cc2"),
        (Spread, "aa1 aa1 bb1 bb1 cc1 cc1"),
    ] {
        state.layout.zones.quorum = quorum;
        settle(&mut state);
        assert_eq!(homes(&state), expected);
        assert!(state.sets.iter().map(|set| &set.home_zone).eq(&before));
    }
}

#[test]
fn a_leader_leaves_its_home_for_a_failure_or_a_drain_but_not_for_traffic() {
    let mut state = settled("abc", Spread);
    state.load.may_balance = true;
    state.load.sent = state
        .sets
        .iter()
        .map(|set| (set.id, [(NodeId(1), 1 << 30)].into()))
        .collect();
    assert_eq!(settle(&mut state), []);
    state.nodes[2].state = NodeState::Draining;
    settle(&mut state);
    assert!(!homes(&state).contains("cc1"));
    (state.nodes[2].state, state.health) = (NodeState::Active, lost(&[2]));
    settle(&mut state);
    assert!(homes(&state).contains("cc1") && !homes(&state).contains("bb1"));
    state.health = lost(&[]);
    settle(&mut state);
    assert_eq!(homes(&state), "aa1 bb1 cc1");
    state.sets_with_home_queues.clear();
    settle(&mut state);
    assert_eq!(homes(&state), "aa1 ba1 ca1");
}

#[test]
fn a_lost_node_is_replaced_in_its_home_zone_and_new_nodes_bring_their_own_sets() {
    let mut state = settled("aaabbbccc", Home);
    state.health = lost(&[1]);
    settle(&mut state);
    assert_eq!(homes(&state), "aa2 aa2 aa2 bb2 bb2 bb2 cc2 cc2 cc2");
    let grown = cluster("aaabbbcccdd");
    (state.nodes, state.layout.profiles, state.health) =
        (grown.nodes, grown.layout.profiles, lost(&[]));
    settle(&mut state);
    assert_eq!(homes(&state), "aa2 aa2 aa2 bb2 bb2 bb2 cc2 cc2 cc2 dd2 dd2");
}

#[test]
fn the_main_zone_has_a_voter_of_the_topology_and_of_two_zones_its_majority() {
    for (zones, main_zone, expected) in [
        ("aaabbb", "b", (3, 5)),
        ("aabb", "b", (2, 3)),
        ("aaabb", "b", (2, 3)),
        ("aabbcd", "d", (1, 5)),
    ] {
        let mut state = cluster(zones);
        state.layout.zones.main_zone = Some(main_zone.to_owned());
        let founders: Vec<u64> = (1..=5).take(zones.len()).collect();
        let voters = topology_voters(&state, &ids(&founders));
        assert_eq!(topology_voters(&state, &voters), voters);
        let voters = Vec::from_iter(voters);
        assert_eq!(
            (
                state.layout.count_in(Some(main_zone), &voters),
                voters.len()
            ),
            expected,
            "{zones}"
        );
    }
}

#[test]
fn homes_follow_the_zones_when_an_operator_removes_or_adds_them() {
    let mut state = settled("abc", Spread);
    for (zones, expected) in [
        ("---", "--3 --3 --3"),
        ("x--", "--2 --2 xx1"),
        ("xyz", "xx1 yy1 zz1"),
    ] {
        state.layout.profiles = cluster(zones).layout.profiles;
        settle(&mut state);
        assert_eq!(homes(&state), expected);
    }
}
