//! openraft's log storage, implemented on a broker set's log.
//!
//! An append is queued for the log's writer, whose callback completes it after the sync. A vote is written the same way, but awaited. Raft
//! keeps the commit index only in memory, so a restart reapplies entries from the snapshot on. The hard state has a recent value after the
//! vote, for the replica's [holdings](super::holdings). Reads come from the tail cache, or from disk on a blocking thread.
//!
//! A read never returns a gap. An empty result for a non-empty range is an error, unless the log ends before the range. A failed write
//! stops the replica permanently. One read returns at most [`READ_BYTES_MAX`] of payload, except for the range that openraft requests at
//! startup.
//!
//! openraft collects all committed entries before it applies the first, which after a crash is the whole log since the last snapshot. Their
//! stream therefore leaves out the payloads beyond [`APPLY_BYTES_MAX`], and the applier reads those when it reaches them.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::{Stream, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tokio::sync::oneshot;

use super::codec;
use super::repair::repair_segment;
use super::shared::GroupShared;
use super::snapshot::blocking;
use super::types::{Entry, EntryContent, LogId, RaftTypes, Vote};
use leveret_base::Limit;
use leveret_base::coding::Reader;
use leveret_log::{LogError, Record};
use leveret_runtime::inline::run_woken;

/// Payload bytes one read returns at most, but always at least one entry.
const READ_BYTES_MAX: Limit<usize> = Limit::new(4 * 1024 * 1024, 1);

/// A stream of committed entries leaves out further payloads once it has yielded this many bytes.
const APPLY_BYTES_MAX: Limit<usize> = Limit::new(2 * READ_BYTES_MAX.usual(), 1);

/// The commit index is stored again after this many appended bytes. After a crash, a snapshot may repeat as many.
const STORED_COMMIT_BYTES: Limit<u64> = Limit::new(4 << 20, 1);

/// openraft's log store and log reader, which are both handles to the same log.
#[derive(Clone)]
pub struct LogStore(Arc<GroupShared>);

impl LogStore {
    /// The log of a replica.
    pub(super) fn new(shared: Arc<GroupShared>) -> Self {
        Self(shared)
    }

    /// Entries from `from` on, before `end`, at most [`READ_BYTES_MAX`] of them and at least one.
    async fn read_chunk(&self, from: u64, end: u64) -> io::Result<Vec<Entry>> {
        if let Some(records) = cached(&self.0, from, end) {
            return entries(from, records);
        }
        let records = match self.read(from, end).await? {
            // The core stops on an unreadable log, and would do so at every start. Repair the record from a peer instead.
            Err(LogError::Damaged { first, .. }) => {
                let repaired = repair_segment(&self.0, first).await;
                repaired.map_err(|error| io::Error::other(error.to_string()))?;
                self.read(from, end).await?
            }
            read => read,
        };
        entries(from, records.map_err(io::Error::other)?)
    }

    /// Like [`Self::read_chunk`], but stops at the end of the log, because a reader may request entries that were just truncated.
    async fn read_available(&self, from: u64, end: u64) -> io::Result<Vec<Entry>> {
        let log = &self.0.log;
        // A poisoned log may be missing entries, which must not be mistaken for a truncation.
        let next = || match log.poisoned() {
            true => u64::MAX,
            false => {
                let last = log.last().or_else(|| log.purged());
                last.map_or(0, |(last, _)| last + 1)
            }
        };
        loop {
            let end = end.min(next());
            if from >= end {
                return Ok(Vec::new());
            }
            match self.read_chunk(from, end).await {
                Ok(chunk) if !chunk.is_empty() => return Ok(chunk),
                _ if next() < end => {}
                Ok(_) => return Err(io::Error::other(format!("entry {from} is not in the log"))),
                Err(error) => return Err(error),
            }
        }
    }

    fn hard_state(&self, vote: &Vote) -> Bytes {
        let mut out = encode_vote(vote).to_vec();
        codec::put_log_id(&mut out, self.0.stored_commit.lock().as_ref());
        out.into()
    }

