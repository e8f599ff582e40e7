//! Replicas that leave a running node and return to it, while its clients publish and consume.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};
use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{eventually, eventually_async, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions};
use lapin::types::FieldTable;
use lapin::{Channel, Connection, Consumer};
use tokio::task::JoinHandle;
use tokio::time::timeout;

const MOVE_TIMEOUT: Duration = Duration::from_secs(90);
const PUBLISH_WINDOW: u64 = 5;

/// Starts a cluster, and waits until it has a set for each node and the newest feature level.
pub fn start(nodes: usize, settings: Vec<(&str, String)>) -> TestCluster {
    let mut cluster = TestCluster::new(&ClusterSpec {
        nodes,
        settings,
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster.wait_balanced();
    eventually(RESPONSE_TIMEOUT, || {
        let flags = cluster.run_tool(0, "rabbitmqctl list_feature_flags").ok()?;
        (!flags.contains("disabled")).then_some(())
    });
    cluster
}

/// Returns the names of the broker sets' directories on a node.
pub fn replica_directories(cluster: &TestCluster, node: usize) -> Vec<String> {
    let entries = std::fs::read_dir(cluster.data_dir(node).join("sets")).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.filter(|name| name != "0").collect();
    names.sort_unstable();
    names
}

async fn consume(connection: &Connection, queue: &str) -> (Channel, Consumer) {
    let channel = channel_with_queue(connection, queue, FieldTable::default()).await;
    channel
        .basic_qos(50, BasicQosOptions::default())
        .await
        .unwrap();
    let (options, arguments) = (BasicConsumeOptions::default(), FieldTable::default());
    let consumer = channel
        .basic_consume(queue.into(), "".into(), options, arguments)
        .await;
    (channel, consumer.unwrap())
}

/// A publisher and a consumer of one queue. They panic unless every message is confirmed, and is delivered once and in order.
struct Traffic {
    received: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    publisher: JoinHandle<u64>,
    consumer: JoinHandle<()>,
}

impl Traffic {
    async fn start(connection: &Connection, queue: String) -> Self {
        let (received, stop) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let (channel, mut deliveries) = consume(connection, &queue).await;
        let count = Arc::clone(&received);
        let consumer = tokio::spawn(async move {
            loop {
                let delivery = deliveries.next().await.expect("not cancelled").unwrap();
                let expected = count.load(Ordering::Relaxed).to_be_bytes();
                assert_eq!(
                    (&delivery.data[..], delivery.redelivered),
                    (&expected[..], false)
                );
                delivery.ack(BasicAckOptions::default()).await.unwrap();
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        let stopped = Arc::clone(&stop);
        let publisher = tokio::spawn(async move {
            let mut sent = 0_u64;
            while !stopped.load(Ordering::Relaxed) {
                let mut confirms = Vec::new();
                for number in sent..sent + PUBLISH_WINDOW {
                    let (options, body) = (BasicPublishOptions::default(), number.to_be_bytes());
                    let publish = channel.basic_publish(
                        "".into(),
                        queue.as_str().into(),
                        options,
                        &body,
                        persistent(),
                    );
                    confirms.push(publish.await.unwrap());
                }
                for confirm in confirms {
                    assert!(confirm.await.unwrap().is_ack(), "{queue} after {sent}");
                }
                sent += PUBLISH_WINDOW;
            }
            sent
        });
        Self {
            received,
            stop,
            publisher,
            consumer,
        }
    }

    async fn wait_until_received(&self, count: u64) {
        eventually_async(MOVE_TIMEOUT, async || {
            assert!(!self.consumer.is_finished(), "the consumer has failed");
            (self.received.load(Ordering::Relaxed) >= count).then_some(())
        })
        .await;
    }

    async fn wait_for_progress(&self) {
        let received = self.received.load(Ordering::Relaxed);
        self.wait_until_received(received + 2 * PUBLISH_WINDOW)
            .await;
    }

    async fn finish(mut self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        let sent = timeout(MOVE_TIMEOUT, &mut self.publisher)
            .await
            .unwrap()
            .unwrap();
        self.wait_until_received(sent).await;
        self.consumer.abort();
        sent
    }
}

fn drain(cluster: &TestCluster, node: usize) {
    cluster
        .run_cluster_command(0, &["drain", cluster.name(node)])
        .unwrap();
    eventually(MOVE_TIMEOUT, || {
        replica_directories(cluster, node).is_empty().then_some(())
    });
}

/// Waits until `node` serves its clients from `count` replicas, and has no others.
fn wait_for_replicas(cluster: &TestCluster, node: usize, count: usize) {
    eventually(MOVE_TIMEOUT, || {
        let serving = cluster.sets(node)?.len() - 1;
        (serving == count && replica_directories(cluster, node).len() == count).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_notice_nothing_while_replicas_leave_a_node_and_return() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = start(4, Vec::new());
    // Four queues that are declared in a row are placed in the four sets.
    let (mut traffic, mut idle, mut connections) = (Vec::new(), Vec::new(), Vec::new());
    for node in [3, 2] {
        let connection = connect(&cluster.url(node)).await;
        for number in 0..4 {
            traffic.push(Traffic::start(&connection, format!("busy-{node}-{number}")).await);
        }
        connections.push(connection);
    }
    let connection = connect(&cluster.url(1)).await;
    for queue in (0..4).map(|number| format!("idle-{number}")) {
        idle.push((consume(&connection, &queue).await, queue));
    }
    let all_make_progress = async || {
        for one in &traffic {
            one.wait_for_progress().await;
        }
    };
    all_make_progress().await;
    drain(&cluster, 3);
    all_make_progress().await;
    cluster
        .run_cluster_command(0, &["undrain", cluster.name(3)])
        .unwrap();
    wait_for_replicas(&cluster, 3, 3);
    all_make_progress().await;
    // Three nodes remain, so node 3 now gets a replica of every set, including those that it had before.
    drain(&cluster, 2);
    wait_for_replicas(&cluster, 3, 4);
    all_make_progress().await;
    for ((channel, mut deliveries), queue) in idle {
        assert!(publish_confirmed(&channel, &queue, b"late").await.unwrap());
        let delivery = timeout(RESPONSE_TIMEOUT, deliveries.next()).await.unwrap();
        assert_eq!(delivery.expect("not cancelled").unwrap().data, b"late");
    }
    let mut sent = 0;
    for one in traffic {
        sent += one.finish().await;
    }
    println!("{sent} messages were confirmed and delivered in order");
    for log in (0..4).map(|node| cluster.log(node)) {
        assert!(
            !log.contains("could not be resumed") && !log.contains("cannot be read"),
            "{log}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_consumer_receives_messages_that_a_deleted_replica_assigned_to_it() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    const MESSAGES: u8 = 40;
    let cluster = start(4, Vec::new());
    let connection = connect(&cluster.url(0)).await;
    let queues: Vec<String> = (0..4).map(|number| format!("slow-{number}")).collect();
    let body = |number: u8| vec![number; 100_000];
    for queue in &queues {
        let channel = channel_with_queue(&connection, queue, FieldTable::default()).await;
        for number in 0..MESSAGES {
            assert!(
                publish_confirmed(&channel, queue, &body(number))
                    .await
                    .unwrap()
            );
        }
    }
    // The proxy stops reading, so most deliveries wait on the node as positions in its replicas' logs.
    let (url, is_reading) = pausable_proxy(&cluster, 3).await;
    let slow = connect(&url).await;
    let mut channels = Vec::new();
    for queue in &queues {
        channels.push(channel_with_queue(&slow, queue, FieldTable::default()).await);
    }
    is_reading.send_replace(false);
    let consumers = channels.into_iter().zip(queues).map(|(channel, queue)| {
        tokio::spawn(async move {
            let (options, arguments) = (BasicConsumeOptions::default(), FieldTable::default());
            let consume =
                channel.basic_consume(queue.as_str().into(), "".into(), options, arguments);
            let mut deliveries = consume.await.unwrap();
            for number in 0..MESSAGES {
                let delivery = deliveries.next().await.expect("not cancelled").unwrap();
                assert!(
                    delivery.data == body(number) && !delivery.redelivered,
                    "{queue}: {number}"
                );
            }
        })
    });
    let consumers: Vec<_> = consumers.collect();
    drain(&cluster, 3);
    is_reading.send_replace(true);
    for consumer in consumers {
        timeout(MOVE_TIMEOUT, consumer).await.unwrap().unwrap();
    }
}

/// Forwards one AMQP connection to a node. Returns its URL, and a switch for reading from the node.
async fn pausable_proxy(
    cluster: &TestCluster,
    node: usize,
) -> (String, tokio::sync::watch::Sender<bool>) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let url = cluster.url(node);
    let address = url.split(['@', '/']).nth(3).unwrap().to_owned();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = url.replace(&address, &listener.local_addr().unwrap().to_string());
    let (switch, mut is_reading) = tokio::sync::watch::channel(true);
    tokio::spawn(async move {
        let (mut from_client, mut to_client) = listener.accept().await?.0.into_split();
        let (mut from_node, mut to_node) =
            tokio::net::TcpStream::connect(address).await?.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_node).await });
        let mut buffer = vec![0; 65_536];
        while is_reading.wait_for(|reading| *reading).await.is_ok() {
            match from_node.read(&mut buffer).await? {
                0 => break,
                length => to_client.write_all(&buffer[..length]).await?,
            }
        }
        std::io::Result::Ok(())
    });
    (url, switch)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_replaced_while_it_was_paused_deletes_its_replicas_and_serves_clients() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = start(4, Vec::new());
    let connection = connect(&cluster.url(3)).await;
    let mut channels = Vec::new();
    for queue in (0..4).map(|number| format!("kept-{number}")) {
        let channel = channel_with_queue(&connection, &queue, FieldTable::default()).await;
        assert!(
            publish_confirmed(&channel, &queue, b"before")
                .await
                .unwrap()
        );
        channels.push((channel, queue));
    }
    cluster.pause(3);
    eventually(MOVE_TIMEOUT, || {
        cluster
            .run_cluster_command(0, &["drain", cluster.name(3)])
            .ok()
    });
    eventually(MOVE_TIMEOUT, || {
        let status = cluster.run_cluster_command(0, &["status", "--json"]).ok()?;
        let status: serde_json::Value = serde_json::from_str(&status).ok()?;
        let groups = status["replicas"]
            .as_array()?
            .iter()
            .filter(|row| row["set"] != 0);
        let sizes: Vec<_> = groups
            .filter_map(|row| row["group"].as_array().map(Vec::len))
            .collect();
        (sizes == [3; 12]).then_some(())
    });
    cluster.unpause(3);
    wait_for_replicas(&cluster, 3, 0);
    for (channel, queue) in channels {
        // A publish may be rejected until the node's watch has started afresh.
        eventually_async(RESPONSE_TIMEOUT, async || {
            publish_confirmed(&channel, &queue, b"after")
                .await
                .unwrap()
                .then_some(())
        })
        .await;
        let (_channel, mut deliveries) = consume(&connection, &queue).await;
        for body in ["before", "after"] {
            let delivery = timeout(RESPONSE_TIMEOUT, deliveries.next()).await.unwrap();
            assert_eq!(delivery.unwrap().unwrap().data, body.as_bytes());
        }
    }
}
