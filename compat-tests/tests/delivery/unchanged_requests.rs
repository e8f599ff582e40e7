//! A declaration that changes nothing writes nothing, and still has the current counts.

use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{eventually, skip_on_external_broker};
use lapin::options::{ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, ExchangeKind};

use crate::common::{RESPONSE_TIMEOUT, connect, publish_confirmed};

const ROUNDS: u64 = 50;

/// Declares an exchange, a queue and a binding. Returns the queue's number of messages.
async fn declare_all(channel: &Channel, queue: &str, arguments: &FieldTable) -> u32 {
    let (options, none) = (ExchangeDeclareOptions::default(), FieldTable::default);
    channel
        .exchange_declare("web".into(), ExchangeKind::Direct, options, none())
        .await
        .unwrap();
    let declared = channel
        .queue_declare(
            queue.into(),
            QueueDeclareOptions::durable(),
            arguments.clone(),
        )
        .await
        .unwrap();
    channel
        .queue_bind(
            queue.into(),
            "web".into(),
            queue.into(),
            QueueBindOptions::default(),
            none(),
        )
        .await
        .unwrap();
    declared.message_count()
}

/// Returns the number of entries in all logs.
fn entries(cluster: &TestCluster) -> u64 {
    eventually(RESPONSE_TIMEOUT, || {
        let sets = cluster.sets(0)?.into_keys();
        sets.map(|set| Some(cluster.sets(cluster.leader(set)?)?.get(&set)?.applied))
            .sum()
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_declarations_write_only_to_renew_an_expiry() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start_with_access_node(ClusterSpec::default());
    let (plain, mut expiring) = (FieldTable::default(), FieldTable::default());
    expiring.insert("x-expires".into(), AMQPValue::LongInt(3_600_000));
    let mut clients = Vec::new();
    for node in 0..cluster.len() {
        let connection = connect(&cluster.url(node)).await;
        let channel = connection.create_channel().await.unwrap();
        channel.confirm_select(Default::default()).await.unwrap();
        declare_all(&channel, "expiring", &expiring).await;
        clients.push((channel, connection));
    }

    for (published, (publisher, _)) in (1..).zip(clients.iter().cycle().take(20)) {
        declare_all(publisher, "jobs", &plain).await;
        assert!(publish_confirmed(publisher, "jobs", b"job").await.unwrap());
        for (channel, _) in &clients {
            assert_eq!(declare_all(channel, "jobs", &plain).await, published);
        }
    }

    for (node, (channel, _)) in clients.iter().enumerate() {
        let before = entries(&cluster);
        for _ in 0..ROUNDS {
            declare_all(channel, "jobs", &plain).await;
        }
        // A leader that has been starved of CPU time has no lease, and writes an entry after all.
        let between = entries(&cluster);
        assert!(
            between - before < ROUNDS / 2,
            "node {node} has written {} entries",
            between - before
        );
        for _ in 0..ROUNDS {
            declare_all(channel, "expiring", &expiring).await;
        }
        eventually(RESPONSE_TIMEOUT, || {
            (entries(&cluster) >= between + ROUNDS).then_some(())
        });
    }
}
