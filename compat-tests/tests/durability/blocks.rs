//! Queues that share a log: a consumer reads little more than its own messages, and old messages survive their move to block files.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use compat_tests::{Broker, binary, eventually, eventually_async, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::Channel;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicPublishOptions, BasicQosOptions,
    QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use tokio::time::timeout;

use crate::common::load::depth;
use crate::common::site::Site;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};

const QUEUES: usize = 40;
const EACH: usize = 300;
/// The time in which a busy host cleans the log.
const CLEAN_TIMEOUT: Duration = Duration::from_secs(240);

fn body(queue: usize, number: usize) -> Vec<u8> {
    format!("{queue:03}/{number:05} ")
        .repeat(100 + number % 3)
        .into_bytes()
}

/// Declares the queues, and publishes to them in turn. `audit` gets the messages of the first one too.
async fn fill(broker: &Broker) {
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "audit", FieldTable::default()).await;
    let names = (0..QUEUES).map(|queue| (queue.to_string(), queue));
    for (name, key) in names.chain([("audit".to_owned(), 0)]) {
        channel_with_queue(&connection, &name, FieldTable::default()).await;
        let (options, arguments) = (QueueBindOptions::default(), FieldTable::default());
        let bound = channel.queue_bind(
            name.into(),
            "amq.direct".into(),
            key.to_string().into(),
            options,
            arguments,
        );
        bound.await.unwrap();
    }
    for number in 0..EACH {
        let mut confirms = Vec::new();
        for queue in 0..QUEUES {
            let (options, body) = (BasicPublishOptions::default(), body(queue, number));
            let sent = channel.basic_publish(
                "amq.direct".into(),
                queue.to_string().into(),
                options,
                &body,
                persistent(),
            );
            confirms.push(sent.await.unwrap());
        }
        for confirm in confirms {
            assert!(confirm.await.unwrap().is_ack());
        }
    }
}

