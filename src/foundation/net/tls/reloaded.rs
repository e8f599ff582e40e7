//! Values that a handshake reads from files or from the network when the cached copy is too old.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;

use super::TlsError;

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
    pub fn new(value: T) -> Self {
        let load = std::future::ready(Arc::new(value)).boxed().shared();
        Self(Mutex::new(Some((Instant::now(), load))))
    }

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

/// Returns the files in a directory. It follows symbolic links, and leaves out hidden files.
pub(super) fn files_in(directory: &Path) -> Result<Vec<PathBuf>, TlsError> {
    let list = || -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            // A link without a target counts as a file that cannot be read.
            let is_file = entry
                .path()
                .metadata()
                .ok()
                .is_none_or(|target| target.is_file());
            if !entry.file_name().as_encoded_bytes().starts_with(b".") && is_file {
                paths.push(entry.path());
            }
        }
        Ok(paths)
    };
    list().map_err(|error| TlsError::Read {
        path: directory.to_owned(),
        error,
    })
}
