//! The requests by which an operator recovers a set that has permanently lost its quorum (from feature level 7 on).

use bytes::BufMut;

use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{NodeId, SetId};

/// A step of the recovery of a broker set, or of the topology.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryRequest {
    /// The set.
    pub set: SetId,
    /// The step.
    pub step: RecoveryStep,
}

/// The task of the recipient of a [`RecoveryRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryStep {
    /// From an operator: describe the recovery, and change nothing.
    Describe,
    /// From an operator: carry it out.
    Confirm {
        /// The nodes that the operator knows to be lost.
        lost: Vec<NodeId>,
        /// Whether the set may be given up if no replica is left.
        may_give_up: bool,
    },
    /// Exclude these nodes for ever, and then respond with a [`ReplicaSurvey`].
    Survey(Vec<NodeId>),
    /// Continue as the set's only member.
    Continue,
}

/// One node's report on its replica of a set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaSurvey {
    /// The node that responds. A new node may have taken the address of a lost one.
    pub node: NodeId,
    /// Whether it leads the set.
    pub is_leader: bool,
    /// Whether it has the files of a replica that does not run.
    pub is_stopped: bool,
    /// The term and the index of its last entry, if it has a replica that is not empty.
    pub last_entry: Option<(u64, u64)>,
    /// The voters that the replica knows.
    pub voters: Vec<NodeId>,
}

pub(super) fn put_nodes(out: &mut Vec<u8>, nodes: &[NodeId]) {
    out.put_varint(nodes.len() as u64);
    nodes.iter().for_each(|node| out.put_varint(node.0));
}

pub(super) fn get_nodes(reader: &mut Reader<'_>) -> Result<Vec<NodeId>, Truncated> {
    (0..reader.varint()?)
        .map(|_| reader.varint().map(NodeId))
        .collect()
}

impl RecoveryRequest {
    pub(super) const TAG: u8 = 43;

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32_le(self.set.0);
        match &self.step {
            RecoveryStep::Describe => out.put_u8(1),
            RecoveryStep::Confirm { lost, may_give_up } => {
                out.put_u8(2);
                put_nodes(out, lost);
                out.put_flag(*may_give_up);
            }
            RecoveryStep::Survey(excluded) => {
                out.put_u8(3);
                put_nodes(out, excluded);
            }
            RecoveryStep::Continue => out.put_u8(4),
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        let set = SetId(reader.u32()?);
        let step = match reader.u8()? {
            1 => RecoveryStep::Describe,
            2 => RecoveryStep::Confirm {
                lost: get_nodes(reader)?,
                may_give_up: reader.flag()?,
            },
            3 => RecoveryStep::Survey(get_nodes(reader)?),
            4 => RecoveryStep::Continue,
            _ => return Err(Truncated),
        };
        Ok(Self { set, step })
    }
}

impl ReplicaSurvey {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.node.0);
        out.put_flag(self.is_leader);
        out.put_flag(self.is_stopped);
        out.put_flag(self.last_entry.is_some());
        if let Some((term, index)) = self.last_entry {
            out.put_varint(term);
            out.put_varint(index);
        }
        put_nodes(out, &self.voters);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        Ok(Self {
            node: NodeId(reader.varint()?),
            is_leader: reader.flag()?,
            is_stopped: reader.flag()?,
            last_entry: if reader.flag()? {
                Some((reader.varint()?, reader.varint()?))
            } else {
                None
            },
            voters: get_nodes(reader)?,
        })
    }
}
