//! The messages that wait in an `x-delayed-message` exchange survive failures, and existing exchanges get holding queues after an upgrade.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use compat_tests::cluster::{AMQP_PORT, MANAGEMENT_PORT, TestCluster};
use compat_tests::{Broker, eventually, skip_on_external_broker, workspace_dir};
use serde_json::{Value, json};

use crate::common::site::Site;
use crate::durability::backup::{download, restore_and_start};

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
const HOLDING_QUEUE: &str = "queues/%2F/amq.delayed.later";
const HOUR_MS: u64 = 3_600_000;

/// Repeats a request until it succeeds, and returns the response.
fn request(site: &Site, method: &str, path: &str, body: &Value) -> Value {
    eventually(RECOVERY_TIMEOUT, || {
        let (status, text) = site.request(method, path, &body.to_string());
        (status < 300).then(|| serde_json::from_str(&text).unwrap_or_default())
    })
}

fn declare_exchange(site: &Site) {
    let arguments = json!({"x-delayed-type": "direct"});
    let exchange = json!({"type": "x-delayed-message", "durable": true, "arguments": arguments});
    request(site, "PUT", "exchanges/%2F/later", &exchange);
}

fn bind_queue(site: &Site, queue: &str, arguments: &Value) {
    let body = json!({"durable": true, "arguments": arguments});
    request(site, "PUT", &format!("queues/%2F/{queue}"), &body);
    let path = format!("bindings/%2F/e/later/q/{queue}");
    request(site, "POST", &path, &json!({"routing_key": "k"}));
}

fn publish(site: &Site, payload: &str, delay_ms: u64) {
    let message = json!({
        "routing_key": "k",
        "payload": payload,
        "payload_encoding": "string",
        "properties": {"headers": {"x-delay": delay_ms}},
    });
    request(site, "POST", "exchanges/%2F/later/publish", &message);
}

/// Waits until a queue has exactly these messages in `state`. A message may occur more than once.
fn await_messages(site: &Site, queue: &str, state: &str, expected: &[&str]) {
    let path = format!("leveret/queues/%2F/{queue}/messages?state={state}");
    eventually(RECOVERY_TIMEOUT, || {
        let page = request(site, "GET", &path, &json!({}));
        let items = page["items"].as_array()?.iter();
        let found: BTreeSet<_> = items.filter_map(|item| item["payload"].as_str()).collect();
        found.iter().eq(expected).then_some(())
    });
}

#[test]
fn waiting_and_due_messages_survive_a_restore_and_the_loss_of_their_leader() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    let set = cluster.wait_balanced()[0];
    let sites: Vec<Site> = (0..3)
        .map(|node| Site::new(&cluster.host(node), AMQP_PORT, MANAGEMENT_PORT))
        .collect();
    declare_exchange(&sites[0]);
    let move_queue = ["move", "amq.delayed.later", &set.to_string()];
    cluster.run_cluster_command(0, &move_queue).unwrap();
    // A queue that refuses every message keeps the due one in the holding queue.
    let refusing = json!({"x-max-length": 0, "x-overflow": "reject-publish"});
    bind_queue(&sites[0], "full", &refusing);
    publish(&sites[0], "waiting", HOUR_MS);
    publish(&sites[0], "due", 1);
    await_messages(&sites[0], "amq.delayed.later", "dead", &["due"]);

    let restored = restore_and_start(&download(cluster.data_dir(0), 0, || ()));
    let leader = eventually(RECOVERY_TIMEOUT, || cluster.leader(set));
    cluster.kill(leader);
    for site in [&Site::of(&restored), &sites[(leader + 1) % 3]] {
        // The due message is routed again when its only queue is gone.
        bind_queue(site, "reminders", &json!({}));
        request(site, "DELETE", "queues/%2F/full", &json!({}));
        await_messages(site, "reminders", "ready", &["due"]);
        await_messages(site, "amq.delayed.later", "delayed", &["waiting"]);
        await_messages(site, "amq.delayed.later", "dead", &[]);
    }
}

#[test]
fn an_existing_exchange_gets_its_holding_queue_when_the_upgrade_is_complete() {
    if skip_on_external_broker("a released data directory") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let fixture = workspace_dir().join("compat-tests/fixtures/released/6e4279c.tar.gz");
    let mut tar = Command::new("tar");
    let unpacked = tar.arg("-xzf").arg(fixture).current_dir(&dir).status();
    assert!(unpacked.unwrap().success());
    let broker = Broker::try_start_in_dir(dir, &[("leveret.segment_size", "1MiB")])
        .unwrap_or_else(|refused| panic!("{}", refused.stderr));
    let site = Site::of(&broker);
    declare_exchange(&site);
    request(&site, "GET", HOLDING_QUEUE, &json!({}));
    // The queue is listed shortly before the exchange uses it.
    eventually(RECOVERY_TIMEOUT, || {
        publish(&site, "waiting", HOUR_MS);
        let row = request(&site, "GET", HOLDING_QUEUE, &json!({}));
        (row["messages_delayed"].as_u64() > Some(0)).then_some(())
    });
}

#[test]
fn due_messages_are_spread_over_the_partitions_of_a_queue() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    cluster.wait_balanced();
    let site = Site::new(&cluster.host(0), AMQP_PORT, MANAGEMENT_PORT);
    declare_exchange(&site);
    // The limit applies to each partition, so one partition cannot hold all the messages.
    bind_queue(&site, "jobs", &json!({"x-parts": 2, "x-max-length": 90}));
    for number in 0..100 {
        publish(&site, &number.to_string(), 1);
    }
    eventually(RECOVERY_TIMEOUT, || {
        let row = request(&site, "GET", "queues/%2F/jobs", &json!({}));
        (row["messages"].as_u64() >= Some(100)).then_some(())
    });
}
