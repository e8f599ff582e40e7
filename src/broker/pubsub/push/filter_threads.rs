//! Runs costly filters outside the async runtime. A topic uses one thread at a time, so its subscriptions cannot crowd out other topics.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

const THREADS_MAX: usize = 2;

/// Threads that a node's subscriptions share.
pub(super) struct FilterThreads {
    threads: Arc<Semaphore>,
    /// The turn of each topic that has a filter running or waiting, by vhost and name.
    turns: Mutex<BTreeMap<(String, String), Weak<Semaphore>>>,
}

impl FilterThreads {
    pub fn new() -> Self {
        Self {
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
            turns: Mutex::default(),
        }
    }

    /// Runs `filter` after the topic's earlier ones. Returns `None` if the node is stopping.
    pub async fn run<T: Send + 'static>(
        &self,
        vhost: &str,
        topic: &str,
        filter: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let turn = self.turn_of(vhost, topic).acquire_owned().await.ok()?;
        let thread = Arc::clone(&self.threads).acquire_owned().await.ok()?;
        // The thread keeps the permits, because it goes on if this future is dropped.
        let running = tokio::task::spawn_blocking(move || (filter(), turn, thread).0);
        running.await.ok()
    }

    fn turn_of(&self, vhost: &str, topic: &str) -> Arc<Semaphore> {
        let (mut turns, key) = (self.turns.lock(), (vhost.to_owned(), topic.to_owned()));
        turns.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            turns.retain(|_, turn| turn.strong_count() > 0);
            let turn = Arc::new(Semaphore::new(1));
            turns.insert(key, Arc::downgrade(&turn));
            turn
        })
    }
}

#[cfg(test)]
mod test {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn topic_with_many_waiting_filters_does_not_delay_another() {
        let threads = FilterThreads::new();
        let gate = Arc::new(tokio::sync::RwLock::new(()));
        let closed = gate.write().await;
        let blocked = (0..THREADS_MAX * 2).map(|_| {
            let gate = Arc::clone(&gate);
            threads.run("/", "busy", move || drop(gate.blocking_read()))
        });
        let mut blocked = Box::pin(futures_util::future::join_all(blocked));
        assert!(blocked.as_mut().now_or_never().is_none());
        let other = tokio::time::timeout(
            std::time::Duration::from_secs(60),
            threads.run("/", "other", || 7),
        );
        assert_eq!(other.await, Ok(Some(7)));
        drop(closed);
        assert_eq!(blocked.await, [Some(()); THREADS_MAX * 2]);
    }
}
