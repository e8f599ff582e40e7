//! Problems are reported by `leveret doctor`, by health checks, and in the metrics that alert rules and dashboards use.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::web::{connect_tcp, get, send};
use crate::common::{channel_with_queue, connect, publish_confirmed};
use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::suite::require_tool;
use compat_tests::{
    Broker, Certificates, binary, eventually, skip_on_external_broker, workspace_dir,
};
use lapin::options::{BasicAckOptions, BasicConsumeOptions};
use lapin::types::FieldTable;
use serde_json::Value;

/// Paused nodes are noticed within seconds, but the host may be busy.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs `leveret` on a node's data directory. Returns its exit code, standard output and standard error.
pub fn leveret(cluster: &TestCluster, node: usize, args: &[&str]) -> (Option<i32>, String, String) {
    let out = Command::new(binary())
        .args(args)
        .arg("--data-dir")
        .arg(cluster.data_dir(node))
        .arg("--config")
        .arg(cluster.dir().join(format!("n{node}/conf")))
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
                text(&one["subject"]),
            )
        })
        .collect()
}

fn run_doctor(cluster: &TestCluster, node: usize) -> (Option<i32>, Vec<(String, String, String)>) {
    let (code, report, stderr) = leveret(cluster, node, &["doctor", "--json"]);
    assert!(matches!(code, Some(0 | 3)), "{code:?}: {stderr}");
    (code, findings(&report))
}

/// The value of a series in a node's metrics. `series` is the name with its labels.
fn sample(cluster: &TestCluster, node: usize, series: &str) -> Option<f64> {
    let host = cluster.metrics_address(node);
    let stream = std::net::TcpStream::connect(host).ok()?;
    let (_, metrics) = get(stream, "/metrics", None);
    let mut lines = metrics.lines();
    lines.find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

#[test]
fn paused_nodes_are_reported_and_a_node_without_quorum_is_not_ready() {
    if skip_on_external_broker("pausing nodes") {
        return;
    }
    let cluster = TestCluster::start();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let connection = connect(&cluster.url(0)).await;
        channel_with_queue(&connection, "kept", FieldTable::default()).await;
    });
    let healthy = || {
        let (code, found) = run_doctor(&cluster, 0);
        assert_eq!(code == Some(0), found.is_empty(), "{found:?}");
        found.is_empty().then_some(())
    };
    eventually(TIMEOUT, healthy);
    // On a busy host, an election can happen between any two requests.
    eventually(TIMEOUT, || {
        let (_, text, _) = leveret(&cluster, 0, &["doctor"]);
        let ready = leveret(&cluster, 0, &["check", "--ready"]).0 == Some(0);
        (ready && text.starts_with("No problems found. Reachable nodes: 3.")).then_some(())
    });

    cluster.pause(2);
    let (paused, peers_metric) = (
        cluster.name(2).to_owned(),
        "rabbitmq_unreachable_cluster_peers_count",
    );
    // Both other nodes report it, regardless of which one leads the topology.
    for node in 0..2 {
        eventually(TIMEOUT, || {
            let (code, found) = run_doctor(&cluster, node);
            let expected = ("warning".to_owned(), "node".to_owned(), paused.clone());
            (code == Some(3) && found == [expected]).then_some(())
        });
        eventually(TIMEOUT, || {
            (sample(&cluster, node, peers_metric) == Some(1.0)).then_some(())
        });
        let silent = format!("leveret_node_unreachable_seconds{{peer=\"{paused}\"}}");
        assert!(sample(&cluster, node, &silent) >= Some(5.0));
    }
    eventually(TIMEOUT, || {
        let (code, ..) = leveret(&cluster, 0, &["check", "--ready"]);
        (code == Some(0)).then_some(())
    });
    let arguments = "rabbitmqctl -q list_queues name type online --formatter json";
    let listed = cluster.run_tool(0, arguments).unwrap();
    assert!(!listed.contains(&paused), "{listed}");

    cluster.pause(1);
    eventually(TIMEOUT, || {
        let (_, found) = run_doctor(&cluster, 0);
        let stopped = found.iter().filter(|(severity, kind, _)| {
            (severity.as_str(), kind.as_str()) == ("critical", "majority")
        });
        // The topology and all three broker sets.
        (stopped.count() == 4).then_some(())
    });
    eventually(TIMEOUT, || {
        let (_, text, _) = leveret(&cluster, 0, &["doctor"]);
        (text.matches("no quorum").count() == 1 && text.contains("`leveret cluster recover 0`"))
            .then_some(())
    });
    eventually(TIMEOUT, || {
        let (code, _, stderr) = leveret(&cluster, 0, &["check", "--ready"]);
        (code == Some(1) && stderr.contains("no quorum")).then_some(())
    });
    let (code, _, stderr) = leveret(&cluster, 0, &["check"]);
    assert_eq!(code, Some(0), "a restart would not help: {stderr}");
    let leader_check = "rabbitmq-queues check_for_quorum_queues_without_an_elected_leader";
    let stderr = eventually(TIMEOUT, || {
        cluster.run_tool(0, &format!("{leader_check} ^kept$")).err()
    });
    assert!(
        stderr.contains("Some(69)") && stderr.contains("kept"),
        "{stderr}"
    );
    cluster
        .run_tool(0, &format!("{leader_check} ^another$"))
        .unwrap();
    let series = "leveret_doctor_findings{severity=\"critical\",kind=\"majority\"}";
    eventually(TIMEOUT, || {
        (sample(&cluster, 0, series) == Some(4.0)).then_some(())
    });

    cluster.unpause(1);
    cluster.unpause(2);
    eventually(TIMEOUT, healthy);
    eventually(TIMEOUT, || {
        (leveret(&cluster, 0, &["check", "--ready"]).0 == Some(0)).then_some(())
    });
    eventually(TIMEOUT, || {
        cluster
            .run_tool(0, &format!("{leader_check} --across-all-vhosts .*"))
            .ok()
    });
}

