//! The cluster layer: replica placement, leadership, the pipes from this node's connections to the sets, and the conversion of applied
//! entries into confirms, deliveries and replies.
//!
//! - [`Mailbox`]: the events for one connection from all sets that it uses.
//! - [`Outbox`]: the node's pipe to one set, with its pending and in-flight commands.
//! - [`SetReplica`]: a set's state machine on top of Raft.
//! - `proposer`: turns pending commands into entries.
//! - [`LocalSet`]: the node's local set for exclusive and transient queues.
//!
//! Client sockets, sessions and AMQP are in the layers above.

mod flow;
mod run;

pub use flow::clock::LeaderClock;
pub use flow::latency::Latency;
pub use flow::local_set::LocalSet;
pub use flow::mailbox::{Event, Mailbox, SkippedEntries};
pub use flow::outbox::{Outbox, Pushed, ReroutedPublish, SetUnavailable};
pub use flow::peer;
pub use flow::registry::Registry;
pub use flow::replica::{SetEffect, SetEffects, SetReplica};
pub use flow::set_handle::{PendingReply, ReadError, SetHandle};
pub use flow::topology_replica::SharedTopology;
pub use run::backup::BACKUP_END;
pub use run::balance::{BalanceMode, BalanceOptions};
pub use run::conditions::{QueueScheduling, SetCondition, SetState};
pub use run::control::status::{part_state_name, unescape_status_field};
pub use run::controller::FailureTimeouts;
pub use run::formation::{
    Candidate, FormationError, Membership, form_or_join, initial_formation, single_node_cluster,
};
pub use run::keys::DecryptedAccessKey;
pub use run::level::{LevelError, UpgradeOptions};
pub use run::load::report::{ClusterLoad, Decision, NodeResources, SetLoad};
pub use run::other_clusters::find_member;
pub use run::pause::PauseError;
pub use run::rejoin::{
    JoinRequest, LeaveReason, MembershipError, MembershipStatus, leave, request_join,
};
pub use run::report::{MemberProgress, ReplicaReport};
pub use run::restore::{RestoreError, Restored, restore, restore_with};
pub use run::runners::RunnerAssignments;
pub use run::stale_data::{KnownToPeers, known_to_peers};
pub use run::start::{Cluster, ClusterOptions, StartError};
pub use run::stats::{NodeResponse, StatsService};

/// A replica's Raft group and its metrics, re-exported for the layers that report them.
pub use leveret_raft::{Group, GroupMetrics};
