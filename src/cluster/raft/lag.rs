//! Measures how far a follower is behind its leader, as a time. This module has no clock and does no I/O.
//!
//! Every append and heartbeat names the leader's commit index. A follower was up to date at a moment if it has since applied all that it
//! then knew to be committed.

use std::time::Duration;

use tokio::time::Instant;

use super::rescue::epoch_of;

/// A follower's knowledge of its leader's commit index.
#[derive(Debug)]
pub(super) struct CommitLag {
    term: u64,
    /// The index after the last entry that is known to be committed.
    known_end: u64,
    /// An earlier value of `known_end` that is not applied yet, and the time at which it became known.
    awaited: Option<(u64, Instant)>,
    up_to_date_at: Instant,
    /// The index after the last entry that the first leader's message has reported as committed.
    first_known_end: Option<u64>,
}

impl CommitLag {
    pub fn new(now: Instant) -> Self {
        Self {
            term: 0,
            known_end: 0,
            awaited: None,
            up_to_date_at: now,
            first_known_end: None,
        }
    }

    /// Records that the leader of `term` has committed the entries before `committed_end`.
    pub fn observe(&mut self, term: u64, committed_end: u64, applied_end: u64, now: Instant) {
        if term < self.term {
            return;
        }
        if applied_end >= self.known_end {
            (self.awaited, self.up_to_date_at) = (None, now);
        } else if let Some((_, at)) = self.awaited.take_if(|(end, _)| applied_end >= *end) {
            self.up_to_date_at = at;
        }
        // A new leader may not know the commit index yet, but only a recovery can shorten the log.
        self.known_end = match epoch_of(std::mem::replace(&mut self.term, term)) == epoch_of(term) {
            true => self.known_end.max(committed_end),
            false => committed_end,
        };
        self.awaited.get_or_insert((self.known_end, now));
        self.first_known_end = self
            .first_known_end
            .or((committed_end > 0).then_some(committed_end));
    }

    /// Returns whether the follower has heard from a leader, and has applied what was committed by then.
    pub fn has_caught_up_once(&self, applied_end: u64) -> bool {
        self.first_known_end
            .is_some_and(|end| applied_end >= end.min(self.known_end))
    }

    /// Returns the number of committed entries that the follower has still to apply.
    pub fn entries_left(&self, applied_end: u64) -> u64 {
        self.known_end.saturating_sub(applied_end)
    }

    /// Returns the time since the follower was last up to date.
    pub fn lag(&self, applied_end: u64, now: Instant) -> Duration {
        match applied_end >= self.known_end {
            true => Duration::ZERO,
            false => now - self.up_to_date_at,
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    /// Returns the longest lag of a follower that applies each of ten entries a second `delay` tenths of a second late.
    fn longest_lag(delay: u64) -> u128 {
        let begin = Instant::now();
        let mut lag = CommitLag::new(begin);
        let lags = (1..200u64).map(|tenth| {
            let (now, applied) = (
                begin + Duration::from_millis(tenth * 100),
                tenth.saturating_sub(delay),
            );
            lag.observe(1, tenth, applied, now);
            lag.lag(applied, now).as_millis()
        });
        lags.max().unwrap()
    }

    #[test]
    fn lag_is_between_once_and_twice_the_delay_however_busy_the_set_is() {
        assert_eq!([0, 1, 30].map(longest_lag), [0, 0, 5900]);
    }

    #[test]
    fn idle_time_and_a_deposed_leader_do_not_count() {
        let begin = Instant::now();
        let (mut lag, at) = (CommitLag::new(begin), |seconds| {
            begin + Duration::from_secs(seconds)
        });
        assert!(!lag.has_caught_up_once(10));
        lag.observe(2, 10, 10, at(0));
        assert_eq!(
            [9, 10].map(|end| lag.has_caught_up_once(end)),
            [false, true]
        );
        lag.observe(1, 99, 10, at(1));
        assert_eq!(lag.lag(10, at(60)), Duration::ZERO);
        lag.observe(2, 11, 10, at(60));
        assert_eq!(lag.lag(10, at(61)), Duration::from_secs(1));
        lag.observe(3, 0, 10, at(61));
        assert_eq!(
            lag.lag(10, at(62)),
            Duration::from_secs(2),
            "a new leader resets nothing"
        );
    }
}
