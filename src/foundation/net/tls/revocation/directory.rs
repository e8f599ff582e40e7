//! The revocation lists in directories. All listeners and links share them, so they outlast a connection and a reload.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::READ_INTERVAL;
use super::list::{FileLists, RevocationList};
use crate::tls::reloaded::{Reloaded, files_in};
use crate::tls::{TlsError, files};

/// Only the node's configuration names directories.
static DIRECTORIES: Mutex<BTreeMap<PathBuf, Arc<ListDirectory>>> = Mutex::new(BTreeMap::new());

/// The lists of a file stay in use while it cannot be read.
#[derive(Debug, Default)]
pub(super) struct ListDirectory {
    path: PathBuf,
    files: Mutex<BTreeMap<PathBuf, FileLists>>,
    reload: Reloaded<()>,
}

impl ListDirectory {
    pub fn open(path: &Path) -> Result<Arc<Self>, TlsError> {
        let new = || {
            Arc::new(Self {
                path: path.to_owned(),
                ..Self::default()
            })
        };
        let directory = Arc::clone(
            DIRECTORIES
                .lock()
                .entry(path.to_owned())
                .or_insert_with(new),
        );
        directory.read().map(|()| directory)
    }

    fn read(&self) -> Result<(), TlsError> {
        let paths = files_in(&self.path)?;
        for path in &paths {
            let bytes = files::read(path).map_err(|error| error.to_string());
            match bytes.and_then(|bytes| RevocationList::parse_all(&bytes)) {
                // A directory may also hold certificates.
                Ok(lists) if lists.is_empty() => {}
                Ok(lists) => drop(self.files.lock().insert(path.clone(), lists.into())),
                Err(error) => {
                    tracing::warn!(source = %path.display(), error, "failed to load a certificate revocation list")
                }
            }
        }
        self.files.lock().retain(|path, _| paths.contains(path));
        Ok(())
    }

    pub async fn current_lists(self: &Arc<Self>) -> Vec<FileLists> {
        let directory = Arc::clone(self);
        let read = move || {
            if let Err(error) = directory.read() {
                tracing::warn!(%error, "failed to read the certificate revocation lists");
            }
        };
        self.reload.get(READ_INTERVAL, read).await;
        self.files.lock().values().cloned().collect()
    }
}