#[test]
fn doctor_distinguishes_a_stopped_node_from_a_starting_one() {
    if skip_on_external_broker("access to the data directory") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec::default());
    let (code, _, stderr) = leveret(&cluster, 0, &["doctor"]);
    assert!(
        code == Some(1) && stderr.contains("no node is running there"),
        "{stderr}"
    );
    // A single node waits for its peers.
    cluster.spawn(0);
    eventually(TIMEOUT, || {
        let (code, output, _) = leveret(&cluster, 0, &["doctor"]);
        (code == Some(3) && output.starts_with("critical: this node: it is starting")).then_some(())
    });
}

fn management(broker: &Broker) -> std::net::TcpStream {
    let url = broker.management_url();
    let port = url.rsplit(':').next().and_then(|end| end.split('/').next());
    connect_tcp(port.unwrap().parse().unwrap())
}

fn api_get(broker: &Broker, path: &str) -> String {
    let (status, body) = get(management(broker), path, Some("guest:guest"));
    assert_eq!(status, 200, "{path}: {body}");
    body
}

#[test]
fn a_shovel_that_cannot_log_in_is_reported_until_it_is_deleted() {
    if skip_on_external_broker("findings") {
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
        let (status, response) = send(management(&broker), method, path, Some("guest:guest"), body);
        assert!(status < 300, "{method}: {status} {response}");
    };
    let failed = || {
        let found = findings(&api_get(&broker, "/api/leveret/doctor")).into_iter();
        let mut shovels = found.filter(|(_, kind, _)| kind == "shovel");
        shovels.next()
    };
    change("PUT", &value.to_string());
    let report = eventually(TIMEOUT, || {
        let report = api_get(&broker, "/api/leveret/doctor");
        report
            .contains("shovel 'move' in vhost '/'")
            .then_some(report)
    });
    assert!(!report.contains("mistyped"), "{report}");
    change("DELETE", "");
    eventually(TIMEOUT, || failed().is_none().then_some(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_that_acks_nothing_and_a_queue_that_only_grows_are_found() {
    if skip_on_external_broker("findings") {
        return;
    }
    let broker = Broker::start();
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "grows", FieldTable::default()).await;
    let other = channel_with_queue(&connection, "held", FieldTable::default()).await;
    assert!(publish_confirmed(&other, "held", b"held").await.unwrap());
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

    let mut report = String::new();
    let (mut grows, mut stuck) = (false, false);
    let deadline = std::time::Instant::now() + TIMEOUT;
    while !(grows && stuck) {
        assert!(std::time::Instant::now() < deadline, "{report}");
        let confirms = (0..200).map(|_| publish_confirmed(&channel, "grows", b"more"));
        futures_util::future::try_join_all(confirms).await.unwrap();
        report = api_get(&broker, "/api/leveret/doctor?threshold=10");
        let found = findings(&report);
        let has = |kind: &str| found.iter().any(|(_, one, _)| one == kind);
        (grows, stuck) = (has("queue"), has("consumer"));
    }
    assert!(report.contains("queue 'grows' in vhost '/'"), "{report}");
    assert!(
        report.contains("sleeper on queue 'held' in vhost '/'"),
        "{report}"
    );
    // With the default threshold, neither is reported yet.
    let found = findings(&api_get(&broker, "/api/leveret/doctor"));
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
        connect_tcp(port),
        "/metrics/detailed?family=queue_age_metrics",
        None,
    );
    let age = text
        .lines()
        .find_map(|line| line.strip_prefix(age)?.parse::<f64>().ok());
    assert!(age > Some(5.0), "{age:?}");

    held.ack(BasicAckOptions::default()).await.unwrap();
    eventually(TIMEOUT, || {
        let found = findings(&api_get(&broker, "/api/leveret/doctor?threshold=10"));
        let stuck = found.iter().any(|(_, kind, _)| kind == "consumer");
        (!stuck).then_some(())
    });
}

#[test]
fn expiring_listener_and_inter_node_certificates_are_reported() {
    if skip_on_external_broker("configuring certificates") {
        return;
    }
    let certificates = Certificates::new();
    certificates.expiring("ended", -3);
    certificates.expiring("ending", 10);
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
    let report = api_get(&broker, "/api/leveret/doctor");
    let found = findings(&report);
    let severities: Vec<&str> = found
        .iter()
        .filter(|(_, kind, _)| kind == "certificate")
        .map(|(severity, ..)| severity.as_str())
        .collect();
    assert_eq!(severities, ["critical", "warning"], "{report}");
    assert!(
        report.contains("(between nodes) expired 3 days"),
        "{report}"
    );
    let metrics = broker.metrics();
    for protocol in ["clustering", "amqp/ssl"] {
        let series = format!("leveret_certificate_end_time_seconds{{protocol=\"{protocol}\"}} ");
        assert!(metrics.contains(&series), "{protocol}");
    }
}

/// Names of metrics in a text.
fn metric_names(text: &str) -> BTreeSet<String> {
    let tokens = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let ours = tokens.filter(|word| word.starts_with("rabbitmq_") || word.starts_with("leveret_"));
    // Labels of the identity series, which panels join with.
    let labels = [
        "rabbitmq_node",
        "rabbitmq_cluster",
        "rabbitmq_endpoint",
        "rabbitmq_version",
        "leveret_version",
    ];
    let ours = ours.filter(|word| !labels.contains(word));
    ours.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_metric_used_by_alerts_and_dashboards_is_exported() {
    if skip_on_external_broker("its own metrics") {
        return;
    }
    let certificates = Certificates::new();
    let mut settings = certificates.settings("ssl_options");
    let port = compat_tests::free_port().to_string();
    settings.push(("listeners.ssl.default".to_owned(), port));
    let settings: Vec<(&str, &str)> = settings.iter().map(|(a, b)| (&**a, &**b)).collect();
    let broker = Broker::start_with(&settings);
    let connection = connect(broker.url()).await;
    channel_with_queue(&connection, "seen", FieldTable::default()).await;
    let docker = workspace_dir().join("docker");
    let read = |name: &str| std::fs::read_to_string(docker.join(name)).expect(name);
    let mut expected = metric_names(&read("alerts.yml"));
    assert!(expected.len() >= 10, "{expected:?}");
    // Only a node that is starting has this one.
    expected.remove("leveret_node_starting");
    for panels in ["overview", "sets", "alerts"] {
        expected.extend(metric_names(&read(&format!(
            "grafana/dashboards/{panels}.json"
        ))));
    }
    let scrapes = read("prometheus.yml");
    let family = scrapes.split_once("family: [").expect("families").1;
    let families = family.split_once(']').expect("their end").0.split(", ");
    let query: Vec<String> = families.map(|family| format!("family={family}")).collect();
    let url = broker.metrics_url();
    let port = url.rsplit(':').next().unwrap().split('/').next().unwrap();
    let port = port.parse().unwrap();
    eventually(TIMEOUT, || {
        let path = format!("/metrics/detailed?{}", query.join("&"));
        let all = broker.metrics() + &get(connect_tcp(port), &path, None).1;
        let exported: BTreeSet<&str> = all
            .lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| line.split(['{', ' ']).next())
            .collect();
        // Per-peer metrics have no series on a single node, so their `TYPE` line suffices.
        let missing = expected.iter().filter(|name| {
            !exported.contains(name.as_str()) && !all.contains(&format!("# TYPE {name} "))
        });
        let missing: Vec<&String> = missing.collect();
        println!("missing: {missing:?}");
        missing.is_empty().then_some(())
    });
    if require_tool("prometheus", &["promtool", "--version"]) {
        let rules = [docker.join("alerts.yml"), docker.join("alerts.test.yml")];
        for (args, file) in [["check", "rules"], ["test", "rules"]].iter().zip(&rules) {
            let out = Command::new("promtool").args(args).arg(file).output();
            let out = out.expect("promtool runs");
            let output = String::from_utf8_lossy(&out.stderr).into_owned();
            assert!(out.status.success(), "{args:?}: {output}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_whose_deliveries_keep_timing_out_is_reported() {
    if skip_on_external_broker("running the doctor") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        nodes: 1,
        ..ClusterSpec::default()
    });
    cluster.start_all();
    let (connection, mut arguments) = (connect(&cluster.url(0)).await, FieldTable::default());
    arguments.insert("x-visibility-timeout".into(), 1000.into());
    let channel = channel_with_queue(&connection, "slow", arguments).await;
    for _ in 0..5 {
        assert!(publish_confirmed(&channel, "slow", b"job").await.unwrap());
    }
    let consumer = channel.basic_consume(
        "slow".into(),
        "".into(),
        BasicConsumeOptions::default(),
        FieldTable::default(),
    );
    let _consumer = consumer.await.unwrap();
    eventually(TIMEOUT, || {
        let (_, text, _) = leveret(&cluster, 0, &["doctor", "--threshold", "1"]);
        (text.contains("queue 'slow'") && text.contains("deliveries have timed out")).then_some(())
    });
}
