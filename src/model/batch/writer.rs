//! Building an entry: commands of one pipe are appended as they come, and sealed once.
//!
//! The buffer is the only copy of a body in user space. Large payloads go out in the buffer itself, which comes back to
//! the pool when the last `Bytes` of it is dropped: fresh pages cost more than all the rest. Smaller ones are copied into
//! pooled buffers of their size, so that a cached one-message entry does not hold a batch's buffer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;

#[cfg(doc)]
use crate::base::ClusterLevel;
use crate::base::coding::Writer;
use crate::base::limits::OUTBOX_BYTES_MAX;
use crate::base::{Millis, PipeId, QueueId};
use crate::model::set::{Command, Key};

use super::message::{self, MessageParts};
use super::{CHUNK_HEADER_SIZE, HEADER_SIZE, MAGIC_WHOLE, VERSION, command};

/// Payloads below this are copied into memory of their own: a cached entry must not hold a much larger buffer.
const COPY_BELOW: usize = 256 * 1024;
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

/// What a publish says besides its message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PublishOptions {
    /// Per-message TTL, ms.
    pub ttl: Option<Millis>,
    /// Priority property.
    pub priority: Option<u8>,
    /// Delay, ms.
    pub delay: Option<Millis>,
    /// What it is known by in queues that take a publish once.
    pub key: Option<Key>,
    /// The key of its message group, 0 for none (from [`ClusterLevel::FIFTH`] on).
    pub group: u32,
}

/// Collects commands of one pipe.
#[derive(Debug)]
pub struct BatchBuilder {
    pool: BufferPool,
    buffer: Vec<u8>,
    directory: Vec<u32>,
    commands: u32,
}

impl BatchBuilder {
    /// An empty batch.
    #[must_use]
    pub fn new(pool: BufferPool) -> Self {
        let mut builder = Self {
            buffer: pool.take(COPY_BELOW),
            pool,
            directory: Vec::new(),
            commands: 0,
        };
        builder.begin();
        builder
    }

    fn begin(&mut self) {
        self.buffer.clear();
        self.buffer.resize(HEADER_SIZE + CHUNK_HEADER_SIZE, 0);
        self.directory.clear();
        self.commands = 0;
    }

    /// Commands so far.
    #[must_use]
    pub fn commands(&self) -> u32 {
        self.commands
    }

    /// Bytes the sealed payload will have.
    #[must_use]
    pub fn size(&self) -> usize {
        self.buffer.len() + self.directory.len() * 4
    }

    /// Appends a publish to at least one queue; its one command has one sequence number.
    pub fn publish(
        &mut self,
        queues: &[QueueId],
        options: PublishOptions,
        parts: &MessageParts<'_>,
    ) {
        assert!(!queues.is_empty(), "a publish without queues is no command");
        let out = &mut self.buffer;
        out.put_u8(command::PUBLISH);
        let flags = u8::from(options.ttl.is_some())
            | u8::from(options.priority.is_some()) << 1
            | u8::from(options.delay.is_some()) << 2
            | u8::from(options.key.is_some()) << 3
            | u8::from(options.group > 0) << 4
            | u8::from(options.key.is_some_and(|key| key.first.is_some())) << 5;
        out.put_u8(flags);
        out.put_varint(queues.len() as u64);
        for queue in queues {
            out.put_varint(queue.0);
        }
        if let Some(ttl) = options.ttl {
            out.put_varint(ttl.0);
        }
        if let Some(priority) = options.priority {
            out.put_u8(priority);
        }
        if let Some(delay) = options.delay {
            out.put_varint(delay.0);
        }
        if let Some(key) = options.key {
            out.put_u128_le(key.name);
            out.put_varint(key.number);
            if let Some(first) = key.first {
                out.put_u128_le(first.id);
                out.put_u64_le(first.number);
            }
        }
        if options.group > 0 {
            out.put_u32_le(options.group);
        }
        let size: usize = parts.body.iter().map(Bytes::len).sum();
        out.put_varint(size as u64);
        let (offset, written) = message::encode(out, parts);
        assert_eq!(size, written, "body size");
        self.directory
            .push(u32::try_from(offset).unwrap_or(u32::MAX));
        self.commands += 1;
    }

