//! Reads an entry: its chunks, and each chunk's commands in order. Message bodies are skipped without being read.

use crate::set::{Command, DeduplicationKey, OriginalPublish, PublishIdentity};
use leveret_base::coding::Stored;
use leveret_base::coding::{CodecError, Reader, Truncated};
use leveret_base::{Millis, NodeId, PipeId, QueueId, SourceSequence, Timestamp};

use super::{HEADER_SIZE, MAGIC_BATCH, VERSION, command};

/// An error decoding a batch. The log's CRC was valid, so the cause is a bug or an unknown version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// Not this format, or a newer version of it.
    #[error("payload is not a batch of a known version")]
    Unknown,
    /// A command with this opcode is unknown, or has an invalid field.
    #[error("batch holds an unknown command {0}")]
    Command(u8),
    /// The payload ends too early.
    #[error("batch ends inside a value")]
    Truncated,
}

impl From<Truncated> for BatchError {
    fn from(Truncated: Truncated) -> Self {
        Self::Truncated
    }
}

impl From<CodecError> for BatchError {
    fn from(_: CodecError) -> Self {
        Self::Truncated
    }
}

/// An entry's payload.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    /// The leader's clock when the batch was sealed.
    pub stamp: Timestamp,
    /// The epoch of the sender's pipe when it sent the batch.
    pub epoch: u64,
    /// The offset of the directory, where the chunks end.
    pub(super) directory: usize,
    pub(super) chunks: u32,
    rest: Reader<'a>,
    slot: u32,
}

/// The header of the commands that one pipe sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The pipe.
    pub pipe: PipeId,
    /// Sequence number of its first command.
    pub first_seq: u64,
    /// Number of commands.
    pub commands: u32,
}

/// A chunk's commands.
#[derive(Debug)]
pub struct ChunkItems<'b, 'a> {
    batch: &'b mut Batch<'a>,
    reader: Reader<'a>,
    remaining: u32,
}

/// One decoded command of an entry.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a publish must not allocate")]
pub enum BatchItem<'a> {
    /// A publish.
    Publish(PublishItem<'a>),
    /// Any other command of a broker set.
    Command(Command),
    /// A command of another state machine, not decoded.
    Opaque(&'a [u8]),
}

/// A publish, without its message.
#[derive(Clone, Copy, Debug)]
pub struct PublishItem<'a> {
    queues: Reader<'a>,
    queue_count: u64,
    /// The message's slot.
    pub slot: u32,
    /// Body bytes.
    pub size: u32,
    /// The size of the whole message, with its properties and routing.
    pub whole_size: u32,
    /// Per-message TTL.
    pub ttl: Option<Millis>,
    /// Priority property.
    pub priority: Option<u8>,
    /// Delay.
    pub delay: Option<Millis>,
    /// The values by which duplicates are recognised.
    pub identity: PublishIdentity,
    /// The key of its message group, 0 for none.
    pub group: u32,
    /// The publisher requests fair queuing.
    pub fair: bool,
}

impl PublishItem<'_> {
    /// Number of target queues, at least 1.
    #[must_use]
    #[inline]
    pub fn queue_count(&self) -> u64 {
        self.queue_count
    }

    /// The queues, in the order they were written.
    pub fn queues(&self) -> impl Iterator<Item = QueueId> + '_ {
        let mut reader = self.queues;
        (0..self.queue_count).map_while(move |_| reader.varint().ok().map(QueueId))
    }
}

impl<'a> Batch<'a> {
    /// Reads the header.
    ///
    /// # Errors
    /// [`BatchError::Unknown`] or [`BatchError::Truncated`].
    pub fn new(payload: &'a [u8]) -> Result<Self, BatchError> {
        let mut reader = Reader::new(payload);
        if reader.u8()? != MAGIC_BATCH || reader.u8()? != VERSION {
            return Err(BatchError::Unknown);
        }
        reader.u16()?;
        let chunks = reader.u32()?;
        let stamp = Timestamp(reader.u64()?);
        let _slots = reader.u32()?;
        let directory = reader.u32()? as usize;
        let epoch = reader.u64()?;
        let body = payload
            .get(HEADER_SIZE..directory)
            .ok_or(BatchError::Truncated)?;
        Ok(Self {
            stamp,
            epoch,
            directory,
            chunks,
            rest: Reader::new(body),
            slot: 0,
        })
    }

    /// Returns whether this entry is a [`resumption`](super::resumption).
    #[must_use]
    pub fn is_resumption(&self) -> bool {
        self.directory == HEADER_SIZE
    }

    /// The next chunk and its commands; `None` after the last. The commands must be read to the end before the next
    /// call, or the slots of later chunks are wrong.
    ///
    /// # Errors
    /// [`BatchError::Truncated`].
    pub fn next_chunk(&mut self) -> Result<Option<(Chunk, ChunkItems<'_, 'a>)>, BatchError> {
        if self.chunks == 0 {
            return Ok(None);
        }
        self.chunks -= 1;
        let node = NodeId(self.rest.u64()?);
        let incarnation = self.rest.u64()?;
        let first_seq = self.rest.u64()?;
        let commands = self.rest.u32()?;
        let bytes = self.rest.u32()? as usize;
        let reader = Reader::new(self.rest.bytes(bytes)?);
        let chunk = Chunk {
            pipe: PipeId { node, incarnation },
            first_seq,
            commands,
        };
        Ok(Some((
            chunk,
            ChunkItems {
                batch: self,
                reader,
                remaining: commands,
            },
        )))
    }
}

