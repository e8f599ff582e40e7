//! Shows on seeded random clusters that constant input leads to a correct placement, after which nothing changes.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::layout_test::{cluster, set_disks, settle};
use super::test::{ids, lost};
use super::*;
use leveret_topology::{QuorumPlacement, ZoneGoal};

/// Returns a cluster with uneven zones, some access nodes, some full disks, random load, and in half of the cases homes.
fn random_cluster(random: &mut StdRng, nodes: u64) -> ClusterState {
    let zones = &"aaabbcde"[..random.random_range(5..=8)];
    let zones = (0..nodes).map(|node| {
        let zone = char::from(zones.as_bytes()[random.random_range(0..zones.len())]);
        match node >= 3 && random.random_bool(0.15) {
            true => zone.to_ascii_uppercase(),
            false => zone,
        }
    });
    let mut state = cluster(&zones.collect::<String>());
    state.layout.replicas = [3, 3, 5, 7][random.random_range(0..4)];
    state.sets_per_node = 1 + usize::from(nodes % 4 == 1);
    if random.random() {
        state.layout.zones.quorum =
            [QuorumPlacement::Spread, QuorumPlacement::Home][random.random_range(0..2)];
        state.layout.zones.main_zone = Some("b".to_owned());
        state.sets_with_home_queues = (1..=nodes as u32)
            .map(SetId)
            .filter(|_| random.random())
            .collect();
    }
    let disks: Vec<u8> = (0..nodes).map(|_| random.random_range(5..100)).collect();
    set_disks(&mut state, &disks);
    let load = &mut state.load;
    load.may_balance = true;
    for id in 1..=nodes {
        let set = SetId(id as u32);
        load.cpu.insert(NodeId(id), random.random_range(0..=100));
        load.utilisation.insert(set, random.random_range(0..=100));
        load.set_bytes.insert(set, random.random_range(0..8 << 30));
        let mut sender = || NodeId(random.random_range(1..=nodes));
        let sent = [(sender(), 1 << 20), (sender(), (id % 4) << 19)];
        load.sent.insert(set, sent.into());
    }
    state
}

/// Settles the sets and the topology's voters, and checks the result. Returns the number of changes.
fn settle_and_check(state: &mut ClusterState, voters: &mut BTreeSet<NodeId>) -> usize {
    let changes = settle(state).len();
    *voters = topology_voters(state, voters);
    assert_eq!(topology_voters(state, voters), *voters);
    if !state.health.lost.is_empty() {
        return changes;
    }
    let (layout, planner) = (&state.layout, Planner::new(state));
    let topology = (
        SetId::TOPOLOGY,
        voters.iter().copied().collect(),
        layout.zones.main_zone.as_deref(),
    );
    let sets = state
        .sets
        .iter()
        .map(|set| (set.id, set.members.clone(), set.home_zone.as_deref()));
    for (set, members, home) in sets.chain([topology]) {
        let size = layout.voters_wanted(set, &planner.storage);
        assert_eq!(members.len(), size, "set {set}");
        assert!(members.iter().all(|node| planner.storage.contains(node)));
        // The best possible group takes the same number from each zone, from the members and the nodes that have room.
        let mut usable = planner.storage.clone();
        usable.retain(|node| {
            set == SetId::TOPOLOGY || members.contains(node) || planner.has_room(*node, set)
        });
        let (at_home, usable_at_home) = (
            layout.count_in(home, &members),
            layout.count_in(home, &usable),
        );
        match layout.zone_goal(set, home, &planner.storage) {
            ZoneGoal::MajorityIn(_) => {
                let best = (size / 2 + 1)
                    .min(usable_at_home)
                    .max(size.saturating_sub(usable.len() - usable_at_home));
                assert_eq!(at_home, best, "set {set}");
                continue;
            }
            ZoneGoal::VoterIn(_) => assert!(at_home >= usable_at_home.min(1), "set {set}"),
            ZoneGoal::Spread => {}
        }
        let unavoidable = size.saturating_sub(usable.len() - layout.zone_excess(&usable, size));
        assert_eq!(layout.zone_excess(&members, size), unavoidable, "set {set}");
    }
    changes
}

#[test]
fn random_clusters_settle_after_forming_losing_a_zone_and_regaining_it() {
    let sizes = (5..=12).cycle().take(64).chain([16, 20, 25, 30, 40, 50]);
    for (seed, nodes) in (0..).zip(sizes) {
        let mut state = random_cluster(&mut StdRng::seed_from_u64(seed), nodes);
        let mut voters = ids(&[1, 2, 3, 4, 5]);
        let mut zone: Vec<u64> = (1..=nodes).collect();
        zone.retain(|node| state.layout.zone(NodeId(*node)) == Some("b"));
        let changes = [&[][..], &zone, &[]].map(|down| {
            state.health = lost(down);
            settle_and_check(&mut state, &mut voters)
        });
        let limit = state.sets.len() * (state.layout.replicas + 5);
        assert!(
            changes.iter().all(|count| *count <= limit),
            "seed {seed}: {changes:?} changes on {nodes} nodes"
        );
    }
}
