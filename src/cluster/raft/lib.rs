//! Consensus: one Raft group per broker set, on top of the set's log. No other layer uses openraft directly.
//!
//! Payloads proposed on the leader are applied to every replica's state machine exactly once, in the same order, and only after a quorum
//! has them on disk.
//!
//! [`Group`] is a replica, [`Machine`] is the state machine that it replicates, and [`Transport`] connects the members. Internally, `store`
//! implements openraft's log over [`leveret_log`], `applier` feeds the state machine, `network` turns openraft's RPCs into frames,
//! `maintenance` takes snapshots and purges, and `cleaner` frees the space of old entries. An idle set goes `quiet`, and [`NodeHeartbeats`]
//! replace its Raft heartbeats.
//!
//! A proposal is encoded once and never copied here. A failed write stops the replica permanently. Higher layers interpret payloads, own
//! the sockets and choose the members.

mod applier;
mod backup;
mod block_job;
mod checksums;
mod cleaner;
mod codec;
mod direct_write;
mod divergence;
mod error;
mod gate;
mod group;
mod holdings;
mod lag;
mod leadership_monitor;
mod liveness;
mod machine;
mod maintenance;
mod members;
mod network;
mod node_heartbeats;
mod options;
mod peer_records;
mod proposal;
mod quiet;
mod rebuild;
mod receiving;
mod repair;
mod request_handler;
mod rescue;
mod restore;
mod room;
mod runtime;
mod shared;
mod shipping;
mod snapshot;
mod spill;
mod start;
mod store;
#[cfg(test)]
mod test;
#[cfg(feature = "testing")]
pub mod testing;
mod transfer;
mod transit;
mod transport;
mod types;
mod watch;
mod wire;

pub use backup::{BackupFrames, SetBackup, SetBackupError};
pub use checksums::StateChecksum;
pub use cleaner::{CleanerTurns, MeasuredFiles};
pub use direct_write::record_activity;
pub use error::{ProposeError, RaftError};
pub use group::{Group, GroupMetrics, Leadership, Tenure};
pub use liveness::{ExtractSlots, Liveness, SnapshotReader};
pub use machine::{BackupAppendix, Machine, MachineError, PageStore, SnapshotPages};
pub use members::{LastContact, Members};
pub use node_heartbeats::NodeHeartbeats;
pub use options::{GroupOptions, OnFatal};
pub use proposal::{Committed, ProposalReceipt};
pub use rebuild::mark_for_rebuild;
pub use rescue::{
    accept_damage, epoch_of, recorded_members, request_rescue, rescue, rewrite_snapshot,
};
pub use restore::{RestoredMessages, RestoredState, restore};
pub use room::accept_deleted_messages;
pub use shipping::TransferProgress;
pub use spill::{Spill, SpillSnapshot, SpillTurn};
pub use transit::TransitProgress;
pub use transport::{
    BoxFuture, BoxStream, Lane, NoPeersTransport, Peer, PeerFrame, Transport, TransportCause,
    TransportError,
};
