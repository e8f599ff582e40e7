//! SQS with special configurations: objects that are created at startup, a proxy, and the health check.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use compat_tests::cluster::{ClusterSpec, HTTP_PORT, Net, TestCluster};
use compat_tests::{Broker, TempDir, eventually, skip_on_external_broker};

use crate::common::cmq::AccessKey;
use crate::common::sqs::{self, text_of};
use crate::common::web;

const TIMEOUT: Duration = Duration::from_secs(90);
const KEY: (&str, &str) = ("leveret.http.access_keys.test.secret", "test");
const SNS: (&str, &str) = ("Version", "2010-03-31");

fn key(secret: &str) -> AccessKey {
    AccessKey {
        id: "test".to_owned(),
        secret: secret.to_owned(),
    }
}

fn host(broker: &Broker) -> String {
    broker.http_url().trim_start_matches("http://").to_owned()
}

fn attribute(key: &AccessKey, host: &str, queue: &str, name: &str) -> String {
    let parameters = [("QueueUrl", queue), ("AttributeName.1", name)];
    let response = sqs::raw_response(key, host, "GetQueueAttributes", &parameters);
    text_of(&response, "Value")
        .unwrap_or_else(|| panic!("{response}"))
        .replace("&quot;", "\"")
}

#[test]
fn configured_key_and_queues_exist_at_startup_and_follow_changes_of_the_file() {
    if skip_on_external_broker("configuring queues") {
        return;
    }
    let settings = |secret, attributes| {
        [
            ("leveret.http.access_keys.test.secret", secret),
            ("leveret.http.queues.jobs.name", "jobs.fifo"),
            ("leveret.http.queues.jobs.attributes", attributes),
            ("leveret.http.queues.jobs.dead_letter_queue", "failed.fifo"),
            ("leveret.http.queues.jobs.max_receive_count", "3"),
        ]
    };
    let environment = [("LEVERET_DEFAULT_QUEUES", "orders")];
    let mut broker = Broker::start_with_env(
        &environment,
        &settings("first-secret", "VisibilityTimeout=60"),
    );
    let (first, address) = (key("first-secret"), host(&broker));
    assert_eq!(
        attribute(&first, &address, "jobs.fifo", "VisibilityTimeout"),
        "60"
    );
    let policy = r#"{"deadLetterTargetArn":"arn:aws:sqs:us-east-1:000000000000:failed.fifo","maxReceiveCount":3}"#;
    assert_eq!(
        attribute(&first, &address, "jobs.fifo", "RedrivePolicy"),
        policy
    );
    let message = [("QueueUrl", "orders"), ("MessageBody", "kept")];
    sqs::try_call(&first, &address, "SendMessage", &message).unwrap();

    broker.reconfigure(&settings("second-secret", r#"{"VisibilityTimeout": 5}"#));
    broker.restart();
    let (second, address) = (key("second-secret"), host(&broker));
    assert!(sqs::try_call(&first, &address, "ListQueues", &[]).is_none());
    assert_eq!(
        attribute(&second, &address, "jobs.fifo", "VisibilityTimeout"),
        "5"
    );
    assert_eq!(
        attribute(&second, &address, "orders", "ApproximateNumberOfMessages"),
        "1"
    );
    assert!(!broker.log().contains("-secret"));
}

#[test]
fn invalid_declaration_stops_the_start_and_names_the_cause() {
    if skip_on_external_broker("configuring queues") {
        return;
    }
    for (setting, cause) in [
        (
            ("leveret.http.queues.a.attributes", "Delay=1"),
            "queue 'a': Unknown Attribute Delay",
        ),
        (("leveret.http.topics.t.name", "a b"), "topic 'a b'"),
        (
            ("leveret.http.access_keys.test.user", "nobody"),
            "access key 'test'",
        ),
        (
            ("leveret.http.access_keys.other.id", "x"),
            "access_keys.other.secret",
        ),
    ] {
        let Err(failure) = Broker::try_start_in_dir(TempDir::new().unwrap(), &[KEY, setting])
        else {
            panic!("started with {setting:?}");
        };
        assert!(failure.stderr.contains(cause), "{}", failure.stderr);
    }
}

#[test]
fn nodes_that_start_together_subscribe_once_and_report_a_lost_quorum_as_unhealthy() {
    if skip_on_external_broker("a cluster") {
        return;
    }
    let net = Net::loopback(3);
    let hosts: Vec<String> = (0..3)
        .map(|node| format!("{}:{HTTP_PORT}", net.host(node)))
        .collect();
    let settings = [
        KEY,
        ("leveret.http.topics.news.queues", "audit"),
        (
            "leveret.http.topics.news.subscription_attributes",
            "RawMessageDelivery=true",
        ),
    ];
    let settings = settings
        .map(|(name, value)| (name, value.to_owned()))
        .into();
    let mut cluster = TestCluster::on(
        net,
        &ClusterSpec {
            settings,
            ..ClusterSpec::default()
        },
    );
    cluster.start_all();
    let (key, topic) = (
        key("test"),
        ("TopicArn", "arn:aws:sns:us-east-1:000000000000:news"),
    );
    eventually(TIMEOUT, || {
        let list = sqs::try_call(&key, &hosts[0], "ListSubscriptionsByTopic", &[SNS, topic])?;
        (list.matches("<member>").count() == 1).then_some(())
    });
    eventually(TIMEOUT, || {
        sqs::try_call(
            &key,
            &hosts[1],
            "Publish",
            &[SNS, topic, ("Message", "hello")],
        )
    });
    let receive = [("QueueUrl", "audit"), ("WaitTimeSeconds", "1")];
    let body = eventually(TIMEOUT, || {
        text_of(
            &sqs::try_call(&key, &hosts[2], "ReceiveMessage", &receive)?,
            "Body",
        )
        .map(str::to_owned)
    });
    assert_eq!(body, "hello");

    let wait_for_status = |status| {
        eventually(TIMEOUT, || {
            (web::get(TcpStream::connect(&hosts[0]).unwrap(), "/health", None).0 == status)
                .then_some(())
        });
    };
    wait_for_status(200);
    cluster.kill(1);
    cluster.kill(2);
    wait_for_status(503);
}

#[test]
fn signature_for_the_public_url_is_accepted_when_a_proxy_replaces_the_host() {
    if skip_on_external_broker("configuring a public URL") {
        return;
    }
    let broker = Broker::start_with(&[
        KEY,
        ("leveret.http.public_url", "https://queues.example.com:443"),
    ]);
    let through_proxy = |signed_host: &str| {
        let request = sqs::request(
            &key("test"),
            signed_host,
            "CreateQueue",
            &[("QueueName", "orders")],
        );
        let request = request.replace(&format!("Host: {signed_host}"), "Host: upstream:9324");
        let mut stream = TcpStream::connect(host(&broker)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    };
    for accepted in [
        "queues.example.com",
        "queues.example.com:443",
        "upstream:9324",
    ] {
        let url = "https://queues.example.com:443/000000000000/orders";
        assert_eq!(text_of(&through_proxy(accepted), "QueueUrl"), Some(url));
    }
    assert_eq!(
        text_of(&through_proxy("other.example.com"), "Code"),
        Some("SignatureDoesNotMatch")
    );
}
