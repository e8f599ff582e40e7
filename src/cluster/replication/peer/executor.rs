//! Runs the HTTP/2 tasks of inter-node connections [inline](leveret_runtime::inline), so that an entry passes from Raft to a socket, and
//! from a socket to Raft, without waking another thread.

/// The executor for hyper and tonic.
#[derive(Clone, Copy)]
pub(super) struct InlineExecutor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for InlineExecutor {
    fn execute(&self, task: F) {
        tokio::spawn(leveret_runtime::inline::task(Box::pin(task)));
    }
}
