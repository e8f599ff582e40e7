//! What the command line does with a queue's past and its dead letters, as a user types it; and a rewind in whose middle the
//! queue's leader dies.

use std::collections::VecDeque;

use crate::common::{PATIENCE, connect, declared, persistent, put};
use compat_tests::cluster::{Shape, TestCluster};
use compat_tests::{eventually, eventually_async, skipped_on_foreign};
use futures_util::StreamExt;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicPublishOptions, BasicQosOptions,
    BasicRejectOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Consumer};

const HOUR_MS: i32 = 3_600_000;
/// Of the rewind that is interrupted.
const MESSAGES: usize = 100_000;
/// Publishes that wait for their confirms.
const WINDOW: usize = 2_000;
const PREFETCH: u16 = 500;
/// Deliveries between two acks.
const ACK_EVERY: usize = 100;

fn keeping() -> FieldTable {
    let mut arguments = FieldTable::default();
    arguments.insert("x-rewind".into(), AMQPValue::LongInt(HOUR_MS));
    arguments
}

/// A node by itself, and what it answers to a line.
struct Typed(TestCluster);

impl Typed {
    fn start() -> Self {
        let mut cluster = TestCluster::new(&Shape {
            nodes: 1,
            ..Shape::default()
        });
        cluster.start_all();
        Self(cluster)
    }

    #[track_caller]
    fn says(&self, line: &str, words: &str) {
        let said = self.0.tool(0, line).unwrap();
        assert!(said.contains(words), "{line}: {said}");
    }

    #[track_caller]
    fn fails(&self, line: &str, words: &str) {
        let said = self.0.tool(0, line).unwrap_err();
        assert!(said.contains(words), "{line}: {said}");
    }

    /// Waits until the shovel behind a command has done its work.
    fn through(&self, command: &str) {
        eventually(PATIENCE, || {
            let said = self.0.tool(0, &format!("{command} --status")).unwrap();
            said.starts_with("not running").then_some(())
        });
    }

    /// The bodies that are ready.
    fn bodies(&self, queue: &str) -> Vec<String> {
        let said = self.0.tool(0, &format!("leveret peek {queue} --count 100"));
        let said = said.unwrap_or_default();
        let bodies = said.lines().filter(|line| !line.starts_with("-- "));
        bodies.map(str::to_owned).collect()
    }
}

#[test]
fn a_queue_is_taken_back_and_copied_from_the_command_line() {
    if skipped_on_foreign("its own command line") {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let node = Typed::start();
    let connection = runtime.block_on(connect(&node.0.url(0)));
    runtime.block_on(declared(&connection, "orders", keeping()));
    for body in ["one", "two", "three"] {
        node.says(&format!("leveret publish orders {body}"), "published");
    }
    node.says("leveret peek orders --count 1", "one");
    node.says("leveret get orders --count 3", "one\ntwo\nthree\n");
    node.fails("leveret peek orders", "no matching messages");
    node.says("leveret peek orders --state consumed --text two", "two");
    node.says(
        "leveret rewind orders 1h --dry-run",
        "would be visible again: 3 messages",
    );
    assert!(node.bodies("orders").is_empty());
    node.says("leveret rewind orders 1h", "visible again: 3 messages");
    assert_eq!(node.bodies("orders"), ["one", "two", "three"]);
    node.says(
        "leveret rewind orders --undo",
        "no longer visible: 3 messages",
    );
    assert!(node.bodies("orders").is_empty());

    let copies = "leveret rewind orders 1h --to replay";
    node.says(&format!("{copies} --dry-run"), "would copy 3 messages");
    node.says(
        &format!("{copies} --dry-run --text t"),
        "would copy 2 messages (8 bytes)",
    );
    node.says(copies, "queue 'replay' does not exist and will be declared");
    node.through("leveret rewind orders");
    assert_eq!(node.bodies("replay"), ["one", "two", "three"]);
    assert!(node.bodies("orders").is_empty());
    // Where no other queue is named, the copy comes behind what waits.
    node.says("leveret publish orders four", "published");
    node.says(
        "leveret rewind orders 1h --text two",
        "to the end of 'orders'",
    );
    node.through("leveret rewind orders");
    assert_eq!(node.bodies("orders"), ["four", "two"]);

    node.fails("leveret rewind orders yesterday", "is not a valid time");
    node.fails("leveret rewind orders 1h --header order", "NAME=VALUE");
    node.fails("leveret rewind replay 1h", "x-rewind");
    node.fails("leveret rewind nowhere 1h --to replay", "nowhere");
    node.fails("leveret rewind orders --stop", "nothing to stop");
}

async fn bury(channel: &Channel, queue: &str, bodies: &[String]) {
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
        let drop = BasicRejectOptions { requeue: false };
        got.delivery.reject(drop).await.unwrap();
    }
}

