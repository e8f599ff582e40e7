//! Builds an entry: the commands of one pipe are appended as they arrive, and the batch is sealed once.
//!
//! Batches are built consecutively in a slab, and a payload is a slice of it. A body is therefore copied only once, and the tail cache's
//! byte count matches its real memory use. All slabs have the same size, so the allocator reuses their pages. Code that keeps a payload
//! longer than later ones must call [`detach_payload`].

use bytes::{BufMut, Bytes, BytesMut};

use crate::set::{Command, PublishIdentity, PublishOptions, Source};
use leveret_base::coding::{Reader, Stored, Writer};
use leveret_base::{PipeId, QueueId, Timestamp};

use super::message::{self, MessageParts};
use super::reader::{Batch, BatchError, BatchItem};
use super::{CHUNK_HEADER_SIZE, HEADER_SIZE, MAGIC_BATCH, VERSION, command};

const SLAB_BYTES: usize = 2 * 1024 * 1024;
/// Smaller payloads are copied into their own allocation, so that a mostly idle broker set needs no slab.
const COPY_BELOW: usize = 4096;
/// When its slab is full, a batch of at least this size is closed. A smaller one is moved to the next slab.
const MOVED_MAX: usize = 64 * 1024;
/// Space left free in a slab for a message's framing and for later commands. If they need more, the batch is moved.
const SLACK_BYTES: usize = 4096;

/// Collects commands of one pipe.
#[derive(Debug)]
pub struct BatchBuilder {
    buffer: BytesMut,
    directory: Vec<u32>,
    commands: u32,
    /// Reused for each command that is not a publish.
    encoded: Vec<u8>,
}

impl Default for BatchBuilder {
    fn default() -> Self {
        Self {
            buffer: BytesMut::zeroed(HEADER_SIZE + CHUNK_HEADER_SIZE),
            directory: Vec::new(),
            commands: 0,
            encoded: Vec::new(),
        }
    }
}

impl BatchBuilder {
    fn reset(&mut self) {
        self.buffer.clear();
        self.buffer.resize(HEADER_SIZE + CHUNK_HEADER_SIZE, 0);
        self.directory.clear();
        self.commands = 0;
    }

    /// Number of messages appended so far.
    #[must_use]
    pub fn messages(&self) -> u32 {
        self.directory.len() as u32
    }

    /// Number of commands appended so far.
    #[must_use]
    #[inline]
    pub fn commands(&self) -> u32 {
        self.commands
    }

    /// Bytes the sealed payload will have.
    #[must_use]
    #[inline]
    pub fn size(&self) -> usize {
        self.buffer.len() + self.directory.len() * 4
    }

    #[inline]
    fn has_room(&self, bytes: usize) -> bool {
        self.size() + bytes + SLACK_BYTES <= self.buffer.capacity()
    }

    /// Whether the batch should be closed before this message is appended.
    #[must_use]
    #[inline]
    pub fn should_close_before(&self, parts: &MessageParts<'_, impl AsRef<[u8]>>) -> bool {
        self.size() >= MOVED_MAX && !self.has_room(parts.properties.len() + parts.body_size())
    }

    #[inline]
    fn reserve(&mut self, bytes: usize) {
        let needed = self.size() + bytes;
        if needed >= COPY_BELOW && !self.has_room(bytes) {
            let mut slab = BytesMut::with_capacity(SLAB_BYTES.max(needed + SLACK_BYTES));
            slab.extend_from_slice(&self.buffer);
            self.buffer = slab;
        }
    }

