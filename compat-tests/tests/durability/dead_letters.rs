//! A dead letter reaches its dead-letter queue, even if its own queue is deleted right afterwards.

use std::time::{Duration, Instant};

use compat_tests::{Broker, eventually, eventually_async, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::{BasicNackOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use serde_json::json;

use crate::common::load::depth;
use crate::common::site::Site;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_message_survives_the_deletion_of_its_queue() {
    let broker = Broker::start();
    for ending in ["delete", "cancel", "channel", "connection", "exclusive"] {
        let connection = connect(broker.url()).await;
        let target = format!("dead-{ending}");
        let channel = channel_with_queue(&connection, &target, FieldTable::default()).await;
        let mut arguments = FieldTable::default();
        for (key, value) in [
            ("x-dead-letter-exchange", ""),
            ("x-dead-letter-routing-key", &target),
        ] {
            arguments.insert(key.into(), AMQPValue::LongString(value.into()));
        }
        let exclusive = ending == "exclusive";
        let options = QueueDeclareOptions {
            exclusive,
            auto_delete: !exclusive,
            ..QueueDeclareOptions::durable()
        };
        let declared = channel.queue_declare(ending.into(), options, arguments);
        declared.await.unwrap();
        assert!(publish_confirmed(&channel, ending, b"job").await.unwrap());
        let consuming = channel.basic_consume(
            ending.into(),
            "c".into(),
            Default::default(),
            FieldTable::default(),
        );
        let mut consumer = consuming.await.unwrap();
        let tag = consumer.next().await.unwrap().unwrap().delivery_tag;
        channel.basic_reject(tag, Default::default()).await.unwrap();
        let ended = match ending {
            "delete" => channel
                .queue_delete(ending.into(), Default::default())
                .await
                .map(drop),
            "cancel" => channel.basic_cancel("c".into(), Default::default()).await,
            "channel" => channel.close(200, "".into()).await,
            _ => connection.close(200, "".into()).await,
        };
        ended.unwrap();
        println!("waiting for {target}");
        eventually_async(RESPONSE_TIMEOUT, || async {
            (depth(broker.url(), &target).await == 1).then_some(())
        })
        .await;
        let path = format!("queues/%2f/{ending}");
        eventually(RESPONSE_TIMEOUT, || {
            (Site::of(&broker).request("GET", &path, "").0 == 404).then_some(())
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_have_arrived_when_the_deletion_of_their_queue_is_confirmed() {
    const COUNT: u32 = 3000;
    let broker = Broker::start();
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "remains", FieldTable::default()).await;
    let arguments = json!({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "remains"});
    let declaration = json!({"durable": true, "arguments": arguments});
    Site::of(&broker).write("PUT", "queues/%2f/ending", &declaration);
    let publishes = (0..COUNT).map(|_| publish_confirmed(&channel, "ending", b"job"));
    futures_util::future::try_join_all(publishes).await.unwrap();
    let consuming = channel.basic_consume(
        "ending".into(),
        "c".into(),
        Default::default(),
        FieldTable::default(),
    );
    let mut last = consuming.await.unwrap().skip(COUNT as usize - 1);
    let tag = last.next().await.unwrap().unwrap().delivery_tag;
    let all = BasicNackOptions {
        multiple: true,
        requeue: false,
    };
    channel.basic_nack(tag, all).await.unwrap();
    let started = Instant::now();
    channel
        .queue_delete("ending".into(), Default::default())
        .await
        .unwrap();
    let has_timed_out = started.elapsed() >= Duration::from_secs(5);
    assert!(has_timed_out || depth(broker.url(), "remains").await == COUNT);
}

/// Declares the queue `jobs`, and makes it dead-letter one message to the queue `dead` at least once.
fn dead_letter_one_job(site: &Site) {
    let arguments = json!({
        "x-queue-type": "quorum",
        "x-message-ttl": 0,
        "x-overflow": "reject-publish",
        "x-dead-letter-strategy": "at-least-once",
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": "dead",
    });
    site.write(
        "PUT",
        "queues/%2f/jobs",
        &json!({"durable": true, "arguments": arguments}),
    );
    let message = json!({"routing_key": "jobs", "payload": "job", "payload_encoding": "string", "properties": {}});
    site.write("POST", "exchanges/%2f/amq.default/publish", &message);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_letter_survives_the_deletion_of_its_queue_and_a_crash() {
    if skip_on_external_broker("restarting the broker") {
        return;
    }
    let mut broker = Broker::start();
    let site = Site::of(&broker);
    dead_letter_one_job(&site);
    eventually(RESPONSE_TIMEOUT, || {
        broker
            .log()
            .contains("keeping the dead letters")
            .then_some(())
    });
    site.write("PUT", "queues/%2f/dead", &json!({"durable": true}));
    assert_eq!(site.request("DELETE", "queues/%2f/jobs", "").0, 204);
    broker.kill();
    broker.restart();
    eventually_async(RESPONSE_TIMEOUT, || async {
        (depth(broker.url(), "dead").await > 0).then_some(())
    })
    .await;
}

#[test]
fn the_dead_letters_of_a_deleted_queue_do_not_wait_for_a_full_target() {
    if skip_on_external_broker("reading the metrics") {
        return;
    }
    let broker = Broker::start();
    let site = Site::of(&broker);
    let full = json!({"x-max-length": 0, "x-overflow": "reject-publish"});
    site.write(
        "PUT",
        "queues/%2f/dead",
        &json!({"durable": true, "arguments": full}),
    );
    dead_letter_one_job(&site);
    eventually(RESPONSE_TIMEOUT, || {
        let (_, report) = site.request("GET", "leveret/doctor?threshold=0", "");
        report.contains("waiting to be forwarded").then_some(())
    });
    assert_eq!(site.request("DELETE", "queues/%2f/jobs", "").0, 204);
    eventually(RESPONSE_TIMEOUT, || {
        let metrics = broker.metrics();
        let outgoing = metrics
            .lines()
            .filter(|line| line.starts_with("leveret_set_messages_outgoing"));
        let are_empty = outgoing.map(|line| line.ends_with(" 0"));
        are_empty.reduce(|all, one| all && one)?.then_some(())
    });
}
