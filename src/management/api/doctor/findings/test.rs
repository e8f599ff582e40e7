use std::collections::BTreeMap;

use serde_json::{Value, from_value, json};

use super::*;
use leveret_base::{ClusterLevel, NodeId, SetId};

const GIB: u64 = 1 << 30;

fn node() -> NodeFacts {
    NodeFacts {
        node: "rabbit@a".to_owned(),
        data_dir: "/data".to_owned(),
        now_s: 1_000_000_000,
        memory: (GIB, 4 * GIB),
        disk: (100 * GIB, 2 * GIB),
        certificates: Vec::new(),
        stuck: Vec::new(),
        growing: Vec::new(),
        held: 0,
        shovels: Vec::new(),
        subscriptions: Vec::new(),
    }
}

fn summary(findings: &[Finding]) -> Vec<(Severity, FindingKind, &str)> {
    let summary = findings.iter();
    summary
        .map(|one| (one.severity, one.kind, one.subject.as_str()))
        .collect()
}

#[test]
fn healthy_node_has_no_findings() {
    assert_eq!(node_findings(&node()), []);
}

#[test]
fn held_connections_are_reported() {
    let findings = node_findings(&NodeFacts { held: 2, ..node() });
    let expected = [(Severity::Warning, FindingKind::Connection, "rabbit@a")];
    assert_eq!(summary(&findings), expected);
}

#[test]
fn disk_and_memory_warn_before_they_block() {
    for (free, limit, severity) in [
        (5 * GIB, 2 * GIB, None),
        (4 * GIB - 1, 2 * GIB, Some(Severity::Warning)),
        (GIB - 1, 50 << 20, Some(Severity::Warning)),
        (2 * GIB, 2 * GIB, Some(Severity::Warning)),
        (2 * GIB - 1, 2 * GIB, Some(Severity::Critical)),
    ] {
        let disk = (free, limit);
        let found = node_findings(&NodeFacts { disk, ..node() });
        assert_eq!(found.first().map(|one| one.severity), severity, "{disk:?}");
    }
    for (used, severity) in [
        (90, None),
        (91, Some(Severity::Warning)),
        (100, Some(Severity::Warning)),
        (101, Some(Severity::Critical)),
    ] {
        let memory = (used, 100);
        let found = node_findings(&NodeFacts { memory, ..node() });
        assert_eq!(found.first().map(|one| one.severity), severity, "{used}");
    }
}

#[test]
fn certificate_is_reported_a_month_before_expiry_with_advice() {
    let finding_for_expiry = |protocol, days: i64| {
        let one = Certificate {
            subject: "CN=a".to_owned(),
            file: "/tls/a.pem".to_owned(),
            protocol,
            expires_s: node().now_s + days * 86_400,
        };
        let certificates = vec![one];
        node_findings(&NodeFacts {
            certificates,
            ..node()
        })
        .pop()
    };
    assert_eq!(finding_for_expiry("amqp/ssl", 30), None);
    let soon = finding_for_expiry("amqp/ssl", 29).unwrap();
    assert_eq!(soon.severity, Severity::Warning);
    assert_eq!(
        soon.problem,
        "the certificate CN=a (amqp/ssl) expires in 29 days"
    );
    assert_eq!(soon.action, "Replace the certificate in /tls/a.pem");
    let expired = finding_for_expiry("clustering", -2).unwrap();
    assert_eq!(expired.severity, Severity::Critical);
    assert_eq!(
        expired.problem,
        "the certificate CN=a (between nodes) expired 2 days ago"
    );
    assert!(expired.action.ends_with("/tls/a.pem"), "{}", expired.action);
}

#[test]
fn stuck_channels_and_growing_queues_are_reported_with_counts() {
    let stuck = StuckChannel {
        connection: "1.2.3.4:5 -> 1.2.3.5:5672".to_owned(),
        channel: 2,
        user: "app".to_owned(),
        consumers: vec!["worker on queue 'q' in vhost '/'".to_owned()],
        unsettled: 7,
        idle_for: Duration::from_secs(4_000),
    };
    let growing = GrowingQueue {
        title: "queue 'q' in vhost '/'".to_owned(),
        from: 10,
        to: 2_000,
        duration: Duration::from_secs(600),
        consumers: 0,
        paused: false,
    };
    let findings = node_findings(&NodeFacts {
        stuck: vec![stuck],
        growing: vec![growing],
        ..node()
    });
    assert_eq!(
        findings[0].problem,
        "channel 2 of 1.2.3.4:5 -> 1.2.3.5:5672, user app, holds 7 messages and has acknowledged none for 66 min \
         (worker on queue 'q' in vhost '/')"
    );
    assert_eq!(
        findings[1].problem,
        "it has grown steadily for 10 min, from 10 to 2000 messages, with 0 consumers"
    );
    assert_eq!(findings[1].subject, "queue 'q' in vhost '/'");
}

