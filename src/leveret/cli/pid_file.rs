//! The file that tells init scripts the ID of the server process.

use std::path::PathBuf;

use leveret::config::Loaded;

/// A PID file, which is deleted when this value is dropped.
pub struct PidFile(PathBuf);

impl PidFile {
    /// Writes the file that `RABBITMQ_PID_FILE` specifies or, with `by_default`, the one that RabbitMQ would write. Call it only while the
    /// data directory is locked, so that a second start cannot replace the file of a running node. Returns the file if it must be deleted.
    ///
    /// # Errors
    /// The specified file cannot be written, for another reason than a full disk.
    pub fn write(loaded: &Loaded, by_default: bool) -> Result<Option<Self>, String> {
        let specified = loaded.process.pid_file.clone();
        let is_specified = specified.is_some();
        let Some(path) = specified.or_else(|| by_default.then(|| default_path(loaded))) else {
            return Ok(None);
        };
        let directory = path.parent().map_or(Ok(()), std::fs::create_dir_all);
        match directory.and_then(|()| std::fs::write(&path, std::process::id().to_string())) {
            Ok(()) if loaded.process.keep_pid_file => Ok(None),
            Ok(()) => Ok(Some(Self(path))),
            // Consumers can free space only if the node starts.
            Err(error) if is_specified && error.kind() != std::io::ErrorKind::StorageFull => Err(
                format!("cannot write the PID file {}: {error}", path.display()),
            ),
            Err(error) => {
                tracing::info!(file = %path.display(), %error, "running without a PID file; RABBITMQ_PID_FILE selects another location");
                Ok(None)
            }
        }
    }
}

fn default_path(loaded: &Loaded) -> PathBuf {
    let stem = match &loaded.process.data_base {
        Some(base) => base.join(&loaded.config.node_name),
        // Collecting the components removes a trailing slash.
        None => loaded.config.data_dir.components().collect(),
    };
    let mut path = stem.into_os_string();
    path.push(".pid");
    path.into()
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // The init script may have deleted the file already.
        drop(std::fs::remove_file(&self.0));
    }
}
