//! Task spawning. All tasks are spawned here, so that they are named, counted and awaited at shutdown.

pub mod audit;
mod backoff;
pub mod inline;
mod lazy_timer;
mod log_limit;

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinHandle};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

pub use backoff::Backoff;
pub use lazy_timer::LazyTimer;
pub use log_limit::LogLimit;

/// A task whose code is compiled in the crate that boxes it, at that crate's optimisation level.
pub type BoxedTask<T = ()> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Spawns tasks and stops them at shutdown.
#[derive(Clone, Debug, Default)]
pub struct Supervisor {
    tracker: TaskTracker,
    by_name: Arc<Mutex<BTreeMap<&'static str, TaskTracker>>>,
    /// All running tasks, and some that have ended.
    spawned: Arc<Mutex<Vec<AbortHandle>>>,
    stop: CancellationToken,
}

impl Supervisor {
    /// Spawns a task that ends by itself or when [`Self::stopping`] completes. `name` is used in the log.
    pub fn spawn<F>(&self, name: &'static str, task: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.spawn_boxed(name, Box::pin(task))
    }

    /// Like [`Self::spawn`], for a task on the message path. The threads that wake it may poll it: see [`inline`].
    pub fn spawn_inline<F>(&self, name: &'static str, task: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.spawn_boxed(name, inline::task(Box::pin(task)))
    }

    /// Tasks are boxed, so that tokio's task code is compiled once for each output type instead of once for each task.
    fn spawn_boxed<T: Send + 'static>(
        &self,
        name: &'static str,
        task: BoxedTask<T>,
    ) -> JoinHandle<T> {
        let token = self.track(name);
        let handle = self.tracker.spawn(async move {
            let _token = token;
            task.await
        });
        let mut spawned = self.spawned.lock();
        if spawned.len() > 2 * self.tracker.len() {
            spawned.retain(|task| !task.is_finished());
        }
        spawned.push(handle.abort_handle());
        handle
    }

    fn track(&self, name: &'static str) -> TaskTrackerToken {
        tracing::trace!(task = name, "task starts");
        self.by_name.lock().entry(name).or_default().token()
    }

    /// Spawns a task that is cancelled at its current await point on shutdown. Use it for work that waits on broker sets and can be redone
    /// later: during shutdown, empty pipes accept no commands and remote broker sets deliver no results.
    pub fn spawn_cancellable<F>(&self, name: &'static str, task: F) -> JoinHandle<Option<F::Output>>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let task: BoxedTask<F::Output> = Box::pin(task);
        self.spawn(
            name,
            self.stop.child_token().run_until_cancelled_owned(task),
        )
    }

    /// Returns the names of the tasks that are still running.
    #[must_use]
    pub fn running(&self) -> Vec<&'static str> {
        let all = self.by_name.lock();
        let running = all.iter().filter(|(_, tasks)| !tasks.is_empty());
        running.map(|(name, _)| *name).collect()
    }

    /// Completes when shutdown begins.
    pub async fn stopping(&self) {
        self.stop.cancelled().await;
    }

    /// Like [`Self::stopping`], but the future may outlive this handle, and polling it takes no shared lock.
    pub fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        self.stop.child_token().cancelled_owned()
    }

    /// Whether shutdown has begun.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Signals all tasks to stop and waits up to `limit` for them. Returns whether all of them ended.
    pub async fn stop(&self, limit: std::time::Duration) -> bool {
        self.stop.cancel();
        self.tracker.close();
        tokio::time::timeout(limit, self.tracker.wait())
            .await
            .is_ok()
    }

    /// Cancels the tasks that are still running, at their current await points.
    pub fn abort(&self) {
        let spawned = std::mem::take(&mut *self.spawned.lock());
        spawned.iter().for_each(AbortHandle::abort);
    }
}

#[cfg(test)]
mod test {
    use std::future::pending;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn stop_cancels_cancellable_tasks_and_stuck_tasks_are_listed() {
        let supervisor = Supervisor::default();
        let cancellable = supervisor.spawn_cancellable("cancellable", pending::<()>());
        supervisor.spawn("stuck", pending::<()>());
        assert_eq!(
            supervisor
                .spawn_cancellable("done", async { 7 })
                .await
                .unwrap(),
            Some(7)
        );
        assert_eq!(supervisor.running(), ["cancellable", "stuck"]);
        assert!(!supervisor.stop(Duration::ZERO).await);
        assert_eq!(cancellable.await.unwrap(), None);
        assert_eq!(supervisor.running(), ["stuck"]);
    }

    #[tokio::test]
    async fn abort_drops_a_stuck_task_and_finished_tasks_are_forgotten() {
        let (supervisor, resource) = (Supervisor::default(), Arc::new(()));
        let held = Arc::clone(&resource);
        let stuck = supervisor.spawn_inline("stuck", async move {
            pending::<()>().await;
            drop(held);
        });
        for _ in 0..100 {
            supervisor.spawn("done", async {}).await.unwrap();
        }
        assert!(supervisor.spawned.lock().len() < 10);
        supervisor.abort();
        assert!(stuck.await.unwrap_err().is_cancelled());
        assert_eq!(Arc::strong_count(&resource), 1);
    }
}