#[test]
fn growth_of_a_paused_queue_is_not_blamed_on_its_consumers() {
    let finding = growing(&GrowingQueue {
        title: "queue 'q' in vhost '/'".to_owned(),
        from: 10,
        to: 2_000,
        duration: Duration::from_secs(600),
        consumers: 2,
        paused: true,
    });
    assert!(finding.problem.ends_with("its deliveries are paused"));
    assert!(finding.action.starts_with("Resume the queue"));
    assert!(!format!("{finding:?}").contains("consumer"));
}

fn reachable(release: &str, supported_level: ClusterLevel, leader: Option<u64>) -> MemberFacts {
    let leader = leader.map(NodeId);
    MemberFacts::Reachable {
        release: release.to_owned(),
        max_level: supported_level,
        leaders: BTreeMap::from([(SetId::TOPOLOGY, leader), (SetId(1), leader)]),
        lagging: Default::default(),
    }
}

/// A cluster of nodes 1, 2, …, each with a replica of the topology and of broker set 1.
fn cluster(statuses: Vec<MemberFacts>) -> ClusterFacts {
    let ids: Vec<NodeId> = (1..=statuses.len() as u64).map(NodeId).collect();
    let set = |id, queues| SetFacts {
        id,
        members: ids.clone(),
        is_changing: false,
        voters_needed: leveret_topology::Layout::default().voters_needed(id, &ids),
        queues,
    };
    let nodes = ids
        .iter()
        .zip(statuses)
        .map(|(id, statuses)| ClusterMember {
            id: *id,
            name: format!("n{id}"),
            zone: None,
            response: statuses,
        });
    ClusterFacts {
        sets: vec![set(SetId::TOPOLOGY, 0), set(SetId(1), 12)],
        nodes: nodes.collect(),
        level: ClusterLevel::NEWEST,
        excluded: Default::default(),
        starting: Default::default(),
        stalled: Default::default(),
        advice: Default::default(),
        cut_links: Default::default(),
        level_holders: Vec::new(),
    }
}

const NEWEST: ClusterLevel = ClusterLevel::NEWEST;

#[test]
fn unreachable_node_is_reported_while_quorum_holds() {
    let healthy = || reachable("1", NEWEST, Some(2));
    assert_eq!(
        cluster_findings(&cluster(vec![healthy(), healthy(), healthy()])),
        []
    );
    let unreachable = MemberFacts::Unreachable(Some(Duration::from_secs(90)));
    let facts = cluster(vec![healthy(), healthy(), unreachable]);
    let findings = cluster_findings(&facts);
    assert_eq!(
        summary(&findings),
        [(Severity::Warning, FindingKind::Node, "n3")]
    );
    assert_eq!(findings[0].problem, "it has been unreachable for 90 s");
    assert!(findings[0].action.ends_with("cluster forget n3"));
    assert_eq!(facts.leaderless(), []);
}

#[test]
fn quorum_loss_is_critical_and_lists_the_missing_nodes() {
    let unreachable = || MemberFacts::Unreachable(None);
    // The surviving node may still regard the unreachable node as the leader.
    for survivor in [
        reachable("1", NEWEST, None),
        reachable("1", NEWEST, Some(2)),
    ] {
        let facts = cluster(vec![survivor, unreachable(), unreachable()]);
        let mut findings = cluster_findings(&facts);
        findings.sort();
        assert_eq!(
            summary(&findings),
            [
                (Severity::Critical, FindingKind::Majority, "set 1"),
                (Severity::Critical, FindingKind::Majority, "the topology"),
                (Severity::Warning, FindingKind::Node, "n2"),
                (Severity::Warning, FindingKind::Node, "n3"),
            ]
        );
        assert_eq!(
            findings[0].problem,
            "no quorum, only 1 of 3 members are reachable: the messages of its 12 queues are unavailable"
        );
        assert!(
            findings[0]
                .action
                .starts_with("Start or reconnect at least 1 of these nodes: n2, n3."),
            "{}",
            findings[0].action
        );
        assert_eq!(facts.leaderless(), [SetId::TOPOLOGY, SetId(1)]);
    }
}

