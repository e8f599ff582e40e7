//! Recognises the positions that a queue's messages had before a transfer. HTTP clients hold them in their receipts.

use crate::set::consumers::{queue_of, receiver_of};
use crate::set::machine::parts::{Deliveries, QueueView};
use crate::set::machine::work_queue_mut;
use crate::set::model::ReceiptClaim;
use crate::set::queue::EarlierReceipt;
use leveret_base::{ConsumerId, Position, QueueId, SetId};

impl Deliveries<'_> {
    pub(super) fn remember_receipts(&mut self, id: QueueId) {
        let Some((queue, receiver)) =
            work_queue_mut(self.queues, id).zip(self.context.consumers.get(&receiver_of(id)))
        else {
            return;
        };
        let earlier = std::mem::take(&mut queue.header_mut().transfer_history_mut().receipts);
        let leased = receiver.leases.all().flat_map(|(no, lease)| {
            (0..lease.piece.run.count)
                .map(move |slot| (no + u64::from(slot), lease.piece.run.first.plus(slot)))
        });
        let returned = queue
            .tracked()
            .receipts()
            .iter()
            .map(|(position, receipt)| (receipt.no, *position));
        let valid = leased
            .chain(returned)
            .filter(|(no, _)| *no > 0)
            .map(|(no, current)| {
                (
                    no,
                    earlier.get(&no).copied().unwrap_or(EarlierReceipt {
                        set: None,
                        named: current.0,
                        current,
                    }),
                )
            });
        queue.header_mut().transfer_history_mut().receipts = valid.collect();
    }
}

impl<'a> QueueView<'a> {
    fn earlier_receipt(
        self,
        queue: QueueId,
        no: u64,
        claim: ReceiptClaim,
    ) -> Option<&'a EarlierReceipt> {
        let receipt = self
            .queues
            .get(&queue)?
            .header()
            .transfer_history()?
            .receipts
            .get(&no)?;
        (receipt.named == claim.position.0).then_some(receipt)
    }

    /// Returns a claim of this set with its message's present position. That differs if the queue has left the set and returned.
    pub(crate) fn current_claim(
        self,
        holder: ConsumerId,
        no: u64,
        claim: ReceiptClaim,
    ) -> ReceiptClaim {
        let earlier = queue_of(holder).and_then(|queue| self.earlier_receipt(queue, no, claim));
        earlier.map_or(claim, |earlier| ReceiptClaim {
            position: earlier.current,
            ..claim
        })
    }

    /// Like [`Self::current_claim`], for a claim of another set. An unknown one gets a position at which no message is.
    pub(super) fn claim_from(
        self,
        set: SetId,
        queue: QueueId,
        no: u64,
        claim: ReceiptClaim,
    ) -> ReceiptClaim {
        let earlier = self
            .earlier_receipt(queue, no, claim)
            .filter(|earlier| earlier.set == Some(set));
        ReceiptClaim {
            position: earlier.map_or(Position(0), |earlier| earlier.current),
            ..claim
        }
    }
}
