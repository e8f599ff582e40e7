//! Runs the requests to one backend within its limits, and records whether they succeed.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use leveret_runtime::Supervisor;

use crate::backend::{BackendRefusal, BackendResult};

/// The longest that a caller waits for a backend that is already failing, so that the next backend in a chain gets its turn in time.
const FAILING_WAIT_MAX: Duration = Duration::from_secs(2);

/// The state of a backend on this node, for metrics and `leveret doctor`.
#[derive(Clone, Debug, Default)]
pub struct BackendStatus {
    /// The backend's name in `auth_backends`.
    pub backend: &'static str,
    /// The name of the OAuth 2 provider, if there are several.
    pub provider: String,
    /// The number of requests to its server.
    pub requests: u64,
    /// The number of those that failed or timed out.
    pub failures: u64,
    /// The total duration of the requests.
    pub duration: Duration,
    /// If the last request failed: when the failures began, and the last error.
    pub failing: Option<(Instant, String)>,
}

pub(crate) struct BackendHealth {
    status: Mutex<BackendStatus>,
    permits: Arc<Semaphore>,
    pub timeout: Duration,
    pub supervisor: Supervisor,
}

impl BackendHealth {
    /// Further requests wait while `concurrency` are running.
    pub fn new(
        backend: &'static str,
        provider: &str,
        concurrency: usize,
        timeout: Duration,
        supervisor: &Supervisor,
    ) -> Arc<Self> {
        Arc::new(Self {
            status: Mutex::new(BackendStatus {
                backend,
                provider: provider.to_owned(),
                ..BackendStatus::default()
            }),
            permits: Arc::new(Semaphore::new(concurrency)),
            timeout,
            supervisor: supervisor.clone(),
        })
    }

    pub fn status(&self) -> BackendStatus {
        self.status.lock().clone()
    }

    /// Runs a request in a task of its own. Its outcome is therefore recorded even if the client gives up first, and a malformed response
    /// that makes a library panic only fails this request.
    pub async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        request: impl Future<Output = BackendResult<T>> + Send + 'static,
    ) -> BackendResult<T> {
        let Some((_, error)) = self.status().failing else {
            return self.run_to_its_end(request).await;
        };
        let result = tokio::time::timeout(FAILING_WAIT_MAX, self.run_to_its_end(request)).await;
        result.unwrap_or(Err(BackendRefusal::Failed(error)))
    }

    async fn run_to_its_end<T: Send + 'static>(
        self: &Arc<Self>,
        request: impl Future<Output = BackendResult<T>> + Send + 'static,
    ) -> BackendResult<T> {
        let (started, limit) = (Instant::now(), self.timeout);
        let timed_out = move || BackendRefusal::timed_out(limit);
        let Ok(Ok(permit)) =
            timeout_at(started + limit, Arc::clone(&self.permits).acquire_owned()).await
        else {
            self.record(started, Some(&timed_out()));
            return Err(timed_out());
        };
        let health = Arc::clone(self);
        let task = self
            .supervisor
            .spawn_cancellable("authentication request", async move {
                let result = timeout_at(started + limit, request)
                    .await
                    .unwrap_or_else(|_| Err(timed_out()));
                drop(permit);
                health.record(started, result.as_ref().err());
                result
            });
        match task.await {
            Ok(result) => {
                result.unwrap_or_else(|| Err(BackendRefusal::failed("the node is stopping")))
            }
            Err(_) => {
                let error = BackendRefusal::failed("the server's response is malformed");
                self.record(started, Some(&error));
                Err(error)
            }
        }
    }

    fn record(&self, started: Instant, refusal: Option<&BackendRefusal>) {
        let mut status = self.status.lock();
        status.requests += 1;
        status.duration += started.elapsed();
        let (backend, before) = (status.backend, status.failing.take());
        match (refusal, before) {
            (Some(BackendRefusal::Failed(error)), before) => {
                if before.is_none() {
                    tracing::warn!(
                        backend,
                        error,
                        "an authentication backend is failing, so requests that depend on it are denied"
                    );
                }
                status.failures += 1;
                status.failing = Some((before.map_or(started, |(since, _)| since), error.clone()));
            }
            (_, Some(_)) => tracing::info!(backend, "an authentication backend is working again"),
            (_, None) => {}
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_is_recorded_although_the_client_has_left() {
        let health = BackendHealth::new(
            "http",
            "",
            1,
            Duration::from_secs(15),
            &Supervisor::default(),
        );
        let request = health.run(std::future::pending::<BackendResult<()>>());
        assert!(
            tokio::time::timeout(Duration::from_secs(10), request)
                .await
                .is_err()
        );
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert_eq!(
            health.status().failing.unwrap().1,
            "no response within 15000 ms"
        );
        let denied = health
            .run(async { Err::<(), _>(BackendRefusal::denied("no")) })
            .await;
        assert_eq!(denied, Err(BackendRefusal::denied("no")));
        let status = health.status();
        assert_eq!(
            (status.requests, status.failures, status.failing),
            (2, 1, None)
        );
    }
}
