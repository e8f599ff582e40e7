//! openraft's own storage suite over this store.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use parking_lot::Mutex;
use tempfile::TempDir;

use super::super::applier::Applier;
use super::super::store::LogStore;
use super::super::types::Types;
use super::super::{Machine, start};
use super::{Toy, options};

struct Builder;

impl StoreBuilder<Types, LogStore, Applier, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, Applier), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let machine = Arc::new(Mutex::new(Toy::default()));
        let shared = start::open(&options(dir.path()), machine, Toy::compact_payload)
            .await
            .unwrap()
            .0;
        let store = LogStore::new(Arc::clone(&shared));
        Ok((dir, store, Applier::new(shared)))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_store_is_what_openraft_expects_of_one() {
    Suite::<Types, LogStore, Applier, Builder, TempDir>::test_all(Builder)
        .await
        .unwrap();
}
