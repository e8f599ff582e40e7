//! The requests of a queue's transfer (feature level 7). See `run::moves::transfer`.

use bytes::{BufMut, Bytes};

use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{Millis, QueueId, SetId};
use leveret_queue::set::{ClockShift, CopyProgress};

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
    /// The time in the source, if this member leads it.
    pub clock: Option<Millis>,
    /// The estimated size of the queue's messages.
    pub queue_bytes: u64,
    /// The number of its ready messages.
    pub ready: u64,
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
                after.clock_shift.0.cast_unsigned(),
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
                    clock_shift: ClockShift(reader.varint()?.cast_signed()),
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
        out.put_varint(self.clock.map_or(0, |now| now.0.saturating_add(1)));
        out.put_varint(self.queue_bytes);
        out.put_varint(self.ready);
        out.put_flag(self.is_last);
        out.put_blob(&self.entry);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        Ok(Self {
            epoch: reader.varint()?,
            applied: reader.varint()?,
            clock: reader.varint()?.checked_sub(1).map(Millis),
            queue_bytes: reader.varint()?,
            ready: reader.varint()?,
            is_last: reader.flag()?,
            entry: Bytes::copy_from_slice(reader.blob()?),
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn requests_and_reports_are_decoded_as_they_were_encoded() {
        let progress = CopyProgress {
            transfer: 1,
            source_epoch: 2,
            next_index: 3,
            next_page: 4,
            clock_shift: ClockShift(-5),
        };
        let report = SourceReport {
            epoch: 1,
            applied: 2,
            clock: Some(Millis(3)),
            queue_bytes: 4,
            ready: 9,
            is_last: true,
            entry: Bytes::from_static(b"5"),
        };
        for call in [
            TransferCall::Measure,
            TransferCall::Read(progress),
            TransferCall::Suspend(6),
        ] {
            let (request, mut out) = (
                TransferRequest {
                    queue: QueueId(7),
                    set: SetId(8),
                    call,
                },
                Vec::new(),
            );
            request.encode(&mut out);
            report.encode(&mut out);
            let reader = &mut Reader::new(&out);
            assert_eq!(TransferRequest::decode(reader), Ok(request));
            assert_eq!(SourceReport::decode(reader).as_ref(), Ok(&report));
        }
    }
}
