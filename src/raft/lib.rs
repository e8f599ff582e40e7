//! F5, consensus: one Raft group per set, over the set's log. The only floor that names openraft.
//!
//! Need: payload bytes proposed on the leader reach the machine of every replica, in one order, once, and only after
//! a majority has them on disk.
//! Shape: [`Group`] is a replica; [`Machine`] is what it replicates; [`Transport`] is how members reach each other.
//! Inside: `store` is openraft's log over [`leveret_log`], `applier` feeds the machine, `network` turns openraft's
//! calls into frames, `upkeep` takes snapshots, purges and compacts.
//! Invariants: what is proposed is encoded once and never copied here; a write that failed stops the replica for good.
//! Not here: what payloads mean, sockets, who is a member of what.

mod applier;
mod backup;
mod codec;
mod error;
mod group;
mod leadership_monitor;
mod machine;
mod maintenance;
mod members;
mod network;
mod options;
mod proposal;
mod rebuild;
mod receiving;
mod repair;
mod request_handler;
mod rescue;
mod shared;
mod shipping;
mod snapshot;
mod start;
mod store;
#[cfg(test)]
mod test;
#[cfg(feature = "testing")]
pub mod testing;
mod transfer;
mod transport;
mod types;
mod wire;

pub use backup::{BackupFrames, SetBackup, SetBackupError, restore};
pub use error::{ProposeError, RaftError};
pub use group::{Group, GroupMetrics, Leadership, Tenure};
pub use machine::{CompactPayload, LiveEntry, Machine, MachineError, PageStore, SnapshotPages};
pub use members::{LastContact, Members};
pub use options::{ACKNOWLEDGED_UNKNOWN, GroupOptions, OnFatal};
pub use proposal::{Committed, ProposalReceipt};
pub use rebuild::mark_for_rebuild;
pub use rescue::{accept_damage, rescue};
pub use transport::{
    BoxFuture, BoxStream, Lane, NoPeersTransport, Peer, PeerFrame, Transport, TransportError,
};
