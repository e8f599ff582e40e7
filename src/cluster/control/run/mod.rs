//! The control plane: cluster membership, replica placement, leadership and queue placement.
//!
//! The `controller` changes the records as the `planner` decides, and `reconcile` makes this node match them. `formation`, `rejoin` and
//! `departed` add and remove nodes. `presence` limits how long an unreachable node trusts its leases. The data path is in
//! [`leveret_replication`].

pub(super) mod addresses;
pub(super) mod backup;
pub(super) mod balance;
pub(super) mod conditions;
pub(super) mod control;
pub(super) mod controller;
pub(super) mod deleted_queues;
pub(super) mod departed;
pub(super) mod elections;
pub(super) mod formation;
pub(super) mod handles;
pub(super) mod keys;
pub(super) mod leftovers;
pub(super) mod level;
pub(super) mod load;
pub(super) mod moves;
pub(super) mod neighbours;
pub(super) mod other_clusters;
pub(super) mod pause;
pub(super) mod placement;
pub(super) mod planner;
pub(super) mod policies;
pub(super) mod presence;
pub(super) mod profile;
pub(super) mod queue_repair;
pub(super) mod reconcile;
#[cfg(test)]
mod recorded_test;
pub(super) mod recovery;
pub(super) mod rejoin;
pub(super) mod release;
pub(super) mod replicas;
pub(super) mod report;
pub(super) mod restore;
pub(super) mod runners;
pub(super) mod stale_data;
pub(super) mod start;
pub(super) mod stats;
pub(super) mod stop;
pub(super) mod surplus_sets;
