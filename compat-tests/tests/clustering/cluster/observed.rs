//! The operator's view of objects that involve several nodes: subscriptions in the API, the doctor and the metrics, and spread queues.

use std::net::TcpStream;
use std::time::Duration;

use compat_tests::cluster::TestCluster;
use compat_tests::{eventually, skip_on_external_broker};
use lapin::options::BasicConsumeOptions;
use lapin::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};

use super::over_http::{SENDER, SharedTexts, start, start_endpoint};
use crate::common::cmq::{AccessKey, cmq_params};
use crate::common::{channel_with_queue, connect, publish_confirmed, web};

const TIMEOUT: Duration = Duration::from_secs(180);
const GUEST: &str = "guest:guest";
const HOOK: &str = "leveret/subscriptions/%2F/news/hook";

fn request(
    cluster: &TestCluster,
    node: usize,
    user: &str,
    (method, path): (&str, &str),
    body: &str,
) -> (u16, Value) {
    let stream = TcpStream::connect(cluster.management_address(node)).expect("connected");
    let (status, body) = web::send(stream, method, &format!("/api/{path}"), Some(user), body);
    (status, serde_json::from_str(&body).unwrap_or_default())
}

fn get(cluster: &TestCluster, node: usize, path: &str) -> Value {
    request(cluster, node, GUEST, ("GET", path), "").1
}

/// Waits until a node's response satisfies `condition`, and returns that response.
fn wait_for(
    cluster: &TestCluster,
    node: usize,
    path: &str,
    condition: impl Fn(&Value) -> bool,
) -> Value {
    eventually(TIMEOUT, || {
        Some(get(cluster, node, path)).filter(&condition)
    })
}

/// The sum of a node's series whose lines start with `prefix` and contain `label`.
fn metric(cluster: &TestCluster, node: usize, path: &str, (prefix, label): (&str, &str)) -> u64 {
    let stream = TcpStream::connect(cluster.metrics_address(node)).expect("connected");
    let (_, text) = web::get(stream, path, None);
    let lines = text.lines();
    let lines = lines.filter(|line| line.starts_with(prefix) && line.contains(label));
    let value = |line: &str| line.rsplit(' ').next()?.parse::<u64>().ok();
    lines.map(|line| value(line).expect("a whole number")).sum()
}

fn cluster_metric(cluster: &TestCluster, path: &str, series: (&str, &str)) -> u64 {
    (0..3).map(|node| metric(cluster, node, path, series)).sum()
}

fn publish(key: &AccessKey, host: &str, tag: &str) {
    let message = [
        ("topicName", "news"),
        ("msgBody", "text"),
        ("msgTag.1", tag),
    ];
    key.request_ok(host, "PublishMessage", &cmq_params(message));
}

/// Creates the topic `news` and its subscription `hook`, which accepts the tag `urgent`.
fn subscribe(key: &AccessKey, host: &str, protocol: &str, endpoint: &str) {
    key.request_ok(host, "CreateTopic", &cmq_params([("topicName", "news")]));
    let subscription = [
        ("topicName", "news"),
        ("subscriptionName", "hook"),
        ("protocol", protocol),
        ("endpoint", endpoint),
        ("filterTag.1", "urgent"),
    ];
    key.request_ok(host, "Subscribe", &cmq_params(subscription));
}

#[test]
fn every_node_reports_a_failing_subscription_and_its_retries_are_not_consumer_timeouts() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let (cluster, hosts, key) = start();
    let host = &hosts[SENDER];
    let port = start_endpoint(&SharedTexts::default(), "500 Internal Server Error");
    subscribe(
        &key,
        host,
        "http",
        &format!("http://ann:hunter2@127.0.0.1:{port}/in?key=hunter2"),
    );
    publish(&key, host, "other");
    publish(&key, host, "urgent");
    for node in 0..3 {
        let row = wait_for(&cluster, node, HOOK, |row| {
            let stats = &row["delivery_stats"];
            stats["retries"].as_u64() >= Some(2)
                && stats["filtered"].as_u64() >= Some(1)
                && row["messages"] == 1
        });
        assert_eq!(row["state"], "failing");
        assert_eq!(
            row["endpoint"],
            format!("http://****@127.0.0.1:{port}/in?****")
        );
        assert_eq!(row["filter_tags"], json!(["urgent"]));
        let reason = row["delivery_stats"]["last_error"]["reason"].to_string();
        assert!(reason.contains("500"), "{row}");
        assert!(!row.to_string().contains("hunter2"), "{row}");
        let queue = get(&cluster, node, "queues/%2F/subscription:news%2Fhook");
        assert_eq!(
            queue["subscription"],
            json!({"topic": "news", "name": "hook"})
        );
        let is_reported = |report: &Value| {
            let mut findings = report["findings"].as_array().into_iter().flatten();
            findings.any(|one| {
                one["kind"] == "subscription"
                    && one["subject"] == "subscription 'hook' of topic 'news' in vhost '/'"
            })
        };
        let report = wait_for(&cluster, node, "leveret/doctor?threshold=1", is_reported);
        assert!(!report.to_string().contains("hunter2"), "{report}");
        assert!(!is_reported(&get(
            &cluster,
            node,
            "leveret/doctor?threshold=3600"
        )));
    }
    let total = |series| cluster_metric(&cluster, "/metrics", series);
    let failing = (
        "leveret_subscription_failing_seconds{",
        "subscription=\"hook\"",
    );
    let timeouts = ("leveret_set_consumer_timeouts_total{", "");
    eventually(TIMEOUT, || (total(failing) > 0).then_some(()));
    assert!(total(("leveret_set_leases_expired_total{", "")) > 0);
    assert_eq!(total(timeouts), 0);

    // A consumer's expired lease counts on each of the three replicas, also after its queue is deleted.
    let slow = ("queueName", "slow");
    key.request_ok(
        host,
        "CreateQueue",
        &cmq_params([slow, ("visibilityTimeout", "1")]),
    );
    key.request_ok(
        host,
        "SendMessage",
        &cmq_params([slow, ("msgBody", "text")]),
    );
    key.request_ok(
        host,
        "ReceiveMessage",
        &cmq_params([slow, ("pollingWaitSeconds", "30")]),
    );
    eventually(TIMEOUT, || (total(timeouts) == 3).then_some(()));
    key.request_ok(host, "DeleteQueue", &cmq_params([slow]));
    assert_eq!(total(timeouts), 3);

    let names = [("topicName", "news"), ("subscriptionName", "hook")];
    key.request_ok(host, "Unsubscribe", &cmq_params(names));
    eventually(TIMEOUT, || (total(failing) == 0).then_some(()));
    assert_eq!(request(&cluster, SENDER, GUEST, ("GET", HOOK), "").0, 404);
}

