//! A shovel runs on one node of the cluster, and on another when that one dies in the middle of its work.

use std::collections::BTreeSet;

use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{eventually, eventually_async, skip_on_external_broker};
use futures_util::StreamExt;
use futures_util::future::join_all;
use lapin::options::{BasicConsumeOptions, BasicPublishOptions};
use lapin::types::FieldTable;

use super::depth;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent};

const MESSAGES: usize = 6_000;
/// The number of messages moved before the node is killed.
const MOVED_BEFORE_KILL: u32 = 500;
const DEFINITION: &str = r#"{"src-uri":"amqp://","dest-uri":"amqp://","src-queue":"here","dest-queue":"there","src-prefetch-count":100,"reconnect-delay":1}"#;

/// The node that runs the shovel, according to `node`.
fn shovel_node(cluster: &TestCluster, node: usize) -> Option<usize> {
    let output = cluster.run_tool(node, "rabbitmqctl -q shovel_status --formatter json");
    let rows: serde_json::Value = serde_json::from_str(&output.ok()?).expect("JSON");
    let row = rows
        .as_array()?
        .iter()
        .find(|row| row["state"] == "running")?;
    (0..cluster.len()).find(|node| row["node"] == cluster.name(*node))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shovel_fails_over_to_another_node_and_loses_nothing() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec::default());
    cluster.start_all();
    cluster.wait_balanced();
    let connection = connect(&cluster.url(0)).await;
    let channel = channel_with_queue(&connection, "here", FieldTable::default()).await;
    channel_with_queue(&connection, "there", FieldTable::default()).await;
    for batch in (0..MESSAGES).collect::<Vec<_>>().chunks(1000) {
        let sending = batch.iter().map(|number| {
            let options = BasicPublishOptions::default();
            let body = number.to_string().into_bytes();
            let channel = &channel;
            async move {
                let (to, queue) = ("".into(), "here".into());
                let sent = channel.basic_publish(to, queue, options, &body, persistent());
                sent.await.expect("sent").await.expect("confirmed")
            }
        });
        assert!(
            join_all(sending)
                .await
                .iter()
                .all(lapin::Confirmation::is_ack)
        );
    }
    drop(connection);
    let set = format!("rabbitmqctl -q set_parameter shovel s {DEFINITION}");
    cluster.run_tool(0, &set).expect("defined");
    let first = eventually(RESPONSE_TIMEOUT, || shovel_node(&cluster, 0));
    let another = (first + 1) % cluster.len();
    eventually_async(RESPONSE_TIMEOUT, || async {
        (depth(&cluster.url(another), "there").await >= MOVED_BEFORE_KILL).then_some(())
    })
    .await;
    cluster.kill(first);
    let second = eventually(RESPONSE_TIMEOUT * 3, || {
        shovel_node(&cluster, another).filter(|node| *node != first)
    });
    println!("a shovel of node {first} runs on node {second}");
    // The dead node's unacknowledged messages are requeued when it restarts.
    cluster.start_all();
    // Duplicates count at the destination too, so only an empty source shows that the shovel is done.
    eventually(RESPONSE_TIMEOUT * 2, || {
        let listed = cluster.run_tool(another, "rabbitmqctl -q list_queues name messages");
        let empty = |line: &str| line.split_whitespace().eq(["here", "0"]);
        listed.ok()?.lines().any(empty).then_some(())
    });
    eventually_async(RESPONSE_TIMEOUT, || async {
        (depth(&cluster.url(another), "there").await as usize >= MESSAGES).then_some(())
    })
    .await;
    cluster
        .run_tool(another, "rabbitmqctl -q delete_shovel s")
        .expect("deleted");
    let there = depth(&cluster.url(another), "there").await as usize;
    println!("{there} messages for {MESSAGES}");
    assert!(
        there - MESSAGES <= 200,
        "only messages in flight may be duplicated"
    );
    let connection = connect(&cluster.url(another)).await;
    let channel = connection.create_channel().await.expect("a channel");
    let options = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let consuming =
        channel.basic_consume("there".into(), "".into(), options, FieldTable::default());
    let deliveries = consuming.await.expect("subscribed").take(there);
    let moved = deliveries.map(|delivery| {
        let body = String::from_utf8(delivery.expect("a delivery").data).expect("text");
        body.parse::<usize>().expect("a number")
    });
    let moved: BTreeSet<usize> = moved.collect().await;
    assert_eq!(moved.len(), MESSAGES, "every message has come");
    assert_eq!(depth(&cluster.url(another), "here").await, 0);
}
