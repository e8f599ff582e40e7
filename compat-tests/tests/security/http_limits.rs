//! Admission, time limits and connection limits of the HTTP listeners.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::thread;

use compat_tests::cluster::{ClusterSpec, HTTP_PORT, MANAGEMENT_PORT, TestCluster};
use compat_tests::{Broker, eventually, skip_on_external_broker};
use serde_json::{Value, json};

use crate::common::cmq::{AccessKey, cmq_params};
use crate::common::raw::RawClient;
use crate::common::{RESPONSE_TIMEOUT, sqs, web};

const PUBLISH: &str = "/api/exchanges/%2F/amq.default/publish";
/// Turns a request of [`sqs::raw_response`] into one for SNS: it sorts before the SQS version, and the first one counts.
const SNS_VERSION: (&str, &str) = ("Version", "2010-03-31");
const TOPIC: (&str, &str) = ("TopicArn", "arn:aws:sns:us-east-1:000000000000:t");

/// The addresses of a node's management API and of its listener for SQS, SNS and CMQ.
struct Listeners {
    management: String,
    queues: String,
}

fn address(url: &str) -> String {
    url.split('/').nth(2).expect("an authority").to_owned()
}

fn connect(address: &str) -> TcpStream {
    let socket = TcpStream::connect(address).expect("connected");
    socket
        .set_read_timeout(Some(RESPONSE_TIMEOUT))
        .expect("a timeout");
    socket
}

fn message(payload: &str, properties: &Value) -> Value {
    json!({"routing_key": "q", "payload": payload, "payload_encoding": "string", "properties": properties})
}

/// Reads until the broker closes the socket, and returns what it sent.
fn read_until_closed(mut socket: TcpStream) -> String {
    let mut response = Vec::new();
    if let Err(error) = socket.read_to_end(&mut response) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "still open");
    }
    String::from_utf8_lossy(&response).into_owned()
}

impl Listeners {
    fn of(broker: &Broker) -> Self {
        Self {
            management: address(&broker.management_url()),
            queues: address(&broker.http_url()),
        }
    }

    fn api(&self, method: &str, path: &str, body: &Value) -> (u16, String) {
        let (socket, body) = (connect(&self.management), body.to_string());
        web::send(socket, method, path, Some("guest:guest"), &body)
    }

    /// Sends a request that may be repeated, until it succeeds.
    fn set_up(&self, method: &str, path: &str, body: &Value) {
        eventually(RESPONSE_TIMEOUT, || {
            (self.api(method, path, body).0 < 300).then_some(())
        });
    }

    /// Creates the queue `q`, the topic `t` and an access key.
    fn prepare(&self) -> AccessKey {
        let key = AccessKey::create(&self.management);
        self.set_up("PUT", "/api/queues/%2F/q", &json!({"durable": true}));
        let topic = [SNS_VERSION, ("Name", "t")];
        eventually(RESPONSE_TIMEOUT, || {
            sqs::try_call(&key, &self.queues, "CreateTopic", &topic)
        });
        key
    }

    /// Calls an SQS action on the queue `q`, and returns the whole response.
    fn sqs(&self, key: &AccessKey, action: &str, parameters: &[(&str, &str)]) -> String {
        let url = format!("http://{}/000000000000/q", self.queues);
        let parameters = [&[("QueueUrl", url.as_str())], parameters].concat();
        sqs::raw_response(key, &self.queues, action, &parameters)
    }

    fn sns_publish(&self, key: &AccessKey, text: &str) -> String {
        let parameters = [SNS_VERSION, TOPIC, ("Message", text)];
        sqs::raw_response(key, &self.queues, "Publish", &parameters)
    }

    fn cmq_send(&self, key: &AccessKey, text: &str) -> Value {
        let parameters = cmq_params([("queueName", "q"), ("msgBody", text)]);
        let response = key.request(&self.queues, "SendMessage", &parameters);
        response.expect("a response")
    }

