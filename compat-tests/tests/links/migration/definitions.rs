//! The definitions that a migration copies, and those that it leaves alone.

use compat_tests::eventually;
use serde_json::json;

use super::{Pair, declare, get, publish, set_policy};
use crate::common::site::LINK_TIMEOUT;

/// Waits until the migration has copied the definitions once more. Bindings are copied last.
fn wait_for_copy(pair: &Pair, marker: &str) {
    pair.old.declare(marker, marker);
    wait_for_binding(pair, marker);
}

fn wait_for_binding(pair: &Pair, name: &str) {
    let path = format!("bindings/%2f/e/{name}/q/{name}");
    eventually(LINK_TIMEOUT, || pair.new.list(&path).pop());
}

#[test]
fn a_resumed_migration_keeps_local_changes_and_copies_those_of_the_source() {
    let Some(mut pair) = Pair::start(&[]) else {
        return;
    };
    for user in ["app", "leaver"] {
        let login = json!({"password": "first", "tags": "administrator"});
        pair.old.write("PUT", &format!("users/{user}"), &login);
        let all = json!({"configure": ".*", "write": ".*", "read": ".*"});
        pair.old
            .write("PUT", &format!("permissions/%2f/{user}"), &all);
    }
    set_policy(&pair.old, "limit", "^orders$", 0, &json!({"max-length": 5}));
    pair.migrate(600);
    wait_for_copy(&pair, "first");

    let new = &pair.new;
    new.write(
        "PUT",
        "users/app",
        &json!({"password": "second", "tags": ""}),
    );
    let read_only = json!({"configure": "", "write": "", "read": ".*"});
    new.write("PUT", "permissions/%2f/app", &read_only);
    new.write("DELETE", "users/leaver", &json!({}));
    new.write("DELETE", "exchanges/%2f/first", &json!({}));
    set_policy(new, "limit", "^orders$", 0, &json!({"max-length": 5000}));
    let settings = |pair: &Pair| {
        ["users", "permissions", "policies", "exchanges/%2f/first"].map(|path| get(&pair.new, path))
    };
    let changed = settings(&pair);

    pair.migrate(500);
    wait_for_copy(&pair, "repeated");
    assert_eq!(settings(&pair), changed);
    pair.broker.restart();
    wait_for_copy(&pair, "restarted");
    assert_eq!(settings(&pair), changed);

    pair.broker.kill();
    set_policy(&pair.old, "limit", "^orders$", 0, &json!({"max-length": 7}));
    pair.broker.restart();
    eventually(LINK_TIMEOUT, || {
        (get(&pair.new, "policies/%2f/limit")["definition"]["max-length"] == 7).then_some(())
    });
}

#[test]
fn a_queue_that_is_declared_again_gets_its_bindings_back() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    pair.migrate(600);
    wait_for_copy(&pair, "orders");
    pair.new.write("DELETE", "queues/%2f/orders", &json!({}));
    wait_for_binding(&pair, "orders");
}

#[test]
fn the_end_neither_replaces_an_upstream_nor_repeats_a_finite_shovel() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    let upstream = "parameters/federation-upstream/%2f/up";
    for (site, hops) in [(&pair.old, 1), (&pair.new, 2)] {
        site.write(
            "PUT",
            upstream,
            &json!({"value": {"uri": site.uri(), "max-hops": hops}}),
        );
    }
    // Its source queue is missing, so it keeps no connection that the migration would wait for.
    let shovel = json!({
        "src-uri": "amqp://", "src-queue": "a", "src-predeclared": true, "src-delete-after": 5,
        "dest-uri": "amqp://", "dest-exchange": "amq.fanout", "reconnect-delay": 0,
    });
    pair.old.write(
        "PUT",
        "parameters/shovel/%2f/once",
        &json!({"value": shovel}),
    );
    pair.migrate(1);
    pair.wait_for_phase("finished");
    assert_eq!(get(&pair.new, upstream)["value"]["max-hops"], 2);
    assert_eq!(get(&pair.new, "parameters/shovel"), json!([]));
}

#[test]
fn a_session_that_has_ended_here_is_not_copied_again() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    let session = "stomp-subscription-door";
    pair.old.declare(session, session);
    pair.migrate(600);
    wait_for_binding(&pair, session);
    wait_for_copy(&pair, "before");
    let path = format!("queues/%2f/{session}");
    pair.new.write("DELETE", &path, &json!({}));
    publish(&pair.old, session, &["for the former session".to_owned()]);
    wait_for_copy(&pair, "after");
    assert_eq!(pair.new.request("GET", &path, "").0, 404);
    declare(&pair.new, session, &json!({}));
    pair.migrate(1);
    pair.wait_for_phase("finished");
    assert_eq!(get(&pair.new, &path)["messages"], 0);
    let left = get(&pair.new, "leveret/migration")["left_behind"].to_string();
    assert!(left.contains(session), "{left}");
}
