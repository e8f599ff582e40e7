//! The control plane: cluster membership, replica placement, leadership and queue placement. The data path is in [`leveret_replication`].
//!
//! | Type | Job |
//! | --- | --- |
//! | [`sets::Cluster`] | A node's sets and its copy of the topology. Every other type uses it |
//! | [`load::LoadMonitor`] | Sends this node's load reports, and on the controller collects them |
//! | [`membership::MemberRegistry`] | Adds nodes, and changes their states |
//! | [`controller::Controller`] | Changes the records as the [`planner`] decides |
//! | [`reconcile::Reconciler`] | Makes this node's replicas match the records |
//! | [`balance::Balancer`] | Decides which queues move |
//! | [`moves::Mover`] | Moves them |
//! | [`level::FeatureLevels`] | Raises the feature level |
//! | [`set_recovery::SetRecovery`] | Recovers a set that has permanently lost its quorum |
//! | [`tier::TierService`] | Moves old messages to a bucket, and fetches them |
//! | [`backup::BackupWriter`] | Writes a backup |
//! | [`control::ControlPlane`] | Passes the requests of peers and operators to these |

pub(super) mod backup;
pub(super) mod balance;
pub(super) mod control;
pub(super) mod controller;
pub(super) mod deleted_queues;
pub(super) mod elections;
pub(super) mod expiry;
pub(super) mod level;
pub(super) mod load;
pub(super) mod membership;
pub(super) mod moves;
pub(super) mod neighbours;
pub(super) mod planner;
pub(super) mod queue_repair;
pub(super) mod reconcile;
#[cfg(test)]
mod recorded_test;
pub(super) mod runners;
pub(super) mod set_recovery;
pub(super) mod sets;
pub(super) mod start;
pub(super) mod tier;
pub(super) mod voter_changes;
