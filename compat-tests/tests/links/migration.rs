//! `leveret migrate` against a real RabbitMQ. The submodules use a second Leveret as the source.

mod definitions;
mod delayed;
mod delivery_limits;
mod endings;
mod messages;

use std::collections::BTreeSet;
use std::process::Command;

use compat_tests::{Broker, Settings, binary, eventually, skip_on_external_broker};
use lapin::types::AMQPValue;
use serde_json::{Value, json};

use crate::common::connect;
use crate::common::rabbitmq::RabbitMq;
use crate::common::site::{Client, LINK_TIMEOUT, Site, bodies, numbered};

fn migrate(broker: &Broker, arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new("timeout");
    command.arg("300").arg(binary());
    command
        .arg("--data-dir")
        .arg(broker.data_dir().join("data"));
    command
        .arg("--config")
        .arg(broker.data_dir().join("test.conf"));
    let output = command.arg("migrate").args(arguments).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() {
        Ok(text)
    } else {
        Err(text)
    }
}

/// Two brokers, between which messages move.
struct Pair {
    source: Broker,
    broker: Broker,
    old: Site,
    new: Site,
}

impl Pair {
    /// Returns `None` if the test has to be skipped.
    fn start(source_settings: Settings<'_>) -> Option<Self> {
        if skip_on_external_broker("starting two brokers") {
            return None;
        }
        let source = Broker::start_with(source_settings);
        let broker = Broker::start_with(&[("cluster_name", "new")]);
        Some(Self {
            old: Site::of(&source),
            new: Site::of(&broker),
            source,
            broker,
        })
    }