    /// Removes all messages from `q` and returns their number.
    fn drain(&self) -> usize {
        let get = json!({"count": 100, "ackmode": "ack_requeue_false", "encoding": "auto", "truncate": 1});
        let (status, body) = self.api("POST", "/api/queues/%2F/q/get", &get);
        assert_eq!(status, 200, "{body}");
        let messages: Vec<Value> = serde_json::from_str(&body).expect("a list");
        messages.len()
    }
}

#[test]
fn every_publisher_passes_the_same_admission() {
    if skip_on_external_broker("admission over HTTP") {
        return;
    }
    let broker = Broker::start_with(&[("max_message_size", "1000")]);
    let node = Listeners::of(&broker);
    let key = node.prepare();
    let publish = |payload: &str, properties: Value| {
        node.api("POST", PUBLISH, &message(payload, &properties))
    };
    let refused = |(status, body): (u16, String), expected: u16, reason: &str| {
        assert!(
            status == expected && body.contains(reason),
            "{status} {body}"
        );
    };

    let large = "x".repeat(1001);
    let too_large = "message size 1001 is larger than configured max size 1000";
    refused(publish(&large, json!({})), 400, too_large);
    let response = node.sns_publish(&key, &large);
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains(too_large),
        "{response}"
    );
    assert!(
        node.sqs(&key, "SendMessage", &[("MessageBody", &large)])
            .starts_with("HTTP/1.1 400")
    );
    assert_eq!(node.cmq_send(&key, &large)["code"], 4400);
    refused(
        publish("x", json!({"expiration": "315360000001"})),
        400,
        "value_too_large",
    );
    refused(
        publish("x", json!({"user_id": "bob"})),
        400,
        "user_id property set to 'bob'",
    );
    assert_eq!(node.drain(), 0);

    let user = json!({"password": "guest", "tags": "administrator,impersonator"});
    node.set_up("PUT", "/api/users/guest", &user);
    assert_eq!(
        publish("x", json!({"user_id": "bob", "expiration": "315360000000"})).0,
        200
    );
    assert_eq!(node.drain(), 1);

    let command = |args: &[&str]| {
        let mut command = Command::new(compat_tests::binary());
        command
            .arg("--data-dir")
            .arg(broker.data_dir().join("data"))
            .args(args);
        command.output().expect("the command runs")
    };
    assert!(
        command(&["ctl", "set_disk_free_limit", "1000000GB"])
            .status
            .success()
    );
    eventually(RESPONSE_TIMEOUT, || {
        (node.api("GET", "/api/health/checks/alarms", &Value::Null).0 == 503).then_some(())
    });
    refused(publish("x", json!({})), 503, "low on disk");
    let output = command(&["publish", "q", "x"]);
    assert!(!output.status.success());
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("low on disk"),
        "{output:?}"
    );
    let batch = [
        ("SendMessageBatchRequestEntry.1.Id", "a"),
        ("SendMessageBatchRequestEntry.1.MessageBody", "x"),
    ];
    for response in [
        node.sqs(&key, "SendMessage", &[("MessageBody", "x")]),
        node.sqs(&key, "SendMessageBatch", &batch),
        node.sns_publish(&key, "x"),
    ] {
        assert!(
            response.starts_with("HTTP/1.1 503") && response.contains("low on disk"),
            "{response}"
        );
    }
    assert_eq!(node.cmq_send(&key, "x")["code"], 4420);
    assert_eq!(node.drain(), 0);
}

