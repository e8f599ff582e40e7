//! The interface between the Raft layer and the state machine that it replicates.
//!
//! The state machine receives opaque payloads in log order and produces snapshots. Because the log is also the message store, it also
//! reports which old entries it still needs.
//!
//! `apply` sees each committed entry once per process, in order, and only after `restore` has returned. Every call is made under the state
//! machine's mutex.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::liveness::{ExtractSlots, NothingLive, SnapshotReader};
use leveret_base::Timestamp;

/// The state machine rejected its input.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct MachineError {
    /// A description that an operator can act on.
    pub reason: String,
    /// Whether the cause is the bucket, so that another replica would fail too.
    pub lacks_bucket: bool,
}

impl MachineError {
    /// Creates an error with this reason.
    pub fn new(reason: impl Into<String>) -> Self {
        Self {
            lacks_bucket: false,
            reason: reason.into(),
        }
    }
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

/// The payloads of entries that a backup appends to the log, because their content is not on this node's disk. Each step blocks.
pub type BackupAppendix =
    Box<dyn ExactSizeIterator<Item = Result<Bytes, MachineError>> + Send + Sync>;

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

    /// Like [`Self::snapshot`], for a backup of the log up to entry `last`. The state may refer to the entries of the appendix.
    fn backup(&mut self, _last: u64) -> (Vec<u8>, BackupAppendix) {
        (self.snapshot(), Box::new(std::iter::empty()))
    }

    /// Returns the time of the last applied entry, by which the replicas agree on when to take a checksum of their state.
    fn clock(&self) -> Timestamp {
        Timestamp(0)
    }

    /// Returns the size of the pages that a snapshot would have to write, because the disk was full.
    fn unwritten_page_bytes(&self) -> u64 {
        0
    }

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

    /// Returns a count of the things that the state needs in or near entries `first..=last`. It is 0 only if the state needs none of these
    /// entries, and it falls when the state releases a part of one. Called for every old file, so it must be quick.
    fn live_count(&self, first: u64, last: u64) -> u64 {
        let _ = (first, last);
        0
    }

    /// Returns the function that finds out what a snapshot of this state machine needs. It must agree with [`Self::live_count`].
    fn snapshot_reader(&self) -> SnapshotReader {
        Box::new(|_| Ok(Box::new(NothingLive)))
    }

    /// Returns the function that takes messages out of this state machine's entries. By default, an entry is one message.
    fn slot_extractor(&self) -> ExtractSlots {
        |parts, _| parts.first().cloned()
    }

    /// Returns whether old messages may move to block files.
    fn allows_blocks(&self) -> bool {
        false
    }

    /// Called when this replica starts or stops leading. It starts once it has applied the first entry of its term, and so everything
    /// committed earlier.
    fn leadership(&mut self, leading: bool, term: u64) {
        let _ = (leading, term);
    }
}
