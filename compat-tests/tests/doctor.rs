//! What is wrong is told: by `leveret doctor`, by health checks, and in metrics that the alert rules and dashboards name.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::web::{get, plain, send};
use crate::common::{connect, declared, put};
use compat_tests::cluster::{Shape, TestCluster};
use compat_tests::suite::have;
use compat_tests::{Broker, Certificates, binary, eventually, skipped_on_foreign, workspace_dir};
use lapin::options::{BasicAckOptions, BasicConsumeOptions};
use lapin::types::FieldTable;
use serde_json::Value;

/// Nodes that stand still are noticed within seconds; the machine may be busy.
const SOON: Duration = Duration::from_secs(120);

/// Exit code, standard output and error of the binary beside a node.
fn leveret(cluster: &TestCluster, node: usize, words: &[&str]) -> (Option<i32>, String, String) {
    let out = Command::new(binary())
        .args(words)
        .arg("--data-dir")
        .arg(cluster.data_dir(node))
        .arg("--config")
        .arg(cluster.folder().join(format!("n{node}/conf")))
        .stdin(Stdio::null())
        .output()
        .expect("the binary starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (out.status.code(), text(&out.stdout), text(&out.stderr))
}

/// Severity, kind and subject of each finding.
fn findings(report: &str) -> Vec<(String, String, String)> {
    let report: Value = serde_json::from_str(report).expect("a report");
    let text = |value: &Value| value.as_str().expect("a text").to_owned();
    let found = report["findings"].as_array().expect("findings").iter();
    found
        .map(|one| {
            (
                text(&one["severity"]),
                text(&one["kind"]),
                text(&one["about"]),
            )
        })
        .collect()
}

fn examined(cluster: &TestCluster, node: usize) -> (Option<i32>, Vec<(String, String, String)>) {
    let (code, report, why) = leveret(cluster, node, &["doctor", "--json"]);
    assert!(matches!(code, Some(0 | 3)), "{code:?}: {why}");
    (code, findings(&report))
}

/// A sample of a node's metrics, by all that stands before its value.
fn sample(cluster: &TestCluster, node: usize, series: &str) -> Option<f64> {
    let host = cluster.peer_address(node).replace(":25672", ":15692");
    let stream = std::net::TcpStream::connect(host).ok()?;
    let (_, metrics) = get(stream, "/metrics", None);
    let mut lines = metrics.lines();
    lines.find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

#[test]
fn nodes_that_stand_still_are_named_and_what_has_no_majority_is_not_ready() {
    if skipped_on_foreign("nodes that stand still") {
        return;
    }
    let cluster = TestCluster::start();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let connection = connect(&cluster.url(0)).await;
        declared(&connection, "kept", FieldTable::default()).await;
    });
    let well = || {
        let (code, found) = examined(&cluster, 0);
        assert_eq!(code == Some(0), found.is_empty(), "{found:?}");
        found.is_empty().then_some(())
    };
    eventually(SOON, well);
    // On a busy machine an election can come between any two questions.
    eventually(SOON, || {
        let (_, text, _) = leveret(&cluster, 0, &["doctor"]);
        let ready = leveret(&cluster, 0, &["check", "--ready"]).0 == Some(0);
        (ready && text.starts_with("No problems found. Reachable nodes: 3.")).then_some(())
    });

    cluster.pause(2);
    let (gone, at) = (
        cluster.name(2).to_owned(),
        "rabbitmq_unreachable_cluster_peers_count",
    );
    // Each of the others knows, whoever leads the topology.
    for node in 0..2 {
        eventually(SOON, || {
            let (code, found) = examined(&cluster, node);
            let named = ("warning".to_owned(), "node".to_owned(), gone.clone());
            (code == Some(3) && found == [named]).then_some(())
        });
        eventually(SOON, || {
            (sample(&cluster, node, at) == Some(1.0)).then_some(())
        });
        let silent = format!("leveret_node_silent_seconds{{peer=\"{gone}\"}}");
        assert!(sample(&cluster, node, &silent) >= Some(5.0));
    }
    eventually(SOON, || {
        let (code, ..) = leveret(&cluster, 0, &["check", "--ready"]);
        (code == Some(0)).then_some(())
    });
    let arguments = "rabbitmqctl -q list_queues name type online --formatter json";
    let listed = cluster.tool(0, arguments).unwrap();
    assert!(!listed.contains(&gone), "{listed}");

    cluster.pause(1);
    eventually(SOON, || {
        let (_, found) = examined(&cluster, 0);
        let stopped = found.iter().filter(|(severity, kind, _)| {
            (severity.as_str(), kind.as_str()) == ("critical", "majority")
        });
        // The topology and every set.
        (stopped.count() == 4).then_some(())
    });
    eventually(SOON, || {
        let (code, _, why) = leveret(&cluster, 0, &["check", "--ready"]);
        (code == Some(1) && why.contains("no majority")).then_some(())
    });
    let (code, _, why) = leveret(&cluster, 0, &["check"]);
    assert_eq!(code, Some(0), "a restart would not help: {why}");
    let led = "rabbitmq-queues check_for_quorum_queues_without_an_elected_leader";
    let why = eventually(SOON, || cluster.tool(0, &format!("{led} ^kept$")).err());
    assert!(why.contains("Some(69)") && why.contains("kept"), "{why}");
    cluster.tool(0, &format!("{led} ^another$")).unwrap();
    let series = "leveret_doctor_findings{severity=\"critical\",kind=\"majority\"}";
    eventually(SOON, || {
        (sample(&cluster, 0, series) == Some(4.0)).then_some(())
    });

    cluster.unpause(1);
    cluster.unpause(2);
    eventually(SOON, well);
    eventually(SOON, || {
        (leveret(&cluster, 0, &["check", "--ready"]).0 == Some(0)).then_some(())
    });
    eventually(SOON, || {
        cluster
            .tool(0, &format!("{led} --across-all-vhosts .*"))
            .ok()
    });
}

