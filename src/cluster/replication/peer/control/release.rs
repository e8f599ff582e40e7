//! The request to release a replica that was reassigned.

use bytes::BufMut;

use leveret_base::coding::{Reader, Truncated, Writer};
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

impl ReleaseRequest {
    pub(super) fn encode(&self, out: &mut impl BufMut) {
        out.put_u32_le(self.set.0);
        for number in [self.node.0, self.generation, self.applied] {
            out.put_varint(number);
        }
        out.put_flag(self.needs_results);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        Ok(Self {
            set: SetId(reader.u32()?),
            node: NodeId(reader.varint()?),
            generation: reader.varint()?,
            applied: reader.varint()?,
            needs_results: reader.flag()?,
        })
    }
}
