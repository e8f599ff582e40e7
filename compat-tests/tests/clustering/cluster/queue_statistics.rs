//! Every node reports a queue's statistics, including a node that has no replica of the queue.

use std::time::Duration;

use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{eventually, skip_on_external_broker};
use lapin::options::{BasicConsumeOptions, BasicQosOptions};
use lapin::types::FieldTable;
use serde_json::{Value, json};

use super::pausing::{GUEST, call, management};
use crate::common::{channel_with_queue, connect, publish_confirmed};

/// One more than a broker set has replicas.
const NODES: usize = 4;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const RANGE: &str = "lengths_age=600&lengths_incr=5";

fn get(cluster: &TestCluster, node: usize, path: &str) -> Value {
    call(&management(cluster, node), GUEST, "GET", path, &json!({})).1
}

/// The number of samples of `object` that have this many ready messages.
fn samples_with(object: &Value, ready: u64) -> usize {
    let samples = object["messages_ready_details"]["samples"].as_array();
    let samples = samples.into_iter().flatten();
    samples.filter(|sample| sample["sample"] == ready).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reports_past_samples_publishers_and_consumer_capacity() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        nodes: NODES,
        ..ClusterSpec::default()
    });
    cluster.start_all();
    let connection = connect(&cluster.url(0)).await;
    let channel = channel_with_queue(&connection, "orders", FieldTable::default()).await;
    // The totals show when samples have been taken, and requesting them does not start the queue's history.
    for ready in 1..=2 {
        assert!(
            publish_confirmed(&channel, "orders", b"order")
                .await
                .unwrap()
        );
        eventually(WAIT_TIMEOUT, || {
            let overview = get(&cluster, 0, &format!("overview?{RANGE}"));
            (samples_with(&overview["queue_totals"], ready) >= 2).then_some(())
        });
    }
    // Later samples cannot have one ready message, so those that do are from before the first request.
    for node in 0..NODES {
        eventually(WAIT_TIMEOUT, || {
            let queue = get(&cluster, node, &format!("queues/%2F/orders?{RANGE}"));
            (samples_with(&queue, 1) > 0 && samples_with(&queue, 2) > 0).then_some(())
        });
    }

    let await_everywhere = |field: &str, expected: Value| {
        for node in 0..NODES {
            eventually(WAIT_TIMEOUT, || {
                (get(&cluster, node, "queues/%2F/orders")[field] == expected).then_some(())
            });
        }
    };
    // The declaration changes the topology, which empties the first connection's route cache.
    let other = connect(&cluster.url(1)).await;
    let other_channel = channel_with_queue(&other, "invoices", FieldTable::default()).await;
    for publisher in [&channel, &other_channel] {
        assert!(
            publish_confirmed(publisher, "invoices", b"invoice")
                .await
                .unwrap()
        );
    }
    await_everywhere("publishers", json!(1));
    assert!(
        publish_confirmed(&other_channel, "orders", b"order")
            .await
            .unwrap()
    );
    await_everywhere("publishers", json!(2));
    other.close(200, "done".into()).await.unwrap();
    await_everywhere("publishers", json!(1));

    // The first consumer reaches its prefetch limit, and the second does not.
    let mut consumers = Vec::new();
    for (prefetch, capacity) in [(1, 0.0), (10, 0.5)] {
        channel
            .basic_qos(prefetch, BasicQosOptions::default())
            .await
            .unwrap();
        let (options, arguments) = (BasicConsumeOptions::default(), FieldTable::default());
        consumers.push(
            channel
                .basic_consume("orders".into(), "".into(), options, arguments)
                .await
                .unwrap(),
        );
        await_everywhere("consumers", json!(consumers.len()));
        await_everywhere("consumer_capacity", json!(capacity));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_of_the_backlog_outlasts_the_leader_and_the_quorum() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    cluster.wait_balanced();
    let connection = connect(&cluster.url(0)).await;
    let channel = channel_with_queue(&connection, "orders", FieldTable::default()).await;
    let counts = |cluster: &TestCluster, ready| {
        let overview = get(cluster, 0, &format!("overview?{RANGE}"));
        let vhost = get(cluster, 0, &format!("vhosts/%2F?{RANGE}"));
        samples_with(&overview["queue_totals"], ready).min(samples_with(&vhost, ready))
    };
    // Once the queue has two messages, every sample with one is from before the failures.
    for ready in 1..=2 {
        assert!(
            publish_confirmed(&channel, "orders", b"order")
                .await
                .unwrap()
        );
        eventually(WAIT_TIMEOUT, || {
            (counts(&cluster, ready) >= 3).then_some(())
        });
    }
    for (node, has_quorum) in [(1, true), (2, false)] {
        cluster.kill(node);
        eventually(WAIT_TIMEOUT, || {
            let outage = get(&cluster, 0, "leveret/outage");
            (outage["unreachable_nodes"] == node && outage["topology_has_leader"] == has_quorum)
                .then_some(())
        });
        assert!(counts(&cluster, 1) > 0);
    }
}
