//! The command line's peek, rewind and redrive commands, and a rewind during which the queue's leader dies.

use std::collections::VecDeque;

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};
use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{eventually, eventually_async, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicPublishOptions, BasicQosOptions,
    BasicRejectOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Consumer};

const HOUR_MS: i32 = 3_600_000;
/// The number of messages in the interrupted rewind.
const MESSAGES: usize = 100_000;
/// The maximum number of unconfirmed publishes.
const WINDOW: usize = 2_000;
const PREFETCH: u16 = 500;
/// Deliveries between two acks.
const ACK_EVERY: usize = 100;

fn rewind_arguments() -> FieldTable {
    let mut arguments = FieldTable::default();
    arguments.insert("x-rewind".into(), AMQPValue::LongInt(HOUR_MS));
    arguments
}

/// A single node, driven from the command line.
struct CliNode(TestCluster);

impl CliNode {
    fn start() -> Self {
        let mut cluster = TestCluster::new(&ClusterSpec {
            nodes: 1,
            ..ClusterSpec::default()
        });
        cluster.start_all();
        Self(cluster)
    }

    #[track_caller]
    fn assert_output_contains(&self, line: &str, expected: &str) {
        let output = self.0.run_tool(0, line).unwrap();
        assert!(output.contains(expected), "{line}: {output}");
    }

    #[track_caller]
    fn assert_fails(&self, line: &str, expected: &str) {
        let output = self.0.run_tool(0, line).unwrap_err();
        assert!(output.contains(expected), "{line}: {output}");
    }

    /// Waits until the shovel that a command started has finished.
    fn wait_until_done(&self, command: &str) {
        eventually(RESPONSE_TIMEOUT, || {
            let output = self.0.run_tool(0, &format!("{command} --status")).unwrap();
            output.starts_with("not running").then_some(())
        });
    }

    /// The bodies of the ready messages.
    fn bodies(&self, queue: &str) -> Vec<String> {
        let output = self
            .0
            .run_tool(0, &format!("leveret peek {queue} --count 100"));
        let output = output.unwrap_or_default();
        let bodies = output.lines().filter(|line| !line.starts_with("-- "));
        bodies.map(str::to_owned).collect()
    }
}

