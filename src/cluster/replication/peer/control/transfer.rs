//! The requests of a queue's transfer. See `leveret_control::moves::transfer`.

use bytes::Bytes;

use leveret_base::coding::{Fixed, PlusOne};
use leveret_base::{QueueId, SetId, Timestamp};
use leveret_base::{fields, variants};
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
    /// The time in the source, if this member leads it.
    pub clock: Option<Timestamp>,
    /// The estimated size of the queue's messages.
    pub queue_bytes: u64,
    /// The number of its ready messages.
    pub ready: u64,
    /// Whether this member has nothing more to copy after `entry`.
    pub is_last: bool,
    /// An entry for the target's log.
    pub entry: Bytes,
}

fields!(TransferRequest { queue, set as Fixed, call });
variants!(TransferCall { 1 => Measure, 2 => Read(after), 3 => Suspend(handover) });
fields!(SourceReport { epoch, applied, clock as PlusOne, queue_bytes, ready, is_last, entry });

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::coding::{Reader, Stored};
    use leveret_queue::set::ClockShift;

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
            clock: Some(Timestamp(3)),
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
            request.put(&mut out);
            report.put(&mut out);
            let reader = &mut Reader::new(&out);
            assert_eq!(TransferRequest::get(reader), Ok(request));
            assert_eq!(SourceReport::get(reader).as_ref(), Ok(&report));
        }
    }
}
