use std::collections::BTreeMap;

use super::*;
use leveret_base::{ClusterLevel, NodeId, SetId};

const GIB: u64 = 1 << 30;

fn node() -> NodeFacts {
    NodeFacts {
        node: "rabbit@a".to_owned(),
        folder: "/data".to_owned(),
        now_s: 1_000_000_000,
        memory: (GIB, 4 * GIB),
        disk: (100 * GIB, 2 * GIB),
        certificates: Vec::new(),
        stuck: Vec::new(),
        growing: Vec::new(),
        held: 0,
        shovels: Vec::new(),
    }
}

fn found(findings: &[Finding]) -> Vec<(Severity, FindingKind, &str)> {
    let found = findings.iter();
    found
        .map(|one| (one.severity, one.kind, one.about.as_str()))
        .collect()
}

#[test]
fn a_node_that_is_well_has_no_findings() {
    assert_eq!(of_node(&node()), []);
}

#[test]
fn clients_that_are_held_back_are_not_forgotten() {
    let findings = of_node(&NodeFacts { held: 2, ..node() });
    let wanted = [(Severity::Warning, FindingKind::Connection, "rabbit@a")];
    assert_eq!(found(&findings), wanted);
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
        let found = of_node(&NodeFacts { disk, ..node() });
        assert_eq!(found.first().map(|one| one.severity), severity, "{disk:?}");
    }
    for (used, severity) in [
        (90, None),
        (91, Some(Severity::Warning)),
        (100, Some(Severity::Warning)),
        (101, Some(Severity::Critical)),
    ] {
        let memory = (used, 100);
        let found = of_node(&NodeFacts { memory, ..node() });
        assert_eq!(found.first().map(|one| one.severity), severity, "{used}");
    }
}

#[test]
fn a_certificate_is_told_a_month_before_its_end_and_what_to_do_depends_on_whose_it_is() {
    let ending = |protocol, days: i64| {
        let one = Certificate {
            subject: "CN=a".to_owned(),
            file: "/tls/a.pem".to_owned(),
            protocol,
            ends_s: node().now_s + days * 86_400,
        };
        let certificates = vec![one];
        of_node(&NodeFacts {
            certificates,
            ..node()
        })
        .pop()
    };
    assert_eq!(ending("amqp/ssl", 30), None);
    let soon = ending("amqp/ssl", 29).unwrap();
    assert_eq!(soon.severity, Severity::Warning);
    assert_eq!(
        soon.what,
        "the certificate CN=a (amqp/ssl) expires in 29 days"
    );
    assert_eq!(
        soon.next,
        "Replace the certificate in /tls/a.pem, then send the process a SIGHUP"
    );
    let ended = ending("clustering", -2).unwrap();
    assert_eq!(ended.severity, Severity::Critical);
    assert_eq!(
        ended.what,
        "the certificate CN=a (between nodes) expired 2 days ago"
    );
    assert!(ended.next.ends_with("SIGHUP"), "{}", ended.next);
}

#[test]
fn who_acks_nothing_and_what_only_grows_is_named_with_figures() {
    let stuck = Stuck {
        connection: "1.2.3.4:5 -> 1.2.3.5:5672".to_owned(),
        channel: 2,
        user: "app".to_owned(),
        consumers: vec!["worker on queue 'q' in vhost '/'".to_owned()],
        unsettled: 7,
        quiet: Duration::from_secs(4_000),
    };
    let growing = Growing {
        title: "queue 'q' in vhost '/'".to_owned(),
        from: 10,
        to: 2_000,
        long: Duration::from_secs(600),
        consumers: 0,
    };
    let findings = of_node(&NodeFacts {
        stuck: vec![stuck],
        growing: vec![growing],
        ..node()
    });
    assert_eq!(
        findings[0].what,
        "channel 2 of 1.2.3.4:5 -> 1.2.3.5:5672, user app, holds 7 messages and has acknowledged none for 66 min \
         (worker on queue 'q' in vhost '/')"
    );
    assert_eq!(
        findings[1].what,
        "it has grown steadily for 10 min, from 10 to 2000 messages, with 0 consumers"
    );
    assert_eq!(findings[1].about, "queue 'q' in vhost '/'");
}

fn here(release: &str, knows: ClusterLevel, leader: Option<u64>) -> MemberFacts {
    let leader = leader.map(NodeId);
    MemberFacts::Here {
        release: release.to_owned(),
        knows,
        leaders: BTreeMap::from([(SetId::TOPOLOGY, leader), (SetId(1), leader)]),
    }
}

/// Nodes 1, 2, …, each with a replica of the topology and of set 1.
fn cluster(seen: Vec<MemberFacts>) -> ClusterFacts {
    let ids: Vec<NodeId> = (1..=seen.len() as u64).map(NodeId).collect();
    let set = |id, queues| SetFacts {
        id,
        members: ids.clone(),
        queues,
    };
    let nodes = ids.iter().zip(seen).map(|(id, seen)| Member {
        id: *id,
        name: format!("n{id}"),
        leaving: false,
        seen,
    });
    ClusterFacts {
        sets: vec![set(SetId::TOPOLOGY, 0), set(SetId(1), 12)],
        nodes: nodes.collect(),
        level: ClusterLevel::NEWEST,
    }
}

