//! Runs the parts of a connection's requests which have to wait, and collects their results.

use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use leveret_runtime::BoxedTask;

use crate::node::inbox::{InboxSender, TaskInbox};
use crate::work::Posted;

/// A connection's tasks. Dropping this aborts them.
pub(crate) struct RequestTasks {
    running: JoinSet<()>,
    /// Work that only waits for replies. Spawning it as a task would wake another thread.
    waiting: Vec<BoxedTask<Option<Posted>>>,
    posted: TaskInbox<Posted>,
    waker: Waker,
    /// Cancelled when the client has left and its unfinished requests are abandoned.
    abandoned: CancellationToken,
    /// Cancelled as soon as the client has left.
    finishing: CancellationToken,
}

impl RequestTasks {
    /// `waker` is called when [`Self::take_results`] may have something to return.
    pub fn new(waker: Waker) -> Self {
        Self {
            running: JoinSet::new(),
            waiting: Vec::new(),
            posted: TaskInbox::new(waker.clone()),
            waker,
            abandoned: CancellationToken::new(),
            finishing: CancellationToken::new(),
        }
    }

    /// Frees the memory of the tasks that have ended.
    pub fn reap(&mut self) {
        while self.running.try_join_next().is_some() {}
    }

    pub fn sender(&self) -> InboxSender<Posted> {
        self.posted.sender()
    }

    /// Runs work in a task of its own. It runs to its end, even if the client leaves.
    pub fn spawn(&mut self, work: impl Future<Output = Option<Posted>> + Send + 'static) {
        let results = self.sender();
        self.reap();
        self.running
            .spawn(leveret_runtime::inline::task(Box::pin(async move {
                if let Some(posted) = work.await {
                    results.send(posted);
                }
            })));
    }

    /// Like [`Self::spawn`], for work that [`Self::finish`] may drop. Dropping it withdraws its commands.
    pub fn spawn_abandonable(&mut self, work: impl Future<Output = Posted> + Send + 'static) {
        self.spawn(self.abandoned.clone().run_until_cancelled_owned(work));
    }

    /// Like [`Self::spawn`], for frequent work that only waits for replies. The connection polls it itself.
    pub fn wait_for(&mut self, work: impl Future<Output = Option<Posted>> + Send + 'static) {
        let mut work: BoxedTask<Option<Posted>> = Box::pin(work);
        match work.as_mut().poll(&mut Context::from_waker(&self.waker)) {
            Poll::Pending => self.waiting.push(work),
            Poll::Ready(None) => {}
            // The front end expects its answer only after it has made the request.
            Poll::Ready(Some(posted)) => self.sender().send(posted),
        }
    }

    /// Returns the results that have become available.
    pub fn take_results(&mut self) -> Vec<Posted> {
        let (mut results, mut context) = (self.posted.take(), Context::from_waker(&self.waker));
        self.waiting.retain_mut(|work| {
            let Poll::Ready(posted) = work.as_mut().poll(&mut context) else {
                return true;
            };
            results.extend(posted);
            false
        });
        results
    }

    /// Completes when [`Self::finish`] is called, so that work can skip a wait that only its client would notice.
    pub fn finishing(&self) -> impl Future<Output = ()> + Send + use<> {
        self.finishing.clone().cancelled_owned()
    }

    /// Waits for all work. After `limit`, it drops the work that is abandonable.
    pub async fn finish(&mut self, limit: Duration) {
        for work in std::mem::take(&mut self.waiting) {
            self.spawn(work);
        }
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
        let mut tasks = RequestTasks::new(Waker::noop().clone());
        let has_left = tasks.finishing();
        tasks.spawn_abandonable(async move {
            has_left.await;
            Posted::AllClosed
        });
        tasks.finish(Duration::from_secs(120)).await;
        assert_eq!(tasks.take_results().len(), 1);
    }

    #[tokio::test]
    async fn only_abandonable_work_is_dropped_after_the_limit() {
        let mut tasks = RequestTasks::new(Waker::noop().clone());
        let abandoned = tasks.abandoned.clone().cancelled_owned();
        tasks.spawn_abandonable(std::future::pending());
        tasks.wait_for(async move {
            abandoned.await;
            Some(Posted::AllClosed)
        });
        assert!(tasks.take_results().is_empty());
        tasks.finish(Duration::ZERO).await;
        assert_eq!(tasks.take_results().len(), 1);
    }
}
