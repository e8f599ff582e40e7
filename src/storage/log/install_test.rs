//! Tests that installing a peer's log is atomic.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::faulty_disk::FaultyDisk;
use super::*;

const DIR: &str = "/log";
const UPTO: u64 = 5000;

fn options() -> LogOptions {
    LogOptions {
        segment_size_bytes: 16 * 1024,
        cache_bytes: 2048,
        read_cache_bytes: 4096,
        direct: false,
        spare_segments: 1,
        require_newest_segment: false,
        host: None,
    }
}

fn record(index: u64, size: usize) -> Record {
    Record {
        index,
        meta: Bytes::copy_from_slice(&index.to_le_bytes()),
        payload: Bytes::from(vec![index as u8; size]),
    }
}

fn open(disk: &FaultyDisk) -> Log {
    let opened = Log::open(Arc::new(disk.clone()), DIR, options());
    opened.unwrap().0
}

/// Creates a log with existing records, a vote and a snapshot.
fn old_log(disk: &FaultyDisk) -> Log {
    let log = open(disk);
    log.append(
        (1..=60).map(|index| record(index, 900)).collect(),
        Box::new(drop),
    );
    log.save_hard_state(Bytes::from_static(b"vote"), Box::new(drop));
    log.sync_barrier().unwrap();
    log.write_snapshot(30, b"old").unwrap();
    log.purge(29, Bytes::from_static(b"mark")).unwrap();
    log.sync_barrier().unwrap();
    log
}

/// The records that the peer sends. They have gaps, and one is larger than a segment.
fn sent() -> BTreeMap<u64, Record> {
    let size = |index| if index == 4002 { 40_000 } else { 700 };
    let all = (100..4500).step_by(78).chain([4002, UPTO]);
    all.map(|index| (index, record(index, size(index))))
        .collect()
}

fn install(log: &Log) -> Result<(), LogError> {
    let mut staged = log.begin_install(0)?;
    for one in sent().values() {
        staged.push(one)?;
    }
    log.install(
        staged,
        UPTO,
        Bytes::from_static(b"new mark"),
        UPTO + 1,
        b"new",
    )
}

/// Whether the log is the new one; panics if it is neither.
fn is_new(log: &Log) -> bool {
    assert_eq!(log.hard_state().unwrap(), b"vote"[..]);
    let (name, snapshot) = log.newest_snapshot().unwrap().unwrap();
    if name == 30 {
        assert_eq!(snapshot, b"old"[..]);
        assert_eq!(log.purged().unwrap().0, 29);
        assert_eq!((log.first_index(), log.last_index()), (Some(30), Some(60)));
        for index in 30..=60 {
            assert_eq!(log.get(index).unwrap(), record(index, 900));
        }
        return false;
    }
    assert_eq!((name, &snapshot[..]), (UPTO + 1, &b"new"[..]));
    assert_eq!(
        log.purged().unwrap(),
        (UPTO, Bytes::from_static(b"new mark"))
    );
    assert_eq!(log.last_index(), None);
    let sent = sent();
    for index in 1..=UPTO {
        match sent.get(&index) {
            Some(expected) => assert_eq!(log.get(index).unwrap(), *expected),
            None => assert!(matches!(log.get(index), Err(LogError::Gone { .. }))),
        }
    }
    true
}

fn leftover_files(disk: &FaultyDisk) -> Vec<String> {
    let names = disk.list(Path::new(DIR)).unwrap();
    let is_leftover = |name: &String| name.ends_with(".staged") || name.starts_with("install");
    names.into_iter().filter(is_leftover).collect()
}

#[test]
fn installed_log_is_readable_appendable_and_durable() {
    let disk = FaultyDisk::new(1);
    let log = old_log(&disk);
    install(&log).unwrap();
    assert!(is_new(&log));
    assert!(log.segments().len() > 3, "{:?}", log.segments());
    assert_eq!(leftover_files(&disk), Vec::<String>::new());
    log.append(vec![record(UPTO + 1, 10)], Box::new(drop));
    log.sync_barrier().unwrap();
    log.close().unwrap();
    let log = open(&disk.crash());
    assert_eq!(log.last_index(), Some(UPTO + 1));
    assert_eq!(log.get(UPTO + 1).unwrap(), record(UPTO + 1, 10));
    assert_eq!(log.get(4002).unwrap(), record(4002, 40_000));
    assert_eq!(log.hard_state().unwrap(), b"vote"[..]);
}

