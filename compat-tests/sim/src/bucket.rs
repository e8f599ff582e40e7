//! The bucket of a run with tiered storage. It is in memory, and a fault delays its responses.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::FutureExt;
use leveret::cluster::TierOptions;
use leveret_bucket::object_store::memory::InMemory;
use leveret_bucket::object_store::throttle::{ThrottleConfig, ThrottledStore};
use leveret_bucket::{Bucket, BucketSettings};

/// Each seed has its own process.
static STORE: LazyLock<Arc<ThrottledStore<InMemory>>> = LazyLock::new(|| {
    Arc::new(ThrottledStore::new(
        InMemory::new(),
        ThrottleConfig::default(),
    ))
});
static BUCKET: LazyLock<Arc<Bucket>> =
    LazyLock::new(|| Arc::new(Bucket::with_store(BucketSettings::default(), STORE.clone())));

pub fn open() -> Arc<Bucket> {
    Arc::clone(&BUCKET)
}

/// Delays the reads, writes and deletions that begin from now on.
pub fn set_delay(delay: Duration) {
    STORE.config_mut(|config| {
        (
            config.wait_get_per_call,
            config.wait_put_per_call,
            config.wait_delete_per_call,
        ) = (delay, delay, delay)
    });
}

pub fn options() -> TierOptions {
    TierOptions {
        after: Duration::ZERO,
        delete_after: Duration::from_secs(12),
        ..TierOptions::default()
    }
}

/// Returns the number of block files in the bucket.
pub fn object_count() -> u64 {
    let objects = BUCKET.list("").now_or_never().unwrap().unwrap();
    objects
        .iter()
        .filter(|(name, _)| name.ends_with(".blk"))
        .count() as u64
}
