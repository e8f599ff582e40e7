//! Clocks and time values. All clock reads go through this module; the layers below the broker take the time as an argument.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use super::limits::TIME_MS_FROM;

/// A duration in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Millis(pub u64);

impl Millis {
    /// Adds two durations. Saturates.
    #[must_use]
    #[inline]
    pub fn plus(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }

    /// Returns the amount by which this duration is longer than `other`, or 0.
    #[must_use]
    #[inline]
    pub fn since(self, other: Self) -> Self {
        Self(self.0.saturating_sub(other.0))
    }
}

/// A point in time, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Interprets an integer as a Unix timestamp: in milliseconds if it is at least [`TIME_MS_FROM`], otherwise in seconds.
    #[must_use]
    pub fn from_unix(number: u64) -> Self {
        match number < TIME_MS_FROM {
            true => Self(number * 1_000),
            false => Self(number),
        }
    }

    /// Returns the time `span` later. Saturates, so that the maximum value still means "never".
    #[must_use]
    #[inline]
    pub fn plus(self, span: Millis) -> Self {
        Self(self.0.saturating_add(span.0))
    }

    /// Returns the time `span` earlier, or the epoch.
    #[must_use]
    #[inline]
    pub fn minus(self, span: Millis) -> Self {
        Self(self.0.saturating_sub(span.0))
    }

    /// Returns the time elapsed since `earlier`, or 0 if `earlier` is in the future.
    #[must_use]
    #[inline]
    pub fn since(self, earlier: Self) -> Millis {
        Millis(self.0.saturating_sub(earlier.0))
    }
}

/// A source of the current time. Tests provide their own implementations.
pub trait Clock: Send + Sync {
    /// Returns the current time, in milliseconds since the Unix epoch.
    fn now(&self) -> Timestamp;
}

/// The process clock, which measures all timeouts, leases and expiries.
///
/// It starts at the wall clock, advances with the monotonic clock, and slews towards the wall clock by at most 500 ppm. A jump of the wall
/// clock therefore moves no deadline.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        #[cfg(feature = "sim")]
        if let Some(now) = SIMULATED.get() {
            return now();
        }
        static CLOCK: LazyLock<(Instant, SlewedClock)> =
            LazyLock::new(|| (Instant::now(), SlewedClock::from(WallClock.now())));
        let (started, clock) = &*CLOCK;
        let elapsed = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        clock.now_at(elapsed, || WallClock.now())
    }
}

/// The time of day, for display and storage. It can jump in either direction, so never measure durations with it.
#[derive(Clone, Copy, Debug, Default)]
pub struct WallClock;

impl Clock for WallClock {
    fn now(&self) -> Timestamp {
        #[cfg(feature = "sim")]
        if let Some(now) = SIMULATED.get() {
            return now();
        }
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}

/// A clock that advances evenly from its start time and slews towards the wall clock.
#[derive(Debug)]
struct SlewedClock {
    /// The clock's value at zero elapsed time. Slewing adjusts it.
    base: AtomicU64,
    /// Elapsed milliseconds at the last comparison with the wall clock.
    last_sync_ms: AtomicU64,
}

impl SlewedClock {
    /// Minimum interval between comparisons with the wall clock. Each one corrects by at most 1 ms, which gives 500 ppm.
    const SYNC_INTERVAL_MS: u64 = 2_000;

    fn from(begin: Timestamp) -> Self {
        Self {
            base: AtomicU64::new(begin.0),
            last_sync_ms: AtomicU64::new(0),
        }
    }

    fn now_at(&self, elapsed: u64, wall: impl FnOnce() -> Timestamp) -> Timestamp {
        let last_sync_ms = self.last_sync_ms.load(Ordering::Relaxed);
        let now = |base: u64| Timestamp(base.saturating_add(elapsed));
        let base = self.base.load(Ordering::Relaxed);
        let due = elapsed.saturating_sub(last_sync_ms) >= Self::SYNC_INTERVAL_MS;
        let should_slew = due
            && (self.last_sync_ms)
                .compare_exchange(last_sync_ms, elapsed, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok();
        if !should_slew {
            return now(base);
        }
        let slewed = match wall().cmp(&now(base)) {
            std::cmp::Ordering::Less => base.saturating_sub(1),
            std::cmp::Ordering::Equal => base,
            std::cmp::Ordering::Greater => base.saturating_add(1),
        };
        self.base.store(slewed, Ordering::Relaxed);
        now(slewed)
    }
}

/// Simulated time source. When set, it replaces both clocks.
#[cfg(feature = "sim")]
pub static SIMULATED: std::sync::OnceLock<fn() -> Timestamp> = std::sync::OnceLock::new();

/// Returns whether this process is a cluster simulation, in which all work must stay on one thread.
///
/// The `sim` feature alone changes no behaviour, so the simulation and the other tests share one build of the broker.
#[inline]
#[must_use]
pub fn is_simulated() -> bool {
    cfg_select! {
        feature = "sim" => SIMULATED.get().is_some(),
        _ => false,
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn wall_clock_jump_moves_no_deadline() {
        const HOUR: u64 = 3_600_000;
        const BEGIN: u64 = 10 * HOUR;
        for wall in [BEGIN + HOUR, BEGIN - HOUR, 0] {
            let clock = SlewedClock::from(Timestamp(BEGIN));
            for elapsed in (0..=HOUR).step_by(500) {
                let now = clock.now_at(elapsed, || Timestamp(wall + elapsed)).0;
                let off = now.abs_diff(BEGIN + elapsed);
                assert!(off <= elapsed / 2_000, "{off} ms after {elapsed}");
                assert!(elapsed < HOUR || off > 0, "the clock never slews");
            }
        }
    }
}