    fn migrate(&self, quiet_period: u64) {
        let request = json!({"from": self.old.management_url(), "quiet_period": quiet_period});
        let (_, check) = self
            .new
            .request("POST", "leveret/migration", &request.to_string());
        assert!(check.contains(r#""errors":[]"#), "{check}");
    }

    fn wait_for_phase(&self, phase: &str) {
        eventually(LINK_TIMEOUT, || {
            (get(&self.new, "leveret/migration")["phase"] == phase).then_some(())
        });
    }

    /// Waits until the state of the migration's only queue contains `text`.
    fn wait_for_state(&self, text: &str) {
        eventually(LINK_TIMEOUT, || {
            let status = get(&self.new, "leveret/migration");
            status["queues"][0]["state"]
                .as_str()?
                .contains(text)
                .then_some(())
        });
    }
}

fn get(site: &Site, path: &str) -> Value {
    serde_json::from_str(&site.request("GET", path, "").1).unwrap_or_default()
}

fn declare(site: &Site, queue: &str, arguments: &Value) {
    site.write(
        "PUT",
        &format!("queues/%2f/{queue}"),
        &json!({"durable": true, "arguments": arguments}),
    );
}

fn set_policy(site: &Site, name: &str, pattern: &str, priority: u8, definition: &Value) {
    let policy = json!({"pattern": pattern, "priority": priority, "definition": definition});
    site.write("PUT", &format!("policies/%2f/{name}"), &policy);
}

fn publish_with(site: &Site, queue: &str, body: &str, properties: &Value) {
    let message = json!({"routing_key": queue, "payload": body, "payload_encoding": "string", "properties": properties});
    site.write("POST", "exchanges/%2f/amq.default/publish", &message);
}

fn publish(site: &Site, queue: &str, bodies: &[String]) {
    for body in bodies {
        publish_with(site, queue, body, &json!({}));
    }
}

/// Removes `count` messages from a queue, one at a time, and returns their bodies.
fn take(site: &Site, queue: &str, count: usize) -> Vec<String> {
    let request =
        json!({"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto"}).to_string();
    let next = || {
        let (_, text) = site.request("POST", &format!("queues/%2f/{queue}/get"), &request);
        let messages: Value = serde_json::from_str(&text).ok()?;
        messages[0]["payload"].as_str().map(str::to_owned)
    };
    (0..count).map(|_| eventually(LINK_TIMEOUT, next)).collect()
}

fn wait_for_depth(site: &Site, queue: &str, depth: u64) {
    eventually(LINK_TIMEOUT, || {
        (get(site, &format!("queues/%2f/{queue}"))["messages"] == depth).then_some(())
    });
}

/// Checks that every message of `sent` arrives as it was published. A crash may duplicate messages.
async fn assert_arrive(client: &Client, sent: &[String], was_returned: bool) {
    let mut missing: BTreeSet<&[u8]> = sent.iter().map(String::as_bytes).collect();
    let received = client.receive_until(|received| {
        if let Some(last) = received.last() {
            missing.remove(&*last.data);
        }
        missing.is_empty()
    });
    for message in received.await {
        // RabbitMQ can put a message into one queue only through an exchange of its own, so an abort names the exchange in a header.
        let headers = message.properties.headers().as_ref();
        let exchange = match headers.and_then(|headers| headers.inner().get("x-original-exchange"))
        {
            Some(AMQPValue::LongString(exchange)) if was_returned => exchange.to_string(),
            _ => message.exchange.to_string(),
        };
        assert_eq!(
            (&*exchange, message.routing_key.as_str()),
            ("orders", "order.new")
        );
        assert_eq!(*message.properties.delivery_mode(), Some(2));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_can_be_checked_aborted_and_resumed_after_a_crash() {
    if skip_on_external_broker("starting two brokers") {
        return;
    }
    let Some(rabbitmq) = RabbitMq::start() else {
        return;
    };
    let (old, url) = (&rabbitmq.site, rabbitmq.site.management_url());
    old.declare("orders", "billing");
    old.write(
        "PUT",
        "users/ann",
        &json!({"password": "secret", "tags": ""}),
    );
    old.write(
        "PUT",
        "permissions/%2f/ann",
        &json!({"configure": ".*", "write": ".*", "read": ".*"}),
    );
    let sent = numbered("order", 3000);
    let at_old = old.open("billing").await;
    at_old.publish("orders", "order.new", &sent[..500]).await;

    let broker = Broker::start();
    let new = Site::of(&broker);
    let refused = migrate(&broker, &["--from", &url.replace(":guest@", ":s3cret@")]).unwrap_err();
    assert!(!refused.contains("s3cret"), "{refused}");
    let check = migrate(&broker, &["--from", &url, "--dry-run"]).unwrap();
    assert!(check.contains("Nothing was changed"), "{check}");
    assert!(new.list("queues").is_empty());

    migrate(&broker, &["--from", &url, "--detach"]).unwrap();
    let at_new = new.open("billing").await;
    at_new.wait_for_ready(500).await;
    at_new
        .publish("orders", "order.new", &sent[500..1000])
        .await;
    at_new.close().await;
    migrate(&broker, &["--abort"]).unwrap();
    assert_eq!(new.open("billing").await.ready().await, 0);
    assert_arrive(&at_old, &sent[..1000], true).await;

    at_old.publish("orders", "order.new", &sent[1000..]).await;
    assert!(!broker.log().contains("guest:guest") && !broker.log().contains("s3cret"));
    let mut broker = Broker::start();
    let new = Site::of(&broker);
    let start = ["--from", &url, "--quiet-period", "1"];
    migrate(&broker, &[&start[..], &["--detach"]].concat()).unwrap();
    new.open("billing").await.wait_for_ready(1).await;
    broker.restart();
    at_old.close().await;
    let report = migrate(&broker, &start).unwrap();
    assert!(report.contains("billing"), "{report}");
    assert_eq!(old.open("billing").await.ready().await, 0);
    assert_arrive(&new.open("billing").await, &sent[1000..], false).await;
    connect(&new.uri().replace("guest:guest", "ann:secret")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn length_limits_delay_queues_and_streams_survive_a_migration() {
    if skip_on_external_broker("starting two brokers") {
        return;
    }
    let Some(rabbitmq) = RabbitMq::start() else {
        return;
    };
    let (old, url) = (&rabbitmq.site, rabbitmq.site.management_url());
    let sent = numbered("order", 15);
    let at_old = old.open("due").await;
    let delay = json!({"x-message-ttl": 8000, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "due"});
    let queues = [
        ("limited", json!({"x-max-length": 10})),
        ("delay", delay),
        ("log", json!({"x-queue-type": "stream"})),
    ];
    for (queue, arguments) in queues {
        old.write(
            "PUT",
            &format!("queues/%2f/{queue}"),
            &json!({"durable": true, "arguments": arguments}),
        );
        at_old.publish("", queue, &sent[..10]).await;
    }

    let broker = Broker::start();
    let new = Site::of(&broker);
    let start = [
        "--from",
        &url,
        "--streams",
        "--quiet-period",
        "1",
        "--detach",
    ];
    let check = migrate(&broker, &start).unwrap();
    for queue in ["'limited'", "'delay'", "'log'"] {
        assert!(check.contains(queue), "no warning about {queue}: {check}");
    }
    let depth = |queue: &str| {
        let mut queues = new.list("queues").into_iter();
        queues.find(|row| row["name"] == queue)?["messages"].as_u64()
    };
    // The bridge must not push the oldest messages out of a full queue.
    eventually(LINK_TIMEOUT, || (depth("limited")? == 10).then_some(()));
    at_old.publish("", "limited", &sent[10..]).await;
    let mut limited = Vec::new();
    eventually(LINK_TIMEOUT, || {
        let get = json!({"count": 100, "ackmode": "ack_requeue_false", "encoding": "auto"});
        let (_, text) = new.request("POST", "queues/%2f/limited/get", &get.to_string());
        let messages: Vec<Value> = serde_json::from_str(&text).unwrap();
        limited.extend(
            messages
                .iter()
                .map(|message| message["payload"].as_str().unwrap().to_owned()),
        );
        (limited.last() == Some(&sent[14])).then_some(())
    });
    assert_eq!(limited, sent);

    assert_eq!(bodies(&new.open("due").await.receive(10).await), sent[..10]);
    eventually(LINK_TIMEOUT, || (depth("log")? == 10).then_some(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_binding_that_asks_only_for_a_header_routes_as_before() {
    if skip_on_external_broker("starting two brokers") {
        return;
    }
    let Some(rabbitmq) = RabbitMq::start() else {
        return;
    };
    let (old, url) = (&rabbitmq.site, rabbitmq.site.management_url());
    declare(old, "audit", &json!({}));
    let mut exists = lapin::types::FieldTable::default();
    exists.insert("tenant".into(), AMQPValue::Void);
    let connection = connect(&old.uri()).await;
    let channel = connection.create_channel().await.unwrap();
    let bound = channel.queue_bind(
        "audit".into(),
        "amq.headers".into(),
        "".into(),
        Default::default(),
        exists,
    );
    bound.await.unwrap();

    let broker = Broker::start();
    let (new, output) = (
        Site::of(&broker),
        migrate(&broker, &["--from", &url, "--detach"]).unwrap(),
    );
    assert!(
        output.contains("binding from 'amq.headers' to 'audit'"),
        "{output}"
    );
    eventually(LINK_TIMEOUT, || {
        new.list("bindings/%2f/e/amq.headers/q/audit").pop()
    });
    let message = json!({"routing_key": "", "payload": "", "payload_encoding": "string", "properties": {"headers": {"tenant": "ada"}}});
    new.write("POST", "exchanges/%2f/amq.headers/publish", &message);
    wait_for_depth(&new, "audit", 1);
}
