//! Tests of the leases of a node that is paused or killed, and then returns.

use std::time::Duration;

use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{eventually, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicGetOptions, QueueDeclareOptions, QueuePurgeOptions,
};
use lapin::types::FieldTable;
use serde_json::json;

use super::pausing::{GUEST, call, management};
use crate::common::{channel_with_queue, connect, publish_confirmed};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

fn await_count(cluster: &TestCluster, field: &str, expected: u64) {
    eventually(WAIT_TIMEOUT, || {
        let queue = call(
            &management(cluster, 0),
            GUEST,
            "GET",
            "queues/%2F/jobs",
            &json!({}),
        )
        .1;
        (queue[field] == expected).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_of_a_get_that_waited_on_a_lost_node_can_be_acknowledged() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        settings: vec![("consumer_disconnected_timeout", "15000".to_owned())],
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster.wait_balanced();
    let connection = connect(&cluster.url(2)).await;
    let channel = channel_with_queue(&connection, "jobs", FieldTable::default()).await;
    assert!(publish_confirmed(&channel, "jobs", b"job").await.unwrap());
    let get = async move || {
        let first_message = async {
            loop {
                let got = channel.basic_get("jobs".into(), BasicGetOptions::default());
                if let Some(message) = got.await.unwrap() {
                    return message;
                }
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, first_message)
            .await
            .unwrap()
    };
    let _unsettled = get().await;
    await_count(&cluster, "messages_unacknowledged", 1);

    cluster.pause(2);
    await_count(&cluster, "messages_ready", 1);
    let acknowledged = tokio::spawn(async move {
        let message = get().await;
        message
            .delivery
            .ack(BasicAckOptions::default())
            .await
            .unwrap();
        get
    });
    // The node should find the request in its socket when it resumes. If it does not, the test merely checks less.
    tokio::time::sleep(Duration::from_millis(200)).await;
    cluster.unpause(2);
    let _keeps_channel_open = acknowledged.await.unwrap();
    await_count(&cluster, "messages", 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_ack_deliveries_from_another_nodes_memory_do_not_return_after_a_crash() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    let owner = connect(&cluster.url(0)).await;
    let channel = channel_with_queue(&owner, "other", FieldTable::default()).await;
    let declare = async || {
        let declared = channel.queue_declare(
            "jobs".into(),
            QueueDeclareOptions::default(),
            FieldTable::default(),
        );
        declared.await.unwrap()
    };
    declare().await;
    assert!(publish_confirmed(&channel, "jobs", b"job").await.unwrap());
    let worker = connect(&cluster.url(1)).await;
    let worker = channel_with_queue(&worker, "other", FieldTable::default()).await;
    let no_ack = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let consuming = worker.basic_consume("jobs".into(), "".into(), no_ack, FieldTable::default());
    let mut consumer = consuming.await.unwrap();
    tokio::time::timeout(WAIT_TIMEOUT, consumer.next())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    cluster.kill(1);
    cluster.spawn(1);
    let consumer_gone = async {
        while declare().await.consumer_count() > 0 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, consumer_gone)
        .await
        .unwrap();
    assert_eq!(declare().await.message_count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_of_a_spread_queue_is_not_sent_the_leases_that_its_node_has_lost() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        settings: vec![("consumer_disconnected_timeout", "15000".to_owned())],
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster.wait_balanced();
    let (healthy, lost) = (
        connect(&cluster.url(0)).await,
        connect(&cluster.url(2)).await,
    );
    let publisher = channel_with_queue(&healthy, "jobs", FieldTable::default()).await;
    cluster
        .run_cluster_command(0, &["spread", "jobs", "2"])
        .unwrap();
    let channel = channel_with_queue(&lost, "jobs", FieldTable::default()).await;
    let consume = channel.basic_consume(
        "jobs".into(),
        "".into(),
        BasicConsumeOptions::default(),
        FieldTable::default(),
    );
    let mut consumer = consume.await.unwrap();
    await_count(&cluster, "consumers", 1);

    cluster.pause(2);
    // Enough messages for both partitions.
    for _ in 0..130 {
        assert!(publish_confirmed(&publisher, "jobs", b"old").await.unwrap());
    }
    await_count(&cluster, "messages_ready", 130);
    publisher
        .queue_purge("jobs".into(), QueuePurgeOptions::default())
        .await
        .unwrap();
    assert!(publish_confirmed(&publisher, "jobs", b"new").await.unwrap());
    cluster.unpause(2);
    // The consumer is either attached again or cancelled.
    if let Some(first) = tokio::time::timeout(WAIT_TIMEOUT, consumer.next())
        .await
        .unwrap()
    {
        assert_eq!(first.unwrap().data, b"new");
    }
}