    /// Counts appended bytes, and stores the commit index with them if it is due. A failure stops the next append.
    fn store_commit_if_due(&self, bytes: u64) {
        let shared = &self.0;
        let unmarked = shared
            .bytes_since_stored_commit
            .fetch_add(bytes, Ordering::Relaxed)
            + bytes;
        if unmarked < STORED_COMMIT_BYTES.get().min(shared.log.segment_size()) {
            return;
        }
        shared.bytes_since_stored_commit.store(0, Ordering::Relaxed);
        let (vote, committed) = (*shared.vote.lock(), *shared.committed.lock());
        if let Some(vote) =
            vote.filter(|_| committed.is_some() && shared.addresses.lock().len() > 1)
        {
            *shared.stored_commit.lock() = committed;
            shared
                .log
                .save_hard_state(self.hard_state(&vote), Box::new(drop));
        }
    }

    async fn read(&self, from: u64, end: u64) -> io::Result<Result<Vec<Record>, LogError>> {
        let shared = Arc::clone(&self.0);
        blocking(move || Ok(shared.log.read(from, end, READ_BYTES_MAX.get()))).await
    }
}

/// The records from `from` on that the tail cache holds, if it holds the first.
fn cached(shared: &GroupShared, from: u64, end: u64) -> Option<Vec<Record>> {
    let mut records = Vec::new();
    let mut bytes = 0;
    for index in from..end {
        let Some(record) = shared.log.cached(index) else {
            break;
        };
        bytes += record.payload.len();
        if bytes > READ_BYTES_MAX.get() && !records.is_empty() {
            break;
        }
        records.push(record);
    }
    (!records.is_empty()).then_some(records)
}

fn entries(from: u64, records: Vec<Record>) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::with_capacity(records.len());
    for (expected, record) in (from..).zip(records) {
        if record.index != expected {
            return Err(io::Error::other(format!(
                "the log has a hole at {expected}, before {}",
                record.index
            )));
        }
        let entry = codec::record_entry(record.index, &record.meta, record.payload)
            .map_err(|error| io::Error::other(format!("entry {expected}: {error}")))?;
        entries.push(entry);
    }
    Ok(entries)
}

/// `range` as (first, end).
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(first) => *first,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

/// The part of `range` that the log holds, as (first, end).
fn clamp_to_log(shared: &GroupShared, range: &impl RangeBounds<u64>) -> (u64, u64) {
    let (start, end) = bounds(range);
    let purged = shared.log.purged().map(|(index, _)| index + 1);
    let first = purged.or_else(|| shared.log.first_index()).unwrap_or(0);
    let next = shared.log.last().map_or(0, |(index, _)| index + 1);
    (start.max(first), end.min(next))
}

/// Reads consecutive entries, one chunk at a time.
pub(super) struct EntryCursor {
    store: LogStore,
    next: u64,
    end: u64,
    ready: std::vec::IntoIter<Entry>,
}

impl EntryCursor {
    pub fn new(store: LogStore, next: u64, end: u64) -> Self {
        Self {
            store,
            next,
            end,
            ready: Vec::new().into_iter(),
        }
    }

    pub fn is_at_end(&self) -> bool {
        self.ready.as_slice().is_empty() && self.next >= self.end
    }

    /// Returns `None` at the end, and after an error.
    pub async fn next(&mut self) -> Option<io::Result<Entry>> {
        if self.ready.as_slice().is_empty() && self.next < self.end {
            let error = match self.store.read_chunk(self.next, self.end).await {
                Ok(chunk) if chunk.is_empty() => {
                    io::Error::other(format!("entry {} is not in the log", self.next))
                }
                Ok(chunk) => {
                    self.next += chunk.len() as u64;
                    self.ready = chunk.into_iter();
                    return self.ready.next().map(Ok);
                }
                Err(error) => error,
            };
            self.end = self.next;
            return Some(Err(error));
        }
        self.ready.next().map(Ok)
    }
}

/// Empties the payload of an entry if the `bytes` before it have reached [`APPLY_BYTES_MAX`].
fn leave_out_excess(entry: &mut Entry, bytes: &mut usize) {
    if let EntryContent::Normal(payload) = &mut entry.payload {
        if *bytes >= APPLY_BYTES_MAX.get() {
            payload.0 = Bytes::new();
        }
        *bytes += payload.0.len();
    }
}

