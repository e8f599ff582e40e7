//! Many workers with a prefetch of 1, and clients that poll with `basic.get`. Their messages come from a lease pool.
//!
//! A pool opens only while clients are fast, so each test repeats its rounds until the node reports that one was used.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use compat_tests::cluster::TestCluster;
use compat_tests::{Broker, eventually_async, skip_on_external_broker};
use futures_util::StreamExt;
use futures_util::future::join_all;
use lapin::message::{BasicGetMessage, Delivery};
use lapin::options::{
    BasicConsumeOptions, BasicGetOptions, BasicNackOptions, BasicPublishOptions, BasicQosOptions,
    QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Connection};

use crate::clustering::replica_moves::start;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};

const QUEUE: &str = "jobs";
const TIMEOUT: Duration = Duration::from_secs(180);

fn metric(metrics: &str, name: &str) -> u64 {
    let lines = metrics.lines().filter(|line| line.starts_with(name));
    lines
        .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
        .sum()
}

fn pooled_deliveries(broker: &Broker) -> u64 {
    metric(
        &broker.metrics(),
        "leveret_messages_delivered_from_pool_total",
    )
}

fn pooled_on(cluster: &TestCluster, node: usize) -> u64 {
    let stream = std::net::TcpStream::connect(cluster.metrics_address(node)).unwrap();
    metric(
        &crate::common::web::get(stream, "/metrics", None).1,
        "leveret_messages_delivered_from_pool_total",
    )
}

async fn publish(channel: &Channel, numbers: std::ops::Range<u32>) {
    let mut confirms = Vec::new();
    for number in numbers {
        let (options, body) = (BasicPublishOptions::default(), number.to_be_bytes());
        confirms.push(
            channel
                .basic_publish("".into(), QUEUE.into(), options, &body, persistent())
                .await
                .unwrap(),
        );
    }
    assert!(
        join_all(confirms)
            .await
            .into_iter()
            .all(|confirm| confirm.unwrap().is_ack())
    );
}

fn number(delivery: &Delivery) -> u32 {
    u32::from_be_bytes(delivery.data[..].try_into().unwrap())
}

async fn get(channel: &Channel, no_ack: bool) -> Option<BasicGetMessage> {
    channel
        .basic_get(QUEUE.into(), BasicGetOptions { no_ack })
        .await
        .unwrap()
}

async fn ready_count(channel: &Channel) -> u32 {
    let declared = channel.queue_declare(
        QUEUE.into(),
        QueueDeclareOptions::durable(),
        FieldTable::default(),
    );
    declared.await.unwrap().message_count()
}

