//! The wire format of a snapshot: a sequence of items, split into frames of about 1 MiB regardless of item boundaries.
//!
//! | Frame | Fields (sizes in bytes) |
//! | --- | --- |
//! | part | version (1), type 1, frame number from 0 (4), item bytes |
//! | end | version (1), type 2, frame number (4), CRC32 of the bytes of all parts (4) |
//!
//! An item is its kind (1), the length of its content (8), and the content:
//!
//! | Kind | Content |
//! | --- | --- |
//! | 1, head | vote, snapshot metadata |
//! | 2, state | the whole snapshot, as in its file |
//! | 3, page | ID (8), bytes |
//! | 4, record | index (8), record header with a varint length, payload |
//! | 5, block file | the whole file; from feature level 7 |
//! | 6, start | a [`TransferStart`] and [`KeptSamples`]; only for a follower that has named its [holdings](super::holdings) |
//!
//! The head comes first, then the start, the state and the pages. The block files and the records follow in index order. Releases before
//! 0.5.0 send all block files before the records. Large payloads are sent without copying. Decoding never panics, and holds at most one
//! item and one frame. [`super::shipping`] produces the items and [`super::receiving`] consumes them.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::PeerFrame;
use super::codec::{self, RaftCodecError};
use super::holdings::{KeptSamples, TransferStart};
use super::types::{SnapshotMeta, Vote};
use leveret_base::Limit;
use leveret_base::coding::{Reader, Stored, Truncated, Writer};
use leveret_log::Record;

/// Bytes of items in one frame.
pub(super) const PART_BYTES: Limit<usize> = Limit::new(1024 * 1024, 256);
/// Bytes before the items in a frame.
const FRAME_HEADER_BYTES: usize = 6;
/// Bytes before an item's content.
const ITEM_HEADER_BYTES: usize = 9;
/// Content up to this size is copied, which is cheaper than sending it as a separate buffer.
const COPY_MAX: usize = 4096;

const PART: u8 = 1;
const END: u8 = 2;

const HEAD: u8 = 1;
const STATE: u8 = 2;
const PAGE: u8 = 3;
const RECORD: u8 = 4;
const BLOCK_FILE: u8 = 5;
const START: u8 = 6;

/// Returns the maximum content length for a kind of item. A longer one is rejected.
const fn max_item_len(kind: u8) -> u64 {
    match kind {
        HEAD | START => 64 * 1024,
        PAGE => 64 << 20,
        // The log's limit: a payload of 1 GiB, plus its header and index.
        STATE | RECORD => (1 << 30) + 1024,
        BLOCK_FILE => 2 << 30,
        _ => 0,
    }
}

/// A part of a snapshot.
#[derive(Debug)]
pub(super) enum SnapshotPart {
    Head { vote: Vote, meta: SnapshotMeta },
    Start(TransferStart, KeptSamples),
    State(Bytes),
    Page(u64, Bytes),
    Record(Record),
    BlockFile(Bytes),
}

/// The reason that a stream of frames is not a valid snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TransferError {
    /// The stream ended before its last frame, or nothing came for too long.
    #[error("the transfer was interrupted")]
    Interrupted,
    /// A frame is missing, or came twice.
    #[error("received frame {found} instead of frame {expected}")]
    Order {
        /// Its number.
        found: u32,
        /// The expected number.
        expected: u32,
    },
    /// An item is longer than its kind can be.
    #[error("invalid item of kind {kind} with {len} bytes")]
    TooLong {
        /// Its kind.
        kind: u8,
        /// Its declared length.
        len: u64,
    },
    /// An item arrived out of order.
    #[error("received an item out of order")]
    UnexpectedItem,
    /// The checksum does not match.
    #[error("wrong checksum")]
    Checksum,
    /// The content is malformed.
    #[error(transparent)]
    Codec(#[from] RaftCodecError),
}

impl From<Truncated> for TransferError {
    fn from(error: Truncated) -> Self {
        Self::Codec(error.into())
    }
}

/// Cuts items into frames.
#[derive(Default)]
pub(super) struct SnapshotPacker {
    parts: Vec<Bytes>,
    open: BytesMut,
    size: usize,
    number: u32,
    crc: crc32fast::Hasher,
}

