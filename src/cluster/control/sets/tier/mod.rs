//! Tiered storage. Each broker set's leader runs four independent jobs, and keeps no state that its successor would need.
//!
//! | Module | Job |
//! | --- | --- |
//! | [`fetch`] | Fetches the messages that queues are about to deliver |
//! | [`upload`] | Uploads old block files, or recalls objects into the log |
//! | [`rewrite`] | Releases the objects without live messages, rewrites sparse ones, and compares the state with the bucket |
//! | [`ownership`] | Makes sure that no other cluster uses the set's [directory], and then [deletes](deletion) released objects |
//!
//! Every node also [probes](probe) the bucket.

mod deletion;
mod directory;
mod fetch;
mod leader;
mod location;
mod ownership;
pub(crate) mod probe;
mod rewrite;
mod upload;
mod window;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::options::ClusterOptions;
use crate::sets::Cluster;
use crate::sets::services::Tiering;
use leader::TierLeader;
use leveret_api_types::tier::NodeTierStatus;
use leveret_base::{Limit, SetId};
use leveret_bucket::Bucket;
use leveret_queue::set::tier::{ObjectId, TierAction, TierHome, TierState};
use leveret_replication::peer::BucketAccess;
use leveret_replication::tier::{NodeTier, TierError};
use leveret_runtime::Supervisor;

pub(crate) use directory::new_home;
pub(crate) use location::{check_location, record_location};

/// The pause of a job that has nothing to do, or has failed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval of the requests that only check the bucket.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The number of whole objects that a node holds in memory for writing.
const WRITES_MAX: Limit<usize> = Limit::new(2, 1);

/// A node's side of tiered storage.
pub struct TierService {
    pub(crate) node: Arc<NodeTier>,
    leaders: Mutex<BTreeMap<SetId, Arc<TierLeader>>>,
    /// The reason why this node cannot use the bucket.
    problem: Mutex<Option<String>>,
    access: Mutex<BucketAccess>,
    /// The bucket without which this node refuses to start.
    needed_location: Mutex<Option<String>>,
    writes: Semaphore,
    next_write: Mutex<Instant>,
}

impl TierService {
    pub(crate) fn new(options: &ClusterOptions, supervisor: &Supervisor) -> Self {
        Self {
            node: Arc::new(NodeTier::new(
                options.bucket.clone(),
                options.tier.cache_bytes,
                supervisor.clone(),
            )),
            leaders: Mutex::default(),
            problem: Mutex::default(),
            access: Mutex::default(),
            needed_location: Mutex::new(location::needed_location(options)),
            writes: Semaphore::new(WRITES_MAX.get()),
            next_write: Mutex::new(Instant::now()),
        }
    }

    /// Returns the bucket, if one is configured.
    pub fn bucket(&self) -> Option<&Bucket> {
        self.node.bucket.as_deref()
    }

    pub(crate) fn access(&self) -> BucketAccess {
        *self.access.lock()
    }

    /// Returns the number of blocks that were found in the cache.
    pub fn cache_hits(&self) -> u64 {
        self.node.cache_hits.load(Relaxed)
    }

    fn leaders(&self) -> Vec<Arc<TierLeader>> {
        self.leaders.lock().values().cloned().collect()
    }

    /// Describes this node, and the broker sets that it leads. O(objects).
    pub fn status(&self) -> NodeTierStatus {
        self.status_of(&self.leaders())
    }

    fn status_of(&self, leaders: &[Arc<TierLeader>]) -> NodeTierStatus {
        let sets = leaders
            .iter()
            .filter_map(|leader| leader.status().ok())
            .collect();
        NodeTierStatus {
            name: String::new(),
            needs_bucket: self.needed_location.lock().is_some(),
            location: self.bucket().map(Bucket::location),
            problem: self.problem.lock().clone(),
            sets,
        }
    }

    /// Has the sets that this node leads compare their objects with the bucket now.
    pub fn start_check(&self) {
        for leader in self.leaders() {
            leader.is_check_due.store(true, Relaxed);
        }
    }