#[test]
fn an_outage_has_one_summary_that_recovers_the_topology_first() {
    let (survivor, unreachable) = (reachable("1", NEWEST, None), MemberFacts::Unreachable(None));
    let mut facts = cluster(vec![survivor.clone(), survivor, unreachable.clone()]);
    assert_eq!(outage_summary(&facts, &[]), None);

    facts.nodes[1].response = unreachable;
    let outage = outage_summary(&facts, &[]).unwrap();
    assert_eq!(
        outage.cause,
        "There is no quorum for the topology, set 1. Unreachable nodes: n2, n3."
    );
    assert!(outage.effect.ends_with("up to 12 queues."), "{outage:?}");
    assert!(outage.action.starts_with("Start or reconnect n2, n3."));
    assert!(outage.action.contains("`leveret cluster recover 0`"));

    facts.sets.remove(0);
    facts.excluded.extend([NodeId(2), NodeId(3)]);
    let action = outage_summary(&facts, &[]).unwrap().action;
    assert!(action.starts_with("Do not start n2, n3,") && !action.contains("reconnect"));
    assert!(action.contains("`leveret cluster recover 1`"), "{action}");
}

#[test]
fn recovery_of_a_zone_is_suggested_only_if_exactly_its_nodes_are_unreachable() {
    let unreachable = || MemberFacts::Unreachable(None);
    let mut facts = cluster(vec![
        reachable("1", NEWEST, None),
        unreachable(),
        unreachable(),
    ]);
    for (zones, expected) in [("baa", "--zone a"), ("aaa", "0"), ("abc", "0")] {
        for (node, zone) in facts.nodes.iter_mut().zip(zones.chars()) {
            node.zone = Some(zone.to_string());
        }
        let action = outage_summary(&facts, &[]).unwrap().action;
        assert!(
            action.contains(&format!("`leveret cluster recover {expected}`")),
            "{action}"
        );
    }
}

#[test]
fn election_is_not_reported_as_quorum_loss() {
    let leaderless = || reachable("1", NEWEST, None);
    let findings = cluster_findings(&cluster(vec![
        leaderless(),
        leaderless(),
        MemberFacts::Unreachable(None),
    ]));
    assert_eq!(findings[0].severity, Severity::Warning);
    assert_eq!(
        findings[0].problem,
        "no leader, although 2 of 3 members are reachable: nothing can be declared or changed"
    );
}

#[test]
fn nodes_of_an_older_release_count_as_reachable_members() {
    let findings = cluster_findings(&cluster(vec![
        reachable("2", NEWEST, Some(3)),
        reachable("2", NEWEST, Some(3)),
        reachable("1", NEWEST, Some(3)),
    ]));
    assert_eq!(
        summary(&findings),
        [(Severity::Warning, FindingKind::Release, "the cluster")]
    );
    assert_eq!(
        findings[0].problem,
        "its nodes run different releases: 1 on n3; 2 on n1, n2"
    );
}

#[test]
fn feature_level_upgrade_is_advised_only_if_it_is_held_and_all_nodes_are_reachable() {
    let healthy = || reachable("2", NEWEST, Some(1));
    let mut facts = cluster(vec![healthy(), healthy()]);
    facts.level = ClusterLevel::FIRST;
    assert!(cluster_findings(&facts).is_empty());
    facts.level_holders = vec!["n1".to_owned()];
    let findings = cluster_findings(&facts);
    assert_eq!(findings[0].kind, FindingKind::Release);
    assert!(findings[0].action.contains("enable_feature_flag all"));
    facts.nodes[1].response = MemberFacts::Unreachable(None);
    assert!(
        cluster_findings(&facts)
            .iter()
            .all(|one| one.kind != FindingKind::Release)
    );
}

#[test]
fn finding_from_a_newer_release_is_parsed() {
    let own = Finding::new(
        Severity::Critical,
        FindingKind::Disk,
        "n1",
        "full".to_owned(),
    )
    .with_action("empty it");
    assert_eq!(from_value(json!(own)).ok(), Some(own.clone()));
    let mut newer = json!(own);
    newer["kind"] = json!("clock");
    newer["more"] = json!(1);
    let read: Finding = from_value(newer).unwrap();
    assert_eq!(
        (read.kind, read.problem),
        (FindingKind::Other, "full".to_owned())
    );
    assert!(from_value::<Finding>(Value::Null).is_err());
}

