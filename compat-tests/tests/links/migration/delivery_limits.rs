//! Migrations, shovels and federation links must not use up the delivery limit of a quorum queue that they read.

use compat_tests::{Broker, Settings, eventually, skip_on_external_broker};
use serde_json::{Value, json};

use super::{Pair, declare, get, publish, set_policy, take, wait_for_depth};
use crate::common::rabbitmq::RabbitMq;
use crate::common::site::{LINK_TIMEOUT, Site, numbered};

/// The source then counts every requeue, as RabbitMQ does before 4.3.
const COUNT_REQUEUES: Settings<'_> = &[("leveret.count_every_return", "true")];

fn quorum(delivery_limit: u8) -> Value {
    json!({"x-queue-type": "quorum", "x-delivery-limit": delivery_limit})
}

fn sorted(mut bodies: Vec<String>) -> Vec<String> {
    bodies.sort();
    bodies
}

/// Interrupts the migration of ten messages into a queue that has room for three, and frees room after each interruption.
fn interrupt_migration(limit: &Value, delivery_limit: u8) {
    let Some(pair) = Pair::start(COUNT_REQUEUES) else {
        return;
    };
    declare(&pair.old, "jobs", &quorum(delivery_limit));
    declare(&pair.new, "jobs", limit);
    let sent = numbered("job", 10);
    publish(&pair.old, "jobs", &sent);
    let mut received = Vec::new();
    for attempt in 0..5 {
        pair.migrate(600 - attempt);
        received.extend(take(&pair.new, "jobs", 1));
        wait_for_depth(&pair.new, "jobs", 3);
        pair.wait_for_state("waiting for room");
    }
    received.extend(take(&pair.new, "jobs", 5));
    assert_eq!(sorted(received), sent);
}

#[test]
fn interrupting_a_migration_into_a_full_queue_requeues_nothing() {
    interrupt_migration(&json!({"x-max-length": 3}), 0);
}

#[test]
fn a_message_that_exceeds_the_room_in_bytes_is_requeued_at_most_once() {
    interrupt_migration(&json!({"x-max-length-bytes": 17}), 1);
}

fn start_shovel(pair: &Pair, mut definition: Value) {
    (definition["src-uri"], definition["src-queue"]) = (json!(pair.old.uri()), json!("jobs"));
    (definition["dest-uri"], definition["reconnect-delay"]) = (json!("amqp://"), json!(1));
    pair.new.write(
        "PUT",
        "parameters/shovel/%2f/move",
        &json!({"value": definition}),
    );
}

#[test]
fn a_shovel_whose_destination_fails_leaves_its_messages_in_the_source() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    declare(&pair.old, "jobs", &quorum(1));
    let sent = numbered("job", 3);
    publish(&pair.old, "jobs", &sent);
    start_shovel(&pair, json!({"dest-exchange": "missing"}));
    eventually(LINK_TIMEOUT, || {
        (pair.broker.log().matches("shovel started").count() > 3).then_some(())
    });
    pair.new
        .write("DELETE", "parameters/shovel/%2f/move", &json!({}));
    assert_eq!(sorted(take(&pair.old, "jobs", 3)), sent);
}

#[test]
fn a_shovel_that_reconnects_moves_only_the_rest_of_its_count() {
    let Some(pair) = Pair::start(&[]) else {
        return;
    };
    declare(&pair.old, "jobs", &json!({}));
    publish(&pair.old, "jobs", &numbered("early", 3));
    start_shovel(&pair, json!({"dest-queue": "jobs", "src-delete-after": 5}));
    eventually(LINK_TIMEOUT, || {
        (get(&pair.new, "shovels")[0]["forwarded"] == 3).then_some(())
    });
    pair.old.write("DELETE", "queues/%2f/jobs", &json!({}));
    eventually(LINK_TIMEOUT, || {
        (get(&pair.old, "queues/%2f/jobs")["consumers"] == 1).then_some(())
    });
    publish(&pair.old, "jobs", &numbered("late", 10));
    let result = eventually(LINK_TIMEOUT, || pair.new.list("leveret/shovels/%2f").pop());
    assert_eq!(result["forwarded"], 5);
}

#[test]
fn shovels_and_federation_links_keep_the_messages_that_their_destination_refuses() {
    if skip_on_external_broker("starting two brokers") {
        return;
    }
    let Some(rabbitmq) = RabbitMq::start() else {
        return;
    };
    let broker = Broker::start();
    let (old, new) = (&rabbitmq.site, &Site::of(&broker));
    let sent = numbered("job", 6);
    let refuses_above_one = json!({"x-max-length": 1, "x-overflow": "reject-publish"});

    declare(old, "jobs", &quorum(1));
    declare(new, "jobs", &refuses_above_one);
    publish(old, "jobs", &sent);
    let shovel = json!({"src-uri": old.uri(), "src-queue": "jobs", "dest-uri": "amqp://", "dest-queue": "jobs"});
    new.write(
        "PUT",
        "parameters/shovel/%2f/move",
        &json!({"value": shovel}),
    );
    assert_eq!(sorted(take(new, "jobs", 6)), sent);
    wait_for_depth(old, "jobs", 0);

    set_policy(
        old,
        "limit",
        "^federation:",
        0,
        &json!({"delivery-limit": 1}),
    );
    new.write(
        "PUT",
        "exchanges/%2f/work",
        &json!({"type": "fanout", "durable": true}),
    );
    new.write("POST", "bindings/%2f/e/work/q/jobs", &json!({}));
    new.federate("work", &json!({"uri": old.uri(), "queue-type": "quorum"}));
    new.wait_for_link("work", "running");
    for body in &sent {
        let message = json!({"routing_key": "", "payload": body, "payload_encoding": "string", "properties": {}});
        old.write("POST", "exchanges/%2f/work/publish", &message);
    }
    assert_eq!(sorted(take(new, "jobs", 6)), sent);
    eventually(LINK_TIMEOUT, || {
        let queues = old.list("queues");
        (queues.len() == 2 && queues.iter().all(|queue| queue["messages"] == 0)).then_some(())
    });

    // If the destination fails instead, each attempt costs a delivery, so the pauses grow.
    declare(old, "doomed", &quorum(20));
    publish(old, "doomed", &sent);
    let shovel = json!({
        "src-uri": old.uri(), "src-queue": "doomed", "dest-uri": "amqp://", "dest-exchange": "missing", "reconnect-delay": 1,
    });
    new.write(
        "PUT",
        "parameters/shovel/%2f/failing",
        &json!({"value": shovel}),
    );
    eventually(LINK_TIMEOUT, || {
        broker.log().contains("retrying in 9 s").then_some(())
    });
}