impl SnapshotPacker {
    /// Adds an item; the frames it fills go to `full`.
    pub(super) fn put<E>(
        &mut self,
        item: &SnapshotPart,
        full: &mut dyn FnMut(PeerFrame) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut head = Vec::with_capacity(64);
        let (kind, content) = match item {
            SnapshotPart::Head { vote, meta } => {
                codec::put_vote(&mut head, vote);
                codec::put_log_id(&mut head, meta.last_log_id.as_ref());
                codec::put_stored_members(&mut head, &meta.last_membership);
                (HEAD, Bytes::new())
            }
            SnapshotPart::Start(start, samples) => (START, (*start, *samples).to_bytes().into()),
            SnapshotPart::State(bytes) => (STATE, bytes.clone()),
            SnapshotPart::BlockFile(bytes) => (BLOCK_FILE, bytes.clone()),
            SnapshotPart::Page(id, bytes) => {
                head.put_u64_le(*id);
                (PAGE, bytes.clone())
            }
            SnapshotPart::Record(record) => {
                head.put_u64_le(record.index);
                head.put_blob(&record.meta);
                (RECORD, record.payload.clone())
            }
        };
        let mut start = Vec::with_capacity(ITEM_HEADER_BYTES + head.len());
        start.put_u8(kind);
        start.put_u64_le((head.len() + content.len()) as u64);
        start.put_slice(&head);
        self.bytes(start.into(), full)?;
        self.bytes(content, full)
    }

    fn bytes<E>(
        &mut self,
        mut bytes: Bytes,
        full: &mut dyn FnMut(PeerFrame) -> Result<(), E>,
    ) -> Result<(), E> {
        while !bytes.is_empty() {
            let piece = bytes.split_to(bytes.len().min(PART_BYTES.get() - self.size));
            self.crc.update(&piece);
            self.size += piece.len();
            if piece.len() <= COPY_MAX {
                self.open.put_slice(&piece);
            } else {
                self.close();
                self.parts.push(piece);
            }
            if self.size == PART_BYTES.get() {
                full(self.frame(PART, &[]))?;
            }
        }
        Ok(())
    }

    fn close(&mut self) {
        if !self.open.is_empty() {
            self.parts.push(self.open.split().freeze());
        }
    }

    fn frame(&mut self, kind: u8, tail: &[u8]) -> PeerFrame {
        self.close();
        let mut head = Vec::with_capacity(FRAME_HEADER_BYTES + tail.len());
        codec::put_version(&mut head);
        head.put_u8(kind);
        head.put_u32_le(self.number);
        head.put_slice(tail);
        self.number += 1;
        self.size = 0;
        let mut frame = vec![head.into()];
        frame.append(&mut self.parts);
        frame
    }

    /// Returns the final frames: any remaining bytes, and the end frame.
    pub(super) fn end(mut self) -> Vec<PeerFrame> {
        let mut last = Vec::new();
        if self.size > 0 {
            last.push(self.frame(PART, &[]));
        }
        let crc = std::mem::take(&mut self.crc).finalize();
        last.push(self.frame(END, &crc.to_le_bytes()));
        last
    }
}

/// Reassembles items from frames.
#[derive(Default)]
pub(super) struct SnapshotUnpacker {
    buffer: BytesMut,
    number: u32,
    crc: crc32fast::Hasher,
    complete: bool,
}

impl SnapshotUnpacker {
    /// Consumes a frame. [`Self::next`] then returns its items.
    pub(super) fn take(&mut self, frame: &[u8]) -> Result<(), TransferError> {
        let mut reader = Reader::new(frame);
        codec::read_version(&mut reader)?;
        let kind = reader.u8()?;
        let found = reader.u32()?;
        if found != self.number || self.complete {
            return Err(TransferError::Order {
                found,
                expected: self.number,
            });
        }
        self.number += 1;
        match kind {
            PART => {
                self.crc.update(reader.rest());
                self.buffer.extend_from_slice(reader.rest());
                Ok(())
            }
            END if reader.u32()? != self.crc.clone().finalize() => Err(TransferError::Checksum),
            END if !self.buffer.is_empty() => Err(TransferError::Interrupted),
            END => {
                self.complete = true;
                Ok(())
            }
            other => Err(RaftCodecError::Kind(other).into()),
        }
    }

    /// Whether the end frame has been received.
    pub(super) fn is_complete(&self) -> bool {
        self.complete
    }

    /// Returns the next complete item, if there is one.
    pub(super) fn next(&mut self) -> Result<Option<SnapshotPart>, TransferError> {
        let mut reader = Reader::new(&self.buffer);
        let (Ok(kind), Ok(len)) = (reader.u8(), reader.u64()) else {
            return Ok(None);
        };
        if len > max_item_len(kind) {
            return Err(TransferError::TooLong { kind, len });
        }
        let len = usize::try_from(len).map_err(|_| Truncated)?;
        if reader.rest().len() < len {
            return Ok(None);
        }
        self.buffer.advance(ITEM_HEADER_BYTES);
        let content = self.buffer.split_to(len).freeze();
        decode_item(kind, &content).map(Some)
    }
}

