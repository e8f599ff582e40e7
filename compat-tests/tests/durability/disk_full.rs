//! A node whose disk is full keeps serving its consumers, and loses no confirmed message. Mounting the small disk needs root.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};
use compat_tests::{Broker, SmallDisk, eventually, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::Channel;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions};
use lapin::types::FieldTable;
use tokio::time::timeout;

const QUEUE: &str = "full";
const BODY_BYTES: usize = 8192;
const WINDOW: usize = 64;
const DISK_MEBIBYTES: u64 = 200;
/// The time in which a busy host fills or frees the disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(180);

fn body(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(BODY_BYTES / 8)
}

/// Publishes numbered messages and counts their confirms, until the connection ends.
async fn publish(channel: Channel, confirmed: Arc<AtomicU64>) -> lapin::Result<()> {
    for first in (0..).step_by(WINDOW) {
        let mut window = Vec::with_capacity(WINDOW);
        for number in (first..).take(WINDOW) {
            let (options, body) = (BasicPublishOptions::default(), body(number));
            let publish =
                channel.basic_publish("".into(), QUEUE.into(), options, &body, persistent());
            window.push(publish.await?);
        }
        for confirm in window {
            assert!(confirm.await?.is_ack());
            confirmed.fetch_add(1, Ordering::Relaxed);
        }
    }
    Ok(())
}

/// Starts a broker, lets a publisher fill its disk until the alarm, and kills it. Returns the number of confirms.
async fn fill_and_kill(disk: &SmallDisk) -> (Broker, u64) {
    let settings = [
        ("leveret.segment_size", "8MiB"),
        ("leveret.snapshot_every", "32MiB"),
        ("disk_free_limit.absolute", "64MiB"),
    ];
    let mut broker = Broker::try_start_in_dir(disk.create_dir(), &settings).expect("started");
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, QUEUE, FieldTable::default()).await;
    let confirmed = Arc::<AtomicU64>::default();
    let publisher = tokio::spawn(publish(channel, Arc::clone(&confirmed)));
    eventually(DISK_TIMEOUT, || {
        let is_blocked = broker.log().contains("disk resource limit alarm set");
        (is_blocked || broker.exit_status().is_some()).then_some(())
    });
    assert_eq!(broker.exit_status(), None, "{}", broker.log());
    publisher.abort();
    assert!(!publisher.await.is_err_and(|error| error.is_panic()));
    broker.kill();
    let confirmed = confirmed.load(Ordering::Relaxed);
    assert!(confirmed > 1000, "{confirmed}: the disk was full at once");
    (broker, confirmed)
}

/// Consumes and acknowledges the first `count` messages, which must come in order.
async fn consume(channel: &Channel, count: u64) {
    let limit = channel.basic_qos(100, BasicQosOptions::default());
    limit.await.expect("limited");
    let options = BasicConsumeOptions::default();
    let consuming = channel.basic_consume(QUEUE.into(), "".into(), options, FieldTable::default());
    let mut deliveries = consuming.await.expect("subscribed");
    for number in 0..count {
        let next = timeout(RESPONSE_TIMEOUT, deliveries.next()).await;
        let delivery = next.expect("in time").expect("open").expect("good");
        assert!(delivery.data == body(number), "message {number} differs");
        let acked = timeout(RESPONSE_TIMEOUT, delivery.ack(BasicAckOptions::default())).await;
        acked.expect("in time").expect("acknowledged");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_a_full_disk_starts_and_delivers_until_publishers_can_continue() {
    if skip_on_external_broker("a full disk") {
        return;
    }
    let Some(disk) = SmallDisk::mount(DISK_MEBIBYTES) else {
        return;
    };
    let (mut broker, confirmed) = fill_and_kill(&disk).await;
    disk.fill_completely();
    broker.restart();
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, QUEUE, FieldTable::default()).await;
    consume(&channel, confirmed).await;
    let published = timeout(DISK_TIMEOUT, publish_confirmed(&channel, QUEUE, b"again")).await;
    assert!(published.expect("in time").expect("published"));
    broker.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_a_full_disk_and_no_reserve_names_the_cause_and_loses_no_confirmed_message() {
    if skip_on_external_broker("a full disk") {
        return;
    }
    let Some(disk) = SmallDisk::mount(DISK_MEBIBYTES) else {
        return;
    };
    let (mut broker, confirmed) = fill_and_kill(&disk).await;
    std::fs::remove_file(broker.data_dir().join("data/reserve")).expect("there is a reserve");
    disk.fill_completely();
    let refused = broker.try_restart().expect_err("it cannot write").stderr;
    assert!(
        refused.to_lowercase().contains("no space left"),
        "{refused}"
    );
    disk.free_space();
    broker.restart();
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, QUEUE, FieldTable::default()).await;
    consume(&channel, confirmed).await;
    broker.stop();
}
