//! Puts transactions and waiting dead letters into a fixture, and checks that a later release forwards those dead letters.

use std::ops::Range;

use compat_tests::{Broker, eventually, eventually_async};
use lapin::options::BasicRejectOptions;
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Acker, Channel, Connection};
use serde_json::{Value, json};

use super::later_features::move_to_set;
use super::{fixture, restore_fixture, run, start_from_fixture, table};
use crate::common::site::Site;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};

/// The number of dead letters that the fixture's queue `refusals` has produced.
const DEAD_LETTERS: u32 = 10;
/// The queues for which some of them still wait. Two are in the same broker set, so that they share a list.
const FULL_TARGETS: [(&str, &str); 3] = [("full-a", "2"), ("full-b", "2"), ("full-c", "1")];
/// The queue that has stored all of them.
const OPEN_TARGET: &str = "open";

fn declare_in_set(broker: &Broker, queue: &str, set: &str, arguments: &Value) {
    let declaration = json!({"durable": true, "arguments": arguments});
    Site::of(broker).write("PUT", &format!("queues/%2F/{queue}"), &declaration);
    move_to_set(broker, queue, set);
}

/// Publishes messages whose bodies are their numbers.
async fn publish_numbers(channel: &Channel, queue: &str, numbers: Range<u32>) {
    for number in numbers {
        let confirmed = publish_confirmed(channel, queue, number.to_string().as_bytes()).await;
        assert!(confirmed.unwrap());
    }
}

/// Waits for the next message of a queue. Returns its body, and the means to settle it.
async fn take(channel: &Channel, queue: &str) -> (String, Acker) {
    let get = || async {
        let got = channel.basic_get(queue.into(), Default::default());
        got.await.unwrap()
    };
    let delivery = eventually_async(RESPONSE_TIMEOUT, get).await.delivery;
    (String::from_utf8(delivery.data).unwrap(), delivery.acker)
}

async fn reject(channel: &Channel, queue: &str, count: u32) {
    for _ in 0..count {
        let (_, acker) = take(channel, queue).await;
        let options = BasicRejectOptions { requeue: false };
        acker.reject(options).await.unwrap();
    }
}

fn wait_for_count(site: &Site, queue: &str, column: &str, count: u32) {
    eventually(RESPONSE_TIMEOUT, || {
        let queues = site.list(&format!("queues?columns=name,{column}"));
        let has_count = |row: &Value| row["name"] == queue && row[column] == count;
        queues.iter().any(has_count).then_some(())
    });
}

/// Opens a transaction that acknowledges one message of each source, and publishes `count` messages to each target.
async fn begin(connection: &Connection, sources: &[&str], targets: &[&str], count: u32) -> Channel {
    let channel = connection.create_channel().await.unwrap();
    channel.tx_select().await.unwrap();
    for source in sources {
        let (_, acker) = take(&channel, source).await;
        acker.ack(Default::default()).await.unwrap();
    }
    for target in (0..count).flat_map(|_| targets) {
        let (target, options) = ((*target).into(), Default::default());
        let sent = channel.basic_publish("".into(), target, options, b"result", persistent());
        sent.await.unwrap();
    }
    channel
}

/// Commits transactions within one broker set and across two. Full queues refuse some, and one is rolled back.
pub async fn commit_transactions(broker: &Broker, connection: &Connection, publisher: &Channel) {
    let jobs = json!({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "results-2"});
    let narrow = json!({"x-max-length": 1, "x-overflow": "reject-publish"});
    for set in ["1", "2"] {
        declare_in_set(broker, &format!("results-{set}"), set, &json!({}));
        declare_in_set(broker, &format!("narrow-{set}"), set, &narrow);
        declare_in_set(broker, &format!("jobs-{set}"), set, &jobs);
        publish_numbers(publisher, &format!("jobs-{set}"), 0..12).await;
    }
    let both = ["results-1", "results-2"];
    let committed: [(&[&str], &[&str], u32); 7] = [
        (&["jobs-1"], &[], 0),
        (&[], &both, 1),
        (&["jobs-1"], &["results-1"], 2),
        (&["jobs-1"], &["results-2"], 2),
        (&["jobs-2"], &both, 200),
        (&["jobs-1", "jobs-2"], &both, 1),
        (&["jobs-1"], &["narrow-1", "narrow-2"], 1),
    ];
    for (sources, targets, count) in committed {
        let channel = begin(connection, sources, targets, count).await;
        channel.tx_commit().await.unwrap();
    }
    for full in ["narrow-1", "narrow-2"] {
        let channel = begin(connection, &["jobs-1"], &["results-2", full], 2).await;
        channel.tx_commit().await.unwrap_err();
    }
    let channel = begin(connection, &["jobs-1"], &both, 1).await;
    channel.tx_rollback().await.unwrap();
    reject(&channel, "jobs-1", 1).await;
    let properties = persistent().with_headers(table("x-delay", AMQPValue::LongLongInt(1)));
    let options = Default::default();
    let sent = channel.basic_publish("delayed".into(), "".into(), options, b"later", properties);
    sent.await.unwrap();
    channel.tx_commit().await.unwrap();
    channel.close(200, "".into()).await.unwrap();
    // A queue takes the sources that it knows along.
    move_to_set(broker, "results-2", "1");
}