/// Gets and acknowledges the messages `numbers` of a queue that ends at `end`, and checks each one's position, flag and count.
async fn get_in_order(channel: &Channel, numbers: std::ops::Range<u32>, end: u32) {
    for expected in numbers {
        let no_ack = expected % 150 == 0;
        let got = get(channel, no_ack).await.unwrap();
        assert_eq!(
            (number(&got), got.redelivered, got.message_count),
            (expected, false, end - expected - 1)
        );
        if !no_ack {
            got.ack(Default::default()).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn polling_client_sees_the_queue_as_if_every_get_were_committed() {
    if skip_on_external_broker("reading metrics") {
        return;
    }
    let broker = Broker::start();
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, QUEUE, FieldTable::default()).await;
    eventually_async(TIMEOUT, async || {
        let before = pooled_deliveries(&broker);
        publish(&channel, 0..1000).await;
        get_in_order(&channel, 0..200, 1000).await;
        assert_eq!(ready_count(&channel).await, 800);

        // A requeued message is next, and so is that of a channel that closes.
        let requeue = BasicNackOptions {
            requeue: true,
            multiple: false,
        };
        get(&channel, false)
            .await
            .unwrap()
            .nack(requeue)
            .await
            .unwrap();
        let again = get(&channel, true).await.unwrap();
        assert_eq!((number(&again), again.redelivered), (200, true));
        let other = connection.create_channel().await.unwrap();
        get_in_order(&other, 201..600, 1000).await;
        assert_eq!(number(&get(&other, false).await.unwrap()), 600);
        other.close(200, "".into()).await.unwrap();
        let again = get(&channel, true).await.unwrap();
        assert_eq!((number(&again), again.redelivered), (600, true));

        get_in_order(&channel, 601..990, 1000).await;
        assert_eq!(
            channel
                .queue_purge(QUEUE.into(), Default::default())
                .await
                .unwrap(),
            10
        );
        assert!(get(&channel, true).await.is_none());
        (pooled_deliveries(&broker) > before).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn get_on_an_empty_queue_writes_nothing_and_finds_every_confirmed_message() {
    if skip_on_external_broker("reading metrics") {
        return;
    }
    let broker = Broker::start();
    let (poller, publisher) = (connect(broker.url()).await, connect(broker.url()).await);
    let poller = channel_with_queue(&poller, QUEUE, FieldTable::default()).await;
    let publisher = channel_with_queue(&publisher, QUEUE, FieldTable::default()).await;
    let syncs = || metric(&broker.metrics(), "leveret_log_sync_seconds_count");
    // The node makes a few writes of its own after it has started.
    eventually_async(TIMEOUT, async || {
        let before = syncs();
        for _ in 0..100 {
            assert!(get(&poller, true).await.is_none());
        }
        (before > 0 && syncs() == before).then_some(())
    })
    .await;
    for _ in 0..100 {
        assert!(publish_confirmed(&publisher, QUEUE, b"job").await.unwrap());
        assert!(get(&poller, true).await.is_some());
        assert!(get(&poller, true).await.is_none());
    }
}

/// The messages that workers have received, each with its `redelivered` flag.
type Received = Arc<Mutex<Vec<(u32, bool)>>>;

/// Starts a worker with a prefetch of 1. It keeps the message after its first `jobs` unacknowledged, and must not be sent another.
async fn start_worker(
    url: &str,
    jobs: usize,
    received: &Received,
) -> (Connection, tokio::task::JoinHandle<()>) {
    start_worker_with(url, jobs, true, received).await
}

async fn start_worker_with(
    url: &str,
    jobs: usize,
    is_ordered: bool,
    received: &Received,
) -> (Connection, tokio::task::JoinHandle<()>) {
    let connection = connect(url).await;
    let channel = connection.create_channel().await.unwrap();
    channel
        .basic_qos(1, BasicQosOptions::default())
        .await
        .unwrap();
    let consumer = channel.basic_consume(
        QUEUE.into(),
        "".into(),
        BasicConsumeOptions::default(),
        FieldTable::default(),
    );
    let (mut consumer, received) = (consumer.await.unwrap(), Arc::clone(received));
    let work = tokio::spawn(async move {
        let (mut count, mut last) = (0, None);
        while let Some(Ok(delivery)) = consumer.next().await {
            assert!(count <= jobs, "the prefetch was exceeded");
            if is_ordered && !delivery.redelivered {
                assert!(
                    last.replace(number(&delivery)) < Some(number(&delivery)),
                    "out of order"
                );
            }
            received
                .lock()
                .unwrap()
                .push((number(&delivery), delivery.redelivered));
            if count < jobs && delivery.ack(Default::default()).await.is_err() {
                return;
            }
            count += 1;
        }
    });
    (connection, work)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_get_each_message_once_and_none_waits_behind_a_stuck_worker() {
    if skip_on_external_broker("reading metrics") {
        return;
    }
    let broker = Broker::start();
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, QUEUE, FieldTable::default()).await;
    let (received, mut workers, mut end) = (Received::default(), Vec::new(), 0);
    for jobs in [usize::MAX, usize::MAX, usize::MAX, 60, 150] {
        workers.push(start_worker(broker.url(), jobs, &received).await);
    }
    let begin = std::time::Instant::now();
    while pooled_deliveries(&broker) == 0 {
        assert!(begin.elapsed() < TIMEOUT, "no pool was used");
        publish(&channel, end..end + 2000).await;
        // A new consumer makes the broker set recall the pool.
        workers.push(start_worker(broker.url(), 30, &received).await);
        end += 2000;
        let count = end as usize;
        eventually_async(RESPONSE_TIMEOUT, async || {
            (received.lock().unwrap().len() >= count).then_some(())
        })
        .await;
    }
    let mut received = std::mem::take(&mut *received.lock().unwrap());
    received.sort_unstable();
    assert!(
        received
            .into_iter()
            .eq((0..end).map(|number| (number, false)))
    );
    assert!(workers.iter().all(|(_, work)| !work.is_finished()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_message_is_lost_when_the_node_of_the_workers_or_the_leader_dies() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start(3, Vec::new());
    let (received, mut end) = (Received::default(), 0);
    // The workers stay on node 0. One of the three nodes leads the queue's broker set.
    for victim in 0..3 {
        let connection = connect(&cluster.url(0)).await;
        publish(
            &channel_with_queue(&connection, QUEUE, FieldTable::default()).await,
            end..end + 4000,
        )
        .await;
        let (first, mut workers) = (received.lock().unwrap().len(), Vec::new());
        end += 4000;
        for _ in 0..6 {
            workers.push(start_worker(&cluster.url(0), usize::MAX, &received).await);
        }
        eventually_async(TIMEOUT, async || {
            (received.lock().unwrap().len() > first + 1000).then_some(())
        })
        .await;
        cluster.kill(victim);
        cluster.start_all();
        workers.push(start_worker(&cluster.url(0), usize::MAX, &received).await);
        let distinct = || {
            received
                .lock()
                .unwrap()
                .iter()
                .map(|(number, _)| *number)
                .collect::<BTreeSet<_>>()
                .len()
        };
        eventually_async(TIMEOUT, async || (distinct() == end as usize).then_some(())).await;
        for (connection, work) in workers {
            // lapin may never complete a call that it has begun when its connection ends, so nothing here waits for one without a limit.
            work.abort();
            assert!(!work.await.is_err_and(|error| error.is_panic()));
            let closing = connection.close(200, "".into());
            drop(tokio::time::timeout(RESPONSE_TIMEOUT, closing).await);
        }
    }
    let mut first_deliveries = BTreeSet::new();
    for (number, _) in received
        .lock()
        .unwrap()
        .iter()
        .filter(|(_, redelivered)| !redelivered)
    {
        assert!(
            first_deliveries.insert(*number),
            "message {number} was repeated without the redelivered flag"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_on_every_node_use_pools_despite_a_limit_a_ttl_and_rewind() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    // One node has no replica of the queue.
    let cluster = start(4, Vec::new());
    let (connection, mut arguments) = (connect(&cluster.url(0)).await, FieldTable::default());
    for name in ["x-max-length", "x-message-ttl", "x-rewind"] {
        arguments.insert(name.into(), AMQPValue::LongInt(3_600_000));
    }
    let channel = channel_with_queue(&connection, QUEUE, arguments).await;
    let (received, mut workers, mut end) = (Received::default(), Vec::new(), 0);
    for node in 0..4 {
        for jobs in [usize::MAX, 100] {
            workers.push(start_worker_with(&cluster.url(node), jobs, false, &received).await);
        }
    }
    // The workers must get pools in a partition that is newer than they are.
    for set in ["1", "2"] {
        compat_tests::eventually(TIMEOUT, || {
            cluster
                .run_cluster_command(0, &["move", QUEUE, set, "--leave-messages"])
                .ok()
        });
    }
    let begin = std::time::Instant::now();
    while (0..4).any(|node| pooled_on(&cluster, node) == 0) {
        assert!(begin.elapsed() < TIMEOUT, "a node has used no pool");
        publish(&channel, end..end + 1000).await;
        end += 1000;
        eventually_async(TIMEOUT, async || {
            (received.lock().unwrap().len() >= end as usize).then_some(())
        })
        .await;
    }
    let mut numbers = Vec::from_iter(received.lock().unwrap().iter().map(|(number, _)| *number));
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(0..end));
    assert!(workers.iter().all(|(_, work)| !work.is_finished()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gets_that_follow_one_another_are_in_order_on_any_nodes() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let (cluster, mut clients) = (start(3, Vec::new()), Vec::new());
    for node in 0..3 {
        let connection = connect(&cluster.url(node)).await;
        clients.push((
            channel_with_queue(&connection, QUEUE, FieldTable::default()).await,
            connection,
        ));
    }
    eventually_async(TIMEOUT, async || {
        publish(&clients[0].0, 0..600).await;
        let mut numbers = Vec::new();
        for turn in (0..450).map(|at| at / 75).chain(0..150) {
            let got = get(&clients[turn % 3].0, false).await.unwrap();
            got.ack(Default::default()).await.unwrap();
            // Only a node that has stalled for seconds returns its pool as redelivered.
            numbers.extend((!got.redelivered).then(|| number(&got)));
        }
        assert!(numbers.is_sorted(), "{numbers:?}");
        let was_pooled = (0..3).any(|node| pooled_on(&cluster, node) > 0);
        (was_pooled && numbers.len() == 600).then_some(())
    })
    .await;
}
