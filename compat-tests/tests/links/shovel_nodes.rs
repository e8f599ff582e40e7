//! The assignment of shovels to the nodes of a cluster.

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::time::Duration;

use crate::clustering::replica_moves::start;
use crate::common::web::get;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};
use compat_tests::cluster::TestCluster;
use compat_tests::{eventually, eventually_async, skip_on_external_broker};
use lapin::options::BasicGetOptions;
use lapin::types::FieldTable;
use serde_json::{Value, json};

const SHOVELS: usize = 6;
const TIMEOUT: Duration = Duration::from_secs(90);

/// Waits until node `asked` lists every shovel once, as running on one of `nodes`. Returns the node of each shovel.
fn wait_for_shovels(
    cluster: &TestCluster,
    asked: usize,
    nodes: &[usize],
) -> BTreeMap<String, usize> {
    eventually(TIMEOUT, || {
        let stream = TcpStream::connect(cluster.management_address(asked)).ok()?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).ok()?;
        let rows: Vec<Value> =
            serde_json::from_str(&get(stream, "/api/shovels", Some("guest:guest")).1).ok()?;
        let running = rows
            .iter()
            .filter(|row| row["state"] == "running")
            .filter_map(|row| {
                let node = nodes
                    .iter()
                    .find(|node| row["node"] == cluster.name(**node))?;
                Some((row["name"].as_str()?.to_owned(), *node))
            });
        let running: BTreeMap<String, usize> = running.collect();
        (rows.len() == SHOVELS && running.len() == SHOVELS).then_some(running)
    })
}

async fn every_shovel_forwards(cluster: &TestCluster, body: &[u8]) {
    let connection = connect(&cluster.url(0)).await;
    for number in 0..SHOVELS {
        let (source, destination) = (format!("from-{number}"), format!("to-{number}"));
        let channel = channel_with_queue(&connection, &source, FieldTable::default()).await;
        assert!(publish_confirmed(&channel, &source, body).await.unwrap());
        eventually_async(TIMEOUT, async || {
            let got = channel.basic_get(
                destination.as_str().into(),
                BasicGetOptions { no_ack: true },
            );
            got.await.unwrap().filter(|got| got.delivery.data == body)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shovels_are_spread_and_move_only_from_a_node_that_is_drained_or_lost() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = start(
        3,
        vec![("consumer_disconnected_timeout", "10000".to_owned())],
    );
    for number in 0..SHOVELS {
        let (source, destination) = (format!("from-{number}"), format!("to-{number}"));
        let value = json!({"src-uri": "amqp://", "dest-uri": "amqp://", "src-queue": source, "dest-queue": destination});
        let command = format!("rabbitmqctl set_parameter shovel shovel-{number} {value}");
        cluster.run_tool(number % 3, &command).unwrap();
    }
    let first = wait_for_shovels(&cluster, 0, &[0, 1, 2]);
    for node in 0..3 {
        assert!(first.values().any(|at| *at == node), "{first:?}");
        assert_eq!(wait_for_shovels(&cluster, node, &[0, 1, 2]), first);
    }
    every_shovel_forwards(&cluster, b"spread").await;

    cluster
        .run_cluster_command(0, &["drain", cluster.name(2)])
        .unwrap();
    let drained = wait_for_shovels(&cluster, 2, &[0, 1]);
    assert!(
        first
            .iter()
            .all(|(name, node)| *node == 2 || drained[name] == *node),
        "{drained:?}"
    );
    cluster
        .run_cluster_command(0, &["undrain", cluster.name(2)])
        .unwrap();
    every_shovel_forwards(&cluster, b"drained").await;
    assert_eq!(wait_for_shovels(&cluster, 1, &[0, 1, 2]), drained);

    cluster.pause(1);
    let replaced = wait_for_shovels(&cluster, 0, &[0, 2]);
    cluster.unpause(1);
    let stayed = |(name, node): (&String, &usize)| *node == 1 || replaced[name] == *node;
    assert!(drained.iter().all(stayed), "{replaced:?}");
    eventually(TIMEOUT, || {
        cluster
            .log(1)
            .contains("shovel stopped on this node")
            .then_some(())
    });
    assert_eq!(wait_for_shovels(&cluster, 1, &[0, 1, 2]), replaced);
    every_shovel_forwards(&cluster, b"replaced").await;
}
