//! A client is not sent a message again unless it can know about that, and a commit does not hide a refused message.

use std::collections::BTreeSet;

use compat_tests::{Broker, eventually, skip_on_external_broker};
use futures_util::StreamExt;
use futures_util::future::join_all;
use lapin::options::{BasicConsumeOptions, BasicGetOptions};
use lapin::types::{AMQPValue, FieldTable};

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};

const QUEUE: &str = "jobs";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_taken_without_acknowledgement_do_not_come_again_after_a_crash() {
    if skip_on_external_broker("restarting the broker") {
        return;
    }
    let mut broker = Broker::start();
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, QUEUE, FieldTable::default()).await;
    let publishes = (0..400_u32).map(async |number| {
        let confirmed = publish_confirmed(&channel, QUEUE, &number.to_be_bytes()).await;
        assert!(confirmed.unwrap());
    });
    join_all(publishes).await;

    let mut seen = BTreeSet::new();
    for _ in 0..3 {
        let connection = connect(broker.url()).await;
        let channel = connection.create_channel().await.unwrap();
        for _ in 0..100 {
            let got = channel.basic_get(QUEUE.into(), BasicGetOptions { no_ack: true });
            assert!(seen.insert(got.await.unwrap().unwrap().delivery.data));
        }
        broker.kill();
        broker.restart();
    }

    let connection = connect(broker.url()).await;
    let channel = connection.create_channel().await.unwrap();
    let no_ack = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let consuming = channel.basic_consume(QUEUE.into(), "".into(), no_ack, FieldTable::default());
    let mut consumer = consuming.await.unwrap();
    for _ in 0..100 {
        assert!(seen.insert(consumer.next().await.unwrap().unwrap().data));
    }
    broker.kill();
    broker.restart();
    let connection = connect(broker.url()).await;
    let channel = connection.create_channel().await.unwrap();
    let again = channel.basic_get(QUEUE.into(), BasicGetOptions::default());
    assert!(again.await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ending_a_consumer_without_acknowledgements_loses_nothing() {
    let broker = Broker::start();
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, QUEUE, FieldTable::default()).await;
    let no_ack = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let consume = async || {
        let consuming =
            channel.basic_consume(QUEUE.into(), "c".into(), no_ack, FieldTable::default());
        consuming.await.unwrap()
    };
    let publishes = (0..200).map(async |_| {
        assert!(publish_confirmed(&channel, QUEUE, b"m").await.unwrap());
    });
    join_all(publishes).await;

    let consumer = consume().await;
    let cancelled = channel.basic_cancel("c".into(), Default::default());
    cancelled.await.unwrap();
    let received = consumer.count().await;
    let left = channel.queue_purge(QUEUE.into(), Default::default());
    assert_eq!(received + left.await.unwrap() as usize, 200);

    let mut consumer = consume().await;
    assert!(publish_confirmed(&channel, QUEUE, b"last").await.unwrap());
    let deleted = channel.queue_delete(QUEUE.into(), Default::default());
    assert_eq!(deleted.await.unwrap(), 0);
    assert_eq!(consumer.next().await.unwrap().unwrap().data, b"last");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_timeout_cancels_the_consumer_unless_it_is_configured_to_be_silent() {
    if skip_on_external_broker("configuring the broker") {
        return;
    }
    for silent in [false, true] {
        let broker = Broker::start_with(&[
            ("consumer_timeout", "1000"),
            ("leveret.silent_consumer_timeout", &silent.to_string()),
        ]);
        let connection = connect(broker.url()).await;
        let mut quorum = FieldTable::default();
        quorum.insert(
            "x-queue-type".into(),
            AMQPValue::LongString("quorum".into()),
        );
        let channel = channel_with_queue(&connection, QUEUE, quorum).await;
        assert!(publish_confirmed(&channel, QUEUE, b"task").await.unwrap());
        let consuming = channel.basic_consume(
            QUEUE.into(),
            "".into(),
            Default::default(),
            FieldTable::default(),
        );
        let mut consumer = consuming.await.unwrap();
        let mut deliveries = Vec::new();
        while deliveries.len() < 2 {
            let next = tokio::time::timeout(RESPONSE_TIMEOUT, consumer.next()).await;
            let Some(delivery) = next.unwrap() else { break };
            deliveries.push(delivery.unwrap());
        }
        if silent {
            assert!(deliveries[1].redelivered);
        } else {
            assert!(deliveries.len() < 2);
            let warning = "a consumer did not acknowledge a delivery in time";
            eventually(RESPONSE_TIMEOUT, || {
                broker.log().contains(warning).then_some(())
            });
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_commit_succeeds_while_a_full_queue_refuses_its_message() {
    if skip_on_external_broker("refusals in transactions") {
        return;
    }
    let broker = Broker::start();
    let mut full = FieldTable::default();
    full.insert("x-max-length".into(), AMQPValue::LongInt(1));
    let overflow = AMQPValue::LongString("reject-publish".into());
    full.insert("x-overflow".into(), overflow);
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, QUEUE, full).await;
    assert!(publish_confirmed(&channel, QUEUE, b"first").await.unwrap());
    let publishers = (0..4).map(async |_| {
        let connection = connect(broker.url()).await;
        for _ in 0..100 {
            let channel = connection.create_channel().await.unwrap();
            channel.tx_select().await.unwrap();
            let published = channel.basic_publish(
                "".into(),
                QUEUE.into(),
                Default::default(),
                b"late",
                persistent(),
            );
            published.await.unwrap();
            assert!(channel.tx_commit().await.is_err());
        }
    });
    join_all(publishers).await;
}
