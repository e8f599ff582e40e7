//! Logs what startup is waiting for, if it takes long.
//!
//! Otherwise an operator could not distinguish a normal wait for peers from one that will never end. [`log_slow_wait`] wraps each step that
//! may be slow. It never times out: a node waits until it is stopped.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::outbox::Outbox;
use leveret_raft::Group;
use leveret_runtime::Backoff;

/// The delay before the first log line, and the longest interval between two.
const FIRST_LOG_AFTER: Duration = Duration::from_secs(5);
const LOG_INTERVAL_MAX: Duration = Duration::from_secs(40);

/// Awaits `wait`. After [`FIRST_LOG_AFTER`], logs the description from `what`, and repeats it at doubling intervals. The first line is not
/// a warning, because nodes that are started in sequence normally wait for each other.
pub async fn log_slow_wait<T>(what: impl Fn() -> String, wait: impl Future<Output = T>) -> T {
    log_slow_wait_after(FIRST_LOG_AFTER, what, wait).await
}

async fn log_slow_wait_after<T>(
    first: Duration,
    what: impl Fn() -> String,
    wait: impl Future<Output = T>,
) -> T {
    let mut wait = pin!(wait);
    let (begin, mut backoff, mut logged) =
        (Instant::now(), Backoff::new(first, LOG_INTERVAL_MAX), false);
    loop {
        if let Ok(done) = timeout(backoff.next_pause(), &mut wait).await {
            if logged {
                tracing::info!(seconds = begin.elapsed().as_secs(), "startup continues");
            }
            return done;
        }
        let (seconds, what) = (begin.elapsed().as_secs(), what());
        match logged {
            true => tracing::warn!(seconds, "startup is waiting: {what}"),
            false => tracing::info!(seconds, "startup is waiting: {what}"),
        }
        logged = true;
    }
}

/// Describes a set and the pipe to it, while the node waits for a reply from its leader.
pub fn describe_set<R>(group: Option<&Group>, outbox: &Outbox<R>) -> String {
    let (set, (bytes, in_flight)) = (outbox.set(), outbox.depth());
    let pipe = format!("{in_flight} batches in flight, {bytes} bytes to send");
    match group {
        Some(group) => format!("set {set}: {}; {pipe}", describe_group(group)),
        None => format!("set {set}: no replica on this node; {pipe}"),
    }
}

/// Describes a replica's Raft state.
pub fn describe_group(group: &Group) -> String {
    let metrics = group.metrics();
    let index = |index: Option<u64>| index.unwrap_or(0);
    let leader = match metrics.leader {
        Some(node) => format!("leader is node {node}"),
        None => "no leader".to_owned(),
    };
    format!(
        "{leader} in term {}, applied {}, committed {}, last entry {}",
        metrics.term,
        index(metrics.applied),
        index(metrics.committed),
        index(metrics.last_log),
    )
}

#[cfg(test)]
mod test {
    use super::*;
    use std::cell::Cell;
    use tokio::sync::Notify;

    #[tokio::test]
    async fn long_wait_is_logged_repeatedly_and_short_wait_is_not() {
        let (logged, thrice) = (Cell::new(0), Notify::new());
        let what = || {
            logged.set(logged.get() + 1);
            if logged.get() == 3 {
                thrice.notify_one();
            }
            "a test".to_owned()
        };
        let long = log_slow_wait_after(Duration::from_millis(1), what, thrice.notified());
        long.await;
        assert_eq!(logged.get(), 3);
        assert_eq!(log_slow_wait(what, std::future::ready(7)).await, 7);
        assert_eq!(logged.get(), 3);
    }
}
