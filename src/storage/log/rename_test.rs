//! Power cuts that undo renames which were not synced yet.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::disk::read_exact;
use super::faulty_disk::FaultyDisk;
use super::segment::segment_path;
use super::segment_file::{RECORDS_START, SegmentHeader};
use super::*;

const DIR: &str = "/log";
const PURGED: u64 = 19;
const END: u64 = 30;

/// A disk that runs a function at the start of the next directory sync, as another thread might.
#[derive(Clone)]
struct SlowSyncDisk {
    disk: FaultyDisk,
    before_sync: Arc<Mutex<Option<SyncHook>>>,
}

type SyncHook = Box<dyn FnOnce() + Send>;

impl std::fmt::Debug for SlowSyncDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.disk.fmt(f)
    }
}

impl Disk for SlowSyncDisk {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir(path)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(path, mode)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let before_sync = self.before_sync.lock().take();
        if let Some(before_sync) = before_sync {
            before_sync();
        }
        self.disk.sync_dir(dir)
    }
}

fn open(disk: impl Disk + 'static) -> Result<Log, LogError> {
    let options = LogOptions {
        segment_size_bytes: 16 * 1024,
        require_newest_segment: true,
        ..LogOptions::default()
    };
    Log::open(Arc::new(disk), DIR, options).map(|(log, _)| log)
}

fn record(index: u64) -> Record {
    Record {
        index,
        meta: Bytes::from_static(b"meta"),
        payload: vec![index as u8; 2000].into(),
    }
}

fn append(log: &Log, indexes: Range<u64>) -> Result<(), LogError> {
    log.append(indexes.map(record).collect(), Box::new(drop));
    log.sync_barrier()
}

/// Opens a log of several segments, of which the first ones are purged.
fn filled(disk: impl Disk + 'static) -> Log {
    let log = open(disk).unwrap();
    append(&log, 0..END).unwrap();
    log.purge(PURGED, Bytes::from_static(b"mark")).unwrap();
    log.sync_barrier().unwrap();
    log
}

fn assert_opens_complete(disk: &FaultyDisk) {
    let log = open(disk.clone()).unwrap();
    for index in PURGED + 1..END {
        assert_eq!(log.get(index).unwrap(), record(index));
    }
    let next = log.last_index().unwrap() + 1;
    append(&log, next..next + 10).unwrap();
}

/// Returns each segment file's number (from its name) and header.
fn heads(disk: &FaultyDisk) -> Vec<(u64, Option<SegmentHeader>)> {
    let names = disk.list(Path::new(DIR)).unwrap();
    let stems = names.iter().filter_map(|name| name.strip_suffix(".seg"));
    let head = |number| {
        let file = disk.open(&segment_path(Path::new(DIR), number), OpenMode::Read);
        let block = read_exact(&*file.unwrap(), 64, 0).unwrap_or_default();
        (number, SegmentHeader::decode(&block))
    };
    stems.map(|stem| head(stem.parse().unwrap())).collect()
}

#[test]
fn the_disk_loses_any_subset_of_the_changes_to_a_directory_that_was_not_synced() {
    let outcomes = (0..64).map(|seed| {
        let disk = FaultyDisk::new(seed);
        for path in ["/a/1", "/a/2", "/b/3"] {
            disk.open(Path::new(path), OpenMode::Write).unwrap();
        }
        disk.sync_dir(Path::new("/a")).unwrap();
        disk.rename(Path::new("/a/1"), Path::new("/a/4")).unwrap();
        disk.remove(Path::new("/a/2")).unwrap();
        disk.sync_dir(Path::new("/b")).unwrap();
        let disk = disk.crash();
        let names = |dir| disk.list(Path::new(dir)).unwrap().concat();
        names("/a") + &names("/b")
    });
    let expected = ["123", "13", "243", "43"].map(str::to_owned);
    assert_eq!(outcomes.collect::<BTreeSet<_>>(), expected.into());
}

#[test]
fn a_deleted_segment_is_not_reused_before_its_rename_is_durable() {
    for seed in 0..16 {
        let disk = FaultyDisk::new(seed);
        let slow = SlowSyncDisk {
            disk: disk.clone(),
            before_sync: Arc::default(),
        };
        let log = filled(slow.clone());
        let (writer, power) = (log.clone(), disk.clone());
        *slow.before_sync.lock() = Some(Box::new(move || {
            // The writer starts a new segment, and the power fails before either thread has synced the directory.
            power.power_off_after_dir_syncs(0);
            append(&writer, END..END + 10).unwrap_err();
        }));
        log.delete_segment(0).unwrap_err();
        let disk = disk.crash();
        let heads = heads(&disk);
        for (number, head) in &heads[..heads.len() - 1] {
            assert_eq!(head.map(|head| head.number), Some(*number), "seed {seed}");
        }
        assert_opens_complete(&disk);
    }
}

#[test]
fn a_deleted_segment_that_a_release_reused_too_early_is_removed_at_the_start() {
    let disk = FaultyDisk::new(1);
    filled(disk.clone()).close().unwrap();
    let (newest, head) = heads(&disk).pop().unwrap();
    let next = SegmentHeader {
        number: newest + 1,
        salt: head.unwrap().salt ^ 1,
        ..head.unwrap()
    };
    let file = disk.open(&segment_path(Path::new(DIR), 2), OpenMode::Write);
    file.unwrap().write_at(&next.encode(), 0).unwrap();
    assert_opens_complete(&disk);
    assert!(heads(&disk).iter().all(|(number, _)| *number != 2));
}

#[test]
fn a_misplaced_segment_with_records_is_refused_and_kept() {
    let disk = FaultyDisk::new(1);
    filled(disk.clone()).close().unwrap();
    let (newest, _) = heads(&disk).pop().unwrap();
    let path = |number| segment_path(Path::new(DIR), number);
    disk.rename(&path(newest), &path(1)).unwrap();
    assert!(matches!(open(disk.clone()), Err(LogError::Damaged { .. })));
    let kept = disk.open(&path(1), OpenMode::Read).unwrap();
    assert!(kept.size().unwrap() > RECORDS_START);
}
