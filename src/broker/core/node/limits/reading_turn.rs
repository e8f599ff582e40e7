//! Lets half-read messages finish during a memory alarm, one at a time.
//!
//! They would otherwise keep the alarm up for ever, because only a complete message leaves memory. If all continued at once, the node could
//! grow by the greatest message for each connection. A connection that does not use its turns is closed, which frees its message too.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A connection that wants the turn asks for it at this interval.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The longest turn, so that a stalled client delays the others only briefly.
const TURN_MAX: Duration = Duration::from_secs(3);
/// A message has stalled if less than this much of it arrives in that time. Heartbeats stay below the size.
const PROGRESS_BYTES: usize = 4096;
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// A client that has waited for its turn gets this long to continue.
const RESUMPTION_TIMEOUT: Duration = Duration::from_secs(2);

/// One connection's wish for the turn.
#[derive(Debug)]
pub(crate) struct TurnRequest {
    /// The time at which it asks again.
    pub asks_at: Instant,
    /// What it has read since its last progress.
    pub read_bytes: usize,
    progress_at: Instant,
    waited_at: Instant,
}

impl TurnRequest {
    pub fn new(now: Instant) -> Self {
        Self {
            asks_at: now,
            read_bytes: 0,
            progress_at: now,
            waited_at: now,
        }
    }

    /// Notes whether the connection `may_read`, and returns whether the message has stalled.
    pub fn has_stalled(&mut self, may_read: bool, now: Instant) -> bool {
        // A pause of the node is not the client's fault either.
        if !may_read || now >= self.asks_at + RESUMPTION_TIMEOUT / 2 {
            self.waited_at = now;
        }
        self.asks_at = now + RETRY_INTERVAL;
        if self.read_bytes >= PROGRESS_BYTES {
            (self.read_bytes, self.progress_at) = (0, now);
        }
        now >= self.progress_at + STALL_TIMEOUT && now >= self.waited_at + RESUMPTION_TIMEOUT
    }
}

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

    #[test]
    fn a_message_stalls_only_if_its_client_leaves_a_turn_unused() {
        let start = Instant::now();
        let mut request = TurnRequest::new(start);
        let mut has_stalled = |seconds, has_turn, bytes| {
            request.read_bytes += bytes;
            request.has_stalled(has_turn, start + Duration::from_secs(seconds))
        };
        assert!(!has_stalled(100, false, 0), "it has only waited");
        assert!(!has_stalled(110, true, 0), "the node has paused");
        assert!(!has_stalled(111, true, PROGRESS_BYTES));
        let first = (112..200).find(|seconds| has_stalled(*seconds, true, 8));
        assert_eq!(first, Some(131), "heartbeats are no progress");
    }
}
