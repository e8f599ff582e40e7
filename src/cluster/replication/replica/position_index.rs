//! A temporary index of a snapshot's untiered messages, by their positions.
//!
//! Delayed messages and those of locked groups are stored in another order, so a search for some entries reads all of them. One such
//! search fills this index, which then answers for any entries. It is a file, and only one extent of each part is in memory.

use std::sync::Arc;

use leveret_base::coding::{Reader, Stored};
use leveret_base::{LiveRun, Position, PositionRun};
use leveret_log::DiskFile;
use leveret_queue::set::{FoundRuns, SetMachine};

/// A part has consecutive entries with at least this live count, or with that of all entries divided by [`PARTS_MAX`].
const PART_COUNT_MIN: u64 = 1 << 15;
const PARTS_MAX: u64 = 1024;
const EXTENT_BYTES: usize = 8192;
/// The usual size of a run in the file.
const RUN_BYTES: u64 = 12;

/// The offset, the length and the CRC of some runs in the file.
type Extent = (u64, usize, u32);

/// The runs of some entries, in the order in which the search has found them.
#[derive(Default)]
struct Part {
    first: u64,
    extents: Vec<Extent>,
    /// The runs after those.
    tail: Vec<u8>,
    /// The rank and the lane of the last run. The next one is stored as its difference from them.
    last: (u32, u64),
}

impl Part {
    fn add(
        &mut self,
        LiveRun {
            run,
            size,
            lane,
            rank,
        }: LiveRun,
    ) {
        let (last_rank, last_lane) = std::mem::replace(&mut self.last, (rank, lane));
        let place = (run.first.index() - self.first, run.first.slot(), run.count);
        (
            place,
            size,
            (rank.wrapping_sub(last_rank), lane ^ last_lane),
        )
            .put(&mut self.tail);
    }

    fn read(&self, file: &dyn DiskFile, mut each: impl FnMut(LiveRun)) -> Option<()> {
        let (mut rank, mut lane) = (0u32, 0);
        let mut decode = |bytes: &[u8]| {
            let mut from = Reader::new(bytes);
            while !from.is_empty() {
                let ((entry, slot, count), size, change): ((u64, _, _), _, (_, u64)) =
                    Stored::get(&mut from).ok()?;
                (rank, lane) = (rank.wrapping_add(change.0), lane ^ change.1);
                let first = Position::new(self.first + entry, slot);
                each(LiveRun {
                    run: PositionRun { first, count },
                    size,
                    lane,
                    rank,
                });
            }
            Some(())
        };
        for &(offset, length, crc) in &self.extents {
            let mut bytes = vec![0; length];
            file.read_at(&mut bytes, offset).ok()?;
            decode(Some(&bytes).filter(|bytes| crc32fast::hash(bytes) == crc)?)?;
        }
        decode(&self.tail)
    }
}

pub(super) struct PositionIndex {
    file: Arc<dyn DiskFile>,
    parts: Vec<Part>,
}

impl PositionIndex {
    /// Estimates the size of the file.
    pub fn size_for(machine: &SetMachine) -> u64 {
        RUN_BYTES * machine.local_count(0, machine.applied_index())
    }

    /// Returns `None` if the search or a write fails. Blocks.
    pub fn write(machine: &SetMachine, file: Arc<dyn DiskFile>) -> Option<Self> {
        let (live, last) = (machine.live(), machine.applied_index());
        let part_count = PART_COUNT_MIN.max(live.total() / PARTS_MAX);
        let (mut parts, mut in_part) = (vec![Part::default()], 0);
        for (first, count) in live.range(0, last) {
            if in_part >= part_count {
                parts.push(Part {
                    first,
                    ..Part::default()
                });
                in_part = 0;
            }
            in_part += count;
        }
        let (mut rank, mut end, mut has_failed) = (0u32, 0, false);
        let add = |lane, run: PositionRun, size| {
            rank = rank.wrapping_add(1);
            if has_failed || machine.tier().object_of(run.first.index()).is_some() {
                return;
            }
            let at = parts.partition_point(|part| part.first <= run.first.index()) - 1;
            let part = &mut parts[at];
            part.add(LiveRun {
                run,
                size,
                lane,
                rank,
            });
            if part.tail.len() >= EXTENT_BYTES {
                has_failed = file.write_at(&part.tail, end).is_err();
                part.extents
                    .push((end, part.tail.len(), crc32fast::hash(&part.tail)));
                end += part.tail.len() as u64;
                part.tail.clear();
            }
        };
        machine.messages().visit_references(0, last, add).ok()?;
        (!has_failed).then_some(Self { file, parts })
    }

