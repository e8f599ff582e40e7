//! The most recent log lines and a feed of new ones, for the control socket and the management API.
//!
//! At most [`LINES_MAX`] lines and [`BYTES_MAX`] bytes are kept. A subscriber that falls [`SUBSCRIBER_LAG_MAX`] lines behind misses lines,
//! so logging never waits for it.

use std::sync::Arc;

use tokio::sync::broadcast;

use super::recent::RecentBuffer;
use leveret_base::{Clock, Timestamp, WallClock};

/// The maximum number of lines kept.
pub const LINES_MAX: usize = 2_000;
const BYTES_MAX: usize = 1 << 20;
const SUBSCRIBER_LAG_MAX: usize = 1_024;

/// A formatted log event.
#[derive(Clone, Debug)]
pub struct TailLine {
    /// The time at which it was logged.
    pub at: Timestamp,
    /// Its lines, each ending with a newline.
    pub text: Arc<str>,
}

/// The most recent log events, and a broadcast of new ones.
#[derive(Debug)]
pub struct LogTail {
    /// The buffered events.
    pub lines: RecentBuffer<TailLine>,
    subscribers: broadcast::Sender<Arc<str>>,
}

impl Default for LogTail {
    fn default() -> Self {
        Self {
            lines: RecentBuffer::new(LINES_MAX, BYTES_MAX),
            subscribers: broadcast::channel(SUBSCRIBER_LAG_MAX).0,
        }
    }
}

impl LogTail {
    /// Adds an event. Each of its lines ends with a newline.
    pub fn add(&self, text: &str) {
        let text: Arc<str> = text.into();
        let line = TailLine {
            at: WallClock.now(),
            text: Arc::clone(&text),
        };
        self.lines.add(line, text.len());
        // Sending fails if there are no subscribers, which is the usual case.
        drop(self.subscribers.send(text));
    }

    /// Returns the last `count` events as text, oldest first.
    #[must_use]
    pub fn last(&self, count: usize) -> String {
        let last = self.lines.last(|_| true, count).items;
        last.iter().map(|line| &*line.text).collect()
    }

    /// Subscribes to future events.
    #[must_use]
    pub fn subscribe(&self) -> broadcast::Receiver<Arc<str>> {
        self.subscribers.subscribe()
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn last_lines_are_kept_within_the_byte_limit() {
        let tail = LogTail::default();
        for at in 0..LINES_MAX + 5 {
            tail.add(&format!("{at}\n"));
        }
        assert_eq!(
            tail.last(2),
            format!("{}\n{}\n", LINES_MAX + 3, LINES_MAX + 4)
        );
        assert!(tail.last(usize::MAX).starts_with("5\n"));
        let long = "x".repeat(BYTES_MAX / 2);
        for _ in 0..3 {
            tail.add(&long);
        }
        assert_eq!(tail.last(usize::MAX).len(), BYTES_MAX);
    }

    #[test]
    fn subscriber_receives_new_lines_and_may_lag() {
        let tail = LogTail::default();
        tail.add("before\n");
        let mut receiver = tail.subscribe();
        tail.add("after\n");
        assert_eq!(&*receiver.try_recv().unwrap(), "after\n");
        for at in 0..=SUBSCRIBER_LAG_MAX {
            tail.add(&at.to_string());
        }
        let missed = broadcast::error::TryRecvError::Lagged(1);
        assert_eq!(receiver.try_recv().unwrap_err(), missed);
        assert_eq!(&*receiver.try_recv().unwrap(), "1");
    }
}
