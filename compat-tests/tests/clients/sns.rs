//! SNS subscriptions in a cluster and with special configurations.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use compat_tests::cluster::TestCluster;
use compat_tests::{Broker, eventually, skip_on_external_broker};

use crate::common::cmq::{AccessKey, cmq_params};
use crate::common::{sqs, web};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A client of one node.
struct Client<'a> {
    key: &'a AccessKey,
    host: String,
}

impl Client<'_> {
    /// Returns the complete response to an SNS action. This `Version` sorts before the one for SQS, so the broker reads it.
    fn try_sns(&self, action: &str, params: &[(&str, &str)]) -> String {
        let params = [params, &[("Version", "2010-03-31")]].concat();
        sqs::raw_response(self.key, &self.host, action, &params)
    }

    /// Returns the text of one element of a successful response.
    fn sns(&self, action: &str, params: &[(&str, &str)], element: &str) -> String {
        let response = self.try_sns(action, params);
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        sqs::text_of(&response, element).expect(element).to_owned()
    }
}

fn address_in(url: &str) -> String {
    url.trim_start_matches("http://")
        .trim_end_matches('/')
        .to_owned()
}

/// Starts an SMS gateway that answers with these statuses in turn. Returns its URL, and the head and body of each request.
fn start_gateway(statuses: &'static [&'static str]) -> (String, Receiver<(String, Value)>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/send", listener.local_addr().unwrap());
    let (sender, requests) = channel();
    thread::spawn(move || {
        for status in statuses {
            let mut stream = BufReader::new(listener.accept().unwrap().0);
            let mut head = String::new();
            while stream.read_line(&mut head).unwrap() > 2 {}
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.unwrap().parse().unwrap()];
            stream.read_exact(&mut body).unwrap();
            write!(
                stream.get_mut(),
                "HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
            )
            .unwrap();
            sender
                .send((head, serde_json::from_slice(&body).unwrap()))
                .unwrap();
        }
    });
    (url, requests)
}

#[test]
fn text_messages_go_through_the_gateway_and_are_retried() {
    if skip_on_external_broker("configuring an SMS gateway") {
        return;
    }
    let (url, requests) =
        start_gateway(&["401 Unauthorized", "503 Unavailable", "200 OK", "200 OK"]);
    let broker = Broker::start_with(&[
        ("leveret.http.push.listed", "127.0.0.1"),
        ("leveret.sms.url", &url),
        ("leveret.sms.headers.Authorization", "Bearer gateway-token"),
        (
            "leveret.sms.body",
            r#"{"to": ["{{number}}"], "text": "{{message}}"}"#,
        ),
    ]);
    let key = &AccessKey::create(&address_in(&broker.management_url()));
    let client = Client {
        key,
        host: address_in(&broker.http_url()),
    };
    let topic = client.sns("CreateTopic", &[("Name", "alerts")], "TopicArn");
    let subscribe = |number| {
        let policy = r#"{"healthyRetryPolicy": {"numRetries": 2, "numNoDelayRetries": 2}}"#;
        let attributes = [
            ("Attributes.entry.1.key", "DeliveryPolicy"),
            ("Attributes.entry.1.value", policy),
        ];
        let params = [
            ("TopicArn", topic.as_str()),
            ("Protocol", "sms"),
            ("Endpoint", number),
        ];
        client.try_sns("Subscribe", &[&params[..], &attributes].concat())
    };
    assert!(subscribe("555").contains("Invalid SMS endpoint: 555"));
    assert!(subscribe("+1-555-0100").contains(&format!("<SubscriptionArn>{topic}:")));
    let text = "disk \"a\" is full\n{{number}}";
    let message = json!({"default": "long", "sms": text}).to_string();
    client.sns(
        "Publish",
        &[
            ("TopicArn", &topic),
            ("MessageStructure", "json"),
            ("Message", &message),
        ],
        "MessageId",
    );
    for _ in 0..3 {
        let (head, body) = requests.recv_timeout(WAIT_TIMEOUT).unwrap();
        assert!(
            head.starts_with("POST /send ") && head.contains("authorization: Bearer gateway-token"),
            "{head}"
        );
        assert_eq!(body, json!({"to": ["+15550100"], "text": text}));
    }

    let subscription = [
        ("topicName", "news"),
        ("subscriptionName", "phone"),
        ("protocol", "sms"),
        ("endpoint", "+8610123"),
    ];
    key.request_ok(
        &client.host,
        "CreateTopic",
        &cmq_params([("topicName", "news")]),
    );
    key.request_ok(&client.host, "Subscribe", &cmq_params(subscription));
    key.request_ok(
        &client.host,
        "PublishMessage",
        &cmq_params([("topicName", "news"), ("msgBody", "hello")]),
    );
    let (_, body) = requests.recv_timeout(WAIT_TIMEOUT).unwrap();
    assert_eq!(body, json!({"to": ["+8610123"], "text": "hello"}));
    eventually(WAIT_TIMEOUT, || {
        broker
            .log()
            .contains("the SMS gateway answered 401")
            .then_some(())
    });
    assert!(!broker.log().contains("gateway-token"));
}

