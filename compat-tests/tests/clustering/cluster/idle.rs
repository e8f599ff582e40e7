//! An idle cluster that is large enough for its nodes to probe only some of the others.

use std::net::TcpStream;
use std::time::Duration;

use crate::common::load::declare;
use crate::common::web::get;
use crate::common::{connect, publish_confirmed};
use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{eventually, skip_on_external_broker};
use lapin::options::ConfirmSelectOptions;

/// The timeout for every condition. It allows for a busy host.
const TIMEOUT: Duration = Duration::from_secs(120);
const NODES: usize = 6;

/// Whether all replicas on `node` are quiet.
fn is_quiet(cluster: &TestCluster, node: usize) -> bool {
    let stream = TcpStream::connect(cluster.metrics_address(node)).expect("a connection");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let (_, metrics) = get(stream, "/metrics", None);
    let lines = metrics.lines();
    let replicas: Vec<&str> = lines
        .filter(|line| line.starts_with("leveret_set_quiet{"))
        .collect();
    replicas.len() > 1 && replicas.iter().all(|line| line.ends_with(" 1"))
}

fn wait_quiet(cluster: &TestCluster) {
    for node in 0..NODES {
        eventually(TIMEOUT, || is_quiet(cluster, node).then_some(()));
    }
}

/// Waits until every other node's latest log line about the reachability of `about` contains one of `texts`.
fn wait_logged(cluster: &TestCluster, about: usize, texts: &[&str]) {
    let is_relevant = |line: &&str| {
        let is_from_controller = line.contains("a node is unreachable;");
        line.contains("a node ")
            && line.contains("reachable")
            && line.contains(cluster.name(about))
            && !is_from_controller
    };
    for node in (0..NODES).filter(|node| *node != about) {
        eventually(TIMEOUT, || {
            let log = cluster.log(node);
            let last = log.lines().rfind(is_relevant)?;
            texts.iter().any(|text| last.contains(text)).then_some(())
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn quiet_cluster_notices_a_killed_node_and_replaces_its_leaders() {
    if skip_on_external_broker("a cluster of its own") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        nodes: NODES,
        ..ClusterSpec::default()
    });
    cluster.start_all();
    let queues = declare(&cluster.url(0), "idle", NODES).await;
    wait_quiet(&cluster);

    let lost = eventually(TIMEOUT, || cluster.leader(0));
    cluster.kill(lost);
    for set in 0..=u32::try_from(NODES).unwrap() {
        eventually(TIMEOUT, || cluster.leader(set));
    }
    wait_logged(
        &cluster,
        lost,
        &["has become unreachable", "is not reachable yet"],
    );
    let connection = connect(&cluster.url((lost + 1) % NODES)).await;
    let channel = connection.create_channel().await.unwrap();
    let confirms = channel.confirm_select(ConfirmSelectOptions::default());
    confirms.await.unwrap();
    for queue in &queues {
        assert!(publish_confirmed(&channel, queue, b"wake").await.unwrap());
    }

    cluster.spawn(lost);
    cluster.wait_ready(lost);
    wait_logged(&cluster, lost, &["is reachable again"]);
    wait_quiet(&cluster);
}
