//! Rates of change of one object's statistics between consecutive samples.

/// The last values and current rates of one object. Allocates nothing while all values are 0, because most queues in a large cluster are
/// idle.
#[derive(Debug, Default)]
pub struct RateTracker {
    last: Box<[u64]>,
    /// Rates per second.
    pub rates: Box<[f32]>,
    /// The tick of the last sample.
    pub tick: u64,
}

fn any_nonzero(values: &[u64]) -> bool {
    values.iter().any(|value| *value > 0)
}

impl RateTracker {
    /// Starts tracking with `values` as the baseline, because it is unknown when the counters started.
    pub fn new(values: &[u64]) -> Self {
        match any_nonzero(values) {
            true => Self::with_baseline(values.into()),
            false => Self::default(),
        }
    }

    fn with_baseline(last: Box<[u64]>) -> Self {
        Self {
            rates: vec![0.0; last.len()].into(),
            last,
            tick: 0,
        }
    }

    /// Returns the `count` values of the last sample.
    pub fn last(&self, count: usize) -> impl Iterator<Item = u64> + '_ {
        (0..count).map(|at| self.last.get(at).copied().unwrap_or(0))
    }

    /// Records a sample taken `seconds` after the previous one.
    pub fn update(&mut self, values: &[u64], seconds: f64, tick: u64) {
        if self.last.is_empty() && any_nonzero(values) {
            *self = Self::with_baseline(vec![0; values.len()].into());
        }
        for ((rate, last), value) in self.rates.iter_mut().zip(&mut self.last).zip(values) {
            *rate = ((*value as f64 - *last as f64) / seconds) as f32;
            *last = *value;
        }
        self.tick = tick;
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn idle_object_stores_no_values_and_has_a_rate_after_its_first_traffic() {
        let (mut idle, mut busy) = (RateTracker::new(&[0, 0]), RateTracker::new(&[10, 0]));
        idle.update(&[0, 0], 5.0, 1);
        assert_eq!((idle.last.len(), idle.tick), (0, 1));
        for (tracker, rates) in [(&mut idle, [2.0, 0.0]), (&mut busy, [0.0, 0.0])] {
            tracker.update(&[10, 0], 5.0, 2);
            assert_eq!(*tracker.rates, rates);
        }
        idle.update(&[0, 0], 5.0, 3);
        assert_eq!(*idle.rates, [-2.0, 0.0]);
    }
}
