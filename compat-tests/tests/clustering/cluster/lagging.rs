//! A node is paused until its peers have purged the entries that it lacks. Its replicas catch up by snapshot, and its clients continue
//! undisturbed.

use std::time::Duration;

use compat_tests::cluster::{ClusterSpec, Sets, TestCluster};
use compat_tests::{eventually, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions, QueuePurgeOptions};
use lapin::types::FieldTable;
use lapin::{Channel, Consumer};

use super::depth;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};

const LAGGING: usize = 2;
/// The number of messages that each consumer receives before its node is paused.
const MESSAGES_BEFORE_PAUSE: usize = 5;
/// The messages per queue that exceed the 64 MiB of log that a broker set keeps behind a snapshot.
const MESSAGES_TO_PURGE: usize = 80;
/// The pause between later messages. A leader keeps its log for a member that has responded in the last seconds, and a fast host would
/// otherwise reach the limit on messages in that time.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(250);
/// The limit on messages per queue.
const MAX_MESSAGES: usize = 600;
const BODY_BYTES: usize = 1024 * 1024;
const PREFETCH: u16 = 10;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const INSTALLED: &str = "a snapshot of the leader was installed";

fn body(number: usize) -> Vec<u8> {
    let mut body = vec![b'.'; BODY_BYTES];
    body[..8].copy_from_slice(&u64::try_from(number).unwrap().to_be_bytes());
    body
}

fn number(delivery: &Delivery) -> usize {
    assert_eq!(delivery.data.len(), BODY_BYTES);
    let number = u64::from_be_bytes(delivery.data[..8].try_into().unwrap());
    usize::try_from(number).unwrap()
}

async fn consumer(channel: &Channel, queue: &str, no_ack: bool) -> Consumer {
    let options = BasicConsumeOptions {
        no_ack,
        ..BasicConsumeOptions::default()
    };
    let consuming =
        channel.basic_consume(queue.into(), queue.into(), options, FieldTable::default());
    consuming.await.expect("subscribed")
}

async fn next(from: &mut Consumer) -> Delivery {
    let next = tokio::time::timeout(RESPONSE_TIMEOUT, from.next()).await;
    let next = next.expect("a delivery in time");
    next.expect("a consumer that was not cancelled").unwrap()
}

