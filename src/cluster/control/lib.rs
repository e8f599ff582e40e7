//! The cluster layer: membership, the placement of replicas and queues, and the controller. [`Cluster`] is one node's view of it.
//!
//! The types of the data path are re-exported from `leveret_replication`. Client sockets, sessions and AMQP are in the layers above.

mod run;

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
pub use run::backup::restore::{RestoreError, Restored, restore, restore_to_bucket, restore_with};
pub use run::backup::uploads::RestoreUploads;
pub use run::backup::{BACKUP_END, BackupWriter};
pub use run::control::status::{listed_queues_in, part_state_name, unescape_status_field};
pub use run::elections::format_sets;
pub use run::health::ClusterHealth;
pub use run::leading::{LeaderRounds, NextRound};
pub use run::level::{FeatureLevels, LevelError};
pub use run::load::LoadMonitor;
pub use run::membership::formation::{
    Candidate, FormationError, Membership, form_or_join, initial_formation, single_node_cluster,
};
pub use run::membership::lone::{ClusterSearch, find_member, was_unused};
pub use run::membership::noted_peers::{has_noted_peers, note_peers};
pub use run::membership::rejoin::{
    JoinRequest, MembershipError, fetch_formation, leave, request_join,
};
pub use run::membership::startup::{
    KnownToPeers, StartPlan, find_older_member, known_to_peers, mark_all_stale, prepare_start,
};
pub use run::membership::unannounced::{last_announced, note_unannounced};
pub use run::options::ClusterOptions;
pub use run::options::FailureTimeouts;
pub use run::options::TierOptions;
pub use run::options::UpgradeOptions;
pub use run::options::{BalanceMode, BalanceOptions};
pub use run::runners::RunnerAssignments;
pub use run::sets::conditions::{QueueScheduling, SetCondition, SetState};
pub use run::sets::health::ServiceProblem;
pub use run::sets::keys::DecryptedAccessKey;
pub use run::sets::lifecycle::{LeaveReason, Lifecycle};
pub use run::sets::pause::PauseError;
pub use run::sets::records::MembershipStatus;
pub use run::sets::report::{MemberProgress, ReplicaReport};
pub use run::sets::stats::{NodeResponse, StatsService};
pub use run::sets::tier::TierService;
pub use run::sets::topology_lease::{LeaseStatus, TopologyLease};
pub use run::sets::{Cluster, StartError};
pub use run::start::start;

/// A replica's Raft group and its metrics, re-exported for the layers that report them.
pub use leveret_raft::{Group, GroupMetrics, TransferProgress};