    /// Appends any other command.
    pub fn command(&mut self, command: &Command) {
        command::encode(&mut self.buffer, command);
        self.commands += 1;
    }

    /// Appends bytes another machine understands (the topology's commands).
    pub fn opaque(&mut self, bytes: &[u8]) {
        self.buffer.put_u8(command::OPAQUE);
        self.buffer.put_blob(bytes);
        self.commands += 1;
    }

    /// The payload of all that was appended; the builder is empty again. `first_seq` is the sequence number of the
    /// first command in `pipe`, `stamp` the leader's clock.
    pub fn seal(&mut self, pipe: PipeId, first_seq: u64, stamp: Millis) -> Bytes {
        self.finish(pipe, first_seq, stamp);
        if self.buffer.len() < POOL_FROM {
            let payload = Bytes::copy_from_slice(&self.buffer);
            self.begin();
            return payload;
        }
        self.give().freeze()
    }

    /// As [`Self::seal`], but it is not known yet when it goes on its way: [`restamp`] says so then.
    pub fn close(&mut self, pipe: PipeId, first_seq: u64) -> PooledBuffer {
        self.finish(pipe, first_seq, Millis(0));
        self.give()
    }

    fn finish(&mut self, pipe: PipeId, first_seq: u64, stamp: Millis) {
        let bytes = self.buffer.len() - HEADER_SIZE - CHUNK_HEADER_SIZE;
        let directory_offset = self.buffer.len() as u32;
        for offset in &self.directory {
            self.buffer.put_u32_le(*offset);
        }
        let mut head = &mut self.buffer[..HEADER_SIZE + CHUNK_HEADER_SIZE];
        head.put_u8(MAGIC_WHOLE);
        head.put_u8(VERSION);
        head.put_u16_le(0);
        head.put_u32_le(1);
        head.put_u64_le(stamp.0);
        head.put_u32_le(self.directory.len() as u32);
        head.put_u32_le(directory_offset);
        head.put_u64_le(0);
        head.put_u64_le(pipe.node.0);
        head.put_u64_le(pipe.incarnation);
        head.put_u64_le(first_seq);
        head.put_u32_le(self.commands);
        head.put_u32_le(bytes as u32);
    }

    /// What is finished, in a buffer of its size; the builder is empty again.
    fn give(&mut self) -> PooledBuffer {
        let size = self.buffer.len();
        let mut given = self.pool.lend(size.min(OUTBOX_BYTES_MAX));
        if size < COPY_BELOW || size < self.buffer.capacity() / 2 {
            given.buffer.extend_from_slice(&self.buffer);
        } else {
            std::mem::swap(&mut given.buffer, &mut self.buffer);
        }
        self.begin();
        given
    }
}

impl BufferPool {
    /// A copy of a payload that goes again, with the leader's clock of now.
    #[must_use]
    pub fn restamped(&self, payload: &[u8], stamp: Millis) -> Bytes {
        let mut copy = self.lend(payload.len());
        copy.buffer.extend_from_slice(payload);
        if let Some(field) = copy.buffer.get_mut(STAMP_AT..STAMP_AT + 8) {
            field.copy_from_slice(&stamp.0.to_le_bytes());
        }
        copy.freeze()
    }
}

/// Puts the leader's clock into a payload that another node sealed, or that waited. `false`: it is no payload.
#[must_use]
pub fn restamp(payload: &mut [u8], stamp: Millis) -> bool {
    let whole = payload.first() == Some(&MAGIC_WHOLE) && payload.len() >= HEADER_SIZE;
    if whole && let Some(field) = payload.get_mut(STAMP_AT..STAMP_AT + 8) {
        field.copy_from_slice(&stamp.0.to_le_bytes());
        return true;
    }
    false
}

/// Where the stamp stands in a payload's header.
const STAMP_AT: usize = 8;

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_payload_holds_no_more_than_twice_its_size_whatever_came_before() {
        let mut builder = BatchBuilder::new(BufferPool::default());
        for size in [3_000_000, 300_000, 5_000, 1_500_000, 600_000] {
            builder.opaque(&vec![0; size]);
            let given = builder.give();
            assert!(
                (size..=2 * given.buffer.len()).contains(&given.buffer.capacity()),
                "{size}"
            );
        }
    }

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
