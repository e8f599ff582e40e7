//! The messages that a leader has fetched for its queues, and how many of them have been read since.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{SetTier, weight_of};
use leveret_base::{Position, PositionRun};
use leveret_log::StoredRun;
use leveret_queue::batch;

/// The runs that a portion has of one entry, in position order. Each has the end of the part that has been read.
struct EntryRuns {
    runs: Vec<(StoredRun, Position)>,
    /// See [`Portion::unread`].
    unread: Arc<AtomicU64>,
}

/// The runs of a broker set's portions, by their entries and the portion's number.
#[derive(Default)]
pub(super) struct FetchedRuns {
    entries: Mutex<BTreeMap<(u64, u64), EntryRuns>>,
    next_number: AtomicU64,
}

impl FetchedRuns {
    /// Returns a payload with these messages, if the portions have them.
    pub fn read(&self, run: PositionRun) -> Option<Bytes> {
        let (mut entries, index, mut parts) = (self.entries.lock(), run.first.index(), Vec::new());
        for (_, EntryRuns { runs, unread }) in entries.range_mut((index, 0)..=(index, u64::MAX)) {
            let from = runs.partition_point(|(one, _)| one.run.end() <= run.first);
            let later = runs[from..].iter_mut();
            for (one, read_end) in later.take_while(|(one, _)| one.run.first < run.end()) {
                let end = run.end().min(one.run.end()).max(*read_end);
                unread.fetch_sub(end.0 - std::mem::replace(read_end, end).0, Relaxed);
                parts.push(one.clone());
            }
        }
        drop(entries);
        if let Some(whole) = parts.iter().find(|part| part.run.contains(run)) {
            return Some(whole.payload.clone());
        }
        parts.sort_by_key(|part| part.run.first);
        let payloads = Vec::from_iter(parts.into_iter().map(|part| part.payload));
        batch::extract(&payloads, &[run.slots()])
    }
}

/// Fetched messages. They are readable, and count towards the node's memory, until this is dropped.
pub struct Portion {
    tier: Arc<SetTier>,
    keys: Vec<(u64, u64)>,
    bytes: u64,
    unread: Arc<AtomicU64>,
}

impl Portion {
    /// Reserves memory for a fetch.
    #[must_use]
    pub fn reserve(tier: &Arc<SetTier>, bytes: u64) -> Self {
        tier.node.portion_bytes.fetch_add(bytes, Relaxed);
        Self {
            tier: Arc::clone(tier),
            keys: Vec::new(),
            bytes,
            unread: Arc::default(),
        }
    }

    /// Replaces the reservation with these runs, which are in position order.
    #[must_use]
    pub fn filled(self, runs: &[StoredRun]) -> Self {
        let (mut portion, fetched) = (
            Self::reserve(&self.tier, weight_of(runs)),
            &self.tier.fetched,
        );
        let count = runs.iter().map(|one| u64::from(one.run.count)).sum();
        portion.unread.store(count, Relaxed);
        let number = fetched.next_number.fetch_add(1, Relaxed);
        for entry in runs.chunk_by(|one, next| one.run.first.index() == next.run.first.index()) {
            let key = (entry[0].run.first.index(), number);
            let runs = entry
                .iter()
                .map(|one| (one.clone(), one.run.first))
                .collect();
            let unread = Arc::clone(&portion.unread);
            fetched
                .entries
                .lock()
                .insert(key, EntryRuns { runs, unread });
            portion.keys.push(key);
        }
        portion
    }

    /// Returns the number of its messages that have not been read yet.
    #[must_use]
    pub fn unread(&self) -> u64 {
        self.unread.load(Relaxed)
    }
}

impl Drop for Portion {
    fn drop(&mut self) {
        let entries = &self.tier.fetched.entries;
        self.keys
            .iter()
            .for_each(|key| drop(entries.lock().remove(key)));
        self.tier.node.portion_bytes.fetch_sub(self.bytes, Relaxed);
    }
}
