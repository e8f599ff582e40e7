//! A disk that fills up under the broker loses no confirmed message. Mounting the small disk needs root.

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};
use compat_tests::{Broker, SmallDisk, eventually, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::{BasicConsumeOptions, BasicPublishOptions};
use lapin::types::FieldTable;

const QUEUE: &str = "full";
const BODY_BYTES: usize = 8192;
const WINDOW: usize = 64;
/// The disk size. It fills up well before `MESSAGES_MAX` messages are published.
const DISK_MEBIBYTES: u64 = 200;
const MESSAGES_MAX: u64 = 200 * 1024 * 1024 / BODY_BYTES as u64;
const END_MARKER: u64 = u64::MAX;

fn body(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(BODY_BYTES / 8)
}

/// Publishes until a confirm is missing; returns how many were confirmed, and how many were sent.
async fn publish_until_full(broker: &Broker) -> (u64, u64) {
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, QUEUE, FieldTable::default()).await;
    let (mut sent, mut confirmed) = (0, 0);
    while sent < MESSAGES_MAX {
        let mut window = Vec::with_capacity(WINDOW);
        for _ in 0..WINDOW {
            let options = BasicPublishOptions::default();
            let body = body(sent);
            sent += 1;
            let publish =
                channel.basic_publish("".into(), QUEUE.into(), options, &body, persistent());
            match publish.await {
                Ok(confirm) => window.push(confirm),
                Err(_) => break,
            }
        }
        for confirm in window {
            match tokio::time::timeout(RESPONSE_TIMEOUT, confirm).await {
                Ok(Ok(confirmation)) if confirmation.is_ack() => confirmed += 1,
                _ => return (confirmed, sent),
            }
        }
    }
    panic!("{sent} messages do not fill the disk");
}

/// Publishes [`END_MARKER`] and consumes everything up to it. Returns the message numbers in order.
async fn consume_all(broker: &Broker) -> Vec<u64> {
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, QUEUE, FieldTable::default()).await;
    assert!(
        publish_confirmed(&channel, QUEUE, &body(END_MARKER))
            .await
            .expect("published")
    );
    let options = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let consuming = channel.basic_consume(QUEUE.into(), "".into(), options, FieldTable::default());
    let mut deliveries = consuming.await.expect("subscribed");
    let mut got = Vec::new();
    loop {
        let next = tokio::time::timeout(RESPONSE_TIMEOUT, deliveries.next()).await;
        let delivery = next.expect("in time").expect("open").expect("good");
        let number = u64::from_be_bytes(*delivery.data.first_chunk().unwrap());
        assert_eq!(delivery.data, body(number));
        if number == END_MARKER {
            return got;
        }
        got.push(number);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_fills_up_stops_the_broker_and_loses_no_confirmed_message() {
    if skip_on_external_broker("a full disk") {
        return;
    }
    let Some(disk) = SmallDisk::mount(DISK_MEBIBYTES) else {
        return;
    };
    disk.fill(100);
    let settings = [
        ("leveret.segment_size", "8MiB"),
        ("leveret.snapshot_every", "32MiB"),
        ("disk_free_limit.absolute", "0"),
    ];
    let mut broker = Broker::try_start_in_dir(disk.create_dir(), &settings).expect("started");
    let (confirmed, sent) = publish_until_full(&broker).await;
    println!("{confirmed} of {sent} confirmed when the disk was full");
    assert!(confirmed > 1000, "{confirmed}: the disk was full at once");
    let status = eventually(RESPONSE_TIMEOUT, || broker.exit_status());
    assert!(!status.success(), "ended with {status}");
    let log = broker.log();
    assert!(
        log.contains("no space left"),
        "the log does not give the cause:\n{log}"
    );

    // While the disk is full, the broker either refuses to start or serves. It never discards a message.
    if let Err(refused) = broker.try_restart() {
        println!("full, it refuses: {}", refused.stderr.trim_end());
        assert!(!refused.stderr.contains("panicked"), "{}", refused.stderr);
    }
    disk.free_space();
    broker.restart();
    let got = consume_all(&broker).await;
    let count = u64::try_from(got.len()).unwrap();
    assert!(confirmed <= count && count <= sent, "{count} came back");
    assert!(got.into_iter().eq(0..count), "out of order");
    broker.stop();
}
