//! Tests of the values that the cluster derives from the profiles of its nodes.

use super::*;
use crate::Topology;
use crate::test::{args, long, queue};
use crate::{
    ApplyTo, DeclareQueue, Formation, HOME_ZONE, MembersCommand, NodeState, Pattern, Policy,
    PolicyScope, QuorumPlacement, SettingsCommand, TopologyCommand,
};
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
            ..Layout::default()
        };
        let nodes: Vec<NodeId> = layout.profiles.keys().copied().collect();
        let sizes = [SetId(1), SetId::TOPOLOGY].map(|set| layout.voters_wanted(set, &nodes));
        assert_eq!(sizes, expected, "{zones} with {replicas} replicas");
    }
}

/// Returns a cluster at the newest level, in which node N and set N are in zone zN, and whose main zone is z3.
fn cluster_with_zones() -> Topology {
    let mut topology = cluster(1);
    let vhost = TopologyCommand::AddVhost {
        name: "/".into(),
        default_queue_type: String::new(),
    };
    run(&mut topology, vhost);
    run(
        &mut topology,
        TopologyCommand::Members(MembersCommand::EnableLevel {
            level: ClusterLevel::NEWEST,
        }),
    );
    for id in 1..=3 {
        assert_eq!(
            topology.members().layout().zones,
            ZoneSettings::default(),
            "the nodes disagree"
        );
        store(&mut topology, id, |profile| {
            profile.zone = Some(format!("z{id}"))
        });
        let set = topology.members().set(SetId(id as u32)).unwrap().clone();
        let set = SetRecord {
            rank: id as usize,
            home_zone: Some(format!("z{id}")),
            ..set
        };
        let settings = ZoneSettings {
            quorum: QuorumPlacement::Home,
            main_zone: Some("z3".into()),
        };
        for command in [
            MembersCommand::PutSet(set.clone()),
            MembersCommand::SetZoneSettings {
                node: NodeId(id),
                settings,
            },
        ] {
            let command = TopologyCommand::Members(command);
            assert_eq!(command.required_level(), ClusterLevel::EIGHTH);
            run(&mut topology, command);
        }
        assert_eq!(topology.members().set(set.id), Some(&set));
    }
    topology
}

#[test]
fn a_home_zone_comes_from_a_policy_the_leader_locator_or_the_main_zone() {
    let mut topology = cluster_with_zones();
    let local = args(&[("x-queue-leader-locator", long("client-local"))]);
    for (name, arguments, expected) in [
        ("plain", args(&[]), None),
        ("local", local.clone(), Some("z1")),
        ("subscription:t/s", local, Some("z3")),
    ] {
        let mut declare = DeclareQueue {
            sets: vec![SetId(1)],
            ..queue(name, arguments)
        };
        declare.is_client_local = topology.is_client_local(&declare, false);
        assert_eq!(topology.home_zone_for(&declare).as_deref(), expected);
        run(&mut topology, TopologyCommand::DeclareQueue(declare));
        assert_eq!(
            topology
                .home_zone_of(topology.queue("/", name).unwrap())
                .as_deref(),
            expected
        );
    }
    let homes = |topology: &Topology| {
        let groups = topology.queues_by_home_zone();
        Vec::from_iter(
            groups
                .map(|group| format!("{} {} {}", group.zone, group.queues.len(), group.is_at_home)),
        )
    };
    assert_eq!(homes(&topology), ["z3 1 false", "z1 1 true"]);
    let policy = Policy {
        vhost: "/".into(),
        name: "all".into(),
        pattern: Pattern::new(String::new()),
        apply_to: ApplyTo::Queues,
        priority: 0,
        definition: args(&[
            (HOME_ZONE, long("z2")),
            ("queue-leader-locator", long("balanced")),
        ]),
    };
    let (index, now, scope) = (1, Timestamp(1), PolicyScope::User);
    topology.apply(
        Meta { index, now },
        TopologyCommand::Settings(SettingsCommand::PutPolicy { scope, policy }),
    );
    assert_eq!(homes(&topology), ["z3 1 false", "z2 2 false"]);
    assert!(!topology.is_client_local(&queue("new", args(&[])), true));
    topology.apply(
        Meta { index, now },
        TopologyCommand::DeleteVhost { name: "/".into() },
    );
    assert!(homes(&topology).is_empty());
}