fn limit_full_targets(site: &Site, length: u32) {
    let definition = json!({"max-length": length, "overflow": "reject-publish"});
    let policy = json!({"pattern": "^full-", "apply-to": "queues", "definition": definition});
    site.write("PUT", "policies/%2F/full", &policy);
}

/// Lets dead letters wait for full queues, while one of those is deleted, the others get a little room, and the source moves.
pub async fn hold_up_dead_letters(broker: &Broker, channel: &Channel) {
    let site = Site::of(broker);
    let exchange = json!({"type": "fanout", "durable": true});
    site.write("PUT", "exchanges/%2F/refused", &exchange);
    limit_full_targets(&site, 2);
    let others = [(OPEN_TARGET, "2"), ("full-deleted", "2")];
    for (queue, set) in FULL_TARGETS.into_iter().chain(others) {
        declare_in_set(broker, queue, set, &json!({}));
        let binding = format!("bindings/%2F/e/refused/q/{queue}");
        site.write("POST", &binding, &json!({}));
    }
    let mut source = json!({"x-queue-type": "quorum", "x-overflow": "reject-publish",
        "x-dead-letter-exchange": "refused", "x-dead-letter-strategy": "at-least-once"});
    declare_in_set(broker, "refusals", "1", &source);
    publish_numbers(channel, "refusals", 0..DEAD_LETTERS).await;
    reject(channel, "refusals", DEAD_LETTERS).await;
    wait_for_count(&site, OPEN_TARGET, "messages", DEAD_LETTERS);
    site.write("DELETE", "queues/%2F/full-deleted", &json!(""));
    limit_full_targets(&site, 4);
    for (queue, _) in FULL_TARGETS {
        wait_for_count(&site, queue, "messages", 4);
    }
    move_to_set(broker, "refusals", "2");

    // These dead letters have no other target, and their source is purged and deleted while they wait.
    source["x-dead-letter-exchange"] = json!("");
    source["x-dead-letter-routing-key"] = json!("full-a");
    declare_in_set(broker, "abandoned", "1", &source);
    for path in ["queues/%2F/abandoned/contents", "queues/%2F/abandoned"] {
        publish_numbers(channel, "abandoned", 100..103).await;
        reject(channel, "abandoned", 3).await;
        wait_for_count(&site, "abandoned", "messages_dlx", 3);
        site.write("DELETE", path, &json!(""));
    }
}

/// Finishes the upgrade and makes room. Each target must then get each dead letter once, and before a later one.
async fn assert_dead_letters_arrive(broker: &Broker) {
    let site = Site::of(broker);
    site.write("PUT", "feature-flags/all/enable", &json!({}));
    site.write("DELETE", "policies/%2F/full", &json!(""));
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, OPEN_TARGET, FieldTable::default()).await;
    publish_numbers(&channel, "refusals", DEAD_LETTERS..DEAD_LETTERS + 1).await;
    reject(&channel, "refusals", 1).await;
    for (queue, _) in FULL_TARGETS.into_iter().chain([(OPEN_TARGET, "2")]) {
        for number in 0..=DEAD_LETTERS {
            let (body, _) = take(&channel, queue).await;
            assert_eq!(body, number.to_string(), "{queue}");
        }
    }
}

pub fn fixture_forwards_its_dead_letters(commit: &str) {
    let broker = start_from_fixture(&fixture(commit));
    run(assert_dead_letters_arrive(&broker));
}

pub fn fixture_backup_forwards_its_dead_letters(commit: &str) {
    let broker = restore_fixture(&fixture(commit));
    run(assert_dead_letters_arrive(&broker));
}
