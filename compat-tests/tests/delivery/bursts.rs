//! Bursts of deliveries to consumers on a node that has no replica of their queues.
//!
//! The messages have varied sizes, because a broker set delivers neighbours of equal size as one run.

use std::collections::BTreeSet;

use compat_tests::cluster::{ACCESS_NODE, ClusterSpec, TestCluster};
use compat_tests::skip_on_external_broker;
use futures_util::StreamExt;
use futures_util::stream::select_all;
use lapin::message::Delivery;
use lapin::options::{BasicConsumeOptions, BasicPublishOptions, QueueBindOptions};
use lapin::types::FieldTable;
use lapin::{Channel, Consumer};

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};

/// Returns a body that begins with `number`, and has at least `size` bytes.
fn body(number: u32, size: usize) -> Vec<u8> {
    let mut body = number.to_be_bytes().to_vec();
    body.resize(4 + size + number as usize % 7, b'.');
    body
}

async fn publish_burst(channel: &Channel, (exchange, key): (&str, &str), count: u32, size: usize) {
    let mut confirms = Vec::new();
    for number in 0..count {
        let (options, body) = (BasicPublishOptions::default(), body(number, size));
        let publish =
            channel.basic_publish(exchange.into(), key.into(), options, &body, persistent());
        confirms.push(publish.await.unwrap());
    }
    for confirm in confirms {
        assert!(confirm.await.unwrap().is_ack());
    }
}

/// Subscribes without a prefetch limit.
async fn consume(channel: &Channel, queue: &str) -> Consumer {
    let (options, arguments) = (BasicConsumeOptions::default(), FieldTable::default());
    channel
        .basic_consume(queue.into(), "".into(), options, arguments)
        .await
        .unwrap()
}

async fn next(
    deliveries: &mut (impl StreamExt<Item = lapin::Result<Delivery>> + Unpin),
) -> Delivery {
    let delivery = tokio::time::timeout(RESPONSE_TIMEOUT, deliveries.next()).await;
    let delivery = delivery
        .expect("a delivery in time")
        .expect("the consumer is not cancelled")
        .unwrap();
    assert!(!delivery.redelivered);
    delivery
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_is_slow_during_a_broadcast_keeps_its_consumers_and_gets_every_message() {
    const MESSAGES: u32 = 8_000;
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start_with_access_node(ClusterSpec {
        settings: vec![("consumer_disconnected_timeout", "600000".to_owned())],
        ..ClusterSpec::default()
    });
    let (publisher, subscriber) = (
        connect(&cluster.url(0)).await,
        connect(&cluster.url(ACCESS_NODE)).await,
    );
    let (publishing, mut consumers) = (
        channel_with_queue(&publisher, "idle", FieldTable::default()).await,
        Vec::new(),
    );
    let mut idle = consume(&subscriber.create_channel().await.unwrap(), "idle").await;
    // Each of the three broker sets gets about twice the events that it keeps in any case.
    for number in 0..48 {
        let queue = format!("shop-{number}");
        let channel = channel_with_queue(&subscriber, &queue, FieldTable::default()).await;
        let (options, arguments) = (QueueBindOptions::default(), FieldTable::default());
        channel
            .queue_bind(
                queue.as_str().into(),
                "amq.fanout".into(),
                "".into(),
                options,
                arguments,
            )
            .await
            .unwrap();
        consumers.push(consume(&channel, &queue).await);
    }

    cluster.pause(ACCESS_NODE);
    publish_burst(&publishing, ("amq.fanout", ""), MESSAGES, 0).await;
    cluster.unpause(ACCESS_NODE);

    for consumer in &mut consumers {
        for number in 0..MESSAGES {
            assert_eq!(next(consumer).await.data, body(number, 0));
        }
    }
    assert!(
        publish_confirmed(&publishing, "idle", b"still there")
            .await
            .unwrap()
    );
    assert_eq!(next(&mut idle).await.data, b"still there");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_that_start_on_a_backlog_get_each_message_once() {
    // A worker's first deliveries are too large to be sent with their messages, so its node fetches those.
    const MESSAGES: u32 = 80_000;
    const SIZE: usize = 1_500;
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start_with_access_node(ClusterSpec::default());
    let (publisher, workers) = (
        connect(&cluster.url(0)).await,
        connect(&cluster.url(ACCESS_NODE)).await,
    );
    let publishing = channel_with_queue(&publisher, "jobs", FieldTable::default()).await;
    publish_burst(&publishing, ("", "jobs"), MESSAGES, SIZE).await;

    let start = async |_| consume(&workers.create_channel().await.unwrap(), "jobs").await;
    let mut deliveries = select_all(futures_util::future::join_all((0..5).map(start)).await);
    let mut received = BTreeSet::new();
    for _ in 0..MESSAGES {
        let delivery = next(&mut deliveries).await;
        let number = u32::from_be_bytes(*delivery.data.first_chunk().unwrap());
        assert!(
            delivery.data == body(number, SIZE) && received.insert(number),
            "message {number}"
        );
    }
    let log = cluster.log(ACCESS_NODE);
    assert!(!log.contains("locally-reset streams"), "{log}");
}
