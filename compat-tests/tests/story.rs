//! What the log tells whoever reads it at night: which node is lost and which is back, who leads, why a start waits, and who
//! changed what. Normal work is no reason for a warning.

use std::net::TcpStream;

use crate::common::web::send;
use crate::common::{PATIENCE, connect, declared, put};
use compat_tests::cluster::{Shape, TestCluster};
use compat_tests::{eventually, skipped_on_foreign};
use lapin::options::{
    ExchangeDeclareOptions, ExchangeDeleteOptions, QueueDeclareOptions, QueueDeleteOptions,
    QueuePurgeOptions,
};
use lapin::types::FieldTable;

const GUEST: Option<&str> = Some("guest:guest");
/// Said when a machine gives the nodes too little time, which is no work of theirs.
const STARVED: [&str; 4] = [
    "startup is waiting",
    "this node lost contact",
    "transferring leadership",
    "have no leader",
];

/// Waits until a node has logged a line with all of `words`, after the first `from` bytes of its log.
fn told(cluster: &TestCluster, node: usize, from: usize, words: &[&str]) {
    eventually(PATIENCE, || {
        let log = cluster.log(node);
        let fits = |line: &str| words.iter().all(|word| line.contains(word));
        log[from..].lines().any(fits).then_some(())
    });
}

fn lengths(cluster: &TestCluster) -> [usize; 3] {
    [0, 1, 2].map(|node| cluster.log(node).len())
}

