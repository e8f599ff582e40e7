//! Stopping a node while it is dead-lettering to queues in other broker sets, and stopping all nodes at once, when the last ones have no
//! quorum to finish their work.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use compat_tests::cluster::TestCluster;
use compat_tests::{eventually_async, skip_on_external_broker};
use lapin::Channel;
use lapin::Confirmation;
use lapin::options::{BasicConsumeOptions, BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::{AMQPValue, FieldTable};

use super::depth;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent};

/// One per broker set.
const QUEUES: usize = 3;
const WINDOW: usize = 200;
/// Dead letters before a node is stopped.
const MIN_DEAD_LETTERS: u32 = 2_000;
/// A shutdown that gets stuck takes 20 s.
const STOP_MAX: Duration = Duration::from_secs(15);

fn source_queue(number: usize) -> String {
    format!("dying-{number}")
}

fn dead_letter_queue(number: usize) -> String {
    format!("dead-{number}")
}

fn arguments(number: usize) -> FieldTable {
    let mut table = FieldTable::default();
    table.insert("x-message-ttl".into(), AMQPValue::LongInt(1));
    table.insert(
        "x-dead-letter-exchange".into(),
        AMQPValue::LongString("".into()),
    );
    // Dead-letter to a queue in a different broker set.
    let to = dead_letter_queue((number + 1) % QUEUES);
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
        all += depth(&cluster.url(0), &dead_letter_queue(number)).await;
    }
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_dead_letters_in_flight_stops_promptly_and_loses_none() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    let connection = connect(&cluster.url(0)).await;
    let (confirmed, stop) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
    for number in 0..QUEUES {
        channel_with_queue(
            &connection,
            &dead_letter_queue(number),
            FieldTable::default(),
        )
        .await;
    }
    let mut publishers = Vec::new();
    for number in 0..QUEUES {
        let channel =
            channel_with_queue(&connection, &source_queue(number), arguments(number)).await;
        let select = channel.confirm_select(ConfirmSelectOptions::default());
        select.await.expect("confirms");
        let (confirmed, stop) = (Arc::clone(&confirmed), Arc::clone(&stop));
        publishers.push(tokio::spawn(publish(
            channel,
            source_queue(number),
            confirmed,
            stop,
        )));
    }
    for node in [1, 2, 1, 2] {
        let before = dead_letters(&cluster).await;
        eventually_async(RESPONSE_TIMEOUT, || async {
            (dead_letters(&cluster).await > before + MIN_DEAD_LETTERS).then_some(())
        })
        .await;
        let begin = Instant::now();
        cluster.terminate(node);
        cluster.wait_for_clean_exit(node);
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
    eventually_async(RESPONSE_TIMEOUT, || async {
        let count = dead_letters(&cluster).await;
        // There may be duplicates: a new leader republishes dead letters whose outcome was unknown.
        (count >= all).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_are_stopped_all_at_once_do_not_wait_for_each_other() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    // Each node has consumers to remove from every broker set.
    let mut clients = Vec::new();
    for node in 0..cluster.len() {
        let connection = connect(&cluster.url(node)).await;
        for number in 0..QUEUES {
            let (queue, none) = (dead_letter_queue(number), FieldTable::default);
            let channel = channel_with_queue(&connection, &queue, none()).await;
            let options = BasicConsumeOptions::default();
            let consuming = channel.basic_consume(queue.into(), "".into(), options, none());
            clients.push((consuming.await.expect("consuming"), channel));
        }
    }
    for node in 0..cluster.len() {
        cluster.terminate(node);
    }
    for node in 0..cluster.len() {
        cluster.wait_for_clean_exit(node);
        let log = cluster.log(node);
        assert!(!log.contains(" in time"), "{log}");
    }
}
