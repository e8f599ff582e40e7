//! A binding that one node has answered applies to the next publish on every other node.

use compat_tests::cluster::{ClusterSpec, Net, TestCluster};
use compat_tests::{eventually, skip_on_external_broker};
use lapin::options::{BasicPublishOptions, QueueBindOptions};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Connection};

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect};

const QUEUE: &str = "bound";

async fn connect_to_all(cluster: &TestCluster) -> (Vec<Connection>, Vec<Channel>) {
    let (mut connections, mut channels) = (Vec::new(), Vec::new());
    for node in 0..cluster.len() {
        connections.push(connect(&cluster.url(node)).await);
        channels.push(channel_with_queue(&connections[node], QUEUE, FieldTable::default()).await);
    }
    (connections, channels)
}

async fn bind(channel: &Channel, key: &str) {
    let bound = channel.queue_bind(
        QUEUE.into(),
        "amq.direct".into(),
        key.into(),
        QueueBindOptions::default(),
        FieldTable::default(),
    );
    tokio::time::timeout(RESPONSE_TIMEOUT * 2, bound)
        .await
        .unwrap()
        .unwrap();
}

async fn is_routed(channel: &Channel, key: &str) -> bool {
    let mandatory = BasicPublishOptions {
        mandatory: true,
        ..BasicPublishOptions::default()
    };
    let confirm = channel
        .basic_publish(
            "amq.direct".into(),
            key.into(),
            mandatory,
            b"",
            BasicProperties::default(),
        )
        .await
        .unwrap();
    tokio::time::timeout(RESPONSE_TIMEOUT * 2, confirm)
        .await
        .unwrap()
        .unwrap()
        .take_message()
        .is_none()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_sees_the_binding_that_another_node_has_just_answered() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        nodes: 6,
        ..ClusterSpec::default()
    });
    cluster.start_all();
    let (_connections, channels) = connect_to_all(&cluster).await;
    for round in 0..72 {
        bind(&channels[round % 6], &round.to_string()).await;
        assert!(
            is_routed(&channels[round / 6 % 6], &round.to_string()).await,
            "round {round}"
        );
    }
    cluster.pause(5);
    bind(&channels[0], "while frozen").await;
    let (is_routed, ()) =
        tokio::join!(biased; is_routed(&channels[5], "while frozen"), async { cluster.unpause(5) });
    assert!(is_routed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_behind_a_cut_link_catches_up_and_serves_through_a_peer() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let Some(net) = Net::namespaces(3) else {
        return;
    };
    let mut cluster = TestCluster::on(net, &ClusterSpec::default());
    cluster.start_all();
    let (_connections, channels) = connect_to_all(&cluster).await;
    let leader = eventually(RESPONSE_TIMEOUT, || cluster.leader(0));
    let [cut_off, third] = [1, 2].map(|step| (leader + step) % 3);
    cluster.net().cut(leader, cut_off);
    for (key, binder, publisher) in [("to", third, cut_off), ("from", cut_off, leader)] {
        bind(&channels[binder], key).await;
        assert!(is_routed(&channels[publisher], key).await);
    }
    assert!(!is_routed(&channels[cut_off], "unbound").await);
    eventually(RESPONSE_TIMEOUT, || {
        cluster
            .log(cut_off)
            .contains("another node relays")
            .then_some(())
    });
    cluster.net().heal();
    assert!(is_routed(&channels[cut_off], "to").await);
}
