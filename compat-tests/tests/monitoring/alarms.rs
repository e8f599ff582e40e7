//! Memory and disk alarms: publishers are blocked and notified, consumers continue, and nothing is lost. The disk alarm tests need a small
//! disk, which only root can mount.

use crate::common::raw::{ACK, BLOCKED, RawClient, UNBLOCKED};
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};
use compat_tests::cluster::TestCluster;
use compat_tests::{Broker, SmallDisk, eventually, skip_on_external_broker};
use lapin::Channel;
use lapin::options::{BasicAckOptions, BasicGetOptions, QueueDeclareOptions, QueuePurgeOptions};
use lapin::types::FieldTable;

/// Gets and acks messages until the queue is empty. Returns the bodies in order.
async fn drain_bodies(channel: &Channel, queue: &str) -> Vec<Vec<u8>> {
    let mut bodies = Vec::new();
    while let Some(got) = channel
        .basic_get(queue.into(), BasicGetOptions::default())
        .await
        .expect("basic.get succeeds")
    {
        let acked = got.delivery.ack(BasicAckOptions::default()).await;
        acked.expect("acked");
        bodies.push(got.delivery.data);
    }
    bodies
}

async fn depth(channel: &Channel, queue: &str) -> u32 {
    let passive = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::durable()
    };
    let declared = channel.queue_declare(queue.into(), passive, FieldTable::default());
    declared.await.expect("it exists").message_count()
}

fn numbered(from: u32, to: u32) -> Vec<Vec<u8>> {
    (from..to)
        .map(|one| format!("m{one}").into_bytes())
        .collect()
}