    /// Appends a publish to at least one queue; its one command has one sequence number.
    #[inline]
    pub fn publish(
        &mut self,
        queues: &[QueueId],
        options: PublishOptions,
        parts: &MessageParts<'_, impl AsRef<[u8]>>,
    ) {
        assert!(!queues.is_empty(), "a publish needs at least one queue");
        let size = parts.body_size();
        self.reserve(parts.properties.len() + size);
        let out = &mut self.buffer;
        out.put_u8(command::PUBLISH);
        let PublishIdentity {
            key,
            sequence,
            message_key,
            cached,
            forwarding,
        } = &options.identity;
        let flags = u8::from(options.ttl.is_some())
            | u8::from(options.priority.is_some()) << 1
            | u8::from(options.delay.is_some()) << 2
            | u8::from(key.is_some() != sequence.is_some()) << 3
            | u8::from(options.group > 0) << 4
            | u8::from(key.is_some_and(|key| key.first.is_some())) << 5
            | u8::from(options.fair) << 6
            | u8::from(sequence.is_some()) << 7;
        out.put_u8(flags);
        if message_key.is_some() || cached.is_some() || forwarding.is_some() {
            // All flags are taken, and a publish never has 0 queues.
            out.put_varint(0);
            self.encoded.clear();
            (*message_key, *cached).put(&mut self.encoded);
            forwarding
                .iter()
                .for_each(|forwarding| forwarding.put(&mut self.encoded));
            out.put_blob(&self.encoded);
        }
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
        if let Some(key) = key {
            out.put_u128_le(key.name);
            out.put_varint(key.number);
            if let Some(first) = key.first {
                out.put_u128_le(first.id);
                out.put_u64_le(first.number);
            }
        }
        if let Some(sequence) = sequence {
            out.put_u128_le(sequence.source);
            out.put_varint(sequence.number);
        }
        if options.group > 0 {
            out.put_u32_le(options.group);
        }
        out.put_varint(size as u64);
        let (offset, written) = message::encode(out, parts);
        assert_eq!(size, written, "body size");
        self.directory
            .push(u32::try_from(offset).unwrap_or(u32::MAX));
        self.commands += 1;
    }

    /// Appends a command that carries a message, such as a retained one.
    pub fn command_with_message(&mut self, command: &Command, parts: &MessageParts<'_>) {
        self.reserve(parts.properties.len() + parts.body_size());
        self.command(command);
        let (offset, _) = message::encode(&mut self.buffer, parts);
        self.directory
            .push(u32::try_from(offset).unwrap_or(u32::MAX));
    }

    /// Appends any other command.
    pub fn command(&mut self, command: &Command) {
        self.encoded.clear();
        command.put(&mut self.encoded);
        self.buffer.put_slice(&self.encoded);
        self.commands += 1;
    }

    /// Appends an encoded command of another state machine (the topology).
    pub fn opaque(&mut self, bytes: &[u8]) {
        self.buffer.put_u8(command::OPAQUE);
        self.buffer.put_blob(bytes);
        self.commands += 1;
    }

    /// Returns the payload with all appended commands, and resets the builder. `first_seq` is the sequence number of the first command in
    /// `pipe`, and `stamp` is the leader's clock.
    pub fn seal(&mut self, pipe: PipeId, first_seq: u64, stamp: Timestamp) -> Bytes {
        self.finish(pipe, first_seq, stamp);
        self.take_payload().freeze()
    }

    /// Like [`Self::seal`], but without a timestamp. [`restamp`] sets it when the batch is proposed.
    pub fn close(&mut self, pipe: PipeId, first_seq: u64) -> BytesMut {
        self.finish(pipe, first_seq, Timestamp(0));
        self.take_payload()
    }

    fn finish(&mut self, pipe: PipeId, first_seq: u64, stamp: Timestamp) {
        let bytes = self.buffer.len() - HEADER_SIZE - CHUNK_HEADER_SIZE;
        let directory_offset = self.buffer.len() as u32;
        for offset in &self.directory {
            self.buffer.put_u32_le(*offset);
        }
        let mut head = &mut self.buffer[..HEADER_SIZE + CHUNK_HEADER_SIZE];
        let slots = self.directory.len() as u32;
        put_header(&mut head, 1, stamp, (slots, directory_offset));
        head.put_u64_le(pipe.node.0);
        head.put_u64_le(pipe.incarnation);
        head.put_u64_le(first_seq);
        head.put_u32_le(self.commands);
        head.put_u32_le(bytes as u32);
    }

    /// Takes the finished payload, and resets the builder.
    fn take_payload(&mut self) -> BytesMut {
        let payload = match self.buffer.len() {
            ..COPY_BELOW => BytesMut::from(&self.buffer[..]),
            COPY_BELOW..SLAB_BYTES => self.buffer.split(),
            // Take the entire buffer, because a remainder would keep all of it allocated.
            _ => std::mem::take(&mut self.buffer),
        };
        self.reset();
        payload
    }
}

/// Returns the entry with which a leader reports that its Raft group serves clients again after an outage. Below feature level 7, it only
/// advances the clock.
#[must_use]
pub fn resumption(stamp: Timestamp) -> Bytes {
    let mut entry = BytesMut::with_capacity(HEADER_SIZE);
    put_header(&mut entry, 0, stamp, (0, HEADER_SIZE as u32));
    entry.freeze()
}

/// Returns an entry with commands that must precede those of all pipes. They get no reply, and are never resent.
#[must_use]
pub fn leader_entry(commands: &[Command], stamp: Timestamp) -> Bytes {
    let mut builder = BatchBuilder::default();
    commands.iter().for_each(|command| builder.command(command));
    let Source { pipe, seq } = Source::LEADER;
    builder.seal(pipe, seq, stamp)
}

