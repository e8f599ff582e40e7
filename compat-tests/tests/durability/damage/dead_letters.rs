//! Dead letters whose record is damaged while the broker runs.

use std::os::unix::fs::FileExt;

use super::{FEW, QUEUE, body, files, fill, run};
use crate::common::site::{LINK_TIMEOUT, Site};
use crate::common::{channel_with_queue, connect, publish_confirmed};
use compat_tests::{Broker, eventually, skip_on_external_broker};
use lapin::types::FieldTable;
use serde_json::json;

/// Overwrites the first byte of a message that [`fill`] has published, and makes the broker read it from the disk. Returns the repair.
fn damage_message(broker: &Broker, number: usize) -> impl FnOnce() {
    let (dir, body) = (broker.data_dir().join("data/sets/1"), body(number));
    let mut segments = files(&dir)
        .into_iter()
        .filter(|path| path.extension().is_some_and(|one| one == "seg"));
    let oldest = dir.join(segments.next().unwrap());
    let bytes = std::fs::read(&oldest).unwrap();
    let at = bytes
        .windows(body.len())
        .position(|part| part == body)
        .unwrap();
    let file = std::fs::File::options().write(true).open(oldest).unwrap();
    file.write_all_at(b"x", at as u64).unwrap();
    run(async {
        // These messages displace the first ones from the log's cache.
        let connection = connect(broker.url()).await;
        let channel = channel_with_queue(&connection, "padding", FieldTable::default()).await;
        let padding = vec![0; 1 << 20];
        for _ in 0..100 {
            assert!(
                publish_confirmed(&channel, "padding", &padding)
                    .await
                    .unwrap()
            );
        }
    });
    move || file.write_all_at(&body[..1], at as u64).unwrap()
}

fn wait_for_log(broker: &Broker, text: &str) {
    eventually(LINK_TIMEOUT, || broker.log().contains(text).then_some(()));
}

#[test]
fn a_damaged_dead_letter_is_retried_until_its_queue_is_deleted() {
    if skip_on_external_broker("damaging the data directory") {
        return;
    }
    let broker = Broker::start();
    run(fill(&broker, FEW, 1));
    let _repair = damage_message(&broker, 0);
    let site = Site::of(&broker);
    let definition = json!({"max-length": FEW - 1, "dead-letter-exchange": "amq.fanout"});
    site.write(
        "PUT",
        "policies/%2f/limit",
        &json!({"pattern": QUEUE, "definition": definition}),
    );
    wait_for_log(&broker, "failed to read a dead letter");
    site.write("DELETE", &format!("queues/%2f/{QUEUE}"), &json!({}));
    wait_for_log(
        &broker,
        "a damaged dead letter of a deleted queue was dropped",
    );
}

#[test]
fn an_unreadable_dead_letter_keeps_its_place_in_the_list_of_its_target() {
    if skip_on_external_broker("damaging the data directory") {
        return;
    }
    let broker = Broker::start();
    let site = Site::of(&broker);
    let policy = |name: &str, definition| {
        let policy = json!({"pattern": format!("^{name}$"), "definition": definition});
        site.write("PUT", &format!("policies/%2f/{name}"), &policy);
    };
    site.write("PUT", "queues/%2f/target", &json!({"durable": true}));
    policy(
        "target",
        json!({"max-length": 0, "overflow": "reject-publish"}),
    );
    site.write(
        "PUT",
        "vhosts/%2f",
        &json!({"default_queue_type": "quorum"}),
    );
    let dead = json!({
        "dead-letter-exchange": "",
        "dead-letter-routing-key": "target",
        "dead-letter-strategy": "at-least-once",
        "overflow": "reject-publish",
    });
    policy(QUEUE, dead);
    run(fill(&broker, FEW, 1));
    let get = |mode| json!({"count": FEW, "ackmode": mode, "encoding": "auto"});
    site.write(
        "POST",
        &format!("queues/%2f/{QUEUE}/get"),
        &get("reject_requeue_false"),
    );
    wait_for_log(&broker, "a queue refused a dead letter");
    let repair = damage_message(&broker, FEW / 2);
    policy("target", json!({"max-length": FEW}));
    wait_for_log(&broker, "failed to read a dead letter");
    repair();
    let request = get("ack_requeue_false").to_string();
    let mut got = Vec::new();
    eventually(LINK_TIMEOUT, || {
        let (_, text) = site.request("POST", "queues/%2f/target/get", &request);
        let messages: Vec<serde_json::Value> = serde_json::from_str(&text).unwrap();
        got.extend(
            messages
                .iter()
                .map(|one| one["payload"].as_str().unwrap().as_bytes().to_vec()),
        );
        (got.len() >= FEW).then_some(())
    });
    assert_eq!(got, Vec::from_iter((0..FEW).map(body)));
}
