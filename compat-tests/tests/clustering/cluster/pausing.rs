//! A paused queue delivers nothing from any partition, through any node or protocol, until it is resumed.

use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use compat_tests::cluster::TestCluster;
use compat_tests::{eventually, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicQosOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Consumer};
use serde_json::{Value, json};

use crate::common::cmq::{AccessKey, cmq_params};
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed, web};
use crate::durability::backup::{download, restore_and_start};

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const GUEST: &str = "guest:guest";

pub(super) fn call(
    address: &str,
    user: &str,
    method: &str,
    path: &str,
    body: &Value,
) -> (u16, Value) {
    let stream = TcpStream::connect(address).unwrap();
    let path = format!("/api/{path}");
    let (status, body) = web::send(stream, method, &path, Some(user), &body.to_string());
    (status, serde_json::from_str(&body).unwrap_or_default())
}

pub(super) fn management(cluster: &TestCluster, node: usize) -> String {
    cluster.management_address(node)
}

/// Pauses or resumes a queue. Repeats the request while the cluster has no leader or has not enabled its feature level.
fn change(address: &str, queue: &str, action: &str) {
    let path = format!("queues/%2F/{queue}/{action}");
    eventually(RECOVERY_TIMEOUT, || {
        (call(address, GUEST, "PUT", &path, &json!({})).0 == 204).then_some(())
    });
}

/// Waits until the queue is paused, with `ready` messages and none unacknowledged.
fn await_paused(address: &str, queue: &str, ready: u64) {
    eventually(RECOVERY_TIMEOUT, || {
        let (_, row) = call(
            address,
            GUEST,
            "GET",
            &format!("queues/%2F/{queue}"),
            &json!({}),
        );
        (row["state"] == "paused" && row["messages_ready"] == ready && row["messages"] == ready)
            .then_some(())
    });
}

async fn publish(channel: &Channel, queue: &str, numbers: std::ops::Range<u8>) {
    for number in numbers {
        assert!(publish_confirmed(channel, queue, &[number]).await.unwrap());
    }
}

async fn consume(channel: &Channel, queue: &str, arguments: FieldTable) -> Consumer {
    channel
        .basic_qos(500, BasicQosOptions::default())
        .await
        .unwrap();
    let consumer = channel.basic_consume(
        queue.into(),
        "".into(),
        BasicConsumeOptions::default(),
        arguments,
    );
    consumer.await.unwrap()
}

async fn next(consumer: &mut Consumer) -> lapin::message::Delivery {
    let next = tokio::time::timeout(RESPONSE_TIMEOUT, consumer.next()).await;
    next.expect("a delivery").unwrap().unwrap()
}

