//! Builds one block file from the live messages of a range of entries, wherever this replica has them.
//!
//! The result is a file only if every live message of its range is in it. Memory holds the messages and the file, and the blocks of the
//! file that is being read.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::cleaner::CleanerHost;
use super::liveness::{ExtractSlots, LiveSlots, OpenSnapshot};
use super::machine::MachineError;
use leveret_base::{LiveRun, PositionRun};
use leveret_log::{BLOCK_BYTES, BlockFileBuilder, BlockReader, Log, LogError};

/// The space that a message takes at least, apart from its body.
const MESSAGE_OVERHEAD_BYTES: u64 = 23;

/// Returns a lower bound for the size of each message of a run. It leaves out names and properties.
pub(super) fn message_bytes_min(live: &LiveRun) -> u64 {
    u64::from(live.size) + MESSAGE_OVERHEAD_BYTES
}

/// Joins adjacent runs of a lane, because each stored run costs about 50 bytes. Their messages must have similar sizes, because a file's
/// index counts the same size for all messages of a run.
fn joined(runs: &[LiveRun]) -> impl Iterator<Item = LiveRun> {
    let mut runs = runs.iter().peekable();
    std::iter::from_fn(move || {
        let first = runs.next()?;
        let (mut all, mut rank, size) = (*first, first.rank, message_bytes_min(first));
        while let Some(next) = runs.next_if(|next| {
            (next.run.first, next.run.first.index(), next.lane)
                == (all.run.end(), all.run.first.index(), all.lane)
                && next.rank.wrapping_sub(rank) <= 1
                && message_bytes_min(next).abs_diff(size) <= size / 4 + 32
        }) {
            (all.run.count, all.size, rank) = (
                all.run.count + next.run.count,
                all.size.max(next.size),
                next.rank,
            );
        }
        Some(all)
    })
}

/// Payloads that the log cannot provide, by the index of their entry.
pub(super) type SuppliedEntries = BTreeMap<u64, Bytes>;

/// The reason why the cleaner has kept a file, or why a block file could not be built.
#[derive(Debug, thiserror::Error)]
pub(super) enum CleanerError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Machine(#[from] MachineError),
    /// These slots are live, and this was the first error.
    #[error("live messages cannot be read: {1}")]
    Unreadable(LiveSlots, LogError),
}

/// A block file in memory.
pub(super) struct BuiltFile {
    pub bytes: Vec<u8>,
    /// The size of its payloads before compression, and the largest share that one message has of it.
    pub content_bytes: u64,
    pub message_bytes_max: u64,
}

/// The building of one file.
pub(super) struct BlockJob<'a> {
    log: &'a Log,
    extract: ExtractSlots,
    supplied: &'a SuppliedEntries,
    builder: BlockFileBuilder,
    message_bytes_max: u64,
    /// The block file that was read last, by its first index, and the entry that was read last, by its index.
    reader: Option<(u64, Result<BlockReader, LogError>)>,
    entry: Option<(u64, Result<Bytes, LogError>)>,
    unreadable: Option<(LiveSlots, LogError)>,
    unreadable_bytes: u64,
}

impl<'a> BlockJob<'a> {
    pub(super) fn new(host: &'a dyn CleanerHost, supplied: &'a SuppliedEntries) -> Self {
        Self::for_log(host.log(), host.slot_extractor(), supplied)
    }

    pub(super) fn for_log(
        log: &'a Log,
        extract: ExtractSlots,
        supplied: &'a SuppliedEntries,
    ) -> Self {
        Self {
            log,
            extract,
            supplied,
            builder: BlockFileBuilder::default(),
            message_bytes_max: 0,
            reader: None,
            entry: None,
            unreadable: None,
            unreadable_bytes: 0,
        }
    }

