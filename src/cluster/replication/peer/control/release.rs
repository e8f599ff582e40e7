//! The request to release a replica that was reassigned.

use leveret_base::coding::Fixed;
use leveret_base::fields;
use leveret_base::{NodeId, SetId};

/// Asks a set's leader to remove the sender's replica from the Raft group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReleaseRequest {
    /// The set.
    pub set: SetId,
    /// The sender.
    pub node: NodeId,
    /// The generation of the set's record in which the sender is no longer a member.
    pub generation: u64,
    /// The last entry whose results the replica has reported to the sender's clients.
    pub applied: u64,
    /// Whether the leader must have buffered the sender's results after that entry.
    pub needs_results: bool,
}

fields!(ReleaseRequest { set as Fixed, node, generation, applied, needs_results });
