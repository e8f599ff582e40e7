//! How fast the figures of one object change from one sample to the next.

/// Empty while all values have been 0: most queues of many do nothing.
#[derive(Debug, Default)]
pub struct Movement {
    last: Box<[u64]>,
    /// Per second.
    pub rates: Box<[f32]>,
    /// Of the last sample.
    pub tick: u64,
}

fn any(values: &[u64]) -> bool {
    values.iter().any(|value| *value > 0)
}

impl Movement {
    /// Of an object of which it is not known since when it counts.
    pub fn new(values: &[u64]) -> Self {
        match any(values) {
            true => Self::still(values.into()),
            false => Self::default(),
        }
    }

    fn still(last: Box<[u64]>) -> Self {
        Self {
            rates: vec![0.0; last.len()].into(),
            last,
            tick: 0,
        }
    }

    /// A sample, so many seconds after the last.
    pub fn take(&mut self, values: &[u64], seconds: f64, tick: u64) {
        if self.last.is_empty() && any(values) {
            *self = Self::still(vec![0; values.len()].into());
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
    fn an_object_without_traffic_keeps_no_values_and_has_a_rate_with_its_first() {
        let (mut idle, mut busy) = (Movement::new(&[0, 0]), Movement::new(&[10, 0]));
        idle.take(&[0, 0], 5.0, 1);
        assert_eq!((idle.last.len(), idle.tick), (0, 1));
        for (movement, rates) in [(&mut idle, [2.0, 0.0]), (&mut busy, [0.0, 0.0])] {
            movement.take(&[10, 0], 5.0, 2);
            assert_eq!(*movement.rates, rates);
        }
        idle.take(&[0, 0], 5.0, 3);
        assert_eq!(*idle.rates, [-2.0, 0.0]);
    }
}
