//! The pauses between the attempts of a retry or a poll.

use std::time::Duration;

/// Pauses that double from a first one up to a longest one.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    /// The pause that [`Self::next_pause`] returns next.
    pub next: Duration,
}

impl Backoff {
    /// `first` must not be zero.
    #[must_use]
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self {
            first,
            longest,
            next: first,
        }
    }

    /// Returns the next pause, and doubles the one after it.
    pub fn next_pause(&mut self) -> Duration {
        let longer = self.longest.min(self.next * 2);
        std::mem::replace(&mut self.next, longer)
    }

    /// Waits for the next pause.
    pub fn sleep(&mut self) -> tokio::time::Sleep {
        tokio::time::sleep(self.next_pause())
    }

    /// Begins with the first pause again.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest_until_a_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(5));
        assert_eq!(
            [(); 4].map(|()| backoff.next_pause().as_secs()),
            [2, 4, 5, 5]
        );
        backoff.reset();
        assert_eq!(backoff.next_pause().as_secs(), 2);
    }
}
