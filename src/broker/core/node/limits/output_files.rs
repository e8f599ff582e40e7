//! Files for the output that a client has not accepted, and that the [memory budget](super::memory) has no room for.
//!
//! A message that has been begun cannot be taken back from a socket, so its rest has to be kept somewhere. A file is open only during one
//! operation, so that stalled clients use no further descriptors.

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use tokio::task::spawn_blocking;

use super::alarm::AlarmLimits;
use super::resources::disk_free;

/// The directory for these files.
#[derive(Debug)]
pub struct OutputFiles {
    dir: PathBuf,
    limits: AlarmLimits,
    next_number: AtomicU64,
}

impl OutputFiles {
    /// Deletes the files of an earlier process.
    pub(super) async fn create(limits: AlarmLimits) -> Self {
        let dir = limits.data_dir.join("unsent");
        let old = dir.clone();
        if let Ok(Err(error)) = spawn_blocking(|| std::fs::remove_dir_all(old)).await
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot delete {}", dir.display());
        }
        Self {
            dir,
            limits,
            next_number: AtomicU64::new(0),
        }
    }

    /// Writes output to a new file.
    ///
    /// # Errors
    /// Less than half of the disk alarm's limit would stay free, or the file cannot be written.
    pub async fn write(&self, output: Bytes) -> io::Result<OutputFile> {
        let number = self.next_number.fetch_add(1, Relaxed);
        let (dir, limits) = (self.dir.clone(), self.limits.clone());
        let write = move || {
            let size = output.len() as u64;
            // Consumers must go on during a disk alarm, because only they can end it.
            if disk_free(&limits.data_dir) < size + limits.disk_free_bytes() / 2 {
                return Err(ErrorKind::StorageFull.into());
            }
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            let file = OutputFile {
                path: dir.join(number.to_string()),
                size,
                sent: 0,
            };
            std::fs::write(&file.path, output)?;
            Ok(file)
        };
        spawn_blocking(write).await?
    }
}

/// Output in a file. Dropping this deletes the file.
#[derive(Debug)]
pub struct OutputFile {
    path: PathBuf,
    size: u64,
    sent: u64,
}

impl OutputFile {
    /// Returns the number of bytes that have not been sent.
    #[must_use]
    pub fn unsent_bytes(&self) -> usize {
        (self.size - self.sent) as usize
    }

    /// Returns up to `count` of them.
    ///
    /// # Errors
    /// The file cannot be read.
    pub async fn read(&self, count: usize) -> io::Result<Vec<u8>> {
        let (path, at, count) = (self.path.clone(), self.sent, count.min(self.unsent_bytes()));
        let read = move || {
            let mut bytes = vec![0; count];
            File::open(path)?.read_exact_at(&mut bytes, at)?;
            Ok(bytes)
        };
        spawn_blocking(read).await?
    }

    /// Notes that the first `count` of them have been sent.
    pub fn advance(&mut self, count: usize) {
        self.sent += count as u64;
    }
}

impl Drop for OutputFile {
    fn drop(&mut self) {
        // The next start deletes a file that is left.
        let path = std::mem::take(&mut self.path);
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            drop(runtime.spawn_blocking(|| std::fs::remove_file(path)));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[tokio::test]
    async fn output_is_read_in_order_and_never_fills_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let limits = AlarmLimits::new(0, 0, dir.path().to_owned());
        let files = OutputFiles::create(limits.clone()).await;
        let mut file = files.write(Bytes::from("abcdef")).await.unwrap();
        file.advance(2);
        assert_eq!(file.read(3).await.unwrap(), b"cde");
        assert_eq!(file.read(100).await.unwrap(), b"cdef");

        limits.set_disk_free_bytes(u64::MAX);
        let refused = files.write(Bytes::from("g")).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::StorageFull);

        OutputFiles::create(limits).await;
        assert!(!file.path.exists(), "a restart deletes it");
    }
}
