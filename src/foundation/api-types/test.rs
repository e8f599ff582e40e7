//! Tests that the types read and write the released JSON, and read the responses of other releases.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, from_value, json};

use crate::configuration::ConfigurationRow;
use crate::control::{ErrorBody, ListenerCertificates, MessageSizeBucket, NodeStatus, Phase};
use crate::keys::CreatedAccessKey;
use crate::messages::{MessagePage, RewindResult};
use crate::protocols::StreamConsumerRow;
use crate::rows::FederationLinkRow;
use crate::sets::{ReplicaStatus, SetStatus};
use crate::shovels::{ShovelRow, ShovelRowState};
use crate::trace::TracePage;

/// Checks that no field is lost, added or changed between reading and writing.
#[track_caller]
fn round_trip<T: Serialize + DeserializeOwned>(released: Value) -> T {
    let read: T = from_value(released.clone()).unwrap();
    assert_eq!(json!(read), released);
    read
}

#[test]
fn control_responses_keep_their_shape() {
    round_trip::<NodeStatus>(json!({
        "node": "n@h", "state": "running", "pid": 7, "data_dir": "/d", "config_files": ["/c"], "log_files": ["<stdout>"],
        "version": "4.1.0", "product": "p", "product_version": "0.3.0", "memory_high_watermark": {"relative": 0.6},
        "environment": {"heartbeat": 60}, "variables": {}, "awaits_founders": false,
    }));
    round_trip::<MessageSizeBucket>(json!({"up_to": null, "count": 3}));
    let certificates =
        json!([{"subject": "CN=a", "issuer": "CN=b", "serial": "1", "validity": "x - y"}]);
    let mut listener = json!({
        "node": "n@h", "protocol": "amqp/ssl", "interface": "::", "port": 5671, "certfile": "/a", "certificates": certificates,
    });
    round_trip::<ListenerCertificates>(listener.clone());
    (listener["cacertfile"], listener["authorities"]) = (json!("/b"), certificates);
    round_trip::<ListenerCertificates>(listener);
}

#[test]
fn only_the_error_of_a_phase_means_that_the_node_is_not_serving() {
    let phase = |error: Value| {
        round_trip::<ErrorBody>(json!({"error": error, "reason": "r"})).not_serving()
    };
    for expected in [Phase::Booting, Phase::Stopped, Phase::Stopping] {
        assert_eq!(phase(json!(expected)), Some(expected));
    }
    assert_eq!(phase(json!("busy")), None);
}

#[test]
fn api_rows_keep_their_shape() {
    round_trip::<CreatedAccessKey>(
        json!({"id": "i", "user": "u", "vhost": "/", "created_at": 5, "note": "", "secret": "s"}),
    );
    round_trip::<ConfigurationRow>(json!({
        "key": "heartbeat", "value": "7", "default": "60", "source": "file", "place": "x.conf:3", "reloaded": false,
        "needs_restart": true, "after_restart": null, "about": "a", "without_effect": null,
    }));
    round_trip::<SetStatus>(json!({
        "id": 1, "name": "set 1", "leader": null, "preferred_leader": "n1", "term": null, "queues": 7, "log_bytes": null,
        "retiring": false, "state": "normal", "disk_used": 40,
        "load": {"utilisation": 71, "rate": 900, "commit_micros": 1500, "message_bytes": 3},
        "members": [{
            "node": "n1", "state": "away", "entries_behind": null, "last_contact_ms": null,
            "last_entry": null, "last_applied": null, "log_bytes": null,
        }],
    }));
    round_trip::<ReplicaStatus>(json!({
        "set": 1, "leading": true, "leader": 2, "term": 5, "last": 20, "applied": 19, "log_bytes": 30, "voters": [1, 2],
        "learners": [], "progress": [{"node": 2, "behind": 0, "silent_ms": null}],
    }));
}

#[test]
fn pages_mention_gaps_only_if_there_are_any() {
    round_trip::<MessagePage>(json!({"items": [], "next": null}));
    let message = json!({
        "exchange": "", "routing_key": "q", "redelivered": true, "properties": {"priority": 1},
        "payload": "hi", "payload_encoding": "string", "payload_bytes": 2,
        "position": "7.0", "set": 0, "published_at": 5, "acquired_count": 1, "delivery_count": 0, "leased_until": 9,
    });
    round_trip::<MessagePage>(json!({"items": [message], "next": 4, "unreadable": 1}));
    round_trip::<TracePage>(json!({"items": [], "next": null}));
    round_trip::<TracePage>(json!({"items": [], "next": 9, "incomplete": true}));
}

#[test]
fn a_rewind_is_a_copy_only_if_it_names_a_shovel() {
    let mut result = json!({"messages": 0, "message_bytes": 0, "first_published_at": null, "last_published_at": null, "dry_run": true});
    assert_eq!(round_trip::<RewindResult>(result.clone()).copy, None);
    (
        result["shovel"],
        result["messages_retained"],
        result["kept_since"],
    ) = (json!("rewind q"), json!(2), json!(9));
    assert!(round_trip::<RewindResult>(result).copy.is_some());
}

