//! Tests of the configured limits on connections, channels, queues and exchanges, and of relaxed redeclaration.

use lapin::options::{ExchangeDeclareOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, ExchangeKind};
use serde_json::json;

use crate::node::test_node::TestNode;

fn arguments(pairs: &[(&str, AMQPValue)]) -> FieldTable {
    let mut table = FieldTable::default();
    for (key, value) in pairs {
        table.insert((*key).into(), value.clone());
    }
    table
}

async fn declare(channel: &Channel, queue: &str, arguments: FieldTable) -> Result<(), String> {
    let declared = channel
        .queue_declare(queue.into(), QueueDeclareOptions::durable(), arguments)
        .await;
    declared.map(drop).map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn configured_limits_apply_to_channels_queues_and_exchanges() {
    let node = TestNode::start(&[
        ("cluster_queue_limit", "2"),
        ("cluster_exchange_limit", "8"),
        ("channel_max_per_node", "3"),
    ])
    .await;
    let connection = node.connect().await.expect("a connection");
    let channel = connection.create_channel().await.expect("a channel");
    for queue in ["a", "b", "b"] {
        declare(&channel, queue, FieldTable::default())
            .await
            .expect("declared");
    }
    let error = declare(&channel, "c", FieldTable::default())
        .await
        .expect_err("a third");
    assert!(
        error.contains("cannot declare queue 'c': queue limit in cluster (2) is reached"),
        "{error}"
    );
    let channel = connection.create_channel().await.expect("a channel");
    // Every vhost starts with seven predeclared exchanges.
    for exchange in ["x", "x", "y"] {
        let options = ExchangeDeclareOptions::default();
        let declared = channel
            .exchange_declare(
                exchange.into(),
                ExchangeKind::Fanout,
                options,
                FieldTable::default(),
            )
            .await;
        match (exchange, declared) {
            ("y", Err(error)) => assert!(
                error.to_string().contains(
                    "cannot declare exchange 'y' in vhost '/': exchange limit of 8 is reached"
                ),
                "{error}"
            ),
            (_, declared) => declared.expect("declared"),
        }
    }
    let mut open = Vec::new();
    for _ in 0..3 {
        open.push(connection.create_channel().await.expect("a channel"));
    }
    let error = connection
        .create_channel()
        .await
        .expect_err("a fourth")
        .to_string();
    assert!(
        error.contains("has reached the maximum allowed limit of (3)"),
        "{error}"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn configured_limit_applies_to_connections() {
    let node = TestNode::start(&[("connection_max", "1")]).await;
    let first = node.connect().await.expect("a connection");
    let error = node.connect().await.expect_err("a second").to_string();
    assert!(
        error.contains("connection refused: node connection limit (1) is reached"),
        "{error}"
    );
    drop(first);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn relaxed_checks_allow_redeclaring_a_quorum_queue_as_classic() {
    let key = "quorum_queue.property_equivalence.relaxed_checks_on_redeclaration";
    for relaxed in ["true", "false"] {
        let node = TestNode::start(&[(key, relaxed)]).await;
        let connection = node.connect().await.expect("a connection");
        let channel = connection.create_channel().await.expect("a channel");
        let ttl = ("x-message-ttl", AMQPValue::LongInt(1000));
        let quorum = ("x-queue-type", AMQPValue::LongString("quorum".into()));
        declare(&channel, "q", arguments(&[ttl.clone(), quorum]))
            .await
            .expect("declared");
        let again = declare(&channel, "q", arguments(&[ttl])).await;
        assert_eq!(again.is_ok(), relaxed == "true", "{again:?}");
        if relaxed == "true" {
            let other = declare(&channel, "q", FieldTable::default()).await;
            let error = other.expect_err("another time to live");
            assert!(
                error.contains("inequivalent arg 'x-message-ttl'"),
                "{error}"
            );
        }
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn vhost_limit_applies_to_open_connections_until_removed() {
    let node = TestNode::start(&[]).await;
    let connection = node.connect().await.expect("a connection");
    let declared = async |queue| {
        let channel = connection.create_channel().await.expect("a channel");
        declare(&channel, queue, FieldTable::default()).await
    };
    declared("a").await.expect("declared");
    let (path, one) = ("/vhost-limits/%2f/max-queues", json!({"value": 1}));
    assert_eq!(node.api("PUT", path, &one).await.0, 204);
    let error = declared("b").await.expect_err("a second");
    assert!(error.contains("(1) is reached"), "{error}");
    let (status, body) = node
        .api("PUT", "/queues/%2f/b", &json!({"durable": true}))
        .await;
    assert_eq!(status, 400);
    assert!(
        body["reason"].to_string().contains("(1) is reached"),
        "{body}"
    );
    assert_eq!(node.api("DELETE", path, &json!({})).await.0, 204);
    declared("b").await.expect("declared");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn import_omits_the_delivery_limits_that_a_declaration_must_not_have() {
    let node = TestNode::start(&[]).await;
    let cases = [
        (json!({"x-max-in-flight": 0}), json!({})),
        (
            json!({"x-max-in-flight": "many", "x-max-delivery-rate": 5}),
            json!({"x-max-delivery-rate": 5}),
        ),
        (
            json!({"x-max-delivery-rate": "fast", "x-delivery-burst": 5, "x-message-keys": 1}),
            json!({}),
        ),
        (
            json!({"x-max-in-flight": 5, "x-parts": 2}),
            json!({"x-parts": 2}),
        ),
        (
            json!({"x-max-in-flight": 5, "x-queue-type": "stream"}),
            json!({}),
        ),
    ];
    let import = async |name: &str, arguments| {
        let queue = json!({"vhost": "/", "name": name, "durable": true, "auto_delete": false, "arguments": arguments});
        let definitions = json!({"queues": [queue]});
        node.api("POST", "/definitions", &definitions).await
    };
    for (number, (arguments, expected)) in cases.into_iter().enumerate() {
        let path = format!("/queues/%2F/{number}");
        let declaration = json!({"durable": true, "arguments": arguments});
        assert_eq!(node.api("PUT", &path, &declaration).await.0, 400);
        let (status, response) = import(&number.to_string(), arguments).await;
        assert_eq!(status, 204, "{response}");
        let mut stored = node.api("GET", &path, &json!({})).await.1["arguments"].take();
        stored.as_object_mut().unwrap().remove("x-queue-type");
        assert_eq!(stored, expected);
    }
    assert_eq!(import("other", json!({"x-max-length": -1})).await.0, 400);
    node.stop().await;
}
