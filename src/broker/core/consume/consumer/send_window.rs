//! The credit of a consumer without a prefetch: a window that is renewed as messages are sent.

use leveret_base::Limit;
use leveret_base::limits::WINDOW_MESSAGES;

/// The number of bytes sent to a no-ack consumer after which they are reported to its broker set.
const SENT_BYTES_MAX: Limit<usize> = Limit::new(1024 * 1024, 1);

/// The messages that were sent since the window was last renewed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SendWindow {
    sent: u32,
    sent_bytes: usize,
}

impl SendWindow {
    /// Counts sent messages, and returns whether the window must be renewed: when a quarter of it is used. The broker set keeps no-ack
    /// messages until they are reported as sent, so their size counts too.
    #[inline]
    pub fn record(&mut self, count: u32, bytes: usize, no_ack: bool) -> bool {
        self.sent += count;
        self.sent_bytes += bytes;
        self.sent >= WINDOW_MESSAGES.get() / 4
            || (no_ack && self.sent_bytes >= SENT_BYTES_MAX.get())
    }

    pub fn is_used(&self) -> bool {
        self.sent > 0
    }

    /// Returns the credit to grant.
    pub fn renew(&mut self) -> u32 {
        std::mem::take(self).sent
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn size_renews_only_the_window_of_a_no_ack_consumer() {
        for no_ack in [false, true] {
            let mut window = SendWindow::default();
            assert_eq!(window.record(1, SENT_BYTES_MAX.get(), no_ack), no_ack);
            assert!(window.record(WINDOW_MESSAGES.get() / 4 - 1, 0, no_ack));
            assert_eq!(window.renew(), WINDOW_MESSAGES.get() / 4);
            assert!(!window.is_used() && !window.record(1, 1, no_ack));
        }
    }
}