    /// Gives up a missing or corrupt object. Returns the number of its messages, or `None` if no set that this node leads has it.
    ///
    /// # Errors
    /// The object is intact, the bucket does not respond, or the set cannot commit.
    pub async fn discard(&self, key: &str) -> Result<Option<u64>, TierError> {
        let Some(id) = ObjectId::from_key(key) else {
            return Ok(None);
        };
        let found = self.leaders().into_iter().find_map(|leader| {
            let stored = leader.read(|machine| {
                let tier = machine.tier();
                Some((tier.object(id)?, tier.home().cloned()))
            });
            stored.ok()?.map(|stored| (leader, stored))
        });
        let Some((leader, (object, home))) = found else {
            return Ok(None);
        };
        // An operator may have put the object back since it was reported.
        match leader.reader.whole(object, home.as_ref()).await {
            Err(TierError::Corrupt(_)) => {}
            Err(error) => return Err(error),
            Ok(_) => {
                leader.reader.tier.corrupt.lock().remove(&id);
                return Err(TierError::failed("the object is intact"));
            }
        }
        let live = leader
            .query(move |machine| machine.live_in_object(id))
            .await?;
        leader.commit(TierAction::Discard(id)).await?;
        Ok(Some(
            live.iter().map(|live| u64::from(live.run.count)).sum(),
        ))
    }
}

impl Tiering<'_> {
    /// Declares that no other cluster needs the objects of the sets that this node leads, and describes those sets.
    ///
    /// # Errors
    /// A set cannot commit, or the bucket cannot be written.
    pub async fn claim_objects(self) -> Result<NodeTierStatus, TierError> {
        let leaders = self.cluster.tier().leaders();
        futures_util::future::try_join_all(leaders.iter().map(|leader| leader.claim())).await?;
        if let Some(bucket) = self.cluster.tier().bucket()
            && self.cluster.topology_group().is_leader()
        {
            self.delete_removed_directories(bucket).await?;
        }
        Ok(self.cluster.tier().status_of(&leaders))
    }

    /// Returns `None` if this node has no running replica of the set.
    fn read_tier<T>(self, set: SetId, read: impl FnOnce(&TierState) -> T) -> Option<T> {
        self.cluster
            .options()
            .hub
            .hosted(set)?
            .handle?
            .with(|replica| read(replica.machine().tier()))
    }

    /// Returns the directory of a replica here, if it has objects in a bucket.
    fn needed_home_of(self, set: SetId) -> Option<TierHome> {
        self.read_tier(set, |tier| {
            tier.in_bucket().next().and(tier.home()).cloned()
        })?
    }
}

/// Stores the result of an attempt, and logs the beginning and the end of a failure.
fn note_problem(problem: &Mutex<Option<String>>, set: Option<SetId>, error: Option<TierError>) {
    let (set, text) = (set.map(|set| set.0), error.map(|error| error.to_string()));
    match (std::mem::replace(&mut *problem.lock(), text.clone()), text) {
        (None, Some(text)) => tracing::warn!(set, "tiered storage: {text}"),
        (Some(_), None) => tracing::info!(set, "tiered storage works again"),
        _ => {}
    }
}

/// Starts the jobs of each broker set that this node comes to lead. Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let location = &cluster.tier().needed_location;
    loop {
        for (set, _) in cluster
            .broker_groups()
            .filter(|(_, group)| group.is_leader())
        {
            let is_new = !cluster.tier().leaders.lock().contains_key(&set);
            if is_new && let Some(leader) = TierLeader::new(&cluster, set) {
                cluster
                    .supervisor()
                    .spawn_cancellable("tiered storage", leader.run());
            }
        }
        let needed = cluster
            .sets()
            .find_map(|(set, _)| Some(cluster.tiering().needed_home_of(set)?.location));
        let has_changed = needed != *location.lock();
        if has_changed
            && record_location(
                &cluster.options().group_options(SetId::TOPOLOGY),
                needed.as_deref(),
            )
            .is_ok()
        {
            *location.lock() = needed;
        }
        sleep(CHECK_INTERVAL).await;
    }
}
