//! The bucket of a run with tiered storage. It is in memory and never fails; the tests with a real server cover outages.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::FutureExt;
use leveret::cluster::TierOptions;
use leveret_bucket::object_store::memory::InMemory;
use leveret_bucket::{Bucket, BucketSettings};

/// Each seed has its own process.
static BUCKET: LazyLock<Arc<Bucket>> = LazyLock::new(|| {
    Arc::new(Bucket::with_store(
        BucketSettings::default(),
        Arc::new(InMemory::new()),
    ))
});

pub fn open() -> Arc<Bucket> {
    Arc::clone(&BUCKET)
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
