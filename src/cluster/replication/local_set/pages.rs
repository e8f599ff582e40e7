//! The local set's index pages. They are unsynced files, each of which is deleted when neither the set nor a snapshot refers to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;

use leveret_log::PageFiles;
use leveret_queue::set::{PageError, Pages};
use leveret_raft::GroupOptions;

use crate::pages::SetPages;

/// The spill is erased when it is first needed, and that includes [`PageFiles::DIRECTORY`].
const DIRECTORY: &str = "index";

/// Deletes a page when it is dropped.
struct PageGuard(SetPages, u64);

impl Drop for PageGuard {
    fn drop(&mut self) {
        self.0.remove(self.1);
    }
}

/// The pages of one state. Clones share them.
#[derive(Clone)]
pub struct LocalPages {
    files: SetPages,
    used: Arc<Mutex<BTreeMap<u64, Arc<PageGuard>>>>,
}

impl LocalPages {
    /// Starts without pages below the directory of `options`, and deletes those of an earlier process. Blocks.
    #[must_use]
    pub fn create(options: &GroupOptions) -> Self {
        let dir = options.dir.join(DIRECTORY);
        let created = options.disk.create_dir(&dir);
        let files = SetPages::new(PageFiles::new(Arc::clone(&options.disk), dir));
        match created {
            Ok(()) => files.retain(&BTreeSet::new()),
            Err(error) => {
                tracing::warn!(%error, "the indexes of exclusive and non-durable queues stay in memory")
            }
        }
        Self {
            files,
            used: Arc::default(),
        }
    }

    /// Returns pages that keep their present content.
    pub(super) fn copy(&self) -> Self {
        Self {
            files: self.files.clone(),
            used: Arc::new(Mutex::new(self.used.lock().clone())),
        }
    }
}

impl Pages for LocalPages {
    fn write(&mut self, id: u64, bytes: &[u8]) {
        self.files.write(id, bytes);
        self.used
            .lock()
            .insert(id, Arc::new(PageGuard(self.files.clone(), id)));
    }

    fn read(&mut self, id: u64) -> Result<Vec<u8>, PageError> {
        self.files.read(id)
    }

    fn discard(&mut self, id: u64) {
        self.used.lock().remove(&id);
    }

    fn prefetch(&mut self, id: u64) {
        self.files.prefetch(id);
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::{NodeId, SetId};
    use leveret_log::faulty_disk::FaultyDisk;

    #[tokio::test]
    async fn page_stays_on_disk_until_the_last_snapshot_is_dropped() {
        let options = GroupOptions::new(
            SetId::local(NodeId(1)),
            NodeId(1),
            "/spill".into(),
            Arc::new(FaultyDisk::new(1)),
        );
        let has_files = || {
            !options
                .disk
                .list("/spill/index".as_ref())
                .unwrap()
                .is_empty()
        };
        let mut pages = LocalPages::create(&options);
        pages.write(1, b"page");
        leveret_raft::Spill::erase(&options).await.unwrap();
        let mut snapshot = pages.copy();
        pages.discard(1);
        assert!(has_files() && snapshot.read(1).unwrap() == b"page");
        drop(snapshot);
        assert!(!has_files());
    }
}
