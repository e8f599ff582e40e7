//! Tests of the rules for cluster members.

use crate::{Formation, MembersCommand, NodeRecord, NodeState, Topology, TopologyCommand};
use leveret_base::{ClusterLevel, NodeId, Timestamp};
use leveret_queue::Meta;

const META: Meta = Meta {
    index: 1,
    now: Timestamp(1),
};

/// Returns a topology at `level` in which node 2 has joined, was removed, and has then announced its start.
fn after_removed_node_starts(level: ClusterLevel) -> Topology {
    let founder = NodeRecord {
        id: NodeId(1),
        name: "rabbit@a".to_owned(),
        address: "a:1".to_owned(),
        token: 1,
        incarnation: 0,
        state: NodeState::Active,
    };
    let mut topology = Topology::new();
    for command in [
        MembersCommand::Form(Formation {
            cluster: 7,
            nodes: vec![founder],
        }),
        MembersCommand::EnableLevel { level },
        MembersCommand::AddNode {
            name: "rabbit@b".to_owned(),
            address: "b:1".to_owned(),
            token: 2,
        },
        MembersCommand::RemoveNode { node: NodeId(2) },
    ] {
        topology.apply(META, TopologyCommand::Members(command));
    }
    let start = TopologyCommand::OpenNode {
        node: NodeId(2),
        incarnation: 1,
        first: None,
    };
    topology.apply(META, start);
    topology
}

#[test]
fn a_removed_node_cannot_create_its_record_again() {
    let topology = after_removed_node_starts(ClusterLevel::SIXTH);
    assert!(topology.members().has_left(NodeId(2)));
    assert_eq!(topology.members().nodes().count(), 1);
}

#[test]
fn below_level_six_the_record_returns_and_counts_as_leaving() {
    let topology = after_removed_node_starts(ClusterLevel::FIFTH);
    let leaving: Vec<bool> = topology
        .members()
        .nodes()
        .map(NodeRecord::is_leaving)
        .collect();
    assert_eq!(leaving, [false, true]);
}

#[test]
fn node_ids_continue_beyond_1023_from_level_six_on() {
    for (level, highest) in [(ClusterLevel::FIFTH, 1023), (ClusterLevel::SIXTH, 1102)] {
        let mut topology = after_removed_node_starts(level);
        for token in 10..1110 {
            let (name, address) = ("rabbit@c".to_owned(), "c:1".to_owned());
            let add = MembersCommand::AddNode {
                name,
                address,
                token,
            };
            topology.apply(META, TopologyCommand::Members(add));
        }
        assert_eq!(
            topology.members().nodes().last().unwrap().id,
            NodeId(highest)
        );
    }
}
