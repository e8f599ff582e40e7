//! The properties and headers that `message_interceptors.*` adds to messages, as clients see them. The overwrite rules are tested in
//! `src/broker/client/interceptors.rs`.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, web};
use compat_tests::{Broker, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::message::Delivery;
use lapin::options::{BasicConsumeOptions, BasicGetOptions, BasicPublishOptions, QueueBindOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel};

const NODE: &str = "rabbit@localhost";

fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    i64::try_from(since.as_millis()).unwrap()
}

async fn publish(channel: &Channel, exchange: &str, key: &str, properties: BasicProperties) {
    channel
        .basic_publish(
            exchange.into(),
            key.into(),
            BasicPublishOptions::default(),
            b"x",
            properties,
        )
        .await
        .expect("sent")
        .await
        .expect("confirmed");
}

async fn get_message(channel: &Channel, queue: &str) -> Delivery {
    let options = BasicGetOptions { no_ack: true };
    let get_message = channel.basic_get(queue.into(), options).await;
    get_message
        .expect("basic.get succeeds")
        .expect("one")
        .delivery
}

fn header(delivery: &Delivery, name: &str) -> Option<AMQPValue> {
    let headers = delivery.properties.headers().clone()?;
    headers.inner().get(name).cloned()
}

/// Returns a timestamp header in milliseconds, and asserts that it is within the last minute.
fn recent_timestamp(delivery: &Delivery, name: &str) -> i64 {
    match header(delivery, name) {
        Some(AMQPValue::LongLongInt(ms)) if (now_ms() - 60_000..=now_ms()).contains(&ms) => ms,
        other => panic!("{name}: {other:?}"),
    }
}

#[tokio::test]
async fn interceptors_add_arrival_time_routing_node_and_sent_time() {
    if skip_on_external_broker("stamps") {
        return;
    }
    let broker = Broker::start_with_env(
        &[("RABBITMQ_NODENAME", NODE)],
        &[
            (
                "message_interceptors.incoming.set_header_timestamp.overwrite",
                "true",
            ),
            (
                "message_interceptors.incoming.set_header_routing_node.overwrite",
                "true",
            ),
            ("message_interceptors.outgoing.timestamp.enabled", "true"),
        ],
    );
    let channel =
        channel_with_queue(&connect(broker.url()).await, "q", FieldTable::default()).await;
    // The headers are added before routing.
    let mut by_node = FieldTable::default();
    let text = |text: &str| AMQPValue::LongString(text.into());
    by_node.insert("x-match".into(), text("all-with-x"));
    by_node.insert("x-routed-by".into(), text(NODE));
    channel
        .queue_bind(
            "q".into(),
            "amq.headers".into(),
            "".into(),
            QueueBindOptions::default(),
            by_node,
        )
        .await
        .expect("bound");
    publish(&channel, "amq.headers", "", persistent().with_timestamp(5)).await;
    let message = get_message(&channel, "q").await;
    let received_at = recent_timestamp(&message, "timestamp_in_ms");
    let seconds = u64::try_from(received_at / 1000).unwrap();
    assert_eq!(*message.properties.timestamp(), Some(seconds));
    assert_eq!(header(&message, "x-routed-by"), Some(text(NODE)));
    assert!(recent_timestamp(&message, "x-opt-rabbitmq-sent-time") >= received_at);

    publish(&channel, "", "q", persistent()).await;
    let options = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let consumer = channel.basic_consume("q".into(), "".into(), options, FieldTable::default());
    let mut consumer = consumer.await.expect("a consumer");
    let next = tokio::time::timeout(RESPONSE_TIMEOUT, consumer.next());
    let message = next
        .await
        .expect("in time")
        .expect("one")
        .expect("a delivery");
    let received_at = recent_timestamp(&message, "timestamp_in_ms");
    assert!(recent_timestamp(&message, "x-opt-rabbitmq-sent-time") >= received_at);
    assert_eq!(header(&message, "x-routed-by"), Some(text(NODE)));

    // Messages published through the management API are intercepted too.
    let port = broker.management_url();
    let port = port.rsplit(':').next().unwrap().parse().unwrap();
    let (status, response) = web::send(
        web::connect_tcp(port),
        "POST",
        "/api/exchanges/%2F/amq.default/publish",
        Some("guest:guest"),
        r#"{"properties":{},"routing_key":"q","payload":"x","payload_encoding":"string"}"#,
    );
    assert_eq!((status, response.as_str()), (200, r#"{"routed":true}"#));
    let next = tokio::time::timeout(RESPONSE_TIMEOUT, consumer.next());
    let message = next
        .await
        .expect("in time")
        .expect("one")
        .expect("a delivery");
    recent_timestamp(&message, "timestamp_in_ms");
    assert_eq!(header(&message, "x-routed-by"), Some(text(NODE)));
}

#[tokio::test]
async fn publisher_timestamp_is_kept_without_overwrite_also_in_a_transaction() {
    if skip_on_external_broker("stamps") {
        return;
    }
    let broker = Broker::start_with(&[(
        "message_interceptors.incoming.set_header_timestamp.overwrite",
        "false",
    )]);
    let connection = connect(broker.url()).await;
    let confirmed = channel_with_queue(&connection, "q", FieldTable::default()).await;
    let channel = connection.create_channel().await.expect("a channel");
    channel.tx_select().await.expect("selected");
    for properties in [persistent().with_timestamp(5), persistent()] {
        let options = BasicPublishOptions::default();
        let sent = channel.basic_publish("".into(), "q".into(), options, b"x", properties);
        sent.await.expect("sent");
    }
    channel.tx_commit().await.expect("committed");
    let first = get_message(&confirmed, "q").await;
    assert_eq!(*first.properties.timestamp(), Some(5));
    recent_timestamp(&first, "timestamp_in_ms");
    let second = get_message(&confirmed, "q").await;
    let received_at = recent_timestamp(&second, "timestamp_in_ms");
    let seconds = u64::try_from(received_at / 1000).unwrap();
    assert_eq!(*second.properties.timestamp(), Some(seconds));
    assert_eq!(header(&second, "x-routed-by"), None);
    assert_eq!(header(&second, "x-opt-rabbitmq-sent-time"), None);
}
