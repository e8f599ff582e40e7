//! The running of the cluster: which nodes there are, which sets each has a replica of, who leads, and where queues live.
//!
//! The `controller` changes the records as the `planner` decides, and `reconcile` makes this node match them. `formation`, `rejoin` and
//! `departed` add and remove nodes. `presence` limits how long a silent node trusts its leases.
//! Not here: the path of a message ([`super::flow`]).

pub(super) mod addresses;
pub(super) mod backup;
pub(super) mod control;
pub(super) mod controller;
pub(super) mod copies;
pub(super) mod departed;
pub(super) mod elections;
pub(super) mod figures;
pub(super) mod formation;
pub(super) mod keys;
pub(super) mod leftovers;
pub(super) mod level;
pub(super) mod moves;
pub(super) mod neighbours;
pub(super) mod placement;
pub(super) mod planner;
pub(super) mod policies;
pub(super) mod presence;
pub(super) mod queue_repair;
pub(super) mod reconcile;
#[cfg(test)]
mod recorded_test;
pub(super) mod recovery;
pub(super) mod rejoin;
pub(super) mod replicas;
pub(super) mod report;
pub(super) mod restore;
pub(super) mod start;
pub(super) mod stop;