    /// Like [`leveret_queue::set::LiveMessages::live_positions`], for entries that are not tiered. Returns `None` if the file cannot be
    /// read.
    pub fn live_runs(&self, first: u64, last: u64) -> Option<Vec<LiveRun>> {
        let from = self.parts.partition_point(|part| part.first <= first) - 1;
        let mut found = FoundRuns::default();
        for part in self.parts[from..]
            .iter()
            .take_while(|part| part.first <= last)
        {
            part.read(&*self.file, |live| {
                if (first..=last).contains(&live.run.first.index()) {
                    found.push(live);
                }
            })?;
        }
        Some(found.finish())
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::{Millis, NodeId, PipeId, QueueId, Timestamp};
    use leveret_log::{Disk, OpenMode, OsDisk};
    use leveret_queue::Meta;
    use leveret_queue::set::{Command, Enqueue, MemoryPages, Source};

    /// Returns a set whose two queues have 50,000 messages with scattered delays. Every third is in both.
    fn with_delayed_messages() -> SetMachine {
        let mut machine = SetMachine::new(Box::new(MemoryPages::default()));
        let create = |id| Command::Create {
            queue: QueueId(id),
            config: Box::default(),
        };
        let enqueue = |queue, number: u64| {
            Command::Enqueue(Enqueue {
                queue: QueueId(queue),
                first: Position::new(2 + number / 10, (number % 10) as u32),
                count: 1,
                size: (number % 300) as u32,
                overhead: 0,
                ttl: None,
                priority: None,
                delay: Some(Millis(1000 + number * 7919 % 100_000)),
                group: 0,
                fair: false,
            })
        };
        let entries = (0..5000).map(|entry| {
            let numbers = 10 * entry..10 * (entry + 1);
            let shared = numbers.clone().filter(|number| number % 3 == 0);
            let commands = numbers.map(|number| enqueue(1, number));
            Vec::from_iter(commands.chain(shared.map(|number| enqueue(2, number))))
        });
        let pipe = PipeId {
            node: NodeId(1),
            incarnation: 1,
        };
        let (first, mut numbers) = (vec![Command::OpenPipe, create(1), create(2)], 1..);
        for (commands, index) in [first].into_iter().chain(entries).zip(1..) {
            machine.begin(
                Meta {
                    index,
                    now: Timestamp(1),
                },
                &mut Vec::new(),
            );
            for (command, seq) in commands.into_iter().zip(&mut numbers) {
                _ = machine.apply(Source { pipe, seq }, command, &mut Vec::new());
            }
        }
        machine
    }

    #[test]
    fn the_index_agrees_with_a_search_and_detects_corruption() {
        let (machine, directory) = (with_delayed_messages(), tempfile::tempdir().unwrap());
        let file = OsDisk
            .open(&directory.path().join("index"), OpenMode::Write)
            .unwrap();
        let index = PositionIndex::write(&machine, Arc::clone(&file)).unwrap();
        assert!(index.parts.len() > 1);
        let in_delivery_order = |mut runs: Vec<LiveRun>| {
            runs.sort_by_key(|live| (live.lane, live.rank));
            Vec::from_iter(runs.iter().map(|live| (live.run, live.size, live.lane)))
        };
        for (first, last) in [(0, 5001), (2, 2), (100, 3000), (4000, 9000)] {
            let searched =
                in_delivery_order(machine.messages().live_positions(first, last).unwrap());
            assert_eq!(
                in_delivery_order(index.live_runs(first, last).unwrap()),
                searched
            );
            assert!(!searched.is_empty());
        }
        file.write_at(b"corrupt", 100).unwrap();
        assert_eq!(index.live_runs(0, 5001), None);
    }
}
