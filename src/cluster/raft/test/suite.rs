//! openraft's own storage suite over this store.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use parking_lot::Mutex;
use tempfile::TempDir;

use super::super::applier::Applier;
use super::super::start;
use super::super::store::LogStore;
use super::super::types::RaftTypes;
use super::{TestMachine, options};

struct Builder;

impl StoreBuilder<RaftTypes, LogStore, Applier, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, Applier), StorageError<RaftTypes>> {
        let dir = tempfile::tempdir().unwrap();
        let machine = Arc::new(Mutex::new(TestMachine::default()));
        let shared = start::open(&options(dir.path()), machine).await.unwrap().0;
        let store = LogStore::new(Arc::clone(&shared));
        Ok((dir, store, Applier::new(shared)))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_passes_the_openraft_suite() {
    Suite::<RaftTypes, LogStore, Applier, Builder, TempDir>::test_all(Builder)
        .await
        .unwrap();
}
