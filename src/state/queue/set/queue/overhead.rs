//! The average space that a queue's messages take apart from their bodies. An index knows only the bodies' sizes.

use crate::set::stored::{In, Out, Stored, fields};
use leveret_base::coding::Truncated;

/// The fraction bits of the average, so that one message changes the average of a long backlog.
const FRACTION_BITS: u32 = 24;
/// The overhead of a message with short names and few properties.
const BYTES_MIN: u64 = 40;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::set) struct AverageOverhead {
    scaled: u64,
}

fields!(AverageOverhead { scaled });

impl AverageOverhead {
    /// Adds `count` messages, whose overhead is `bytes` in total, to a queue that holds `held`.
    pub fn add(&mut self, held: u64, count: u32, bytes: u32) {
        let (added, replaced) = (
            u64::from(bytes) << FRACTION_BITS,
            self.scaled.saturating_mul(count.into()),
        );
        let change = added.abs_diff(replaced) / (held + u64::from(count));
        self.scaled = if added > replaced {
            self.scaled + change
        } else {
            self.scaled - change
        };
    }

    pub fn bytes(self) -> u64 {
        BYTES_MIN.max(self.scaled >> FRACTION_BITS)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn average_is_that_of_the_held_messages() {
        let mut average = AverageOverhead::default();
        average.add(0, 3, 3_000);
        average.add(3, 1, 200);
        assert_eq!(average.bytes(), 800);
        average.add(0, 2, 100);
        assert_eq!(average.bytes(), 50);
    }
}
