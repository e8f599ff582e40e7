//! Reads tiered messages. Only a broker set's leader does that, and other nodes ask it, so each block is fetched once.
//!
//! A queue's next messages are fetched before they are leased, and wait in [`Portion`]s. Streams, dead letters and browsing read on demand.
//! The leader's other work is in `leveret_control`.

mod cache;
mod portion;
mod read;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use leveret_base::PositionRun;
use leveret_bucket::{Bucket, BucketError, with_retries};
use leveret_log::StoredRun;
use leveret_queue::batch;
use leveret_queue::set::tier::{ObjectId, TierAction, TierHome, TierObject, TierState};
use leveret_raft::{BackupAppendix, MachineError};
use leveret_runtime::Supervisor;

pub use portion::Portion;
pub use read::{ObjectReader, on_blocking_thread, verified};

/// The memory that a run takes apart from its payload.
const RUN_WEIGHT: usize = 128;

/// The reason why work on tiered storage has failed. A later attempt may succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TierError {
    /// An object is missing, or does not match its checksums.
    #[error("object {0} is missing or corrupt")]
    Corrupt(ObjectId),
    /// The node is stopping.
    #[error("the node is shutting down")]
    Stopping,
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

impl TierError {
    /// Wraps another error or a text.
    pub fn failed(cause: impl ToString) -> Self {
        Self::Failed(cause.to_string())
    }
}

impl From<BucketError> for TierError {
    fn from(error: BucketError) -> Self {
        Self::failed(error)
    }
}

fn weight_of(runs: &[StoredRun]) -> u64 {
    runs.iter()
        .map(|stored| (stored.payload.len() + RUN_WEIGHT) as u64)
        .sum()
}

/// The bucket and the memory that a node's broker sets share.
pub struct NodeTier {
    /// The bucket, if one is configured. Objects in the log need none.
    pub bucket: Option<Arc<Bucket>>,
    /// The number of blocks that were found in the cache.
    pub cache_hits: AtomicU64,
    cache: Mutex<cache::ObjectCache>,
    portion_bytes: AtomicU64,
    portion_bytes_max: AtomicU64,
    reads: tokio::sync::Semaphore,
    supervisor: Supervisor,
}

impl NodeTier {
    /// Portions get three quarters of `memory`, and the cache of blocks and indexes gets the rest.
    #[must_use]
    pub fn new(bucket: Option<Arc<Bucket>>, memory: u64, supervisor: Supervisor) -> Self {
        Self {
            bucket,
            cache_hits: AtomicU64::new(0),
            cache: Mutex::new(cache::ObjectCache::new(memory / 4)),
            portion_bytes: AtomicU64::new(0),
            portion_bytes_max: AtomicU64::new(memory / 4 * 3),
            reads: tokio::sync::Semaphore::new(read::READS_MAX.get()),
            supervisor,
        }
    }

    /// Changes the `memory` of [`Self::new`].
    pub fn set_memory(&self, memory: u64) {
        self.cache.lock().resize(memory / 4);
        self.portion_bytes_max.store(memory / 4 * 3, Relaxed);
    }

    /// Returns the memory that is left for portions.
    pub fn free_bytes(&self) -> u64 {
        (self.portion_bytes_max.load(Relaxed)).saturating_sub(self.portion_bytes.load(Relaxed))
    }

    /// Empties the cache if nothing has been added since the last call.
    pub fn trim_cache(&self) {
        self.cache.lock().clear_if_idle();
    }

    /// Returns the bucket that has this directory.
    ///
    /// # Errors
    /// This node has another bucket, or none.
    pub fn bucket_of(&self, home: &TierHome) -> Result<&Bucket, TierError> {
        let bucket = self
            .bucket
            .as_deref()
            .filter(|bucket| bucket.location() == home.location);
        bucket.ok_or_else(|| {
            TierError::Failed(format!(
                "messages are in {}; set leveret.tier.bucket and leveret.tier.prefix to match",
                home.location
            ))
        })
    }

