//! Holds back the publishes of a protocol whose messages are single frames, during an alarm or an operator's block.
//!
//! The connection goes on reading, because its client may only be consuming. It stops within a large frame. Many half-read frames could
//! keep a memory alarm up for ever, so one that was already large when the block began is finished when its connection has the turn.

use bytes::BytesMut;

/// A blocked connection stops reading once it has this much of a frame.
const LARGE_FRAME_BYTES: usize = 64 * 1024;

/// See the module's description.
#[derive(Debug, Default)]
pub struct PublishHold {
    is_blocked: bool,
    /// The size of the incomplete frame in the input buffer.
    partial_bytes: usize,
    /// Whether that frame was already large when the block began.
    is_within_message: bool,
    has_turn: bool,
}

impl PublishHold {
    /// Begins or ends the block.
    pub fn set_blocked(&mut self, is_blocked: bool) {
        if is_blocked != std::mem::replace(&mut self.is_blocked, is_blocked) {
            self.is_within_message = is_blocked && self.partial_bytes >= LARGE_FRAME_BYTES;
        }
    }

    /// Returns whether the connection wants the turn.
    #[must_use]
    pub fn is_within_message(&self) -> bool {
        self.is_within_message
    }

    /// Gives or takes the turn.
    pub fn set_turn(&mut self, has_turn: bool) {
        self.has_turn = has_turn;
    }

    /// Returns whether a publish must wait.
    #[must_use]
    #[inline]
    pub fn holds_publishes(&self) -> bool {
        self.is_blocked && !(self.is_within_message && self.has_turn)
    }

    /// Returns whether the socket must not be read.
    #[must_use]
    #[inline]
    pub fn stops_reading(&self) -> bool {
        self.holds_publishes() && self.partial_bytes >= LARGE_FRAME_BYTES
    }

    /// Notes the input that is left when the session needs more.
    #[inline]
    pub(crate) fn note_partial_frame(&mut self, input: &mut BytesMut) {
        if self.is_within_message && input.len() < self.partial_bytes {
            self.is_within_message = false;
            // The start of the next frame would keep the whole buffer allocated.
            *input = BytesMut::from(&input[..]);
        }
        self.partial_bytes = input.len();
    }
}

#[cfg(test)]
mod test {
    use super::*;

    /// Returns whether publishes wait and whether reading stops, with this much of a frame.
    fn with_partial(hold: &mut PublishHold, bytes: usize) -> (bool, bool) {
        hold.note_partial_frame(&mut BytesMut::zeroed(bytes));
        (hold.holds_publishes(), hold.stops_reading())
    }

    #[test]
    fn only_the_large_frame_that_preceded_the_block_is_finished() {
        let mut hold = PublishHold::default();
        assert_eq!(with_partial(&mut hold, LARGE_FRAME_BYTES), (false, false));
        hold.set_blocked(true);
        assert!(hold.is_within_message() && hold.stops_reading());
        hold.set_turn(true);
        assert_eq!(
            with_partial(&mut hold, 9 * LARGE_FRAME_BYTES),
            (false, false)
        );
        assert_eq!(with_partial(&mut hold, 100), (true, false));
        assert_eq!(with_partial(&mut hold, LARGE_FRAME_BYTES), (true, true));
        hold.set_blocked(true);
        assert!(
            !hold.is_within_message(),
            "another reason is the same block"
        );
        hold.set_blocked(false);
        assert!(!hold.holds_publishes() && !hold.stops_reading());
    }
}
