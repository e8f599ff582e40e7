//! Clusters that lose several nodes at once, drain or forget a node, or have only just formed.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::common::web::get;
use crate::common::{connect, declared, persistent, put};
use compat_tests::cluster::{Shape, TestCluster};
use compat_tests::{eventually, skipped_on_foreign};
use futures_util::StreamExt;
use lapin::Channel;
use lapin::options::{BasicConsumeOptions, BasicGetOptions, BasicPublishOptions};
use lapin::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};

/// Deadline for every condition. It allows for a busy machine.
const DEADLINE: Duration = Duration::from_secs(120);

/// Starts a cluster. Node `n` has the id `n + 1`, and set `k` is on the nodes with the ids `k`, `k + 1` and `k + 2`.
fn start(nodes: usize, settings: &[(&'static str, &str)]) -> TestCluster {
    let settings = settings.iter();
    let mut cluster = TestCluster::new(&Shape {
        nodes,
        settings: settings
            .map(|(key, value)| (*key, (*value).to_owned()))
            .collect(),
        ..Shape::default()
    });
    cluster.start_all();
    cluster
}

fn api(cluster: &TestCluster, node: usize, path: &str) -> Value {
    let address = cluster.peer_address(node).replace(":25672", ":15672");
    let stream = TcpStream::connect(address).expect("a connection");
    stream.set_read_timeout(Some(DEADLINE)).expect("a timeout");
    let (status, body) = get(stream, path, Some("guest:guest"));
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).expect("JSON")
}

fn status(cluster: &TestCluster, node: usize) -> Option<Value> {
    serde_json::from_str(&cluster.operate(node, &["status", "--json"]).ok()?).ok()
}

/// Returns the ids of a set's voters and learners as its leader reports them, or `None` if it has no leader.
fn group(status: &Value, set: u64) -> Option<Vec<u64>> {
    let mut replicas = status["replicas"].as_array()?.iter();
    let leader = replicas.find(|row| row["set"] == set && row["role"] == "leader")?;
    leader["group"]
        .as_array()?
        .iter()
        .map(Value::as_u64)
        .collect()
}

/// Returns the name of a queue among `queues` whose set is on exactly these nodes.
fn queue_on(cluster: &TestCluster, queues: &[String], nodes: [usize; 3]) -> String {
    let wanted: BTreeSet<&str> = nodes.map(|node| cluster.name(node)).into();
    let is_there = |queue: &&String| {
        let queue = api(cluster, 0, &format!("/api/queues/%2F/{queue}"));
        let members = queue["members"].as_array().expect("members").iter();
        members.filter_map(Value::as_str).collect::<BTreeSet<_>>() == wanted
    };
    queues.iter().find(is_there).expect("a queue").clone()
}

async fn in_time<T>(work: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(DEADLINE, work).await;
    done.expect("an answer before the deadline")
}

/// Declares `count` quorum queues, and publishes each queue's name to it.
async fn fill(url: &str, prefix: &str, count: usize) -> Vec<String> {
    let connection = connect(url).await;
    let mut arguments = FieldTable::default();
    arguments.insert(
        "x-queue-type".into(),
        AMQPValue::LongString("quorum".into()),
    );
    let queues: Vec<String> = (0..count).map(|at| format!("{prefix}{at}")).collect();
    for queue in &queues {
        let channel = in_time(declared(&connection, queue, arguments.clone())).await;
        assert!(
            in_time(put(&channel, queue, queue.as_bytes()))
                .await
                .unwrap()
        );
    }
    queues
}

async fn take(channel: &Channel, queue: &str) -> Option<Vec<u8>> {
    let got = channel.basic_get(queue.into(), BasicGetOptions { no_ack: true });
    in_time(got).await.unwrap().map(|got| got.delivery.data)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_long_outage_of_two_of_six_nodes_every_set_serves_and_no_node_has_exited() {
    if skipped_on_foreign("starting a cluster") {
        return;
    }
    let mut cluster = start(6, &[("leveret.cluster.replace_after", "5")]);
    let old = fill(&cluster.url(0), "old", 6).await;
    // Sets 1 and 2 lose their quorum. Sets 3 and 6 lose one member each.
    cluster.kill(1);
    cluster.pause(2);
    // A node trusts its last probe of a set for 250 ms, so the declarations start after that.
    // This is a minimum: a longer wait on a busy machine does no harm.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let new = fill(&cluster.url(0), "new", 6).await;
    let replaced = eventually(DEADLINE, || {
        let status = status(&cluster, 0)?;
        let dropped = !group(&status, 3)?.contains(&3) && !group(&status, 6)?.contains(&2);
        // The topology's five voters are listed before its learners.
        (dropped && group(&status, 0)?[..5].contains(&6)).then_some(status)
    });
    for set in [0, 1] {
        assert_eq!(group(&replaced, set as u64 + 1), None);
        let members = replaced["sets"][set]["members"].as_array().unwrap();
        let absent = [json!(2), json!(3)];
        assert!(absent.iter().all(|id| members.contains(id)), "{replaced}");
    }

    cluster.unpause(2);
    cluster.start_all();
    // The paused node still runs its replica of set 3, which the set has dropped.
    let channel = connect(&cluster.url(2))
        .await
        .create_channel()
        .await
        .unwrap();
    for queue in old.iter().chain(&new) {
        let body = take(&channel, queue).await;
        assert_eq!(body.as_deref(), Some(queue.as_bytes()));
    }
    assert!((0..6).all(|node| !cluster.has_ended(node)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_set_with_quorum_keeps_delivering_while_the_topology_has_none() {
    if skipped_on_foreign("starting a cluster") {
        return;
    }
    const LEASES: Duration = Duration::from_secs(5);
    let timeout = LEASES.as_millis().to_string();
    let mut cluster = start(6, &[("consumer_disconnected_timeout", &timeout)]);
    let queues = fill(&cluster.url(5), "q", 6).await;
    // The client's node has a replica of the first queue's set, and none of the second one's.
    let queues = [[3, 4, 5], [1, 2, 3]].map(|nodes| queue_on(&cluster, &queues, nodes));
    let connection = connect(&cluster.url(5)).await;
    let channel = declared(&connection, "other", FieldTable::default()).await;
    let mut consumers = Vec::new();
    for queue in &queues {
        let options = BasicConsumeOptions {
            no_ack: true,
            ..BasicConsumeOptions::default()
        };
        let name = queue.as_str().into();
        let consumer = channel.basic_consume(name, "".into(), options, FieldTable::default());
        let mut consumer = consumer.await.unwrap();
        in_time(consumer.next()).await.unwrap().unwrap();
        consumers.push(consumer);
    }
    for node in [0, 2, 4] {
        cluster.kill(node);
    }
    // The controller's last answer is valid for half of `LEASES`, so the last round cannot rely on it.
    let (killed, mut is_last) = (Instant::now(), false);
    while !is_last {
        is_last = killed.elapsed() >= LEASES / 2;
        for (queue, consumer) in queues.iter().zip(&mut consumers) {
            assert!(in_time(put(&channel, queue, b"confirmed")).await.unwrap());
            let delivery = in_time(consumer.next()).await.unwrap().unwrap();
            assert_eq!(delivery.data, b"confirmed");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_node_of_three_leads_nothing_and_still_counts_for_the_quorum() {
    if skipped_on_foreign("starting a cluster") {
        return;
    }
    let mut cluster = start(3, &[]);
    let answer = cluster.operate(0, &["drain", cluster.name(2)]).unwrap();
    assert!(answer.contains("keeps voting"), "{answer}");
    eventually(DEADLINE, || {
        let status = status(&cluster, 0)?;
        let mut sets = status["sets"].as_array()?.iter();
        let reassigned = sets.all(|set| set["leader_should_be"] != 3);
        let led_elsewhere = (0..=3).all(|set| cluster.leader(set).is_some_and(|node| node != 2));
        (reassigned && led_elsewhere).then_some(())
    });
    cluster.kill(1);
    fill(&cluster.url(0), "q", 3).await;
    assert!(!cluster.has_ended(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_leader_that_is_forgotten_leaves_three_named_voters() {
    if skipped_on_foreign("starting a cluster") {
        return;
    }
    let mut cluster = start(4, &[]);
    let leader = eventually(DEADLINE, || cluster.leader(0));
    let others: Vec<usize> = (0..4).filter(|node| *node != leader).collect();
    let forget = ["forget", cluster.name(leader)];
    cluster.operate(others[0], &forget).unwrap();
    let ids: Vec<u64> = others.iter().map(|node| *node as u64 + 1).collect();
    eventually(DEADLINE, || {
        let status = status(&cluster, others[0])?;
        let nodes = status["nodes"].as_array()?.iter();
        let names = nodes.map(|node| node["name"].as_str());
        let named = names.eq(others.iter().map(|node| Some(cluster.name(*node))));
        let moved = (0..=4).all(|set| group(&status, set).as_ref() == Some(&ids));
        (named && moved).then_some(())
    });
    cluster.collect(leader);
    cluster.kill(others[1]);
    fill(&cluster.url(others[0]), "q", 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_queue_of_a_new_node_or_cluster_obeys_its_arguments() {
    if skipped_on_foreign("starting a cluster") {
        return;
    }
    for nodes in [1, 3] {
        let cluster = start(nodes, &[]);
        let mut arguments = FieldTable::default();
        arguments.insert("x-deduplication".into(), AMQPValue::LongInt(300_000));
        let connection = connect(&cluster.url(nodes - 1)).await;
        let channel = declared(&connection, "once", arguments).await;
        for _ in 0..2 {
            let properties = persistent().with_message_id("same".into());
            let options = BasicPublishOptions::default();
            let sent = channel.basic_publish("".into(), "once".into(), options, b"x", properties);
            assert!(sent.await.unwrap().await.unwrap().is_ack());
        }
        assert!(take(&channel, "once").await.is_some());
        assert_eq!(take(&channel, "once").await, None, "{nodes} nodes");
    }
}
