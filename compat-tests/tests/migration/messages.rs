//! The messages that this cluster confirms during a migration.

use serde_json::json;

use super::{Pair, declare, publish, publish_with, set_policy, take, wait_for_depth};
use crate::common::connect;
use crate::common::site::numbered;

/// Starts the migration of the ordered queue `ledger`. Its publishes are held until the returned connection is closed.
async fn hold_ledger(pair: &Pair) -> (lapin::Connection, lapin::Consumer) {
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
