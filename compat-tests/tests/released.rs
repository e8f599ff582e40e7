//! The data and backups of every release open completely, and its nodes work beside this build's during an upgrade.
//!
//! `fixtures/released/NAME.tar.gz` is a data directory that the release of that commit wrote, taken after a kill -9. `NAME.json` has
//! its definitions, and `NAME.backup.gz` is that release's backup of the same data (from 0.2.0 on). The release's own binary writes
//! a new fixture:
//! `LEVERET_BIN=leveret COMPAT_WRITE_RELEASED=NAME cargo test --release -p compat-tests --test suites released::writes`.
//!
//! `COMPAT_RELEASED` names a directory with a subdirectory `NAME` for each release. That holds its binary, packed as `leveret*.zst`, and
//! the larger data that [`archive`] checks. Without the variable, the tests that need these files are skipped.
//!
//! | Filter | Tests |
//! | --- | --- |
//! | `released::data::` | The data and backups of every release |
//! | `released::data::v0_5_0::` | Those of one release |
//! | `released::upgrades::latest::` | The rolling upgrade from the latest release |
//! | `released::upgrades::earlier::` | The full stops with which the other releases upgrade |

mod archive;
mod conversion;
mod forwarding;
mod later_features;
mod upgrade;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use self::archive::{
    archived_backup_is_restored, archived_data_opens, tiered_backup_is_restored, tiered_data_opens,
};
use self::forwarding::{
    fixture_backup_forwards_its_dead_letters, fixture_forwards_its_dead_letters,
};
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, cmq, connect, persistent, sqs, web};
use crate::durability::backup::{download, restore_and_start};
use compat_tests::{Broker, Settings, free_port, skip_on_external_broker, workspace_dir};
use lapin::BasicProperties;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicNackOptions, BasicPublishOptions,
    BasicQosOptions, ConfirmSelectOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};

/// Defines the tests of each release from its version, its commit and the checks of its data. The latest release comes first.
macro_rules! releases {
    ($($version:ident = $commit:literal: $checks:tt;)*) => {
        const COMMITS: &[&str] = &[$($commit),*];

        mod data {
            $(releases!(@data $version $commit $checks);)*
        }

        mod upgrades {
            releases!(@upgrades $($version $commit)*);
        }
    };
    (@data $version:ident $commit:literal [$($check:ident),*]) => {
        mod $version {
            $(#[test]
            fn $check() {
                if !compat_tests::skip_on_external_broker("the data of a release") {
                    crate::released::$check($commit);
                }
            })*
        }
    };
    (@upgrades $latest:ident $commit:literal $($earlier:tt)*) => {
        releases!(@upgrade latest upgrade::upgrade_node_by_node_and_back_under_load, $latest $commit);
        releases!(@upgrade earlier conversion::convert_after_a_full_stop, $($earlier)*);
    };
    (@upgrade $group:ident $module:ident::$test:ident, $($version:ident $commit:literal)*) => {
        mod $group {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $version() {
                crate::released::$module::$test($commit).await;
            })*
        }
    };
}

releases! {
    v0_5_0 = "af665b62": [
        fixture_opens, fixture_backup_is_restored, fixture_forwards_its_dead_letters, fixture_backup_forwards_its_dead_letters,
        archived_data_opens, archived_backup_is_restored, tiered_data_opens, tiered_backup_is_restored
    ];
    v0_4_0 = "1d015a93": [
        fixture_opens, fixture_backup_is_restored, archived_data_opens, archived_backup_is_restored,
        tiered_data_opens, tiered_backup_is_restored
    ];
    v0_3_0 = "a8fbceeb": [fixture_opens, fixture_backup_is_restored, archived_data_opens, archived_backup_is_restored];
    v0_2_0 = "6e4279c": [fixture_opens, fixture_backup_is_restored, archived_data_opens, archived_backup_is_restored];
    v0_1_0 = "6b25ac8": [fixture_opens, archived_data_opens];
}