#[test]
fn chosen_dead_letters_go_home_from_the_command_line_and_the_others_stay() {
    if skipped_on_foreign("its own command line") {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let node = Typed::start();
    let all: Vec<String> = (10..50).map(|number| number.to_string()).collect();
    runtime.block_on(async {
        let connection = connect(&node.0.url(0)).await;
        declared(&connection, "failed", FieldTable::default()).await;
        let mut arguments = FieldTable::default();
        for (key, value) in [
            ("x-dead-letter-exchange", ""),
            ("x-dead-letter-routing-key", "failed"),
        ] {
            arguments.insert(key.into(), AMQPValue::LongString(value.into()));
        }
        let channel = declared(&connection, "jobs", arguments).await;
        bury(&channel, "jobs", &all).await;
    });
    eventually(PATIENCE, || {
        (node.bodies("failed").len() == all.len()).then_some(())
    });
    node.says("leveret redrive failed --message-id 12", "started");
    node.through("leveret redrive failed");
    eventually(PATIENCE, || {
        let others = all.iter().filter(|body| *body != "12");
        let stay = others.eq(&node.bodies("failed"));
        (stay && node.bodies("jobs") == ["12"]).then_some(())
    });
    node.fails("leveret redrive failed --header x", "NAME=VALUE");
    node.fails("leveret redrive nowhere", "no queue 'nowhere'");
    node.says("leveret redrive failed --rate 1", "started");
    node.fails("leveret redrive failed", "is already running");
    node.says("leveret redrive failed --stop", "stopped");
    eventually(PATIENCE, || {
        let mut found = [node.bodies("failed"), node.bodies("jobs")].concat();
        found.sort_unstable();
        found.dedup();
        (found == all).then_some(())
    });
    node.says("leveret publish elsewhere first", "declared");
    node.says("leveret redrive failed --to elsewhere", "started");
    node.through("leveret redrive failed");
    eventually(PATIENCE, || node.bodies("failed").is_empty().then_some(()));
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
    let next = tokio::time::timeout(PATIENCE * 2, consumer.next()).await;
    let next = next.expect("a delivery in time");
    next.expect("a consumer that is not cancelled").unwrap()
}

/// Waits until a queue of a cluster that has just begun keeps what is consumed; how many it has kept by then. They are `0`.
async fn begun_to_keep(
    channel: &Channel,
    queue: &str,
    cluster: &TestCluster,
    node: usize,
) -> usize {
    eventually_async(PATIENCE, || async {
        assert!(put(channel, queue, b"0").await.expect("an answer"));
        let options = BasicGetOptions { no_ack: true };
        let got = channel.basic_get(queue.into(), options).await;
        got.expect("an answer").expect("a message");
        let said = cluster.tool(node, &format!("leveret rewind {queue} 1h --dry-run"));
        let said = said.ok()?;
        let (_, count) = said.split_once(": ")?;
        let count = count.split(' ').next()?.parse().ok()?;
        (count > 0).then_some(count)
    })
    .await
}

/// Takes messages until each of them has come since this began, or, with `some`, until so many have.
async fn take(consumer: &mut Consumer, seen: &mut [u32], some: usize) {
    let (mut missing, mut count) = (seen.iter().filter(|times| **times == 0).count(), 0);
    while missing > 0 && count < some {
        let delivery = next(consumer).await;
        let number: usize = std::str::from_utf8(&delivery.data)
            .unwrap()
            .parse()
            .unwrap();
        // Out of bounds is what nobody published.
        seen[number] += 1;
        missing -= usize::from(seen[number] == 1);
        count += 1;
        if count % ACK_EVERY == 0 || missing == 0 {
            let all = BasicAckOptions { multiple: true };
            delivery.ack(all).await.unwrap();
        }
    }
}

/// The node that leads a queue's set, as `node` says.
fn leader_of(cluster: &TestCluster, node: usize, queue: &str) -> Option<usize> {
    let told = cluster.tool(node, "rabbitmqctl -q list_queues name pid --formatter json");
    let rows: serde_json::Value = serde_json::from_str(&told.ok()?).expect("JSON");
    let row = rows.as_array()?.iter().find(|row| row["name"] == queue)?;
    let pid = row["pid"].as_str()?;
    (0..cluster.len()).find(|node| pid.contains(cluster.name(*node)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewind_in_whose_middle_the_leader_dies_brings_all_and_nothing_else() {
    if skipped_on_foreign("starting a cluster") {
        return;
    }
    const QUEUE: &str = "replayed";
    let mut cluster = TestCluster::start();
    let first = connect(&cluster.url(0)).await;
    let channel = declared(&first, QUEUE, keeping()).await;
    let leader = eventually(PATIENCE, || leader_of(&cluster, 0, QUEUE));
    let other = (leader + 1) % cluster.len();
    let kept = begun_to_keep(&channel, QUEUE, &cluster, other).await;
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
    take(&mut consumer, &mut seen, usize::MAX).await;
    assert!(seen.iter().all(|times| *times == 1), "each came once");

    // The acks of the last messages may still be on their way.
    eventually(PATIENCE, || {
        let said = cluster.tool(other, &format!("leveret rewind {QUEUE} 1h --dry-run"));
        let all = format!(": {} messages", MESSAGES + kept);
        said.unwrap().contains(&all).then_some(())
    });
    let rewind = format!("leveret rewind {QUEUE} 1h");
    cluster.tool(other, &rewind).unwrap();
    let mut seen = vec![0; MESSAGES];
    take(&mut consumer, &mut seen, MESSAGES / 5).await;
    cluster.kill(leader);
    take(&mut consumer, &mut seen, usize::MAX).await;
    let twice = seen.iter().filter(|times| **times > 1).count();
    println!("{MESSAGES} came again, {twice} of them more than once");
}
