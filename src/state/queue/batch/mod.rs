//! The encoding of a log entry: a batch of commands, and the messages that they publish.
//!
//! Integers are little-endian. Offsets count from the start of the payload.
//!
//! | Offset | Size | Field |
//! | --- | --- | --- |
//! | 0 | 1 | Magic: 0xB1 for a batch, 0xB2 for a compacted entry, 0xB3 for a step of a [`transfer`], 0xB4 for the [`tier`] |
//! | 1 | 1 | Version, 1 |
//! | 2 | 2 | 1 if no client waits for the batch, otherwise 0. State machines ignore this |
//! | 4 | 4 | Number of chunks (0 if compacted) |
//! | 8 | 8 | Stamp: the leader's clock, in Unix milliseconds |
//! | 16 | 4 | Number of slots (messages) in the directory |
//! | 20 | 4 | Offset of the directory |
//! | 24 | 8 | Epoch of the sender's pipe; always 0 below feature level 6 |
//! | 32 | … | The chunks, then the directory |
//!
//! A chunk holds the commands of one pipe: node u64, incarnation u64, sequence number of the first command u64, command count u32, size of
//! the commands u32, then the commands (see [`command`]). Each command has one sequence number. A node sends one chunk per batch, and from
//! feature level 6 on, a leader may [`merge()`] several batches into one entry.
//!
//! From level 7 on, a chunk whose first sequence number is 0 has [commands of the leader](leader_entry), and belongs to no pipe.
//!
//! An entry without chunks is a [`resumption`]: a leader's first entry after the Raft group could not serve clients.
//!
//! The directory has one u32 per slot: the offset of the slot's message record. In a compacted entry it has pairs of slot u32 and offset
//! u32, sorted by slot.
//!
//! A message record is a CRC-32 u32 and a length u32, each covering everything after it. They are followed by flags u8, exchange (u8
//! length), routing key (u8 length), the `BCC` keys if flag 2 is set (u32 count, then a u32 length each), properties (u32 length) and body.
//! Flag 1 means that the broker wrote the `x-death` headers, flag 4 that `CC` is ignored, and flag 8 that the message is traced. The CRC is
//! verified whenever a message is read for delivery. The body is written once and copied again only by a transfer. That sets
//! flag 16, and inserts the [first place](FirstPlace) after the flags: stamp u64, broker set u32 and position u64.

mod command;
mod config;
mod extract;
mod merge;
mod message;
mod reader;
mod tier;
mod transfer;
mod writer;

pub use crate::set::PublishOptions;
pub use extract::{extract, extract_by_reading, message_count};
pub use merge::{is_deferrable, mark_deferrable, merge};
pub use message::{
    Message, MessageError, MessageFlags, MessageParts, MessageView, message, stamp, view,
};
pub use reader::{Batch, BatchError, BatchItem, Chunk, ChunkItems, PublishItem};
pub use tier::{tier_action, tier_entry, tiered_messages};
pub use transfer::{
    FirstPlace, TransferEntry, first_place, published_at, reference_entry, transfer_step,
};
pub use writer::{
    BatchBuilder, detach_payload, leader_entry, restamp, restamped, resumption, rewrite, set_epoch,
    withdraw,
};

const MAGIC_BATCH: u8 = 0xB1;
const MAGIC_COMPACTED: u8 = 0xB2;
const MAGIC_TRANSFER: u8 = 0xB3;
const MAGIC_TIER: u8 = 0xB4;
const VERSION: u8 = 1;
const HEADER_SIZE: usize = 32;
const CHUNK_HEADER_SIZE: usize = 32;

#[cfg(test)]
mod test;
