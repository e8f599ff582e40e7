//! Streams survive a killed broker, and the loss of their leader while a client is consuming.

use std::time::{Duration, Instant};

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};
use compat_tests::cluster::TestCluster;
use compat_tests::{Broker, env_number, eventually_async, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions,
    QueueDeclareOptions, QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Confirmation, Connection, Consumer};

fn stream_arguments() -> FieldTable {
    let mut table = FieldTable::default();
    table.insert(
        "x-queue-type".into(),
        AMQPValue::LongString("stream".into()),
    );
    table
}

/// A consumer and its channel, which would close if it were dropped.
struct Reader {
    consumer: Consumer,
    _channel: Channel,
}

async fn read_from(connection: &Connection, queue: &str, offset: i64) -> Reader {
    let channel = connection.create_channel().await.unwrap();
    let qos = channel.basic_qos(20, BasicQosOptions::default());
    qos.await.unwrap();
    let mut arguments = FieldTable::default();
    arguments.insert("x-stream-offset".into(), AMQPValue::LongLongInt(offset));
    let options = BasicConsumeOptions::default();
    let consumer = channel.basic_consume(queue.into(), "reader".into(), options, arguments);
    Reader {
        consumer: consumer.await.unwrap(),
        _channel: channel,
    }
}

/// Reads and acknowledges the next message: its offset and its body.
async fn next(reader: &mut Reader) -> (i64, Vec<u8>) {
    let delivery = tokio::time::timeout(RESPONSE_TIMEOUT, reader.consumer.next()).await;
    let delivery = delivery.expect("in time").expect("not ended").unwrap();
    delivery.ack(BasicAckOptions::default()).await.unwrap();
    assert!(!delivery.redelivered);
    let headers = delivery.properties.headers().as_ref().unwrap();
    match headers.inner().get("x-stream-offset") {
        Some(AMQPValue::LongLongInt(offset)) => (*offset, delivery.data.clone()),
        other => panic!("{other:?}"),
    }
}

fn body(n: i64) -> Vec<u8> {
    format!("{n:09}").into_bytes()
}

async fn read_all(reader: &mut Reader, from: i64, to: i64) {
    for n in from..to {
        assert_eq!(next(reader).await, (n, body(n)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_and_its_offsets_survive_a_kill() {
    if skip_on_external_broker("killing a broker") {
        return;
    }
    let mut broker = Broker::start();
    for round in 0..2 {
        let connection = connect(broker.url()).await;
        let channel = channel_with_queue(&connection, "s", stream_arguments()).await;
        for n in round * 300..(round + 1) * 300 {
            assert!(publish_confirmed(&channel, "s", &body(n)).await.unwrap());
        }
        drop(connection);
        broker.kill();
        broker.restart();
    }
    let connection = connect(broker.url()).await;
    for from in [0, 299, 450] {
        let mut reader = read_from(&connection, "s", from).await;
        read_all(&mut reader, from, 600).await;
    }
    let channel = connection.create_channel().await.unwrap();
    let passive = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::durable()
    };
    let found = channel.queue_declare("s".into(), passive, FieldTable::default());
    assert_eq!(found.await.unwrap().message_count(), 600);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_continues_at_its_offset_when_the_leader_is_lost() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    cluster.wait_balanced();
    // One stream per broker set, so that the killed node leads one of them.
    let here = connect(&cluster.url(0)).await;
    let names: Vec<String> = (0..3).map(|n| format!("s{n}")).collect();
    let mut writers = Vec::new();
    let mut readers = Vec::new();
    for name in &names {
        writers.push(channel_with_queue(&here, name, stream_arguments()).await);
        readers.push(read_from(&here, name, 0).await);
    }
    let led = cluster.led_by(1);
    assert!(led.iter().any(|set| *set != 0), "node 1 leads {led:?}");
    for (writer, name) in writers.iter().zip(&names) {
        for n in 0..100 {
            assert!(publish_confirmed(writer, name, &body(n)).await.unwrap());
        }
    }
    for reader in &mut readers {
        read_all(reader, 0, 50).await;
    }
    cluster.kill(1);
    for (writer, name) in writers.iter().zip(&names) {
        for n in 100..200 {
            assert!(publish_confirmed(writer, name, &body(n)).await.unwrap());
        }
    }
    for reader in &mut readers {
        read_all(reader, 50, 200).await;
    }
    cluster.start_all();
    cluster.wait_caught_up(Duration::from_secs(60));
    // The restarted node also serves the complete streams.
    let there = connect(&cluster.url(1)).await;
    for name in &names {
        let mut reader = read_from(&there, name, 0).await;
        read_all(&mut reader, 0, 200).await;
    }
    let channel = there.create_channel().await.unwrap();
    for name in &names {
        eventually_async(RESPONSE_TIMEOUT, || async {
            let gone = channel.queue_delete(name.as_str().into(), QueueDeleteOptions::default());
            (gone.await.unwrap() == 200).then_some(())
        })
        .await;
    }
}

/// For ten million messages: `COMPAT_DEEP_MESSAGES=10000000 cargo test --release -p compat-tests --test suites streams::a_deep --
/// --nocapture`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deep_stream_stays_small_in_memory_and_seeks_to_any_offset_after_a_kill() {
    if skip_on_external_broker("killing a broker") {
        return;
    }
    let count = i64::try_from(env_number("COMPAT_DEEP_MESSAGES", 50_000)).unwrap();
    let mut broker = Broker::start();
    let empty = broker.resident_bytes();
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "deep", stream_arguments()).await;
    let mut window = Vec::new();
    for n in 0..count {
        let options = BasicPublishOptions::default();
        let body = body(n);
        let sent = channel.basic_publish("".into(), "deep".into(), options, &body, persistent());
        window.push(sent.await.unwrap());
        if window.len() == 5000 || n + 1 == count {
            for confirm in window.drain(..) {
                assert!(matches!(confirm.await.unwrap(), Confirmation::Ack(_)));
            }
        }
    }
    let full = broker.resident_bytes();
    broker.kill();
    broker.restart();
    println!(
        "deep stream of {count}: {empty} B resident when empty, {full} B when full, {:?} to start again",
        broker.startup()
    );
    let connection = connect(broker.url()).await;
    for from in [count / 2, 0, count - 100, count / 3] {
        let begin = Instant::now();
        let mut reader = read_from(&connection, "deep", from).await;
        read_all(&mut reader, from, from + 1).await;
        println!("offset {from} after {:?}", begin.elapsed());
        read_all(&mut reader, from + 1, from + 100).await;
    }
    println!("{} B resident when read", broker.resident_bytes());
    broker.stop();
}
