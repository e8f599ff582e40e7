//! Tests that corrupt entries are repaired from peers.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::super::{Group, GroupOptions, RaftError};
use super::TestMachineHandle;
use super::three::{Node, TestNetwork, leader, node_options};
use leveret_base::NodeId;
use leveret_log::LogError;

const COUNT: u64 = 160;

pub(super) fn body(number: u64) -> Bytes {
    let text = format!("entry number {number:06} ");
    Bytes::from(text.repeat(40))
}

/// Uses small segments and no caches, so that reads go to disk.
fn uncached(mut options: GroupOptions) -> GroupOptions {
    options.log.segment_size_bytes = 16 * 1024;
    options.log.cache_bytes = 0;
    options.log.read_cache_bytes = 0;
    options.keep_log_bytes = 1 << 40;
    options.peers.clone_from(&options.voters);
    options
}

pub(super) async fn started(
    wires: &TestNetwork,
    options: GroupOptions,
    dir: tempfile::TempDir,
) -> Node {
    let machine = TestMachineHandle::default();
    let group = Group::start(options.clone(), Arc::clone(&machine))
        .await
        .unwrap();
    wires.connect(options.node, &group);
    Node {
        group,
        machine,
        options,
        dir,
    }
}

/// Starts three replicas with the same entries on disk. Also returns the index of the first body.
pub(super) async fn filled(wires: &TestNetwork, keep: u64) -> (Vec<Node>, u64) {
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let dir = tempfile::tempdir().unwrap();
        let mut options = uncached(node_options(wires, &dir, id));
        options.keep_log_bytes = keep;
        nodes.push(started(wires, options, dir).await);
    }
    let at = leader(&nodes).await;
    let mut first = None;
    let mut last = 0;
    for number in 0..COUNT {
        let receipt = nodes[at].group.propose(body(number)).unwrap();
        last = receipt.await.unwrap().index;
        first.get_or_insert(last);
    }
    for node in &nodes {
        node.group.wait_applied(last).await.unwrap();
    }
    (nodes, first.unwrap())
}

/// Flips a bit of `text` in a file; false if it is not there.
pub(super) fn flip(path: &Path, text: &[u8]) -> bool {
    let mut bytes = std::fs::read(path).unwrap();
    let found = bytes.windows(text.len()).position(|part| part == text);
    if let Some(at) = found {
        bytes[at + 7] ^= 4;
        std::fs::write(path, bytes).unwrap();
    }
    found.is_some()
}

/// Flips a bit of body `number` in whichever segment in `dir` holds it.
fn damage(dir: &Path, number: u64) {
    let text = body(number);
    let mut found = 0;
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|one| one == "seg") && flip(&path, &text) {
            found += 1;
        }
    }
    assert_eq!(found, 1, "body {number}");
}

/// Stops a replica even if peers still hold handles to it.
pub(super) async fn stop_replica(group: Group) {
    group.raft().shutdown().await.unwrap();
    let log = group.log().clone();
    drop(group);
    let closed = tokio::task::spawn_blocking(move || log.close());
    closed.await.unwrap().unwrap();
}

pub(super) fn check(group: &Group, first: u64, from: u64) {
    for number in from..COUNT {
        let record = group.log().get(first + number).unwrap();
        assert_eq!(record.payload, body(number), "{number}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_entries_are_repaired_before_the_replica_starts() {
    let wires = TestNetwork::default();
    let (mut nodes, first) = filled(&wires, 1 << 40).await;
    let leader_at = leader(&nodes).await;
    let stopped = nodes.remove((leader_at + 1) % 3);
    wires.disconnect(stopped.options.node);
    let index = stopped.group.log().sealed_segment(first + 20);
    assert!(index.is_some(), "the segment is sealed");
    let Node {
        group,
        options,
        dir,
        ..
    } = stopped;
    stop_replica(group).await;
    damage(dir.path(), 20);

    let mut without_peers = options.clone();
    without_peers.peers.clear();
    let refused = Group::start(without_peers, TestMachineHandle::default())
        .await
        .err();
    assert!(matches!(refused, Some(RaftError::Log(text)) if text.contains("damaged")));

    let restarted = started(&wires, options, dir).await;
    restarted.group.ready().await.unwrap();
    check(&restarted.group, first, 0);
    let leader_at = leader(&nodes).await;
    let last = nodes[leader_at].group.metrics().applied.unwrap();
    restarted.group.wait_applied(last).await.unwrap();
    assert_eq!(
        restarted.machine.lock().digest,
        nodes[leader_at].machine.lock().digest
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_found_damaged_is_repaired_on_disk_while_the_replica_runs() {
    // The oldest segments are compacted, because the test state machine needs nothing in them.
    const DAMAGED_BODY: u64 = 130;
    let wires = TestNetwork::default();
    let (nodes, first) = filled(&wires, 0).await;
    let at = leader(&nodes).await;
    let node = &nodes[(at + 1) % 3];
    node.group.snapshot_now().await.unwrap();
    assert!(node.group.metrics().purged >= Some(first + DAMAGED_BODY));
    damage(node.dir.path(), DAMAGED_BODY);
    let read = node.group.log().get(first + DAMAGED_BODY);
    assert!(matches!(read, Err(LogError::Damaged { .. })), "{read:?}");
    node.group.report_damage(first + DAMAGED_BODY);
    while node.group.log().get(first + DAMAGED_BODY).is_err() {
        tokio::task::yield_now().await;
    }
    check(&node.group, first, DAMAGED_BODY - 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_repairs_entries_that_one_follower_needs_from_the_other() {
    let wires = TestNetwork::default();
    let (mut nodes, first) = filled(&wires, 1 << 40).await;
    let at = leader(&nodes).await;
    let stopped = nodes.remove((at + 1) % 3);
    let (node, mut options) = (stopped.options.node, stopped.options.clone());
    wires.disconnect(node);
    stop_replica(stopped.group).await;
    // The follower restarts empty, so that the leader must read its whole log.
    drop(stopped.dir);
    let dir = tempfile::tempdir().unwrap();
    options.dir = dir.path().to_path_buf();
    options.voters = vec![(NodeId(99), String::new())];
    let at = leader(&nodes).await;
    damage(nodes[at].dir.path(), 20);
    let restarted = started(&wires, options, dir).await;
    let last = nodes[at].group.metrics().applied.unwrap();
    restarted.group.wait_applied(last).await.unwrap();
    check(&restarted.group, first, 0);
    check(&nodes[at].group, first, 0);
}