#[test]
fn queue_is_rewound_and_copied_from_the_command_line() {
    if skip_on_external_broker("its own command line") {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let node = CliNode::start();
    let connection = runtime.block_on(connect(&node.0.url(0)));
    runtime.block_on(channel_with_queue(
        &connection,
        "orders",
        rewind_arguments(),
    ));
    for body in ["one", "two", "three"] {
        node.assert_output_contains(&format!("leveret publish orders {body}"), "published");
    }
    node.assert_output_contains("leveret peek orders --count 1", "one");
    node.assert_output_contains("leveret get orders --count 3", "one\ntwo\nthree\n");
    node.assert_fails("leveret peek orders", "no matching messages");
    node.assert_output_contains("leveret peek orders --state consumed --text two", "two");
    node.assert_output_contains(
        "leveret rewind orders 1h --dry-run",
        "would be visible again: 3 messages",
    );
    assert!(node.bodies("orders").is_empty());
    node.assert_output_contains("leveret rewind orders 1h", "visible again: 3 messages");
    assert_eq!(node.bodies("orders"), ["one", "two", "three"]);
    node.assert_output_contains(
        "leveret rewind orders --undo",
        "no longer visible: 3 messages",
    );
    assert!(node.bodies("orders").is_empty());

    let copies = "leveret rewind orders 1h --to replay";
    node.assert_output_contains(&format!("{copies} --dry-run"), "would copy 3 messages");
    node.assert_output_contains(
        &format!("{copies} --dry-run --text t"),
        "would copy 2 messages (8 bytes)",
    );
    node.assert_output_contains(copies, "queue 'replay' does not exist and will be declared");
    node.wait_until_done("leveret rewind orders");
    assert_eq!(node.bodies("replay"), ["one", "two", "three"]);
    assert!(node.bodies("orders").is_empty());
    // Without a target queue, the copy is appended after the waiting messages.
    node.assert_output_contains("leveret publish orders four", "published");
    node.assert_output_contains(
        "leveret rewind orders 1h --text two",
        "to the end of 'orders'",
    );
    node.wait_until_done("leveret rewind orders");
    assert_eq!(node.bodies("orders"), ["four", "two"]);

    node.assert_fails("leveret rewind orders yesterday", "is not a valid time");
    node.assert_fails("leveret rewind orders 1h --header order", "NAME=VALUE");
    node.assert_fails("leveret rewind replay 1h", "x-rewind");
    node.assert_fails("leveret rewind nowhere 1h --to replay", "nowhere");
    node.assert_fails("leveret rewind orders --stop", "nothing to stop");
}

async fn publish_and_reject(channel: &Channel, queue: &str, bodies: &[String]) {
    for body in bodies {
        let properties = persistent().with_message_id(body.as_str().into());
        let options = BasicPublishOptions::default();
        let sent = channel.basic_publish(
            "".into(),
            queue.into(),
            options,
            body.as_bytes(),
            properties,
        );
        assert!(sent.await.unwrap().await.unwrap().is_ack());
        let got = channel.basic_get(queue.into(), BasicGetOptions::default());
        let got = got.await.unwrap().expect("a message");
        let reject = BasicRejectOptions { requeue: false };
        got.delivery.reject(reject).await.unwrap();
    }
}

#[test]
fn redrive_moves_only_the_selected_dead_letters() {
    if skip_on_external_broker("its own command line") {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let node = CliNode::start();
    let all: Vec<String> = (10..50).map(|number| number.to_string()).collect();
    runtime.block_on(async {
        let connection = connect(&node.0.url(0)).await;
        channel_with_queue(&connection, "failed", FieldTable::default()).await;
        let mut arguments = FieldTable::default();
        for (key, value) in [
            ("x-dead-letter-exchange", ""),
            ("x-dead-letter-routing-key", "failed"),
        ] {
            arguments.insert(key.into(), AMQPValue::LongString(value.into()));
        }
        let channel = channel_with_queue(&connection, "jobs", arguments).await;
        publish_and_reject(&channel, "jobs", &all).await;
    });
    eventually(RESPONSE_TIMEOUT, || {
        (node.bodies("failed").len() == all.len()).then_some(())
    });
    node.assert_output_contains("leveret redrive failed --message-id 12", "started");
    node.wait_until_done("leveret redrive failed");
    node.assert_output_contains(
        "leveret redrive failed --status",
        "not running: finished, 1 sent, 39 skipped",
    );
    eventually(RESPONSE_TIMEOUT, || {
        let others = all.iter().filter(|body| *body != "12");
        let stay = others.eq(&node.bodies("failed"));
        (stay && node.bodies("jobs") == ["12"]).then_some(())
    });
    node.assert_fails("leveret redrive failed --header x", "NAME=VALUE");
    node.assert_fails("leveret redrive nowhere", "no queue 'nowhere'");
    node.assert_output_contains("leveret redrive failed --rate 1", "started");
    node.assert_fails("leveret redrive failed", "is already running");
    node.assert_output_contains("leveret redrive failed --stop", "stopped");
    eventually(RESPONSE_TIMEOUT, || {
        let mut found = [node.bodies("failed"), node.bodies("jobs")].concat();
        found.sort_unstable();
        found.dedup();
        (found == all).then_some(())
    });
    node.assert_output_contains("leveret publish elsewhere first", "declared");
    node.assert_output_contains("leveret redrive failed --to elsewhere", "started");
    node.wait_until_done("leveret redrive failed");
    eventually(RESPONSE_TIMEOUT, || {
        node.bodies("failed").is_empty().then_some(())
    });
}

async fn fill(channel: &Channel, queue: &str) {
    let mut waiting = VecDeque::new();
    for number in 0..MESSAGES {
        let (options, body) = (BasicPublishOptions::default(), number.to_string());
        let body = body.as_bytes();
        let sent = channel.basic_publish("".into(), queue.into(), options, body, persistent());
        waiting.push_back(sent.await.expect("sent"));
        if waiting.len() == WINDOW {
            for confirm in waiting.drain(..WINDOW / 2) {
                assert!(confirm.await.expect("answered").is_ack());
            }
        }
    }
    for confirm in waiting {
        assert!(confirm.await.expect("answered").is_ack());
    }
}

async fn next(consumer: &mut Consumer) -> Delivery {
    let next = tokio::time::timeout(RESPONSE_TIMEOUT * 2, consumer.next()).await;
    let next = next.expect("a delivery in time");
    next.expect("a consumer that is not cancelled").unwrap()
}

/// Returns the number of messages that a rewind would restore.
fn rewindable(cluster: &TestCluster, node: usize, queue: &str) -> Option<usize> {
    let output = cluster
        .run_tool(node, &format!("leveret rewind {queue} 1h --dry-run"))
        .ok()?;
    let (_, count) = output.split_once(": ")?;
    count.split(' ').next()?.parse().ok()
}

/// Waits until a queue in a new cluster retains consumed messages, each with the body `0`. Returns their number on this node, which may
/// not have applied the last get yet.
async fn wait_for_retention(
    channel: &Channel,
    queue: &str,
    cluster: &TestCluster,
    node: usize,
) -> usize {
    eventually_async(RESPONSE_TIMEOUT, || async {
        assert!(
            publish_confirmed(channel, queue, b"0")
                .await
                .expect("an answer")
        );
        let options = BasicGetOptions { no_ack: true };
        let got = channel.basic_get(queue.into(), options).await;
        got.expect("an answer").expect("a message");
        rewindable(cluster, node, queue).filter(|count| *count > 0)
    })
    .await
}

/// Consumes until every message has been counted in `seen`, or until `max_count` deliveries.
async fn consume(consumer: &mut Consumer, seen: &mut [u32], max_count: usize) {
    let (mut missing, mut count) = (seen.iter().filter(|times| **times == 0).count(), 0);
    while missing > 0 && count < max_count {
        let delivery = next(consumer).await;
        let number: usize = std::str::from_utf8(&delivery.data)
            .unwrap()
            .parse()
            .unwrap();
        // An index out of bounds means a message that was never published.
        seen[number] += 1;
        missing -= usize::from(seen[number] == 1);
        count += 1;
        if count % ACK_EVERY == 0 || missing == 0 {
            let all = BasicAckOptions { multiple: true };
            delivery.ack(all).await.unwrap();
        }
    }
}

/// The leader of a queue's broker set, according to `node`.
fn leader_of(cluster: &TestCluster, node: usize, queue: &str) -> Option<usize> {
    let output = cluster.run_tool(node, "rabbitmqctl -q list_queues name pid --formatter json");
    let rows: serde_json::Value = serde_json::from_str(&output.ok()?).expect("JSON");
    let row = rows.as_array()?.iter().find(|row| row["name"] == queue)?;
    let pid = row["pid"].as_str()?;
    (0..cluster.len()).find(|node| pid.contains(cluster.name(*node)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewind_interrupted_by_leader_loss_redelivers_exactly_the_retained_messages() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    const QUEUE: &str = "replayed";
    let mut cluster = TestCluster::start();
    let first = connect(&cluster.url(0)).await;
    let channel = channel_with_queue(&first, QUEUE, rewind_arguments()).await;
    let leader = eventually(RESPONSE_TIMEOUT, || leader_of(&cluster, 0, QUEUE));
    let other = (leader + 1) % cluster.len();
    let kept = wait_for_retention(&channel, QUEUE, &cluster, other).await;
    fill(&channel, QUEUE).await;
    drop((channel, first));

    let connection = connect(&cluster.url(other)).await;
    let channel = connection.create_channel().await.unwrap();
    let limit = channel.basic_qos(PREFETCH, BasicQosOptions::default());
    limit.await.unwrap();
    let options = BasicConsumeOptions::default();
    let consuming = channel.basic_consume(QUEUE.into(), "".into(), options, FieldTable::default());
    let mut consumer = consuming.await.unwrap();
    let mut seen = vec![0; MESSAGES];
    consume(&mut consumer, &mut seen, usize::MAX).await;
    assert!(seen.iter().all(|times| *times == 1), "each came once");

    // The acks of the last messages may still be on their way.
    eventually(RESPONSE_TIMEOUT, || {
        rewindable(&cluster, other, QUEUE).filter(|count| *count >= MESSAGES + kept)
    });
    let rewind = format!("leveret rewind {QUEUE} 1h");
    cluster.run_tool(other, &rewind).unwrap();
    let mut seen = vec![0; MESSAGES];
    consume(&mut consumer, &mut seen, MESSAGES / 5).await;
    cluster.kill(leader);
    consume(&mut consumer, &mut seen, usize::MAX).await;
    let twice = seen.iter().filter(|times| **times > 1).count();
    println!("{MESSAGES} came again, {twice} of them more than once");
}