#[test]
fn subscriptions_count_dropped_messages_and_are_visible_only_with_vhost_access() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let (cluster, hosts, key) = start();
    let (host, inbox) = (&hosts[SENDER], cmq_params([("queueName", "inbox")]));
    key.request_ok(host, "CreateQueue", &inbox);
    subscribe(&key, host, "queue", "inbox");
    publish(&key, host, "urgent");
    let delivered = |row: &Value| {
        row["delivery_stats"]["delivered"].as_u64() >= Some(1) && row["messages"] == 0
    };
    assert_eq!(wait_for(&cluster, 0, HOOK, delivered)["state"], "active");
    key.request_ok(host, "DeleteQueue", &inbox);
    for node in 0..3 {
        wait_for(&cluster, node, "queues/%2F/inbox", |queue| {
            queue["error"].is_string()
        });
    }
    publish(&key, host, "urgent");
    wait_for(&cluster, 2, HOOK, |row| {
        row["delivery_stats"]["dropped"].as_u64() >= Some(1)
    });

    let as_guest = |method, path, body| request(&cluster, SENDER, GUEST, (method, path), body).0;
    let as_ann = |path| request(&cluster, SENDER, "ann:secret", ("GET", path), "");
    assert_eq!(
        as_guest(
            "PUT",
            "users/ann",
            r#"{"password": "secret", "tags": "monitoring"}"#
        ),
        201
    );
    let lists = ["leveret/topics", "leveret/subscriptions"];
    let in_vhost = [
        "leveret/topics/%2F",
        "leveret/topics/%2F/news",
        "leveret/subscriptions/%2F/news",
        HOOK,
    ];
    assert_eq!(lists.map(as_ann), [(200, json!([])), (200, json!([]))]);
    assert_eq!(in_vhost.map(|path| as_ann(path).0), [401; 4]);
    assert_eq!(
        as_guest(
            "PUT",
            "permissions/%2F/ann",
            r#"{"configure": "", "write": "", "read": ""}"#
        ),
        201
    );
    assert_eq!(in_vhost.map(|path| as_ann(path).0), [200; 4]);
    assert_eq!(as_ann("leveret/topics").1[0]["subscriptions"], 1);
    assert_eq!(
        as_ann("leveret/subscriptions?page=1&name=news/h").1["items"][0]["name"],
        "hook"
    );
    for missing in [
        "leveret/topics/%2F/new",
        "leveret/subscriptions/%2F/new",
        "leveret/subscriptions/%2F/news/hoo",
    ] {
        assert_eq!(as_ann(missing).0, 404, "{missing}");
    }
    assert_eq!(as_guest("DELETE", HOOK, ""), 405);
}

#[test]
fn metrics_count_a_spread_queue_and_its_consumer_once() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    cluster.wait_balanced();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let _client = runtime.block_on(async {
        let connection = connect(&cluster.url(0)).await;
        let mut arguments = FieldTable::default();
        arguments.insert("x-parts".into(), AMQPValue::LongInt(3));
        let channel = channel_with_queue(&connection, "wide", arguments).await;
        let options = BasicConsumeOptions::default();
        let consumer =
            channel.basic_consume("wide".into(), "one".into(), options, FieldTable::default());
        let consumer = consumer.await.expect("a consumer");
        // A connection sends 64 messages to each partition in turn.
        for _ in 0..3 * 64 {
            assert!(
                publish_confirmed(&channel, "wide", b"text")
                    .await
                    .expect("a confirm")
            );
        }
        (connection, channel, consumer)
    });
    let per_object = "/metrics/per-object";
    let expected = [
        ("/metrics", ("leveret_set_queues{", ""), 3 * 3),
        ("/metrics", ("rabbitmq_queue_messages_unacked ", ""), 3 * 64),
        ("/metrics", ("rabbitmq_queues ", ""), 1),
        ("/metrics", ("rabbitmq_queue_consumers ", ""), 1),
        (per_object, ("rabbitmq_queue_messages{", "wide"), 3 * 64),
        (per_object, ("rabbitmq_queue_consumers{", "wide"), 1),
        (per_object, ("rabbitmq_queue_info{", "\"leader\""), 1),
    ];
    // On a busy host, a leader can change between two scrapes.
    eventually(TIMEOUT, || {
        let found = expected
            .map(|(path, series, _)| (path, series, cluster_metric(&cluster, path, series)));
        println!("{found:?}");
        (found == expected).then_some(())
    });
}
