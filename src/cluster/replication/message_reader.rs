//! Reads messages from a replica's log and block files.
//!
//! A block holds one queue's messages, so it is read whole. The log holds all queues in turn. There, reading ahead is much cheaper for a
//! queue that has most of the messages, and wasted for one that has few. The reader therefore reads ahead only while that has paid off, and
//! otherwise fetches exactly the wanted messages.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use bytes::Bytes;

use crate::tier::SetTier;
use leveret_base::{Limit, PositionRun};
use leveret_log::{Log, LogError};
use leveret_queue::batch;

const READ_AHEAD_BYTES: Limit<usize> = Limit::new(1024 * 1024, 256);
/// The highest balance, and the highest debt.
const BALANCE_MAX: i64 = 4 * READ_AHEAD_BYTES.usual() as i64;
/// A call returns once it has read this much.
const BATCH_BYTES: Limit<usize> = Limit::new(256 * 1024, 1);

/// The reader of one replica.
pub struct MessageReader {
    log: Log,
    /// A local set has none.
    pub(crate) tier: Option<Arc<SetTier>>,
    /// Reading ahead needs a balance that is not negative, and costs its bytes. A message that it has provided earns twice its size, and
    /// one that is read exactly earns a quarter. Reading ahead therefore costs at most twice the wanted bytes.
    balance: AtomicI64,
}

impl MessageReader {
    /// Creates the reader of a log.
    #[must_use]
    pub fn new(log: Log, tier: Option<Arc<SetTier>>) -> Self {
        let balance = AtomicI64::new(0);
        Self { log, tier, balance }
    }

    fn earn(&self, bytes: i64) {
        // A concurrent update may be lost, which only shifts one read.
        let balance = self.balance.load(Relaxed) + bytes;
        self.balance
            .store(balance.clamp(-BALANCE_MAX, BALANCE_MAX), Relaxed);
    }

    /// Returns whether [`Self::cached`] would return a payload.
    pub(crate) fn is_cached(&self, run: PositionRun) -> bool {
        let (log, index) = (&self.log, run.first.index());
        log.cached(index).is_some()
            || log.cached_in_blocks(run).is_some()
            || log.read_cached(index).is_some()
    }

    /// Returns a payload that holds these messages, if one is in memory.
    pub(crate) fn cached(&self, run: PositionRun) -> Option<Bytes> {
        self.cached_by_log(run)
            .filter(has_messages)
            .or_else(|| self.tier.as_ref()?.cached(run))
    }

    #[inline]
    fn cached_by_log(&self, run: PositionRun) -> Option<Bytes> {
        let (log, index) = (&self.log, run.first.index());
        if let Some(record) = log.cached(index) {
            return Some(record.payload);
        }
        match log.cached_in_blocks(run) {
            Some((payload, None)) => return Some(payload),
            Some((first, Some(second))) => return batch::extract(&[first, second], &[run.slots()]),
            None => {}
        }
        let payload = log.read_cached(index)?.payload;
        self.earn(2 * share(&payload, run) as i64);
        Some(payload)
    }

    /// Returns the whole payload of an entry that is still in the log. Blocks.
    pub(crate) fn read_entry(&self, index: u64) -> Result<Bytes, LogError> {
        Ok(self.log.get(index)?.payload)
    }

    /// Returns a payload for each of the first `runs`. The error is that of the very first. Blocks.
    pub(crate) fn read(&self, runs: &[PositionRun]) -> Result<Vec<Bytes>, LogError> {
        let (mut payloads, mut bytes) = (Vec::new(), 0);
        while payloads.len() < runs.len() && bytes < BATCH_BYTES.get() {
            let rest = &runs[payloads.len()..];
            match self.read_next(rest) {
                Ok((payload, count)) => {
                    bytes += rest[..count]
                        .iter()
                        .map(|run| share(&payload, *run))
                        .sum::<usize>();
                    payloads.extend(std::iter::repeat_n(payload, count));
                }
                Err(error) if payloads.is_empty() => return Err(error),
                Err(_) => break,
            }
        }
        Ok(payloads)
    }

    /// Returns a payload, and how many of the first `runs` it holds.
    fn read_next(&self, runs: &[PositionRun]) -> Result<(Bytes, usize), LogError> {
        let (run, index) = (runs[0], runs[0].first.index());
        if let Some(payload) = self.cached(run) {
            return Ok((payload, 1));
        }
        if self.log.block_file_of(index).is_none() {
            let mut groups =
                runs.chunk_by(|one, next| next.first.index() == index && one.end() <= next.first);
            let group = groups.next().unwrap_or(runs);
            match self.read_from_log(group) {
                // The cleaner has just moved the entry.
                Err(_) if self.log.block_file_of(index).is_some() => {}
                Ok(payload) if !has_messages(&payload) => return Err(LogError::Gone { index }),
                read => return Ok((read?, group.len())),
            }
        }
        match self.log.read_blocks(run)?.as_slice() {
            [payload] => Ok((payload.clone(), 1)),
            parts => Ok((
                batch::extract(parts, &[run.slots()]).ok_or(LogError::Gone { index })?,
                1,
            )),
        }
    }

    /// Reads ascending runs of one entry.
    fn read_from_log(&self, runs: &[PositionRun]) -> Result<Bytes, LogError> {
        let index = runs[0].first.index();
        if self.balance.load(Relaxed) >= 0 {
            let records = self.log.read_ahead(index, READ_AHEAD_BYTES.get())?;
            let cost: usize = records.iter().map(|record| record.payload.len()).sum();
            if let Some(record) = records.into_iter().find(|record| record.index == index) {
                let used: usize = runs.iter().map(|run| share(&record.payload, *run)).sum();
                self.earn(2 * used as i64 - cost as i64);
                return Ok(record.payload);
            }
        }
        let slots: Vec<Range<u32>> = runs.iter().map(|run| run.slots()).collect();
        let payload = match self.log.read_parts(index, |size, read| {
            batch::extract_by_reading(size, &slots, read)
        }) {
            Some(payload) => payload,
            None => self.read_entry(index)?,
        };
        self.earn(
            runs.iter()
                .map(|run| share(&payload, *run) as i64)
                .sum::<i64>()
                / 4,
        );
        Ok(payload)
    }
}

/// Returns false for the step of a transfer that only refers to an object.
#[inline]
fn has_messages(payload: &Bytes) -> bool {
    batch::message_count(payload) > 0
}

/// Estimates the size of these messages of a payload.
fn share(payload: &[u8], run: PositionRun) -> usize {
    payload.len() * run.count as usize / batch::message_count(payload).max(run.count) as usize
}
