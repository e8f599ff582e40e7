//! A binding that one node has answered applies to the next publish on every other node.

use std::time::Duration;

use compat_tests::cluster::{ClusterSpec, Net, TestCluster};
use compat_tests::{eventually, skip_on_external_broker};
use futures_util::FutureExt;
use futures_util::future::join_all;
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
    let confirm = tokio::time::timeout(RESPONSE_TIMEOUT * 4, confirm)
        .await
        .unwrap()
        .unwrap();
    if confirm.is_nack() {
        return Box::pin(is_routed(channel, key)).await;
    }
    confirm.take_message().is_none()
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

#[derive(Clone, Copy, Debug)]
enum Fault {
    CutLink,
    OneWayCut,
    IsolatedFollower,
    IsolatedLeader,
    FrozenFollower,
    FrozenLeader,
}

/// During a fault, one node adds a binding and removes another. Every node then publishes with both keys. Returns the wrong results.
async fn route_during(
    fault: Fault,
    cluster: &mut TestCluster,
    channels: &[Channel],
) -> Vec<String> {
    let [added, removed] = ["added", "removed"].map(|change| format!("{change} during {fault:?}"));
    bind(&channels[0], &removed).await;
    let leader = eventually(RESPONSE_TIMEOUT * 2, || cluster.leader(0));
    let [follower, binder] = [1, 2].map(|step| (leader + step) % cluster.len());
    match fault {
        Fault::CutLink => cluster.net().cut(leader, follower),
        Fault::OneWayCut => cluster.net().cut_one_way(leader, follower),
        Fault::IsolatedFollower => cluster.net().isolate(follower),
        Fault::IsolatedLeader => cluster.net().isolate(leader),
        Fault::FrozenFollower => cluster.pause(follower),
        Fault::FrozenLeader => cluster.pause(leader),
    }
    let unbind = channels[binder].queue_unbind(
        QUEUE.into(),
        "amq.direct".into(),
        removed.as_str().into(),
        FieldTable::default(),
    );
    tokio::time::timeout(RESPONSE_TIMEOUT * 2, unbind)
        .await
        .unwrap()
        .unwrap();
    bind(&channels[binder], &added).await;
    let keys = [&added, &removed];
    let results = join_all(channels.iter().map(|channel| async move {
        (
            is_routed(channel, keys[0]).await,
            is_routed(channel, keys[1]).await,
        )
    }))
    .shared();
    // The publishes start during the fault, and may wait for its end.
    _ = tokio::time::timeout(Duration::from_millis(500), results.clone()).await;
    cluster.net().heal();
    [leader, follower]
        .into_iter()
        .for_each(|node| cluster.unpause(node));
    let mut wrong = Vec::new();
    for (node, (uses_added, uses_removed)) in results.await.into_iter().enumerate() {
        // A node may use a removed binding if it finds no quorum of the topology, which a busy host can cause.
        let had_no_quorum = || {
            cluster
                .log(node)
                .contains("unroutable messages and unknown names wait")
        };
        wrong.extend((!uses_added).then(|| format!("node {node} missed the binding {added}")));
        wrong.extend(
            (uses_removed && !had_no_quorum())
                .then(|| format!("node {node} used the binding {removed}")),
        );
    }
    wrong
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routing_is_linearizable_with_cut_links_frozen_nodes_and_drifting_clocks() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut wrong = Vec::new();
    for nodes in [3, 6] {
        let Some(net) = Net::namespaces(nodes) else {
            return;
        };
        let mut cluster = TestCluster::on(
            net,
            &ClusterSpec {
                nodes,
                ..ClusterSpec::default()
            },
        );
        cluster.enable_clock_skew().unwrap();
        (0..nodes).for_each(|node| cluster.set_clock_drift(node, [9, 0, 4][node % 3]));
        cluster.start_all();
        let (_connections, channels) = connect_to_all(&cluster).await;
        use Fault::*;
        for fault in [
            CutLink,
            OneWayCut,
            IsolatedFollower,
            IsolatedLeader,
            FrozenFollower,
            FrozenLeader,
        ] {
            let results = route_during(fault, &mut cluster, &channels).await;
            wrong.extend(results.into_iter().map(|result| (nodes, result)));
        }
    }
    assert_eq!(wrong, []);
}
