//! Options for opening a log.

use std::sync::Arc;

use super::hosted_writer::WriterHost;

/// The settings of a log.
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// Size at which a segment is sealed, bytes; a multiple of 4096.
    pub segment_size_bytes: u64,
    /// Size of the tail cache of durable records, in bytes.
    pub cache_bytes: usize,
    /// Size of the cache of records read from disk, and of the cache of blocks, in bytes.
    pub read_cache_bytes: usize,
    /// Whether to use direct I/O for writes if the file system supports it.
    pub direct: bool,
    /// The number of zero-filled segments to preallocate.
    pub spare_segments: usize,
    /// Whether opening fails if the newest segment is missing, because acknowledged records may be lost with it.
    pub require_newest_segment: bool,
    /// The host that drives the writer. If `None`, the writer has its own thread.
    pub host: Option<Arc<dyn WriterHost>>,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            segment_size_bytes: 64 << 20,
            cache_bytes: 16 << 20,
            read_cache_bytes: 8 << 20,
            direct: true,
            spare_segments: 1,
            require_newest_segment: false,
            host: None,
        }
    }
}
