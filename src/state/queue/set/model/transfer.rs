//! The commands of a transfer, and their encoding.

use super::command::{Command, Outcome, ReceiptClaim};
use leveret_base::{ConsumerId, NodeId, QueueId, SetId, fields, variants};

/// A command about a queue that is being transferred, or has been.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransferAction {
    /// Takes the queue out of service. Replies `Done`, `NoQueue`, or `Late` if this handover has ended. `InUse` means that the queue has
    /// unfinished work, or a consumer on one of the `absent` nodes, which could not follow it.
    Freeze { handover: u64, absent: Vec<NodeId> },
    /// Serves the queue from the state of this handover, unless the set serves it already. Replies `Done` or `NoQueue`.
    Adopt { handover: u64 },
    /// Deletes what is [pending](crate::set::machine::transfer::PendingTransfer) under this ID. Replies `Done`.
    Discard { id: u64 },
    /// Reports a consumer's deliveries from number `first` on again, with their new positions. They follow an `Effect::Recalled`.
    Resume { consumer: ConsumerId, first: u64 },
    /// Like [`Command::SettleByReceipt`], for a message that was received from another broker set.
    Settle {
        set: SetId,
        no: u64,
        outcome: Outcome,
        claim: ReceiptClaim,
    },
}

impl Command {
    /// Converts a command for a queue in `set` into one for the set that the queue has moved to.
    #[must_use]
    pub fn after_move_from(self, set: SetId, queue: QueueId) -> Self {
        match self {
            Self::SettleByReceipt {
                no,
                outcome,
                claim: Some(claim),
                ..
            } => TransferAction::Settle {
                set,
                no,
                outcome,
                claim,
            }
            .on(queue),
            other => other,
        }
    }
}

impl TransferAction {
    /// Returns the command that applies this action to a queue.
    #[must_use]
    pub fn on(self, queue: QueueId) -> Command {
        Command::Transfer(queue, Box::new(self))
    }
}

variants!(TransferAction {
    1 => Freeze { handover, absent },
    2 => Adopt { handover },
    3 => Discard { id },
    4 => Resume { consumer, first },
    5 => Settle { set, no, outcome, claim },
});
fields!(ReceiptClaim { position, at });
