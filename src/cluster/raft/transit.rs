//! Records that the bytes of a large message are still moving between nodes.
//!
//! A message may take any time on a slow link. A timeout on its path therefore runs from its last progress, and not from its start.

use std::pin::pin;
use std::time::Duration;

use futures_util::{Stream, stream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The time at which a message in transit last made progress. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct TransitProgress(watch::Sender<Option<Instant>>);

impl TransitProgress {
    /// Records that bytes have just moved.
    pub fn record(&self) {
        self.0.send_replace(Some(Instant::now()));
    }

    /// Returns the time of the last progress, or `start` if that is later.
    #[must_use]
    pub fn last_since(&self, start: Instant) -> Instant {
        self.0.borrow().map_or(start, |last| last.max(start))
    }

    /// Yields an item whenever there has been progress since the previous one.
    pub fn changes(&self) -> impl Stream<Item = ()> + Send + use<> {
        stream::unfold(self.0.subscribe(), |mut last| async {
            last.changed().await.ok().map(|()| ((), last))
        })
    }

    /// Returns the output of `future`, or `None` once there has been no progress for `limit`.
    pub async fn timeout<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        let (mut future, mut since) = (pin!(future), Instant::now());
        loop {
            match timeout_at(since + limit, &mut future).await {
                Ok(output) => return Some(output),
                Err(_) if self.last_since(since) == since => return None,
                Err(_) => since = self.last_since(since),
            }
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_runs_from_the_last_progress() {
        let (progress, begin) = (TransitProgress::default(), Instant::now());
        let stalls = async {
            for _ in 0..10 {
                tokio::time::sleep(Duration::from_secs(2)).await;
                progress.record();
            }
            std::future::pending::<()>().await;
        };
        assert_eq!(progress.timeout(Duration::from_secs(5), stalls).await, None);
        assert_eq!(begin.elapsed().as_secs(), 25);
    }
}
