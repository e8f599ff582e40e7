//! Measures how fast a client processes messages. A fast one is served without waiting for commits.

use std::time::Duration;

use tokio::time::Instant;

/// The number of measurements between two samples.
const SAMPLE_INTERVAL: u32 = 8;

/// The cap on one message's measured processing time, so that the average recovers quickly after a client pauses.
const MESSAGE_TIME_MAX: Duration = Duration::from_millis(50);

/// The measurements of one consumer, or of a channel's gets on one queue.
#[derive(Debug)]
pub(super) struct ClientPace {
    /// The time since which the client has been processing its first unsettled message.
    busy_since: Option<Instant>,
    /// The moving average of the client's time per message.
    message_time: Duration,
    next_sample_in: u32,
}

impl Default for ClientPace {
    fn default() -> Self {
        Self {
            busy_since: None,
            message_time: MESSAGE_TIME_MAX,
            next_sample_in: 0,
        }
    }
}

impl ClientPace {
    pub fn message_time(&self) -> Duration {
        self.message_time
    }

    /// Starts timing when an idle client receives a message.
    pub fn start(&mut self, now: Instant) {
        self.busy_since = Some(now);
    }

    /// Updates the average after the client has finished `count` messages. Returns whether it is time for a sample, on which the caller
    /// bases its more expensive decisions.
    pub fn record(&mut self, count: u64, now: Instant) -> bool {
        if let Some(since) = self.busy_since.replace(now) {
            let count = u32::try_from(count.max(1)).unwrap_or(u32::MAX);
            let one = (now.duration_since(since) / count).min(MESSAGE_TIME_MAX);
            self.message_time = (self.message_time * 7 + one) / 8;
        }
        self.next_sample_in = self
            .next_sample_in
            .checked_sub(1)
            .unwrap_or(SAMPLE_INTERVAL);
        self.next_sample_in == 0
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn average_recovers_soon_after_a_long_pause() {
        let (mut pace, mut now) = (ClientPace::default(), Instant::now());
        pace.start(now);
        now += Duration::from_secs(3600);
        pace.record(1, now);
        for _ in 0..40 {
            now += Duration::from_millis(1);
            pace.record(10, now);
        }
        assert!(pace.message_time() < Duration::from_millis(1));
    }
}