    /// Builds the file for entries `first..=last`, or returns `None` if they have no live message. The file's range ends early once its
    /// content has reached `bytes_max`. Blocks.
    pub(super) fn build(
        mut self,
        snapshot: &mut OpenSnapshot,
        (first, mut last): (u64, u64),
        bytes_max: u64,
    ) -> Result<Option<BuiltFile>, CleanerError> {
        let (mut previous, mut portion) = (None, 0u64);
        snapshot.visit(first, last, |runs| {
            portion += 1;
            for live in joined(runs) {
                let index = live.run.first.index();
                let is_full = self.builder.memory() + self.unreadable_bytes >= bytes_max;
                if previous
                    .replace(index)
                    .is_some_and(|previous| previous < index)
                    && is_full
                {
                    last = index - 1;
                    return false;
                }
                self.add(&live, portion << 32 | u64::from(live.rank));
            }
            true
        })?;
        if let Some((slots, error)) = self.unreadable {
            return Err(CleanerError::Unreadable(slots, error));
        }
        if previous.is_none() {
            return Ok(None);
        }
        drop((self.reader, self.entry));
        let content_bytes = self.builder.bytes();
        let bytes = self.builder.finish(first, last);
        Ok(Some(BuiltFile {
            bytes: bytes.ok_or(LogError::TooLarge { index: first })?,
            content_bytes,
            message_bytes_max: self.message_bytes_max,
        }))
    }

    /// Adds a run, in parts that fit in a block.
    fn add(&mut self, live: &LiveRun, rank: u64) {
        let mut count_max = BLOCK_BYTES / message_bytes_min(live) as usize;
        let mut first = live.run.first;
        while first < live.run.end() {
            let count = (live.run.end().0 - first.0).min(count_max.max(1) as u64) as u32;
            let run = PositionRun { first, count };
            match self.read(run) {
                // The messages have large properties.
                Ok(payload) if payload.len() > 2 * BLOCK_BYTES && count > 1 => {
                    count_max = count as usize * BLOCK_BYTES / payload.len();
                    continue;
                }
                Ok(payload) => {
                    self.message_bytes_max = self
                        .message_bytes_max
                        .max(payload.len() as u64 / u64::from(count));
                    self.builder.add(run, live.lane, rank, &payload);
                }
                Err(error) => {
                    self.unreadable_bytes += message_bytes_min(live) * u64::from(count);
                    let (slots, _) = self
                        .unreadable
                        .get_or_insert_with(|| (LiveSlots::new(), error));
                    slots.entry(first.index()).or_default().push(run.slots());
                }
            }
            first = run.end();
        }
    }

    /// Returns a payload with only these messages.
    pub(super) fn read(&mut self, run: PositionRun) -> Result<Bytes, LogError> {
        let (extract, index, slots) = (self.extract, run.first.index(), [run.slots()]);
        let extract = |parts: &[Bytes]| extract(parts, &slots).ok_or(LogError::Gone { index });
        let read = self.own_payloads(run).and_then(|parts| extract(&parts));
        read.or_else(|error| {
            extract(std::slice::from_ref(
                self.supplied.get(&index).ok_or(error)?,
            ))
        })
    }

    fn own_payloads(&mut self, run: PositionRun) -> Result<Vec<Bytes>, LogError> {
        let (log, index) = (self.log, run.first.index());
        let Some(file) = log.block_file_of(index) else {
            self.entry.take_if(|(read, _)| *read != index);
            let (_, entry) = self
                .entry
                .get_or_insert_with(|| (index, log.load(index).map(|record| record.payload)));
            return Ok(vec![entry.clone()?]);
        };
        self.reader.take_if(|(first, _)| *first != file.first);
        let (_, reader) = self
            .reader
            .get_or_insert_with(|| (file.first, log.block_reader(index)));
        reader
            .as_mut()
            .map_err(|error| error.clone())?
            .payloads(run)
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::Position;

    #[test]
    fn only_similar_messages_that_are_read_in_a_row_share_a_run() {
        let live = |(slot, size, lane, rank)| LiveRun {
            run: PositionRun::single(Position::new(1, slot)),
            size,
            lane,
            rank,
        };
        let runs = [
            (0, 100, 1, 0),
            (1, 130, 1, 1),
            (2, 90, 1, 2),
            (3, 900, 1, 3),
            (4, 900, 2, 4),
            (5, 900, 2, 9),
            (7, 900, 2, 10),
        ];
        assert!(
            joined(&runs.map(live))
                .map(|live| live.run.count)
                .eq([3, 1, 1, 1, 1])
        );
    }
}
