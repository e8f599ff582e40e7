//! The messages that this cluster confirms during a migration.

use compat_tests::eventually;
use serde_json::json;

use super::{Pair, declare, get, publish, publish_with, set_policy, take, wait_for_depth};
use crate::common::site::{LINK_TIMEOUT, numbered};
use crate::common::{connect, persistent, publish_confirmed};

/// Starts the migration of the ordered queue `ledger`. Its publishes are held until the returned connection is closed.
pub(super) async fn hold_ledger(pair: &Pair) -> (lapin::Connection, lapin::Consumer) {
    declare(
        &pair.old,
        "ledger",
        &json!({"x-single-active-consumer": true}),
    );
    let connection = connect(&pair.old.uri()).await;
    let channel = connection.create_channel().await.unwrap();
    let consume = channel.basic_consume(
        "ledger".into(),
        "".into(),
        Default::default(),
        Default::default(),
    );
    let consumer = consume.await.unwrap();
    pair.migrate(1);
    pair.wait_for_state("held");
    (connection, consumer)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_for_other_queues_do_not_drop_held_messages() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    set_policy(&pair.old, "default", ".*", 0, &json!({"max-length": 2}));
    set_policy(
        &pair.old,
        "ledger",
        "^ledger$",
        5,
        &json!({"max-length": 1000}),
    );
    let (connection, _consumer) = hold_ledger(&pair).await;
    let sent = numbered("new", 10);
    publish(&pair.new, "ledger", &sent);
    connection.close(200, "done".into()).await.unwrap();
    pair.wait_for_phase("finished");
    assert_eq!(take(&pair.new, "ledger", 10), sent);
    assert_eq!(pair.new.list("queues").len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_queue_that_is_declared_again_gets_its_publishes() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    let (connection, _consumer) = hold_ledger(&pair).await;
    pair.new.write("DELETE", "queues/%2f/ledger", &json!({}));
    declare(
        &pair.new,
        "ledger",
        &json!({"x-single-active-consumer": true}),
    );
    let sent = numbered("new", 10);
    publish(&pair.new, "ledger", &sent);
    connection.close(200, "done".into()).await.unwrap();
    pair.wait_for_phase("finished");
    assert_eq!(take(&pair.new, "ledger", 10), sent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_message_with_a_delay_reaches_its_queue() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    let (connection, _consumer) = hold_ledger(&pair).await;
    publish_with(
        &pair.new,
        "ledger",
        "late",
        &json!({"headers": {"x-delay": 10_000}}),
    );
    connection.close(200, "done".into()).await.unwrap();
    pair.wait_for_phase("finished");
    assert_eq!(take(&pair.new, "ledger", 1), ["late"]);
}

#[test]
fn an_abort_respects_a_length_limit_that_only_the_source_has() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    declare(&pair.new, "orders", &json!({}));
    declare(&pair.old, "orders", &json!({"x-max-length": 3}));
    let sent = numbered("new", 10);
    publish(&pair.new, "orders", &sent);
    pair.migrate(600);
    pair.new.write("DELETE", "leveret/migration", &json!({}));
    wait_for_depth(&pair.old, "orders", 3);
    pair.wait_for_state("waiting for room");
    assert_eq!(take(&pair.old, "orders", 10), sent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_that_began_during_a_hold_commits_after_the_migration() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    let (connection, _consumer) = hold_ledger(&pair).await;
    let publisher = connect(&pair.new.uri()).await;
    let channel = publisher.create_channel().await.unwrap();
    channel.tx_select().await.unwrap();
    let published = channel.basic_publish(
        "".into(),
        "ledger".into(),
        Default::default(),
        b"entry",
        persistent(),
    );
    published.await.unwrap();
    // The response follows the routing of the publish.
    channel.tx_select().await.unwrap();
    connection.close(200, "done".into()).await.unwrap();
    pair.wait_for_phase("finished");
    channel.tx_commit().await.unwrap();
    assert_eq!(take(&pair.new, "ledger", 1), ["entry"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_messages_follow_the_rules_of_their_queue() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    let arguments =
        json!({"x-max-length": 2, "x-overflow": "reject-publish", "x-deduplication": 600_000});
    declare(&pair.new, "ledger", &arguments);
    let (connection, _consumer) = hold_ledger(&pair).await;
    publish_with(&pair.new, "ledger", "purged", &json!({}));
    assert_eq!(
        pair.new
            .request("DELETE", "queues/%2f/ledger?if-empty=true", "")
            .0,
        400
    );
    pair.new
        .write("DELETE", "queues/%2f/ledger/contents", &json!({}));
    for number in [1, 1, 2] {
        let properties =
            json!({"headers": {"x-publisher-id": "p", "x-publisher-sequence": number}});
        publish_with(&pair.new, "ledger", &number.to_string(), &properties);
    }
    let publisher = connect(&pair.new.uri()).await;
    let channel = publisher.create_channel().await.unwrap();
    channel.confirm_select(Default::default()).await.unwrap();
    assert!(!publish_confirmed(&channel, "ledger", b"3").await.unwrap());
    connection.close(200, "done".into()).await.unwrap();
    assert_eq!(take(&pair.new, "ledger", 2), ["1", "2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_message_is_dead_lettered_at_least_once() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    let arguments = json!({
        "x-queue-type": "quorum", "x-overflow": "reject-publish", "x-dead-letter-strategy": "at-least-once",
        "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead",
    });
    declare(&pair.new, "ledger", &arguments);
    declare(
        &pair.new,
        "dead",
        &json!({"x-max-length": 1, "x-overflow": "reject-publish"}),
    );
    let _held = hold_ledger(&pair).await;
    for _ in 0..2 {
        publish_with(&pair.new, "ledger", "expired", &json!({"expiration": "0"}));
    }
    wait_for_depth(&pair.new, "dead", 1);
    assert_eq!(take(&pair.new, "dead", 2), ["expired"; 2]);
}

#[test]
fn a_message_above_the_size_limit_of_its_queue_moves() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    declare(&pair.old, "jobs", &json!({}));
    declare(&pair.new, "jobs", &json!({}));
    pair.new.write(
        "PUT",
        "leveret/queues/%2f/jobs/settings",
        &json!({"settings": {"max-message-size": 1024}}),
    );
    let sent = ["x".repeat(5000)];
    publish(&pair.old, "jobs", &sent);
    pair.migrate(600);
    assert_eq!(take(&pair.new, "jobs", 1), sent);
}

#[test]
fn a_queue_does_not_expire_while_the_source_hangs() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    declare(&pair.old, "jobs", &json!({}));
    publish(&pair.old, "jobs", &numbered("job", 1));
    pair.migrate(600);
    wait_for_depth(&pair.new, "jobs", 1);
    pair.wait_for_state("bridged");
    pair.source.signal("STOP");
    set_policy(
        &pair.new,
        "expiry",
        "^jobs$",
        0,
        &json!({"expires": 20_000}),
    );
    declare(&pair.new, "control", &json!({"x-expires": 21_000}));
    eventually(LINK_TIMEOUT, || {
        (pair.new.request("GET", "queues/%2f/control", "").0 == 404).then_some(())
    });
    pair.source.signal("CONT");
    assert_eq!(take(&pair.new, "jobs", 1), numbered("job", 1));
}

#[test]
fn delayed_messages_count_on_the_side_that_they_have_to_leave() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    for (site, count) in [(&pair.old, 1), (&pair.new, 2)] {
        site.write("PUT", "exchanges/%2f/later", &json!({"type": "x-delayed-message", "durable": true, "arguments": {"x-delayed-type": "fanout"}}));
        let message = json!({"routing_key": "", "payload": "", "payload_encoding": "string", "properties": {"headers": {"x-delay": 3_600_000}}});
        for _ in 0..count {
            site.write("POST", "exchanges/%2f/later/publish", &message);
        }
    }
    let wait_for = |count: u64| {
        eventually(LINK_TIMEOUT, || {
            (get(&pair.new, "leveret/migration")["delayed"] == count).then_some(())
        })
    };
    pair.migrate(1);
    wait_for(1);
    pair.new.write("DELETE", "leveret/migration", &json!({}));
    wait_for(2);
}

#[test]
fn an_abort_finishes_with_the_messages_before_one_that_the_source_refuses() {
    let Some(pair) = Pair::start(&[("max_message_size", "4096")]) else {
        return;
    };
    declare(&pair.old, "jobs", &json!({}));
    declare(&pair.new, "jobs", &json!({}));
    publish(&pair.new, "jobs", &numbered("small", 5));
    publish(&pair.new, "jobs", &["x".repeat(5000)]);
    pair.migrate(600);
    pair.new.write("DELETE", "leveret/migration", &json!({}));
    wait_for_depth(&pair.new, "jobs", 1);
    assert!(
        get(&pair.old, "queues/%2f/jobs")["messages"]
            .as_u64()
            .unwrap()
            <= 10
    );
}

#[test]
fn stored_messages_arrive_whatever_their_keys_and_return_whatever_the_limits() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    declare(&pair.old, "updates", &json!({}));
    let properties = json!({"message_id": "1", "headers": {"x-deduplication-header": "customer"}});
    for body in numbered("update", 20) {
        publish_with(&pair.old, "updates", &body, &properties);
    }
    let rules = json!({"x-message-deduplication": true, "deduplication": 600_000, "max-delivery-rate": "1/h"});
    set_policy(&pair.new, "rules", "^updates$", 0, &rules);
    pair.migrate(600);
    wait_for_depth(&pair.new, "updates", 20);
    wait_for_depth(&pair.old, "updates", 0);
    pair.new.write("DELETE", "leveret/migration", &json!({}));
    wait_for_depth(&pair.old, "updates", 20);
}
