//! A node may be lost before it can report that it waits for the bucket. Its deliveries of tiered messages therefore do not count.

use super::TierState;
use crate::set::index::Piece;
use crate::set::model::SendState;

impl TierState {
    /// Marks messages that a node may or may not have sent, if they are tiered.
    pub(crate) fn mark_if_tiered(&self, piece: &mut Piece) {
        if self.object_of(piece.run.first.index()).is_some() {
            piece.mark(SendState::Uncertain);
        }
    }
}
