//! Log errors.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The error of a log operation. Cheap to clone, because one failed sync is reported to many callers.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LogError {
    /// A file operation failed.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: Arc<io::Error>,
    },
    /// The disk is full.
    #[error("{path}: no space left on the disk")]
    DiskFull {
        /// The file that could not grow.
        path: PathBuf,
    },
    /// An earlier write or sync failed, so nothing is written any more. After a failed fsync the kernel may have
    /// dropped the dirty pages and call the next one a success (Rebello et al., "Can Applications Recover from fsync
    /// Failures?", USENIX ATC 2020), so it is never tried again.
    #[error(
        "the log accepts no more writes because an earlier write or fsync failed: check the disk, then restart the node"
    )]
    Poisoned,
    /// Data that was once durable failed validation.
    #[error("{path}: damaged at byte {offset}, records {first} to {last}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The offset at which the damage begins.
        offset: u64,
        /// First record index that may be lost.
        first: u64,
        /// Last record index that may be lost; `u64::MAX` if unknown.
        last: u64,
    },
    /// The newest segment was created but is now missing.
    #[error("the segment file {path} is missing; it held the records from {first} on")]
    NewestSegmentMissing {
        /// The file.
        path: PathBuf,
        /// The first record that may have been in it.
        first: u64,
    },
    /// The record was deleted with its segment, or dropped by a compaction.
    #[error("log record {index} has been deleted")]
    Gone {
        /// Its index.
        index: u64,
    },
    /// No such record was ever appended, or it was truncated.
    #[error("the log has no record {index}")]
    Missing {
        /// Its index.
        index: u64,
    },
    /// A record's header or payload is too long for the segment format.
    #[error("log record {index} is too large for the segment format")]
    TooLarge {
        /// Its index.
        index: u64,
    },
    /// A record does not follow the last one.
    #[error("log record {index} is out of order; expected record {expected}")]
    NotContiguous {
        /// Its index.
        index: u64,
        /// The expected index.
        expected: u64,
    },
    /// The segment is still being written, holds unpurged records, or does not exist.
    #[error("the segment that starts at record {first} is still in use, or does not exist")]
    SegmentInUse {
        /// The requested first index.
        first: u64,
    },
    /// Another snapshot installation is in progress.
    #[error("another snapshot is already being installed")]
    Installing,
    /// The log was closed.
    #[error("the log is closed")]
    Closed,
    /// The file has a version or kind this program does not know.
    #[error("{path} has an unknown format; a newer release may have written it")]
    Format {
        /// The file.
        path: PathBuf,
    },
}

impl LogError {
    /// Wraps an I/O error with the path that it concerns.
    pub(super) fn io(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        if source.kind() == io::ErrorKind::StorageFull {
            return Self::DiskFull { path };
        }
        Self::Io {
            path,
            source: Arc::new(source),
        }
    }
}
