//! Six nodes on which the controller moves queues by itself: away from load, from full disks, and from a set without a quorum.

mod views;

use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{eventually, eventually_async, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicGetOptions, BasicPublishOptions,
    BasicQosOptions, QueueDeclareOptions, QueuePurgeOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Consumer, PublisherConfirm};
use serde_json::Value;

use crate::common::raw::{BLOCKED, RawClient, UNBLOCKED};
use crate::common::{channel_with_queue, connect, persistent};

/// The timeout for every condition. It allows for a busy host.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Starts six nodes. Node `n` has the ID `n + 1`, and broker set `k` is on the nodes with the IDs `k`, `k + 1` and `k + 2`.
fn start(settings: &[(&'static str, &str)]) -> TestCluster {
    let settings = settings
        .iter()
        .map(|(key, value)| (*key, (*value).to_owned()));
    let mut cluster = TestCluster::new(&ClusterSpec {
        nodes: 6,
        settings: settings.collect(),
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster
}

async fn in_time<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, work)
        .await
        .expect("an answer before the deadline")
}

fn with(name: &str, value: AMQPValue) -> FieldTable {
    let mut arguments = FieldTable::default();
    arguments.insert(name.into(), value);
    arguments
}

/// Declares a queue in broker set 1, and leaves it to the controller unless it is `pinned`. Returns a channel in confirm mode.
async fn queue_in_first_set(
    cluster: &TestCluster,
    node: usize,
    queue: &str,
    arguments: FieldTable,
    pinned: bool,
) -> Channel {
    let connection = Box::leak(Box::new(connect(&cluster.url(node)).await));
    let channel = in_time(channel_with_queue(connection, queue, arguments)).await;
    eventually(TIMEOUT, || {
        cluster
            .run_cluster_command(node, &["move", queue, "1"])
            .ok()
    });
    eventually(TIMEOUT, || {
        parts(cluster, node, queue).is_none().then_some(())
    });
    if !pinned {
        cluster
            .run_cluster_command(node, &["release", queue])
            .unwrap();
    }
    channel
}

/// Returns the partitions of a queue that has several, such as `1 draining, 4 active`.
fn parts(cluster: &TestCluster, node: usize, queue: &str) -> Option<String> {
    let status = eventually(TIMEOUT, || {
        cluster
            .run_cluster_command(node, &["status", "--json"])
            .ok()
    });
    let status: Value = serde_json::from_str(&status).unwrap();
    let row = status["queues"]
        .as_array()?
        .iter()
        .find(|row| row["name"] == queue)?;
    Some(row["parts"].as_str()?.to_owned())
}

/// Waits until some node has logged a line with all these texts, and returns it.
fn logged(cluster: &TestCluster, texts: &[&str]) -> String {
    eventually(TIMEOUT, || {
        (0..6).find_map(|node| {
            let log = cluster.log(node);
            log.lines()
                .find(|line| texts.iter().all(|text| line.contains(text)))
                .map(str::to_owned)
        })
    })
}

async fn send(channel: &Channel, queue: &str, number: u32) -> PublisherConfirm {
    let (options, body) = (BasicPublishOptions::default(), number.to_be_bytes());
    channel
        .basic_publish("".into(), queue.into(), options, &body, persistent())
        .await
        .unwrap()
}

/// Publishes these numbers without waiting in between. Returns those that were confirmed.
async fn publish(channel: &Channel, queue: &str, numbers: std::ops::Range<u32>) -> Vec<u32> {
    let mut pending = Vec::new();
    for number in numbers {
        pending.push((number, send(channel, queue, number).await));
    }
    let mut confirmed = Vec::new();
    for (number, confirm) in pending {
        confirmed.extend(in_time(confirm).await.unwrap().is_ack().then_some(number));
    }
    confirmed
}

async fn consume(channel: &Channel, queue: &str) -> Consumer {
    channel
        .basic_qos(100, BasicQosOptions::default())
        .await
        .unwrap();
    let consumer = channel.basic_consume(
        queue.into(),
        queue.into(),
        BasicConsumeOptions::default(),
        FieldTable::default(),
    );
    in_time(consumer).await.unwrap()
}

/// Acknowledges and returns the numbers that a consumer receives, up to and including `last`.
async fn receive_through(consumer: &mut Consumer, last: u32) -> Vec<u32> {
    let mut numbers = Vec::new();
    while numbers.last() != Some(&last) {
        let delivery = in_time(consumer.next()).await.unwrap().unwrap();
        delivery.ack(BasicAckOptions::default()).await.unwrap();
        numbers.push(u32::from_be_bytes(delivery.data[..].try_into().unwrap()));
    }
    numbers
}

/// Publishes 0, 1, 2, … until `stop` is set, and then `u32::MAX - 1`. Returns the number of the others.
async fn publish_steadily(channel: Channel, queue: &'static str, stop: Arc<AtomicBool>) -> u32 {
    let mut next = 0;
    while !stop.load(Ordering::Relaxed) {
        assert_eq!(publish(&channel, queue, next..next + 10).await.len(), 10);
        next += 10;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    publish(&channel, queue, u32::MAX - 1..u32::MAX).await;
    next
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hot_set_is_relieved_in_order_and_only_a_queue_that_allows_it_is_spread() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    // Even a very slow host exceeds this capacity.
    let cluster = start(&[
        ("leveret.cluster.balance.window", "3"),
        ("leveret.cluster.balance.set_capacity", "20"),
    ]);
    let single_active = with("x-single-active-consumer", AMQPValue::Boolean(true));
    let queues = [
        ("pinned", FieldTable::default()),
        ("single", single_active),
        ("wide", FieldTable::default()),
    ];
    cluster
        .run_tool(
            0,
            r#"rabbitmqctl set_policy wide ^(wide|single)$ {"max-parts":2}"#,
        )
        .unwrap();
    let mut channels = Vec::new();
    for (queue, arguments) in queues {
        channels.push((
            queue,
            queue_in_first_set(&cluster, 4, queue, arguments, queue == "pinned").await,
        ));
    }
    let (stop, mut clients) = (Arc::new(AtomicBool::new(false)), Vec::new());
    for (queue, channel) in channels {
        let mut consumer = consume(&channel, queue).await;
        // The last message of a spread queue may overtake others, so its count is checked below.
        let received =
            tokio::spawn(
                async move { (receive_through(&mut consumer, u32::MAX - 1).await, consumer) },
            );
        clients.push((
            queue,
            tokio::spawn(publish_steadily(channel, queue, Arc::clone(&stop))),
            received,
        ));
    }
    println!(
        "{}",
        logged(
            &cluster,
            &[
                // One step can move both queues.
                "the controller is moving ",
                "queue 'single'",
                "from set 1",
                "% utilised, against a mean of"
            ]
        )
    );
    println!(
        "{}",
        logged(&cluster, &["the controller is spreading queue 'wide'"])
    );
    eventually(TIMEOUT, || {
        parts(&cluster, 0, "wide").filter(|parts| parts.matches("active").count() == 2)
    });
    stop.store(true, Ordering::Relaxed);
    for (queue, sent, received) in clients {
        let (sent, (mut received, mut consumer)) = (sent.await.unwrap(), received.await.unwrap());
        received.pop();
        if queue == "wide" {
            while received.len() < sent as usize {
                let delivery = in_time(consumer.next()).await.unwrap().unwrap();
                received.push(u32::from_be_bytes(delivery.data[..].try_into().unwrap()));
            }
            received.sort_unstable();
        }
        assert_eq!(received, Vec::from_iter(0..sent), "{queue}");
    }
    for log in (0..6).map(|node| cluster.log(node)) {
        assert!(
            !log.contains("moving queue 'pinned'") && !log.contains("spreading queue 'single'"),
            "{log}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_alarm_blocks_only_the_publishers_whose_queue_cannot_move() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    // The controller only advises. Otherwise it could move set 1's replica to a node without the alarm before anyone is blocked.
    let cluster = start(&[
        ("leveret.cluster.balance.window", "3"),
        ("leveret.cluster.balance", "advise"),
    ]);
    let free = queue_in_first_set(&cluster, 3, "free", FieldTable::default(), false).await;
    queue_in_first_set(
        &cluster,
        3,
        "rewind",
        with("x-rewind", AMQPValue::LongInt(600_000)),
        false,
    )
    .await;
    assert_eq!(publish(&free, "free", 0..100).await.len(), 100);
    let socket = TcpStream::connect(cluster.amqp_address(3)).unwrap();
    let mut stuck = RawClient::from_socket(socket, true);

    // Node 1 is a member of the sets 1, 5 and 6.
    cluster
        .run_tool(0, "rabbitmqctl set_disk_free_limit 1000000GB")
        .unwrap();
    logged(
        &cluster,
        &[
            "the controller advises moving queue 'free'",
            "set 1 has a disk alarm",
        ],
    );
    eventually(TIMEOUT, || {
        cluster.run_cluster_command(3, &["move", "free", "3"]).ok()
    });
    eventually(TIMEOUT, || {
        cluster
            .log(3)
            .contains("disk resource limit alarm set on another node")
            .then_some(())
    });
    stuck.publish("rewind", b"waits");
    stuck.expect(BLOCKED);
    assert_eq!(publish(&free, "free", 100..200).await.len(), 100);
    let mut consumer = consume(&free, "free").await;
    assert_eq!(
        receive_through(&mut consumer, 199).await,
        Vec::from_iter(0..200)
    );

    cluster
        .run_tool(0, "rabbitmqctl set_disk_free_limit 1MB")
        .unwrap();
    stuck.expect(UNBLOCKED);
    stuck.wait_confirmed(1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishers_continue_while_a_set_has_no_quorum_and_nothing_confirmed_is_lost() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start(&[("leveret.cluster.failover_after", "3")]);
    cluster
        .run_tool(
            0,
            r#"rabbitmqctl set_policy available ^available$ {"failover":"available"}"#,
        )
        .unwrap();
    // Node 3 is the member of set 1 that survives, and node 5 has no replica of it.
    let ordered = queue_in_first_set(&cluster, 2, "ordered", FieldTable::default(), false).await;
    let available = queue_in_first_set(&cluster, 4, "available", FieldTable::default(), true).await;
    let impatient =
        queue_in_first_set(&cluster, 3, "impatient", FieldTable::default(), false).await;
    let deduplicated = with("x-deduplication", AMQPValue::LongInt(600_000));
    let waiting = queue_in_first_set(&cluster, 4, "waiting", deduplicated, false).await;
    for (channel, queue) in [
        (&ordered, "ordered"),
        (&available, "available"),
        (&waiting, "waiting"),
    ] {
        assert_eq!(publish(channel, queue, 0..10).await.len(), 10);
    }

    let _polled = queue_in_first_set(&cluster, 3, "polled", FieldTable::default(), false).await;
    let poller = connect(&cluster.url(3)).await;
    let polling = poller.create_channel().await.unwrap();

    cluster.kill(0);
    cluster.kill(1);
    let began = Instant::now();
    // The node opens the channel after it has read the get. Only a very busy host fails over before that.
    let (polled, was_in_flight) = tokio::join!(
        biased;
        in_time(polling.basic_get("polled".into(), BasicGetOptions { no_ack: true })),
        async {
            let is_open = in_time(poller.create_channel()).await.is_ok();
            is_open && (0..6).all(|node| !cluster.log(node).contains("marked set 1"))
        }
    );
    if was_in_flight {
        let error = polled.unwrap_err().to_string();
        assert!(error.contains("the outcome of a get"), "{error}");
    }
    let waits = send(&waiting, "waiting", 10).await;
    let (confirmed, elsewhere) = tokio::join!(
        publish(&ordered, "ordered", 10..300),
        publish(&available, "available", 10..300)
    );
    println!(
        "after {:?}, {} and {} of 290 publishes were confirmed",
        began.elapsed(),
        confirmed.len(),
        elsewhere.len()
    );
    logged(
        &cluster,
        &[
            "marked set 1 as unavailable",
            "2 of its 3 members are unreachable",
        ],
    );
    for (channel, queue) in [(&ordered, "ordered"), (&available, "available")] {
        assert_eq!(publish(channel, queue, 300..310).await.len(), 10);
    }

    // Declaring, getting, cancelling and closing go on without the unavailable partition. A purge fails.
    let connection = connect(&cluster.url(3)).await;
    let other = connection.create_channel().await.unwrap();
    let passive = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::default()
    };
    let declared = in_time(other.queue_declare("ordered".into(), passive, FieldTable::default()))
        .await
        .unwrap();
    assert_eq!(declared.message_count() as usize, confirmed.len() + 10);
    let held = in_time(other.basic_get("ordered".into(), BasicGetOptions::default()))
        .await
        .unwrap();
    assert!(held.is_none(), "the new partition waits for the old one");
    let _cancelled = consume(&other, "ordered").await;
    in_time(other.basic_cancel("ordered".into(), BasicCancelOptions::default()))
        .await
        .unwrap();
    let purge = in_time(other.queue_purge("ordered".into(), QueuePurgeOptions::default())).await;
    assert!(
        purge
            .unwrap_err()
            .to_string()
            .contains("a partition of queue 'ordered'")
    );
    let mut at_once = consume(&available, "available").await;
    let expected: Vec<u32> = elsewhere.into_iter().chain(300..310).collect();
    assert_eq!(receive_through(&mut at_once, 309).await, expected);
    assert_eq!(publish(&impatient, "impatient", 0..1).await.len(), 1);
    let mut released = consume(&impatient, "impatient").await;
    cluster
        .run_tool(
            2,
            r#"rabbitmqctl set_policy impatient ^impatient$ {"failover":"available"}"#,
        )
        .unwrap();
    assert_eq!(receive_through(&mut released, 0).await, [0]);
    let mut in_order = consume(&ordered, "ordered").await;

    // One node is enough for the quorum.
    cluster.spawn(0);
    assert!(in_time(waits).await.unwrap().is_ack());
    assert_eq!(
        receive_through(&mut at_once, 9).await,
        Vec::from_iter(0..10)
    );
    let received = receive_through(&mut in_order, 309).await;
    assert!(
        received.is_sorted_by(|one, next| one < next),
        "{received:?}"
    );
    let missing = (0..10)
        .chain(confirmed)
        .chain(300..310)
        .find(|number| !received.contains(number));
    assert_eq!(missing, None);
    logged(&cluster, &["marked set 1 as available"]);
    eventually_async(TIMEOUT, || async {
        (publish(&waiting, "waiting", 11..12).await.len() == 1).then_some(())
    })
    .await;
}
