//! A replica whose state differs from that of the others is reported, and the advice of `doctor` removes the difference.

use std::path::Path;

use compat_tests::cluster::TestCluster;
use compat_tests::{eventually, skip_on_external_broker};
use serde_json::Value;

use crate::common::RESPONSE_TIMEOUT;
use crate::monitoring::doctor::leveret;

const USER: &str = "user-on-all-replicas";
const CHANGED_USER: &[u8] = b"user-on-this-replica";
const DIVERGED: usize = 2;

/// Renames the user in the topology's newest snapshot, and corrects both CRCs of the file. Returns `None` if no snapshot has the user.
fn rename_user(data_dir: &Path) -> Option<()> {
    let files = std::fs::read_dir(data_dir.join("sets/0")).unwrap();
    let paths = files.map(|file| file.unwrap().path());
    let newest = paths
        .filter(|path| path.extension().is_some_and(|ending| ending == "snap"))
        .max()?;
    let mut bytes = std::fs::read(&newest).unwrap();
    let mut windows = bytes.windows(USER.len());
    let at = windows.position(|window| window == USER.as_bytes())?;
    bytes[at..at + USER.len()].copy_from_slice(CHANGED_USER);
    let end = bytes.len() - 4;
    let inner = crc32fast::hash(&bytes[12..end]);
    bytes[end..].copy_from_slice(&inner.to_le_bytes());
    let outer = crc32fast::hash(&bytes[12..]);
    bytes[8..12].copy_from_slice(&outer.to_le_bytes());
    std::fs::write(newest, bytes).unwrap();
    Some(())
}

/// Returns the findings about divergence, once all nodes respond.
fn divergences(cluster: &TestCluster) -> Option<Vec<Value>> {
    let (_, report, _) = leveret(cluster, 0, &["doctor", "--json"]);
    let report: Value = serde_json::from_str(&report).ok()?;
    let findings = report["findings"].as_array()?;
    let of_kind = |kind: &'static str| findings.iter().filter(move |one| one["kind"] == kind);
    (of_kind("node").count() == 0).then(|| of_kind("divergence").cloned().collect())
}

/// Makes the replicas of the topology take a checksum, as they do in each new term.
fn begin_term(cluster: &mut TestCluster) {
    let leader = eventually(RESPONSE_TIMEOUT, || cluster.leader(0));
    cluster.kill(leader);
    eventually(RESPONSE_TIMEOUT, || cluster.leader(0));
    cluster.start_all();
}

#[test]
fn diverged_replica_is_reported_until_it_is_replaced() {
    if skip_on_external_broker("changing a data directory") {
        return;
    }
    let mut cluster = TestCluster::start();
    let add_user = format!("rabbitmqctl add_user {USER} secret");
    eventually(RESPONSE_TIMEOUT, || cluster.run_tool(0, &add_user).ok());
    // A node on a busy host may stop without its last snapshot.
    let is_renamed = (0..5).any(|_| {
        cluster.terminate(DIVERGED);
        cluster.wait_for_clean_exit(DIVERGED);
        let renamed = rename_user(cluster.data_dir(DIVERGED));
        cluster.start_all();
        renamed.is_some()
    });
    assert!(is_renamed);
    begin_term(&mut cluster);
    let advice = format!("Stop {},", cluster.name(DIVERGED));
    let findings = eventually(RESPONSE_TIMEOUT, || {
        let has_advice = |one: &Value| one["action"].as_str().unwrap().starts_with(&advice);
        divergences(&cluster).filter(|all| all.iter().any(has_advice))
    });
    assert_eq!(findings.len(), 1, "{findings:?}");
    assert_eq!(findings[0]["subject"], "the topology");
    assert_eq!(findings[0]["severity"], "critical");

    cluster.kill(DIVERGED);
    std::fs::remove_dir_all(cluster.data_dir(DIVERGED)).unwrap();
    cluster.start_all();
    let remaining = eventually(RESPONSE_TIMEOUT, || divergences(&cluster));
    assert!(remaining.is_empty(), "{remaining:?}");
    let users = eventually(RESPONSE_TIMEOUT, || {
        cluster.run_tool(DIVERGED, "rabbitmqctl list_users").ok()
    });
    assert!(users.contains(USER), "{users}");
}
