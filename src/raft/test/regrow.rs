//! A replica whose newest segment or snapshot is damaged has everything anew from its peers, and no vote until then.

use std::path::{Path, PathBuf};

use super::super::types::Vote;
use super::super::{Group, GroupOptions, wire};
use super::ToyHandle;
use super::mend::{body, check, end, filled, flip, started};
use super::three::{Node, Wires, leader};

const NOTE: &str = "regrow";

fn newest(dir: &Path, kind: &str) -> PathBuf {
    let files = std::fs::read_dir(dir).unwrap();
    let files = files.map(|file| file.unwrap().path());
    let newest = files.filter(|path| path.extension().is_some_and(|one| one == kind));
    newest.max().unwrap()
}

/// Ends a follower of three that hold the same, lets `damage` change its folder, and has it start again.
async fn damaged(keep: u64, damage: impl FnOnce(&GroupOptions)) {
    let wires = Wires::default();
    let (mut nodes, first) = filled(&wires, keep).await;
    let lead = leader(&nodes).await;
    let away = nodes.remove((lead + 1) % 3);
    if keep == 0 {
        away.group.snapshot_now().await.unwrap();
    }
    wires.part(away.options.node);
    let Node {
        group,
        options,
        dir,
        ..
    } = away;
    end(group).await;
    damage(&options);
    let back = started(&wires, options, dir).await;
    back.group.ready().await.unwrap();
    let lead = leader(&nodes).await;
    let last = nodes[lead].group.metrics().applied.unwrap();
    back.group.wait_applied(last).await.unwrap();
    assert_eq!(
        back.machine.lock().digest,
        nodes[lead].machine.lock().digest
    );
    if keep > 0 {
        check(&back.group, first, 0);
    }
    while back.dir.path().join(NOTE).exists() {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_byte_in_the_newest_segment_is_healed() {
    damaged(1 << 40, |options| {
        let path = newest(&options.dir, "seg");
        let number = (0..1000).find(|number| flip(&path, &body(*number)));
        assert!(number.is_some());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newest_segment_that_is_gone_is_healed() {
    damaged(1 << 40, |options| {
        std::fs::remove_file(newest(&options.dir, "seg")).unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_that_do_not_check_out_are_healed() {
    damaged(0, |options| {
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
async fn a_replica_has_no_vote_until_it_has_all_it_may_have_acknowledged() {
    let wires = Wires::default();
    let (mut nodes, _) = filled(&wires, 1 << 40).await;
    let lead = leader(&nodes).await;
    let away = nodes.remove((lead + 1) % 3);
    let node = away.options.node;
    wires.part(node);
    end(away.group).await;
    std::fs::remove_file(newest(&away.options.dir, "seg")).unwrap();
    // Nobody reaches it, so nothing comes: it asked, and waits.
    let group = Group::start(away.options.clone(), ToyHandle::default());
    let group = group.await.unwrap();
    assert_eq!(group.metrics().last_log, None);
    let request = openraft::raft::VoteRequest::new(Vote::new(1 << 20, 99), None);
    for pre in [true, false] {
        let frame = wire::put_vote_request(&request, pre);
        let answer = group.answer(frame[0].clone()).await;
        assert!(wire::decode_vote_response(&answer).is_err(), "pre {pre}");
    }
    wires.join(node, &group);
    group.ready().await.unwrap();
    let request = openraft::raft::VoteRequest::new(Vote::new(0, 99), None);
    let frame = wire::put_vote_request(&request, true);
    // It has its vote back once it has everything.
    while wire::decode_vote_response(&group.answer(frame[0].clone()).await).is_err() {
        tokio::task::yield_now().await;
    }
    assert!(!away.options.dir.join(NOTE).exists());
    assert!(group.metrics().last_log.is_some());
}