/// Waits until the cluster has so many members, and all of them are there.
fn whole(cluster: &TestCluster, members: usize) {
    eventually(PATIENCE * 2, || {
        let status = cluster.operate(0, &["status"]).ok()?;
        let there = status.matches(" up").count();
        (there == members && !status.contains("away")).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_tells_which_one_is_lost_or_back_and_normal_work_is_no_warning() {
    if skipped_on_foreign("the log") {
        return;
    }
    let mut cluster = TestCluster::start();
    let name = cluster.name(2).to_owned();
    let connection = connect(&cluster.url(0)).await;
    let channel = declared(&connection, "calm", FieldTable::default()).await;
    for number in 0..50_u8 {
        assert!(put(&channel, "calm", &[number]).await.unwrap());
    }
    connection.close(200, "done".into()).await.unwrap();
    cluster.terminate(2);
    cluster.wait_end(2);
    for node in [0, 1] {
        told(&cluster, node, 0, &["a node is shutting down", &name]);
    }
    cluster.start_all();
    for node in [0, 1] {
        told(&cluster, node, 0, &["a node is reachable again", &name]);
    }
    cluster.settled();
    for node in 0..3 {
        let log = cluster.log(node);
        let alarming = |line: &&str| line.contains("[warning]") || line.contains("[error]");
        let busy = |line: &&str| STARVED.iter().any(|words| line.contains(words));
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
    let from = lengths(&cluster);
    cluster.kill(2);
    for node in [0, 1] {
        told(
            &cluster,
            node,
            from[node],
            &["[warning]", "a node has become unreachable", &name],
        );
        told(&cluster, node, from[node], &["new leaders"]);
    }
    let from = lengths(&cluster);
    cluster.start_all();
    for node in [0, 1] {
        told(
            &cluster,
            node,
            from[node],
            &["a node is reachable again", &name],
        );
    }
}

/// Both the node that cannot be a member as it is and the others say why, and what they advise helps.
#[test]
fn a_node_that_was_forgotten_is_told_so_by_name_and_what_to_do() {
    if skipped_on_foreign("the log") {
        return;
    }
    let mut cluster = TestCluster::start();
    let name = cluster.name(2).to_owned();
    let folder = cluster.folder().to_owned();
    cluster.terminate(2);
    cluster.wait_end(2);
    cluster.operate(0, &["forget", &name]).unwrap();
    whole(&cluster, 2);
    let from = lengths(&cluster);
    cluster.spawn(2);
    let why = "was removed from the cluster";
    let own = ["[error]", "this node cannot rejoin the cluster", why];
    told(&cluster, 2, from[2], &own);
    let others = ["[error]", "a node cannot rejoin the cluster", &name, why];
    told(&cluster, 0, from[0], &others);
    assert!(!cluster.is_ready(2));
    cluster.collect(2);
    cluster.set_data_dir(2, folder.join("anew"));
    cluster.start_all();
    whole(&cluster, 3);
}

#[test]
fn a_wrong_secret_is_named_on_both_sides_with_what_to_do() {
    if skipped_on_foreign("the log") {
        return;
    }
    let cluster = TestCluster::start();
    let mut wrong = TestCluster::new(&Shape {
        nodes: 1,
        secret: "another one",
        settings: vec![("leveret.cluster.join", cluster.peer_address(0))],
        ..Shape::default()
    });
    wrong.spawn(0);
    let next = "the same leveret.cluster.secret";
    told(
        &wrong,
        0,
        0,
        &["[warning]", "the shared secret is not this cluster's", next],
    );
    told(
        &cluster,
        0,
        0,
        &["without the shared secret was refused", next, "from=127."],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_changed_what_is_told_once_without_secrets_and_debug_is_about_the_broker() {
    if skipped_on_foreign("the log") {
        return;
    }
    let mut cluster = TestCluster::new(&Shape {
        nodes: 1,
        settings: vec![
            ("log.console.formatter", "json".to_owned()),
            ("log.console.level", "debug".to_owned()),
        ],
        ..Shape::default()
    });
    cluster.start_all();
    let connection = connect(&cluster.url(0)).await;
    let channel = declared(&connection, "kept", FieldTable::default()).await;
    let passing = QueueDeclareOptions {
        exclusive: true,
        ..QueueDeclareOptions::default()
    };
    let (queue, none) = ("passing", FieldTable::default());
    channel
        .queue_declare(queue.into(), passing, none.clone())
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
    let ask = |method: &str, path: &str, user: Option<&str>, body: &str| {
        let stream = TcpStream::connect((host, 15672)).unwrap();
        send(stream, method, path, user, body).0
    };
    let user = r#"{"password":"secret-word","tags":"management"}"#;
    assert_eq!(ask("PUT", "/api/users/hare", GUEST, user), 201);
    let hare = Some("hare:secret-word");
    assert_eq!(ask("DELETE", "/api/users/guest", hare, ""), 401);
    assert_eq!(
        ask(
            "PUT",
            "/api/queues/%2F/a%0A2026",
            GUEST,
            r#"{"durable":true}"#
        ),
        201
    );
    cluster.tool(0, "rabbitmqctl delete_user hare").unwrap();
    cluster.tool(0, "rabbitmqctl set_log_level info").unwrap();
    let audit = |log: &str| -> Vec<String> {
        let lines = log
            .lines()
            .filter(|line| line.contains(r#""domain":"audit""#));
        let said = lines.filter_map(|line| line.split_once("audit: ")?.1.split_once("\",\"domain"));
        said.map(|(said, _)| said.to_owned()).collect()
    };
    let want = [
        "delete exchange 'news' in vhost '/'",
        "purge queue 'kept' in vhost '/'",
        "delete queue 'kept' in vhost '/'",
        r#"set user 'hare': a password, tags \"management\""#,
        "refused: delete user 'guest'",
        r"declare queue 'a\\n2026' in vhost '/'",
        "delete user 'hare'",
        "log_level 'info'",
    ];
    let log = eventually(PATIENCE, || {
        let log = cluster.log(0);
        log.contains("log_level 'info'").then_some(log)
    });
    assert_eq!(audit(&log), want);
    assert!(!log.contains("secret-word"));
    let debug = log
        .lines()
        .filter(|line| line.contains(r#""level":"debug""#));
    let foreign: Vec<&str> = debug
        .filter(|line| !line.contains(r#""domain":"leveret."#))
        .collect();
    assert!(foreign.is_empty(), "{foreign:#?}");
}
