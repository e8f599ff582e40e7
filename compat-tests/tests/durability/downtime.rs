//! A crash, a suspension, a restart or a restore deletes nothing that clients still use.

use std::time::Duration;

use compat_tests::{Broker, eventually_async, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::ExchangeKind;
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};

use crate::common::load::depth;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};
use crate::durability::backup::{download, restore_and_start};

/// Long enough that the queue cannot expire between two steps of a test on a busy host.
const EXPIRES: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queues_and_exchanges_survive_a_long_outage_and_the_restore_of_an_old_backup() {
    if skip_on_external_broker("restarting the broker") {
        return;
    }
    let (mut broker, suspended) = (Broker::start(), Broker::start());
    let connection = connect(broker.url()).await;
    let mut expires = FieldTable::default();
    let expires_ms = AMQPValue::LongLongInt(EXPIRES.as_millis() as i64);
    expires.insert("x-expires".into(), expires_ms);
    let channel = channel_with_queue(&connection, "bound", FieldTable::default()).await;
    let (exchange, none) = ("events", FieldTable::default);
    let declared = channel.exchange_declare(
        exchange.into(),
        ExchangeKind::Fanout,
        Default::default(),
        none(),
    );
    declared.await.unwrap();
    let bound = channel.queue_bind(
        "bound".into(),
        exchange.into(),
        "".into(),
        Default::default(),
        none(),
    );
    bound.await.unwrap();

    let auto_delete = QueueDeclareOptions {
        auto_delete: true,
        ..QueueDeclareOptions::durable()
    };
    let declared = channel.queue_declare("auto-delete".into(), auto_delete, none());
    declared.await.unwrap();
    assert!(
        publish_confirmed(&channel, "auto-delete", b"job")
            .await
            .unwrap()
    );
    let consuming =
        channel.basic_consume("auto-delete".into(), "".into(), Default::default(), none());
    let mut consumer = consuming.await.unwrap();
    consumer.next().await.unwrap().unwrap();

    for connection in [&connect(suspended.url()).await, &connection] {
        let expiring = channel_with_queue(connection, "expiring", expires.clone()).await;
        assert!(
            publish_confirmed(&expiring, "expiring", b"job")
                .await
                .unwrap()
        );
    }
    suspended.signal("STOP");
    let backup = download(&broker.data_dir().join("data"), 0, || {});
    broker.kill();
    // The outage itself is the subject of this test.
    tokio::time::sleep(EXPIRES).await;
    suspended.signal("CONT");
    assert_eq!(depth(suspended.url(), "expiring").await, 1);

    let starts: [Box<dyn FnOnce() -> Broker>; 2] = [
        Box::new(move || {
            broker.restart();
            broker
        }),
        Box::new(move || restore_and_start(&backup)),
    ];
    for start in starts {
        let broker = start();
        assert_eq!(depth(broker.url(), "expiring").await, 1);
        eventually_async(RESPONSE_TIMEOUT, || async {
            (depth(broker.url(), "auto-delete").await == 1).then_some(())
        })
        .await;
        let connection = connect(broker.url()).await;
        let channel = channel_with_queue(&connection, "bound", none()).await;
        let published = channel.basic_publish(
            exchange.into(),
            "".into(),
            Default::default(),
            b"event",
            persistent(),
        );
        published.await.unwrap().await.unwrap();
        assert_eq!(depth(broker.url(), "bound").await, 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_durable_auto_delete_queue_survives_a_clean_restart() {
    if skip_on_external_broker("restarting the broker") {
        return;
    }
    let mut broker = Broker::start();
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "other", FieldTable::default()).await;
    let options = QueueDeclareOptions {
        auto_delete: true,
        ..QueueDeclareOptions::durable()
    };
    let declared = channel.queue_declare("jobs".into(), options, FieldTable::default());
    declared.await.unwrap();
    assert!(publish_confirmed(&channel, "jobs", b"job").await.unwrap());
    let consuming = channel.basic_consume(
        "jobs".into(),
        "".into(),
        Default::default(),
        FieldTable::default(),
    );
    let mut consumer = consuming.await.unwrap();
    consumer.next().await.unwrap().unwrap();
    broker.stop();
    broker.restart();
    eventually_async(RESPONSE_TIMEOUT, || async {
        (depth(broker.url(), "jobs").await == 1).then_some(())
    })
    .await;
}
