//! Settlement methods: basic.ack, nack, reject and recover.

use super::channel::{Channel, Mode};
use super::core::{Core, error};
use super::tx::Transaction;
use super::unacked::TakenDelivery;
use super::{SettleOutcome, Settlement};
use leveret_amqp::{ProtocolError, ReplyCode};
use leveret_base::ChannelId;

fn unknown_tag_error(tag: u64) -> ProtocolError {
    error(
        ReplyCode::PreconditionFailed,
        format!("unknown delivery tag {tag}"),
    )
}

/// Settles a delivery immediately, or adds the settlement to the transaction.
fn settle(
    id: ChannelId,
    core: &mut Core,
    transaction: Option<&mut Transaction>,
    taken: TakenDelivery,
    outcome: SettleOutcome,
) {
    match transaction {
        Some(transaction) => transaction.settle(taken, outcome),
        None => core.settle(
            id,
            Settlement {
                consumer: taken.lease.consumer,
                first: taken.lease.no,
                last: taken.lease.no,
                outcome,
            },
        ),
    }
}

impl Channel {
    pub(super) fn ack(
        &mut self,
        core: &mut Core,
        tag: u64,
        multiple: bool,
    ) -> Result<(), ProtocolError> {
        self.settle(core, tag, multiple, SettleOutcome::Ack)
    }

    pub(super) fn nack(
        &mut self,
        core: &mut Core,
        tag: u64,
        multiple: bool,
        requeue: bool,
    ) -> Result<(), ProtocolError> {
        let outcome = if requeue {
            SettleOutcome::Requeue
        } else {
            SettleOutcome::Reject
        };
        self.settle(core, tag, multiple, outcome)
    }

    pub(super) fn reject(
        &mut self,
        core: &mut Core,
        tag: u64,
        requeue: bool,
    ) -> Result<(), ProtocolError> {
        let outcome = if requeue {
            SettleOutcome::RequeueFailed
        } else {
            SettleOutcome::Reject
        };
        self.settle(core, tag, false, outcome)
    }

    fn settle(
        &mut self,
        core: &mut Core,
        tag: u64,
        multiple: bool,
        outcome: SettleOutcome,
    ) -> Result<(), ProtocolError> {
        let id = self.id;
        let mut transaction = match &mut self.mode {
            Mode::Tx(transaction) => Some(transaction),
            _ => None,
        };
        let mut each = |taken| settle(id, core, transaction.as_deref_mut(), taken, outcome);
        match (tag, multiple) {
            (0, true) => self.unacked.take_all(each),
            (_, true) => {
                if !self.unacked.take_through(tag, each) {
                    return Err(unknown_tag_error(tag));
                }
            }
            (_, false) => each(
                self.unacked
                    .take(tag)
                    .ok_or_else(|| unknown_tag_error(tag))?,
            ),
        }
        Ok(())
    }

    /// Requeues all unacknowledged deliveries. This is not transactional.
    pub(super) fn recover(&mut self, core: &mut Core, requeue: bool) -> Result<(), ProtocolError> {
        if !requeue {
            return Err(error(ReplyCode::NotImplemented, "requeue=false"));
        }
        let id = self.id;
        self.unacked.take_all(|taken| {
            settle(id, core, None, taken, SettleOutcome::Requeue);
        });
        Ok(())
    }
}
