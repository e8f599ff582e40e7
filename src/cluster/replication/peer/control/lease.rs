//! The messages of topology leases. All indexes are those of the topology's log.

use std::time::Duration;

use leveret_base::{NodeId, PipeId};
use leveret_base::{fields, variants};

/// A request about a topology lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseRequest {
    /// Asks the leader for a [`LeaseGrant`].
    Renew {
        /// The sender.
        node: NodeId,
        /// The last entry that it has applied.
        applied: u64,
        /// The leader delays its response briefly, until this entry is visible on all nodes.
        awaited: u64,
        /// The nodes that a recovery has declared lost, as far as the sender knows.
        excluded: Vec<NodeId>,
    },
    /// Tells the leader that this incarnation of a node has stopped serving clients.
    Return(PipeId),
    /// Asks whether the recipient holds a lease, or has an answered change that the sender lacks. If so, the response is `Acknowledged`.
    Poll {
        /// The last entry that the sender has applied.
        applied: u64,
    },
    /// Asks whether the recipient serves its clients. It responds `Acknowledged` once their present requests have been applied, if it
    /// holds a lease.
    ConfirmService,
}

/// A lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseGrant {
    /// The holder must apply this entry before it uses the lease.
    pub required: u64,
    /// Counts from the time at which the holder sent its request.
    pub validity: Duration,
    /// No node can use a lease without having applied this entry.
    pub visible: u64,
    /// The nodes that a recovery has declared lost.
    pub excluded: Vec<NodeId>,
}

variants!(LeaseRequest {
    1 => Renew { node, applied, awaited, excluded },
    2 => Return(pipe),
    3 => Poll { applied },
    4 => ConfirmService,
});
fields!(LeaseGrant {
    required,
    validity,
    visible,
    excluded
});
