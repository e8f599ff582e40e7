//! A node that is stopped while it has work of its own under way: dead letters of the sets it leads, for queues in others. And all
//! nodes at once: the last ones have nobody to do their work with.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use compat_tests::cluster::TestCluster;
use compat_tests::{eventually_async, skipped_on_foreign};
use lapin::Channel;
use lapin::Confirmation;
use lapin::options::{BasicConsumeOptions, BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::{AMQPValue, FieldTable};

use super::depth;
use crate::common::{PATIENCE, connect, declared, persistent};

/// One in each set.
const QUEUES: usize = 3;
const WINDOW: usize = 200;
/// Dead letters before a node is stopped.
const SOME: u32 = 2_000;
/// A stop that waits for something that never comes takes 20 s.
const STOP_MAX: Duration = Duration::from_secs(15);

fn dying(number: usize) -> String {
    format!("dying-{number}")
}

fn dead(number: usize) -> String {
    format!("dead-{number}")
}

fn arguments(number: usize) -> FieldTable {
    let mut table = FieldTable::default();
    table.insert("x-message-ttl".into(), AMQPValue::LongInt(1));
    table.insert(
        "x-dead-letter-exchange".into(),
        AMQPValue::LongString("".into()),
    );
    // Into another set than its own.
    let to = dead((number + 1) % QUEUES);
    table.insert(
        "x-dead-letter-routing-key".into(),
        AMQPValue::LongString(to.into()),
    );
    table
}

async fn publish(
    channel: Channel,
    queue: String,
    confirmed: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
) {
    while !stop.load(Ordering::Relaxed) {
        let mut window = Vec::new();
        for _ in 0..WINDOW {
            let options = BasicPublishOptions::default();
            let sent = channel.basic_publish(
                "".into(),
                queue.as_str().into(),
                options,
                b"soon dead",
                persistent(),
            );
            window.push(sent.await.expect("sent"));
        }
        for confirm in window {
            let confirm = confirm.await.expect("an answer");
            assert!(matches!(confirm, Confirmation::Ack(_)), "{confirm:?}");
            confirmed.fetch_add(1, Ordering::Relaxed);
        }
    }
}

async fn dead_letters(cluster: &TestCluster) -> u32 {
    let mut all = 0;
    for number in 0..QUEUES {
        all += depth(&cluster.url(0), &dead(number)).await;
    }
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_dead_letters_under_way_stops_at_once_and_none_is_lost() {
    if skipped_on_foreign("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    let connection = connect(&cluster.url(0)).await;
    let (confirmed, stop) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
    for number in 0..QUEUES {
        declared(&connection, &dead(number), FieldTable::default()).await;
    }
    let mut publishers = Vec::new();
    for number in 0..QUEUES {
        let channel = declared(&connection, &dying(number), arguments(number)).await;
        let select = channel.confirm_select(ConfirmSelectOptions::default());
        select.await.expect("confirms");
        let (confirmed, stop) = (Arc::clone(&confirmed), Arc::clone(&stop));
        publishers.push(tokio::spawn(publish(
            channel,
            dying(number),
            confirmed,
            stop,
        )));
    }
    for node in [1, 2, 1, 2] {
        let before = dead_letters(&cluster).await;
        eventually_async(PATIENCE, || async {
            (dead_letters(&cluster).await > before + SOME).then_some(())
        })
        .await;
        let begin = Instant::now();
        cluster.terminate(node);
        cluster.wait_end(node);
        let took = begin.elapsed();
        println!("node {node} stopped after {} ms", took.as_millis());
        assert!(took < STOP_MAX, "{took:?}");
        cluster.start_all();
    }
    stop.store(true, Ordering::Relaxed);
    for publisher in publishers {
        publisher.await.expect("a publisher that does not panic");
    }
    let all = u32::try_from(confirmed.load(Ordering::Relaxed)).unwrap();
    eventually_async(PATIENCE, || async {
        let dead = dead_letters(&cluster).await;
        // One whose fate was unknown when its leader left is published again by the next.
        (dead >= all).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_are_stopped_all_at_once_do_not_wait_for_each_other() {
    if skipped_on_foreign("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    // Each node has consumers to take out of every set.
    let mut clients = Vec::new();
    for node in 0..cluster.len() {
        let connection = connect(&cluster.url(node)).await;
        for number in 0..QUEUES {
            let (queue, none) = (dead(number), FieldTable::default);
            let channel = declared(&connection, &queue, none()).await;
            let options = BasicConsumeOptions::default();
            let consuming = channel.basic_consume(queue.into(), "".into(), options, none());
            clients.push((consuming.await.expect("consuming"), channel));
        }
    }
    for node in 0..cluster.len() {
        cluster.terminate(node);
    }
    for node in 0..cluster.len() {
        cluster.wait_end(node);
        let log = cluster.log(node);
        assert!(!log.contains(" in time"), "{log}");
    }
}
