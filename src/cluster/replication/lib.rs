//! The data path: commands from connections to a broker set, and their results.
//!
//! A connection appends commands to an [`outbox`], and the [`proposer`] sends them to the broker set's leader. A [`replica`] applies them
//! and posts the results to each connection's [`mailbox`]. If this node has no replica, [`remote`] reads the results from another node's
//! [`ring`]. [`peer`] is the inter-node RPC. `leveret_control` decides where the replicas are.

pub mod clock;
#[cfg(test)]
mod gap_test;
pub mod latency;
pub mod load_report;
pub mod local_set;
pub mod mailbox;
pub mod message_reader;
mod outage;
pub mod outbox;
pub mod pages;
pub mod peer;
pub mod peer_replicas;
pub mod proposer;
pub mod queue_uses;
#[cfg(test)]
mod recorded_test;
pub mod registry;
pub mod remote;
pub mod replica;
pub mod rescue;
pub mod ring;
pub mod set_handle;
pub mod table;
pub mod tier;
pub mod topology_replica;
pub mod vault;
pub mod waits;
#[cfg(test)]
mod withdraw_test;
