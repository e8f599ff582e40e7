//! The newest of what goes on, numbered, for who comes back for the next.
//!
//! Need: a page follows a log by asking again and again, and misses nothing without knowing it. Shape: each thing has a number; a
//! [`Mark`] says behind which one somebody stopped, and of which start of the process, whose numbers begin anew.
//! Bounds: so many things and so many bytes of them; the oldest go.

use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;

use parking_lot::Mutex;
use tokio::sync::watch;

use leveret_base::{Clock, WallClock};

/// A place behind which somebody goes on. As text, `BEGUN-NEXT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    begun: u64,
    next: u64,
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.begun, self.next)
    }
}

impl FromStr for Mark {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (begun, next) = text.split_once('-').ok_or(())?;
        let number = |text: &str| text.parse().map_err(|_| ());
        Ok(Self {
            begun: number(begun)?,
            next: number(next)?,
        })
    }
}

#[derive(Debug)]
struct Kept<T> {
    things: VecDeque<(T, usize)>,
    bytes: usize,
    /// The number of the first.
    first: u64,
}

/// See the module's head.
#[derive(Debug)]
pub struct Recent<T> {
    kept: Mutex<Kept<T>>,
    begun: u64,
    /// The number of the next.
    next: watch::Sender<u64>,
    count_max: usize,
    bytes_max: usize,
}

/// What somebody gets who comes back.
#[derive(Debug, PartialEq, Eq)]
pub struct News<T> {
    /// The oldest first.
    pub things: Vec<T>,
    /// Where to go on.
    pub mark: Mark,
    /// So many went before they were asked for.
    pub missed: u64,
}

impl<T: Clone> Recent<T> {
    /// Keeps at most so many, of so many bytes together.
    #[must_use]
    pub fn new(count_max: usize, bytes_max: usize) -> Self {
        let kept = Kept {
            things: VecDeque::new(),
            bytes: 0,
            first: 0,
        };
        Self {
            kept: Mutex::new(kept),
            begun: WallClock.now().0,
            next: watch::Sender::new(0),
            count_max,
            bytes_max,
        }
    }

    /// One more, of so many bytes.
    pub fn add(&self, thing: T, bytes: usize) {
        let mut kept = self.kept.lock();
        kept.bytes += bytes;
        kept.things.push_back((thing, bytes));
        while kept.things.len() > self.count_max || kept.bytes > self.bytes_max {
            let Some((_, gone)) = kept.things.pop_front() else {
                break;
            };
            kept.bytes -= gone;
            kept.first += 1;
        }
        let next = kept.first + kept.things.len() as u64;
        self.next.send_replace(next);
    }

    /// All that is kept.
    #[must_use]
    pub fn all(&self) -> News<T> {
        let begun = self.begun;
        self.after(Mark { begun, next: 0 }, |_| true, usize::MAX, true)
    }

    /// The last `count` that fit.
    pub fn last(&self, fits: impl Fn(&T) -> bool, count: usize) -> News<T> {
        let kept = self.kept.lock();
        let things = kept.things.iter().rev().map(|(thing, _)| thing);
        let things = things.filter(|thing| fits(thing)).take(count).cloned();
        let mut things: Vec<T> = things.collect();
        things.reverse();
        let next = kept.first + kept.things.len() as u64;
        News {
            things,
            mark: self.mark(next),
            missed: 0,
        }
    }

    /// The next `count` behind a mark that fit. One of another start of the process is before all. `quiet`: what went is not
    /// counted.
    pub fn after(
        &self,
        mark: Mark,
        fits: impl Fn(&T) -> bool,
        count: usize,
        quiet: bool,
    ) -> News<T> {
        let kept = self.kept.lock();
        let end = kept.first + kept.things.len() as u64;
        let wanted = match mark.begun == self.begun {
            true => mark.next.min(end),
            false => 0,
        };
        let from = wanted.max(kept.first);
        let (mut things, mut next) = (Vec::new(), from);
        let skipped = usize::try_from(from - kept.first).unwrap_or(usize::MAX);
        for (thing, _) in kept.things.iter().skip(skipped) {
            if things.len() >= count {
                break;
            }
            next += 1;
            if fits(thing) {
                things.push(thing.clone());
            }
        }
        News {
            things,
            mark: self.mark(next),
            missed: if quiet { 0 } else { from - wanted },
        }
    }

    fn mark(&self, next: u64) -> Mark {
        let begun = self.begun;
        Mark { begun, next }
    }

    /// Completes once there is something behind a mark.
    pub async fn news(&self, mark: Mark) {
        let mut next = self.next.subscribe();
        let behind = |next: &u64| mark.begun != self.begun || *next > mark.next;
        // The sender lives as long as this.
        drop(next.wait_for(behind).await);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn numbers(news: &News<u32>) -> (&[u32], u64) {
        (&news.things, news.missed)
    }

    #[test]
    fn who_comes_back_gets_the_next_and_hears_what_was_missed() {
        let recent = Recent::new(3, 100);
        let mark = recent.all().mark;
        for one in 0..2 {
            recent.add(one, 1);
        }
        let some = recent.after(mark, |_| true, 1, false);
        assert_eq!(numbers(&some), (&[0][..], 0));
        for one in 2..6 {
            recent.add(one, 1);
        }
        let some = recent.after(some.mark, |one| one % 2 == 1, 9, false);
        assert_eq!(numbers(&some), (&[3, 5][..], 2));
        assert!(
            recent
                .after(some.mark, |_| true, 9, false)
                .things
                .is_empty()
        );
        assert_eq!(recent.last(|_| true, 2).things, [4, 5]);
        let text = some.mark.to_string();
        assert_eq!(text.parse(), Ok(some.mark));
        let older = "1-99".parse().unwrap();
        assert_eq!(recent.after(older, |_| true, 9, true).things, [3, 4, 5]);
        for wrong in ["", "1", "-", "a-1", "1-2-3"] {
            assert_eq!(wrong.parse::<Mark>(), Err(()), "{wrong}");
        }
    }

    #[test]
    fn bytes_are_bounded_too() {
        let recent = Recent::new(100, 10);
        for one in 0..5 {
            recent.add(one, 4);
        }
        assert_eq!(recent.all().things, [3, 4]);
        recent.add(5, 11);
        assert!(recent.all().things.is_empty());
    }

    #[tokio::test]
    async fn who_waits_is_woken_by_the_next_one() {
        let recent = std::sync::Arc::new(Recent::new(9, 9));
        let mark = recent.all().mark;
        let other = std::sync::Arc::clone(&recent);
        let waits = tokio::spawn(async move { other.news(mark).await });
        recent.add(1, 1);
        waits.await.unwrap();
        recent.news(mark).await;
    }
}
