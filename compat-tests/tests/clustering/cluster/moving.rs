//! A queue moves between broker sets, is spread over three and merged again, while clients publish and consume.
//!
//! To measure rates over longer phases: `COMPAT_MOVE_SECONDS=10 cargo test --release -p compat-tests --test suites a_queue_moves --
//! --nocapture`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use compat_tests::cluster::TestCluster;
use compat_tests::history::{self, Message};
use compat_tests::{env_number, eventually_async, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicPublishOptions, BasicQosOptions,
    ConfirmSelectOptions,
};
use lapin::types::FieldTable;
use lapin::{Channel, Confirmation};

use crate::common::web::get;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};

const QUEUE: &str = "wandering";
const SETS: usize = 3;
const PUBLISHERS: usize = 2;
const WINDOW: u64 = 256;
const PREFETCH: u16 = 1000;
const ACK_EVERY: usize = 100;
const BODY_BYTES: usize = 200;

#[derive(Default)]
struct Progress {
    confirmed: [AtomicU64; PUBLISHERS],
    consumed: AtomicU64,
    stop: AtomicBool,
    /// In order of arrival.
    deliveries: Mutex<Vec<Message>>,
}

impl Progress {
    fn confirmed(&self) -> u64 {
        let each = self.confirmed.iter();
        each.map(|count| count.load(Ordering::Relaxed)).sum()
    }
}

async fn publish(channel: Channel, publisher: usize, progress: Arc<Progress>) {
    let mut number = 0;
    while !progress.stop.load(Ordering::Relaxed) {
        let mut window = Vec::new();
        for _ in 0..WINDOW {
            let message = Message {
                publisher: u32::try_from(publisher).unwrap(),
                number,
            };
            let body = history::body(message, 0, BODY_BYTES);
            number += 1;
            let options = BasicPublishOptions::default();
            let sent = channel.basic_publish("".into(), QUEUE.into(), options, &body, persistent());
            window.push(sent.await.expect("sent"));
        }
        for confirm in window {
            let confirm = confirm.await.expect("an answer");
            assert!(matches!(confirm, Confirmation::Ack(_)), "{confirm:?}");
            progress.confirmed[publisher].fetch_add(1, Ordering::Relaxed);
        }
    }
}

async fn consume(channel: Channel, progress: Arc<Progress>) {
    let options = BasicQosOptions::default();
    channel.basic_qos(PREFETCH, options).await.expect("a limit");
    let mut consumer = channel
        .basic_consume(
            QUEUE.into(),
            "c".into(),
            BasicConsumeOptions::default(),
            FieldTable::default(),
        )
        .await
        .expect("a consumer");
    let mut held = 0;
    while let Some(delivery) = consumer.next().await {
        let delivery = delivery.expect("a delivery");
        assert!(!delivery.redelivered, "no message is redelivered");
        let (message, _) = history::parse(&delivery.data).expect("what was published");
        progress.deliveries.lock().unwrap().push(message);
        progress.consumed.fetch_add(1, Ordering::Relaxed);
        held += 1;
        if held == ACK_EVERY {
            held = 0;
            let multiple = BasicAckOptions { multiple: true };
            delivery.ack(multiple).await.expect("acked");
        }
    }
}

/// Calls `basic.get` on an empty queue until `stop` is set. Returns the number of calls.
async fn poll_empty_queue(channel: Channel, queue: &'static str, stop: Arc<AtomicBool>) -> u64 {
    let mut polls = 0;
    while !stop.load(Ordering::Relaxed) {
        let got = channel.basic_get(queue.into(), BasicGetOptions::default());
        assert!(got.await.expect("the queue is there").is_none());
        polls += 1;
    }
    polls
}

/// Whether the numbers are an interleaving of at most `parts` increasing sequences, as when each partition keeps its order.
fn is_ordered_in_parts(parts: usize, numbers: impl Iterator<Item = u64>) -> bool {
    // Extend the sequence with the largest end below each number. That greedy choice is optimal.
    let mut ends: Vec<u64> = Vec::new();
    for number in numbers {
        let best = (0..ends.len()).filter(|part| ends[*part] < number);
        match best.max_by_key(|part| ends[*part]) {
            Some(part) => ends[part] = number,
            None if ends.len() < parts => ends.push(number),
            None => return false,
        }
    }
    true
}

#[test]
fn order_is_checked_within_each_partition() {
    assert!(is_ordered_in_parts(1, [1, 2, 5].into_iter()));
    assert!(!is_ordered_in_parts(1, [1, 3, 2].into_iter()));
    assert!(is_ordered_in_parts(2, [1, 5, 2, 6, 3, 4].into_iter()));
    assert!(!is_ordered_in_parts(2, [3, 2, 1].into_iter()));
}