#[test]
fn an_empty_log_can_be_installed_into_a_fresh_one() {
    let disk = FaultyDisk::new(2);
    let log = open(&disk);
    let staged = log.begin_install(0).unwrap();
    let mark = Bytes::from_static(b"mark");
    log.install(staged, 7, mark, 8, b"state").unwrap();
    log.append(vec![record(8, 10)], Box::new(drop));
    log.close().unwrap();
    let log = open(&disk.crash());
    assert_eq!(log.purged().unwrap().0, 7);
    assert_eq!(log.last_index(), Some(8));
}

#[test]
fn interrupted_transfer_leaves_the_old_log_and_no_staged_files() {
    let disk = FaultyDisk::new(3);
    let log = old_log(&disk);
    let mut staged = log.begin_install(0).unwrap();
    assert!(matches!(log.begin_install(0), Err(LogError::Installing)));
    for one in sent().values() {
        staged.push(one).unwrap();
    }
    let backwards = staged.push(&record(3, 1)).unwrap_err();
    assert!(matches!(backwards, LogError::NotContiguous { .. }));
    assert_ne!(leftover_files(&disk), Vec::<String>::new());
    drop(staged);
    assert_eq!(leftover_files(&disk), Vec::<String>::new());
    assert!(!is_new(&log));
    install(&log).unwrap();
    assert!(is_new(&log));
}

#[test]
fn a_crash_in_the_middle_of_a_transfer_leaves_the_old_log_and_no_file() {
    for seed in 0..20 {
        let disk = FaultyDisk::new(seed);
        let log = old_log(&disk);
        let mut staged = log.begin_install(0).unwrap();
        for one in sent().values().take(seed as usize * 3) {
            staged.push(one).unwrap();
        }
        let disk = disk.crash();
        drop(staged);
        let log = open(&disk);
        assert!(!is_new(&log));
        assert_eq!(leftover_files(&disk), Vec::<String>::new());
    }
}

#[test]
fn a_crash_at_any_sync_of_an_install_gives_the_old_log_or_the_new_one() {
    let mut seen = [0, 0];
    for seed in 0..6 {
        for syncs in 0.. {
            let disk = FaultyDisk::new(seed * 1000 + syncs);
            let log = old_log(&disk);
            disk.fail_syncs_after(syncs);
            let done = install(&log).is_ok();
            let disk = disk.crash();
            drop(log);
            let log = open(&disk);
            let new = is_new(&log);
            assert!(new || !done, "acknowledged and lost");
            assert_eq!(leftover_files(&disk), Vec::<String>::new());
            // Install again and reopen again.
            install(&log).unwrap();
            drop(log);
            assert!(is_new(&open(&disk.crash())));
            seen[usize::from(new)] += 1;
            if done {
                break;
            }
        }
    }
    assert!(seen[0] > 20 && seen[1] > 6, "{seen:?}");
}

#[test]
fn a_disk_that_fills_during_an_install_leaves_the_old_log_or_the_new_one() {
    for writes in 0.. {
        let disk = FaultyDisk::new(writes);
        let log = old_log(&disk);
        disk.fill_after(writes);
        let done = install(&log).is_ok();
        let disk = disk.crash();
        drop(log);
        assert_eq!(is_new(&open(&disk)), done);
        if done {
            break;
        }
    }
}

#[test]
fn surviving_records_are_read_in_batches_across_segments_and_gaps() {
    let disk = FaultyDisk::new(5);
    let log = old_log(&disk);
    install(&log).unwrap();
    log.append(
        vec![record(UPTO + 1, 10), record(UPTO + 2, 10)],
        Box::new(drop),
    );
    log.sync_barrier().unwrap();
    let (mut all, mut from) = (Vec::new(), 0);
    loop {
        let some = log.read_surviving(from, UPTO + 2, 3000).unwrap();
        let Some(last) = some.last() else {
            break;
        };
        assert!(some.len() <= 4);
        from = last.index + 1;
        all.extend(some);
    }
    let mut expected: Vec<_> = sent().into_values().collect();
    expected.push(record(UPTO + 1, 10));
    assert_eq!(all, expected);
}

