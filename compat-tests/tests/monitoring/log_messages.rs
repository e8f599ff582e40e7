//! The log must tell an operator which node was lost or has returned, which nodes lead, why startup is waiting, and who changed what.
//! Normal operation must cause no warnings.

use std::net::TcpStream;

use crate::common::web::send;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};
use compat_tests::cluster::{ClusterSpec, MANAGEMENT_PORT, TestCluster};
use compat_tests::{eventually, skip_on_external_broker};
use lapin::options::{
    ExchangeDeclareOptions, ExchangeDeleteOptions, QueueDeclareOptions, QueueDeleteOptions,
    QueuePurgeOptions,
};
use lapin::types::FieldTable;

const GUEST: Option<&str> = Some("guest:guest");
/// Warnings that an overloaded host can cause even during normal operation.
const OVERLOAD_MESSAGES: [&str; 4] = [
    "startup is waiting",
    "this node lost contact",
    "transferring leadership",
    "have no leader",
];

/// Waits until a node has logged a line with all of `words`, after the first `from` bytes of its log.
fn wait_for_log_line(cluster: &TestCluster, node: usize, from: usize, words: &[&str]) {
    eventually(RESPONSE_TIMEOUT, || {
        let log = cluster.log(node);
        let fits = |line: &str| words.iter().all(|word| line.contains(word));
        log[from..].lines().any(fits).then_some(())
    });
}

fn log_lengths(cluster: &TestCluster) -> [usize; 3] {
    [0, 1, 2].map(|node| cluster.log(node).len())
}

