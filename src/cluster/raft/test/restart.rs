//! Tests that a replica killed at any point restarts with everything that it acknowledged.

use std::path::Path;

use super::super::{Group, GroupOptions, ProposalReceipt, accept_damage};
use super::{TestMachineHandle, kill, options, payload, start};

/// Returns options with small segments that keep no log before a snapshot.
fn small_segment_options(dir: &Path) -> GroupOptions {
    let mut group_options = options(dir);
    group_options.log.segment_size_bytes = 16 * 1024;
    group_options.log.cache_bytes = 4 * 1024;
    group_options.keep_log_bytes = 0;
    group_options
}

async fn commit_payloads(group: &Group, numbers: std::ops::Range<u64>) -> Vec<(u64, u64)> {
    let receipts: Vec<_> = numbers
        .map(|number| (number, group.propose(payload(number)).unwrap()))
        .collect();
    let mut known = Vec::new();
    for (number, receipt) in receipts {
        known.push((receipt.await.unwrap().index, number));
    }
    known
}

/// Kills and restarts the replica, and checks that its state is unchanged.
async fn restart(
    group: Group,
    machine: TestMachineHandle,
    group_options: &GroupOptions,
) -> (Group, TestMachineHandle) {
    let before = machine.lock().fingerprint();
    kill(group).await;
    let (group, machine) = start(group_options.clone()).await;
    assert_eq!(machine.lock().fingerprint(), before);
    (group, machine)
}

fn assert_all_present(group: &Group, known: &[(u64, u64)]) {
    for (index, number) in known {
        let record = group.log().get(*index).unwrap();
        assert_eq!(record.payload, payload(*number), "entry {index}");
    }
}

#[tokio::test]
async fn replica_killed_before_the_first_entry_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let group_options = small_segment_options(dir.path());
    let (group, machine) = start(group_options.clone()).await;
    let (group, machine) = restart(group, machine, &group_options).await;
    let known = commit_payloads(&group, 0..1).await;
    assert_all_present(&group, &known);
    assert_eq!(machine.lock().payloads, 1);
    kill(group).await;
}