#[test]
fn a_node_that_is_not_there_or_does_not_serve_is_told_apart() {
    if skipped_on_foreign("a broker's own data folder") {
        return;
    }
    let mut cluster = TestCluster::new(&Shape::default());
    let (code, _, why) = leveret(&cluster, 0, &["doctor"]);
    assert!(
        code == Some(1) && why.contains("no node is running there"),
        "{why}"
    );
    // Alone it waits for the others.
    cluster.spawn(0);
    eventually(SOON, || {
        let (code, said, _) = leveret(&cluster, 0, &["doctor"]);
        (code == Some(3) && said.starts_with("critical: this node: it is starting")).then_some(())
    });
}

fn management(broker: &Broker) -> std::net::TcpStream {
    let url = broker.management_url();
    let port = url.rsplit(':').next().and_then(|end| end.split('/').next());
    plain(port.unwrap().parse().unwrap())
}

fn asked(broker: &Broker, path: &str) -> String {
    let (status, body) = get(management(broker), path, Some("guest:guest"));
    assert_eq!(status, 200, "{path}: {body}");
    body
}

#[test]
fn a_shovel_that_cannot_log_in_is_reported_until_it_is_deleted() {
    if skipped_on_foreign("findings") {
        return;
    }
    let broker = Broker::start();
    let source = broker.url().replace("guest:guest@", "guest:mistyped@");
    assert_ne!(source, broker.url());
    let value = serde_json::json!({"value": {
        "src-uri": source, "src-queue": "orders", "dest-uri": "amqp://", "dest-queue": "copy",
    }});
    let change = |method, body: &str| {
        let path = "/api/parameters/shovel/%2F/move";
        let (status, answer) = send(management(&broker), method, path, Some("guest:guest"), body);
        assert!(status < 300, "{method}: {status} {answer}");
    };
    let failed = || {
        let found = findings(&asked(&broker, "/api/leveret/doctor")).into_iter();
        let mut shovels = found.filter(|(_, kind, _)| kind == "shovel");
        shovels.next()
    };
    change("PUT", &value.to_string());
    let report = eventually(SOON, || {
        let report = asked(&broker, "/api/leveret/doctor");
        report
            .contains("shovel 'move' in vhost '/'")
            .then_some(report)
    });
    assert!(!report.contains("mistyped"), "{report}");
    change("DELETE", "");
    eventually(SOON, || failed().is_none().then_some(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_that_acks_nothing_and_a_queue_that_only_grows_are_found() {
    if skipped_on_foreign("findings") {
        return;
    }
    let broker = Broker::start();
    let connection = connect(broker.url()).await;
    let channel = declared(&connection, "grows", FieldTable::default()).await;
    let other = declared(&connection, "held", FieldTable::default()).await;
    assert!(put(&other, "held", b"held").await.unwrap());
    let options = BasicConsumeOptions::default();
    let mut consumer = other
        .basic_consume(
            "held".into(),
            "sleeper".into(),
            options,
            FieldTable::default(),
        )
        .await
        .unwrap();
    let held = futures_util::StreamExt::next(&mut consumer).await;
    let held = held.unwrap().unwrap();

    let mut told = String::new();
    let (mut grows, mut stuck) = (false, false);
    let deadline = std::time::Instant::now() + SOON;
    while !(grows && stuck) {
        assert!(std::time::Instant::now() < deadline, "{told}");
        let confirms = (0..200).map(|_| put(&channel, "grows", b"more"));
        futures_util::future::try_join_all(confirms).await.unwrap();
        told = asked(&broker, "/api/leveret/doctor?patience=10");
        let found = findings(&told);
        let has = |kind: &str| found.iter().any(|(_, one, _)| one == kind);
        (grows, stuck) = (has("queue"), has("consumer"));
    }
    assert!(told.contains("queue 'grows' in vhost '/'"), "{told}");
    assert!(
        told.contains("sleeper on queue 'held' in vhost '/'"),
        "{told}"
    );
    // With the patience that is the default neither is worth a word yet.
    let found = findings(&asked(&broker, "/api/leveret/doctor"));
    let known = |kind: &str| kind == "queue" || kind == "consumer";
    assert!(!found.iter().any(|(_, kind, _)| known(kind)), "{found:?}");

    let age = "leveret_queue_oldest_message_age_seconds{vhost=\"/\",queue=\"grows\"} ";
    let metrics = broker.metrics_url().replace("/metrics", "");
    let port = metrics
        .rsplit(':')
        .next()
        .unwrap()
        .trim_end_matches('/')
        .parse()
        .unwrap();
    let (_, text) = get(
        plain(port),
        "/metrics/detailed?family=queue_age_metrics",
        None,
    );
    let age = text
        .lines()
        .find_map(|line| line.strip_prefix(age)?.parse::<f64>().ok());
    assert!(age > Some(5.0), "{age:?}");

    held.ack(BasicAckOptions::default()).await.unwrap();
    eventually(SOON, || {
        let found = findings(&asked(&broker, "/api/leveret/doctor?patience=10"));
        let stuck = found.iter().any(|(_, kind, _)| kind == "consumer");
        (!stuck).then_some(())
    });
}

#[test]
fn certificates_that_end_are_found_those_between_nodes_too() {
    if skipped_on_foreign("certificates of a broker's own") {
        return;
    }
    let certificates = Certificates::new();
    certificates.ending("ended", -3);
    certificates.ending("ending", 10);
    let file = |name: &str| certificates.path(name).display().to_string();
    let cluster = |key: &str| format!("leveret.cluster.tls.{key}");
    let port = compat_tests::free_port().to_string();
    let settings = [
        (cluster("cacertfile"), file("ca.pem")),
        (cluster("certfile"), file("ended.pem")),
        (cluster("keyfile"), file("ended.key")),
        (
            "leveret.cluster.listener".to_owned(),
            format!("127.0.0.1:{}", compat_tests::free_port()),
        ),
        ("leveret.cluster.secret".to_owned(), "s".to_owned()),
        ("listeners.ssl.default".to_owned(), port),
        ("ssl_options.cacertfile".to_owned(), file("ca.pem")),
        ("ssl_options.certfile".to_owned(), file("ending.pem")),
        ("ssl_options.keyfile".to_owned(), file("ending.key")),
    ];
    let settings: Vec<(&str, &str)> = settings.iter().map(|(a, b)| (&**a, &**b)).collect();
    let broker = Broker::start_with(&settings);
    let told = asked(&broker, "/api/leveret/doctor");
    let found = findings(&told);
    let ends: Vec<&str> = found
        .iter()
        .filter(|(_, kind, _)| kind == "certificate")
        .map(|(severity, ..)| severity.as_str())
        .collect();
    assert_eq!(ends, ["critical", "warning"], "{told}");
    assert!(told.contains("(between nodes) expired 3 days"), "{told}");
    let metrics = broker.metrics();
    for protocol in ["clustering", "amqp/ssl"] {
        let series = format!("leveret_certificate_end_time_seconds{{protocol=\"{protocol}\"}} ");
        assert!(metrics.contains(&series), "{protocol}");
    }
}

/// Names of metrics in a text.
fn named(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let ours = words.filter(|word| word.starts_with("rabbitmq_") || word.starts_with("leveret_"));
    // Labels of the identity series, which panels join with.
    let labels = [
        "rabbitmq_node",
        "rabbitmq_cluster",
        "rabbitmq_endpoint",
        "rabbitmq_version",
    ];
    let ours = ours.filter(|word| !labels.contains(word));
    ours.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_metric_that_an_alert_or_a_panel_names_is_there() {
    if skipped_on_foreign("its own metrics") {
        return;
    }
    let certificates = Certificates::new();
    let mut settings = certificates.settings("ssl_options");
    let port = compat_tests::free_port().to_string();
    settings.push(("listeners.ssl.default".to_owned(), port));
    let settings: Vec<(&str, &str)> = settings.iter().map(|(a, b)| (&**a, &**b)).collect();
    let broker = Broker::start_with(&settings);
    let connection = connect(broker.url()).await;
    declared(&connection, "seen", FieldTable::default()).await;
    let docker = workspace_dir().join("docker");
    let read = |name: &str| std::fs::read_to_string(docker.join(name)).expect(name);
    let mut wanted = named(&read("alerts.yml"));
    assert!(wanted.len() >= 10, "{wanted:?}");
    for panels in ["overview", "sets", "alerts"] {
        wanted.extend(named(&read(&format!("grafana/dashboards/{panels}.json"))));
    }
    let scrapes = read("prometheus.yml");
    let family = scrapes.split_once("family: [").expect("families").1;
    let families = family.split_once(']').expect("their end").0.split(", ");
    let query: Vec<String> = families.map(|family| format!("family={family}")).collect();
    let url = broker.metrics_url();
    let port = url.rsplit(':').next().unwrap().split('/').next().unwrap();
    let port = port.parse().unwrap();
    eventually(SOON, || {
        let path = format!("/metrics/detailed?{}", query.join("&"));
        let all = broker.metrics() + &get(plain(port), &path, None).1;
        let there: BTreeSet<&str> = all
            .lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| line.split(['{', ' ']).next())
            .collect();
        // Those that are about peers have a series for each, and this node has none.
        let missing = wanted.iter().filter(|name| {
            !there.contains(name.as_str()) && !all.contains(&format!("# TYPE {name} "))
        });
        let missing: Vec<&String> = missing.collect();
        println!("missing: {missing:?}");
        missing.is_empty().then_some(())
    });
    if have("the alert rules' syntax", &["promtool", "--version"]) {
        let rules = [docker.join("alerts.yml"), docker.join("alerts.test.yml")];
        for (words, file) in [["check", "rules"], ["test", "rules"]].iter().zip(&rules) {
            let out = Command::new("promtool").args(words).arg(file).output();
            let out = out.expect("promtool runs");
            let said = String::from_utf8_lossy(&out.stderr).into_owned();
            assert!(out.status.success(), "{words:?}: {said}");
        }
    }
}
