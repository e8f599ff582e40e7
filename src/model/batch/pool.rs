//! Buffers for what peers send, recycled: fresh pages cost more than filling them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

/// Payloads below this are too small to be worth a pooled buffer.
const POOL_FROM: usize = 1 << CLASS_FIRST;
/// Buffers are pooled by powers of two, from 4 KiB to 4 MiB; larger ones go back to the allocator.
const CLASS_FIRST: u32 = 12;
const CLASSES: usize = 11;
/// Bytes of unused buffers kept in all, and of one power of two, which leaves room for others.
const KEPT_BYTES_MAX: usize = 16 * 1024 * 1024;
const KEPT_OF_A_SIZE_MAX: usize = KEPT_BYTES_MAX / 2;

/// Recycled buffers.
#[derive(Clone, Debug, Default)]
pub struct BufferPool(Arc<Kept>);

#[derive(Debug, Default)]
struct Kept {
    /// By size.
    free: [Mutex<Vec<Vec<u8>>>; CLASSES],
    bytes: AtomicUsize,
}

impl BufferPool {
    /// An empty buffer of at least `size` bytes, at most twice that.
    fn take(&self, size: usize) -> Vec<u8> {
        let class = size.next_power_of_two().ilog2().max(CLASS_FIRST);
        let pooled = self.class(class).and_then(|free| free.lock().pop());
        match pooled {
            Some(buffer) => {
                self.0.bytes.fetch_sub(1 << class, Ordering::Relaxed);
                buffer
            }
            None => Vec::with_capacity(1 << class),
        }
    }

    /// An empty buffer for at least `size` bytes.
    #[must_use]
    pub fn lend(&self, size: usize) -> PooledBuffer {
        PooledBuffer {
            buffer: self.take(size),
            pool: self.clone(),
        }
    }

    fn give(&self, mut buffer: Vec<u8>) {
        buffer.clear();
        let class = buffer.capacity().checked_ilog2().unwrap_or(0);
        let Some(free) = self.class(class) else {
            return;
        };
        let size = 1 << class;
        if self.0.bytes.fetch_add(size, Ordering::Relaxed) + size <= KEPT_BYTES_MAX {
            let mut free = free.lock();
            if free.len() < KEPT_OF_A_SIZE_MAX >> class {
                return free.push(buffer);
            }
        }
        self.0.bytes.fetch_sub(size, Ordering::Relaxed);
    }

    fn class(&self, class: u32) -> Option<&Mutex<Vec<Vec<u8>>>> {
        self.0.free.get(class.checked_sub(CLASS_FIRST)? as usize)
    }
}

/// A recycled buffer that goes back to its pool when the last `Bytes` made of it is dropped.
#[derive(Debug)]
pub struct PooledBuffer {
    buffer: Vec<u8>,
    pool: BufferPool,
}

impl PooledBuffer {
    /// What is in it so far.
    #[must_use]
    pub fn filled(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    /// The content for good. A short one is copied, so that it does not hold a page.
    #[must_use]
    pub fn freeze(self) -> Bytes {
        if self.buffer.len() < POOL_FROM {
            return Bytes::copy_from_slice(&self.buffer);
        }
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        self.pool.give(std::mem::take(&mut self.buffer));
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn no_more_is_kept_than_stated() {
        let pool = BufferPool::default();
        let kept = || -> usize {
            let free = pool.0.free.iter().enumerate();
            free.map(|(class, free)| free.lock().len() << (CLASS_FIRST as usize + class))
                .sum()
        };
        let fill = |class: u32| {
            let count = (2 * KEPT_BYTES_MAX) >> class;
            let lent: Vec<_> = (0..count).map(|_| pool.lend(1 << class)).collect();
            drop(lent);
        };
        fill(22);
        assert_eq!(kept(), KEPT_OF_A_SIZE_MAX);
        fill(18);
        assert_eq!(kept(), KEPT_BYTES_MAX);
        // What is kept is used before anything is made.
        fill(18);
        fill(CLASS_FIRST);
        assert_eq!(kept(), KEPT_BYTES_MAX);
        assert_eq!(pool.0.bytes.load(Ordering::Relaxed), KEPT_BYTES_MAX);
    }
}
