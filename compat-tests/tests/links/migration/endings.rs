//! A migration ends despite obstacles at its source.

use serde_json::json;

use super::messages::hold_ledger;
use super::{Pair, declare, get, migrate, publish, publish_with, set_policy, take, wait_for_depth};
use crate::common::site::numbered;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finish_releases_held_messages_without_the_source() {
    let Some(mut pair) = Pair::start(&[]) else {
        return;
    };
    let _client = hold_ledger(&pair).await;
    let sent = numbered("new", 5);
    publish(&pair.new, "ledger", &sent);
    pair.source.stop();
    migrate(&pair.broker, &["--finish"]).unwrap();
    pair.wait_for_phase("finished");
    assert_eq!(take(&pair.new, "ledger", 5), sent);
}

#[test]
fn many_queues_share_the_connections_and_channels_that_the_user_may_open() {
    let Some(pair) = Pair::start(&[]) else { return };
    let queues = numbered("q", 12)
        .into_iter()
        .map(|name| name.replace(' ', "-"))
        .collect::<Vec<_>>();
    for queue in &queues {
        declare(&pair.old, queue, &json!({}));
        publish(&pair.old, queue, std::slice::from_ref(queue));
    }
    for (limit, value) in [("max-connections", 4), ("max-channels", 10)] {
        pair.old.write(
            "PUT",
            &format!("user-limits/guest/{limit}"),
            &json!({"value": value}),
        );
    }
    pair.migrate(1);
    pair.wait_for_phase("finished");
    for queue in &queues {
        assert_eq!(take(&pair.new, queue, 1)[0], *queue);
    }
}

#[test]
fn one_expiring_message_does_not_stop_a_backlog() {
    let Some(pair) = Pair::start(&[]) else { return };
    declare(
        &pair.old,
        "jobs",
        &json!({"x-dead-letter-exchange": "amq.fanout"}),
    );
    let sent = numbered("job", 5);
    publish_with(
        &pair.old,
        "jobs",
        &sent[0],
        &json!({"expiration": "86400000"}),
    );
    publish(&pair.old, "jobs", &sent[1..]);
    pair.migrate(1);
    pair.wait_for_phase("finished");
    assert_eq!(take(&pair.new, "jobs", 5), sent);
}

#[test]
fn the_dry_run_names_a_queue_that_the_user_may_not_read() {
    let Some(pair) = Pair::start(&[]) else { return };
    declare(&pair.old, "payroll", &json!({}));
    pair.old.write(
        "PUT",
        "permissions/%2f/guest",
        &json!({"configure": ".*", "write": ".*", "read": "^orders"}),
    );
    let report = migrate(
        &pair.broker,
        &["--from", &pair.old.management_url(), "--dry-run"],
    )
    .unwrap_err();
    assert!(report.contains("payroll"), "{report}");
    assert!(get(&pair.new, "leveret/migration")["phase"].is_null());
}

#[test]
fn an_abort_returns_everything_below_a_generous_limit_in_bytes() {
    let Some(pair) = Pair::start(&[]) else { return };
    set_policy(
        &pair.old,
        "size",
        ".*",
        0,
        &json!({"max-length-bytes": 1_000_000}),
    );
    declare(&pair.old, "jobs", &json!({}));
    publish(&pair.old, "jobs", &numbered("job", 100));
    pair.migrate(3600);
    wait_for_depth(&pair.new, "jobs", 100);
    wait_for_depth(&pair.old, "jobs", 0);
    migrate(&pair.broker, &["--abort", "--detach"]).unwrap();
    wait_for_depth(&pair.new, "jobs", 0);
    assert_eq!(take(&pair.old, "jobs", 1), numbered("job", 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finish_does_not_wait_for_room_in_a_drop_head_queue() {
    let Some(pair) = Pair::start(&[]) else { return };
    set_policy(
        &pair.old,
        "length",
        "^ledger$",
        0,
        &json!({"max-length": 2}),
    );
    let _client = hold_ledger(&pair).await;
    let sent = numbered("new", 5);
    publish(&pair.new, "ledger", &sent);
    migrate(&pair.broker, &["--finish"]).unwrap();
    assert_eq!(take(&pair.new, "ledger", 2), sent[3..]);
}
