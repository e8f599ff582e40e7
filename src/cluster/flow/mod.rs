//! The path of data: what connections send to a set, and what comes back.
//!
//! A connection appends to an `outbox`, the `proposer` takes that to the set's leader, a `replica` applies it, and the `mailbox` of
//! each connection hears what it did. `remote` and `ring` are the two ends of that where this node has no replica; `peer` is the talk
//! between nodes. Not here: which node has what ([`super::run`]).

pub(super) mod clock;
#[cfg(test)]
mod gap_test;
pub(super) mod latency;
pub(super) mod local_set;
pub(super) mod mailbox;
pub(super) mod others;
pub(super) mod outbox;
pub(super) mod pages;
pub mod peer;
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
