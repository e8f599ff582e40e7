//! Waits for a condition by polling.
//!
//! The broker is asynchronous, so a fixed sleep is either too short or wasteful. The poll interval of 10 ms affects how soon a test
//! continues, never whether it passes.

use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Calls `condition` until it returns `Some`, and returns the value.
///
/// # Panics
/// If `timeout` passes first.
pub fn eventually<T>(timeout: Duration, mut condition: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + timeout;
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(Instant::now() < end, "not true within {timeout:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// [`eventually`] for an asynchronous condition. It blocks the thread for 10 ms between polls.
///
/// # Panics
/// If `timeout` passes first.
pub async fn eventually_async<T, F: Future<Output = Option<T>>>(
    timeout: Duration,
    mut condition: impl FnMut() -> F,
) -> T {
    let end = Instant::now() + timeout;
    loop {
        if let Some(value) = condition().await {
            return value;
        }
        assert!(Instant::now() < end, "not true within {timeout:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
}
