//! One term of a broker set's leader: runs the jobs, and gives them access to the state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::note_problem;
use crate::options::TierOptions;
use crate::sets::Cluster;
use leveret_api_types::tier::{RECALL_PARAMETER, SetTierStatus};
use leveret_base::{NodeId, SetId, Timestamp};
use leveret_bucket::Bucket;
use leveret_queue::batch;
use leveret_queue::set::SetMachine;
use leveret_queue::set::tier::{ObjectPlace, TierAction, TierHome};
use leveret_raft::Group;
use leveret_replication::set_handle::SetHandle;
use leveret_replication::tier::{ObjectReader, TierError, on_blocking_thread};

const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
const LISTED_OBJECTS_MAX: usize = 1000;

#[derive(Clone, Copy)]
pub(super) enum TierJob {
    Fetch,
    Upload,
    Rewrite,
    Ownership,
    Deletion,
    UnusedLimit,
}

pub(super) struct TierLeader {
    pub cluster: Arc<Cluster>,
    pub set: SetId,
    pub group: Group,
    pub reader: ObjectReader,
    /// Whether the last check has found that the set owns its directory.
    pub may_write: AtomicBool,
    /// Whether there has been such a check in this term.
    pub has_checked_ownership: AtomicBool,
    pub is_check_due: AtomicBool,
    /// Whether the leader must add a token before the round ends.
    pub is_token_due: AtomicBool,
    /// The size of the block files that wait for their upload.
    pub pending_bytes: AtomicU64,
    /// The last time at which a job had something to upload.
    pub directory_wanted_at: Mutex<Instant>,
    /// Shared while uploads are recorded, and exclusive while the set changes its directory.
    pub upload_start: tokio::sync::RwLock<()>,
    /// Held during a check of the ownership, and during a claim.
    pub ownership_turn: tokio::sync::Mutex<()>,
    pub term: u64,
    handle: SetHandle,
    /// The last error of each job.
    problems: [Mutex<Option<String>>; 6],
}

/// Undoes what a term has set up, also when the node stops.
struct EndOfTerm<'a>(&'a TierLeader);

impl Drop for EndOfTerm<'_> {
    fn drop(&mut self) {
        self.0.group.want_block_files(false);
        self.0.cluster.tier().leaders.lock().remove(&self.0.set);
    }
}

fn not_leader() -> TierError {
    TierError::failed("the broker set cannot commit")
}

impl TierLeader {
    /// Returns `None` if the set has nothing to do with tiered storage.
    pub fn new(cluster: &Arc<Cluster>, set: SetId) -> Option<Arc<Self>> {
        let hosted = cluster.options().hub.hosted(set)?;
        let (handle, group) = (hosted.handle?, hosted.group?);
        let (level, has_objects) = handle.with(|replica| {
            (
                replica.machine().level(),
                replica.machine().tier().objects().next().is_some(),
            )
        })?;
        if !level.is_served() || !(has_objects || cluster.tier().bucket().is_some()) {
            return None;
        }
        let term = group.leadership().borrow().term;
        Some(Arc::new(Self {
            cluster: Arc::clone(cluster),
            set,
            group,
            reader: handle.object_reader()?,
            may_write: false.into(),
            has_checked_ownership: false.into(),
            is_check_due: false.into(),
            is_token_due: true.into(),
            pending_bytes: 0.into(),
            directory_wanted_at: Mutex::new(Instant::now()),
            upload_start: tokio::sync::RwLock::default(),
            ownership_turn: tokio::sync::Mutex::default(),
            handle,
            term,
            problems: Default::default(),
        }))
    }

    /// Runs until the term ends.
    pub async fn run(self: Arc<Self>) {
        if !Arc::ptr_eq(
            self.cluster
                .tier()
                .leaders
                .lock()
                .entry(self.set)
                .or_insert_with(|| Arc::clone(&self)),
            &self,
        ) {
            return;
        }
        let (_end, mut leadership) = (EndOfTerm(&self), self.group.leadership());
        tokio::select! {
            biased;
            _ = leadership.wait_for(|now| !now.leading || now.term != self.term) => {}
            () = self.fetch_portions() => {}
            () = self.keep_ownership() => {}
            () = self.upload_files() => {}
            () = self.rewrite_objects() => {}
        }
    }

    pub fn options(&self) -> &TierOptions {
        &self.cluster.options().tier
    }

    pub fn members(&self) -> Vec<NodeId> {
        self.cluster.members_of(self.set)
    }

