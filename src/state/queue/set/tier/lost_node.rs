//! A node may be lost before it can report that it waits for the bucket. Its deliveries of tiered messages therefore do not count.

use super::TierState;
use crate::set::lease::Piece;
use crate::set::{SendState, SetMachine};
use leveret_base::ConsumerId;

/// No prefetch or window lets more messages wait on a node.
const UNSENT_MESSAGES_MAX: u64 = u16::MAX as u64;

impl TierState {
    /// Marks messages that a node may or may not have sent, if they are tiered.
    pub(in crate::set) fn mark_if_tiered(&self, piece: &mut Piece) {
        if self.object_of(piece.run.first.index()).is_some() {
            piece.mark(SendState::Uncertain);
        }
    }
}

impl SetMachine {
    /// Marks the tiered messages that the lost node of this consumer may not have sent.
    pub(in crate::set) fn mark_tiered_deliveries(&mut self, id: ConsumerId) {
        let tier = &self.context.tier;
        let Some(consumer) = self
            .context
            .consumers
            .get_mut(&id)
            .filter(|_| !tier.is_empty())
        else {
            return;
        };
        let first = match consumer.unsettled > UNSENT_MESSAGES_MAX {
            true => consumer.next_no.saturating_sub(UNSENT_MESSAGES_MAX),
            false => 0,
        };
        consumer
            .leases
            .change_pieces(first, u64::MAX, |piece| tier.mark_if_tiered(piece));
        for piece in &mut consumer.in_flight.0 {
            tier.mark_if_tiered(piece);
        }
    }
}
