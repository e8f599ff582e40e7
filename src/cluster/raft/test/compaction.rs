//! Tests the deletion and compaction of files after a snapshot.

#![allow(
    clippy::single_range_in_vec_init,
    reason = "slot lists are stored as ranges"
)]

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;

use super::super::{
    ExtractSlots, Group, GroupOptions, Liveness, Machine, MachineError, SnapshotPages,
    SnapshotReader,
};
use super::{kill, options, wait_until};
use leveret_base::{LiveRun, Position, PositionRun};
use leveret_log::faulty_disk::FaultyDisk;
use leveret_log::{LogError, SegmentInfo};

/// Bytes of one slot.
const SLOT: usize = 1024;
/// Slots of one entry.
const SLOTS: u32 = 16;

/// A state machine whose live entries are set by the test, and which records calls on its pages.
#[derive(Default)]
struct LivenessMachine {
    live: BTreeMap<u64, Vec<Range<u32>>>,
    /// The live entries around this index cannot be determined.
    unreadable: Option<u64>,
    pages: Option<Pages>,
    allows_blocks: bool,
}

impl Machine for LivenessMachine {
    fn apply(&mut self, _index: u64, _term: u64, _payload: &Bytes) {}

    fn snapshot(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        for (index, slots) in &self.live {
            for range in slots {
                out.put_u64_le(*index);
                out.put_u32_le(range.start);
                out.put_u32_le(range.end);
            }
        }
        out
    }

    fn pages(&mut self) -> Option<Box<dyn SnapshotPages>> {
        let pages = self.pages.clone()?;
        Some(Box::new(pages))
    }

    fn restore(&mut self, bytes: &[u8]) -> Result<(), MachineError> {
        for one in bytes.as_chunks::<16>().0 {
            let index = u64::from_le_bytes(one[..8].try_into().unwrap());
            let start = u32::from_le_bytes(one[8..12].try_into().unwrap());
            let end = u32::from_le_bytes(one[12..].try_into().unwrap());
            self.live.entry(index).or_default().push(start..end);
        }
        Ok(())
    }

    fn live_count(&self, first: u64, last: u64) -> u64 {
        let entries = self.live.range(first..=last);
        let slots = entries.flat_map(|(_, slots)| slots);
        slots.map(|range| range.len() as u64).sum()
    }

    fn slot_extractor(&self) -> ExtractSlots {
        |parts, slots| {
            let all = parts.iter().flat_map(|part| part.chunks(SLOT));
            let find = |slot: u32| all.clone().find(|bytes| u32::from(bytes[0]) == slot);
            let found: Option<Vec<_>> = slots.iter().cloned().flatten().map(find).collect();
            Some(found?.concat().into())
        }
    }

    fn allows_blocks(&self) -> bool {
        self.allows_blocks
    }

    fn snapshot_reader(&self) -> SnapshotReader {
        let mut copy = Self {
            unreadable: self.unreadable,
            ..Self::default()
        };
        Box::new(|bytes| {
            copy.restore(bytes)?;
            Ok(Box::new(copy))
        })
    }
}

impl Liveness for LivenessMachine {
    fn live_count(&self, first: u64, last: u64) -> u64 {
        Machine::live_count(self, first, last)
    }

    fn live_runs(&self, first: u64, last: u64) -> Result<Vec<LiveRun>, MachineError> {
        if self
            .unreadable
            .is_some_and(|index| (first..=last).contains(&index))
        {
            return Err(MachineError::new("a page cannot be read"));
        }
        let entries = self.live.range(first..=last);
        let runs =
            entries.flat_map(|(index, slots)| slots.iter().map(|slots| run_of(*index, slots)));
        // The size is that of messages that consist of properties.
        let (size, rank) = (0, 0);
        Ok(runs
            .map(|run| LiveRun {
                run,
                size,
                lane: run.first.slot().into(),
                rank,
            })
            .collect())
    }
}

fn run_of(index: u64, slots: &Range<u32>) -> PositionRun {
    let (first, count) = (Position::new(index, slots.start), slots.len() as u32);
    PositionRun { first, count }
}

