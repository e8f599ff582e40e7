//! The tasks that run the parts of a connection's requests which have to wait.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// A connection's tasks. Dropping this aborts them.
#[derive(Default)]
pub(super) struct RequestTasks {
    running: JoinSet<()>,
    /// Cancelled when the client has left and its unfinished requests are abandoned.
    abandoned: CancellationToken,
    /// Cancelled as soon as the client has left.
    finishing: CancellationToken,
}

impl RequestTasks {
    /// Frees the memory of the tasks that have ended.
    pub fn reap(&mut self) {
        while self.running.try_join_next().is_some() {}
    }

    pub fn spawn(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        self.reap();
        self.running
            .spawn(leveret_runtime::inline::task(Box::pin(work)));
    }

    /// Wraps work that [`Self::finish`] may drop.
    pub fn abandonable<F: Future>(
        &self,
        work: F,
    ) -> impl Future<Output = Option<F::Output>> + use<F> {
        self.abandoned.clone().run_until_cancelled_owned(work)
    }

    /// Completes when [`Self::finish`] is called, so that work can skip a wait that only its client would notice.
    pub fn finishing(&self) -> impl Future<Output = ()> + Send + use<> {
        self.finishing.clone().cancelled_owned()
    }

    /// Waits for all tasks. After `limit`, it drops the work that is abandonable.
    pub async fn finish(&mut self, limit: Duration) {
        self.finishing.cancel();
        let finished = async { while self.running.join_next().await.is_some() {} };
        if tokio::time::timeout(limit, finished).await.is_err() {
            self.abandoned.cancel();
            while self.running.join_next().await.is_some() {}
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[tokio::test]
    async fn work_learns_that_the_client_has_left_before_it_is_abandoned() {
        let (mut tasks, (sender, mut receiver)) =
            (RequestTasks::default(), tokio::sync::oneshot::channel());
        let work = tasks.abandonable(tasks.finishing());
        tasks.spawn(async move { sender.send(work.await).unwrap() });
        tasks.finish(Duration::from_secs(120)).await;
        assert_eq!(receiver.try_recv(), Ok(Some(())));
    }

    #[tokio::test]
    async fn only_abandonable_work_is_dropped_after_the_limit() {
        let (mut tasks, (sender, mut receiver)) =
            (RequestTasks::default(), tokio::sync::oneshot::channel());
        let endless = tasks.abandonable(std::future::pending::<()>());
        tasks.spawn(async move { sender.send(endless.await).unwrap() });
        tasks.finish(Duration::ZERO).await;
        assert_eq!(receiver.try_recv(), Ok(None));
    }
}
