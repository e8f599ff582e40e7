//! Operator commands refuse harmful input and report accurate statistics.

use std::process::Command;

use compat_tests::{Broker, binary, eventually, skip_on_external_broker};
use serde_json::{Value, json};

use crate::common::{RESPONSE_TIMEOUT, connect, web};

const HOUR_MS: u64 = 3_600_000;

/// A single node, driven through its management API and the command line.
struct Node(Broker);

impl Node {
    fn start(settings: &[(&str, &str)]) -> Option<Self> {
        (!skip_on_external_broker("its own command line"))
            .then(|| Self(Broker::start_with(settings)))
    }

    fn request(&self, method: &str, path: &str, body: &Value) -> (u16, Value) {
        let url = self.0.management_url();
        let port = url.rsplit(':').next().unwrap().parse().unwrap();
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let (status, body) = web::send(
            web::connect_tcp(port),
            method,
            &format!("/api/{path}"),
            Some("guest:guest"),
            &body,
        );
        (status, serde_json::from_str(&body).unwrap_or_default())
    }

    #[track_caller]
    fn api(&self, method: &str, path: &str, body: &Value) -> Value {
        let (status, response) = self.request(method, path, body);
        assert!(status < 300, "{method} {path}: {status} {response}");
        response
    }

    fn get(&self, path: &str) -> Value {
        self.api("GET", path, &Value::Null)
    }

    fn declare(&self, queue: &str, arguments: &Value) {
        self.api(
            "PUT",
            &format!("queues/%2F/{queue}"),
            &json!({"durable": true, "arguments": arguments}),
        );
    }

    fn publish(&self, queue: &str, properties: &Value) {
        let message = json!({"routing_key": queue, "payload": "x", "payload_encoding": "string", "properties": properties});
        self.api("POST", "exchanges/%2F/amq.default/publish", &message);
    }

    fn get_messages(&self, queue: &str, mode: &str) -> usize {
        let request = json!({"count": 10, "ackmode": mode, "encoding": "auto"});
        self.api("POST", &format!("queues/%2F/{queue}/get"), &request)
            .as_array()
            .unwrap()
            .len()
    }

    /// Waits until a queue has this many ready messages and no unacknowledged ones.
    fn wait_for_ready_count(&self, queue: &str, count: u64) {
        eventually(RESPONSE_TIMEOUT, || {
            let (_, row) = self.request("GET", &format!("queues/%2F/{queue}"), &Value::Null);
            (row["messages_ready"] == count && row["messages"] == count).then_some(())
        });
    }

    /// Waits until the only shovel satisfies a condition, and returns its status.
    fn shovel(&self, condition: impl Fn(&Value) -> bool) -> Value {
        eventually(RESPONSE_TIMEOUT, || {
            Some(self.get("shovels")[0].take()).filter(&condition)
        })
    }