#[test]
fn slow_and_idle_clients_are_closed_but_long_polls_are_not() {
    if skip_on_external_broker("time limits of HTTP connections") {
        return;
    }
    let mut broker = Broker::start();
    let node = Listeners::of(&broker);
    // The set-up runs with the default limits, which a busy host does not reach.
    let key = node.prepare();
    broker.stop();
    broker.reconfigure(&[
        ("leveret.http.read_timeout", "3s"),
        ("leveret.http.idle_timeout", "1s"),
    ]);
    broker.restart();

    let metrics = address(&broker.metrics_url());
    let half_head = "POST / HTTP/1.1\r\nHost: x\r\nX-A: ";
    let half_body = "POST /api/login HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\n{";
    let complete = "GET /nothing HTTP/1.1\r\nHost: x\r\n\r\n";
    let mut clients = Vec::new();
    for address in [&node.management, &node.queues, &metrics] {
        for sent in ["", half_head, half_body, complete] {
            let mut socket = connect(address);
            socket.write_all(sent.as_bytes()).expect("sent");
            let status = match sent {
                _ if sent == half_body && *address != metrics => "HTTP/1.1 408",
                _ if sent == complete => "HTTP/1.1 4",
                _ => "",
            };
            clients.push((address, socket, status));
        }
    }
    thread::scope(|scope| {
        let path = "/api/leveret/log?wait=4&text=no-line-has-this";
        let log_poll = scope.spawn(|| node.api("GET", path, &Value::Null));
        let response = node.sqs(&key, "ReceiveMessage", &[("WaitTimeSeconds", "4")]);
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert_eq!(log_poll.join().expect("a response").0, 200);
    });
    for (address, socket, status) in clients {
        let response = read_until_closed(socket);
        assert!(response.starts_with(status), "{address}: {response}");
    }
}

#[test]
fn idle_sockets_cannot_take_the_descriptors_that_the_log_needs() {
    if skip_on_external_broker("the reserve of file descriptors") {
        return;
    }
    let mut broker = Broker::start_with(&[
        ("leveret.segment_size", "1MiB"),
        ("leveret.http.read_timeout", "10m"),
    ]);
    let mut prlimit = Command::new("prlimit");
    prlimit.args(["--nofile=256:256", "--pid", &broker.pid().to_string()]);
    assert!(prlimit.status().expect("prlimit runs").success());
    let node = Listeners::of(&broker);
    node.set_up("PUT", "/api/queues/%2F/q", &json!({"durable": true}));
    let mut publisher = RawClient::connect(broker.amqp_port(), false);

    let mut idle: Vec<TcpStream> = (0..300).map(|_| connect(&node.queues)).collect();
    assert_eq!(read_until_closed(idle.pop().expect("a socket")), "");
    for number in 1..=40 {
        publisher.publish("q", &vec![0; 100_000]);
        publisher.wait_confirmed(number);
    }
    assert_eq!(broker.exit_status(), None);

    let refused = "leveret_connections_refused_total{listener=\"queues\"} ";
    let metrics = broker.metrics();
    let count = metrics.lines().find_map(|line| line.strip_prefix(refused));
    let count: usize = count.expect("the metric").parse().expect("a number");
    assert!(count >= 300 - 256 * 3 / 4, "{count}");
    let lines = eventually(RESPONSE_TIMEOUT, || {
        let lines = broker
            .log()
            .matches("refusing new client connections")
            .count();
        (lines > 0).then_some(lines)
    });
    assert!(lines < count / 10, "{lines} log lines");

    drop(idle);
    eventually(RESPONSE_TIMEOUT, || {
        let mut socket = connect(&node.queues);
        socket.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
        (!read_until_closed(socket).is_empty()).then_some(())
    });
}

