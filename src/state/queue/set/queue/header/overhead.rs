//! The space that a queue's messages take apart from their bodies. An index knows only the bodies' sizes.
//!
//! A queue remembers a few periods in which that overhead was steady, and assumes that it still holds its newest messages.

use leveret_base::fields;

const PERIODS_MAX: usize = 4;
/// The overhead of a message with short names and few properties.
const BYTES_MIN: u64 = 40;

/// Consecutive messages, and their total overhead.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Period {
    count: u64,
    bytes: u64,
}

fields!(Period { count, bytes });

impl Period {
    /// Returns whether the two averages differ by at most a quarter.
    fn resembles(self, other: Self) -> bool {
        let own = u128::from(self.bytes) * u128::from(other.count);
        own.abs_diff(u128::from(other.bytes) * u128::from(self.count)) <= own / 4
    }

    fn extend(&mut self, other: Self) {
        self.count += other.count;
        self.bytes += other.bytes;
    }
}

#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct RecentOverhead {
    oldest_first: Vec<Period>,
}

fields!(RecentOverhead { oldest_first });

impl RecentOverhead {
    /// Adds `count` messages, whose overhead is `bytes` in total, to a queue that holds `held`.
    pub fn add(&mut self, held: u64, count: u32, bytes: u32) {
        let added = Period {
            count: count.into(),
            bytes: bytes.into(),
        };
        let periods = &mut self.oldest_first;
        if let Some(last) = periods.last_mut().filter(|last| last.resembles(added)) {
            return last.extend(added);
        }
        while periods.iter().skip(1).map(|one| one.count).sum::<u64>() >= held
            && !periods.is_empty()
        {
            periods.remove(0);
        }
        let shortest_pair =
            (1..periods.len()).min_by_key(|at| periods[at - 1].count + periods[*at].count);
        if let Some(at) = shortest_pair.filter(|_| periods.len() >= PERIODS_MAX) {
            let later = periods.remove(at);
            periods[at - 1].extend(later);
        }
        periods.push(added);
    }

    /// Returns the average overhead of the newest `held` messages.
    pub fn average(&self, held: u64) -> u64 {
        let mut sum = Period::default();
        for period in self.oldest_first.iter().rev() {
            let count = period.count.min(held - sum.count);
            let bytes = period.bytes / period.count.max(1) * count;
            sum.extend(Period { count, bytes });
        }
        BYTES_MIN.max(sum.bytes / sum.count.max(1))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn average_is_that_of_the_held_messages() {
        let mut overhead = RecentOverhead::default();
        overhead.add(0, 3, 3_000);
        overhead.add(3, 1, 200);
        assert_eq!(overhead.average(4), 800);
        overhead.add(0, 2, 100);
        assert_eq!(overhead.average(2), 50);
    }

    #[test]
    fn average_follows_a_consumer_into_messages_with_other_properties() {
        let mut overhead = RecentOverhead::default();
        (0..10_000).for_each(|held| overhead.add(held, 1, 50 + held as u32 % 2 * 100));
        (0..100).for_each(|more| overhead.add(10_000 + more, 1, 20_000));
        assert!(overhead.oldest_first.len() <= PERIODS_MAX);
        assert_eq!(
            (overhead.average(10_100) / 10, overhead.average(100)),
            (29, 20_000)
        );
    }
}