const MESSAGES: usize = 30;
/// The number of messages in each queue that are delivered once and requeued.
const RETURNED: usize = 5;
/// Queues by name, with their arguments; each gets [`MESSAGES`] through the exchange `stock`.
const QUEUES: [(&str, &str); 5] = [
    ("classic", r#"{"x-message-ttl": 100000000000}"#),
    (
        "quorum",
        r#"{"x-queue-type": "quorum", "x-delivery-limit": 7}"#,
    ),
    ("urgent first", r#"{"x-max-priority": 5}"#),
    ("many parts", r#"{"x-parts": 3}"#),
    ("stream", r#"{"x-queue-type": "stream"}"#),
];
/// The kinds of definitions that must be unchanged.
const DEFINITION_KINDS: [&str; 8] = [
    "users",
    "vhosts",
    "permissions",
    "topic_permissions",
    "parameters",
    "policies",
    "exchanges",
    "bindings",
];
/// Small files, so that the fixture compresses well.
const SMALL_SEGMENTS: Settings<'static> = &[("leveret.segment_size", "1MiB")];

fn api(broker: &Broker, method: &str, path: &str, body: &Value) -> String {
    let url = broker.management_url();
    let port = url.trim_end_matches('/').rsplit(':').next().unwrap();
    let stream = web::connect_tcp(port.parse().unwrap());
    let (status, response) =
        web::send(stream, method, path, Some("guest:guest"), &body.to_string());
    assert!(
        (200..300).contains(&status),
        "{method} {path}: {status} {response}"
    );
    response
}

fn definitions(broker: &Broker) -> Value {
    let text = api(broker, "GET", "/api/definitions", &json!(""));
    // The body may be chunked, so extract the JSON object.
    let (from, to) = (text.find('{').unwrap(), text.rfind('}').unwrap());
    serde_json::from_str(&text[from..=to]).unwrap()
}

fn priority(queue: &str, number: usize) -> u8 {
    match queue {
        "urgent first" => u8::try_from(number % 3).unwrap(),
        _ => 0,
    }
}

/// The bodies of a queue in delivery order.
fn expected_order(queue: &str) -> Vec<String> {
    let mut numbers: Vec<usize> = (0..MESSAGES).collect();
    numbers.sort_by_key(|number| std::cmp::Reverse(priority(queue, *number)));
    let body = |number| format!("{queue} {number}");
    numbers.into_iter().map(body).collect()
}

fn create_definitions(broker: &Broker) {
    let put = |path: &str, body: Value| drop(api(broker, "PUT", path, &body));
    put(
        "/api/users/ann",
        json!({"password": "ann's", "tags": "monitoring"}),
    );
    put(
        "/api/vhosts/shop",
        json!({"description": "a vhost", "tags": "a"}),
    );
    let permissions = json!({"configure": "^a", "write": ".*", "read": "^(a|b)"});
    put("/api/permissions/shop/ann", permissions);
    let topics = json!({"exchange": "amq.topic", "write": "^a", "read": ".*"});
    put("/api/topic-permissions/shop/ann", topics);
    let policy = json!({"pattern": "^classic$", "apply-to": "queues", "priority": 3,
        "definition": {"max-length": 1000, "dead-letter-exchange": "amq.fanout"}});
    put("/api/policies/%2F/limits", policy);
    let shovel = json!({"value": {"src-protocol": "amqp091", "src-uri": "amqp://", "src-queue": "idle",
        "dest-protocol": "amqp091", "dest-uri": "amqp://", "dest-queue": "idle too"}});
    put("/api/parameters/shovel/%2F/mover", shovel);
    put(
        "/api/exchanges/%2F/stock",
        json!({"type": "topic", "durable": true}),
    );
    put(
        "/api/exchanges/%2F/behind",
        json!({"type": "headers", "durable": true}),
    );
    let between = json!({"routing_key": "", "arguments": {"x-match": "all", "a": 1}});
    api(
        broker,
        "POST",
        "/api/bindings/%2F/e/stock/e/behind",
        &between,
    );
    for (queue, arguments) in QUEUES {
        let arguments: Value = serde_json::from_str(arguments).unwrap();
        let path = queue.replace(' ', "%20");
        let declared = json!({"durable": true, "arguments": arguments});
        put(&format!("/api/queues/%2F/{path}"), declared);
        let binding = json!({"routing_key": format!("{queue}.#"), "arguments": {}});
        api(
            broker,
            "POST",
            &format!("/api/bindings/%2F/e/stock/q/{path}"),
            &binding,
        );
    }
}

async fn fill(broker: &Broker) {
    let connection = connect(broker.url()).await;
    let channel = connection.create_channel().await.unwrap();
    let confirms = ConfirmSelectOptions::default();
    channel.confirm_select(confirms).await.unwrap();
    for (queue, _) in QUEUES {
        for number in 0..MESSAGES {
            let mut headers = FieldTable::default();
            headers.insert("number".into(), AMQPValue::LongLongInt(number as i64));
            let properties = BasicProperties::default()
                .with_delivery_mode(2)
                .with_priority(priority(queue, number))
                .with_headers(headers);
            let (key, body) = (format!("{queue}.x"), format!("{queue} {number}"));
            let options = BasicPublishOptions::default();
            let sent = channel.basic_publish(
                "stock".into(),
                key.as_str().into(),
                options,
                body.as_bytes(),
                properties,
            );
            assert!(sent.await.unwrap().await.unwrap().is_ack());
        }
        if queue == "stream" || queue == "many parts" {
            continue;
        }
        let mut last = None;
        for _ in 0..RETURNED {
            let got = channel.basic_get(queue.into(), BasicGetOptions::default());
            last = got.await.unwrap();
        }
        let all = BasicNackOptions {
            multiple: true,
            requeue: true,
        };
        last.unwrap().acker.nack(all).await.unwrap();
    }
    connection.close(200, "".into()).await.unwrap();
}

async fn assert_messages(broker: &Broker) {
    let connection = connect(broker.url()).await;
    for (queue, _) in QUEUES {
        let channel = connection.create_channel().await.unwrap();
        channel
            .basic_qos(100, BasicQosOptions::default())
            .await
            .unwrap();
        let mut arguments = FieldTable::default();
        if queue == "stream" {
            arguments.insert(
                "x-stream-offset".into(),
                AMQPValue::LongString("first".into()),
            );
        }
        let options = BasicConsumeOptions::default();
        let consuming = channel.basic_consume(queue.into(), "".into(), options, arguments);
        let mut deliveries = consuming.await.unwrap();
        let mut got = Vec::new();
        while got.len() < MESSAGES {
            let delivery = futures_util::StreamExt::next(&mut deliveries);
            let delivery = tokio::time::timeout(RESPONSE_TIMEOUT, delivery).await;
            let delivery = delivery.unwrap_or_else(|_| panic!("{queue}: {got:?}"));
            let delivery = delivery.unwrap().unwrap();
            let returned = got.len() < RETURNED && !["stream", "many parts"].contains(&queue);
            assert_eq!(delivery.redelivered, returned, "{queue} {}", got.len());
            let headers = delivery.properties.headers().clone().unwrap_or_default();
            let body = String::from_utf8(delivery.data.clone()).unwrap();
            let number = headers.inner().get("number").cloned();
            let named = body.rsplit(' ').next().unwrap().parse().unwrap();
            assert_eq!(number, Some(AMQPValue::LongLongInt(named)));
            got.push(body);
            delivery.ack(BasicAckOptions::default()).await.unwrap();
        }
        if queue == "many parts" {
            // Order holds only within a partition.
            got.sort_by_key(|body| body.rsplit(' ').next().unwrap().parse::<u32>().unwrap());
        }
        assert_eq!(got, expected_order(queue));
    }
}

/// Queues whose rules [`exercise`] triggers, with their arguments.
const RULES: [(&str, &str); 10] = [
    (
        "deduplicating",
        r#"{"x-deduplication": 3600000, "x-max-length": 4, "x-overflow": "reject-publish"}"#,
    ),
    ("grouped", r#"{"x-message-groups": true}"#),
    ("fair", r#"{"x-fair-queuing": true}"#),
    ("rewindable", r#"{"x-rewind": 3600000}"#),
    ("single", r#"{"x-single-active-consumer": true}"#),
    (
        "short",
        r#"{"x-max-length": 3, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}"#,
    ),
    (
        "expiring",
        r#"{"x-message-ttl": 1, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}"#,
    ),
    (
        "limited",
        r#"{"x-queue-type": "quorum", "x-delivery-limit": 1, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}"#,
    ),
    ("leased", r#"{"x-visibility-timeout": 1000}"#),
    ("dead", "{}"),
];

/// Publishes twelve messages to a queue, some of them delayed. They have eight ids and three groups.
async fn publish_mixed(channel: &lapin::Channel, queue: &str) {
    for number in 0..12 {
        let mut headers = table(
            "x-group-id",
            AMQPValue::LongString((number % 3).to_string().into()),
        );
        if number == 7 {
            headers.insert("x-delay".into(), AMQPValue::LongLongInt(200));
        }
        let id = (number % 8).to_string();
        let properties = persistent()
            .with_headers(headers)
            .with_message_id(id.into());
        let sent = channel.basic_publish(
            "".into(),
            queue.into(),
            Default::default(),
            b"rules",
            properties,
        );
        sent.await.unwrap().await.unwrap();
    }
}

/// Acknowledges, requeues and rejects deliveries until no more arrive, and closes the channel with one unsettled.
async fn consume_mixed(channel: lapin::Channel, queue: &str) {
    channel.basic_qos(2, Default::default()).await.unwrap();
    let consumer = channel.basic_consume(
        queue.into(),
        "".into(),
        Default::default(),
        Default::default(),
    );
    let mut deliveries = consumer.await.unwrap();
    for step in 0..14 {
        let next = futures_util::StreamExt::next(&mut deliveries);
        let Ok(Some(Ok(delivery))) = tokio::time::timeout(Duration::from_millis(1500), next).await
        else {
            break;
        };
        let reject = |requeue| delivery.reject(lapin::options::BasicRejectOptions { requeue });
        match step {
            1 => continue,
            2 | 3 | 5 => reject(true).await,
            4 => reject(false).await,
            _ => delivery.ack(Default::default()).await,
        }
        .unwrap();
    }
    channel.close(200, "".into()).await.unwrap();
}

/// Puts the commands of many features into the logs, which `src/cluster/control/recorded_test.rs` applies again.
async fn exercise(broker: &Broker) {
    api(broker, "PUT", "/api/feature-flags/all/enable", &json!({}));
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "dead", FieldTable::default()).await;
    for (queue, arguments) in RULES {
        let arguments: Value = serde_json::from_str(arguments).unwrap();
        let declaration = json!({"durable": true, "arguments": arguments});
        api(
            broker,
            "PUT",
            &format!("/api/queues/%2F/{queue}"),
            &declaration,
        );
        publish_mixed(&channel, queue).await;
        consume_mixed(connection.create_channel().await.unwrap(), queue).await;
        publish_mixed(&channel, queue).await;
    }
    for rewind in [json!({"to": "1h"}), json!({"undo": true})] {
        api(
            broker,
            "POST",
            "/api/leveret/queues/%2F/rewindable/rewind",
            &rewind,
        );
    }
    api(
        broker,
        "DELETE",
        "/api/queues/%2F/dead/contents",
        &json!(""),
    );
    api(broker, "DELETE", "/api/queues/%2F/single", &json!(""));
    connection.close(200, "".into()).await.unwrap();

    let key = cmq::AccessKey::create(broker.management_url().trim_start_matches("http://"));
    let url = broker.http_url();
    let sqs_call = |action, params: &[(&str, &str)]| {
        sqs::try_call(&key, url.trim_start_matches("http://"), action, params).expect(action)
    };
    let fifo = [
        ("QueueName", "orders.fifo"),
        ("Attribute.1.Name", "FifoQueue"),
        ("Attribute.1.Value", "true"),
    ];
    let created = sqs_call("CreateQueue", &fifo);
    let queue = ("QueueUrl", sqs::text_of(&created, "QueueUrl").unwrap());
    for id in ["1", "2", "1", "3"] {
        sqs_call(
            "SendMessage",
            &[
                queue,
                ("MessageBody", id),
                ("MessageGroupId", "g"),
                ("MessageDeduplicationId", id),
            ],
        );
    }
    for (action, params) in [
        ("DeleteMessage", None),
        ("ChangeMessageVisibility", Some(("VisibilityTimeout", "0"))),
    ] {
        let received = sqs_call("ReceiveMessage", &[queue]);
        let receipt = (
            "ReceiptHandle",
            sqs::text_of(&received, "ReceiptHandle").unwrap(),
        );
        sqs_call(
            action,
            &[queue, receipt]
                .into_iter()
                .chain(params)
                .collect::<Vec<_>>(),
        );
    }
    sqs_call("ReceiveMessage", &[queue]);
    sqs_call("PurgeQueue", &[queue]);
}

fn run<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Runtime::new().unwrap().block_on(work)
}

fn fixtures() -> PathBuf {
    workspace_dir().join("compat-tests/fixtures/released")
}

fn tar(args: &[&str], dir: &Path) {
    let done = Command::new("tar").args(args).current_dir(dir).status();
    assert!(done.expect("tar starts").success());
}

#[test]
fn writes_a_fixture_on_request() {
    let Ok(name) = std::env::var("COMPAT_WRITE_RELEASED") else {
        return;
    };
    let (mqtt_port, stream_port) = (free_port(), free_port());
    let [mqtt, stream] = [mqtt_port, stream_port].map(|port| format!("127.0.0.1:{port}"));
    let settings = [
        ("mqtt.listeners.tcp.default", mqtt.as_str()),
        ("stream.listeners.tcp.default", stream.as_str()),
        // A queue needs a second broker set to move to.
        ("leveret.cluster.sets_per_node", "2"),
        ("node_tags.zone", later_features::ZONE),
        ("leveret.cluster.main_zone", later_features::ZONE),
    ];
    let mut broker = Broker::start_with(&[SMALL_SEGMENTS, &settings].concat());
    run(later_features::exercise(
        &mut broker,
        mqtt_port,
        stream_port,
    ));
    create_definitions(&broker);
    run(fill(&broker));
    run(exercise(&broker));
    let definitions = definitions(&broker);
    broker.kill();
    std::fs::create_dir_all(fixtures()).unwrap();
    let archive = fixtures().join(format!("{name}.tar.gz"));
    let archive = archive.to_str().unwrap();
    tar(
        &["-czf", archive, "--exclude=*.sock*", "data"],
        broker.data_dir(),
    );
    let text = serde_json::to_string_pretty(&definitions).unwrap();
    std::fs::write(fixtures().join(format!("{name}.json")), text + "\n").unwrap();
    broker
        .try_restart()
        .unwrap_or_else(|refused| panic!("{}", refused.stderr));
    let backup = fixtures().join(format!("{name}.backup"));
    std::fs::write(&backup, download(&broker.data_dir().join("data"), 0, || ())).unwrap();
    let packed = Command::new("gzip").arg("-9nf").arg(backup).status();
    assert!(packed.unwrap().success());
}

/// The path of a release's fixture files, without their suffix.
fn fixture(commit: &str) -> String {
    fixtures().join(commit).to_str().unwrap().to_owned()
}

fn start_from_fixture(stored: &str) -> Broker {
    let dir = tempfile::tempdir().unwrap();
    tar(&["-xzf", &format!("{stored}.tar.gz")], dir.path());
    Broker::try_start_in_dir(dir, SMALL_SEGMENTS)
        .unwrap_or_else(|refused| panic!("{stored}: {}", refused.stderr))
}

fn restore_fixture(stored: &str) -> Broker {
    let unpacked = Command::new("gzip")
        .arg("-dc")
        .arg(format!("{stored}.backup.gz"))
        .output();
    restore_and_start(&unpacked.unwrap().stdout)
}

fn assert_complete(broker: &Broker, stored: &str) {
    let before = std::fs::read_to_string(format!("{stored}.json")).unwrap();
    let before: Value = serde_json::from_str(&before).unwrap();
    let now = definitions(broker);
    for kind in DEFINITION_KINDS.into_iter().chain(["queues"]) {
        for one in before[kind].as_array().into_iter().flatten() {
            let present = now[kind].as_array().is_some_and(|all| all.contains(one));
            assert!(present, "{stored}: {kind}: {one} is not in {}", now[kind]);
        }
    }
    run(assert_messages(broker));
}

fn fixture_opens(commit: &str) {
    let stored = fixture(commit);
    assert_complete(&start_from_fixture(&stored), &stored);
}

fn fixture_backup_is_restored(commit: &str) {
    let stored = fixture(commit);
    assert_complete(&restore_fixture(&stored), &stored);
}

#[test]
fn each_fixture_belongs_to_a_release_with_tests() {
    for file in std::fs::read_dir(fixtures()).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        let commit = name.split('.').next().unwrap();
        assert!(COMMITS.contains(&commit), "add {commit} to `releases!`");
    }
}

fn table(name: &str, value: AMQPValue) -> FieldTable {
    let mut table = FieldTable::default();
    table.insert(name.into(), value);
    table
}

#[test]
fn old_data_is_converted_before_the_first_request() {
    if skip_on_external_broker("a released data directory") {
        return;
    }
    let broker = start_from_fixture(&fixture("6b25ac8"));
    let flags = api(&broker, "GET", "/api/feature-flags", &json!({}));
    assert!(
        flags.contains("leveret_level_9") && !flags.contains("disabled"),
        "{flags}"
    );
}
