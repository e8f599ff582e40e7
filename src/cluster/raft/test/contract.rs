//! Tests of openraft's storage contract that its own suite does not cover.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use openraft::RaftSnapshotBuilder;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use parking_lot::Mutex;

use super::super::applier::{Applier, log_contains};
use super::super::codec::{entry_record, log_id};
use super::super::shared::GroupShared;
use super::super::start;
use super::super::store::LogStore;
use super::super::types::{Entry, EntryContent, ProposedPayload};
use super::{TestMachine, options, payload};
use leveret_log::Record;

fn entry(index: u64) -> Entry {
    Entry {
        log_id: log_id(1, index),
        payload: EntryContent::Normal(ProposedPayload(payload(index))),
    }
}

/// A log with the entries 0 to 9 on disk, and none in memory.
async fn opened(dir: &Path) -> Arc<GroupShared> {
    let mut options = options(dir);
    options.log.cache_bytes = 0;
    options.log.read_cache_bytes = 0;
    let machine = Arc::new(Mutex::new(TestMachine::default()));
    let shared = start::open(&options, machine);
    let (shared, _) = shared.await.unwrap();
    let record = |index| {
        let (meta, payload) = entry_record(entry(index));
        Record {
            index,
            meta,
            payload,
        }
    };
    let records = (0..10).map(record).collect();
    shared.log.append(records, Box::new(|done| done.unwrap()));
    shared.log.sync_barrier().unwrap();
    shared
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reading_truncated_entries_returns_empty() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = LogStore::new(opened(dir.path()).await);
    store.truncate_after(Some(log_id(1, 4))).await.unwrap();
    assert!(
        store
            .limited_get_log_entries(5, 10)
            .await
            .unwrap()
            .is_empty()
    );
    assert_eq!(store.limited_get_log_entries(4, 10).await.unwrap().len(), 1);
    assert!(store.try_get_log_entries(5..10).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replication_that_reads_purged_entries_gets_none_instead_of_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = LogStore::new(opened(dir.path()).await);
    store.purge(log_id(1, 4)).await.unwrap();
    let purged = store.limited_get_log_entries(4, 10).await.unwrap();
    let kept = store.limited_get_log_entries(5, 10).await.unwrap();
    assert_eq!((purged.len(), kept.len()), (0, 5));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_committed_range_is_applied_whole_but_not_held_in_memory() {
    const PAYLOAD_BYTES: usize = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let shared = opened(dir.path()).await;
    let large = |index| {
        let mut bytes = payload(index).to_vec();
        bytes.resize(PAYLOAD_BYTES, 0);
        Entry {
            log_id: log_id(1, index),
            payload: EntryContent::Normal(ProposedPayload(bytes.into())),
        }
    };
    let mut store = LogStore::new(Arc::clone(&shared));
    store.blocking_append((10..40).map(large)).await.unwrap();
    // The applier reads ahead only up to here.
    store.save_committed(Some(log_id(1, 25))).await.unwrap();
    let collected: Vec<_> = store
        .entries_stream(10..40)
        .await
        .try_collect()
        .await
        .unwrap();
    let held = collected
        .iter()
        .map(|entry| entry_record(entry.clone()).1.len());
    assert_eq!(held.sum::<usize>(), 8 * PAYLOAD_BYTES);
    let entries = stream::iter(collected.into_iter().map(|entry| Ok((entry, None))));
    Applier::new(Arc::clone(&shared))
        .apply(entries)
        .await
        .unwrap();
    assert_eq!(
        shared.replay_bytes.load(Ordering::Relaxed),
        30 * PAYLOAD_BYTES as u64
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_snapshot_does_not_replace_a_newer_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut applier = Applier::new(opened(dir.path()).await);
    let mut late = None;
    for index in 0..2 {
        let one = stream::iter([Ok((entry(index), None))]);
        applier.apply(one).await.unwrap();
        let mut builder = applier.get_snapshot_builder().await;
        match late {
            None => late = Some(builder),
            Some(_) => drop(builder.build_snapshot().await.unwrap()),
        }
    }
    let built = late.unwrap().build_snapshot().await.unwrap();
    let current = applier.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(built.meta.last_log_id, Some(log_id(1, 1)));
    assert_eq!(current.meta.last_log_id, Some(log_id(1, 1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_entry_is_not_treated_as_missing() {
    let dir = tempfile::tempdir().unwrap();
    let shared = opened(dir.path()).await;
    assert!(log_contains(&shared, log_id(1, 5)).await.unwrap());
    assert!(!log_contains(&shared, log_id(2, 5)).await.unwrap());
    assert!(!log_contains(&shared, log_id(1, 10)).await.unwrap());
    flip(dir.path(), &payload(5));
    assert!(log_contains(&shared, log_id(1, 5)).await.is_err());
}

/// Flips a bit of `text` in the one segment.
fn flip(dir: &Path, text: &Bytes) {
    let segment = |path: &std::path::PathBuf| path.extension().is_some_and(|one| one == "seg");
    let files = std::fs::read_dir(dir).unwrap();
    let path = files.map(|one| one.unwrap().path()).find(segment).unwrap();
    let bytes = std::fs::read(&path).unwrap();
    let at = bytes.windows(text.len()).position(|part| part == text);
    let at = at.unwrap();
    let file = std::fs::OpenOptions::new().write(true).open(&path);
    let flipped = [bytes[at] ^ 4];
    file.unwrap().write_all_at(&flipped, at as u64).unwrap();
}