#[tokio::test]
async fn replica_killed_after_one_entry_keeps_it() {
    let dir = tempfile::tempdir().unwrap();
    let group_options = small_segment_options(dir.path());
    let (group, machine) = start(group_options.clone()).await;
    let known = commit_payloads(&group, 0..1).await;
    let (group, machine) = restart(group, machine, &group_options).await;
    assert_eq!(machine.lock().payloads, 1);
    assert_all_present(&group, &known);
    kill(group).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_killed_after_a_thousand_entries_in_many_segments_keeps_them() {
    let dir = tempfile::tempdir().unwrap();
    let group_options = small_segment_options(dir.path());
    let (group, machine) = start(group_options.clone()).await;
    let known = commit_payloads(&group, 0..1000).await;
    assert!(group.log().segments().len() > 1);
    let (group, machine) = restart(group, machine, &group_options).await;
    assert_eq!(machine.lock().payloads, 1000);
    assert_all_present(&group, &known);
    kill(group).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_after_a_snapshot_and_a_purge_it_resumes_from_the_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let group_options = small_segment_options(dir.path());
    let (group, machine) = start(group_options.clone()).await;
    commit_payloads(&group, 0..1000).await;
    group.snapshot_now().await.unwrap();
    assert_eq!(group.metrics().purged, group.metrics().applied);
    let (group, machine) = restart(group, machine, &group_options).await;
    assert_eq!(machine.lock().restores, 1);
    assert!(machine.lock().applied_here.is_empty());
    let known = commit_payloads(&group, 1000..1010).await;
    let (group, machine) = restart(group, machine, &group_options).await;
    assert_eq!(machine.lock().applied_here.len(), 10);
    assert_eq!(machine.lock().payloads, 1010);
    assert_all_present(&group, &known);
    kill(group).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_killed_repeatedly_loses_nothing_and_leads_a_new_term_each_time() {
    let dir = tempfile::tempdir().unwrap();
    let group_options = small_segment_options(dir.path());
    let (mut group, mut machine) = start(group_options.clone()).await;
    let mut known = Vec::new();
    for round in 0..4 {
        assert_eq!(machine.lock().terms_led, [round + 1]);
        known.extend(commit_payloads(&group, round * 100..round * 100 + 100).await);
        (group, machine) = restart(group, machine, &group_options).await;
        assert_all_present(&group, &known);
    }
    assert_eq!(machine.lock().payloads, 400);
    kill(group).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_with_proposals_in_flight_it_keeps_every_acknowledged_one() {
    let dir = tempfile::tempdir().unwrap();
    let group_options = small_segment_options(dir.path());
    let (group, _machine) = start(group_options.clone()).await;
    let mut receipts: Vec<(u64, ProposalReceipt)> = (0..500)
        .map(|number| (number, group.propose(payload(number)).unwrap()))
        .collect();
    let rest = receipts.split_off(100);
    let mut known = Vec::new();
    for (number, receipt) in receipts {
        known.push((receipt.await.unwrap().index, number));
    }
    kill(group).await;
    for (number, receipt) in rest {
        if let Ok(applied) = receipt.await {
            known.push((applied.index, number));
        }
    }
    let (group, machine) = start(group_options).await;
    assert!(machine.lock().payloads >= known.len() as u64);
    assert_all_present(&group, &known);
    kill(group).await;
}

#[tokio::test]
async fn log_purged_beyond_every_valid_snapshot_fails_to_start() {
    let dir = tempfile::tempdir().unwrap();
    let group_options = small_segment_options(dir.path());
    let (group, _machine) = start(group_options.clone()).await;
    commit_payloads(&group, 0..10).await;
    group.snapshot_now().await.unwrap();
    kill(group).await;
    for file in std::fs::read_dir(dir.path()).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_some_and(|kind| kind == "snap") {
            std::fs::remove_file(path).unwrap();
        }
    }
    let refused = Group::start(group_options, TestMachineHandle::default()).await;
    let refused = refused.map(|_| ()).unwrap_err().to_string();
    assert!(refused.starts_with("snapshot: "), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_replica_with_a_lost_segment_starts_only_after_the_loss_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let group_options = small_segment_options(dir.path());
    let (group, machine) = start(group_options.clone()).await;
    commit_payloads(&group, 0..1000).await;
    kill(group).await;
    let all = machine.lock().payloads;
    let files = std::fs::read_dir(dir.path()).unwrap();
    let segments = files.map(|one| one.unwrap().path());
    let newest = segments.filter(|path| path.extension().is_some_and(|one| one == "seg"));
    std::fs::remove_file(newest.max().unwrap()).unwrap();
    // Every start fails, because a failed start writes nothing.
    for _ in 0..2 {
        let refused = Group::start(group_options.clone(), TestMachineHandle::default()).await;
        let reason = refused.err().unwrap().to_string();
        assert!(reason.contains("leveret rescue"), "{reason}");
    }
    let options = group_options.clone();
    let losses = tokio::task::spawn_blocking(move || accept_damage(&options));
    let losses = losses.await.unwrap().unwrap();
    assert!(!losses.is_empty());
    let (group, machine) = start(group_options.clone()).await;
    let left = machine.lock().payloads;
    assert!(0 < left && left < all, "{left} of {all}");
    assert!(!dir.path().join("accept-loss").exists());
    let known = commit_payloads(&group, 0..10).await;
    let (group, _) = restart(group, machine, &group_options).await;
    assert_all_present(&group, &known);
    kill(group).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_replica_keeps_the_entries_before_accepted_damage() {
    let dir = tempfile::tempdir().unwrap();
    let group_options = small_segment_options(dir.path());
    let (group, machine) = start(group_options.clone()).await;
    // How many entries a segment takes depends on how they were grouped, and on when a spare was ready.
    let mut known = Vec::new();
    while group.log().segments().len() < 5 {
        let next = known.len() as u64;
        known.extend(commit_payloads(&group, next..next + 200).await);
    }
    kill(group).await;
    let all = machine.lock().payloads;
    let files = std::fs::read_dir(dir.path()).unwrap();
    let files = files.map(|one| one.unwrap().path());
    let mut segments: Vec<_> = files
        .filter(|path| path.extension().is_some_and(|one| one == "seg"))
        .collect();
    segments.sort();
    assert!(segments.len() > 4);
    let damaged = &segments[segments.len() / 2];
    let mut bytes = std::fs::read(damaged).unwrap();
    let last = bytes.windows(7).rposition(|word| word == b"payload");
    bytes[last.unwrap()] ^= 1;
    std::fs::write(damaged, bytes).unwrap();
    let refused = Group::start(group_options.clone(), TestMachineHandle::default()).await;
    let reason = refused.err().unwrap().to_string();
    assert!(reason.contains("leveret rescue"), "{reason}");
    let options = group_options.clone();
    let losses = tokio::task::spawn_blocking(move || accept_damage(&options));
    assert_eq!(losses.await.unwrap().unwrap().len(), 1);
    let (group, machine) = start(group_options.clone()).await;
    let left = machine.lock().payloads;
    assert!(0 < left && left < all, "{left} of {all}");
    assert_all_present(&group, &known[..usize::try_from(left).unwrap()]);
    kill(group).await;
}
