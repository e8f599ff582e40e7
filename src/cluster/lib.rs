//! F6, which set, which node, who leads: the pipes from this node's access layer to the sets, and the glue that turns
//! what a replica applied into confirms, deliveries and answers.
//!
//! - [`Mailbox`]: what reaches one connection from every set it uses.
//! - [`Outbox`]: the node's pipe to one set, commands waiting and in flight.
//! - [`SetReplica`]: a set's machine behind the raft floor.
//! - `proposer`: seals what waits into entries.
//! - [`LocalSet`]: the node's own set for exclusive and transient queues.
//!
//! Not here: sockets, sessions, AMQP.

mod flow;
mod run;

pub use flow::clock::LeaderClock;
pub use flow::latency::Latency;
pub use flow::local_set::LocalSet;
pub use flow::mailbox::{Event, Mailbox, Skipped};
pub use flow::outbox::{Outbox, Pushed, Refusal};
pub use flow::peer;
pub use flow::registry::Registry;
pub use flow::replica::{SetEffect, SetEffects, SetReplica};
pub use flow::set_handle::{PendingReply, ReadError, SetHandle};
pub use flow::topology_replica::SharedTopology;
pub use run::backup::BACKUP_END;
pub use run::controller::Patience;
pub use run::copies::{KnownToPeers, seen};
pub use run::figures::{FiguresDesk, NodeAnswer};
pub use run::formation::{Candidate, FormationError, Membership, alone, find, first};
pub use run::keys::OpenKey;
pub use run::level::Upgrades;
pub use run::planner::voters_needed;
pub use run::rejoin::{Leaving, Rejoin, Standing, leave, wish};
pub use run::report::{Progress, ReplicaReport};
pub use run::restore::{Restored, restore, restore_with};
pub use run::start::{Cluster, ClusterOptions, StartError};

/// A replica's group, as whoever shows its figures has it.
pub use leveret_raft::{Group, GroupMetrics};

impl From<Refusal> for leveret_amqp::ProtocolError {
    fn from(_: Refusal) -> Self {
        let text = "broker forced connection closure with reason 'shutdown'";
        Self::new(leveret_amqp::ReplyCode::ConnectionForced, text)
    }
}
