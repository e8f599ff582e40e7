//! Restarting a node after its cluster has grown, and requeueing the messages assigned to the consumers of a lost node.

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};
use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{eventually, eventually_async, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::{BasicConsumeOptions, BasicGetOptions, QueueDeclareOptions};
use lapin::types::FieldTable;

fn standalone_node(settings: Vec<(&str, String)>) -> TestCluster {
    let spec = ClusterSpec {
        nodes: 1,
        settings,
        ..ClusterSpec::default()
    };
    let mut standalone_node = TestCluster::new(&spec);
    standalone_node.start_all();
    standalone_node
}

/// The number of members in the topology's Raft group, according to its leader.
fn topology_member_count(node: &TestCluster) -> Option<usize> {
    let status = node.run_cluster_command(0, &["status", "--json"]).ok()?;
    let status: serde_json::Value = serde_json::from_str(&status).ok()?;
    let replicas = status["replicas"].as_array()?;
    let leads = |row: &&serde_json::Value| row["set"] == 0 && row["role"] == "leader";
    Some(replicas.iter().find(leads)?["group"].as_array()?.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_node_restarts_after_its_cluster_has_grown() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut first = standalone_node(Vec::new());
    let channel =
        channel_with_queue(&connect(&first.url(0)).await, "kept", FieldTable::default()).await;
    assert!(
        publish_confirmed(&channel, "kept", b"from the beginning")
            .await
            .unwrap()
    );
    let join = || vec![("leveret.cluster.join", first.peer_address(0))];
    let others = [standalone_node(join()), standalone_node(join())];
    eventually(RESPONSE_TIMEOUT, || {
        (topology_member_count(&others[0])? == 3).then_some(())
    });
    first.terminate(0);
    first.wait_for_clean_exit(0);
    first.spawn(0);
    first.wait_ready(0);
    for node in [&others[0], &others[1], &first] {
        let channel = connect(&node.url(0)).await.create_channel().await.unwrap();
        let passive = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::default()
        };
        let found = channel.queue_declare("kept".into(), passive, FieldTable::default());
        assert_eq!(found.await.expect("one topology").message_count(), 1);
    }
}

/// Gets messages until `count` distinct bodies have arrived.
async fn get_all(url: &str, queue: &str, count: usize) {
    let channel = connect(url).await.create_channel().await.unwrap();
    let mut bodies = std::collections::BTreeSet::new();
    while bodies.len() < count {
        let got = eventually_async(RESPONSE_TIMEOUT, async || {
            let options = BasicGetOptions { no_ack: true };
            channel.basic_get(queue.into(), options).await.unwrap()
        });
        bodies.insert(got.await.delivery.data.clone());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_assigned_to_consumers_of_a_lost_node_are_requeued() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        settings: vec![("consumer_disconnected_timeout", "3000".to_owned())],
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster.wait_balanced();
    eventually(RESPONSE_TIMEOUT, || {
        let flags = cluster.run_tool(0, "rabbitmqctl list_feature_flags").ok()?;
        (!flags.contains("disabled")).then_some(())
    });
    let channel = channel_with_queue(
        &connect(&cluster.url(0)).await,
        "leased",
        FieldTable::default(),
    )
    .await;
    for number in 0..20_u8 {
        assert!(
            publish_confirmed(&channel, "leased", &[number])
                .await
                .unwrap()
        );
    }
    let lost = connect(&cluster.url(1)).await;
    let consumer = channel_with_queue(&lost, "automatic", FieldTable::default()).await;
    // Keep the streams, because dropping one cancels its consumer.
    let mut consuming = Vec::new();
    for (queue, no_ack) in [("leased", false), ("automatic", true)] {
        let options = BasicConsumeOptions {
            no_ack,
            ..BasicConsumeOptions::default()
        };
        let subscribing =
            consumer.basic_consume(queue.into(), "".into(), options, FieldTable::default());
        let mut deliveries = subscribing.await.expect("consuming");
        if !no_ack {
            for _ in 0..20 {
                deliveries.next().await.expect("one").expect("a delivery");
            }
        }
        consuming.push(deliveries);
    }
    cluster.kill(1);
    cluster.reap(1);
    // These are confirmed while the broker set still considers the dead node's consumer active.
    for number in 0..20_u8 {
        assert!(
            publish_confirmed(&channel, "automatic", &[number])
                .await
                .unwrap()
        );
    }
    let name = cluster.name(1).to_owned();
    cluster.run_cluster_command(0, &["forget", &name]).unwrap();
    get_all(&cluster.url(0), "leased", 20).await;
    get_all(&cluster.url(0), "automatic", 20).await;
}