async fn assert_get_is_empty(url: &str, queue: &str) {
    let connection = connect(url).await;
    let channel = connection.create_channel().await.unwrap();
    let got = channel.basic_get(queue.into(), BasicGetOptions::default());
    assert!(got.await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_survives_a_move_a_backup_a_failover_and_a_restart() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    let sets = cluster.wait_balanced();
    let api = management(&cluster, 0);
    let connection = connect(&cluster.url(0)).await;
    let channel = channel_with_queue(&connection, "orders", FieldTable::default()).await;
    let move_to = |set: u32| {
        cluster
            .run_cluster_command(0, &["move", "--leave-messages", "orders", &set.to_string()])
            .unwrap()
    };
    move_to(sets[0]);
    let mut consumer = consume(&channel, "orders", FieldTable::default()).await;
    publish(&channel, "orders", 0..1).await;
    let held = next(&mut consumer).await;

    change(&management(&cluster, 1), "orders", "pause");
    publish(&channel, "orders", 1..4).await;
    held.ack(BasicAckOptions::default()).await.unwrap();
    await_paused(&api, "orders", 3);
    move_to(sets[1]);
    publish(&channel, "orders", 4..7).await;
    assert_get_is_empty(&cluster.url(2), "orders").await;
    await_paused(&api, "orders", 6);

    let restored = restore_and_start(&download(cluster.data_dir(0), 0, || ()));
    assert_get_is_empty(restored.url(), "orders").await;
    await_paused(
        restored.management_url().trim_start_matches("http://"),
        "orders",
        6,
    );
    drop(restored);

    let leader = eventually(RECOVERY_TIMEOUT, || cluster.leader(sets[0]));
    let survivor = (leader + 1) % 3;
    cluster.kill(leader);
    eventually(RECOVERY_TIMEOUT, || {
        sets.iter()
            .all(|set| cluster.leader(*set).is_some())
            .then_some(())
    });
    assert_get_is_empty(&cluster.url(survivor), "orders").await;
    await_paused(&management(&cluster, survivor), "orders", 6);

    (0..3)
        .filter(|node| *node != leader)
        .for_each(|node| cluster.kill(node));
    cluster.start_all();
    cluster.wait_balanced();
    let connection = connect(&cluster.url(0)).await;
    let channel = connection.create_channel().await.unwrap();
    let mut consumer = consume(&channel, "orders", FieldTable::default()).await;
    assert_get_is_empty(&cluster.url(1), "orders").await;
    await_paused(&api, "orders", 6);
    cluster
        .run_tool(2, "rabbitmqctl resume_queue orders")
        .unwrap();
    for number in 1..7 {
        let delivery = next(&mut consumer).await;
        assert_eq!(
            (&delivery.data[..], delivery.redelivered),
            (&[number][..], false)
        );
        delivery.ack(BasicAckOptions::default()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_covers_all_partitions_streams_and_long_polls() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    cluster.wait_balanced();
    let api = management(&cluster, 0);
    let connection = connect(&cluster.url(0)).await;
    let one = |name: &str, value: AMQPValue| {
        let mut arguments = FieldTable::default();
        arguments.insert(name.into(), value);
        arguments
    };

    // A connection sends 64 publishes to one partition before it moves to the next.
    let channel =
        channel_with_queue(&connection, "spread", one("x-parts", AMQPValue::LongInt(3))).await;
    let mut consumer = consume(&channel, "spread", FieldTable::default()).await;
    change(&api, "spread", "pause");
    publish(&channel, "spread", 0..200).await;
    await_paused(&api, "spread", 200);
    let listed = cluster
        .run_tool(0, "rabbitmqctl list_queues name state")
        .unwrap();
    assert!(listed.contains("spread\tpaused"), "{listed}");
    change(&api, "spread", "resume");
    for _ in 0..200 {
        next(&mut consumer).await;
    }

    let channel = channel_with_queue(
        &connection,
        "log",
        one("x-queue-type", AMQPValue::LongString("stream".into())),
    )
    .await;
    cluster.run_tool(0, "rabbitmqctl pause_queue log").unwrap();
    let mut reader = consume(&channel, "log", FieldTable::default()).await;
    publish(&channel, "log", 0..1).await;
    await_paused(&api, "log", 1);
    let (_, row) = call(&api, GUEST, "GET", "queues/%2F/log", &json!({}));
    assert_eq!(row["message_stats"]["deliver"], 0);
    change(&api, "log", "resume");
    assert_eq!(next(&mut reader).await.data, [0]);

    let (key, host) = (AccessKey::create(&api), cluster.http_address(0));
    key.request_ok(&host, "CreateQueue", &cmq_params([("queueName", "jobs")]));
    change(&api, "jobs", "pause");
    key.request_ok(
        &host,
        "SendMessage",
        &cmq_params([("queueName", "jobs"), ("msgBody", "job")]),
    );
    let receive = |wait: &str| {
        let params = cmq_params([("queueName", "jobs"), ("pollingWaitSeconds", wait)]);
        key.request(&host, "ReceiveMessage", &params)
            .expect("a response")
    };
    thread::scope(|scope| {
        let long_poll = scope.spawn(|| receive("30"));
        assert_eq!(receive("1")["code"], 7000, "no message");
        change(&management(&cluster, 1), "jobs", "resume");
        assert_eq!(long_poll.join().unwrap()["msgBody"], "job");
    });

    let put = |user: &str, path: &str, body: Value| call(&api, user, "PUT", path, &body).0;
    put(
        GUEST,
        "users/reader",
        json!({"password": "secret", "tags": "management"}),
    );
    put(
        GUEST,
        "permissions/%2F/reader",
        json!({"configure": "^jobs$", "write": ".*", "read": ".*"}),
    );
    assert_eq!(put("reader:secret", "queues/%2F/log/pause", json!({})), 401);
    assert_eq!(
        put("reader:secret", "queues/%2F/jobs/pause", json!({})),
        204
    );
    assert_eq!(put(GUEST, "queues/%2F/missing/pause", json!({})), 404);
    eventually(RESPONSE_TIMEOUT, || {
        let log = cluster.log(0);
        let is_audit = |line: &str| {
            ["reader", "pause", "jobs"]
                .iter()
                .all(|word| line.contains(word))
        };
        log.lines().any(is_audit).then_some(())
    });
}