#[test]
fn a_set_with_fewer_voters_than_the_cluster_allows_is_reported() {
    let mut facts = cluster(vec![reachable("1", NEWEST, Some(1)); 3]);
    facts.sets[1].members.pop();
    let findings = cluster_findings(&facts);
    let expected = [(Severity::Warning, FindingKind::Voters, "set 1")];
    assert_eq!(summary(&findings), expected);
    assert!(findings[0].problem.starts_with("it has 2 of 3 voters"));
    facts.sets[1].voters_needed = 2;
    assert_eq!(cluster_findings(&facts), []);
}

/// Returns what node 1 must wait for in broker set 1.
fn reasons_to_wait(facts: &ClusterFacts) -> Vec<String> {
    let obstacles = stop_obstacles(facts, NodeId(1)).into_iter();
    obstacles
        .filter(|one| one.set == SetId(1))
        .flat_map(|one| one.reasons)
        .collect()
}

#[test]
fn node_may_stop_only_if_a_quorum_of_other_voters_could_serve() {
    let healthy = || reachable("1", NEWEST, Some(1));
    let with = |leaders: &[(SetId, Option<NodeId>)], lagging: &[SetId]| MemberFacts::Reachable {
        release: "1".to_owned(),
        max_level: NEWEST,
        leaders: leaders
            .iter()
            .copied()
            .chain([(SetId::TOPOLOGY, Some(NodeId(1)))])
            .collect(),
        lagging: lagging.iter().copied().collect(),
    };
    for (third, reason) in [
        (MemberFacts::Unreachable(None), "n3 is unreachable"),
        (with(&[], &[]), "n3 has not started its replica"),
        (
            with(&[(SetId(1), None)], &[]),
            "n3 has no contact with the leader",
        ),
        (
            with(&[(SetId(1), Some(NodeId(1)))], &[SetId(1)]),
            "n3 is catching up",
        ),
    ] {
        let facts = cluster(vec![healthy(), healthy(), third.clone()]);
        assert_eq!(reasons_to_wait(&facts), [reason]);
        assert_eq!(
            stop_obstacles(&facts, NodeId(3)),
            [],
            "the node that cannot serve may stop"
        );
        assert_eq!(
            cluster_findings(&facts).len() + unusable_voters(&facts).len(),
            1,
            "the doctor agrees"
        );
        let five = cluster(vec![healthy(), healthy(), third, healthy(), healthy()]);
        assert_eq!(stop_obstacles(&five, NodeId(1)), []);
    }
    let mut facts = cluster(vec![healthy(); 3]);
    assert_eq!(
        (stop_obstacles(&facts, NodeId(1)), unusable_voters(&facts)),
        (vec![], vec![])
    );
    facts.cut_links.insert((NodeId(2), NodeId(3)));
    assert_eq!(
        reasons_to_wait(&facts),
        ["n3 has no direct link to another voter"]
    );
    assert_eq!(stop_obstacles(&facts, NodeId(2)), []);
    facts.cut_links.clear();
    facts.sets[1].is_changing = true;
    assert_eq!(reasons_to_wait(&facts), ["the voters are being changed"]);
    assert_eq!(
        reasons_to_wait(&cluster(vec![healthy(); 2])),
        ["there are fewer than three voters"]
    );
}

#[test]
fn replaced_disk_counts_only_once_its_node_votes() {
    let healthy = || reachable("1", NEWEST, Some(1));
    let mut facts = cluster(vec![
        healthy(),
        healthy(),
        MemberFacts::Unreachable(None),
        healthy(),
    ]);
    facts.nodes[3].name = "n3".to_owned();
    for set in &mut facts.sets {
        (set.members, set.voters_needed) = ([1, 2, 3].map(NodeId).into(), 3);
    }
    assert_eq!(
        reasons_to_wait(&facts),
        ["n3 is being rebuilt on a new disk"]
    );
    let findings = cluster_findings(&facts);
    assert!(
        findings[0].problem.contains("rebuilt") && !findings[0].action.contains("forget"),
        "{findings:?}"
    );
    facts.sets[1].members[2] = NodeId(4);
    assert_eq!(reasons_to_wait(&facts), [""; 0]);
}