fn decode_item(kind: u8, content: &Bytes) -> Result<SnapshotPart, TransferError> {
    let mut reader = Reader::new(content);
    match kind {
        HEAD => Ok(SnapshotPart::Head {
            vote: codec::read_vote(&mut reader)?,
            meta: SnapshotMeta {
                last_log_id: codec::read_log_id(&mut reader)?,
                last_membership: codec::read_stored_members(&mut reader)?,
            },
        }),
        START => Ok(SnapshotPart::Start(
            TransferStart::get(&mut reader).map_err(|_| Truncated)?,
            KeptSamples::get(&mut reader).map_err(|_| Truncated)?,
        )),
        STATE => Ok(SnapshotPart::State(content.clone())),
        BLOCK_FILE => Ok(SnapshotPart::BlockFile(content.clone())),
        PAGE => Ok(SnapshotPart::Page(
            reader.u64()?,
            content.slice(reader.offset()..),
        )),
        RECORD => {
            let index = reader.u64()?;
            let meta = content.slice_ref(reader.blob()?);
            let payload = content.slice(reader.offset()..);
            Ok(SnapshotPart::Record(Record {
                index,
                meta,
                payload,
            }))
        }
        other => Err(RaftCodecError::Kind(other).into()),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn record(index: u64, len: usize) -> Record {
        Record {
            index,
            meta: Bytes::from_static(b"meta"),
            payload: (0..len).map(|at| (at as u64 ^ index) as u8).collect(),
        }
    }

    fn packed(records: &[Record]) -> Vec<Bytes> {
        let mut packer = SnapshotPacker::default();
        let mut frames = Vec::new();
        for record in records {
            let mut full = |frame: PeerFrame| {
                frames.push(frame);
                Ok::<(), ()>(())
            };
            packer
                .put(&SnapshotPart::Record(record.clone()), &mut full)
                .unwrap();
        }
        frames.extend(packer.end());
        frames
            .into_iter()
            .map(|frame| frame.concat().into())
            .collect()
    }

    fn unpacked(frames: &[Bytes]) -> Result<Vec<Record>, TransferError> {
        let mut unpacker = SnapshotUnpacker::default();
        let mut records = Vec::new();
        for frame in frames {
            unpacker.take(frame)?;
            while let Some(item) = unpacker.next()? {
                match item {
                    SnapshotPart::Record(record) => records.push(record),
                    other => panic!("{other:?}"),
                }
            }
        }
        match unpacker.is_complete() {
            true => Ok(records),
            false => Err(TransferError::Interrupted),
        }
    }

    #[test]
    fn items_of_any_length_round_trip_within_the_frame_limit() {
        let lens = [
            0,
            1,
            5000,
            PART_BYTES.get(),
            3 * PART_BYTES.get() + 7,
            10,
            PART_BYTES.get() - 40,
        ];
        let records: Vec<_> = (1..).zip(lens).map(|(at, len)| record(at, len)).collect();
        let frames = packed(&records);
        assert!(frames.len() > 6);
        assert!(
            frames
                .iter()
                .all(|one| one.len() <= PART_BYTES.get() + FRAME_HEADER_BYTES)
        );
        assert_eq!(unpacked(&frames).unwrap(), records);
    }

    #[test]
    fn a_missing_a_repeated_or_a_changed_frame_is_noticed() {
        let frames = packed(&[record(1, 2 * PART_BYTES.get()), record(2, 100)]);
        assert_eq!(frames.len(), 4);
        for at in 0..frames.len() {
            let mut less = frames.clone();
            less.remove(at);
            unpacked(&less).unwrap_err();
            let mut twice = frames.clone();
            twice.insert(at, frames[at].clone());
            unpacked(&twice).unwrap_err();
            let mut changed = frames.clone();
            let mut bytes = changed[at].to_vec();
            let last = bytes.len() - 1;
            bytes[last] ^= 1;
            changed[at] = bytes.into();
            unpacked(&changed).unwrap_err();
        }
    }

    #[test]
    fn oversized_item_is_refused_before_it_is_buffered() {
        let mut frame = vec![1, PART, 0, 0, 0, 0, RECORD];
        frame.put_u64_le(u64::MAX);
        let mut unpacker = SnapshotUnpacker::default();
        unpacker.take(&frame).unwrap();
        let refused = unpacker.next().unwrap_err();
        assert!(matches!(
            refused,
            TransferError::TooLong { kind: RECORD, .. }
        ));
    }
}