/// Waits until the cluster has this many members and all of them are up.
fn wait_for_members(cluster: &TestCluster, members: usize) {
    eventually(RESPONSE_TIMEOUT * 2, || {
        let status = cluster.run_cluster_command(0, &["status"]).ok()?;
        let up = status.matches(" up").count();
        (up == members && !status.contains("  unreachable\n")).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_log_lost_and_returning_peers_and_normal_work_causes_no_warnings() {
    if skip_on_external_broker("the log") {
        return;
    }
    let mut cluster = TestCluster::start();
    let name = cluster.name(2).to_owned();
    let connection = connect(&cluster.url(0)).await;
    let channel = channel_with_queue(&connection, "calm", FieldTable::default()).await;
    for number in 0..50_u8 {
        assert!(
            publish_confirmed(&channel, "calm", &[number])
                .await
                .unwrap()
        );
    }
    connection.close(200, "done".into()).await.unwrap();
    cluster.terminate(2);
    cluster.wait_for_clean_exit(2);
    for node in [0, 1] {
        wait_for_log_line(&cluster, node, 0, &["a node is shutting down", &name]);
    }
    cluster.start_all();
    for node in [0, 1] {
        wait_for_log_line(&cluster, node, 0, &["a node is reachable again", &name]);
    }
    cluster.wait_balanced();
    for node in 0..3 {
        let log = cluster.log(node);
        let alarming = |line: &&str| line.contains("[warning]") || line.contains("[error]");
        let busy = |line: &&str| OVERLOAD_MESSAGES.iter().any(|words| line.contains(words));
        let lines: Vec<&str> = log
            .lines()
            .filter(alarming)
            .filter(|line| !busy(line))
            .collect();
        assert!(lines.is_empty(), "node {node}: {lines:#?}");
        assert!(
            !log.contains("feature level was increased"),
            "nothing has happened"
        );
    }
    let from = log_lengths(&cluster);
    cluster.kill(2);
    for node in [0, 1] {
        wait_for_log_line(
            &cluster,
            node,
            from[node],
            &["[warning]", "a node has become unreachable", &name],
        );
        wait_for_log_line(&cluster, node, from[node], &["new leaders"]);
    }
    let from = log_lengths(&cluster);
    cluster.start_all();
    for node in [0, 1] {
        wait_for_log_line(
            &cluster,
            node,
            from[node],
            &["a node is reachable again", &name],
        );
    }
}

/// Both the forgotten node and the others log why it cannot rejoin, and following their advice works.
#[test]
fn forgotten_node_is_named_in_the_logs_and_can_rejoin_with_empty_data() {
    if skip_on_external_broker("the log") {
        return;
    }
    let mut cluster = TestCluster::start();
    let name = cluster.name(2).to_owned();
    let dir = cluster.dir().to_owned();
    cluster.terminate(2);
    cluster.wait_for_clean_exit(2);
    cluster.run_cluster_command(0, &["forget", &name]).unwrap();
    wait_for_members(&cluster, 2);
    let from = log_lengths(&cluster);
    cluster.spawn(2);
    let reason = "was removed from the cluster";
    let own = ["[error]", "this node cannot rejoin the cluster", reason];
    wait_for_log_line(&cluster, 2, from[2], &own);
    let others = ["[error]", "a node cannot rejoin the cluster", &name, reason];
    wait_for_log_line(&cluster, 0, from[0], &others);
    assert!(!cluster.is_ready(2));
    cluster.reap(2);
    cluster.set_data_dir(2, dir.join("empty"));
    cluster.start_all();
    wait_for_members(&cluster, 3);
}

#[test]
fn wrong_secret_is_logged_on_both_sides_with_advice() {
    if skip_on_external_broker("the log") {
        return;
    }
    let cluster = TestCluster::start();
    let mut wrong = TestCluster::new(&ClusterSpec {
        nodes: 1,
        secret: "another one",
        settings: vec![("leveret.cluster.join", cluster.peer_address(0))],
        ..ClusterSpec::default()
    });
    wrong.spawn(0);
    let advice = "the same leveret.cluster.secret";
    wait_for_log_line(
        &wrong,
        0,
        0,
        &[
            "[warning]",
            "the shared secret is not this cluster's",
            advice,
        ],
    );
    wait_for_log_line(
        &cluster,
        0,
        0,
        &["without the shared secret was refused", advice, "from=127."],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_events_are_logged_once_without_secrets_and_debug_excludes_dependencies() {
    if skip_on_external_broker("the log") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        nodes: 1,
        settings: vec![
            ("log.console.formatter", "json".to_owned()),
            ("log.console.level", "debug".to_owned()),
        ],
        ..ClusterSpec::default()
    });
    cluster.start_all();
    let connection = connect(&cluster.url(0)).await;
    let channel = channel_with_queue(&connection, "kept", FieldTable::default()).await;
    let exclusive_options = QueueDeclareOptions {
        exclusive: true,
        ..QueueDeclareOptions::default()
    };
    let (queue, none) = ("passing", FieldTable::default());
    channel
        .queue_declare(queue.into(), exclusive_options, none.clone())
        .await
        .unwrap();
    channel
        .queue_delete(queue.into(), QueueDeleteOptions::default())
        .await
        .unwrap();
    let options = ExchangeDeclareOptions {
        durable: true,
        ..ExchangeDeclareOptions::default()
    };
    let kind = lapin::ExchangeKind::Fanout;
    channel
        .exchange_declare("news".into(), kind, options, none)
        .await
        .unwrap();
    channel
        .exchange_delete("news".into(), ExchangeDeleteOptions::default())
        .await
        .unwrap();
    channel
        .queue_purge("kept".into(), QueuePurgeOptions::default())
        .await
        .unwrap();
    channel
        .queue_delete("kept".into(), QueueDeleteOptions::default())
        .await
        .unwrap();
    let peers = cluster.peer_address(0);
    let (host, _) = peers.split_once(':').unwrap();
    let request_status = |method: &str, path: &str, user: Option<&str>, body: &str| {
        let stream = TcpStream::connect((host, MANAGEMENT_PORT)).unwrap();
        send(stream, method, path, user, body).0
    };
    let user = r#"{"password":"secret-word","tags":"management"}"#;
    assert_eq!(request_status("PUT", "/api/users/hare", GUEST, user), 201);
    let hare = Some("hare:secret-word");
    assert_eq!(request_status("DELETE", "/api/users/guest", hare, ""), 401);
    assert_eq!(
        request_status(
            "PUT",
            "/api/queues/%2F/a%0A2026",
            GUEST,
            r#"{"durable":true}"#
        ),
        201
    );
    cluster.run_tool(0, "rabbitmqctl delete_user hare").unwrap();
    cluster
        .run_tool(0, "rabbitmqctl set_log_level info")
        .unwrap();
    let audit = |log: &str| -> Vec<String> {
        let lines = log
            .lines()
            .filter(|line| line.contains(r#""domain":"audit""#));
        let events =
            lines.filter_map(|line| line.split_once("audit: ")?.1.split_once("\",\"domain"));
        events.map(|(events, _)| events.to_owned()).collect()
    };
    let expected = [
        "delete exchange 'news' in vhost '/'",
        "purge queue 'kept' in vhost '/'",
        "delete queue 'kept' in vhost '/'",
        r#"set user 'hare': a password, tags \"management\""#,
        "refused: delete user 'guest'",
        r"declare queue 'a\\n2026' in vhost '/'",
        "delete user 'hare'",
        "log_level 'info'",
    ];
    let log = eventually(RESPONSE_TIMEOUT, || {
        let log = cluster.log(0);
        log.contains("log_level 'info'").then_some(log)
    });
    assert_eq!(audit(&log), expected);
    assert!(!log.contains("secret-word"));
    let debug = log
        .lines()
        .filter(|line| line.contains(r#""level":"debug""#));
    let foreign: Vec<&str> = debug
        .filter(|line| !line.contains(r#""domain":"leveret."#))
        .collect();
    assert!(foreign.is_empty(), "{foreign:#?}");
}
