//! The messages of topology leases (from feature level 7 on). All indexes are those of the topology's log.

use std::time::Duration;

use bytes::BufMut;

use super::recovery::{get_nodes, put_nodes};
use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{NodeId, PipeId};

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

impl LeaseRequest {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let (tag, numbers): (u8, &[u64]) = match *self {
            Self::Renew {
                node,
                applied,
                awaited,
                ..
            } => (1, &[node.0, applied, awaited]),
            Self::Return(pipe) => (2, &[pipe.node.0, pipe.incarnation]),
            Self::Poll { applied } => (3, &[applied]),
            Self::ConfirmService => (4, &[]),
        };
        out.put_u8(tag);
        numbers.iter().for_each(|number| out.put_varint(*number));
        if let Self::Renew { excluded, .. } = self {
            put_nodes(out, excluded);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        Ok(match reader.u8()? {
            1 => Self::Renew {
                node: NodeId(reader.varint()?),
                applied: reader.varint()?,
                awaited: reader.varint()?,
                excluded: get_nodes(reader)?,
            },
            2 => Self::Return(PipeId {
                node: NodeId(reader.varint()?),
                incarnation: reader.varint()?,
            }),
            4 => Self::ConfirmService,
            3 => Self::Poll {
                applied: reader.varint()?,
            },
            _ => return Err(Truncated),
        })
    }
}

impl LeaseGrant {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        for number in [
            self.required,
            self.validity.as_millis() as u64,
            self.visible,
        ] {
            out.put_varint(number);
        }
        put_nodes(out, &self.excluded);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        Ok(Self {
            required: reader.varint()?,
            validity: Duration::from_millis(reader.varint()?),
            visible: reader.varint()?,
            excluded: get_nodes(reader)?,
        })
    }
}
