//! Translates the times of a transferred queue, so that each delay, TTL and lease keeps its remainder under the target's clock.

use std::ops::{Range, RangeInclusive};

use leveret_base::{Timestamp, stored_as};

/// The times that a running clock shows, from the year 2001 on. Lower values are unset times or the keys of dead letters, and higher ones
/// mean "never".
const TIMES: Range<u64> = 1_000_000_000_000..1 << 62;
/// Clocks that differ by no more than this count as equal, so that the timestamps of a stream normally stay exact.
const TOLERANCE_MS: i64 = 20;

/// The milliseconds by which the target's clock is ahead of the source's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockShift(pub i64);

impl ClockShift {
    /// Returns the smallest shift that fits a reading of the source's clock between two of the target's. Returns `None` if the clocks
    /// differ, and one has never been set.
    #[must_use]
    pub fn between(source: Timestamp, target: RangeInclusive<Timestamp>) -> Option<Self> {
        let lead = |time: &Timestamp| time.0.wrapping_sub(source.0).cast_signed();
        let shift = lead(target.start())
            .saturating_sub(TOLERANCE_MS)
            .max(0)
            .min(lead(target.end()).saturating_add(TOLERANCE_MS));
        (shift == 0 || (TIMES.contains(&source.0) && TIMES.contains(&target.start().0)))
            .then_some(Self(shift))
    }

    pub(crate) fn apply(self, value: Timestamp) -> Timestamp {
        match TIMES.contains(&value.0) {
            true => Timestamp(value.0.saturating_add_signed(self.0)),
            false => value,
        }
    }
}

stored_as!(
    ClockShift as u64,
    |shift| shift.0.cast_unsigned(),
    |number| Self(number.cast_signed())
);

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_a_proven_difference_is_a_shift() {
        let now = 2 * TIMES.start;
        let shift = |source| {
            ClockShift::between(Timestamp(source), Timestamp(now)..=Timestamp(now + 100))
                .map(|shift| shift.0)
        };
        assert_eq!(
            [now - 1000, now - 20, now + 120, now + 1000, 5].map(shift),
            [Some(980), Some(0), Some(0), Some(-880), None]
        );
    }
}
