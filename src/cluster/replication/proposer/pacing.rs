//! Paces the broker sets of a node together, so that more sets do not mean more and smaller entries.
//!
//! Publishers that wait for their confirms return just after a commit. A leader that proposes at once splits them into several groups,
//! which take turns. That keeps a node busy if it has nothing else to do. But if other sets keep it busy, each further entry only costs CPU
//! time and durable writes. The leader then waits for the returning publishers, at most for as long as the commit has taken.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

use tokio::time::Instant;

use leveret_base::SetId;

/// The next entry waits only after one with this many messages. Fewer mean a light load, and more have already paid for their entry.
const PACED_MESSAGES: std::ops::Range<u32> = 4..64;

/// Notices when several of a node's replicas apply entries in turns.
#[derive(Debug, Default)]
pub struct SetTurns {
    last_set: AtomicU32,
    count: AtomicU64,
}

impl SetTurns {
    /// Notes that a replica has applied an entry.
    pub(crate) fn record(&self, set: SetId) {
        if self.last_set.swap(set.0, Relaxed) != set.0 {
            self.count.fetch_add(1, Relaxed);
        }
    }

    /// Returns the number of entries that have followed one of another set.
    fn count(&self) -> u64 {
        self.count.load(Relaxed)
    }
}

/// An entry whose publishers the next entry may wait for.
#[derive(Clone, Copy)]
pub(super) struct PacedCommit {
    messages: u32,
    began: Instant,
    turns_before: u64,
}

impl PacedCommit {
    /// Returns `None` if the next entry will not wait for this one's publishers.
    pub fn begin(messages: u32, turns: &SetTurns, now: Instant) -> Option<Self> {
        PACED_MESSAGES.contains(&messages).then(|| Self {
            messages,
            began: now,
            turns_before: turns.count(),
        })
    }

    /// Returns what the next entry waits for, which has `waiting` messages so far.
    pub fn end(self, waiting: u32, turns: &SetTurns, now: Instant) -> Option<ExpectedMessages> {
        // The entry itself may have been one turn.
        (turns.count() > self.turns_before + 1).then(|| ExpectedMessages {
            count: (waiting + self.messages).min(PACED_MESSAGES.end),
            until: now + (now - self.began),
        })
    }
}

/// The number of messages that an entry waits for, and the end of that wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ExpectedMessages {
    pub count: u32,
    pub until: Instant,
}

#[cfg(test)]
mod test {
    use std::time::Duration;

    use super::*;

    /// Commits an entry in 3 ms, during which the node applies entries of these sets and 5 messages arrive.
    fn wait_after(messages: u32, applied: &[u32]) -> Option<(u32, Duration)> {
        let (turns, began) = (SetTurns::default(), Instant::now());
        let commit = PacedCommit::begin(messages, &turns, began)?;
        applied.iter().for_each(|set| turns.record(SetId(*set)));
        let now = began + Duration::from_millis(3);
        let expected = commit.end(5, &turns, now)?;
        Some((expected.count, expected.until - now))
    }

    #[test]
    fn next_entry_waits_for_the_confirmed_publishers_only_while_other_sets_are_busy() {
        assert_eq!(
            wait_after(10, &[2, 1]),
            Some((15, Duration::from_millis(3)))
        );
        assert_eq!(wait_after(10, &[1, 1]), None);
    }

    #[test]
    fn nothing_waits_after_a_lone_message_or_a_large_entry() {
        assert_eq!(wait_after(1, &[2, 3, 1]), None);
        assert_eq!(wait_after(500, &[2, 3, 1]), None);
        assert_eq!(wait_after(63, &[2, 1]).map(|(count, _)| count), Some(64));
    }
}