    /// Returns the place for new objects.
    pub fn destination(&self) -> ObjectPlace {
        let is_recalled = self.cluster.topology().read(|topology| {
            topology
                .parameter_table()
                .global(RECALL_PARAMETER)
                .is_some()
        });
        if is_recalled || self.cluster.tier().bucket().is_none() {
            ObjectPlace::Log(0)
        } else {
            ObjectPlace::Bucket
        }
    }

    pub fn read<T>(&self, read: impl FnOnce(&SetMachine) -> T) -> Result<T, TierError> {
        self.handle
            .with(|replica| read(replica.machine()))
            .ok_or_else(not_leader)
    }

    /// Like [`Self::read`], for a query that reads index pages.
    pub async fn query<T: Send + 'static, E: ToString>(
        &self,
        query: impl FnOnce(&SetMachine) -> Result<T, E> + Send + 'static,
    ) -> Result<T, TierError> {
        let handle = self.handle.clone();
        on_blocking_thread(move || {
            handle
                .with(|replica| query(replica.machine()))
                .ok_or_else(not_leader)?
                .map_err(TierError::failed)
        })
        .await
    }

    /// Returns the set's directory, and the bucket that has it.
    pub fn home(&self) -> Result<(TierHome, &Bucket), TierError> {
        let home = self.read(|machine| machine.tier().home().cloned())?;
        let home =
            home.ok_or_else(|| TierError::failed("the broker set has no directory in the bucket"))?;
        let bucket = self.cluster.tier().node.bucket_of(&home)?;
        Ok((home, bucket))
    }

    pub fn now(&self) -> Result<Timestamp, TierError> {
        self.cluster
            .options()
            .hub
            .hosted(self.set)
            .and_then(|hosted| hosted.clock.now())
            .ok_or_else(not_leader)
    }

    pub async fn commit(&self, action: TierAction) -> Result<(), TierError> {
        self.commit_with(action, &[]).await
    }

    /// Commits an action together with the bytes of an object for the log.
    pub async fn commit_with(&self, action: TierAction, object: &[u8]) -> Result<(), TierError> {
        let entry = batch::restamped(
            &batch::tier_entry(&action, object).ok_or_else(not_leader)?,
            self.now()?,
        );
        let receipt = self
            .group
            .propose_in(self.term, entry)
            .map_err(|_| not_leader())?;
        timeout(COMMIT_TIMEOUT, receipt)
            .await
            .ok()
            .and_then(Result::ok)
            .map(drop)
            .ok_or_else(not_leader)
    }

    /// Records the result of a job's attempt. Corrupt objects are reported separately.
    pub fn note<T>(&self, job: TierJob, result: Result<T, TierError>) -> Option<T> {
        let error = result
            .as_ref()
            .err()
            .filter(|error| !matches!(error, TierError::Corrupt(_)));
        note_problem(&self.problems[job as usize], Some(self.set), error.cloned());
        result.ok()
    }

    pub fn has_problem(&self, job: TierJob) -> bool {
        self.problems[job as usize].lock().is_some()
    }

    pub fn status(&self) -> Result<SetTierStatus, TierError> {
        let (checking, local_bytes) = (
            self.is_check_due.load(Relaxed) || !self.has_checked_ownership.load(Relaxed),
            self.group.log().stored_bytes(),
        );
        let problems = self
            .problems
            .iter()
            .filter_map(|problem| problem.lock().clone())
            .collect();
        // A backup may still read an unused directory, and a node without the bucket would not notice its deletion.
        let reports_unused = !self.reader.tier.is_backing_up() && self.home().is_ok();
        self.read(|machine| {
            let (tier, mut corrupt) = (machine.tier(), self.reader.tier.corrupt.lock());
            corrupt.retain(|id| {
                tier.object(*id)
                    .is_some_and(|object| object.place != ObjectPlace::Discarded)
            });
            let key = |id: &_| {
                tier.home()
                    .map_or_else(|| format!("{id}"), |home| home.url(id))
            };
            let unused = tier
                .unused_directories()
                .into_iter()
                .filter(|_| reports_unused)
                .take(LISTED_OBJECTS_MAX);
            SetTierStatus {
                set: self.set.0,
                local_bytes,
                tiered_bytes: tier.in_bucket().map(|object| object.bytes).sum(),
                objects: tier.in_bucket().count() as u64,
                released_objects: tier.released_count() as u64,
                unclaimed_objects: tier.unclaimed().count() as u64,
                unused_directories: unused
                    .filter_map(|owner| Some(tier.home()?.url(owner)))
                    .collect(),
                pending_bytes: self.pending_bytes.load(Relaxed),
                checking,
                corrupt_objects: corrupt.iter().take(LISTED_OBJECTS_MAX).map(key).collect(),
                problems,
            }
        })
    }
}
