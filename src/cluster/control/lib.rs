//! The cluster layer: membership, the placement of replicas and queues, and the controller. [`Cluster`] is one node's view of it.
//!
//! The types of the data path are re-exported from `leveret_replication`. Client sockets, sessions and AMQP are in the layers above.
//!
//! Its modules are layers. Each may use only those above it in this table, and `tidy.rs` checks that.
//!
//! | Layer | Job |
//! | --- | --- |
//! | `options`, `rules` | Settings, thresholds and pure rules |
//! | `health` | The pure view of who is gone or sick |
//! | `neighbours`, `load` | What a node observes: who is reachable, and how busy |
//! | `planner` | Computes where replicas and leaders belong |
//! | `sets` | [`Cluster`]: a node's sets with their tiered storage, and its copy of the topology |
//! | `leading` | Paces the tasks of the topology's leader |
//! | `voter_changes`, `deleted_queues`, `elections`, `expiry`, `load_reports`, `runners` | Small tasks of every node |
//! | `membership` | Adds nodes, and changes their states |
//! | `reconcile` | Makes this node's replicas match the records |
//! | `moves` | Moves queues |
//! | `level` | Raises the feature level |
//! | `controller` | Changes the records as the planner decides |
//! | `balance` | Decides which queues move |
//! | `queue_repair` | Makes the sets' queues match the topology |
//! | `set_recovery` | Recovers a set that has permanently lost its quorum |
//! | `backup` | Writes and restores backups |
//! | `requests` | Passes the requests of peers and operators to these |
//! | `start` | Starts them all |

mod backup;
mod balance;
mod controller;
mod deleted_queues;
mod elections;
mod expiry;
mod health;
mod leading;
mod level;
mod load;
mod load_reports;
mod membership;
mod moves;
mod neighbours;
mod options;
mod planner;
mod queue_repair;
mod reconcile;
#[cfg(test)]
mod recorded_test;
mod requests;
mod rules;
mod runners;
mod set_recovery;
mod sets;
mod start;
mod voter_changes;

pub use backup::restore::{RestoreError, Restored, restore, restore_to_bucket, restore_with};
pub use backup::uploads::RestoreUploads;
pub use backup::{BACKUP_END, BackupWriter};
pub use elections::format_sets;
pub use health::ClusterHealth;
pub use leading::{LeaderRounds, NextRound, next_change};
pub use level::{FeatureLevels, LevelError};
pub use leveret_replication::clock::LeaderClock;
pub use leveret_replication::latency::Latency;
pub use leveret_replication::load_report::{ClusterLoad, Decision, NodeResources, SetLoad};
pub use leveret_replication::local_set::LocalSet;
pub use leveret_replication::mailbox::{Event, Mailbox, SkippedEntries};
pub use leveret_replication::outbox::{Outbox, Pushed, ReroutedPublish, SetUnavailable};
pub use leveret_replication::peer;
pub use leveret_replication::queue_uses::QueueUse;
pub use leveret_replication::registry::{Registry, ReplyReceiver};
pub use leveret_replication::replica::{SetEffects, SetReplica};
pub use leveret_replication::rescue::PageRescue;
pub use leveret_replication::set_handle::{PendingReply, ReadError, SetHandle};
pub use leveret_replication::topology_replica::SharedTopology;
pub use load::LoadMonitor;
pub use membership::formation::{
    Candidate, FormationError, Membership, form_or_join, initial_formation, single_node_cluster,
};
pub use membership::lone::{ClusterSearch, find_member, was_unused};
pub use membership::noted_peers::{has_noted_peers, note_peers};
pub use membership::rejoin::{JoinRequest, MembershipError, fetch_formation, leave, request_join};
pub use membership::startup::{
    KnownToPeers, StartPlan, find_older_member, known_to_peers, mark_all_stale, prepare_start,
};
pub use membership::unannounced::{last_announced, note_unannounced};
pub use options::ClusterOptions;
pub use options::FailureTimeouts;
pub use options::TierOptions;
pub use options::UpgradeOptions;
pub use options::{BalanceMode, BalanceOptions};
pub use requests::status::{listed_queues_in, part_state_name};
pub use runners::RunnerAssignments;
pub use sets::conditions::{QueueScheduling, SetCondition, SetState};
pub use sets::health::ServiceProblem;
pub use sets::keys::DecryptedAccessKey;
pub use sets::lifecycle::{LeaveReason, Lifecycle};
pub use sets::pause::PauseError;
pub use sets::peer_services::{
    BinaryEncoding, JsonEncoding, NodeResponse, PeerEncoding, PeerServices, ServiceRequest,
    ServiceTask,
};
pub use sets::records::MembershipStatus;
pub use sets::report::{MemberProgress, ReplicaReport};
pub use sets::services::{
    CheckIns, ClusterReports, ClusterSecrets, HealthMonitor, LeaseService, OwnMembership,
    PipeFlusher, PolicyService, QueuePlacer, Tiering,
};
pub use sets::tier::TierService;
pub use sets::topology_lease::{LeaseStatus, TopologyLease};
pub use sets::{Cluster, StartError};
pub use start::start;

/// A replica's Raft group and its metrics, re-exported for the layers that report them.
pub use leveret_raft::{Group, GroupMetrics, TransferProgress};
