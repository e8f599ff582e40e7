//! Settlement methods: basic.ack, nack, reject and recover.

use super::SettleOutcome;
use super::channel::{Channel, Mode};
use super::core::{Core, error};
use super::tx::Transaction;
use super::unacked::TakenDelivery;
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
        None => core.settle(id, taken.settlement(outcome)),
    }
}

impl Channel {
    pub(super) fn settle(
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