/// Whether the other nodes have purged every broker set's log beyond the entries applied in `known`.
fn logs_purged_beyond(cluster: &TestCluster, known: &Sets) -> bool {
    let others: Vec<Sets> = (0..LAGGING).filter_map(|node| cluster.sets(node)).collect();
    let mut sets = known.iter().filter(|(set, _)| **set != 0);
    others.len() == LAGGING
        && sets.all(|(set, known)| {
            let mut purged = others.iter().filter_map(|sets| Some(sets.get(set)?.purged));
            purged.all(|purged| purged > known.applied)
        })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_get_each_message_once_after_their_node_catches_up_by_snapshot() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        settings: vec![
            ("leveret.segment_size", "4MiB".to_owned()),
            ("leveret.snapshot_every", "4MiB".to_owned()),
            // A busy host may need more than the default minute to fill the logs while the node is paused.
            ("consumer_disconnected_timeout", "900000".to_owned()),
            // Each queue must stay in its own broker set, whatever the load.
            ("leveret.cluster.balance", "off".to_owned()),
        ],
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster.wait_balanced();
    let elsewhere = connect(&cluster.url(0)).await;
    let connection = connect(&cluster.url(LAGGING)).await;
    let queues = ["acked", "automatic", "more"];
    let channel = connection.create_channel().await.unwrap();
    let limit = channel.basic_qos(PREFETCH, BasicQosOptions::default());
    limit.await.unwrap();
    let (mut consumers, mut publishers) = (Vec::new(), Vec::new());
    for (index, queue) in queues.iter().enumerate() {
        publishers.push(channel_with_queue(&elsewhere, queue, FieldTable::default()).await);
        consumers.push(consumer(&channel, queue, index % 2 == 1).await);
    }
    for (publisher, queue) in publishers.iter().zip(queues) {
        for message in 0..MESSAGES_BEFORE_PAUSE {
            assert!(
                publish_confirmed(publisher, queue, &body(message))
                    .await
                    .unwrap()
            );
        }
    }
    let mut held = Vec::new();
    for (index, from) in consumers.iter_mut().enumerate() {
        for message in 0..MESSAGES_BEFORE_PAUSE {
            let delivery = next(from).await;
            assert_eq!(number(&delivery), message);
            if index % 2 == 0 {
                held.push(delivery);
            }
        }
    }
    let known = eventually(RESPONSE_TIMEOUT, || cluster.sets(LAGGING));
    cluster.pause(LAGGING);
    let mut end = MESSAGES_BEFORE_PAUSE;
    while !logs_purged_beyond(&cluster, &known) {
        assert!(end < MAX_MESSAGES, "the logs were not purged");
        for (publisher, queue) in publishers.iter().zip(queues) {
            assert!(
                publish_confirmed(publisher, queue, &body(end))
                    .await
                    .unwrap()
            );
        }
        end += 1;
        if end > MESSAGES_TO_PURGE {
            tokio::time::sleep(PUBLISH_INTERVAL).await;
        }
    }
    cluster.unpause(LAGGING);
    eventually(WAIT_TIMEOUT, || {
        let installed = cluster.log(LAGGING).matches(INSTALLED).count();
        (installed >= queues.len()).then_some(())
    });
    for delivery in held {
        delivery.ack(BasicAckOptions::default()).await.unwrap();
    }
    for (index, from) in consumers.iter_mut().enumerate() {
        for message in MESSAGES_BEFORE_PAUSE..end {
            let delivery = next(from).await;
            assert_eq!(number(&delivery), message, "{}", queues[index]);
            assert!(!delivery.redelivered, "{message} of {}", queues[index]);
            if index % 2 == 0 {
                delivery.ack(BasicAckOptions::default()).await.unwrap();
            }
        }
    }
    connection.close(200, "done".into()).await.unwrap();
    for queue in queues {
        for node in 0..cluster.len() {
            assert_eq!(
                depth(&cluster.url(node), queue).await,
                0,
                "{queue} at {node}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscription_that_waits_for_a_quorum_survives_a_snapshot() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        nodes: 5,
        settings: vec![
            ("leveret.segment_size", "4MiB".to_owned()),
            ("leveret.snapshot_every", "4MiB".to_owned()),
            ("consumer_disconnected_timeout", "900000".to_owned()),
            ("leveret.cluster.balance", "off".to_owned()),
            ("leveret.cluster.failover_after", "4".to_owned()),
        ],
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster.wait_balanced();
    // Broker set 3 is on the lagging node and the two after it.
    let (set, peers) = (3, [LAGGING + 1, LAGGING + 2]);
    let elsewhere = connect(&cluster.url(0)).await;
    let publisher = channel_with_queue(&elsewhere, "jobs", FieldTable::default()).await;
    channel_with_queue(&elsewhere, "filler", FieldTable::default()).await;
    for queue in ["jobs", "filler"] {
        eventually(WAIT_TIMEOUT, || {
            cluster.run_cluster_command(0, &["move", queue, "3"]).ok()
        });
    }
    let connection = connect(&cluster.url(LAGGING)).await;
    let channel = channel_with_queue(&connection, "jobs", FieldTable::default()).await;
    for message in 0..MESSAGES_BEFORE_PAUSE {
        assert!(
            publish_confirmed(&channel, "jobs", &body(message))
                .await
                .unwrap()
        );
    }
    let view = |node| eventually(WAIT_TIMEOUT, || cluster.sets(node)?.remove(&set));
    // The node may find some more entries in its sockets when it resumes.
    let reachable = view(LAGGING).applied + 20;
    cluster.pause(LAGGING);
    let mut count = 0;
    while peers.iter().any(|peer| view(*peer).purged <= reachable) {
        assert!(count < MAX_MESSAGES, "the logs were not purged");
        assert!(
            publish_confirmed(&publisher, "filler", &body(count))
                .await
                .unwrap()
        );
        publisher
            .queue_purge("filler".into(), QueuePurgeOptions::default())
            .await
            .unwrap();
        count += 1;
        if count > MESSAGES_TO_PURGE {
            tokio::time::sleep(PUBLISH_INTERVAL).await;
        }
    }
    peers.into_iter().for_each(|peer| cluster.kill(peer));
    cluster.unpause(LAGGING);

    // The node answers when the queue has failed over.
    let mut consumer = tokio::time::timeout(WAIT_TIMEOUT, consumer(&channel, "jobs", false))
        .await
        .unwrap();
    peers.into_iter().for_each(|peer| cluster.spawn(peer));
    eventually(WAIT_TIMEOUT, || {
        cluster.log(LAGGING).contains(INSTALLED).then_some(())
    });
    for message in 0..MESSAGES_BEFORE_PAUSE {
        let delivery = next(&mut consumer).await;
        assert_eq!((number(&delivery), delivery.redelivered), (message, false));
    }
}