    /// Reads exactly this part of an object in the bucket.
    async fn get(
        &self,
        home: Option<&TierHome>,
        id: ObjectId,
        range: std::ops::Range<u64>,
    ) -> Result<Bytes, TierError> {
        let home = home.ok_or(TierError::Corrupt(id))?;
        match self
            .bucket_of(home)?
            .get(&home.key(id), range.clone())
            .await
        {
            Ok(bytes) if bytes.len() as u64 == range.end - range.start => Ok(bytes),
            Ok(_) | Err(BucketError::Missing) => Err(TierError::Corrupt(id)),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads and verifies a whole object, and outlasts throttling and brief outages. Blocks.
    fn read_for_backup(
        &self,
        home: Option<&TierHome>,
        object: TierObject,
    ) -> Result<Bytes, TierError> {
        let corrupt = || TierError::Corrupt(object.id);
        let home = home.ok_or_else(corrupt)?;
        let (bucket, key) = (self.bucket_of(home)?, home.key(object.id));
        let read = async {
            tokio::select! {
                biased;
                read = with_retries(|| bucket.get(&key, 0..object.bytes)) => match read {
                    Err(BucketError::Missing) => Err(corrupt()),
                    read => Ok(read?),
                },
                () = self.supervisor.stopping() => Err(TierError::Stopping),
            }
        };
        let bytes = match leveret_base::is_simulated() {
            true => futures_util::FutureExt::now_or_never(read).ok_or_else(corrupt)?,
            false => tokio::runtime::Handle::current().block_on(read),
        };
        verified(object, bytes?)
    }
}

/// One replica's side of tiered storage.
pub struct SetTier {
    /// The node's side.
    pub node: Arc<NodeTier>,
    /// Notified while a queue wants a portion.
    pub requested: Notify,
    /// The objects that were missing or corrupt at the last attempt.
    pub corrupt: Mutex<std::collections::BTreeSet<ObjectId>>,
    fetched: portion::FetchedRuns,
    pending: Mutex<read::PendingReads>,
    /// Each running backup holds a clone.
    backups: Arc<()>,
}

impl SetTier {
    /// Creates it for a new replica.
    #[must_use]
    pub fn new(node: Arc<NodeTier>) -> Self {
        Self {
            node,
            requested: Notify::new(),
            corrupt: Mutex::default(),
            fetched: portion::FetchedRuns::default(),
            pending: Mutex::default(),
            backups: Arc::default(),
        }
    }

    /// Returns a payload with these messages, if a portion has them.
    pub(crate) fn cached(&self, run: PositionRun) -> Option<Bytes> {
        self.fetched.read(run)
    }

    /// Returns whether a backup may still read objects that have been released.
    pub fn is_backing_up(&self) -> bool {
        Arc::strong_count(&self.backups) > 1
    }

    /// Returns the entries that hold the objects of the bucket in a backup.
    pub(crate) fn backup_appendix(&self, state: &TierState) -> BackupAppendix {
        let (node, home, guard) = (
            Arc::clone(&self.node),
            state.home().cloned(),
            Arc::clone(&self.backups),
        );
        let entry = move |object: TierObject| {
            let _guard = &guard;
            let bytes = node.read_for_backup(home.as_ref(), object)?;
            batch::tier_entry(&TierAction::Close(Vec::new()), &bytes)
                .ok_or(TierError::Corrupt(object.id))
        };
        let objects = Vec::from_iter(state.in_bucket()).into_iter();
        // The next leader can continue for a node that stops.
        let failed = |error: TierError| match error {
            TierError::Stopping => MachineError::new(error.to_string()),
            _ => MachineError {
                reason: format!("the tiered messages cannot be read: {error}"),
                lacks_bucket: true,
            },
        };
        Box::new(objects.map(move |object| entry(object).map_err(failed)))
    }
}
