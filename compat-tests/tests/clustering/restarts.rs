//! What clients and operators learn when a node stops.

use compat_tests::cluster::TestCluster;
use compat_tests::{eventually, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;
use serde_json::Value;

use super::zones::api;
use crate::common::{RESPONSE_TIMEOUT, connect, publish_confirmed};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_names_its_non_durable_messages_and_releases_their_queues_before_its_clients()
 {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    let connections = [
        connect(&cluster.url(0)).await,
        connect(&cluster.url(1)).await,
    ];
    let declare = async |node: usize| {
        let channel = connections[node].create_channel().await.unwrap();
        channel.confirm_select(Default::default()).await.unwrap();
        let queue = channel
            .queue_declare(
                "cache".into(),
                QueueDeclareOptions::default(),
                FieldTable::default(),
            )
            .await
            .unwrap();
        (channel, queue.message_count() + queue.consumer_count())
    };
    let (channel, _) = declare(0).await;
    assert!(
        publish_confirmed(&channel, "cache", b"brief")
            .await
            .unwrap()
    );
    let check = api(
        &cluster,
        "GET",
        "/api/health/checks/node-is-quorum-critical",
        &Value::Null,
    );
    assert!(
        check["warning"]
            .as_str()
            .unwrap()
            .contains("queue 'cache' in vhost '/' has 1"),
        "{check}"
    );

    let consuming = channel.basic_consume(
        "cache".into(),
        "".into(),
        Default::default(),
        FieldTable::default(),
    );
    let mut deliveries = consuming.await.unwrap();
    deliveries.next().await.unwrap().unwrap();
    cluster.terminate(0);
    let end = deliveries
        .next()
        .await
        .expect("the connection closes before the consumer is cancelled");
    assert!(end.unwrap_err().to_string().contains("CONNECTION_FORCED"));
    let (channel, in_use) = declare(1).await;
    assert_eq!(in_use, 0);
    cluster.wait_for_clean_exit(0);
    assert!(publish_confirmed(&channel, "cache", b"new").await.unwrap());
    assert_eq!(declare(1).await.1, 1);
}

#[test]
fn every_node_reports_a_drained_one() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    cluster.run_tool(0, "rabbitmq-upgrade drain").unwrap();
    let line = format!("Node: {}, status: marked for maintenance", cluster.name(0));
    eventually(RESPONSE_TIMEOUT, || {
        cluster
            .run_tool(1, "rabbitmqctl cluster_status")
            .ok()
            .filter(|status| status.contains(&line))
    });
    assert!(cluster.run_tool(1, "leveret doctor").is_err());
    cluster.run_tool(0, "rabbitmq-upgrade revive").unwrap();
    eventually(RESPONSE_TIMEOUT, || {
        cluster.run_tool(1, "leveret doctor").ok()
    });
}
