//! Settling received messages: deleting them, extending their leases, or returning them to the queue.
//!
//! | | Lease active | Lease expired, not received again | Received again | Message no longer exists |
//! | --- | --- | --- | --- | --- |
//! | Delete | Deleted | Deleted; FIFO: refused | Success with no effect; FIFO: refused | Success |
//! | Change visibility | Changed | Not in flight | Success with no effect; FIFO: refused | Refused |

use super::error::{self, SqsError};
use super::fields::Fields;
use super::settings::is_fifo;
use super::{ActionResult, BatchIds, ResponseWriter, SqsCall};
use leveret_base::{BrokerError, ErrorCode, Millis};
use leveret_core::ReceiptResult;
use leveret_queue::set::Outcome;
use leveret_topology::QueueRecord;

const ENTRIES_MAX: usize = 10;
const VISIBILITY_MAX_S: u64 = 43_200;

/// A receipt handle and the requested outcome, or the error from parsing them.
type SettleRequest<'a> = Result<(&'a str, Outcome), SqsError>;
type SettleResult = Result<(), SqsError>;

pub fn parse_delete(fields: Fields<'_>) -> SettleRequest<'_> {
    Ok((fields.require("ReceiptHandle")?, Outcome::Delete))
}

pub fn parse_visibility_change(fields: Fields<'_>) -> SettleRequest<'_> {
    let handle = fields.require("ReceiptHandle")?;
    let seconds = fields.number("VisibilityTimeout", 0..=VISIBILITY_MAX_S)?;
    let outcome = match seconds.ok_or_else(|| SqsError::missing("VisibilityTimeout"))? {
        0 => Outcome::Requeue { failed: false },
        seconds => Outcome::Extend {
            visibility: Millis(seconds * 1000),
        },
    };
    Ok((handle, outcome))
}

fn receipt_error(handle: &str, error: BrokerError) -> SqsError {
    match error.code {
        ErrorCode::PreconditionFailed => {
            let text = format!(
                "The input receipt handle \"{handle:.100}\" is not a valid receipt handle."
            );
            SqsError::new(error::RECEIPT, text)
        }
        _ => error.into(),
    }
}

fn to_sqs_result(
    fifo: bool,
    (handle, outcome): &(&str, Outcome),
    status: ReceiptResult,
) -> SettleResult {
    let invalid = |reason: &str| Err(SqsError::value(handle, "ReceiptHandle", reason));
    match (outcome, status) {
        (_, ReceiptResult::Done) => Ok(()),
        (Outcome::Delete, ReceiptResult::Expired | ReceiptResult::Redelivered) if fifo => {
            invalid("The receipt handle has expired.")
        }
        (Outcome::Delete, _) => Ok(()),
        (_, ReceiptResult::MessageGone) => {
            invalid("Message does not exist or is not available for visibility timeout change.")
        }
        (_, ReceiptResult::Redelivered) if fifo => invalid("The receipt handle has expired."),
        // Amazon reports success here. The lease belongs to another receiver and is not changed.
        (_, ReceiptResult::Redelivered) => Ok(()),
        (_, ReceiptResult::Expired) => Err(SqsError::new(
            error::NOT_IN_FLIGHT,
            "The specified message is not in flight.",
        )),
    }
}

impl SqsCall {
    /// Settles all requests in one batch, with results in the same order. The commands have been submitted when this returns.
    fn settle(
        &self,
        queue: &QueueRecord,
        requests: Vec<SettleRequest<'_>>,
    ) -> impl Future<Output = Vec<SettleResult>> + use<> {
        let fifo = is_fifo(queue);
        let adjust_for_fifo = |&(handle, outcome)| match outcome {
            // In a FIFO queue, a receiver cannot delete a message after its lease has expired.
            Outcome::Delete if fifo => (handle, Outcome::Ack),
            outcome => (handle, outcome),
        };
        let receipts: Vec<_> = requests.iter().flatten().map(adjust_for_fifo).collect();
        let direct = self.direct(&queue.vhost);
        let settlements = direct.settle_by_receipts(Some(&queue.name), &receipts);
        // Errors quote their handles, so copy all handles into one string.
        let mut handles =
            String::with_capacity(receipts.iter().map(|(handle, _)| handle.len()).sum());
        let mut keep = |(handle, outcome): (&str, Outcome)| {
            handles.push_str(handle);
            (handles.len() - handle.len()..handles.len(), outcome)
        };
        let requests: Vec<_> = requests
            .into_iter()
            .map(|request| request.map(&mut keep))
            .collect();
        async move {
            let mut settlements = settlements.await.into_iter();
            let results = requests.into_iter().map(|request| {
                let request = request.map(|(range, outcome)| (&handles[range], outcome))?;
                match settlements.next() {
                    Some(Ok(settlements)) => to_sqs_result(fifo, &request, settlements),
                    Some(Err(error)) => Err(receipt_error(request.0, error)),
                    None => Err(SqsError::new(
                        error::INTERNAL,
                        "The broker returned no result for this receipt handle.",
                    )),
                }
            });
            results.collect()
        }
    }

    pub async fn settle_one(
        &self,
        read: fn(Fields<'_>) -> SettleRequest<'_>,
    ) -> ActionResult<ResponseWriter> {
        let (queue, request) = (self.queue()?, read(self.fields())?);
        let settled = self.settle(&queue, vec![Ok(request)]).await;
        let settled = settled.into_iter().collect::<SettleResult>();
        // With a single handle, the error does not need to quote it.
        let without_handle = |error: SqsError| match error.kind {
            error::RECEIPT => SqsError::new(error::RECEIPT, "The input receipt handle is invalid."),
            _ => error,
        };
        settled.map(|()| None).map_err(without_handle)
    }

    pub async fn settle_batch(
        self,
        read: fn(Fields<'_>) -> SettleRequest<'_>,
    ) -> ActionResult<ResponseWriter> {
        let queue = self.queue()?;
        let entries = self.fields().entries(self.action, ENTRIES_MAX)?;
        let requests = entries.iter().map(|(_, fields)| read(*fields)).collect();
        let (ids, settled) = (
            BatchIds::from_entries(&self, &entries),
            self.settle(&queue, requests),
        );
        drop(entries);
        drop(self);
        Ok(Some(ids.write_results(&settled.await, |(), _| {})))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn late_settlement_result_depends_on_queue_type_and_lease_state() {
        let delete = ("h", Outcome::Delete);
        let extend = (
            "h",
            Outcome::Extend {
                visibility: Millis(1),
            },
        );
        let kind = |fifo, request, status| {
            to_sqs_result(fifo, request, status).map_err(|error| error.kind)
        };
        for status in [
            ReceiptResult::Done,
            ReceiptResult::Expired,
            ReceiptResult::Redelivered,
            ReceiptResult::MessageGone,
        ] {
            assert_eq!(kind(false, &delete, status), Ok(()));
        }
        assert_eq!(
            kind(true, &delete, ReceiptResult::Expired),
            Err(error::VALUE)
        );
        assert_eq!(kind(true, &delete, ReceiptResult::MessageGone), Ok(()));
        for (status, expected) in [
            (ReceiptResult::Done, Ok(())),
            (ReceiptResult::Expired, Err(error::NOT_IN_FLIGHT)),
            (ReceiptResult::Redelivered, Ok(())),
            (ReceiptResult::MessageGone, Err(error::VALUE)),
        ] {
            assert_eq!(kind(false, &extend, status), expected);
        }
        assert_eq!(
            kind(true, &extend, ReceiptResult::Redelivered),
            Err(error::VALUE)
        );
    }
}