impl<'a> ChunkItems<'_, 'a> {
    /// The encoded commands that have not been read yet.
    pub(super) fn unread(&self) -> &'a [u8] {
        self.reader.rest()
    }

    /// Returns the next command only if it is a publish. This is the fast path: most commands are, and a [`BatchItem`] is several times
    /// larger.
    ///
    /// # Errors
    /// [`BatchError::Truncated`].
    #[inline]
    pub fn next_publish(&mut self) -> Result<Option<PublishItem<'a>>, BatchError> {
        let mut peek = self.reader;
        if self.remaining == 0 || peek.u8()? != command::PUBLISH {
            return Ok(None);
        }
        (self.remaining, self.reader) = (self.remaining - 1, peek);
        self.publish().map(Some)
    }

    /// The next command; `None` after the last.
    ///
    /// # Errors
    /// [`BatchError::Truncated`] or [`BatchError::Command`].
    #[inline]
    pub fn next_item(&mut self) -> Result<Option<BatchItem<'a>>, BatchError> {
        if self.remaining == 0 {
            return Ok(None);
        }
        self.remaining -= 1;
        let start = self.reader;
        let opcode = self.reader.u8()?;
        Ok(Some(match opcode {
            command::PUBLISH => BatchItem::Publish(self.publish()?),
            command::OPAQUE => BatchItem::Opaque(self.reader.blob()?),
            _ => {
                self.reader = start;
                let mut command = Command::get(&mut self.reader).map_err(|error| match error {
                    CodecError::Truncated(_) => BatchError::Truncated,
                    _ => BatchError::Command(opcode),
                })?;
                command.find_message(|| self.skip_message())?;
                BatchItem::Command(command)
            }
        }))
    }

    /// Skips the record of a message, and returns its slot and its size.
    #[inline]
    fn skip_message(&mut self) -> Result<(u32, u32), Truncated> {
        self.reader.u32()?;
        let size = self.reader.u32()?;
        self.reader.bytes(size as usize)?;
        self.batch.slot += 1;
        Ok((self.batch.slot - 1, size))
    }

    /// The slot of the next message.
    pub(super) fn next_slot(&self) -> u32 {
        self.batch.slot
    }

    #[inline]
    fn publish(&mut self) -> Result<PublishItem<'a>, BatchError> {
        let reader = &mut self.reader;
        let flags = reader.u8()?;
        let (mut queue_count, mut identity) = (reader.varint()?, PublishIdentity::default());
        if queue_count == 0 {
            let fields = &mut Reader::new(reader.blob()?);
            (identity.message_key, identity.cached) = Stored::get(fields)?;
            if !fields.is_empty() {
                identity.forwarding = Some(Stored::get(fields)?);
            }
            queue_count = reader.varint()?;
        }
        let queues = *reader;
        for _ in 0..queue_count {
            reader.varint()?;
        }
        let ttl = if flags & 1 != 0 {
            Some(Millis(reader.varint()?))
        } else {
            None
        };
        let priority = if flags & 2 != 0 {
            Some(reader.u8()?)
        } else {
            None
        };
        let delay = if flags & 4 != 0 {
            Some(Millis(reader.varint()?))
        } else {
            None
        };
        if flags & (8 | 128) != 0 {
            get_identity(reader, flags, &mut identity)?;
        }
        let group = match flags & 16 {
            0 => 0,
            _ => reader.u32()?,
        };
        let size = u32::try_from(reader.varint()?).map_err(|_| BatchError::Truncated)?;
        let (slot, whole_size) = self.skip_message()?;
        Ok(PublishItem {
            queues,
            queue_count,
            slot,
            size,
            whole_size,
            ttl,
            priority,
            delay,
            identity,
            group,
            fair: flags & 64 != 0,
        })
    }
}

/// Reads the identity of a publish that has one. Flag 8 alone announces a key, flags 8 and 128 a sequence, and flag 128 alone both.
fn get_identity(
    reader: &mut Reader<'_>,
    flags: u8,
    identity: &mut PublishIdentity,
) -> Result<(), BatchError> {
    if flags & (8 | 128) != 8 | 128 {
        identity.key = Some(DeduplicationKey {
            name: reader.u128()?,
            number: reader.varint()?,
            first: match flags & 32 {
                0 => None,
                _ => Some(OriginalPublish {
                    id: reader.u128()?,
                    number: reader.u64()?,
                }),
            },
        });
    }
    if flags & 128 != 0 {
        identity.sequence = Some(SourceSequence {
            source: reader.u128()?,
            number: reader.varint()?,
        });
    }
    Ok(())
}
