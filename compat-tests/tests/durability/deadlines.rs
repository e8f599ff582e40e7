//! Deadlines across a restart: those that passed during the downtime take effect at startup, and the others later.
//!
//! The tests check whether a queue exists with a mandatory publish, which does not reset its expiry.

use std::time::{Duration, Instant};

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};
use compat_tests::{Broker, eventually, eventually_async, skip_on_external_broker};
use lapin::message::BasicGetMessage;
use lapin::options::{BasicGetOptions, BasicPublishOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Confirmation};

/// Passes while the broker is down.
const SHORT: Duration = Duration::from_millis(1500);
/// Passes after it is up again.
const LONG: Duration = Duration::from_secs(12);

fn arguments(pairs: &[(&str, AMQPValue)]) -> FieldTable {
    let mut table = FieldTable::default();
    for (key, value) in pairs {
        table.insert((*key).into(), value.clone());
    }
    table
}

fn millis(span: Duration) -> AMQPValue {
    AMQPValue::LongLongInt(i64::try_from(span.as_millis()).unwrap())
}

/// Declares a queue that dead-letters to `dead`, with an optional duration argument.
async fn declare_with_dead_letters(
    channel: &Channel,
    queue: &str,
    argument: Option<(&str, Duration)>,
    dead: &str,
) {
    let mut pairs = vec![
        (
            "x-dead-letter-exchange",
            AMQPValue::LongString(Vec::new().into()),
        ),
        (
            "x-dead-letter-routing-key",
            AMQPValue::LongString(dead.into()),
        ),
    ];
    pairs.extend(argument.map(|(name, span)| (name, millis(span))));
    for (name, table) in [(dead, FieldTable::default()), (queue, arguments(&pairs))] {
        let declared = channel.queue_declare(name.into(), QueueDeclareOptions::durable(), table);
        declared.await.expect("declared");
    }
}

/// Whether the default exchange still knows the queue.
async fn exists(channel: &Channel, queue: &str) -> bool {
    let options = BasicPublishOptions {
        mandatory: true,
        ..Default::default()
    };
    let sent = channel.basic_publish("".into(), queue.into(), options, b"?", persistent());
    match sent.await.expect("sent").await.expect("answered") {
        Confirmation::Ack(returned) => returned.is_none(),
        other => panic!("{other:?}"),
    }
}

async fn get(channel: &Channel, queue: &str) -> Option<BasicGetMessage> {
    let request = channel.basic_get(queue.into(), BasicGetOptions::default());
    request.await.expect("basic.get succeeds")
}

/// Waits for the next message of `queue`.
async fn wait_for_message(channel: &Channel, queue: &str) -> BasicGetMessage {
    eventually_async(RESPONSE_TIMEOUT, || get(channel, queue)).await
}

/// Stops or kills the broker, and restarts it when `deadline` has passed since `begin`.
fn down_until(broker: &mut Broker, graceful: bool, begin: Instant, deadline: Duration) {
    if graceful {
        broker.stop();
    } else {
        broker.kill();
    }
    eventually(RESPONSE_TIMEOUT, || {
        (begin.elapsed() > deadline).then_some(())
    });
    broker.restart();
}

/// Checks deadlines across a restart. Retries with more time if the host is too busy to check the short ones before the long ones pass.
async fn deadlines_across_a_restart(graceful: bool) {
    for long in [LONG, LONG * 5] {
        if check_deadlines(&mut Broker::start(), graceful, long).await {
            return;
        }
    }
    panic!("the short deadlines did not take effect before the long ones");
}

