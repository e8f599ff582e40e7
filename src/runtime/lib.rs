//! The only place that spawns tasks: named, counted, and awaited at shutdown; and pairs of sockets, which tokio has none of.

pub mod audit;

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Two sockets of the loopback interface that are each other's peers: the listener between them lives for one connection
/// and takes the one that was made here.
///
/// # Errors
/// What the system says.
pub async fn socket_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let client = TcpStream::connect(listener.local_addr()?).await?;
    let own = client.local_addr()?;
    loop {
        let (server, peer) = listener.accept().await?;
        // Another process may have found the port.
        if peer == own {
            client.set_nodelay(true)?;
            server.set_nodelay(true)?;
            return Ok((client, server));
        }
    }
}

/// Spawns tasks and ends them.
#[derive(Clone, Debug, Default)]
pub struct Supervisor {
    tracker: TaskTracker,
    by_name: Arc<Mutex<BTreeMap<&'static str, TaskTracker>>>,
    stop: CancellationToken,
}

impl Supervisor {
    /// Spawns a task that ends by itself, or upon [`Self::stopping`]. `name` is for the log.
    pub fn spawn<F>(&self, name: &'static str, task: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        tracing::trace!(task = name, "task starts");
        let task = self
            .by_name
            .lock()
            .entry(name)
            .or_default()
            .track_future(task);
        self.tracker.spawn(task)
    }

    /// Spawns a task that is dropped wherever it waits when the node is asked to stop. For all that asks sets and can be done later
    /// as well: from then on, pipes that are empty take nothing more, and sets elsewhere are not heard.
    pub fn spawn_chore<F>(&self, name: &'static str, task: F) -> JoinHandle<Option<F::Output>>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.spawn(
            name,
            self.stop.child_token().run_until_cancelled_owned(task),
        )
    }

    /// The names of the tasks that have not ended.
    #[must_use]
    pub fn running(&self) -> Vec<&'static str> {
        let all = self.by_name.lock();
        let running = all.iter().filter(|(_, tasks)| !tasks.is_empty());
        running.map(|(name, _)| *name).collect()
    }

    /// Completes when the node is asked to stop.
    pub async fn stopping(&self) {
        self.stop.cancelled().await;
    }

    /// As [`Self::stopping`], for who outlives this handle, or polls often: that takes no lock which others share.
    pub fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        self.stop.child_token().cancelled_owned()
    }

    /// Whether the node was asked to stop.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Asks every task to stop and waits for them, at most `limit`. Returns whether all ended.
    pub async fn stop(&self, limit: std::time::Duration) -> bool {
        self.stop.cancel();
        self.tracker.close();
        tokio::time::timeout(limit, self.tracker.wait())
            .await
            .is_ok()
    }
}

#[cfg(test)]
mod test {
    use std::future::pending;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_chore_ends_with_the_stop_and_a_task_that_does_not_is_named() {
        let supervisor = Supervisor::default();
        let chore = supervisor.spawn_chore("chore", pending::<()>());
        supervisor.spawn("stuck", pending::<()>());
        assert_eq!(
            supervisor.spawn_chore("done", async { 7 }).await.unwrap(),
            Some(7)
        );
        assert_eq!(supervisor.running(), ["chore", "stuck"]);
        assert!(!supervisor.stop(Duration::ZERO).await);
        assert_eq!(chore.await.unwrap(), None);
        assert_eq!(supervisor.running(), ["stuck"]);
    }
}
