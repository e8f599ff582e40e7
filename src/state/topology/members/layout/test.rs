//! Tests of the values that the cluster derives from the profiles of its nodes.

use super::*;
use crate::Topology;
use crate::{Formation, MembersCommand, NodeState, TopologyCommand};
use leveret_base::coding::Reader;
use leveret_base::{ClusterLevel, Timestamp};
use leveret_queue::Meta;

/// Applies a command after encoding and decoding it, and replaces the topology with its own snapshot.
fn run(topology: &mut Topology, command: TopologyCommand) {
    let mut bytes = Vec::new();
    command.encode(&mut bytes);
    let decoded = TopologyCommand::decode(&mut Reader::new(&bytes)).unwrap();
    assert_eq!(decoded, command);
    let (index, now) = (1, Timestamp(1));
    topology.apply(Meta { index, now }, decoded);
    let layout = topology.members().layout().clone();
    topology.restore(&topology.snapshot()).unwrap();
    assert_eq!(*topology.members().layout(), layout);
}

/// Returns a cluster of three nodes that have each started `starts` times.
fn cluster(starts: u64) -> Topology {
    let node = |id| NodeRecord {
        id: NodeId(id),
        name: format!("n{id}"),
        address: String::new(),
        token: id,
        incarnation: starts,
        state: NodeState::Active,
    };
    let nodes = (1..=3).map(node).collect();
    let (mut topology, level) = (Topology::new(), ClusterLevel::SIXTH);
    for command in [
        MembersCommand::Form(Formation { cluster: 7, nodes }),
        MembersCommand::EnableLevel { level },
    ] {
        run(&mut topology, TopologyCommand::Members(command));
    }
    topology
}

fn store(topology: &mut Topology, node: u64, change: impl Fn(&mut NodeProfile)) {
    let (node, mut profile) = (NodeId(node), NodeProfile::default());
    change(&mut profile);
    let command = TopologyCommand::Members(MembersCommand::SetProfile { node, profile });
    assert_eq!(command.required_level(), ClusterLevel::SIXTH);
    run(topology, command);
}

#[test]
fn the_number_of_replicas_changes_only_when_all_nodes_agree() {
    let mut topology = cluster(1);
    for (node, configured, in_force) in [(1, 5, 3), (2, 5, 3), (3, 5, 5), (1, 7, 5), (2, 7, 5)] {
        store(&mut topology, node, |one| one.replicas = configured);
        assert_eq!(topology.members().layout().replicas, in_force);
    }
    let (node, state) = (NodeId(3), NodeState::Leaving);
    let forget = MembersCommand::SetState { node, state };
    run(&mut topology, TopologyCommand::Members(forget));
    assert_eq!(topology.members().layout().replicas, 7);
}

#[test]
fn only_a_new_cluster_derives_its_number_of_sets_from_its_smallest_storage_node() {
    for (starts, cores, sets) in [(1, 2, 1), (1, 7, 1), (1, 16, 4), (1, 96, 8), (2, 16, 1)] {
        let mut topology = cluster(starts);
        store(&mut topology, 1, |one| one.role = NodeRole::Access);
        store(&mut topology, 2, |one| one.cores = 128);
        store(&mut topology, 3, |one| one.cores = cores);
        assert_eq!(topology.members().layout().sets_per_node(), sets);
        store(&mut topology, 3, |one| one.cores = 12);
        assert_eq!(topology.members().layout().sets_per_node(), sets);
        store(&mut topology, 3, |one| one.sets_per_node = Some(2));
        store(&mut topology, 2, |one| one.sets_per_node = Some(3));
        assert_eq!(topology.members().layout().sets_per_node(), 3);
    }
}

#[test]
fn group_sizes_follow_the_nodes_and_their_zones() {
    // The zone of each node, the configured replicas, and the voters of a broker set and of the topology.
    for (zones, replicas, expected) in [
        ("----", 3, [3, 4]),
        ("------", 5, [5, 5]),
        ("-------", 7, [7, 7]),
        ("aabc", 5, [3, 3]),
        ("aabbcc", 3, [3, 5]),
        ("aabbcc", 7, [5, 5]),
        ("aaaabc", 3, [3, 3]),
        ("aaaabc", 5, [5, 5]),
        ("aaabbb", 3, [3, 5]),
    ] {
        let profile = |zone: char| NodeProfile {
            zone: (zone != '-').then(|| zone.to_string()),
            ..NodeProfile::default()
        };
        let layout = Layout {
            profiles: (1..).map(NodeId).zip(zones.chars().map(profile)).collect(),
            replicas,
            default_sets_per_node: None,
        };
        let nodes: Vec<NodeId> = layout.profiles.keys().copied().collect();
        let sizes = [SetId(1), SetId::TOPOLOGY].map(|set| layout.voters_wanted(set, &nodes));
        assert_eq!(sizes, expected, "{zones} with {replicas} replicas");
    }
}