/// Returns false if the long deadlines had passed when the short ones were seen to take effect.
async fn check_deadlines(broker: &mut Broker, graceful: bool, long: Duration) -> bool {
    let declaring = Instant::now();
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "plain", FieldTable::default()).await;
    for (span, name) in [(SHORT, "short"), (long, "long")] {
        let dead = |kind: &str| format!("{kind}-{name}-dead");
        let ttl = Some(("x-message-ttl", span));
        declare_with_dead_letters(&channel, &format!("ttl-{name}"), ttl, &dead("ttl")).await;
        declare_with_dead_letters(&channel, &format!("own-{name}"), None, &dead("own")).await;
        let expires = arguments(&[("x-expires", millis(span))]);
        let queue = format!("expires-{name}");
        channel_with_queue(&connection, &queue, expires).await;
    }
    let begin = Instant::now();
    for (span, name) in [(SHORT, "short"), (long, "long")] {
        assert!(
            publish_confirmed(&channel, &format!("ttl-{name}"), b"ttl")
                .await
                .unwrap()
        );
        let properties = persistent().with_expiration(span.as_millis().to_string().into());
        let queue = format!("own-{name}");
        let options = BasicPublishOptions::default();
        let sent = channel.basic_publish("".into(), queue.into(), options, b"own", properties);
        assert!(sent.await.unwrap().await.unwrap().is_ack());
    }
    drop(connection);
    down_until(broker, graceful, begin, SHORT + Duration::from_millis(200));

    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "plain", FieldTable::default()).await;
    // The long deadlines have not taken effect, unless the check itself was slow enough for them to pass.
    for kind in ["ttl", "own"] {
        let early = get(&channel, &format!("{kind}-long-dead")).await;
        assert!(
            early.is_none() || begin.elapsed() > long,
            "{kind}: too early"
        );
    }
    let still_exists = exists(&channel, "expires-long").await;
    assert!(
        still_exists || declaring.elapsed() > long,
        "the queue went too early"
    );
    // The short deadlines have taken effect.
    for kind in ["ttl", "own"] {
        let dead = wait_for_message(&channel, &format!("{kind}-short-dead")).await;
        assert_eq!(dead.delivery.data, kind.as_bytes());
        assert!(get(&channel, &format!("{kind}-short")).await.is_none());
    }
    eventually_async(RESPONSE_TIMEOUT, || async {
        (!exists(&channel, "expires-short").await).then_some(())
    })
    .await;
    if begin.elapsed() >= long {
        return false;
    }
    // The long deadlines take effect when they are due.
    for kind in ["ttl", "own"] {
        let queue = format!("{kind}-long-dead");
        let dead = eventually_async(long + RESPONSE_TIMEOUT, || get(&channel, &queue)).await;
        assert_eq!(dead.delivery.data, kind.as_bytes());
        assert!(begin.elapsed() >= long, "{kind}: {:?}", begin.elapsed());
    }
    eventually_async(RESPONSE_TIMEOUT, || async {
        (!exists(&channel, "expires-long").await).then_some(())
    })
    .await;
    true
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ttl_and_queue_expiry_pass_while_a_killed_broker_is_down() {
    if skip_on_external_broker("killing the broker") {
        return;
    }
    deadlines_across_a_restart(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ttl_and_queue_expiry_pass_while_a_stopped_broker_is_down() {
    if skip_on_external_broker("stopping the broker") {
        return;
    }
    deadlines_across_a_restart(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_ends_leases_and_new_leases_get_their_own_deadline() {
    if skip_on_external_broker("killing the broker") {
        return;
    }
    for graceful in [false, true] {
        let mut broker = Broker::start();
        let begin = Instant::now();
        {
            let connection = connect(broker.url()).await;
            for (span, queue) in [(SHORT, "lease-short"), (LONG, "lease-long")] {
                let lease = arguments(&[("x-visibility-timeout", millis(span))]);
                let channel = channel_with_queue(&connection, queue, lease).await;
                assert!(
                    publish_confirmed(&channel, queue, queue.as_bytes())
                        .await
                        .unwrap()
                );
                let leased_at = Instant::now();
                let held = get(&channel, queue).await.expect("one");
                assert!(!held.redelivered);
                let leased = get(&channel, queue).await.is_none();
                assert!(leased || leased_at.elapsed() >= span, "it is leased");
            }
            down_until(&mut broker, graceful, begin, SHORT);
        }
        let connection = connect(broker.url()).await;
        let channel = connection.create_channel().await.expect("a channel");
        // The restart closed the consumer's connection, so even the lease that had time left has ended.
        let mut since = Instant::now();
        for queue in ["lease-long", "lease-short"] {
            since = Instant::now();
            let again = wait_for_message(&channel, queue).await;
            assert_eq!(again.delivery.data, queue.as_bytes());
            assert!(again.redelivered);
        }
        // A new lease ends at its deadline, although its channel stays open.
        let again = wait_for_message(&channel, "lease-short").await;
        assert_eq!(again.delivery.data, b"lease-short");
        let held = since.elapsed();
        assert!(held > SHORT / 2, "a new lease of {held:?}");
    }
}
