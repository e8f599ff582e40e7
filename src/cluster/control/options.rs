//! The settings of a node's control plane.

mod balance;

use leveret_base::{ClusterLevel, PipeId, SetId};
use leveret_queue::set::tier::TierState;
use leveret_raft::GroupOptions;
use leveret_replication::peer::Membership;
use leveret_replication::peer::{PeerHub, PeerLinks};
use leveret_topology::{InitialDefinitions, QueueDefaults};
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use self::balance::{BalanceMode, BalanceOptions};

/// The options for starting a node's sets.
pub struct ClusterOptions {
    /// The data directory. Each set is stored in `sets/<id>` below it.
    pub data_dir: PathBuf,
    /// This node and incarnation.
    pub pipe: PipeId,
    /// This node's name.
    pub name: String,
    /// The address at which peers reach it, or empty if they cannot.
    pub address: String,
    /// The token that identifies its data directory.
    pub token: u64,
    /// The cluster it became a member of.
    pub membership: Membership,
    /// Connections to other nodes.
    pub links: PeerLinks,
    /// The sets and handlers that this node serves to its peers.
    pub hub: Arc<PeerHub>,
    /// Raft and log options of a set.
    pub group: Box<dyn Fn(SetId, PathBuf) -> GroupOptions + Send + Sync>,
    /// The last entry of each set that the peers know this node to have acknowledged before it started.
    pub acknowledged: Mutex<leveret_base::HashMap<SetId, u64>>,
    /// The default user and vhost for an empty topology.
    pub seed: Option<InitialDefinitions>,
    /// Queue defaults from the configuration.
    pub queue_defaults: QueueDefaults,
    /// The times for which an unreachable node keeps its leases and replicas.
    pub timeouts: FailureTimeouts,
    /// This node's zone, role and other placement settings.
    pub profile: leveret_topology::NodeProfile,
    /// This node's values of the cluster's settings for zones.
    pub zones: leveret_topology::ZoneSettings,
    /// Whether the leader locator is `client-local` for queues that have none of their own.
    pub is_client_local: bool,
    /// Load-based scheduling and failover.
    pub balance: BalanceOptions,
    /// The bucket for tiered storage.
    pub bucket: Option<Arc<leveret_bucket::Bucket>>,
    /// The other settings of tiered storage.
    pub tier: TierOptions,
    /// The supported feature level, and the delay before raising the cluster's.
    pub upgrades: UpgradeOptions,
}

impl ClusterOptions {
    /// Returns the directory of a set's replica.
    pub(crate) fn set_dir(&self, set: SetId) -> PathBuf {
        replica_dir(&self.data_dir, set)
    }

    /// Returns the options of a set's replica, which include its disk and directory.
    pub(crate) fn group_options(&self, set: SetId) -> GroupOptions {
        (self.group)(set, self.set_dir(set))
    }

    /// Returns the options for starting a replica. Only its first start in this process checks that it has the acknowledged entries.
    pub(crate) fn start_options(&self, set: SetId) -> GroupOptions {
        let mut options = self.group_options(set);
        options.acknowledged = self.acknowledged.lock().remove(&set);
        options
    }
}

/// Returns the directory of a set's replica in a data directory.
pub(crate) fn replica_dir(data_dir: &std::path::Path, set: SetId) -> PathBuf {
    data_dir.join("sets").join(set.to_string())
}

/// The times for which an unreachable node keeps its leases and its replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailureTimeouts {
    /// Time until its clients' leases end.
    pub leases: Duration,
    /// Time until other nodes take its replicas.
    pub replicas: Duration,
}

impl Default for FailureTimeouts {
    fn default() -> Self {
        Self {
            leases: Duration::from_secs(60),
            replicas: Duration::from_secs(600),
        }
    }
}

/// The default of [`UpgradeOptions::delay`].
const UPGRADE_DELAY: Duration = Duration::from_hours(24);

/// The feature level that a node supports, and the delay before it raises the cluster's.
#[derive(Clone, Copy, Debug)]
pub struct UpgradeOptions {
    /// The highest feature level that this node supports.
    pub supported: ClusterLevel,
    /// The time for which all members must have supported a higher level before the cluster is raised.
    pub delay: Duration,
    /// Whether the cluster keeps its level until an operator raises it.
    pub holds_level: bool,
}

impl Default for UpgradeOptions {
    fn default() -> Self {
        Self {
            supported: ClusterLevel::NEWEST,
            delay: UPGRADE_DELAY,
            holds_level: false,
        }
    }
}

/// The settings of tiered storage, apart from the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TierOptions {
    /// The age from which messages are uploaded.
    pub after: Duration,
    /// The percentage of a member's disk above which the age is ignored.
    pub disk_use: u8,
    /// The memory for fetched messages.
    pub cache_bytes: u64,
    /// The bytes per second that a node uploads or recalls.
    pub upload_rate: u64,
    /// The time for which an unused object stays in the bucket.
    pub delete_after: Duration,
    /// The number of unused objects that a broker set cannot delete, above which it stops uploading.
    pub unused_limit: usize,
}

impl Default for TierOptions {
    fn default() -> Self {
        Self {
            after: Duration::from_secs(3600),
            disk_use: 60,
            cache_bytes: 256 << 20,
            upload_rate: 100 << 20,
            delete_after: Duration::from_secs(86_400),
            unused_limit: 100_000,
        }
    }
}

impl TierOptions {
    /// The least memory for fetched messages.
    pub const CACHE_BYTES_MIN: u64 = 16 << 20;

    pub(crate) fn round(&self) -> Duration {
        self.delete_after / TierState::DELETION_ROUNDS as u32
    }
}
