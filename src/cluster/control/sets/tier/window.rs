//! The leader's side of a queue's window: the size of its next portion, and the portions that stay in memory.
//!
//! A portion stays until it has been read, so no message is fetched twice, however many positions the queue reads at. Portions grow while
//! the queue reads them quickly, and shrink as their number rises.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::CHECK_INTERVAL;
use leveret_base::{Limit, Position};
use leveret_replication::tier::Portion;

const PORTION_BYTES_MIN: u64 = 256 << 10;
pub(super) const PORTION_BYTES_MAX: u64 = 24 << 20;
const PORTIONS_MAX: Limit<usize> = Limit::new(1024, 2);
/// A portion takes at most the free memory divided by this and by the number of the queue's portions together.
const MEMORY_SHARE: u64 = 6;
/// A queue that asks again within the first time gets a larger portion, and after the second a smaller one.
const GROW_WITHIN: Duration = Duration::from_secs(2);
const SHRINK_AFTER: Duration = Duration::from_secs(15);
/// The time for which an unused portion stays if it has been read, and if it has not.
const IDLE_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(600));

struct HeldPortion {
    first: Position,
    portion: Portion,
    /// Its unread messages at the last check, and the time at which that number has last changed.
    unread: u64,
    used_at: Instant,
    /// Whether all of it had been read at the last fetch. It outlasts one fetch, because a slow client's node reads a run in parts.
    was_read: bool,
}

impl HeldPortion {
    fn is_idle(&self, free: u64, now: Instant) -> bool {
        now - self.used_at >= idle_timeout(free, self.unread > 0)
    }
}

fn idle_timeout(free: u64, has_unread: bool) -> Duration {
    match has_unread {
        _ if free < PORTION_BYTES_MIN * MEMORY_SHARE => CHECK_INTERVAL,
        false => IDLE_TIMEOUTS.0,
        true => IDLE_TIMEOUTS.1,
    }
}

pub(super) struct ServedQueue {
    /// Newest first.
    portions: VecDeque<HeldPortion>,
    portion_bytes: u64,
    /// The end of the last fetch, and whether that has failed.
    pub served_at: Instant,
    pub has_failed: bool,
}

impl Default for ServedQueue {
    fn default() -> Self {
        Self {
            portions: VecDeque::new(),
            portion_bytes: 0,
            served_at: Instant::now(),
            has_failed: false,
        }
    }
}

impl ServedQueue {
    pub fn note_reads(&mut self, now: Instant) {
        for held in &mut self.portions {
            if std::mem::replace(&mut held.unread, held.portion.unread()) != held.unread {
                held.used_at = now;
            }
        }
    }

    /// Returns whether the window can be closed, if the node has `free` memory.
    pub fn is_idle(&self, free: u64, now: Instant) -> bool {
        now - self.served_at >= idle_timeout(free, false)
            && self.portions.iter().all(|held| held.is_idle(free, now))
    }

    /// Frees the portions that the queue no longer needs, and returns the size of the next one.
    pub fn begin_fetch(&mut self, free: u64, now: Instant) -> u64 {
        self.note_reads(now);
        self.portions
            .retain(|held| !(held.was_read || held.is_idle(free, now)));
        self.portions.truncate(PORTIONS_MAX.get() - 1);
        self.portions
            .iter_mut()
            .for_each(|held| held.was_read = held.unread == 0);
        let has_finished_one = self.portions.iter().any(|held| held.was_read);
        let wanted = match now - self.served_at {
            elapsed if elapsed < GROW_WITHIN && has_finished_one => self.portion_bytes * 4,
            elapsed if elapsed < SHRINK_AFTER => self.portion_bytes,
            _ => self.portion_bytes / 4,
        };
        self.portion_bytes = wanted
            .clamp(PORTION_BYTES_MIN, PORTION_BYTES_MAX)
            .min(free / (MEMORY_SHARE + self.portions.len() as u64));
        self.portion_bytes
    }

    /// Returns the first positions of its portions, in ascending order.
    pub fn kept(&self) -> Vec<Position> {
        let mut kept = Vec::from_iter(self.portions.iter().map(|held| held.first));
        kept.sort_unstable();
        kept
    }

    /// `result` is `None` after a failure, and otherwise has the new portion with its first position.
    pub fn end_fetch(&mut self, result: Option<Option<(Position, Portion)>>, now: Instant) {
        (self.served_at, self.has_failed) = (now, result.is_none());
        if let Some((first, portion)) = result.flatten() {
            self.portions.push_front(HeldPortion {
                first,
                unread: portion.unread(),
                portion,
                used_at: now,
                was_read: false,
            });
        }
    }
}
