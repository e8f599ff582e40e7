//! A bounded buffer of recent items, which clients follow by polling with a cursor.
//!
//! A client that polls a log must be able to detect gaps. Each item therefore has a sequence number. A [`RecentCursor`] holds the next
//! number to read and the process's start time, because numbering restarts with the process. The buffer is bounded by item count and by
//! bytes, and evicts the oldest items.

use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;

use parking_lot::Mutex;
use tokio::sync::watch;

use leveret_base::{Clock, WallClock};

/// The position from which a client continues. Formatted as `STARTED_AT-NEXT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecentCursor {
    started_at: u64,
    next: u64,
}

impl fmt::Display for RecentCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.started_at, self.next)
    }
}

impl FromStr for RecentCursor {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (started_at, next) = text.split_once('-').ok_or(())?;
        let number = |text: &str| text.parse().map_err(|_| ());
        Ok(Self {
            started_at: number(started_at)?,
            next: number(next)?,
        })
    }
}

#[derive(Debug)]
struct Buffer<T> {
    items: VecDeque<(T, usize)>,
    bytes: usize,
    /// The sequence number of the oldest item.
    first: u64,
}

/// A bounded buffer of the most recent items, numbered in sequence.
#[derive(Debug)]
pub struct RecentBuffer<T> {
    buffer: Mutex<Buffer<T>>,
    started_at: u64,
    /// The sequence number of the next item to be added.
    next: watch::Sender<u64>,
    count_max: usize,
    bytes_max: usize,
}

/// The result of one read.
#[derive(Debug, PartialEq, Eq)]
pub struct RecentItems<T> {
    /// The items, oldest first.
    pub items: Vec<T>,
    /// The position from which to continue.
    pub cursor: RecentCursor,
    /// The number of items that were evicted before they could be read.
    pub missed: u64,
}

impl<T: Clone> RecentBuffer<T> {
    /// Creates a buffer for at most `count_max` items and `bytes_max` bytes in total.
    #[must_use]
    pub fn new(count_max: usize, bytes_max: usize) -> Self {
        let buffer = Buffer {
            items: VecDeque::new(),
            bytes: 0,
            first: 0,
        };
        Self {
            buffer: Mutex::new(buffer),
            started_at: WallClock.now().0,
            next: watch::Sender::new(0),
            count_max,
            bytes_max,
        }
    }

    /// Adds an item whose size is `bytes`.
    pub fn add(&self, item: T, bytes: usize) {
        let mut buffer = self.buffer.lock();
        buffer.bytes += bytes;
        buffer.items.push_back((item, bytes));
        while buffer.items.len() > self.count_max || buffer.bytes > self.bytes_max {
            let Some((_, evicted_bytes)) = buffer.items.pop_front() else {
                break;
            };
            buffer.bytes -= evicted_bytes;
            buffer.first += 1;
        }
        let next = buffer.first + buffer.items.len() as u64;
        self.next.send_replace(next);
    }

    /// Returns all buffered items.
    #[must_use]
    pub fn all(&self) -> RecentItems<T> {
        self.last(|_| true, usize::MAX)
    }

    /// Returns the last `count` matching items.
    pub fn last(&self, is_match: impl Fn(&T) -> bool, count: usize) -> RecentItems<T> {
        let buffer = self.buffer.lock();
        let items = buffer.items.iter().rev().map(|(item, _)| item);
        let items = items.filter(|item| is_match(item)).take(count).cloned();
        let mut items: Vec<T> = items.collect();
        items.reverse();
        let next = buffer.first + buffer.items.len() as u64;
        RecentItems {
            items,
            cursor: self.cursor(next),
            missed: 0,
        }
    }

    /// Returns the next `count` matching items after `cursor`. A cursor from another run of the process starts at the beginning.
    pub fn after(
        &self,
        cursor: RecentCursor,
        is_match: impl Fn(&T) -> bool,
        count: usize,
    ) -> RecentItems<T> {
        let buffer = self.buffer.lock();
        let end = buffer.first + buffer.items.len() as u64;
        let wanted = match cursor.started_at == self.started_at {
            true => cursor.next.min(end),
            false => 0,
        };
        let from = wanted.max(buffer.first);
        let (mut items, mut next) = (Vec::new(), from);
        let skipped = usize::try_from(from - buffer.first).unwrap_or(usize::MAX);
        for (item, _) in buffer.items.iter().skip(skipped) {
            if items.len() >= count {
                break;
            }
            next += 1;
            if is_match(item) {
                items.push(item.clone());
            }
        }
        RecentItems {
            items,
            cursor: self.cursor(next),
            missed: from - wanted,
        }
    }

    fn cursor(&self, next: u64) -> RecentCursor {
        let started_at = self.started_at;
        RecentCursor { started_at, next }
    }

    /// Completes once there is an item after `cursor`.
    pub async fn wait_for_items(&self, cursor: RecentCursor) {
        let mut next = self.next.subscribe();
        let has_newer = |next: &u64| cursor.started_at != self.started_at || *next > cursor.next;
        // This cannot fail, because `self` owns the sender.
        drop(next.wait_for(has_newer).await);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn numbers(page: &RecentItems<u32>) -> (&[u32], u64) {
        (&page.items, page.missed)
    }

    #[test]
    fn cursor_returns_the_next_items_and_the_missed_count() {
        let recent = RecentBuffer::new(3, 100);
        let cursor = recent.all().cursor;
        for one in 0..2 {
            recent.add(one, 1);
        }
        let page = recent.after(cursor, |_| true, 1);
        assert_eq!(numbers(&page), (&[0][..], 0));
        for one in 2..6 {
            recent.add(one, 1);
        }
        let page = recent.after(page.cursor, |one| one % 2 == 1, 9);
        assert_eq!(numbers(&page), (&[3, 5][..], 2));
        assert!(recent.after(page.cursor, |_| true, 9).items.is_empty());
        assert_eq!(recent.last(|_| true, 2).items, [4, 5]);
        let text = page.cursor.to_string();
        assert_eq!(text.parse(), Ok(page.cursor));
        let older = "1-99".parse().unwrap();
        assert_eq!(recent.after(older, |_| true, 9).items, [3, 4, 5]);
        for invalid in ["", "1", "-", "a-1", "1-2-3"] {
            assert_eq!(invalid.parse::<RecentCursor>(), Err(()), "{invalid}");
        }
    }

    #[test]
    fn the_size_in_bytes_is_limited() {
        let recent = RecentBuffer::new(100, 10);
        for one in 0..5 {
            recent.add(one, 4);
        }
        assert_eq!(recent.all().items, [3, 4]);
        recent.add(5, 11);
        assert!(recent.all().items.is_empty());
    }

    #[tokio::test]
    async fn waiter_is_woken_by_the_next_item() {
        let recent = std::sync::Arc::new(RecentBuffer::new(9, 9));
        let cursor = recent.all().cursor;
        let other = std::sync::Arc::clone(&recent);
        let waiter = tokio::spawn(async move { other.wait_for_items(cursor).await });
        recent.add(1, 1);
        waiter.await.unwrap();
        recent.wait_for_items(cursor).await;
    }
}
