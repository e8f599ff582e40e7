//! A node whose copy of the topology lags drops nothing because of that.

use compat_tests::cluster::{ClusterSpec, Net, TestCluster};
use compat_tests::{eventually_async, skip_on_external_broker};
use lapin::types::{AMQPValue, FieldTable};

use crate::common::load::depth;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};

/// Enough queues that every broker set gets some.
const QUEUES: u32 = 9;

fn expiring_into_work() -> FieldTable {
    let mut arguments = FieldTable::default();
    let text = |text: &str| AMQPValue::LongString(text.into());
    arguments.insert("x-message-ttl".into(), AMQPValue::LongInt(0));
    arguments.insert("x-dead-letter-exchange".into(), text(""));
    arguments.insert("x-dead-letter-routing-key".into(), text("work"));
    arguments
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_keeps_the_dead_letters_of_a_queue_that_it_does_not_know_yet() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let Some(net) = Net::namespaces(3) else {
        return;
    };
    let mut cluster = TestCluster::on(net, &ClusterSpec::default());
    cluster.start_all();
    cluster.wait_balanced();
    let leader = compat_tests::eventually(RESPONSE_TIMEOUT, || cluster.leader(0));
    let (lagging, third) = ((leader + 1) % 3, (leader + 2) % 3);
    let url = cluster.url(third);
    let connection = connect(&url).await;
    channel_with_queue(&connection, "work", FieldTable::default()).await;

    cluster.net().cut(leader, lagging);
    for number in 0..QUEUES {
        let queue = format!("retry{number}");
        let channel = channel_with_queue(&connection, &queue, expiring_into_work()).await;
        assert!(publish_confirmed(&channel, &queue, b"job").await.unwrap());
    }
    cluster.net().heal();
    eventually_async(RESPONSE_TIMEOUT * 2, || async {
        (depth(&url, "work").await >= QUEUES).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_keeps_the_dead_letters_for_a_queue_that_has_moved_without_its_knowledge() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let Some(net) = Net::namespaces(3) else {
        return;
    };
    let spec = ClusterSpec {
        settings: vec![("consumer_disconnected_timeout", "5000".to_owned())],
        ..ClusterSpec::default()
    };
    let mut cluster = TestCluster::on(net, &spec);
    cluster.start_all();
    cluster.wait_balanced();
    let leader = compat_tests::eventually(RESPONSE_TIMEOUT, || cluster.leader(0));
    let (lagging, third) = ((leader + 1) % 3, (leader + 2) % 3);
    let url = cluster.url(third);
    let connection = connect(&url).await;
    let channel = channel_with_queue(&connection, "work", FieldTable::default()).await;
    for number in 0..QUEUES {
        channel_with_queue(&connection, &format!("retry{number}"), expiring_into_work()).await;
    }
    let move_to_set_of = |cluster: &TestCluster, node| {
        compat_tests::eventually(RESPONSE_TIMEOUT * 3, || {
            let set = (1..=3).find(|set| cluster.leader(*set) == Some(node))?;
            cluster
                .run_cluster_command(leader, &["move", "work", &set.to_string()])
                .ok()
        })
    };
    // The lagging node can reach the third one, and so the queue's old partition.
    move_to_set_of(&cluster, third);

    cluster.net().cut(leader, lagging);
    move_to_set_of(&cluster, leader);
    for number in 0..QUEUES {
        assert!(
            publish_confirmed(&channel, &format!("retry{number}"), b"job")
                .await
                .unwrap()
        );
    }
    cluster.net().heal();
    eventually_async(RESPONSE_TIMEOUT * 2, || async {
        (depth(&url, "work").await >= QUEUES).then_some(())
    })
    .await;
}
