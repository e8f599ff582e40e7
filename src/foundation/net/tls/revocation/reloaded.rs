//! Values that a handshake downloads or verifies when the cached copy is too old.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;

type Load<T> = Shared<BoxFuture<'static, Arc<T>>>;

/// A cached value. Concurrent readers share one load, which runs to its end even if they go away.
#[derive(Debug)]
pub(super) struct Reloaded<T>(Mutex<Option<(Instant, Load<T>)>>);

impl<T> Default for Reloaded<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Default + Send + Sync + 'static> Reloaded<T> {
    /// Returns the value. If it is older than `age_max`, `load` first replaces it, on a thread that may block.
    pub fn get(&self, age_max: Duration, load: impl FnOnce() -> T + Send + 'static) -> Load<T> {
        let mut state = self.0.lock();
        if let Some((started, last)) = &*state
            && (started.elapsed() < age_max
                || tokio::task::unconstrained(last.clone())
                    .now_or_never()
                    .is_none())
        {
            return last.clone();
        }
        let task = tokio::task::spawn_blocking(load);
        let load = task
            .map(|value| Arc::new(value.unwrap_or_default()))
            .boxed()
            .shared();
        *state = Some((Instant::now(), load.clone()));
        load
    }
}
