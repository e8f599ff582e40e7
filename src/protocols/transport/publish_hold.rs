//! Holds back the publishes of a protocol whose messages are single frames, during an alarm or an operator's block.
//!
//! The connection goes on reading, because its client may only be consuming. It stops within a large frame.

use leveret_core::UNRESERVED_BYTES;

/// See the module's description.
#[derive(Debug, Default)]
pub struct PublishHold {
    /// Whether a publish must wait.
    pub is_blocked: bool,
    /// The size of the incomplete frame in the input buffer.
    pub(crate) partial_bytes: usize,
}

impl PublishHold {
    /// Returns whether the socket must not be read.
    #[must_use]
    #[inline]
    pub fn stops_reading(&self) -> bool {
        self.is_blocked && self.partial_bytes >= UNRESERVED_BYTES
    }
}