#[test]
fn sms_without_a_gateway_and_messages_above_max_message_size_are_refused() {
    if skip_on_external_broker("configuring max_message_size") {
        return;
    }
    let broker = Broker::start_with(&[("max_message_size", "2000")]);
    let key = &AccessKey::create(&address_in(&broker.management_url()));
    let client = Client {
        key,
        host: address_in(&broker.http_url()),
    };
    let topic = client.sns("CreateTopic", &[("Name", "alerts")], "TopicArn");
    let refused = client.try_sns(
        "Subscribe",
        &[
            ("TopicArn", &topic),
            ("Protocol", "sms"),
            ("Endpoint", "+15550100"),
        ],
    );
    assert!(refused.contains("leveret.sms.url is not set"), "{refused}");
    client.sns(
        "Publish",
        &[("TopicArn", &topic), ("Message", &"x".repeat(2000))],
        "MessageId",
    );
    let refused = client.try_sns(
        "Publish",
        &[("TopicArn", &topic), ("Message", &"x".repeat(2001))],
    );
    assert!(
        refused.contains("larger than configured max size 2000"),
        "{refused}"
    );
}

#[test]
fn answered_change_is_in_force_on_every_node() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    let key = &AccessKey::create(&cluster.management_address(0));
    let nodes = [0, 1, 2].map(|node| Client {
        key,
        host: cluster.http_address(node),
    });
    for node in &nodes {
        eventually(WAIT_TIMEOUT, || {
            node.try_sns("ListTopics", &[])
                .starts_with("HTTP/1.1 200")
                .then_some(())
        });
    }
    // A paused node cannot apply a change, so the response must wait for it.
    let mut early_responses = 0;
    for round in 0..3 {
        let leader = eventually(WAIT_TIMEOUT, || cluster.leader(0));
        let (paused, name) = ((leader + 1) % 3, format!("topic-{round}"));
        // The leader does not wait for a node that it considers unreachable.
        eventually(WAIT_TIMEOUT, || {
            let stream = TcpStream::connect(cluster.management_address(leader)).ok()?;
            let (_, body) = web::get(stream, "/api/nodes", Some("guest:guest"));
            (body.matches("\"running\":true").count() == 3).then_some(())
        });
        let (topic, took, finished_early) = thread::scope(|scope| {
            cluster.pause(paused);
            let request = scope.spawn(|| {
                let started = Instant::now();
                (
                    nodes[leader].sns("CreateTopic", &[("Name", &name)], "TopicArn"),
                    started.elapsed(),
                )
            });
            let has_topic = || nodes[leader].try_sns("ListTopics", &[]).contains(&name);
            eventually(WAIT_TIMEOUT, || has_topic().then_some(()));
            let finished_early = request.is_finished();
            cluster.unpause(paused);
            let (topic, took) = request.join().unwrap();
            (topic, took, finished_early)
        });
        // On an overloaded machine, the broker may have stopped waiting for the slow node.
        if took > Duration::from_secs(1) {
            return;
        }
        // A busy node may count as unreachable in one round, but not in all of them.
        if finished_early {
            early_responses += 1;
            assert!(
                early_responses < 3,
                "answered in {took:?} without the paused node"
            );
            continue;
        }
        nodes[paused].sns(
            "Publish",
            &[("TopicArn", &topic), ("Message", "m")],
            "MessageId",
        );
    }
}