#[test]
fn without_a_quorum_every_request_fails_with_the_cause() {
    if skip_on_external_broker("requests without a quorum") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        settings: vec![("leveret.http.request_timeout", "3s".to_owned())],
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster.wait_balanced();
    let host = cluster.net().host(0);
    let node = Listeners {
        management: format!("{host}:{MANAGEMENT_PORT}"),
        queues: format!("{host}:{HTTP_PORT}"),
    };
    let key = node.prepare();
    node.set_up("POST", PUBLISH, &message("x", &json!({})));
    let receipt = eventually(RESPONSE_TIMEOUT, || {
        let response = node.sqs(&key, "ReceiveMessage", &[("VisibilityTimeout", "5")]);
        sqs::text_of(&response, "ReceiptHandle").map(str::to_owned)
    });
    // The wait of a long poll comes on top of the time limit.
    eventually(RESPONSE_TIMEOUT, || {
        let created = sqs::try_call(&key, &node.queues, "CreateQueue", &[("QueueName", "empty")])?;
        let poll = [
            ("QueueUrl", sqs::text_of(&created, "QueueUrl")?),
            ("WaitTimeSeconds", "4"),
        ];
        sqs::try_call(&key, &node.queues, "ReceiveMessage", &poll)
    });

    cluster.kill(1);
    cluster.kill(2);
    let api = |method: &str, path: &str, body: Value| {
        let (status, body) = node.api(method, path, &body);
        format!("HTTP/1.1 {status} {body}")
    };
    let names_the_cause =
        |response: &str| response.contains("no quorum") && response.contains(cluster.name(2));
    eventually(RESPONSE_TIMEOUT, || {
        names_the_cause(&api("PUT", "/api/vhosts/new", json!({}))).then_some(())
    });

    let get = json!({"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"});
    let receipt = ("ReceiptHandle", receipt.as_str());
    let topic = [SNS_VERSION, ("Name", "new")];
    let requests: [&(dyn Fn() -> String + Sync); 10] = [
        &|| api("GET", "/api/leveret/queues/%2F/q/messages", Value::Null),
        &|| api("POST", "/api/queues/%2F/q/get", get.clone()),
        &|| api("PUT", "/api/queues/%2F/new", json!({"durable": true})),
        &|| api("POST", PUBLISH, message("x", &json!({}))),
        &|| node.sqs(&key, "SendMessage", &[("MessageBody", "x")]),
        &|| node.sqs(&key, "ReceiveMessage", &[("WaitTimeSeconds", "1")]),
        &|| node.sqs(&key, "DeleteMessage", &[receipt]),
        &|| {
            node.sqs(
                &key,
                "ChangeMessageVisibility",
                &[receipt, ("VisibilityTimeout", "5")],
            )
        },
        &|| sqs::raw_response(&key, &node.queues, "CreateQueue", &[("QueueName", "other")]),
        &|| sqs::raw_response(&key, &node.queues, "CreateTopic", &topic),
    ];
    thread::scope(|scope| {
        let running = requests.map(|request| scope.spawn(request));
        let cmq = scope.spawn(|| node.cmq_send(&key, "x"));
        let error = cluster
            .run_tool(0, "rabbitmqctl add_vhost other")
            .expect_err("no quorum");
        assert!(names_the_cause(&error), "{error}");
        for (number, request) in running.into_iter().enumerate() {
            let response = request.join().expect("a response");
            assert!(
                response.starts_with("HTTP/1.1 503") && names_the_cause(&response),
                "request {number}: {response}"
            );
        }
        let cmq = cmq.join().expect("a response");
        assert!(
            cmq["code"] == 6000 && names_the_cause(&cmq.to_string()),
            "{cmq}"
        );
    });
}

#[test]
fn publishers_to_a_set_without_a_quorum_are_bounded() {
    if skip_on_external_broker("requests without a quorum") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        nodes: 5,
        settings: vec![
            ("leveret.http.request_timeout", "3s".to_owned()),
            ("leveret.cluster.failover_after", "0".to_owned()),
        ],
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster.wait_balanced();
    let node = Listeners {
        management: cluster.management_address(0),
        queues: cluster.http_address(0),
    };
    node.prepare();
    // Broker set 3 is on the last three nodes.
    eventually(RESPONSE_TIMEOUT * 2, || {
        cluster.run_cluster_command(0, &["move", "q", "3"]).ok()
    });
    cluster.kill(3);
    cluster.kill(4);

    // One of these fills the outbox, and another is refused without being appended.
    let large = message(&"x".repeat(2_200_000), &json!({}));
    eventually(RESPONSE_TIMEOUT, || {
        thread::scope(|scope| {
            let publishers = [(); 6].map(|()| scope.spawn(|| node.api("POST", PUBLISH, &large)));
            let responses = publishers.map(|publisher| publisher.join().expect("a response"));
            assert!(
                responses.iter().all(|(status, _)| *status == 503),
                "{responses:?}"
            );
            format!("{responses:?}")
                .contains("too many unconfirmed messages")
                .then_some(())
        })
    });
}
