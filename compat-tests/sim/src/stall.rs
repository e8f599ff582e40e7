//! Detects a node that keeps confirming a queue's messages while its own consumer of that queue receives nothing.

use std::time::Duration;

/// Maximum number of confirms that a node may send for a queue while its own consumer of that queue receives nothing.
const CONFIRMS_WITHOUT_DELIVERY: u32 = 50;
/// Time for which the confirms must go on after that. When a quorum returns, the publishes that waited for it are confirmed in one burst.
const STALL_DURATION_MIN: Duration = Duration::from_secs(1);

/// The confirms since a consumer's last delivery.
#[derive(Default)]
pub struct StallWatch {
    confirms: u32,
    since: Duration,
    last: Duration,
}

impl StallWatch {
    /// Counts a confirm, and returns whether the consumer has stalled.
    pub fn on_confirm(&mut self, now: Duration) -> bool {
        self.confirms += 1;
        // After a pause of the confirms too, the deliveries may follow the next burst.
        if self.confirms <= CONFIRMS_WITHOUT_DELIVERY || now >= self.last + STALL_DURATION_MIN {
            self.since = now;
        }
        self.last = now;
        now >= self.since + STALL_DURATION_MIN
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn continuing_confirms_are_a_stall_but_two_bursts_are_not() {
        let mut watch = StallWatch::default();
        let mut stalls_at = |millis| watch.on_confirm(Duration::from_millis(millis));
        assert!(
            ![[0; 60], [1300; 60]]
                .concat()
                .into_iter()
                .any(&mut stalls_at)
        );
        assert_eq!([1800, 2300].map(stalls_at), [false, true]);
    }
}
