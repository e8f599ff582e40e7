//! A separate runtime for HTTP requests, so that they never block the threads that move messages.
//!
//! Listing, exporting or scraping thousands of objects runs for a long time without yielding, so a few dedicated threads poll that work.
//! Any tasks, timers and sockets that it creates still belong to the broker's runtime. Streamed responses are also produced here, at most
//! [`CHUNKS_AHEAD`] chunks ahead. This does not prevent lock contention, so handlers must still read large data in chunks.

use std::pin::Pin;
use std::sync::LazyLock;

use futures_util::{Stream, StreamExt, stream};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::context::TokioContext;

const THREADS: usize = 2;
const CHUNKS_AHEAD: usize = 1;

static HTTP_RUNTIME: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let mut builder = Builder::new_multi_thread();
    let built = builder.worker_threads(THREADS).thread_name("http").build();
    built
        .inspect_err(|error| tracing::error!(%error, "failed to start the HTTP runtime; HTTP requests will run on the broker's threads"))
        .ok()
});

/// Spawns a task on the HTTP runtime. The task keeps running if its handle is dropped.
pub fn spawn_on_http_runtime<F>(task: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    let broker = Handle::current();
    match &*HTTP_RUNTIME {
        Some(runtime) => runtime.spawn(TokioContext::new(task, broker)),
        None => broker.spawn(task),
    }
}

/// Produces a stream's items on the HTTP runtime, until the returned stream is dropped.
pub fn stream_on_http_runtime<T: Send + 'static>(
    mut items: Pin<Box<dyn Stream<Item = T> + Send>>,
) -> impl Stream<Item = T> + Send {
    let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
    drop(spawn_on_http_runtime(async move {
        while let Some(item) = items.next().await {
            if sender.send(item).await.is_err() {
                return;
            }
        }
    }));
    stream::unfold(receiver, |mut receiver| async {
        Some((receiver.recv().await?, receiver))
    })
}

#[cfg(test)]
mod test {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use super::*;

    /// The test runtime has a single thread, so blocking it would stall the other task.
    #[tokio::test]
    async fn blocking_http_task_does_not_stall_other_tasks() {
        let (release, released) = channel::<()>();
        let (started, has_started) = tokio::sync::oneshot::channel();
        let blocking = spawn_on_http_runtime(async move {
            started.send(()).unwrap();
            released.recv_timeout(Duration::from_secs(60)).is_ok()
        });
        has_started.await.unwrap();
        tokio::spawn(async move { release.send(()).unwrap() })
            .await
            .unwrap();
        assert!(blocking.await.unwrap());
    }

    #[tokio::test]
    async fn nested_tasks_and_timers_use_the_broker_runtime() {
        let broker_runtime = Handle::current().id();
        let task = spawn_on_http_runtime(async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            tokio::spawn(async { Handle::current().id() })
                .await
                .unwrap()
        });
        assert_eq!(task.await.unwrap(), broker_runtime);
    }

    #[tokio::test]
    async fn streamed_items_arrive_complete_and_in_order() {
        let items = stream_on_http_runtime(Box::pin(stream::iter(0..1000)));
        let all: Vec<i32> = items.collect().await;
        assert_eq!(all, (0..1000).collect::<Vec<_>>());
    }
}