/// Writes an entry's header, with the number of slots and the offset of their directory.
fn put_header(out: &mut impl BufMut, chunks: u32, stamp: Timestamp, (slots, offset): (u32, u32)) {
    out.put_u8(MAGIC_BATCH);
    out.put_u8(VERSION);
    out.put_u16_le(0);
    out.put_u32_le(chunks);
    out.put_u64_le(stamp.0);
    out.put_u32_le(slots);
    out.put_u32_le(offset);
    out.put_u64_le(0);
}

/// Returns a sealed payload that keeps at most twice its size allocated, copying it out of its slab if necessary.
#[must_use]
pub fn detach_payload(payload: Bytes) -> Bytes {
    match (COPY_BELOW..SLAB_BYTES / 2).contains(&payload.len()) {
        true => Bytes::copy_from_slice(&payload),
        false => payload,
    }
}

/// Copies a payload for resending, with a new leader timestamp.
#[must_use]
pub fn restamped(payload: &[u8], stamp: Timestamp) -> Bytes {
    let mut copy = payload.to_vec();
    let is_batch = restamp(&mut copy, stamp);
    debug_assert!(is_batch, "a batch was sealed");
    copy.into()
}

/// Writes the leader's timestamp into a payload that another node sealed, or that was queued. Returns false if it is not a batch.
#[must_use]
pub fn restamp(payload: &mut [u8], stamp: Timestamp) -> bool {
    let is_batch = matches!(
        payload,
        [MAGIC_BATCH | super::MAGIC_TRANSFER | super::MAGIC_TIER, ..]
    ) && payload.len() >= HEADER_SIZE;
    if is_batch && let Some(field) = payload.get_mut(STAMP_AT..STAMP_AT + 8) {
        field.copy_from_slice(&stamp.0.to_le_bytes());
        return true;
    }
    false
}

/// Writes the epoch of the sender's pipe into a payload that the sender built.
pub fn set_epoch(payload: &mut [u8], epoch: u64) {
    payload[EPOCH_AT..EPOCH_AT + 8].copy_from_slice(&epoch.to_le_bytes());
}

/// Copies a payload that [`BatchBuilder`] built, and replaces each command whose sequence number is `withdrawn` by the one that
/// `no_op` appends. All commands keep their sequence numbers. The copy has no stamp and no epoch.
///
/// # Errors
/// [`BatchError`] if the payload is not such a batch.
pub fn withdraw(
    payload: &[u8],
    withdrawn: impl Fn(u64) -> bool,
    no_op: impl Fn(&mut BatchBuilder),
) -> Result<BytesMut, BatchError> {
    rewrite(payload, |seq, _, builder| {
        let is_withdrawn = withdrawn(seq);
        if is_withdrawn {
            no_op(builder);
        }
        is_withdrawn
    })
}

/// Like [`withdraw`], but `replace` sees each command with its sequence number. It either appends one command in its place and returns
/// true, or returns false to keep it.
///
/// # Errors
/// [`BatchError`] if the payload is not a batch that [`BatchBuilder`] built.
pub fn rewrite(
    payload: &[u8],
    mut replace: impl FnMut(u64, &BatchItem<'_>, &mut BatchBuilder) -> bool,
) -> Result<BytesMut, BatchError> {
    let mut batch = Batch::new(payload)?;
    let end = batch.directory;
    let mut directory = Reader::new(&payload[end..]);
    let (chunk, mut items) = batch.next_chunk()?.ok_or(BatchError::Truncated)?;
    let mut copy = BatchBuilder::default();
    for seq in chunk.first_seq.. {
        let unread = items.unread();
        let slot = items.next_slot();
        let Some(item) = items.next_item()? else {
            break;
        };
        let record = (items.next_slot() > slot)
            .then(|| directory.u32())
            .transpose()?;
        if replace(seq, &item, &mut copy) {
            continue;
        }
        let (from, to) = ((end - unread.len()) as u32, copy.buffer.len() as u32);
        copy.directory
            .extend(record.map(|record| record - from + to));
        copy.buffer
            .put_slice(&unread[..unread.len() - items.unread().len()]);
        copy.commands += 1;
    }
    Ok(copy.close(chunk.pipe, chunk.first_seq))
}

/// The offsets of the stamp and the epoch in a payload's header.
const STAMP_AT: usize = 8;
const EPOCH_AT: usize = 24;
