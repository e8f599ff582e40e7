//! Upgrades a cluster node by node under load, returns it to the release, and upgrades it again.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use compat_tests::cluster::TestCluster;
use compat_tests::history::History;
use compat_tests::{binary, skip_on_external_broker};

use super::archive;
use crate::common::RESPONSE_TIMEOUT;
use crate::common::load::{Load, LoadPlan, declare, drain};
use crate::durability::backup::download;

/// Waits until all queues have confirmed further messages.
pub async fn await_confirms(load: &Load) {
    let from = load.now_ms();
    let confirms = async {
        while load.min_confirms_since(from) < 20 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, confirms)
        .await
        .expect("a queue confirms nothing");
}

/// Replaces these nodes one after the other; all queues confirm again after each.
async fn rolling_replace(
    cluster: &mut TestCluster,
    load: &Load,
    nodes: Range<usize>,
    binary: &Path,
) {
    for node in nodes {
        cluster.terminate(node);
        cluster.wait_for_clean_exit(node);
        cluster.set_binary(node, binary.to_owned());
        cluster.spawn(node);
        cluster.wait_ready(node);
        await_confirms(load).await;
    }
}

pub async fn upgrade_node_by_node_and_back_under_load(commit: &str) {
    if skip_on_external_broker("an upgrade") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let Some(old) = archive::unpack_binary(commit, dir.path()) else {
        return;
    };
    let mut cluster = TestCluster::new(&compat_tests::cluster::ClusterSpec::default());
    for node in 0..cluster.len() {
        cluster.set_binary(node, old.clone());
    }
    cluster.start_all();
    cluster.wait_balanced();
    let queues = declare(&cluster.url(0), "upgrade", 4).await;
    let history = Arc::new(History::default());
    let urls = (0..cluster.len()).map(|node| cluster.url(node)).collect();
    let plan = LoadPlan::new(urls, queues, &[0, 1, 2]);
    let mut load = Load::start(plan, Arc::clone(&history));
    rolling_replace(&mut cluster, &load, 0..3, binary()).await;
    rolling_replace(&mut cluster, &load, 0..3, &old).await;
    rolling_replace(&mut cluster, &load, 0..2, binary()).await;
    for node in [0, 2] {
        download(cluster.data_dir(node), 0, || ());
    }
    let finish = "rabbitmqctl enable_feature_flag all";
    let refused = cluster.run_tool(0, finish).unwrap_err();
    assert!(refused.contains("upgrade it first"), "{refused}");
    rolling_replace(&mut cluster, &load, 2..3, binary()).await;
    cluster.run_tool(0, finish).unwrap();
    let flags = cluster.run_tool(0, "rabbitmqctl list_feature_flags");
    assert!(!flags.unwrap().contains("disabled"));
    let longest = load
        .longest_confirm_gaps(0)
        .iter()
        .map(|(_, gap)| *gap)
        .max();
    println!(
        "{} confirmed, longest without: {longest:?} ms",
        load.confirmed()
    );
    load.stop_publishing().await;
    let report = drain(&mut load, Duration::from_secs(60)).await;
    println!("{report}");
    assert!(report.is_clean());
}
