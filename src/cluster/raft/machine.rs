//! The interface between the Raft layer and the state machine that it replicates.
//!
//! The state machine receives opaque payloads in log order and produces snapshots. Because the log is also the message store, it also
//! reports which old entries it still needs.
//!
//! `apply` sees each committed entry once per process, in order, and only after `restore` has returned. Every call is made under the state
//! machine's mutex.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

/// The state machine rejected its input.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct MachineError {
    /// A description that an operator can act on.
    pub reason: String,
}

impl MachineError {
    /// Creates an error with this reason.
    pub fn new(reason: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
        }
    }
}

/// An old entry that is still partly needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveEntry {
    /// Raft index of the entry.
    pub index: u64,
    /// Slots still needed, ascending and disjoint.
    pub slots: Vec<Range<u32>>,
}

/// The page files that a snapshot refers to, which the state machine provides when the snapshot is taken.
///
/// Both methods are called outside the state machine's mutex.
pub trait SnapshotPages: Send + Sync {
    /// Makes every page that the snapshot refers to durable. The snapshot is published only if this succeeds.
    ///
    /// # Errors
    /// Any I/O error. The snapshot is then abandoned and the node stops.
    fn sync(&mut self) -> io::Result<()>;

    /// Called once the snapshot is durable. Pages that only older snapshots refer to may be deleted.
    fn published(self: Box<Self>);
}

/// Storage for the pages that a state machine's snapshots refer to. A page has the same ID and bytes on every replica.
///
/// The pages of a peer's snapshot are staged one by one and then committed, before the state machine is restored. No method is called under
/// the state machine's mutex.
pub trait PageStore: Send + Sync {
    /// Reads a page.
    ///
    /// # Errors
    /// Any I/O error.
    fn read(&self, id: u64) -> io::Result<Bytes>;

    /// Stages a page. It must not be visible yet, and must not survive a restart.
    ///
    /// # Errors
    /// Any I/O error.
    fn stage(&self, id: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes all staged pages durable and readable.
    ///
    /// # Errors
    /// Any I/O error. The snapshot is then abandoned and the node stops.
    fn commit_staged(&self) -> io::Result<()>;

    /// Forgets the staged pages.
    fn discard_staged(&self);
}

/// Shrinks the payload of one entry to the slots still needed; `None` keeps nothing of it.
pub type CompactPayload = fn(index: u64, payload: &Bytes, live: &[Range<u32>]) -> Option<Bytes>;

/// A broker set's replicated state machine, as the Raft layer sees it.
pub trait Machine: Send + 'static {
    /// Applies a committed entry and runs its effects. `payload` is the buffer in the log's tail cache: a slice of it is free to clone, but
    /// keeps the whole buffer alive.
    fn apply(&mut self, index: u64, term: u64, payload: &Bytes);

    /// Called for a committed entry without a payload: a new leader's first entry, or a membership change.
    fn applied_blank(&mut self, index: u64, term: u64) {
        let _ = (index, term);
    }

    /// The whole state as bytes, as of the last applied entry. The apply path waits for it, so it must be quick.
    fn snapshot(&mut self) -> Vec<u8>;

    /// Returns the page files that the snapshot refers to, if any. Called right after [`Self::snapshot`], under the same lock.
    fn pages(&mut self) -> Option<Box<dyn SnapshotPages>> {
        None
    }

    /// Returns the IDs of the pages that the state refers to, in any order. Called right after [`Self::snapshot`] or [`Self::restore`],
    /// under the same lock.
    fn page_ids(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Returns the store for these pages, if the state machine uses any.
    fn page_store(&self) -> Option<Arc<dyn PageStore>> {
        None
    }

    /// Replaces the state with a snapshot. All pages that it refers to already exist.
    ///
    /// # Errors
    /// [`MachineError`] if the snapshot is corrupt or has an unsupported version. The replica then does not start.
    fn restore(&mut self, bytes: &[u8]) -> Result<(), MachineError>;

    /// Returns the exact or estimated bytes of entries `first..=last` that are still needed; 0 only if none is. Called once per old segment
    /// and snapshot.
    fn live_bytes(&self, first: u64, last: u64) -> u64 {
        let _ = (first, last);
        0
    }

    /// Returns the entries in `first..=last` that are still needed, in ascending order. Called only for segments with little live data.
    ///
    /// # Errors
    /// [`MachineError`] if the state machine cannot tell now. The caller must then keep every entry.
    fn live_entries(&self, first: u64, last: u64) -> Result<Vec<LiveEntry>, MachineError> {
        let _ = (first, last);
        Ok(Vec::new())
    }

    /// See [`CompactPayload`]. Runs without the state machine, off the apply path.
    fn compact_payload(index: u64, payload: &Bytes, live: &[Range<u32>]) -> Option<Bytes>
    where
        Self: Sized,
    {
        let _ = (index, live);
        Some(payload.clone())
    }

    /// Called when this replica starts or stops leading. It starts once it has applied the first entry of its term, and so everything
    /// committed earlier.
    fn leadership(&mut self, leading: bool, term: u64) {
        let _ = (leading, term);
    }
}
