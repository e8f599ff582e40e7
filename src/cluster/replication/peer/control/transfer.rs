//! The requests of a queue's transfer (feature level 7). See `run::moves::transfer`.

use bytes::{BufMut, Bytes};

use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{QueueId, SetId};
use leveret_queue::set::CopyProgress;

/// A request about a queue that leaves `set`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferRequest {
    /// The queue.
    pub queue: QueueId,
    /// The source.
    pub set: SetId,
    /// The subject of the request.
    pub call: TransferCall,
}

/// The kinds of [`TransferRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferCall {
    /// Asks a member of the source for a [`SourceReport`] without an entry.
    Measure,
    /// Asks a member of the source for the step that follows this progress.
    Read(CopyProgress),
    /// Asks any node to stop using the queue for this handover. It acknowledges when the source has applied its last command.
    Suspend(u64),
}

/// The response of a member of the source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceReport {
    /// The number of the source's recoveries.
    pub epoch: u64,
    /// The last entry that this member has applied.
    pub applied: u64,
    /// The estimated size of the queue's messages.
    pub queue_bytes: u64,
    /// Whether this member has nothing more to copy after `entry`.
    pub is_last: bool,
    /// An entry for the target's log.
    pub entry: Bytes,
}

impl TransferRequest {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.queue.0);
        out.put_u32_le(self.set.0);
        let numbers: &[u64] = match self.call {
            TransferCall::Measure => &[1],
            TransferCall::Read(after) => &[
                2,
                after.transfer,
                after.source_epoch,
                after.next_index,
                after.next_page,
            ],
            TransferCall::Suspend(handover) => &[3, handover],
        };
        numbers.iter().for_each(|number| out.put_varint(*number));
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        Ok(Self {
            queue: QueueId(reader.varint()?),
            set: SetId(reader.u32()?),
            call: match reader.varint()? {
                1 => TransferCall::Measure,
                2 => TransferCall::Read(CopyProgress {
                    transfer: reader.varint()?,
                    source_epoch: reader.varint()?,
                    next_index: reader.varint()?,
                    next_page: reader.varint()?,
                }),
                3 => TransferCall::Suspend(reader.varint()?),
                _ => return Err(Truncated),
            },
        })
    }
}

impl SourceReport {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.epoch);
        out.put_varint(self.applied);
        out.put_varint(self.queue_bytes);
        out.put_flag(self.is_last);
        out.put_blob(&self.entry);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        Ok(Self {
            epoch: reader.varint()?,
            applied: reader.varint()?,
            queue_bytes: reader.varint()?,
            is_last: reader.flag()?,
            entry: Bytes::copy_from_slice(reader.blob()?),
        })
    }
}