    /// Connects, causes a channel error and disconnects.
    fn fail_a_channel(&self) {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let connection = connect(self.0.url()).await;
            let channel = connection.create_channel().await.unwrap();
            channel
                .queue_purge("missing".into(), Default::default())
                .await
                .unwrap_err();
        });
    }

    /// Runs `leveret`, and returns its standard output, or its standard error if it fails.
    fn run(&self, line: &str) -> Result<String, String> {
        let mut command = Command::new(binary());
        let output = command
            .arg("--data-dir")
            .arg(self.0.data_dir().join("data"))
            .args(line.split(' '))
            .output()
            .unwrap();
        if output.status.success() {
            return Ok(String::from_utf8(output.stdout).unwrap());
        }
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

#[test]
fn a_time_without_a_unit_is_refused_and_a_unix_timestamp_is_not() {
    let Some(node) = Node::start(&[]) else { return };
    node.declare("orders", &json!({"x-rewind": HOUR_MS}));
    node.publish("orders", &json!({}));
    assert_eq!(node.get_messages("orders", "ack_requeue_false"), 1);
    for line in [
        "rewind orders 60",
        "peek orders --since 60",
        "trace --queue orders --until 60",
    ] {
        let error = node.run(line).unwrap_err();
        assert!(error.contains("'60' has no unit"), "{line}: {error}");
    }
    let (status, _) = node.request(
        "POST",
        "leveret/queues/%2F/orders/rewind",
        &json!({"to": 60}),
    );
    assert_eq!(status, 400);
    node.wait_for_ready_count("orders", 0);

    // A shovel that reads from a timestamp in the future copies nothing: the number does not mean 126 years ago.
    node.declare("copies", &json!({}));
    let shovel = json!({"src-uri": "amqp://", "dest-uri": "amqp://", "src-queue": "orders", "dest-queue": "copies",
        "src-rewind-to": 4_000_000_000u64, "src-delete-after": "queue-length"});
    node.api(
        "PUT",
        "parameters/shovel/%2F/future",
        &json!({"value": shovel}),
    );
    let ended = eventually(RESPONSE_TIMEOUT, || {
        node.get("leveret/shovels/%2F")[0]["forwarded"].as_u64()
    });
    assert_eq!(ended, 0);

    let output = node.run("rewind orders 1700000000").unwrap();
    assert!(output.contains("visible again: 1 message,"), "{output}");
    node.wait_for_ready_count("orders", 1);
}

#[test]
fn a_redrive_to_a_missing_queue_is_refused_and_moves_nothing() {
    let Some(node) = Node::start(&[]) else { return };
    node.run("publish failed x").unwrap();
    let error = node.run("redrive failed --to ordrs").unwrap_err();
    assert!(error.contains("no queue 'ordrs' in vhost '/'"), "{error}");
    assert_eq!(node.get("parameters/shovel"), json!([]));
    assert_eq!(node.request("GET", "queues/%2F/ordrs", &Value::Null).0, 404);
}

#[test]
fn a_shovel_reports_a_source_that_it_declared_and_loses_nothing_to_a_deleted_destination() {
    let Some(node) = Node::start(&[]) else { return };
    node.declare("target", &json!({}));
    let shovel = json!({"src-uri": "amqp://", "dest-uri": "amqp://", "src-queue": "ordrs", "dest-queue": "target",
        "dest-predeclared": true, "reconnect-delay": 0});
    node.api(
        "PUT",
        "parameters/shovel/%2F/typo",
        &json!({"value": shovel}),
    );
    let status = node.shovel(|status| status["state"] == "running");
    assert_eq!(
        (
            &status["src_queue_declared"],
            &status["dest_queue_declared"]
        ),
        (&json!(true), &json!(false))
    );
    assert!(
        status["warning"]
            .as_str()
            .unwrap()
            .contains("'ordrs' did not exist"),
        "{status}"
    );

    node.publish("ordrs", &json!({}));
    assert!(node.shovel(|status| status["forwarded"] == 1)["warning"].is_null());

    node.api("DELETE", "queues/%2F/target", &Value::Null);
    node.publish("ordrs", &json!({}));
    let status = node.shovel(|status| status["state"] == "terminated");
    assert_eq!(status["reason"], "the destination queue no longer exists");
    eventually(RESPONSE_TIMEOUT, || {
        (node.get("queues/%2F/ordrs")["messages_ready"].as_u64() >= Some(1)).then_some(())
    });
}

#[test]
fn the_trace_shows_a_copied_message_as_read_and_not_as_acknowledged() {
    let Some(node) = Node::start(&[]) else { return };
    node.declare("orders", &json!({"x-rewind": HOUR_MS, "x-trace": true}));
    node.publish("orders", &json!({"message_id": "order-1"}));
    assert_eq!(node.get_messages("orders", "reject_requeue_false"), 1);
    node.wait_for_ready_count("orders", 0);
    node.run("rewind orders 4000000000").unwrap();
    node.run("rewind orders 1h --to replay").unwrap();
    eventually(RESPONSE_TIMEOUT, || {
        (node.get("parameters/shovel") == json!([])).then_some(())
    });
    node.wait_for_ready_count("replay", 1);
    // The purge is the last event, so every earlier one is in the trace when it appears.
    node.run("rewind orders 1h").unwrap();
    node.api("DELETE", "queues/%2F/orders/contents", &Value::Null);
    let events = eventually(RESPONSE_TIMEOUT, || {
        let trace = node.get("leveret/trace/%2F?message_id=order-1");
        let events = trace["items"]
            .as_array()?
            .iter()
            .filter(|event| event["queue"] == "orders");
        let events: Vec<Value> = events.map(|event| event["event"].clone()).collect();
        events.contains(&json!("purged")).then_some(events)
    });
    assert_eq!(
        events,
        ["delivered", "rejected", "read", "rewound", "purged"]
    );
}

#[test]
fn delayed_messages_are_counted_apart_from_ready_ones() {
    let Some(node) = Node::start(&[("prometheus.return_per_object_metrics", "true")]) else {
        return;
    };
    node.declare("reminders", &json!({}));
    node.publish("reminders", &json!({}));
    for _ in 0..2 {
        node.publish("reminders", &json!({"headers": {"x-delay": HOUR_MS}}));
    }
    let row = eventually(RESPONSE_TIMEOUT, || {
        Some(node.get("queues/%2F/reminders")).filter(|row| row["messages_delayed"] == 2)
    });
    assert_eq!(
        (&row["messages_ready"], &row["messages"]),
        (&json!(1), &json!(1))
    );
    assert_eq!(node.get("vhosts/%2F")["messages_ready"], 1);
    let listed = node
        .run("ctl list_queues -s name messages_ready messages_delayed")
        .unwrap();
    assert_eq!(listed, "reminders\t1\t2\n");
    let metrics = node.0.metrics();
    for (name, count) in [
        ("rabbitmq_queue_messages_ready", 1),
        ("leveret_queue_messages_delayed", 2),
    ] {
        let line = format!("{name}{{vhost=\"/\",queue=\"reminders\"}} {count}\n");
        assert!(metrics.contains(&line), "{line}");
    }
    let deleted = node.run("ctl delete_queue reminders").unwrap();
    assert!(
        deleted.contains("1 ready messages and 2 delayed ones"),
        "{deleted}"
    );
}

#[test]
fn log_categories_control_the_lines_about_logins_channels_and_queues() {
    let levels = [
        ("log.connection.level", "error"),
        ("log.queue.level", "debug"),
        ("log.channel.level", "info"),
    ];
    let Some(node) = Node::start(&levels) else {
        return;
    };
    node.fail_a_channel();
    node.declare("first-declared", &json!({}));
    let log = eventually(RESPONSE_TIMEOUT, || {
        Some(node.0.log()).filter(|log| log.contains("queue declared"))
    });
    assert!(
        log.contains("closing channel after an error") && log.contains("no queue 'missing'"),
        "{log}"
    );
    assert!(!log.contains("authenticated and granted access"), "{log}");

    let Some(quiet) = Node::start(&[("log.channel.level", "error")]) else {
        return;
    };
    quiet.declare("second-declared", &json!({}));
    quiet.fail_a_channel();
    let log = eventually(RESPONSE_TIMEOUT, || {
        Some(quiet.0.log()).filter(|log| log.contains("closing AMQP connection"))
    });
    assert!(log.contains("authenticated and granted access"), "{log}");
    assert!(
        !log.contains("closing channel") && !log.contains("queue declared"),
        "{log}"
    );
}

#[test]
fn a_route_that_names_a_node_refuses_an_unknown_name() {
    let Some(node) = Node::start(&[]) else { return };
    let name = node.get("nodes")[0]["name"].as_str().unwrap().to_owned();
    for (method, path) in [
        ("DELETE", "reset"),
        ("DELETE", "auth/attempts"),
        ("GET", "healthchecks/node"),
    ] {
        node.api(method, &format!("{path}/{name}"), &Value::Null);
        assert_eq!(
            node.request(method, &format!("{path}/rabbit@nowhere"), &Value::Null)
                .0,
            404,
            "{path}"
        );
    }
}
