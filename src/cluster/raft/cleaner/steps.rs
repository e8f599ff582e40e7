//! The steps of the cleaner. Each blocks, and reports what it has found to the plan.
//!
//! A step deletes a file only after it has itself established that every live message of the file is in another one.

use bytes::Bytes;

use super::plan::{CleanerPlan, FileKind, Finding, OldFile};
use super::{CleanerHost, block_file, if_unpinned};
use crate::block_job::{BlockJob, BuiltFile, CleanerError, SuppliedEntries, message_bytes_min};
use crate::liveness::{LiveSlots, OpenSnapshot, QUERY_COUNT_MAX};
use leveret_base::{LiveRun, Position};
use leveret_log::{BlockReader, Log, LogError};

/// The highest live count of a new block file. It bounds the time of a step if each message is in many queues.
pub(crate) const FILE_COUNT_MAX: u64 = 16 * QUERY_COUNT_MAX;

/// Returns the size of the content at which a new block file ends. It bounds the memory of a step.
pub(crate) fn file_bytes_max(log: &Log) -> u64 {
    (log.segment_size() / 4).min(16 << 20)
}

/// Deletes a file, unless it is being sent.
pub(super) fn delete_file(host: &dyn CleanerHost, file: OldFile) -> Result<(), LogError> {
    let deleted = if_unpinned(host, file.first, || match file.kind {
        FileKind::Segment => host.log().delete_segment(file.first),
        FileKind::Blocks => host.log().delete_block_file(file.first),
        FileKind::Gap => Ok(()),
    });
    deleted.unwrap_or(Ok(()))
}

/// Everything that a step works with.
pub(super) struct Steps<'a> {
    pub host: &'a dyn CleanerHost,
    pub snapshot: &'a mut OpenSnapshot,
    pub plan: &'a mut CleanerPlan,
    pub supplied: &'a SuppliedEntries,
}

