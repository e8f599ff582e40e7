//! The pause state of a queue (feature level 6).
//!
//! A paused queue stores publishes and accepts settlements, but leases nothing to consumers, readers, gets or receives. An operator can
//! still pick messages from it.
//!
//! Invariant: a queue's pause state never goes back to an earlier one. A configuration that was built from an outdated copy of the
//! topology therefore cannot undo a pause or a resume.

use leveret_base::newtypes;

/// The number of times that a queue has been paused or resumed. The queue is paused while it is odd, and a greater number is newer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PauseState(pub u64);

impl PauseState {
    /// The state of a queue that has never been paused.
    pub const INITIAL: Self = Self(0);

    /// Whether deliveries are paused.
    #[must_use]
    pub const fn is_paused(self) -> bool {
        self.0 % 2 == 1
    }

    /// Returns the state after a request to pause or resume. Repeating a request changes nothing.
    #[must_use]
    pub fn after_request(self, paused: bool) -> Self {
        Self(self.0.saturating_add(u64::from(paused != self.is_paused())))
    }
}

newtypes!(PauseState);