/// Records each call on the pages, with the number of snapshot files at that time.
#[derive(Clone)]
struct Pages {
    dir: PathBuf,
    done: Arc<Mutex<Vec<(&'static str, usize)>>>,
    broken: bool,
}

impl Pages {
    fn note(&self, what: &'static str) {
        self.done.lock().push((what, files(&self.dir, "snap")));
    }
}

impl SnapshotPages for Pages {
    fn sync(&mut self) -> io::Result<()> {
        self.note("sync");
        if self.broken {
            return Err(io::Error::other("broken"));
        }
        Ok(())
    }

    fn published(self: Box<Self>) {
        self.note("published");
    }
}

fn files(dir: &Path, kind: &str) -> usize {
    let all = std::fs::read_dir(dir).unwrap();
    let all = all.map(|one| one.unwrap().path());
    all.filter(|path| path.extension().is_some_and(|found| found == kind))
        .count()
}

/// Returns a body in which each slot's bytes identify the slot.
fn body(number: u64) -> Bytes {
    let mut out = Vec::new();
    for slot in 0..SLOTS {
        out.put_slice(&slot_bytes(number, slot));
    }
    out.into()
}

fn slot_bytes(number: u64, slot: u32) -> Vec<u8> {
    let mut bytes = vec![number as u8; SLOT];
    bytes[0] = slot as u8;
    bytes
}

fn group_options(dir: &Path) -> GroupOptions {
    let mut group_options = options(dir);
    group_options.log.segment_size_bytes = 256 * 1024;
    group_options.log.cache_bytes = 0;
    group_options.log.read_cache_bytes = 0;
    group_options.keep_log_bytes = 0;
    group_options
}

async fn run(group_options: &GroupOptions) -> (Group, Arc<Mutex<LivenessMachine>>) {
    let machine = Arc::new(Mutex::new(LivenessMachine::default()));
    let group = Group::start(group_options.clone(), Arc::clone(&machine))
        .await
        .unwrap();
    group.ready().await.unwrap();
    (group, machine)
}

/// Waits until the cleaner has compacted the segment that begins at `first`.
async fn wait_for_compaction(group: &Group, first: u64) {
    let is_small = |one: &SegmentInfo| one.first == first && one.bytes < 12 * SLOT as u64;
    wait_until(|| group.log().segments().iter().any(is_small)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_messages_move_to_block_files_which_shrink_merge_and_vanish_with_them() {
    let dir = tempfile::tempdir().unwrap();
    let (group, machine) = run(&group_options(dir.path())).await;
    machine.lock().allows_blocks = true;
    let mut numbers = BTreeMap::new();
    for number in 0..100 {
        numbers.insert(
            group.propose(body(number)).unwrap().await.unwrap().index,
            number,
        );
    }
    let log = group.log();
    let sealed = log.segments().iter().rfind(|one| one.sealed).unwrap().last;
    numbers.retain(|index, _| *index <= sealed);
    let keep = async |every: u64, slots: Vec<Range<u32>>, is_clean: &dyn Fn() -> bool| {
        let kept = numbers.iter().filter(|(_, number)| *number % every == 0);
        machine.lock().live = kept
            .clone()
            .map(|(index, _)| (*index, slots.clone()))
            .collect();
        group
            .propose(Bytes::from_static(b"next"))
            .unwrap()
            .await
            .unwrap();
        group.snapshot_now().await.unwrap();
        wait_until(is_clean).await;
        for (index, number) in kept {
            for slots in &slots {
                let expected: Vec<_> = slots
                    .clone()
                    .map(|slot| slot_bytes(*number, slot))
                    .collect();
                assert_eq!(
                    log.read_blocks(run_of(*index, slots)).unwrap().concat(),
                    expected.concat()
                );
            }
        }
    };
    keep(1, vec![0..5, 5..SLOTS], &|| {
        log.segments().iter().all(|one| one.first > sealed)
    })
    .await;
    assert!(log.block_files().len() > 16);
    let only_rare_ones = || log.block_files().len() == 1 && log.stored_bytes() < 256 * 1024 + 2048;
    keep(30, vec![3..4], &only_rare_ones).await;
    keep(1, Vec::new(), &|| files(dir.path(), "blk") == 0).await;
    kill(group).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_snapshot_suffices_for_every_sparse_segment_whose_live_entries_are_known() {
    let dir = tempfile::tempdir().unwrap();
    let (group, machine) = run(&group_options(dir.path())).await;
    for number in 0..300 {
        group.propose(body(number)).unwrap().await.unwrap();
    }
    let mut sealed = group.log().segments();
    sealed.retain(|one| one.sealed && one.last > one.first + 8);
    assert!(sealed.len() > 8, "{sealed:?}");
    for segment in &sealed {
        machine.lock().live.insert(segment.last, vec![3..4]);
    }
    let unknown = sealed.remove(3);
    machine.lock().unreadable = Some(unknown.first);
    group.snapshot_now().await.unwrap();
    // The snapshot still needs what the current state has released.
    machine.lock().live.clear();
    for segment in &sealed {
        wait_for_compaction(&group, segment.first).await;
    }
    for segment in &sealed {
        assert_eq!(group.log().get(segment.last).unwrap().payload.len(), SLOT);
    }
    assert!(group.log().segments().contains(&unknown));
    kill(group).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_frees_dead_segments_shrinks_nearly_dead_ones_and_leaves_live_ones_readable() {
    let dir = tempfile::tempdir().unwrap();
    let group_options = group_options(dir.path());
    let (group, machine) = run(&group_options).await;
    let mut bodies = BTreeMap::new();
    for number in 0..100 {
        let applied = group.propose(body(number)).unwrap().await.unwrap();
        bodies.insert(applied.index, number);
    }
    let before = group.log().segments();
    assert!(before.len() >= 6, "{before:?}");
    // Segments hold different numbers of entries.
    let long = |one: &&SegmentInfo| one.sealed && one.last > one.first + 8;
    let sparse = *before[3..].iter().find(long).unwrap();
    let fully_live = before[1];
    let survivor = sparse.first + 2;
    {
        let mut machine = machine.lock();
        for index in fully_live.first..=fully_live.last {
            machine.live.insert(index, vec![0..SLOTS]);
        }
        machine.live.insert(survivor, vec![3..4, 9..11]);
    }
    group.snapshot_now().await.unwrap();
    wait_for_compaction(&group, sparse.first).await;

    let check = |group: &Group| {
        let after = group.log().segments();
        // The newest may have been sealed since.
        let sealed = before.iter().filter(|one| one.sealed).map(|one| one.last);
        let sealed = sealed.max().unwrap();
        let old = after.iter().filter(|one| one.last <= sealed);
        let firsts: Vec<_> = old.collect();
        assert_eq!(firsts.len(), 2, "{after:?}");
        assert_eq!(*firsts[0], fully_live);
        assert_eq!(
            (firsts[1].first, firsts[1].last),
            (sparse.first, sparse.last)
        );
        assert!(firsts[1].bytes < sparse.bytes / 8, "{after:?}");
        for index in fully_live.first..=fully_live.last {
            assert_eq!(
                group.log().get(index).unwrap().payload,
                body(bodies[&index])
            );
        }
        let mut left = Vec::new();
        for slot in [3, 9, 10] {
            left.extend(slot_bytes(bodies[&survivor], slot));
        }
        assert_eq!(group.log().get(survivor).unwrap().payload, left);
        for gone in [before[0].last, survivor + 1, before[2].first] {
            let error = group.log().get(gone).unwrap_err();
            assert!(matches!(error, LogError::Gone { .. }), "{gone}: {error}");
        }
    };
    check(&group);
    kill(group).await;
    let (group, _machine) = run(&group_options).await;
    check(&group);
    kill(group).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_released_after_a_snapshot_are_deleted_by_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let (group, machine) = run(&group_options(dir.path())).await;
    for number in 0..60 {
        group.propose(body(number)).unwrap().await.unwrap();
    }
    let before = group.log().segments();
    let old = before[1];
    for index in old.first..=old.last {
        machine.lock().live.insert(index, vec![0..SLOTS]);
    }
    group.snapshot_now().await.unwrap();
    let sealed = |group: &Group| {
        let all = group.log().segments().into_iter();
        all.filter(|one| one.sealed).collect::<Vec<_>>()
    };
    assert_eq!(sealed(&group), [old]);
    machine.lock().live.clear();
    assert_eq!(group.log().get(old.first).unwrap().payload.len(), 16 * SLOT);
    group.propose(body(60)).unwrap().await.unwrap();
    group.snapshot_now().await.unwrap();
    assert_eq!(sealed(&group), []);
    kill(group).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_are_synced_before_the_snapshot_is_published_and_notified_after() {
    let dir = tempfile::tempdir().unwrap();
    let (group, machine) = run(&group_options(dir.path())).await;
    let done = Arc::default();
    machine.lock().pages = Some(Pages {
        dir: dir.path().to_owned(),
        done: Arc::clone(&done),
        broken: false,
    });
    group.propose(body(1)).unwrap().await.unwrap();
    group.snapshot_now().await.unwrap();
    assert_eq!(*done.lock(), [("sync", 0), ("published", 1)]);
    group.propose(body(2)).unwrap().await.unwrap();
    group.snapshot_now().await.unwrap();
    assert_eq!(done.lock()[2..], [("sync", 1), ("published", 2)]);
    kill(group).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_whose_pages_cannot_be_synced_is_not_published_and_stops_the_replica() {
    let dir = tempfile::tempdir().unwrap();
    let reasons = Arc::new(Mutex::new(Vec::new()));
    let mut group_options = group_options(dir.path());
    let callback_reasons = Arc::clone(&reasons);
    group_options.on_fatal =
        Arc::new(move |_, reason| callback_reasons.lock().push(reason.to_owned()));
    let (group, machine) = run(&group_options).await;
    let done = Arc::default();
    machine.lock().pages = Some(Pages {
        dir: dir.path().to_owned(),
        done: Arc::clone(&done),
        broken: true,
    });
    group.propose(body(1)).unwrap().await.unwrap();
    group.snapshot_now().await.unwrap_err();
    let mut watch = group.leadership();
    watch.wait_for(|state| state.stopped).await.unwrap();
    assert_eq!(*done.lock(), [("sync", 0)]);
    assert_eq!(files(dir.path(), "snap"), 0);
    assert_eq!(reasons.lock().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_cut_at_any_write_of_the_cleaner_loses_no_message_and_no_space() {
    for operations in 0.. {
        let (disk, mut options) = (
            FaultyDisk::new(operations),
            group_options(Path::new("/set")),
        );
        options.disk = Arc::new(disk.clone());
        options.log.direct = false;
        options.log.spare_segments = 0;
        options.on_fatal = Arc::new(|_, _| {});
        let (group, machine) = run(&options).await;
        let mut kept = BTreeMap::new();
        for number in 0..70 {
            let index = group.propose(body(number)).unwrap().await.unwrap().index;
            // The first segment fills several block files, and the files of the next ones are merged.
            let slots = match number {
                0..12 => 0..SLOTS,
                20 | 35 => 3..4,
                _ => continue,
            };
            machine.lock().live.insert(index, vec![slots.clone()]);
            kept.insert(index, (number, slots));
        }
        machine.lock().allows_blocks = true;
        let pin = super::super::shipping::SnapshotPin::new(group.shared(), u64::MAX);
        group.snapshot_now().await.unwrap();
        disk.power_off_after(operations);
        drop(pin);
        drop(group.snapshot_now().await);
        let is_clean = |group: &Group| {
            let file_of = |at| {
                group
                    .log()
                    .block_file_of(*kept.keys().nth_back(at).unwrap())
            };
            group.log().segments().iter().all(|one| !one.sealed) && file_of(0) == file_of(1)
        };
        wait_until(|| disk.is_off() || is_clean(&group)).await;
        let was_interrupted = disk.is_off();
        options.disk = Arc::new(disk.crash());
        drop(group);

        let (group, machine) = run(&options).await;
        machine.lock().allows_blocks = true;
        // Only a new snapshot records that, and it needs a new entry.
        group
            .propose(Bytes::from_static(b"next"))
            .unwrap()
            .await
            .unwrap();
        group.snapshot_now().await.unwrap();
        wait_until(|| is_clean(&group)).await;
        for (index, (number, slots)) in &kept {
            let expected: Vec<_> = slots
                .clone()
                .flat_map(|slot| slot_bytes(*number, slot))
                .collect();
            let found = group.log().read_blocks(run_of(*index, slots)).unwrap();
            assert!(
                found.concat() == expected,
                "entry {index} after {operations} operations"
            );
        }
        kill(group).await;
        if !was_interrupted {
            return assert!(operations >= 10, "{operations}");
        }
    }
}
