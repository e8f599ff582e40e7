//! Lets half-read messages finish during a memory alarm, one at a time.
//!
//! They would otherwise keep the alarm up for ever, because only a complete message leaves memory. If all continued at once, the node could
//! grow by the greatest message for each connection.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A connection that wants the turn asks for it at this interval.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The longest turn, so that a stalled client delays the others only briefly.
const TURN_MAX: Duration = Duration::from_secs(3);

/// The connections that want the turn, in the order in which they get it.
#[derive(Debug, Default)]
pub(crate) struct ReadingTurn(Mutex<TurnQueue>);

#[derive(Debug, Default)]
struct TurnQueue {
    /// Each connection, and when it last asked.
    waiting: VecDeque<(usize, Instant)>,
    /// The connection that has the turn, and the end of that turn.
    holder: Option<(usize, Instant)>,
}

impl ReadingTurn {
    /// Returns whether `connection` has the turn. When its turn has ended, it waits behind all others.
    pub fn ask(&self, connection: usize, now: Instant) -> bool {
        let TurnQueue { waiting, holder } = &mut *self.0.lock();
        holder.take_if(|(_, end)| *end <= now);
        if holder.is_some_and(|(holder, _)| holder == connection) {
            return true;
        }
        match waiting.iter_mut().find(|(one, _)| *one == connection) {
            Some((_, asked_at)) => *asked_at = now,
            None => waiting.push_back((connection, now)),
        }
        // A connection that has closed no longer asks.
        waiting.retain(|(_, asked_at)| now < *asked_at + TURN_MAX);
        let is_next = holder.is_none()
            && waiting
                .pop_front_if(|(first, _)| *first == connection)
                .is_some();
        if is_next {
            *holder = Some((connection, now + TURN_MAX));
        }
        is_next
    }

    pub fn end(&self, connection: usize) {
        let mut queue = self.0.lock();
        queue.holder.take_if(|(holder, _)| *holder == connection);
        queue.waiting.retain(|(one, _)| *one != connection);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_turn_passes_on_in_order_when_its_message_is_complete_or_its_client_stalls() {
        let (turn, start) = (ReadingTurn::default(), Instant::now());
        let ask =
            |seconds: u64| [1, 2, 3].map(|one| turn.ask(one, start + Duration::from_secs(seconds)));
        assert_eq!([0, 2].map(ask), [[true, false, false]; 2]);
        assert_eq!([3, 5].map(ask), [[false, true, false]; 2]);
        assert_eq!(
            ask(6),
            [false, false, true],
            "two stalled clients cannot keep the turn"
        );
        turn.end(3);
        assert_eq!(ask(7), [true, false, false]);
        assert!(
            turn.ask(3, start + Duration::from_secs(11)),
            "the second has closed"
        );
    }
}
