//! A broker set's cold index pages, stored in files beside its log. The state machine writes and reads them. A snapshot makes them durable
//! and transfers them to a lagging replica.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::runtime::Handle;

use leveret_log::{DiskFile, Log, LogError, PageFiles};
use leveret_queue::set::{IndexBudget, PageError, Pages};
use leveret_raft::{self as raft, PageStore, SnapshotPages};

/// A handle to a broker set's index page files. Clones share the files.
#[derive(Clone)]
pub struct SetPages {
    files: Arc<PageFiles>,
    /// Reads ahead on another thread. The simulation and the offline commands have none.
    runtime: Option<Handle>,
}

impl SetPages {
    /// Wraps page files that are already open.
    #[must_use]
    pub fn new(files: PageFiles) -> Self {
        Self {
            files: Arc::new(files),
            runtime: Handle::try_current()
                .ok()
                .filter(|_| !leveret_base::is_simulated()),
        }
    }

    /// Links the pages to the log, so that a failed sync of either stops both.
    pub fn bind(&self, log: &Log) {
        self.files.bind(log);
    }

    /// Marks the replica as corrupt after a page was lost, so that the next start rebuilds it.
    pub fn mark_replica_corrupt(&self) {
        let (disk, dir) = self.files.location();
        let dir = dir.parent().unwrap_or(dir);
        if let Err(error) = raft::mark_for_rebuild(disk, dir) {
            tracing::error!(%error, "failed to mark the replica as corrupt");
        }
    }

    /// Returns the pages that the snapshot just taken depends on.
    #[must_use]
    pub fn snapshot(&self) -> Box<dyn SnapshotPages> {
        self.files.snapshot_begin();
        Box::new(Snapshot(self.clone()))
    }

    /// Returns the reader of a snapshot that refers to these pages.
    pub fn snapshot_reader(&self) -> raft::SnapshotReader {
        crate::replica::liveness::snapshot_reader(Some(self.clone()))
    }

    /// See [`PageFiles::unwritten_bytes`].
    #[must_use]
    pub fn unwritten_bytes(&self) -> u64 {
        self.files.unwritten_bytes()
    }

    /// See [`PageFiles::scratch_file`].
    pub(crate) fn scratch_file(&self, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.files.scratch_file(bytes)
    }

    /// Deletes a page to which no snapshot refers.
    pub(crate) fn remove(&self, id: u64) {
        if let Err(error) = self.files.remove(id) {
            tracing::warn!(%error, "failed to delete an unused index page");
        }
    }

    /// Removes all pages except `ids`, which the restored state refers to.
    pub fn retain(&self, ids: &BTreeSet<u64>) {
        if let Err(error) = self.files.retain(ids) {
            tracing::warn!(%error, "failed to delete unused index pages");
        }
    }
}

impl PageStore for SetPages {
    fn read(&self, id: u64) -> io::Result<Bytes> {
        self.files.read(id).map_err(io::Error::other)
    }

    fn stage(&self, id: u64, bytes: &[u8]) -> io::Result<()> {
        self.files.stage(id, bytes).map_err(io::Error::other)
    }

    fn commit_staged(&self) -> io::Result<()> {
        self.files.commit_staged().map_err(io::Error::other)
    }

    fn discard_staged(&self) {
        if let Err(error) = self.files.discard_staged() {
            tracing::warn!(%error, "failed to delete the index pages of an interrupted snapshot transfer");
        }
    }
}

impl Pages for SetPages {
    fn write(&mut self, id: u64, bytes: &[u8]) {
        self.files.write(id, bytes);
    }

    fn read(&mut self, id: u64) -> Result<Vec<u8>, PageError> {
        self.files
            .read(id)
            .map(|bytes| bytes.to_vec())
            .map_err(|error| {
                tracing::error!(page = id, %error, "failed to read an index page");
                match error {
                    LogError::Damaged { .. } => PageError::Damaged { id },
                    LogError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound => {
                        PageError::Missing { id }
                    }
                    _ => PageError::Unreadable { id },
                }
            })
    }

    fn discard(&mut self, id: u64) {
        self.files.discard(id);
    }

    fn prefetch(&mut self, id: u64) {
        if !self.files.announce_read(id) {
            return;
        }
        let files = Arc::clone(&self.files);
        match &self.runtime {
            Some(runtime) => drop(runtime.spawn_blocking(move || files.read_ahead())),
            None => files.read_ahead(),
        }
    }

    fn budget(&self) -> IndexBudget {
        match leveret_base::is_simulated() {
            true => IndexBudget::TINY,
            false => IndexBudget::STANDARD,
        }
    }
}

struct Snapshot(SetPages);

impl SnapshotPages for Snapshot {
    fn sync(&mut self) -> io::Result<()> {
        self.0.files.snapshot_prepare().map_err(io::Error::other)
    }

    fn published(self: Box<Self>) {
        if let Err(error) = self.0.files.snapshot_done() {
            tracing::warn!(%error, "failed to delete unused index pages");
        }
    }
}