async fn measure_rates(progress: &Progress, label: &str, length: Duration) {
    let (from, confirmed) = (Instant::now(), progress.confirmed());
    let consumed = progress.consumed.load(Ordering::Relaxed);
    tokio::time::sleep(length).await;
    eventually_async(RESPONSE_TIMEOUT, || async {
        let delivers = progress.consumed.load(Ordering::Relaxed) > consumed;
        (delivers && progress.confirmed() > confirmed).then_some(())
    })
    .await;
    let seconds = from.elapsed().as_secs_f64();
    let rate = |before: u64, after: u64| (after - before) as f64 / seconds;
    let out = rate(consumed, progress.consumed.load(Ordering::Relaxed));
    let confirmed = rate(confirmed, progress.confirmed());
    println!("{label}: {confirmed:.0} confirmed/s, {out:.0} consumed/s");
}

/// The queue's `parts` status, which is present while it is moving or spread.
fn parts(cluster: &TestCluster) -> Option<String> {
    parts_of(cluster, QUEUE)
}

fn parts_of(cluster: &TestCluster, queue: &str) -> Option<String> {
    let status = cluster
        .run_cluster_command(1, &["status", "--json"])
        .expect("a status");
    let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
    let rows = status["queues"].as_array().expect("queues");
    let row = rows.iter().find(|row| row["name"] == queue)?;
    row["parts"].as_str().map(str::to_owned)
}