impl RaftLogReader<RaftTypes> for LogStore {
    async fn try_get_log_entries<R>(&mut self, range: R) -> Result<Vec<Entry>, io::Error>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        let (mut next, end) = clamp_to_log(&self.0, &range);
        let mut entries = Vec::new();
        while next < end {
            let chunk = self.read_available(next, end).await?;
            if chunk.is_empty() {
                break;
            }
            next += chunk.len() as u64;
            entries.extend(chunk);
        }
        Ok(entries)
    }

    async fn entries_stream<R>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + Send
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        let (mut next, mut end) = clamp_to_log(&self.0, &range);
        if self.0.log.poisoned() {
            // The core may apply entries whose append has just failed. Report an error for them, not the end of the log.
            (next, end) = bounds(&range);
        }
        let cursor = EntryCursor::new(self.clone(), next, end);
        stream::unfold((cursor, 0), |(mut cursor, mut bytes)| async move {
            let mut entry = cursor.next().await?;
            if let Ok(entry) = &mut entry {
                leave_out_excess(entry, &mut bytes);
            }
            Some((entry, (cursor, bytes)))
        })
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(*self.0.vote.lock())
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        if start >= end {
            return Ok(Vec::new());
        }
        let entries = self.read_available(start, end).await;
        // Installing a snapshot purges the log without openraft's command, so an abandoned replication stream may still read. An error
        // would stop the node, whereas an empty result makes the stream send a heartbeat.
        let is_purged = || self.0.log.purged().is_some_and(|(index, _)| start <= index);
        match entries {
            Err(_) if is_purged() && !self.0.log.poisoned() => Ok(Vec::new()),
            entries => entries,
        }
    }
}

impl RaftLogStorage<RaftTypes> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<RaftTypes>, io::Error> {
        let purged = self.0.log.purged().map(decode_log_id).transpose()?;
        let last = self.0.log.last().map(decode_log_id).transpose()?;
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: last.or(purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let (done, wait) = oneshot::channel();
        self.0.log.save_hard_state(
            self.hard_state(vote),
            Box::new(move |result| drop(done.send(result))),
        );
        let saved = wait.await.map_err(io::Error::other)?;
        if let Err(error) = saved {
            self.0.fail(&error.to_string());
            return Err(io::Error::other(error));
        }
        *self.0.vote.lock() = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        *self.0.committed.lock() = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(*self.0.committed.lock())
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<RaftTypes>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let records: Vec<Record> = entries
            .into_iter()
            .map(|entry| {
                let index = entry.log_id.index;
                let (meta, payload) = codec::entry_record(entry);
                Record {
                    index,
                    meta,
                    payload,
                }
            })
            .collect();
        let (shared, last) = (
            Arc::clone(&self.0),
            records.last().map(|record| record.index),
        );
        let bytes = records
            .iter()
            .map(|record| record.payload.len() as u64)
            .sum();
        super::direct_write::append(
            &self.0,
            records,
            Box::new(move |result: Result<(), LogError>| {
                if let Err(error) = &result {
                    shared.fail(&error.to_string());
                }
                // Until the log's thread has more to write, it commits and applies the entries, and sends the confirms and deliveries.
                let succeeded = result.is_ok();
                let complete = || callback.io_completed(result.map_err(io::Error::other));
                run_woken(complete, || succeeded && shared.log.is_idle_after(last));
            }),
        );
        self.store_commit_if_due(bytes);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        self.0
            .log
            .truncate_after(last.map(|id| id.index))
            .map_err(io::Error::other)
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.0
            .log
            .purge(upto.index, codec::purge_mark_meta(&upto))
            .map_err(io::Error::other)
    }
}

fn decode_log_id((index, meta): (u64, Bytes)) -> io::Result<LogId> {
    codec::record_term(&meta)
        .map(|(_, term)| codec::log_id(term, index))
        .map_err(|error| io::Error::other(format!("entry {index}: {error}")))
}

/// Encodes a vote as the log's hard state.
pub(super) fn encode_vote(vote: &Vote) -> Bytes {
    let mut out = Vec::with_capacity(18);
    codec::put_version(&mut out);
    codec::put_vote(&mut out, vote);
    Bytes::from(out)
}

/// Decodes the vote from the log's hard state.
pub(super) fn decode_vote(bytes: &[u8]) -> Result<Vote, codec::RaftCodecError> {
    let mut reader = Reader::new(bytes);
    codec::read_version(&mut reader)?;
    codec::read_vote(&mut reader)
}

/// Decodes the commit index that follows the vote. Releases before 0.5.0 neither write nor read it.
pub(super) fn decode_stored_commit(bytes: &[u8]) -> Option<LogId> {
    let mut reader = Reader::new(bytes);
    codec::read_version(&mut reader).ok()?;
    codec::read_vote(&mut reader).ok()?;
    codec::read_log_id(&mut reader).ok()?
}