const NEWEST: ClusterLevel = ClusterLevel::NEWEST;

#[test]
fn a_cluster_with_a_node_away_keeps_its_majorities_and_names_it() {
    let well = || here("1", NEWEST, Some(2));
    assert_eq!(of_cluster(&cluster(vec![well(), well(), well()])), []);
    let away = MemberFacts::Away(Some(Duration::from_secs(90)));
    let facts = cluster(vec![well(), well(), away]);
    let findings = of_cluster(&facts);
    assert_eq!(
        found(&findings),
        [(Severity::Warning, FindingKind::Node, "n3")]
    );
    assert_eq!(findings[0].what, "it has been unreachable for 90 s");
    assert!(findings[0].next.ends_with("forget_cluster_node n3"));
    assert_eq!(facts.unled(), []);
}

#[test]
fn sets_without_a_majority_are_critical_and_say_who_is_wanted() {
    let away = || MemberFacts::Away(None);
    // The one that is left may still believe in the old leader, who is away.
    for left in [here("1", NEWEST, None), here("1", NEWEST, Some(2))] {
        let facts = cluster(vec![left, away(), away()]);
        let mut findings = of_cluster(&facts);
        findings.sort();
        assert_eq!(
            found(&findings),
            [
                (Severity::Critical, FindingKind::Majority, "set 1"),
                (Severity::Critical, FindingKind::Majority, "the topology"),
                (Severity::Warning, FindingKind::Node, "n2"),
                (Severity::Warning, FindingKind::Node, "n3"),
            ]
        );
        assert_eq!(
            findings[0].what,
            "no quorum, only 1 of 3 members are reachable: its 12 queues are unavailable"
        );
        assert!(
            findings[0]
                .next
                .starts_with("Start or reconnect at least 1 of these nodes: n2, n3."),
            "{}",
            findings[0].next
        );
        assert_eq!(facts.unled(), [SetId::TOPOLOGY, SetId(1)]);
    }
}

#[test]
fn an_election_is_no_lost_majority() {
    let lost = || here("1", NEWEST, None);
    let findings = of_cluster(&cluster(vec![lost(), lost(), MemberFacts::Away(None)]));
    assert_eq!(findings[0].severity, Severity::Warning);
    assert_eq!(
        findings[0].what,
        "no leader, although 2 of 3 members are reachable: nothing can be declared or changed"
    );
}

#[test]
fn nodes_of_an_older_release_are_members_like_others() {
    let findings = of_cluster(&cluster(vec![
        here("2", NEWEST, Some(3)),
        here("2", NEWEST, Some(3)),
        MemberFacts::Older,
    ]));
    assert_eq!(
        found(&findings),
        [(Severity::Warning, FindingKind::Release, "the cluster")]
    );
    assert_eq!(
        findings[0].what,
        "its nodes run different releases: 2 on n1, n2; an older release on n3"
    );
    // A set that only they have is led, as far as one can tell.
    let facts = cluster(vec![
        MemberFacts::Older,
        MemberFacts::Older,
        MemberFacts::Away(None),
    ]);
    assert_eq!(facts.unled(), []);
}

#[test]
fn a_level_that_all_know_is_to_be_reached_once_nobody_is_away() {
    let well = || here("2", NEWEST, Some(1));
    let mut facts = cluster(vec![well(), well()]);
    facts.level = ClusterLevel::FIRST;
    let findings = of_cluster(&facts);
    assert_eq!(findings[0].kind, FindingKind::Release);
    assert!(findings[0].next.contains("enable_feature_flag all"));
    facts.nodes[1].seen = MemberFacts::Away(None);
    assert!(
        of_cluster(&facts)
            .iter()
            .all(|one| one.kind != FindingKind::Release)
    );
}

#[test]
fn a_finding_of_another_release_is_understood() {
    let own = Finding::new(
        Severity::Critical,
        FindingKind::Disk,
        "n1",
        "full".to_owned(),
    )
    .next("empty it");
    assert_eq!(Finding::from_json(&own.to_json()), Some(own.clone()));
    let mut newer = own.to_json();
    newer["kind"] = json!("clock");
    newer["more"] = json!(1);
    let read = Finding::from_json(&newer).unwrap();
    assert_eq!(
        (read.kind, read.what),
        (FindingKind::Other, "full".to_owned())
    );
    assert_eq!(Finding::from_json(&Value::Null), None);
}

#[test]
fn a_set_with_fewer_voters_than_the_cluster_allows_is_reported() {
    let mut facts = cluster(vec![here("1", NEWEST, Some(1)); 3]);
    facts.sets[1].members.pop();
    let findings = of_cluster(&facts);
    let wanted = [(Severity::Warning, FindingKind::Voters, "set 1")];
    assert_eq!(found(&findings), wanted);
    assert!(findings[0].what.starts_with("it has 2 of 3 voters"));
    facts.nodes[2].leaving = true;
    assert_eq!(of_cluster(&facts), []);
}