fn wait_for_alarm_state(broker: &Broker, kind: &str, state: &str) {
    let line = format!("{kind} resource limit alarm");
    eventually(RESPONSE_TIMEOUT, || {
        let log = broker.log();
        let last = log.lines().rfind(|one| one.contains(&line))?;
        last.contains(&format!("{line} {state}")).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_alarm_blocks_publishers_until_space_is_freed_and_loses_nothing() {
    if skip_on_external_broker("a full disk") {
        return;
    }
    let Some(disk) = SmallDisk::mount(64) else {
        return;
    };
    let settings = [
        ("leveret.segment_size", "1MiB"),
        ("disk_free_limit.absolute", "32MiB"),
    ];
    let broker = Broker::try_start_in_dir(disk.create_dir(), &settings).expect("started");
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "alarmed", FieldTable::default()).await;
    for body in numbered(0, 10) {
        assert!(
            publish_confirmed(&channel, "alarmed", &body)
                .await
                .expect("published")
        );
    }
    let mut publisher = RawClient::connect(broker.amqp_port(), true);
    let mut silent = RawClient::connect(broker.amqp_port(), false);
    channel_with_queue(&connection, "silent", FieldTable::default()).await;
    disk.fill(40);
    wait_for_alarm_state(&broker, "disk", "set");

    publisher.publish("alarmed", b"m10");
    let blocked = publisher.expect(BLOCKED);
    assert_eq!(blocked.text_of("reason"), "low on disk");
    for body in numbered(11, 30) {
        publisher.publish("alarmed", &body);
    }
    for body in numbered(0, 20) {
        silent.publish("silent", &body);
    }
    // Consuming still works. After a hundred round trips, none of the blocked publishes has arrived.
    assert_eq!(drain_bodies(&channel, "alarmed").await, numbered(0, 10));
    for _ in 0..100 {
        assert_eq!(depth(&channel, "alarmed").await, 0);
        assert_eq!(depth(&channel, "silent").await, 0);
    }
    let waited = std::time::Duration::from_millis(1);
    assert!(publisher.poll(waited).is_none() && silent.poll(waited).is_none());

    disk.free_space();
    publisher.expect(UNBLOCKED);
    publisher.wait_confirmed(20);
    silent.wait_confirmed(20);
    assert_eq!(drain_bodies(&channel, "alarmed").await, numbered(10, 30));
    assert_eq!(drain_bodies(&channel, "silent").await, numbered(0, 20));
    publisher.publish("alarmed", b"after");
    assert_eq!(publisher.expect(ACK).num_of("tag"), 21);
    wait_for_alarm_state(&broker, "disk", "cleared");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_purge_ends_a_disk_alarm_though_nothing_is_published() {
    if skip_on_external_broker("a full disk") {
        return;
    }
    let Some(disk) = SmallDisk::mount(64) else {
        return;
    };
    let settings = [
        ("leveret.segment_size", "1MiB"),
        ("disk_free_limit.absolute", "16MiB"),
    ];
    let broker = Broker::try_start_in_dir(disk.create_dir(), &settings).expect("started");
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "purged", FieldTable::default()).await;
    for _ in 0..20 {
        let body = vec![7; 1 << 20];
        assert!(
            publish_confirmed(&channel, "purged", &body)
                .await
                .expect("published")
        );
    }
    disk.fill(32);
    wait_for_alarm_state(&broker, "disk", "set");
    let purge = channel.queue_purge("purged".into(), QueuePurgeOptions::default());
    purge.await.expect("purged");
    wait_for_alarm_state(&broker, "disk", "cleared");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_alarm_blocks_publishers_but_not_consumers() {
    if skip_on_external_broker("a memory alarm") {
        return;
    }
    let mut broker = Broker::start();
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "short", FieldTable::default()).await;
    for body in numbered(0, 10) {
        assert!(
            publish_confirmed(&channel, "short", &body)
                .await
                .expect("published")
        );
    }
    broker.stop();
    // A limit that every process exceeds.
    broker.reconfigure(&[("vm_memory_high_watermark.absolute", "1MiB")]);
    broker.restart();
    wait_for_alarm_state(&broker, "memory", "set");
    let mut publisher = RawClient::connect(broker.amqp_port(), true);
    publisher.publish("short", b"m10");
    let blocked = publisher.expect(BLOCKED);
    assert_eq!(blocked.text_of("reason"), "low on memory");
    publisher.publish("short", b"m11");
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "short", FieldTable::default()).await;
    assert_eq!(drain_bodies(&channel, "short").await, numbered(0, 10));
    for _ in 0..100 {
        assert_eq!(depth(&channel, "short").await, 0);
    }
    assert!(
        publisher
            .poll(std::time::Duration::from_millis(1))
            .is_none()
    );
    // Restart with the default limit. Only unconfirmed messages may be lost.
    broker.reconfigure(&[]);
    broker.restart();
    let mut publisher = RawClient::connect(broker.amqp_port(), true);
    publisher.publish("short", b"m12");
    publisher.wait_confirmed(1);
}

#[test]
fn alarm_blocks_publishers_on_all_nodes_until_it_clears_or_its_node_dies() {
    if skip_on_external_broker("alarms of a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    let socket = std::net::TcpStream::connect(cluster.amqp_address(1)).expect("connected");
    let mut publisher = RawClient::from_socket(socket, true);
    let set_limit = |to: &str| {
        let line = format!("rabbitmqctl set_vm_memory_high_watermark absolute {to}");
        cluster.run_tool(0, &line).expect("set");
    };
    let logged_on_node_0 = |state: &str| {
        let line = format!("memory resource limit alarm {state}");
        cluster
            .log(0)
            .lines()
            .filter(|one| one.contains(&line))
            .count()
    };
    // A limit that every process exceeds. Memory is measured before the command returns.
    set_limit("1MiB");
    assert_eq!(logged_on_node_0("set"), 1);
    let mut sent = publish_until_blocked(&mut publisher, 0);
    let alarms = cluster.run_tool(1, "rabbitmq-diagnostics alarms");
    let alarms = alarms.expect("alarms are listed");
    assert!(alarms.contains(cluster.name(0)), "{alarms}");
    let log_line = "memory resource limit alarm set on another node";
    eventually(RESPONSE_TIMEOUT, || {
        cluster.log(1).contains(log_line).then_some(())
    });
    set_limit("64GiB");
    assert_eq!(logged_on_node_0("cleared"), 1);
    publisher.expect(UNBLOCKED);
    publisher.wait_confirmed(sent);

    set_limit("1MiB");
    sent = publish_until_blocked(&mut publisher, sent);
    cluster.kill(0);
    publisher.expect(UNBLOCKED);
    publisher.wait_confirmed(sent);
}

/// Publishes one message at a time until the connection is blocked. Returns the total published, including the `sent` earlier ones.
fn publish_until_blocked(publisher: &mut RawClient, mut sent: u64) -> u64 {
    let deadline = std::time::Instant::now() + RESPONSE_TIMEOUT;
    while std::time::Instant::now() < deadline {
        publisher.publish("nowhere", b"m");
        sent += 1;
        let response = publisher.poll(RESPONSE_TIMEOUT).expect("an answer in time");
        if response.name() == BLOCKED {
            assert_eq!(response.text_of("reason"), "low on memory");
            return sent;
        }
        assert_eq!(response.name(), ACK, "{response}");
    }
    panic!("the publisher was not blocked");
}
