//! The clock with which a leader timestamps entries. It never goes backwards, and does not jump with the wall clock.
//!
//! It starts at the later of the state machine's last timestamp and the process clock. It advances with the monotonic clock, and slews
//! towards the process clock by at most 500 ppm of the elapsed time. The process clock ignores jumps of the wall clock, so the next leader
//! ignores them too.

use parking_lot::Mutex;
use tokio::time::Instant;

use leveret_base::{Clock, Millis, SystemClock, Timestamp};

/// One leader's clock.
#[derive(Debug)]
pub struct LeaderClock<C> {
    clock: C,
    base: Timestamp,
    since: Instant,
    last: Timestamp,
}

/// The interval at which the base is updated, so that slewing accumulates.
const SLEW_INTERVAL_MS: u64 = 1_000;
const SLEW_PPM: u64 = 500;

impl<C: Clock> LeaderClock<C> {
    /// Creates a clock that continues from the state machine's last timestamp.
    pub fn new(clock: C, last: Timestamp) -> Self {
        let base = clock.now().max(last);
        Self {
            clock,
            base,
            since: Instant::now(),
            last,
        }
    }

    /// Returns the timestamp for an entry that is sealed now.
    pub fn stamp(&mut self) -> Timestamp {
        let elapsed = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut now = self.base.plus(Millis(elapsed));
        if elapsed >= SLEW_INTERVAL_MS {
            let clock = self.clock.now();
            let step = Millis((elapsed * SLEW_PPM / 1_000_000).max(1));
            if clock > now {
                now = now.plus(step.min(clock.since(now)));
            } else if now > clock {
                now = Timestamp(now.0 - step.min(now.since(clock)).0);
            }
            self.base = now;
            self.since = Instant::now();
        }
        self.last = self.last.max(now);
        self.last
    }
}

/// The leader clock of a broker set, shared by all tasks on this node that propose to it.
#[derive(Debug, Default)]
pub struct SharedLeaderClock(Mutex<Option<LeaderClock<SystemClock>>>);

impl SharedLeaderClock {
    /// Starts the clock from the state machine's last timestamp when this node becomes the leader. `None` stops it.
    pub fn set_leadership(&self, last: Option<Timestamp>) {
        *self.0.lock() = last.map(|last| LeaderClock::new(SystemClock, last));
    }

    /// Returns the timestamp for an entry that is sealed now, or `None` if this node is not the leader.
    #[must_use]
    pub fn now(&self) -> Option<Timestamp> {
        self.0.lock().as_mut().map(LeaderClock::stamp)
    }
}