/// The old log's entries from this one on are not committed.
const KEPT_END: u64 = 45;

/// Stages what has not been staged yet, with a checkpoint after every few records, and installs it beside the kept entries.
fn install_in_steps(log: &Log) -> Result<(), LogError> {
    let mut staged = match log.checkpoint() {
        Some(checkpoint) => log.resume_install(checkpoint)?,
        None => log.begin_install(KEPT_END)?,
    };
    for (count, (_, one)) in sent().range(staged.next()..).enumerate() {
        staged.push(one)?;
        if count % 20 == 19 {
            staged.save_checkpoint((1, UPTO))?;
        }
    }
    log.install(
        staged,
        UPTO,
        Bytes::from_static(b"new mark"),
        UPTO + 1,
        b"new",
    )
}

fn assert_kept_and_added(log: &Log) {
    assert_eq!((log.purged().unwrap().0, log.last_index()), (UPTO, None));
    assert_eq!(log.highest_index(), Some(UPTO));
    assert_eq!(log.hard_state().unwrap(), b"vote"[..]);
    let sent = sent();
    for index in 1..=UPTO {
        let kept = (index < KEPT_END).then(|| record(index, 900));
        assert_eq!(
            log.get(index).ok(),
            kept.or_else(|| sent.get(&index).cloned()),
            "{index}"
        );
    }
}

#[test]
fn install_keeps_the_committed_entries_and_drops_the_later_ones() {
    let disk = FaultyDisk::new(1);
    let log = old_log(&disk);
    install_in_steps(&log).unwrap();
    assert_kept_and_added(&log);
    assert_eq!(leftover_files(&disk), Vec::<String>::new());
    // The truncation must outlast the segment that has caused it.
    let marker = log.segments().into_iter().find(|one| one.first == KEPT_END);
    log.delete_segment(marker.unwrap().first).unwrap();
    let log = open(&disk.crash());
    assert!(log.get(KEPT_END - 1).is_ok() && log.get(KEPT_END).is_err());
}

#[test]
fn transfer_continues_at_its_checkpoint_after_a_crash_at_any_sync() {
    let mut checkpoints = std::collections::BTreeSet::new();
    for seed in 0..6 {
        for syncs in 0.. {
            let disk = FaultyDisk::new(seed * 1000 + syncs);
            let log = old_log(&disk);
            disk.fail_syncs_after(syncs);
            let done = install_in_steps(&log).is_ok();
            let disk = disk.crash();
            drop(log);
            let log = open(&disk);
            if log.purged().unwrap().0 < UPTO {
                assert!(!done && !is_new(&log));
                checkpoints.extend(log.checkpoint().map(|checkpoint| checkpoint.next));
                install_in_steps(&log).unwrap();
            }
            assert_kept_and_added(&log);
            assert_eq!(leftover_files(&disk), Vec::<String>::new());
            assert_kept_and_added(&open(&disk.crash()));
            if done {
                break;
            }
        }
    }
    assert_eq!(checkpoints.len(), 2, "{checkpoints:?}");
}

#[test]
fn checkpoint_is_void_once_a_staged_file_is_missing_or_the_replaced_entries_are_purged() {
    let changes: [fn(&Log, &FaultyDisk); 2] = [
        |log, _| log.purge(KEPT_END, Bytes::new()).unwrap(),
        |_, disk| {
            let segment = leftover_files(disk)
                .into_iter()
                .find(|name| name.contains(".seg"));
            disk.remove(&Path::new(DIR).join(segment.unwrap())).unwrap();
        },
    ];
    for change in changes {
        let disk = FaultyDisk::new(1);
        let log = old_log(&disk);
        let mut staged = log.begin_install(KEPT_END).unwrap();
        staged.push(&record(100, 10)).unwrap();
        staged.save_checkpoint((1, UPTO)).unwrap();
        drop(staged);
        log.discard_staged_unless(|_| true).unwrap();
        let checkpoint = log.checkpoint().unwrap();
        change(&log, &disk);
        assert!(log.checkpoint().is_none() && log.resume_install(checkpoint).is_err());
        log.discard_staged_unless(|_| true).unwrap();
        assert_eq!(leftover_files(&disk), Vec::<String>::new());
    }
}
