//! The control plane: cluster membership, replica placement, leadership and queue placement. The data path is in [`leveret_replication`].
//!
//! Its modules are layers. Each may use only those above it in this table, and `tidy.rs` checks that.
//!
//! | Layer | Job |
//! | --- | --- |
//! | [`options`], [`rules`] | Settings, thresholds and pure rules |
//! | [`health`] | The pure view of who is gone or sick |
//! | [`neighbours`], [`load`] | What a node observes: who is reachable, and how busy |
//! | [`planner`] | Computes where replicas and leaders belong |
//! | [`sets`] | [`sets::Cluster`]: a node's sets with their tiered storage, and its copy of the topology |
//! | [`leading`] | Paces the tasks of the topology's leader |
//! | [`voter_changes`], [`deleted_queues`], [`elections`], [`expiry`], [`load_reports`], [`runners`] | Small tasks of every node |
//! | [`membership`] | Adds nodes, and changes their states |
//! | [`reconcile`] | Makes this node's replicas match the records |
//! | [`moves`] | Moves queues |
//! | [`level`] | Raises the feature level |
//! | [`controller`] | Changes the records as the planner decides |
//! | [`balance`] | Decides which queues move |
//! | [`queue_repair`] | Makes the sets' queues match the topology |
//! | [`set_recovery`] | Recovers a set that has permanently lost its quorum |
//! | [`backup`] | Writes and restores backups |
//! | [`control`] | Passes the requests of peers and operators to these |
//! | [`start`] | Starts them all |

pub(super) mod backup;
pub(super) mod balance;
pub(super) mod control;
pub(super) mod controller;
pub(super) mod deleted_queues;
pub(super) mod elections;
pub(super) mod expiry;
pub(super) mod health;
pub(super) mod leading;
pub(super) mod level;
pub(super) mod load;
pub(super) mod load_reports;
pub(super) mod membership;
pub(super) mod moves;
pub(super) mod neighbours;
pub(super) mod options;
pub(super) mod planner;
pub(super) mod queue_repair;
pub(super) mod reconcile;
#[cfg(test)]
mod recorded_test;
pub(super) mod rules;
pub(super) mod runners;
pub(super) mod set_recovery;
pub(super) mod sets;
pub(super) mod start;

pub(super) mod voter_changes;
