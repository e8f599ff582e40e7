//! Limits how often a log line is written when clients or peers can trigger it at any rate.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Shortest time between two lines of one kind.
const INTERVAL: Duration = Duration::from_secs(10);

/// The time of the last line, and the number of events since then.
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<(Option<Instant>, u64)>);

impl LogLimit {
    /// Counts an event. If a line is due, returns the number of events since the previous line, this one included.
    pub fn count(&self, now: Instant) -> Option<u64> {
        let (logged, events) = &mut *self.0.lock();
        *events += 1;
        if logged.is_some_and(|logged| now < logged + INTERVAL) {
            return None;
        }
        *logged = Some(now);
        Some(std::mem::take(events))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn suppressed_events_are_counted_in_the_next_line() {
        let (limit, start) = (LogLimit::default(), Instant::now());
        assert_eq!(limit.count(start), Some(1));
        assert_eq!(limit.count(start + INTERVAL / 2), None);
        assert_eq!(limit.count(start + INTERVAL), Some(2));
    }
}