async fn assert_delivers(channel: &Channel, name: &str, queue: usize) {
    // With a small prefetch, messages are leased ahead while earlier ones wait for the disk.
    channel
        .basic_qos(3, BasicQosOptions::default())
        .await
        .unwrap();
    let consuming = channel.basic_consume(
        name.into(),
        "".into(),
        BasicConsumeOptions::default(),
        FieldTable::default(),
    );
    let mut deliveries = consuming.await.unwrap();
    for number in 0..EACH {
        let delivery = timeout(RESPONSE_TIMEOUT, deliveries.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        assert!(
            delivery.data == body(queue, number),
            "message {number} of {name} begins with {:?}",
            String::from_utf8_lossy(&delivery.data[..10])
        );
        delivery.ack(BasicAckOptions::default()).await.unwrap();
    }
}

fn bytes_read(broker: &Broker) -> usize {
    let io = std::fs::read_to_string(format!("/proc/{}/io", broker.pid())).unwrap();
    io.lines()
        .find_map(|line| line.strip_prefix("rchar: "))
        .unwrap()
        .parse()
        .unwrap()
}

fn backup(broker: &Broker) -> Result<Vec<u8>, String> {
    let mut command = Command::new(binary());
    command
        .arg("--data-dir")
        .arg(broker.data_dir().join("data"));
    let output = command.args(["backup", "-"]).output().unwrap();
    match output.status.success() {
        true => Ok(output.stdout),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

/// Checks the figures of a node whose `padding` is all but consumed, and whose first queues are drained.
fn assert_reports_disk_space(broker: &Broker) {
    let site = Site::of(broker);
    let bytes_of = |path: &str, name: &str| {
        let row = site
            .list(path)
            .into_iter()
            .find(|row| row["name"] == name)
            .unwrap();
        ["live", "reclaimable", "total"].map(|field| row["disk_bytes"][field].as_u64().unwrap())
    };
    eventually(CLEAN_TIMEOUT, || {
        let [live, reclaimable, total] = bytes_of("leveret/sets", "set 1");
        assert_eq!(live + reclaimable, total);
        // The bodies compress well.
        ((1..4 << 20).contains(&live) && reclaimable > 32 << 20).then_some(())
    });
    assert!(bytes_of("queues", "9")[0] > 0 && bytes_of("queues", "1") == [0; 3]);
    assert!(
        broker
            .metrics()
            .contains("leveret_set_disk_live_bytes{set=\"1\"}")
    );
}

fn first_file(set: &Path, kind: &str) -> Option<String> {
    let names = std::fs::read_dir(set)
        .ok()?
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.ends_with(kind)).min()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interleaved_queues_are_read_separately_from_the_log_and_from_blocks() {
    if skip_on_external_broker("reading the data directory") {
        return;
    }
    let mut broker = Broker::start_with(&[
        ("leveret.segment_size", "32MiB"),
        ("leveret.snapshot_every", "8MiB"),
    ]);
    fill(&broker).await;
    let connection = connect(broker.url()).await;
    let mut arguments = FieldTable::default();
    arguments.insert("x-max-length".into(), AMQPValue::LongInt(1));
    let channel = channel_with_queue(&connection, "padding", arguments).await;
    let pad = async |mebibytes| {
        for _ in 0..mebibytes {
            assert!(
                publish_confirmed(&channel, "padding", &vec![0; 1 << 20])
                    .await
                    .unwrap()
            );
        }
    };

    // This displaces the messages from memory.
    pad(24).await;
    let before = bytes_read(&broker);
    for queue in 1..=8 {
        assert_delivers(&channel, &queue.to_string(), queue).await;
    }
    let (read, delivered) = (bytes_read(&broker) - before, 8 * EACH * body(0, 0).len());
    assert!(
        read < 5 * delivered,
        "{read} bytes were read for {delivered}"
    );

    let set = broker.data_dir().join("data/sets/1");
    let oldest = first_file(&set, ".seg");
    pad(128).await;
    eventually(CLEAN_TIMEOUT, || {
        (first_file(&set, ".seg") > oldest).then_some(())
    });
    assert_reports_disk_space(&broker);
    broker.kill();
    let file = set.join(first_file(&set, ".blk").unwrap());
    let aside = broker.data_dir().join("aside");
    std::fs::rename(&file, &aside).unwrap();
    broker.restart();
    backup(&broker).unwrap_err();
    eventually(RESPONSE_TIMEOUT, || {
        broker.log().contains("is missing").then_some(())
    });
    broker.kill();
    std::fs::rename(&aside, &file).unwrap();
    broker.restart();
    std::fs::rename(&file, &aside).unwrap();
    let connection = connect(broker.url()).await;
    let channel = connection.create_channel().await.unwrap();
    channel
        .basic_get("9".into(), BasicGetOptions { no_ack: true })
        .await
        .unwrap_err();
    std::fs::rename(aside, file).unwrap();
    eventually_async(RESPONSE_TIMEOUT, || async {
        (depth(broker.url(), "9").await as usize == EACH).then_some(())
    })
    .await;
    let restored = crate::durability::backup::restore_and_start(&backup(&broker).unwrap());
    let connection = connect(restored.url()).await;
    assert_delivers(&connection.create_channel().await.unwrap(), "9", 9).await;

    let connection = connect(broker.url()).await;
    let channel = connection.create_channel().await.unwrap();
    assert_delivers(&channel, "audit", 0).await;
    for queue in [0].into_iter().chain(9..QUEUES) {
        assert_delivers(&channel, &queue.to_string(), queue).await;
    }
    eventually(CLEAN_TIMEOUT, || {
        first_file(&set, ".blk").is_none().then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backlog_of_an_exclusive_queue_moves_to_disk_and_back() {
    const COUNT: usize = 3000;
    if skip_on_external_broker("reading the data directory") {
        return;
    }
    let broker = Broker::start();
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "durable", FieldTable::default()).await;
    let exclusive = QueueDeclareOptions {
        exclusive: true,
        ..QueueDeclareOptions::default()
    };
    channel
        .queue_declare("mine".into(), exclusive, FieldTable::default())
        .await
        .unwrap();
    for number in 0..COUNT {
        assert!(
            publish_confirmed(&channel, "mine", &body(0, number).repeat(20))
                .await
                .unwrap()
        );
    }
    let spill = broker.data_dir().join("data/spill");
    eventually(CLEAN_TIMEOUT, || first_file(&spill, ".blk"));

    let no_ack = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let consuming = channel.basic_consume("mine".into(), "".into(), no_ack, FieldTable::default());
    let mut deliveries = consuming.await.unwrap();
    for number in 0..COUNT {
        let delivery = timeout(RESPONSE_TIMEOUT, deliveries.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        assert!(
            delivery.data == body(0, number).repeat(20),
            "message {number} differs"
        );
    }
    eventually(CLEAN_TIMEOUT, || {
        first_file(&spill, ".blk").is_none().then_some(())
    });
}
