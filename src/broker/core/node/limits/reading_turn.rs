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
/// The longest turn, so that a slow client delays the others only briefly.
const TURN_MAX: Duration = Duration::from_secs(3);
/// This much of a message counts as progress. Heartbeats stay below it.
const PROGRESS_BYTES: usize = 4096;
/// A turn ends as unused after this time without progress.
const UNUSED_AFTER: Duration = Duration::from_millis(250);
/// A message has stalled if it has made no progress for this time, which includes this many unused turns.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
const UNUSED_TURNS_MIN: u32 = 2;

/// Whether a connection reads its half-read message when it has the turn.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TurnUse {
    ReadsOrWaits,
    Unused,
    Stalled,
}

/// One connection's request for the turn.
#[derive(Debug)]
pub(crate) struct TurnRequest {
    /// The time at which it asks again.
    pub asks_at: Instant,
    /// The number of bytes that the connection has read since `progress_at`.
    pub read_bytes: usize,
    progress_at: Instant,
    /// The time since which it could have read, but has not.
    idle_since: Instant,
    unused_turns: u32,
}

impl TurnRequest {
    pub fn new(now: Instant) -> Self {
        Self {
            asks_at: now,
            read_bytes: 0,
            progress_at: now,
            idle_since: now,
            unused_turns: 0,
        }
    }

    /// Notes whether the connection `may_read` now.
    pub fn judge(&mut self, may_read: bool, now: Instant) -> TurnUse {
        if self.read_bytes >= PROGRESS_BYTES {
            *self = Self::new(now);
        }
        // A pause of the node is not the client's fault either.
        if !may_read || now >= self.asks_at + UNUSED_AFTER {
            self.idle_since = now;
        }
        self.asks_at = now + RETRY_INTERVAL;
        if now < self.idle_since + UNUSED_AFTER {
            return TurnUse::ReadsOrWaits;
        }
        (self.idle_since, self.unused_turns) = (now, self.unused_turns + 1);
        match self.unused_turns >= UNUSED_TURNS_MIN && now >= self.progress_at + STALL_TIMEOUT {
            true => TurnUse::Stalled,
            false => TurnUse::Unused,
        }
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
    fn a_message_stalls_only_if_its_client_leaves_its_turns_unused() {
        let mut now = Instant::now();
        let mut request = TurnRequest::new(now);
        // Returns the first of 1,000 asks with this result. Each follows a pause, and this many bytes.
        let mut first = |wanted: TurnUse, may_read, pause_ms, bytes| {
            (1..=1000).find(|_| {
                now += Duration::from_millis(pause_ms);
                request.read_bytes += bytes;
                request.judge(may_read, now) == wanted
            })
        };
        assert_eq!(first(TurnUse::Unused, false, 100, 0), None, "it waits");
        assert_eq!(
            first(TurnUse::Unused, true, 5000, 0),
            None,
            "the node pauses"
        );
        assert_eq!(first(TurnUse::Unused, true, 100, 0), Some(3));
        assert_eq!(first(TurnUse::Unused, true, 100, PROGRESS_BYTES), None);
        assert_eq!(
            first(TurnUse::Stalled, true, 100, 8),
            Some(201),
            "heartbeats are no progress"
        );
    }
}
