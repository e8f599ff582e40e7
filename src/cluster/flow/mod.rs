//! The data path: commands from connections to a broker set, and their results.
//!
//! A connection appends commands to an `outbox`, and the `proposer` sends them to the broker set's leader. A `replica` applies them and
//! posts the results to each connection's `mailbox`. If this node has no replica, `remote` reads the results from another node's `ring`.
//! `peer` is the inter-node RPC. Replica placement is in [`super::run`].

pub(super) mod clock;
#[cfg(test)]
mod gap_test;
pub(super) mod latency;
pub(super) mod local_set;
pub(super) mod mailbox;
pub(super) mod outbox;
pub(super) mod pages;
pub mod peer;
pub(super) mod peer_replicas;
pub(super) mod proposer;
pub(super) mod registry;
pub(super) mod remote;
pub(super) mod replica;
pub(super) mod ring;
pub(super) mod set_handle;
pub(super) mod table;
pub(super) mod topology_replica;
pub(super) mod vault;
pub(super) mod waits;
#[cfg(test)]
mod withdraw_test;