impl Steps<'_> {
    fn record(&mut self, file: OldFile, finding: Finding) {
        self.plan.record(
            file,
            self.snapshot.live_count(file.first, file.last),
            finding,
        );
    }

    /// Returns the ranges of a segment that no block file covers.
    fn unmoved(&self, segment: OldFile) -> Vec<(u64, u64)> {
        let (mut ranges, mut from) = (Vec::new(), segment.first);
        while from <= segment.last {
            let file = self.host.log().block_file_from(from);
            let end = file
                .map_or(u64::MAX, |file| file.first)
                .min(segment.last + 1);
            ranges.extend((from < end).then(|| (from, end - 1)));
            from = file.map_or(end, |file| file.last + 1);
        }
        ranges
    }

    /// Measures the live part of a file, and deletes the file if there is none.
    pub(super) fn survey(&mut self, file: OldFile) -> Result<(), CleanerError> {
        let finding = match file.kind {
            FileKind::Gap => return self.move_to_blocks(file),
            FileKind::Segment => self.measure_segment(file)?,
            FileKind::Blocks => {
                match measure_block_file(self.host.log(), self.snapshot, (file.first, file.last)) {
                    Err(CleanerError::Log(LogError::Damaged { .. })) => {
                        return self.rewrite_blocks(&[file]);
                    }
                    measured => measured?,
                }
            }
        };
        match finding {
            Some(finding) => self.record(file, finding),
            None => delete_file(self.host, file)?,
        }
        Ok(())
    }

    fn measure_segment(&mut self, segment: OldFile) -> Result<Option<Finding>, CleanerError> {
        let (mut live_bytes, mut message_bytes_max) = (0, 0);
        for (first, last) in self.unmoved(segment) {
            self.snapshot.visit(first, last, |runs| {
                for live in runs {
                    live_bytes += message_bytes_min(live) * u64::from(live.run.count);
                    message_bytes_max = message_bytes_max.max(message_bytes_min(live));
                }
                true
            })?;
        }
        let bytes = self.segment_bytes(segment);
        Ok((live_bytes > 0).then_some(Finding {
            bytes,
            live_bytes,
            message_bytes_max,
        }))
    }

    fn segment_bytes(&self, segment: OldFile) -> u64 {
        let mut segments = self.host.log().segments().into_iter();
        segments
            .find(|one| one.first == segment.first)
            .map_or(0, |one| one.bytes)
    }

    /// Moves the next part of a segment or gap to a new block file, or deletes the segment if no part is left.
    pub(super) fn move_to_blocks(&mut self, segment: OldFile) -> Result<(), CleanerError> {
        for (mut first, last) in self.unmoved(segment) {
            while first <= last {
                let end = self.snapshot.reach(first, last, FILE_COUNT_MAX);
                let job = BlockJob::new(self.host, self.supplied);
                if let Some(built) =
                    job.build(self.snapshot, (first, end), file_bytes_max(self.host.log()))?
                {
                    self.plan.hasten(segment);
                    return self.add_file(segment, &built);
                }
                first = end + 1;
            }
        }
        delete_file(self.host, segment)?;
        self.plan.forget(segment);
        Ok(())
    }

    /// Replaces adjacent block files with one that holds only their live messages.
    pub(super) fn rewrite_blocks(&mut self, files: &[OldFile]) -> Result<(), CleanerError> {
        let (Some(first), Some(last)) = (files.first(), files.last()) else {
            return Ok(());
        };
        let job = BlockJob::new(self.host, self.supplied);
        match job.build(self.snapshot, (first.first, last.last), u64::MAX)? {
            Some(built) => self.add_file(*first, &built),
            None => Ok(files
                .iter()
                .try_for_each(|file| delete_file(self.host, *file))?),
        }
    }

    fn add_file(&mut self, source: OldFile, built: &BuiltFile) -> Result<(), CleanerError> {
        let Some(added) = if_unpinned(self.host, source.first, || {
            self.host.log().add_block_file(&built.bytes)
        }) else {
            return Ok(());
        };
        let finding = Finding {
            bytes: built.content_bytes,
            live_bytes: built.content_bytes,
            message_bytes_max: built.message_bytes_max,
        };
        self.record(block_file(added?), finding);
        if !self.supplied.is_empty() {
            tracing::warn!(set = %self.host.set(), entries = self.supplied.len(), "unreadable messages were replaced with a peer's copies");
        }
        Ok(())
    }

    /// Replaces a segment with one that holds only its live messages. Unlike a move to blocks, this takes no space unless it frees more.
    pub(super) fn compact(&mut self, segment: OldFile) -> Result<(), CleanerError> {
        let Some(finding) = self.measure_segment(segment)? else {
            return Ok(delete_file(self.host, segment)?);
        };
        let (host, mut live) = (self.host, LiveSlots::new());
        for (first, last) in self.unmoved(segment) {
            live.append(&mut self.snapshot.live_slots(first, last)?);
        }
        let (keep, extract) = (Vec::from_iter(live.keys().copied()), host.slot_extractor());
        let shrink = |index: u64, payload: &Bytes| {
            let shrunk = live
                .get(&index)
                .and_then(|slots| extract(std::slice::from_ref(payload), slots));
            shrunk.unwrap_or_else(|| payload.clone())
        };
        let compact = || {
            let live_bytes = host.log().compacted_size(&keep, &shrink)?;
            if live_bytes * 3 >= finding.bytes * 2 {
                return Ok(Finding {
                    live_bytes,
                    ..finding
                });
            }
            host.log().check_room(live_bytes)?;
            let bytes = host.log().compact_segment(segment.first, &keep, &shrink)?;
            Ok(Finding {
                bytes,
                live_bytes: bytes,
                ..finding
            })
        };
        match if_unpinned(host, segment.first, compact) {
            Some(Ok(finding)) => self.record(segment, finding),
            Some(Err(error)) => {
                if let LogError::Damaged { first, .. } = error {
                    host.note_damage(first);
                }
                return Err(error.into());
            }
            None => {}
        }
        Ok(())
    }
}

/// Compares the live messages with a block file's index, which has the size of each run. Returns `None` if there are none.
pub(crate) fn measure_block_file(
    log: &Log,
    snapshot: &mut OpenSnapshot,
    (first, last): (u64, u64),
) -> Result<Option<Finding>, CleanerError> {
    if snapshot.live_count(first, last) == 0 {
        return Ok(None);
    }
    let mut reader = log.block_reader(first)?;
    let mut finding = Finding {
        bytes: 0,
        live_bytes: 0,
        message_bytes_max: 0,
    };
    let mut next = Position(0);
    while let Some(stored) = reader.seek(next)? {
        (finding.bytes, next) = (finding.bytes + u64::from(stored.bytes), stored.run.end());
    }
    let (mut has_live, mut result) = (false, Ok(()));
    snapshot.visit(first, last, |runs| {
        has_live |= !runs.is_empty();
        result = runs
            .iter()
            .try_for_each(|live| add_stored_size(&mut reader, live, &mut finding));
        result.is_ok()
    })?;
    result?;
    Ok(has_live.then_some(finding))
}

/// Adds the share that a live run has of the stored runs that hold it.
fn add_stored_size(
    reader: &mut BlockReader,
    live: &LiveRun,
    finding: &mut Finding,
) -> Result<(), LogError> {
    let (mut next, end) = (live.run.first, live.run.end());
    while next < end
        && let Some(stored) = reader.seek(next)?.filter(|stored| stored.run.first < end)
    {
        let (bytes, count) = (u64::from(stored.bytes), u64::from(stored.run.count));
        let overlap = stored.run.end().min(end).0 - stored.run.first.max(next).0;
        finding.live_bytes += bytes * overlap / count;
        finding.message_bytes_max = finding.message_bytes_max.max(bytes / count);
        next = stored.run.end();
    }
    Ok(())
}
