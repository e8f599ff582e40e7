//! Tests that a replica with a corrupt newest segment or snapshot is rebuilt from its peers, and does not vote until then.

use std::path::{Path, PathBuf};

use super::super::types::Vote;
use super::super::{Group, GroupOptions, wire};
use super::TestMachineHandle;
use super::repair::{body, check, filled, flip, started, stop_replica};
use super::three::{Node, TestNetwork, leader};

const MARKER_FILE: &str = "regrow";

fn newest(dir: &Path, kind: &str) -> PathBuf {
    let files = std::fs::read_dir(dir).unwrap();
    let files = files.map(|file| file.unwrap().path());
    let newest = files.filter(|path| path.extension().is_some_and(|one| one == kind));
    newest.max().unwrap()
}

/// Stops one follower of three identical replicas, applies `damage` to its directory, restarts it and checks that it recovers.
async fn assert_rebuilds_after(keep: u64, damage: impl FnOnce(&GroupOptions)) {
    let wires = TestNetwork::default();
    let (mut nodes, first) = filled(&wires, keep).await;
    let leader_at = leader(&nodes).await;
    let stopped = nodes.remove((leader_at + 1) % 3);
    if keep == 0 {
        stopped.group.snapshot_now().await.unwrap();
    }
    wires.disconnect(stopped.options.node);
    let Node {
        group,
        options,
        dir,
        ..
    } = stopped;
    stop_replica(group).await;
    damage(&options);
    let restarted = started(&wires, options, dir).await;
    restarted.group.ready().await.unwrap();
    let leader_at = leader(&nodes).await;
    let last = nodes[leader_at].group.metrics().applied.unwrap();
    restarted.group.wait_applied(last).await.unwrap();
    assert_eq!(
        restarted.machine.lock().digest,
        nodes[leader_at].machine.lock().digest
    );
    if keep > 0 {
        check(&restarted.group, first, 0);
    }
    while restarted.dir.path().join(MARKER_FILE).exists() {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_newest_segment_triggers_a_rebuild() {
    assert_rebuilds_after(1 << 40, |options| {
        let path = newest(&options.dir, "seg");
        let number = (0..1000).find(|number| flip(&path, &body(*number)));
        assert!(number.is_some());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_newest_segment_triggers_a_rebuild() {
    assert_rebuilds_after(1 << 40, |options| {
        std::fs::remove_file(newest(&options.dir, "seg")).unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_snapshots_trigger_a_rebuild() {
    assert_rebuilds_after(0, |options| {
        for file in std::fs::read_dir(&options.dir).unwrap() {
            let path = file.unwrap().path();
            if path.extension().is_some_and(|kind| kind == "snap") {
                std::fs::write(path, b"not a snapshot").unwrap();
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuilding_replica_does_not_vote_until_it_has_caught_up() {
    let wires = TestNetwork::default();
    let (mut nodes, _) = filled(&wires, 1 << 40).await;
    let leader_at = leader(&nodes).await;
    let stopped = nodes.remove((leader_at + 1) % 3);
    let node = stopped.options.node;
    wires.disconnect(node);
    stop_replica(stopped.group).await;
    std::fs::remove_file(newest(&stopped.options.dir, "seg")).unwrap();
    // The replica can query its peers but they cannot reach it, so it receives no entries.
    let group = Group::start(stopped.options.clone(), TestMachineHandle::default());
    let group = group.await.unwrap();
    assert_eq!(group.metrics().last_log, None);
    let request = openraft::raft::VoteRequest::new(Vote::new(1 << 20, 99), None);
    for pre in [true, false] {
        let frame = wire::put_vote_request(&request, pre);
        let answer = group.handle_request(frame[0].clone()).await;
        assert!(wire::decode_vote_response(&answer).is_err(), "pre {pre}");
    }
    wires.connect(node, &group);
    group.ready().await.unwrap();
    let request = openraft::raft::VoteRequest::new(Vote::new(0, 99), None);
    let frame = wire::put_vote_request(&request, true);
    // It votes again once it has caught up.
    while wire::decode_vote_response(&group.handle_request(frame[0].clone()).await).is_err() {
        tokio::task::yield_now().await;
    }
    assert!(!stopped.options.dir.join(MARKER_FILE).exists());
    assert!(group.metrics().last_log.is_some());
}
