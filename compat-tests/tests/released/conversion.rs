//! Upgrades a cluster of an early release with one full stop, and kills its nodes at each step of the conversion.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::history::History;
use compat_tests::{binary, eventually, skip_on_external_broker};

use super::archive;
use super::upgrade::await_confirms;
use crate::common::RESPONSE_TIMEOUT;
use crate::common::load::{Load, LoadPlan, declare, drain};

/// Returns the content of every file below `dir`.
fn files_in(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_in(&path));
        } else if path.is_file() {
            files.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    files
}

fn assert_refused_beside_the_old_release(cluster: &mut TestCluster) {
    let stored = |cluster: &TestCluster| {
        let dir = cluster.data_dir(0);
        (
            std::fs::read(dir.join("node.meta")).unwrap(),
            files_in(&dir.join("sets")),
        )
    };
    cluster.kill(0);
    let before = stored(cluster);
    cluster.set_binary(0, binary().to_owned());
    cluster.spawn(0);
    assert!(!cluster.wait_for_exit(0).success());
    let log = cluster.log(0);
    assert!(
        log.contains("Either upgrade all nodes to 0.5.0 first")
            && log.contains("Or stop all nodes"),
        "{log}"
    );
    assert!(
        stored(cluster) == before,
        "the refused start has changed the data"
    );
}

/// Starts these nodes, and kills them as soon as one has logged `text`.
fn kill_at(cluster: &mut TestCluster, nodes: &[usize], text: &str) {
    let count = |cluster: &TestCluster| -> usize {
        nodes
            .iter()
            .map(|node| cluster.log(*node).matches(text).count())
            .sum()
    };
    let before = count(cluster);
    nodes.iter().for_each(|node| cluster.spawn(*node));
    eventually(2 * RESPONSE_TIMEOUT, || {
        (count(cluster) > before).then_some(())
    });
    nodes.iter().for_each(|node| cluster.kill(*node));
}

pub async fn convert_after_a_full_stop(commit: &str) {
    if skip_on_external_broker("an upgrade") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let Some(old) = archive::unpack_binary(commit, dir.path()) else {
        return;
    };
    let mut cluster = TestCluster::new(&ClusterSpec::default());
    (0..3).for_each(|node| cluster.set_binary(node, old.clone()));
    cluster.start_all();
    cluster.wait_balanced();
    let queues = declare(&cluster.url(0), "conversion", 4).await;
    let urls = (0..3).map(|node| cluster.url(node)).collect();
    let mut load = Load::start(
        LoadPlan::new(urls, queues, &[0, 1, 2]),
        Arc::new(History::default()),
    );
    await_confirms(&load).await;

    assert_refused_beside_the_old_release(&mut cluster);
    cluster.set_binary(0, old.clone());
    cluster.start_all();
    await_confirms(&load).await;

    for node in 0..3 {
        cluster.kill(node);
        cluster.set_binary(node, binary().to_owned());
    }
    kill_at(&mut cluster, &[0], "converting the data");
    kill_at(
        &mut cluster,
        &[0, 1],
        "the start continues when all members run this release",
    );
    kill_at(&mut cluster, &[0, 1, 2], "feature level was increased");
    kill_at(&mut cluster, &[0, 1, 2], "Server startup complete");
    cluster.start_all();
    let flags = cluster
        .run_tool(0, "rabbitmqctl list_feature_flags")
        .unwrap();
    assert!(!flags.contains("disabled"), "{flags}");
    await_confirms(&load).await;

    load.stop_publishing().await;
    let report = drain(&mut load, Duration::from_secs(60)).await;
    println!("{report}");
    assert!(report.is_clean());
}
