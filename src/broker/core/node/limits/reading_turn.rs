//! Lets half-read messages finish during a memory alarm, one at a time.
//!
//! They would otherwise keep the alarm up for ever, because only a complete message leaves memory. If all continued at once, the node could
//! grow by the greatest message for each connection.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A connection that wants the turn asks for it at this interval.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The longest turn, so that a stalled client delays the others only briefly.
const TURN_MAX: Duration = Duration::from_secs(3);

/// The connection that has the turn, and the end of that turn.
#[derive(Debug, Default)]
pub(crate) struct ReadingTurn(Mutex<Option<(usize, Instant)>>);

impl ReadingTurn {
    /// Returns whether `connection` has the turn. When its turn has ended, all others get to ask before it can take another.
    pub fn ask(&self, connection: usize, now: Instant) -> bool {
        let mut turn = self.0.lock();
        match *turn {
            Some((holder, end)) if now < end => holder == connection,
            Some((holder, end)) if holder == connection && now < end + 2 * RETRY_INTERVAL => false,
            _ => {
                *turn = Some((connection, now + TURN_MAX));
                true
            }
        }
    }

    pub fn end(&self, connection: usize) {
        self.0.lock().take_if(|(holder, _)| *holder == connection);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_turn_passes_on_when_its_message_is_complete_or_its_client_stalls() {
        let (turn, start) = (ReadingTurn::default(), Instant::now());
        assert_eq!(
            [1, 2, 1].map(|one| turn.ask(one, start)),
            [true, false, true]
        );
        turn.end(2);
        assert!(!turn.ask(2, start));
        turn.end(1);
        assert!(turn.ask(2, start));
        assert_eq!(
            [2, 3].map(|one| turn.ask(one, start + TURN_MAX)),
            [false, true]
        );
    }
}
