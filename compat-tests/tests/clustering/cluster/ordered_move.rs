//! A queue keeps its guarantees when it moves to another broker set without its messages, or the move is refused.

use compat_tests::cluster::TestCluster;
use compat_tests::skip_on_external_broker;
use futures_util::StreamExt;
use lapin::Channel;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicPublishOptions};
use lapin::types::{AMQPValue, FieldTable};

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent};

fn with(name: &str, value: AMQPValue) -> FieldTable {
    let mut arguments = FieldTable::default();
    arguments.insert(name.into(), value);
    arguments
}

/// Publishes each number as the body and the message id, and waits for its confirm.
async fn publish(channel: &Channel, queue: &str, numbers: std::ops::Range<u8>) {
    for number in numbers {
        let properties = persistent().with_message_id(number.to_string().into());
        let (options, body) = (BasicPublishOptions::default(), [number]);
        let sent = channel.basic_publish("".into(), queue.into(), options, &body, properties);
        assert!(sent.await.unwrap().await.unwrap().is_ack());
    }
}

fn move_to(cluster: &TestCluster, queue: &str, set: u32) -> Result<String, String> {
    cluster.run_cluster_command(0, &["move", "--leave-messages", queue, &set.to_string()])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_keeps_order_deduplication_and_the_active_consumer_or_is_refused() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    let sets = cluster.wait_balanced();
    let connection = connect(&cluster.url(0)).await;

    // The queue leaves a backlog in each of three sets, and returns to two. Every message is published again after each move.
    let window = with("x-deduplication", AMQPValue::LongInt(3_600_000));
    let channel = channel_with_queue(&connection, "orders", window).await;
    for (set, end) in sets.iter().cycle().zip([3, 6, 9, 12, 15]) {
        move_to(&cluster, "orders", *set).unwrap();
        publish(&channel, "orders", 0..end).await;
    }
    let spread = cluster
        .run_cluster_command(1, &["spread", "orders", "3"])
        .unwrap_err();
    assert!(spread.contains("deduplication"), "{spread}");
    let mut bodies = Vec::new();
    let no_ack = BasicGetOptions { no_ack: true };
    let deadline = std::time::Instant::now() + RESPONSE_TIMEOUT;
    loop {
        match channel.basic_get("orders".into(), no_ack).await.unwrap() {
            Some(message) => bodies.extend_from_slice(&message.data),
            None if bodies.len() >= 15 || std::time::Instant::now() > deadline => break,
            None => {}
        }
    }
    assert_eq!(bodies, Vec::from_iter(0..15));

    let single_active = with("x-single-active-consumer", AMQPValue::Boolean(true));
    channel_with_queue(&connection, "single", single_active).await;
    move_to(&cluster, "single", sets[0]).unwrap();
    let mut consumers = Vec::new();
    for node in [2, 1, 0] {
        let connection = connect(&cluster.url(node)).await;
        let channel = connection.create_channel().await.unwrap();
        let (options, arguments) = (BasicConsumeOptions::default(), FieldTable::default());
        let consumer = channel.basic_consume("single".into(), "c".into(), options, arguments);
        consumers.push((consumer.await.unwrap(), channel, connection));
    }
    publish(&channel, "single", 0..3).await;
    move_to(&cluster, "single", sets[1]).unwrap();
    publish(&channel, "single", 3..6).await;
    for number in 0..6 {
        let next = tokio::time::timeout(RESPONSE_TIMEOUT, consumers[0].0.next()).await;
        let delivery = next.expect("the first consumer stays active");
        let delivery = delivery.unwrap().unwrap();
        assert_eq!(delivery.data, [number]);
        delivery.ack(BasicAckOptions::default()).await.unwrap();
    }

    for (queue, argument) in [("rewind", "x-rewind"), ("priorities", "x-max-priority")] {
        let value = AMQPValue::LongInt(if queue == "rewind" { 600_000 } else { 9 });
        channel_with_queue(&connection, queue, with(argument, value)).await;
        move_to(&cluster, queue, sets[0]).expect("an empty queue moves");
        publish(&channel, queue, 0..1).await;
        let refused = move_to(&cluster, queue, sets[1]).unwrap_err();
        assert!(refused.contains(&format!("it has {queue}")), "{refused}");
    }
}
