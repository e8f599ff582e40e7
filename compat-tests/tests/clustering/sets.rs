//! Broker sets that start while clients are connected, and dead-lettering between broker sets.

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};
use compat_tests::{Broker, eventually_async, skip_on_external_broker};
use lapin::Channel;
use lapin::options::{BasicGetOptions, BasicPublishOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};

/// The number of broker sets that the node leads, including the topology.
fn led_set_count(broker: &Broker) -> usize {
    let metrics = broker.metrics();
    let leading = |line: &&str| line.starts_with("leveret_set_leading{") && line.ends_with(" 1");
    metrics.lines().filter(leading).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queues_work_in_broker_sets_that_are_still_starting() {
    if skip_on_external_broker("broker sets") {
        return;
    }
    const SETS: usize = 64;
    let sets = SETS.to_string();
    let broker = Broker::start_with(&[
        ("leveret.cluster.sets_per_node", &sets),
        ("leveret.cluster.balance", "off"),
    ]);
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "first", FieldTable::default()).await;
    // A new queue goes to the broker set with the fewest queues, so each set is used as soon as it is known, long before its replica runs.
    let (mut queues, mut left) = (0, SETS);
    while left > 0 {
        let queue = format!("q{queues}");
        let options = QueueDeclareOptions::durable();
        let declaring =
            channel.queue_declare(queue.as_str().into(), options, FieldTable::default());
        declaring.await.expect("declared");
        assert!(
            publish_confirmed(&channel, &queue, b"x")
                .await
                .expect("an answer")
        );
        queues += 1;
        // The count includes the topology.
        left = match led_set_count(&broker) > SETS {
            true => left - 1,
            false => SETS,
        };
    }
    for queue in 0..queues {
        let options = BasicGetOptions { no_ack: true };
        let got = channel.basic_get(format!("q{queue}").into(), options);
        assert!(got.await.expect("an answer").is_some(), "q{queue}");
    }
}

async fn message_count(channel: &Channel, queue: &str) -> u32 {
    let options = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::default()
    };
    let found = channel.queue_declare(queue.into(), options, FieldTable::default());
    found.await.expect("it is there").message_count()
}

/// Publishes `count` messages that expire together, and waits until they are in the dead-letter queue.
async fn expire_together(strategy: Option<&str>, count: u32) {
    let broker = Broker::start();
    let connection = connect(broker.url()).await;
    let text = |text: &str| AMQPValue::LongString(text.into());
    let mut arguments = FieldTable::default();
    arguments.insert("x-dead-letter-exchange".into(), text(""));
    arguments.insert("x-dead-letter-routing-key".into(), text("dead"));
    arguments.insert("x-message-ttl".into(), AMQPValue::LongInt(1));
    if let Some(strategy) = strategy {
        arguments.insert("x-queue-type".into(), text("quorum"));
        arguments.insert("x-overflow".into(), text("reject-publish"));
        arguments.insert("x-dead-letter-strategy".into(), text(strategy));
    }
    let channel = channel_with_queue(&connection, "dead", FieldTable::default()).await;
    let transaction = connection.create_channel().await.expect("a channel");
    let durable = QueueDeclareOptions::durable();
    let declaring = transaction.queue_declare("dying".into(), durable, arguments);
    declaring.await.expect("declared");
    transaction.tx_select().await.expect("a transaction");
    for _ in 0..count {
        let options = BasicPublishOptions::default();
        let sent =
            transaction.basic_publish("".into(), "dying".into(), options, b"x", persistent());
        drop(sent.await.expect("sent"));
    }
    transaction.tx_commit().await.expect("committed");
    eventually_async(RESPONSE_TIMEOUT, || async {
        let all = message_count(&channel, "dead").await >= count;
        (all && message_count(&channel, "dying").await == 0).then_some(())
    })
    .await;
    // Any duplicate is in flight by now, so it arrives before this last dead letter.
    assert!(
        publish_confirmed(&channel, "dying", b"last")
            .await
            .expect("an answer")
    );
    eventually_async(RESPONSE_TIMEOUT, || async {
        (message_count(&channel, "dead").await > count).then_some(())
    })
    .await;
    assert_eq!(
        message_count(&channel, "dead").await,
        count + 1,
        "each once"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_expire_together_are_dead_lettered_at_least_once() {
    if !skip_on_external_broker("dead letters between sets") {
        expire_together(Some("at-least-once"), 200).await;
    }
}

/// The count exceeds the capacity of the leader's effect channel.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_burst_of_expired_messages_is_dead_lettered_exactly_once() {
    if !skip_on_external_broker("dead letters between sets") {
        expire_together(None, 40_000).await;
    }
}
