//! The newest records of a log, which are kept in memory.

use std::collections::VecDeque;

use bytes::Bytes;

use super::LogError;
use super::record::{META_SIZE_MAX, Record};
use super::recovery::Recovered;
use super::wal::PAYLOAD_SIZE_MAX;

/// The records in memory, and the bounds of Raft's log.
#[derive(Default)]
pub(super) struct TailCache {
    pub(super) records: VecDeque<Record>,
    pub(super) bytes: usize,
    pub(super) bytes_max: usize,
    /// Index after the last record, if there ever was one.
    pub(super) next: u64,
    pub(super) last_meta: Option<Bytes>,
    pub(super) purged: Option<(u64, Bytes)>,
    pub(super) hard_state: Option<Bytes>,
    /// Counts truncations, so that completing the write of a truncated record does not evict a newer record with the same index.
    pub(super) epoch: u64,
    /// Truncations that the writer has not processed: the epoch that each starts, and the first removed index.
    pub(super) pending_truncations: VecDeque<(u64, u64)>,
    pub(super) written: u64,
}

impl TailCache {
    pub(super) fn recovered(bytes_max: usize, recovered: &Recovered) -> Self {
        Self {
            bytes_max,
            purged: recovered.purged.clone(),
            hard_state: recovered.hard_state.clone(),
            ..Self::default()
        }
    }

    pub(super) fn get(&self, index: u64) -> Option<&Record> {
        let skip = index.checked_sub(self.records.front()?.index)?;
        self.records.get(usize::try_from(skip).ok()?)
    }

    /// Checks that the records are within the size limits and contiguous with the log.
    pub(super) fn check(&self, records: &[Record]) -> Result<(), LogError> {
        let base = self.last().map(|(last, _)| last + 1);
        let base = base.or_else(|| self.purged.as_ref().map(|(purged, _)| purged + 1));
        let first = records.first().map(|one| one.index);
        for (expected, record) in (base.or(first).unwrap_or(0)..).zip(records) {
            let index = record.index;
            if record.meta.len() > META_SIZE_MAX || record.payload.len() > PAYLOAD_SIZE_MAX {
                return Err(LogError::TooLarge { index });
            }
            if index != expected {
                return Err(LogError::NotContiguous { index, expected });
            }
        }
        Ok(())
    }

    pub(super) fn push(&mut self, record: Record) {
        if self
            .records
            .back()
            .is_some_and(|last| last.index + 1 != record.index)
        {
            self.records.clear();
            self.bytes = 0;
        }
        self.bytes += record.weight();
        self.next = record.index + 1;
        self.last_meta = Some(record.meta.clone());
        self.records.push_back(record);
    }

    /// Drops all records. The log continues after `upto`.
    pub(super) fn reset(&mut self, upto: u64, meta: Bytes) {
        self.records.clear();
        self.bytes = 0;
        self.next = upto + 1;
        self.last_meta = None;
        self.purged = Some((upto, meta));
        self.epoch += 1;
        self.written = self.next;
    }

    pub(super) fn mark_written(&mut self, epoch: u64, next: u64) {
        self.pending_truncations
            .retain(|(truncation_epoch, _)| *truncation_epoch > epoch);
        if epoch == self.epoch {
            self.written = next;
        }
        self.trim(self.bytes_max);
    }

    /// Trims the cache to `bytes` and frees spare capacity, which for small records can be half the size of the records themselves.
    pub(super) fn shrink(&mut self, bytes: usize) {
        self.trim(bytes);
        self.records.shrink_to(2 * self.records.len());
    }

    pub(super) fn resize(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
        self.trim(bytes_max);
    }

    /// Evicts the oldest durable records until at most `bytes` remain.
    fn trim(&mut self, bytes: usize) {
        while self.bytes > bytes
            && let Some(first) = self.records.front()
            && first.index < self.written
        {
            self.bytes -= first.weight();
            self.records.pop_front();
        }
    }

    pub(super) fn last(&self) -> Option<(u64, Bytes)> {
        let meta = self.last_meta.clone()?;
        let index = self.next.checked_sub(1)?;
        let purged = self
            .purged
            .as_ref()
            .is_some_and(|(purged, _)| *purged >= index);
        (!purged).then_some((index, meta))
    }
}
