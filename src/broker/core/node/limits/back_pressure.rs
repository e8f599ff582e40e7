//! Bounds the memory of the publishes without a connection that wait for room in an outbox.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use leveret_base::limits::OUTBOX_BYTES_MAX;
use leveret_base::{HashMap, SetId};

/// Bytes of messages that may wait for stalled broker sets on one node. Further publishers are refused.
const STALLED_BYTES_MAX: usize = OUTBOX_BYTES_MAX.usual();

/// A set with a full outbox counts as stalled when it has applied none of this node's commands for this long.
const STALLED_AFTER: Duration = Duration::from_secs(2);

/// Tracks the publishers that wait for outbox space.
#[derive(Debug, Default)]
pub(crate) struct BackPressure {
    /// For each set whose outbox was full: the last command that it had applied, and when that was first seen.
    applied: Mutex<HashMap<SetId, (u64, Instant)>>,
    stalled_bytes: AtomicUsize,
}

/// A waiting publisher's share of [`STALLED_BYTES_MAX`].
pub(crate) struct StalledBytes<'a>(&'a AtomicUsize, usize);

impl Drop for StalledBytes<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl BackPressure {
    /// Returns the time from which `set` counts as stalled, unless it applies a command after `applied`.
    pub(crate) fn stalls_at(&self, set: SetId, applied: u64, now: Instant) -> Instant {
        let mut sets = self.applied.lock();
        let seen = sets.entry(set).or_insert((applied, now));
        if seen.0 != applied {
            *seen = (applied, now);
        }
        seen.1 + STALLED_AFTER
    }

    pub(crate) fn reserve(&self, bytes: usize) -> Option<StalledBytes<'_>> {
        let before = self.stalled_bytes.fetch_add(bytes, Ordering::Relaxed);
        let share = StalledBytes(&self.stalled_bytes, bytes);
        (before + bytes <= STALLED_BYTES_MAX).then_some(share)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_set_stalls_only_while_it_applies_nothing() {
        let (pressure, start) = (BackPressure::default(), Instant::now());
        let later = start + Duration::from_secs(60);
        let stalls_at = |applied, now| pressure.stalls_at(SetId(1), applied, now);
        assert_eq!(stalls_at(7, start), start + STALLED_AFTER);
        assert_eq!(stalls_at(7, later), start + STALLED_AFTER);
        assert_eq!(stalls_at(8, later), later + STALLED_AFTER);
    }

    #[test]
    fn publishers_that_wait_for_stalled_sets_share_a_bound() {
        let pressure = BackPressure::default();
        let first = pressure.reserve(STALLED_BYTES_MAX - 1).unwrap();
        assert!(pressure.reserve(2).is_none());
        assert!(pressure.reserve(1).is_some());
        drop(first);
        assert!(pressure.reserve(STALLED_BYTES_MAX).is_some());
    }
}
