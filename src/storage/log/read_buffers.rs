//! A pool of buffers for multi-record reads. Fresh memory pages cost more than the read itself, and an allocator that caches them per
//! thread makes draining a backlog look like a leak.
//!
//! A buffer returns to the pool when the last record read into it is dropped. At most [`POOLED_MAX`] idle buffers are kept.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

const POOLED_MAX: usize = 8;

/// A pool of equally sized buffers.
#[derive(Clone, Debug)]
pub(super) struct ReadBuffers {
    size: usize,
    free: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl ReadBuffers {
    /// Creates a pool of buffers of `size` bytes.
    pub fn new(size: usize) -> Self {
        Self {
            size,
            free: Arc::default(),
        }
    }

    /// Passes a pooled buffer to `read`, and returns as many bytes as `read` reports.
    pub fn fill<E>(&self, read: impl FnOnce(&mut [u8]) -> Result<usize, E>) -> Result<Bytes, E> {
        let mut buffer = self.free.lock().pop().unwrap_or_else(|| vec![0; self.size]);
        let len = read(&mut buffer)?.min(buffer.len());
        Ok(Bytes::from_owner(PooledBuffer {
            buffer,
            len,
            pool: self.clone(),
        }))
    }
}

struct PooledBuffer {
    buffer: Vec<u8>,
    len: usize,
    pool: ReadBuffers,
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        self.buffer.get(..self.len).unwrap_or_default()
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let mut free = self.pool.free.lock();
        if free.len() < POOLED_MAX {
            free.push(std::mem::take(&mut self.buffer));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn buffer_returns_to_the_pool_when_its_last_slice_is_dropped() {
        let buffers = ReadBuffers::new(16);
        let fill = |to: &mut [u8]| {
            to[..3].copy_from_slice(b"abc");
            Ok::<_, ()>(3)
        };
        let first = buffers.fill(fill).unwrap();
        let slice = first.slice(1..);
        let address = first.as_ptr();
        drop(first);
        assert!(buffers.free.lock().is_empty());
        assert_eq!(&slice[..], b"bc");
        drop(slice);
        assert_eq!(buffers.fill(fill).unwrap().as_ptr(), address);
    }
}