async fn change_placement(cluster: &TestCluster, progress: &Progress, args: &[&str]) {
    let (from, before) = (Instant::now(), progress.confirmed());
    cluster.run_cluster_command(0, args).expect("done");
    let drains = || parts(cluster).is_some_and(|parts| parts.contains("draining"));
    eventually_async(RESPONSE_TIMEOUT, || async { (!drains()).then_some(()) }).await;
    let (took, count) = (from.elapsed(), progress.confirmed() - before);
    println!(
        "{}: {} ms, {count} confirmed meanwhile; now {}",
        args.join(" "),
        took.as_millis(),
        parts(cluster).as_deref().unwrap_or("whole")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_moves_and_is_spread_without_affecting_its_clients() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    let sets = cluster.wait_balanced();
    let length = Duration::from_secs(env_number("COMPAT_MOVE_SECONDS", 1));
    let progress = Arc::new(Progress::default());
    let mut publishers = Vec::new();
    let mut connections = Vec::new();
    for publisher in 0..PUBLISHERS {
        let connection = connect(&cluster.url(publisher)).await;
        let channel = channel_with_queue(&connection, QUEUE, FieldTable::default()).await;
        let confirms = ConfirmSelectOptions::default();
        channel.confirm_select(confirms).await.expect("confirms");
        publishers.push(tokio::spawn(publish(
            channel,
            publisher,
            Arc::clone(&progress),
        )));
        connections.push(connection);
    }
    let connection = connect(&cluster.url(2)).await;
    let channel = connection.create_channel().await.expect("a channel");
    let consumer = tokio::spawn(consume(channel, Arc::clone(&progress)));
    eventually_async(RESPONSE_TIMEOUT, || async {
        (progress.consumed.load(Ordering::Relaxed) > WINDOW).then_some(())
    })
    .await;

    measure_rates(&progress, "in one set", length).await;
    for set in sets.iter().rev() {
        change_placement(&cluster, &progress, &["move", QUEUE, &set.to_string()]).await;
        measure_rates(&progress, "moved", length).await;
    }
    for publisher in 0..PUBLISHERS {
        let deliveries = progress.deliveries.lock().unwrap();
        let own = deliveries
            .iter()
            .filter(|message| message.publisher as usize == publisher);
        assert!(
            is_ordered_in_parts(1, own.map(|message| message.number)),
            "a move keeps the order"
        );
    }
    change_placement(&cluster, &progress, &["spread", QUEUE, "3"]).await;
    let spread = parts(&cluster).expect("a spread queue is shown");
    assert_eq!(spread.matches("active").count(), SETS, "{spread}");
    measure_rates(&progress, "spread over three sets", length).await;
    change_placement(&cluster, &progress, &["spread", QUEUE, "1"]).await;
    assert_eq!(parts(&cluster), None);
    measure_rates(&progress, "gathered", length).await;

    progress.stop.store(true, Ordering::Relaxed);
    for publisher in publishers {
        publisher.await.expect("no publisher saw an error");
    }
    let confirmed = progress.confirmed();
    eventually_async(RESPONSE_TIMEOUT, || async {
        (progress.consumed.load(Ordering::Relaxed) >= confirmed).then_some(())
    })
    .await;
    assert!(!consumer.is_finished(), "the consumer saw an error");
    connection.close(200, "done".into()).await.expect("closed");
    consumer.await.expect("the consumer saw no error");
    let deliveries = std::mem::take(&mut *progress.deliveries.lock().unwrap());
    let mut each: HashMap<usize, Vec<u64>> = HashMap::new();
    for message in &deliveries {
        let publisher = message.publisher as usize;
        each.entry(publisher).or_default().push(message.number);
    }
    for (publisher, numbers) in &mut each {
        let sent = progress.confirmed[*publisher].load(Ordering::Relaxed);
        assert!(
            is_ordered_in_parts(SETS, numbers.iter().copied()),
            "order within parts"
        );
        numbers.sort_unstable();
        assert!(numbers.iter().copied().eq(0..sent), "each exactly once");
    }
    println!("{confirmed} confirmed, as many delivered, each once, in order within its part");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_clients_follow_their_queue_across_moves() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    const QUIET: &str = "quiet";
    const EMPTY: &str = "empty";
    let cluster = TestCluster::start();
    cluster.wait_balanced();
    let publishing = connect(&cluster.url(0)).await;
    let channel = channel_with_queue(&publishing, QUIET, FieldTable::default()).await;
    let consuming = connect(&cluster.url(1)).await;
    let consumer_channel = consuming.create_channel().await.expect("a channel");
    let mut consumer = consumer_channel
        .basic_consume(
            QUIET.into(),
            "c".into(),
            BasicConsumeOptions::default(),
            FieldTable::default(),
        )
        .await
        .expect("a consumer");
    let polling = connect(&cluster.url(2)).await;
    let poller = channel_with_queue(&polling, EMPTY, FieldTable::default()).await;
    let stop = Arc::new(AtomicBool::new(false));
    let poller = tokio::spawn(poll_empty_queue(poller, EMPTY, Arc::clone(&stop)));
    // Whatever the initial placement, some of these are moves. The last ones start before the previous change has finished.
    let changes = [
        "move 1", "move 2", "spread 3", "move 3", "move 2", "move 3", "spread 2",
    ];
    for (number, change) in changes.iter().enumerate() {
        let (verb, target) = change.split_once(' ').expect("two words");
        for queue in [QUIET, EMPTY] {
            cluster
                .run_cluster_command(number % 3, &[verb, queue, target])
                .expect("done");
        }
        if number < 4 {
            let drains =
                |queue| parts_of(&cluster, queue).is_some_and(|at| at.contains("draining"));
            let finished = || !drains(QUIET) && !drains(EMPTY);
            eventually_async(RESPONSE_TIMEOUT, || async { finished().then_some(()) }).await;
        }
        let body = change.as_bytes();
        assert!(
            publish_confirmed(&channel, QUIET, body)
                .await
                .expect("an answer"),
            "{change}"
        );
        let delivery = tokio::time::timeout(RESPONSE_TIMEOUT, consumer.next()).await;
        let delivery = delivery.unwrap_or_else(|_| panic!("nothing comes after {change}"));
        let delivery = delivery.unwrap_or_else(|| panic!("cancelled by {change}"));
        let delivery = delivery.expect("a delivery");
        assert_eq!(delivery.data, body);
        delivery
            .ack(BasicAckOptions::default())
            .await
            .expect("acked");
    }
    stop.store(true, Ordering::Relaxed);
    println!("polled {} times", poller.await.expect("never refused"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_is_recorded_in_the_message_trace() {
    const TRACED: &str = "followed";
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    let sets = cluster.wait_balanced();
    let connection = connect(&cluster.url(0)).await;
    let mut arguments = FieldTable::default();
    arguments.insert("x-trace".into(), lapin::types::AMQPValue::Boolean(true));
    channel_with_queue(&connection, TRACED, arguments).await;
    let host = cluster.management_address(1);
    let moves = || {
        let stream = std::net::TcpStream::connect(&host).expect("connected");
        let path = "/api/leveret/trace/%2F?queue=followed";
        let (status, body) = get(stream, path, Some("guest:guest"));
        assert_eq!(status, 200, "{body}");
        let response: serde_json::Value = serde_json::from_str(&body).expect("JSON");
        let events = response["items"].as_array().expect("events").clone();
        let moved = events.into_iter().filter(|event| event["event"] == "moved");
        let reasons = moved.map(|event| event["reason"].as_str().unwrap_or_default().to_owned());
        reasons.collect::<Vec<_>>()
    };
    // The queue is already in one of these broker sets.
    for set in &sets {
        let target = set.to_string();
        cluster
            .run_cluster_command(0, &["move", TRACED, &target])
            .expect("done");
        let finished = || !parts_of(&cluster, TRACED).is_some_and(|at| at.contains("draining"));
        eventually_async(RESPONSE_TIMEOUT, || async { finished().then_some(()) }).await;
    }
    eventually_async(RESPONSE_TIMEOUT, || async {
        (moves().len() >= sets.len() - 1).then_some(())
    })
    .await;
    let last = format!("to set {}", sets.last().expect("a set"));
    let moves = moves();
    assert!(
        moves.last().is_some_and(|reason| reason.ends_with(&last)),
        "{moves:?}"
    );
}
