//! What the configuration file says about how many channels, queues and exchanges there may be, and about redeclarations.

use lapin::options::{ExchangeDeclareOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, ExchangeKind};
use serde_json::json;

use crate::node::stage::Stage;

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
async fn the_file_bounds_channels_queues_and_exchanges() {
    let stage = Stage::start(&[
        ("cluster_queue_limit", "2"),
        ("cluster_exchange_limit", "8"),
        ("channel_max_per_node", "3"),
    ])
    .await;
    let connection = stage.connect().await.expect("a connection");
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
    // Seven are in every vhost.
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
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_file_bounds_connections() {
    let stage = Stage::start(&[("connection_max", "1")]).await;
    let first = stage.connect().await.expect("a connection");
    let error = stage.connect().await.expect_err("a second").to_string();
    assert!(
        error.contains("connection refused: node connection limit (1) is reached"),
        "{error}"
    );
    drop(first);
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relaxed_broker_takes_a_classic_declaration_for_a_quorum_queue() {
    let key = "quorum_queue.property_equivalence.relaxed_checks_on_redeclaration";
    for relaxed in ["true", "false"] {
        let stage = Stage::start(&[(key, relaxed)]).await;
        let connection = stage.connect().await.expect("a connection");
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
        stage.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_that_the_api_sets_holds_for_an_open_connection_until_it_is_taken_away() {
    let stage = Stage::start(&[]).await;
    let connection = stage.connect().await.expect("a connection");
    let declared = async |queue| {
        let channel = connection.create_channel().await.expect("a channel");
        declare(&channel, queue, FieldTable::default()).await
    };
    declared("a").await.expect("declared");
    let (path, one) = ("/vhost-limits/%2f/max-queues", json!({"value": 1}));
    assert_eq!(stage.api("PUT", path, &one).await.0, 204);
    let error = declared("b").await.expect_err("a second");
    assert!(error.contains("(1) is reached"), "{error}");
    let (status, refusal) = stage
        .api("PUT", "/queues/%2f/b", &json!({"durable": true}))
        .await;
    assert_eq!(status, 400);
    assert!(
        refusal["reason"].to_string().contains("(1) is reached"),
        "{refusal}"
    );
    assert_eq!(stage.api("DELETE", path, &json!({})).await.0, 204);
    declared("b").await.expect("declared");
    stage.stop().await;
}