#[test]
fn a_shovel_row_has_the_fields_of_its_state() {
    let running = |remaining: Value| {
        json!({
            "state": "running", "src_uri": "amqp://", "dest_uri": "amqp://", "src_protocol": "amqp091", "dest_protocol": "amqp091",
            "src_queue_declared": false, "dest_queue_declared": true, "blocked_status": "running", "remaining": remaining,
            "pending": 1, "forwarded": 2, "examined": 3, "src_queue": "q", "dest_exchange_key": "k",
        })
    };
    let terminated = json!({"state": "terminated", "reason": "r"});
    for mut row in [
        json!({"state": "starting"}),
        terminated,
        running(json!(4)),
        running(json!("unlimited")),
    ] {
        for key in ["node", "timestamp", "name", "vhost", "type"] {
            row[key] = json!(key);
        }
        assert_eq!(
            round_trip::<ShovelRow>(row.clone()).state.name(),
            row["state"]
        );
    }
}

#[test]
fn a_federation_link_has_only_the_fields_of_its_type_and_status() {
    for mut row in [
        json!({"type": "exchange", "exchange": "x", "upstream_exchange": "y", "status": "error", "error": "e", "lag": null}),
        json!({
            "type": "queue", "queue": "q", "upstream_queue": "r", "consumer_tag": "t", "status": "running", "lag": 1,
            "local_connection": "c", "local_channel": {"name": "c (1)"}, "warning": "w",
        }),
    ] {
        for key in ["node", "vhost", "upstream", "id", "uri", "timestamp"] {
            row[key] = json!(key);
        }
        row["forwarded"] = json!(2);
        round_trip::<FederationLinkRow>(row);
    }
}

#[test]
fn responses_of_other_releases_are_read() {
    let older: NodeStatus = from_value(json!({"node": "n@h", "state": "stopped"})).unwrap();
    assert_eq!(
        (&*older.node, older.state, older.pid),
        ("n@h", Phase::Stopped, 0)
    );
    let newer: NodeStatus = from_value(json!({"state": "upgrading", "more": 1})).unwrap();
    assert_eq!(newer.state, Phase::Unknown);
    let older: ShovelRow =
        from_value(json!({"name": "s", "state": "running", "forwarded": 2, "src_queue": "q"}))
            .unwrap();
    assert!(
        matches!(older.state, ShovelRowState::Running(running) if running.forwarded == 2 && running.remaining.count().is_none())
    );
    let newer: ShovelRow = from_value(json!({"state": "paused"})).unwrap();
    assert_eq!(newer.state, ShovelRowState::Starting);
}

#[test]
fn a_node_row_is_passed_on_unchanged() {
    use crate::rows::{NodeProcess, NodeRow};
    let down = json!({
        "name": "a", "type": "disc", "role": "data", "zone": null, "running": false,
        "being_drained": false, "partitions": [], "enabled_plugins": [],
    });
    let mut up = json!(NodeProcess::default());
    for (name, value) in down.as_object().into_iter().flatten() {
        up[name] = value.clone();
    }
    up["fd_used"] = json!(7);
    for (sent, has_process) in [(down, false), (up, true)] {
        let row: NodeRow = serde_json::from_value(sent.clone()).unwrap_or_default();
        assert_eq!(row.report.process.is_some(), has_process);
        assert_eq!(json!(row), sent);
    }
}

#[test]
fn migrated_queue_state_keeps_its_text() {
    use crate::migration::QueueState;

    for (state, text) in [
        (QueueState::Unknown, ""),
        (
            QueueState::Unavailable,
            "failed: it is unavailable at the source",
        ),
        (QueueState::UncopiedStream, "stream: not copied"),
        (QueueState::Deleted, "deleted at the source"),
        (QueueState::Ended, "ended by the operator"),
        (
            QueueState::Skipped("exclusive".into()),
            "skipped: exclusive",
        ),
        (QueueState::Failed("a: b".into()), "failed: a: b"),
        (QueueState::Other("bridged".into()), "bridged"),
    ] {
        let sent = serde_json::json!(state);
        assert_eq!(sent, text);
        assert_eq!(serde_json::from_value::<QueueState>(sent).ok(), Some(state));
    }
}

#[test]
fn stream_consumer_is_read_from_the_table_of_the_protocol() {
    let table = json!({
        "subscription_id": 255, "stream": "s", "credits": 1, "consumed": 2, "offset": 3, "offset_lag": 4, "active": true,
        "activity_status": "up", "properties": {"name": "group"},
    });
    let mut row = json!(serde_json::from_value::<StreamConsumerRow>(table.clone()).unwrap());
    for added in ["queue", "node", "connection_details"] {
        assert!(row.as_object_mut().unwrap().remove(added).is_some());
    }
    assert_eq!(row, table);
}
