//! Tests block files on a disk that corrupts data and loses power.

use std::sync::Arc;

use super::*;
use crate::faulty_disk::FaultyDisk;

const DIR: &str = "/log";

fn open(disk: &FaultyDisk) -> Log {
    open_with_cache(disk, 0)
}

fn open_with_cache(disk: &FaultyDisk, read_cache_bytes: usize) -> Log {
    let options = LogOptions {
        segment_size_bytes: 16 * 1024,
        read_cache_bytes,
        direct: false,
        spare_segments: 0,
        ..LogOptions::default()
    };
    let (log, _) = Log::open(Arc::new(disk.clone()), DIR, options).unwrap();
    log.purge(1000, Bytes::new()).unwrap();
    log
}

fn run(index: u64, slot: u32) -> PositionRun {
    PositionRun::single(Position::new(index, slot))
}

fn payload(index: u64, slot: u32) -> Vec<u8> {
    format!("{index}/{slot} ").repeat(20).into_bytes()
}

/// Returns a file in which each entry has these many messages, and each slot is a lane.
fn file(first: u64, last: u64, slots: u32) -> Vec<u8> {
    let mut builder = BlockFileBuilder::default();
    for (index, slot) in (first..=last).flat_map(|index| (0..slots).map(move |slot| (index, slot)))
    {
        builder.add(run(index, slot), slot.into(), 0, &payload(index, slot));
    }
    builder.finish(first, last).unwrap()
}

fn assert_readable(log: &Log, first: u64, last: u64) {
    for index in first..=last {
        assert_eq!(log.read_blocks(run(index, 0)).unwrap(), [payload(index, 0)]);
    }
}

#[test]
fn block_holds_one_lane_and_a_run_may_span_several() {
    let log = open(&FaultyDisk::new(1));
    let info = log.add_block_file(&file(1, 600, 3)).unwrap();
    assert!(info.bytes < 600 * 3 * 40, "it is compressed: {info:?}");
    assert_readable(&log, 1, 600);

    let mut reader = log.block_reader(300).unwrap();
    let across = PositionRun {
        count: 2,
        ..run(300, 1)
    };
    assert_eq!(
        reader.payloads(across).unwrap(),
        [payload(300, 1), payload(300, 2)]
    );
    for (block, slot) in reader.take_blocks().zip(1..) {
        assert!(block.len() > 100 && block.iter().all(|stored| stored.run.first.slot() == slot));
    }
    for absent in [run(0, 0), run(300, 3), run(601, 0)] {
        assert!(matches!(
            log.read_blocks(absent),
            Err(LogError::Gone { .. })
        ));
    }
}

#[test]
fn sequential_reader_gets_the_rest_of_its_own_lane_ahead() {
    let log = open_with_cache(&FaultyDisk::new(1), 8 << 20);
    log.add_block_file(&file(1, 1000, 3)).unwrap();
    for index in 1..=1000 {
        assert_eq!(log.read_blocks(run(index, 1)).unwrap(), [payload(index, 1)]);
        assert!(
            [0, 2]
                .iter()
                .all(|slot| log.cached_in_blocks(run(1, *slot)).is_none())
        );
    }
    assert_eq!(log.stats().disk_reads, 2);
}

#[test]
fn every_flipped_bit_and_every_truncation_is_noticed_or_harmless() {
    let disk = FaultyDisk::new(1);
    let (log, good) = (open(&disk), file(1, 2, 2));
    let path = log.add_block_file(&good).unwrap().path(Path::new(DIR), 0);
    let flipped = (0..good.len() * 8).map(|bit| {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        bad
    });
    for bad in flipped.chain((0..good.len()).map(|len| good[..len].to_vec())) {
        write_atomically(&disk, &path, &bad, None).unwrap();
        assert!(matches!(
            log.read_block_file(1),
            Err(LogError::Damaged { .. })
        ));
        for (index, slot) in [(1, 0), (2, 1)] {
            match log.read_blocks(run(index, slot)) {
                Ok(found) => assert_eq!(found, [payload(index, slot)]),
                Err(error) => assert!(matches!(error, LogError::Damaged { .. }), "{error}"),
            }
        }
    }
}

#[test]
fn no_single_corrupt_byte_makes_a_whole_file_unreadable() {
    let disk = FaultyDisk::new(1);
    let (log, good) = (open(&disk), file(1, 200, 3));
    let path = log.add_block_file(&good).unwrap().path(Path::new(DIR), 0);
    for at in (0..64).chain(good.len() - 200..good.len()) {
        let mut bad = good.clone();
        bad[at] ^= 0x10;
        write_atomically(&disk, &path, &bad, None).unwrap();
        assert!(
            [run(1, 0), run(200, 2)]
                .iter()
                .any(|run| log.read_blocks(*run).is_ok()),
            "byte {at}"
        );
    }
}

#[test]
fn file_may_cover_only_purged_entries_and_whole_files() {
    let log = open(&FaultyDisk::new(1));
    log.add_block_file(&file(10, 20, 1)).unwrap();
    for (first, last) in [(5, 10), (20, 25), (12, 18), (990, 1001)] {
        assert!(matches!(
            log.add_block_file(&file(first, last, 1)),
            Err(LogError::SegmentInUse { .. })
        ));
    }
    assert_readable(&log, 10, 20);
}

#[test]
fn power_cut_during_a_merge_leaves_the_old_files_or_the_new_one() {
    for (operations, seed) in
        (0..16).flat_map(|operations| (0..8).map(move |seed| (operations, seed)))
    {
        let disk = FaultyDisk::new(seed);
        let log = open(&disk);
        for (first, last) in [(1, 5), (8, 9), (20, 21)] {
            log.add_block_file(&file(first, last, 1)).unwrap();
        }
        disk.power_off_after(operations);
        let is_merged = log.add_block_file(&file(1, 9, 1)).is_ok();
        let log = open(&disk.crash());
        let ranges: Vec<_> = log
            .block_files()
            .iter()
            .map(|one| (one.first, one.last))
            .collect();
        assert!(
            ranges == [(1, 9), (20, 21)] || (!is_merged && ranges == [(1, 5), (8, 9), (20, 21)]),
            "{ranges:?}"
        );
        for (first, last) in ranges {
            assert_readable(&log, first, last);
        }
    }
}

#[test]
fn installed_log_replaces_the_block_files() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk);
    log.add_block_file(&file(1, 9, 1)).unwrap();
    let mut staged = log.begin_install(0).unwrap();
    staged.push_block_file(&file(5, 30, 1)).unwrap();
    staged.push_block_file(&file(30, 40, 1)).unwrap_err();
    staged.push_block_file(&file(31, 40, 1)[..200]).unwrap_err();
    log.install(staged, 2000, Bytes::new(), 2001, b"state")
        .unwrap();
    let check = |log: Log| {
        assert_eq!(log.block_files().len(), 1);
        assert_readable(&log, 5, 30);
    };
    check(log);
    check(open(&disk.crash()));
}
