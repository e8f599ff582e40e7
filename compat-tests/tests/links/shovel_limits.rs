//! A message that a shovel's destination can never store causes no copies of it, or of other messages.

use compat_tests::{Broker, eventually, skip_on_external_broker};
use serde_json::{Value, json};

use crate::common::site::{LINK_TIMEOUT, Site, bodies};

fn limit_size(site: &Site, queue: &str) {
    let settings = json!({"settings": {"max-message-size": 65_536}});
    site.write(
        "PUT",
        &format!("leveret/queues/%2f/{queue}/settings"),
        &settings,
    );
}

/// Publishes `bodies` to a new queue, and starts a shovel from it.
async fn shovel(site: &Site, bodies: &[String], mut definition: Value) {
    site.open("source")
        .await
        .publish("", "source", bodies)
        .await;
    definition["src-uri"] = json!("amqp://");
    definition["src-queue"] = json!("source");
    site.write(
        "PUT",
        "parameters/shovel/%2f/move",
        &json!({"value": definition}),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_is_too_large_for_one_bound_queue_reaches_the_others_once() {
    if skip_on_external_broker("a queue's own size limit") {
        return;
    }
    for is_local in [true, false] {
        let broker = Broker::start();
        let site = Site::of(&broker);
        site.declare("orders", "unlimited");
        site.declare("orders", "limited");
        limit_size(&site, "limited");
        let uri = if is_local {
            "amqp://".to_owned()
        } else {
            site.uri()
        };
        let definition = json!({"dest-uri": uri, "dest-exchange": "orders", "dest-exchange-key": "order.new", "src-prefetch-count": 1});
        let sent = ["x".repeat(100_000), "last".to_owned()];
        shovel(&site, &sent, definition).await;
        assert!(bodies(&site.open("unlimited").await.receive(2).await) == sent);
        assert_eq!(
            bodies(&site.open("limited").await.receive(1).await),
            ["last"]
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_is_too_large_for_every_bound_queue_stays_in_the_source() {
    if skip_on_external_broker("a queue's own size limit") {
        return;
    }
    let broker = Broker::start();
    let site = Site::of(&broker);
    site.declare("orders", "limited");
    limit_size(&site, "limited");
    let definition =
        json!({"dest-uri": "amqp://", "dest-exchange": "orders", "dest-exchange-key": "order.new"});
    let sent = ["x".repeat(100_000), "last".to_owned()];
    shovel(&site, &sent, definition).await;
    assert_eq!(
        bodies(&site.open("limited").await.receive(1).await),
        ["last"]
    );
    site.write("DELETE", "parameters/shovel/%2f/move", &json!({}));
    assert!(bodies(&site.open("source").await.receive(1).await) == sent[..1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_messages_before_one_that_closes_the_channel_leave_the_source() {
    if skip_on_external_broker("a queue's own size limit") {
        return;
    }
    let broker = Broker::start();
    let site = Site::of(&broker);
    site.open("limited").await;
    limit_size(&site, "limited");
    let sent = ["first".to_owned(), "second".to_owned(), "x".repeat(100_000)];
    let definition = json!({"dest-uri": "amqp://", "dest-queue": "limited", "reconnect-delay": 1});
    shovel(&site, &sent, definition).await;
    eventually(LINK_TIMEOUT, || {
        let queues = site.list("queues");
        let source = queues.iter().find(|queue| queue["name"] == "source")?;
        let has_failed = site.list("shovels").first()?["state"] == "terminated";
        (has_failed && source["messages"] == 1).then_some(())
    });
}
