//! Limits the work that a session does before other connections get their turn.
//!
//! The size of a read does not bound that work: a few bytes may be a compressed batch, or a request with a large response. A session
//! therefore counts its work, and stops when the budget is used up. The loop then yields, and renews the budget once the client has read
//! enough of its output.

use leveret_base::Limit;

/// The work of one turn, counted in bytes that are expanded or converted.
const TURN_BYTES: Limit<usize> = Limit::new(1024 * 1024, 2048);
/// The work that a frame or another step counts, whatever its size.
const STEP_BYTES: usize = 1024;

/// The work that a session has done in its current turn.
#[derive(Debug, Default)]
pub struct WorkBudget {
    spent_bytes: usize,
    has_deferred_work: bool,
}

impl WorkBudget {
    /// Begins a turn.
    pub fn renew(&mut self) {
        *self = Self::default();
    }

    /// Begins a turn in which no step is allowed.
    pub(crate) fn withhold(&mut self) {
        (self.spent_bytes, self.has_deferred_work) = (TURN_BYTES.get(), false);
    }

    /// Counts work that the size of the input does not bound.
    #[inline]
    pub fn spend(&mut self, bytes: usize) {
        self.spent_bytes = self.spent_bytes.saturating_add(bytes);
    }

    /// Returns whether the turn is over.
    #[must_use]
    #[inline]
    pub fn is_used_up(&self) -> bool {
        self.spent_bytes >= TURN_BYTES.get()
    }

    /// Counts a step, or returns `false` if it must wait. The loop then polls the session again in its next turn.
    #[inline]
    pub fn take_step(&mut self) -> bool {
        self.has_deferred_work |= self.is_used_up();
        self.spend(STEP_BYTES);
        !self.has_deferred_work
    }

    /// Like [`Self::take_step`], for the next frame of `input`. Without input, the session may always find out that it needs more.
    #[inline]
    pub fn take_frame(&mut self, input: &[u8]) -> bool {
        input.is_empty() || self.take_step()
    }

    /// Returns whether a step waits for the next turn.
    #[must_use]
    pub fn has_deferred_work(&self) -> bool {
        self.has_deferred_work
    }
}
