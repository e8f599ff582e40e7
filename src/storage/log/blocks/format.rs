//! The format of a block file. Integers are little-endian.
//!
//! | Offset | Size | Field |
//! | --- | --- | --- |
//! | 0 | 8 | Magic "LVRTBLK" and version 1 |
//! | 8 | 8 | The first entry of the file's range |
//! | 16 | 8 | The last entry of that range |
//! | 24 | 4 | The number of frames |
//! | 28 | 4 | The number of blocks among them |
//! | 32 | 4 | The offset of the frame table |
//! | 36 | 4 | CRC of bytes 0..36 |
//! | 40 | | The frames; the frame table, with the offset of each frame and of the table itself (u32 each); a copy of bytes 0..40 |
//!
//! A frame is a CRC u32, a codec u8 (0 none, 2 zstd), the size of the content u32, and the encoded content. The CRC covers the rest of
//! the frame. It is seeded with the frame's number, so it also reveals a corrupt frame table. The frames are, in this order:
//!
//! | Frame | Content |
//! | --- | --- |
//! | Blocks | Whether the next block continues this lane (u8). Its runs in delivery order: position u64, count varint, payload blob |
//! | Keys | The first position of each index page (u64 each) |
//! | Index pages | Runs in position order, as varints: distance from the page's previous position or 0, count, block number, payload size |
//! | Keys | A copy of the keys |
//!
//! The copies keep one corrupt byte from making the whole file unreadable.

use std::cell::RefCell;

use bytes::{BufMut, Bytes};
use zstd::bulk::{Compressor, Decompressor};

use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{Position, PositionRun};

const MAGIC: &[u8; 8] = b"LVRTBLK\x01";
pub(super) const FILE_HEADER_BYTES: usize = 40;
const FRAME_HEADER_BYTES: usize = 9;
const PLAIN: u8 = 0;
const ZSTD: u8 = 2;
const ZSTD_LEVEL: i32 = 1;

/// A block ends when its content has reached this size. It is small because a consumer of one message reads a whole block, and because the
/// cache must hold one block for each queue that is being consumed.
pub const BLOCK_BYTES: usize = 32 * 1024;
/// A larger frame is not compressed, which saves a copy of a large message.
const COMPRESSED_BYTES_MAX: usize = 8 << 20;
const PAGE_RUNS_MAX: usize = 256;

/// A run of messages, with a payload that holds them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRun {
    /// The messages.
    pub run: PositionRun,
    /// The part of their entry that was stored.
    pub payload: Bytes,
}

/// The index's record of a stored run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexedRun {
    /// The messages.
    pub run: PositionRun,
    /// The size of the payload before compression.
    pub bytes: u32,
    pub(super) block: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockFileHeader {
    pub first: u64,
    pub last: u64,
    pub frames: u32,
    pub blocks: u32,
    pub table: u32,
}

impl BlockFileHeader {
    fn encode(self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.put_u64_le(self.first);
        out.put_u64_le(self.last);
        out.put_u32_le(self.frames);
        out.put_u32_le(self.blocks);
        out.put_u32_le(self.table);
        out.put_u32_le(crc32fast::hash(&out));
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, Truncated> {
        let mut reader = Reader::new(bytes);
        let magic = reader.bytes(MAGIC.len())?;
        let header = Self {
            first: reader.u64()?,
            last: reader.u64()?,
            frames: reader.u32()?,
            blocks: reader.u32()?,
            table: reader.u32()?,
        };
        let crc = crc32fast::hash(&bytes[..reader.offset()]);
        let is_valid = magic == MAGIC
            && reader.u32()? == crc
            && header.first <= header.last
            && header.blocks < header.frames;
        is_valid.then_some(header).ok_or(Truncated)
    }

    /// Returns the offset of the two words of the frame table that delimit a frame.
    pub fn bounds_offset(self, frame: u32) -> Result<u64, Truncated> {
        let offset = u64::from(self.table) + u64::from(frame) * 4;
        (frame < self.frames).then_some(offset).ok_or(Truncated)
    }

    /// Decodes those two words into the frame's offset and length.
    pub fn decode_bounds(self, words: &[u8]) -> Result<(usize, usize), Truncated> {
        let mut reader = Reader::new(words);
        let (start, end) = (reader.u32()?, reader.u32()?);
        let len = end.checked_sub(start).filter(|_| end <= self.table);
        Ok((start as usize, len.ok_or(Truncated)? as usize))
    }
}

fn frame_crc(number: u32, bytes: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new_with_initial(number);
    crc.update(bytes);
    crc.finalize()
}

/// Verifies a frame, and returns its codec and the size of its content.
fn check_frame(number: u32, frame: &[u8]) -> Result<(u8, usize), Truncated> {
    let mut reader = Reader::new(frame);
    if reader.u32()? != frame_crc(number, reader.rest()) {
        return Err(Truncated);
    }
    Ok((reader.u8()?, reader.u32()? as usize))
}

thread_local! {
    /// Creating one takes longer than decompressing a block, because a virtual machine traps its check of the CPU's features.
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Verifies a frame, and returns its content.
pub(super) fn decode_frame(number: u32, frame: &Bytes) -> Result<Bytes, Truncated> {
    let (codec, size) = check_frame(number, frame)?;
    let encoded = frame.slice(FRAME_HEADER_BYTES..);
    let content = match codec {
        PLAIN => Some(encoded),
        ZSTD if size <= COMPRESSED_BYTES_MAX => DECOMPRESSOR
            .with_borrow_mut(|decompressor| decompressor.decompress(&encoded, size))
            .ok()
            .map(Bytes::from),
        _ => None,
    };
    content
        .filter(|content| content.len() == size)
        .ok_or(Truncated)
}

/// Verifies every checksum of a whole file, and returns its header.
pub(super) fn check_file(file: &[u8]) -> Result<BlockFileHeader, Truncated> {
    let header = BlockFileHeader::decode(file)?;
    for number in 0..header.frames {
        let words = file.get(header.bounds_offset(number)? as usize..);
        let (start, len) = header.decode_bounds(words.ok_or(Truncated)?)?;
        check_frame(number, file.get(start..start + len).ok_or(Truncated)?)?;
    }
    let copy = file.get(header.table as usize + (header.frames as usize + 1) * 4..);
    (copy == file.get(..FILE_HEADER_BYTES))
        .then_some(header)
        .ok_or(Truncated)
}

fn varint_u32(reader: &mut Reader<'_>) -> Result<u32, Truncated> {
    u32::try_from(reader.varint()?).map_err(|_| Truncated)
}

fn decode_run(first: u64, reader: &mut Reader<'_>) -> Result<PositionRun, Truncated> {
    let (first, count) = (Position(first), varint_u32(reader)?);
    let fits = (1..=Position::SLOTS_MAX - first.slot()).contains(&count)
        && first.0.checked_add(count.into()).is_some();
    fits.then_some(PositionRun { first, count })
        .ok_or(Truncated)
}

/// A decoded block.
pub(super) struct Block {
    /// The runs, in position order.
    pub runs: Vec<StoredRun>,
    /// Whether the next block holds the next messages of the same lane.
    pub is_continued: bool,
}

pub(super) fn decode_block(content: &Bytes) -> Result<Block, Truncated> {
    let (mut reader, mut runs) = (Reader::new(content), Vec::new());
    let is_continued = reader.flag()?;
    while !reader.is_empty() {
        runs.push(StoredRun {
            run: decode_run(reader.u64()?, &mut reader)?,
            payload: content.slice_ref(reader.blob()?),
        });
    }
    runs.sort_unstable_by_key(|stored| stored.run.first);
    Ok(Block { runs, is_continued })
}

pub(super) fn decode_page(content: &[u8]) -> Result<Vec<IndexedRun>, Truncated> {
    let (mut reader, mut runs, mut position) = (Reader::new(content), Vec::new(), 0u64);
    while !reader.is_empty() {
        position = position.checked_add(reader.varint()?).ok_or(Truncated)?;
        runs.push(IndexedRun {
            run: decode_run(position, &mut reader)?,
            block: varint_u32(&mut reader)?,
            bytes: varint_u32(&mut reader)?,
        });
    }
    Ok(runs)
}

pub(super) fn decode_keys(content: &[u8]) -> Vec<Position> {
    let words = content.as_chunks::<8>().0.iter();
    words
        .map(|word| Position(u64::from_le_bytes(*word)))
        .collect()
}

/// A run that waits in a [`BlockFileBuilder`].
struct AddedRun {
    indexed: IndexedRun,
    lane: u64,
    rank: u64,
    /// The offset of its payload.
    at: usize,
}

/// Assembles a block file in memory.
#[derive(Default)]
pub struct BlockFileBuilder {
    payloads: Vec<u8>,
    runs: Vec<AddedRun>,
}

impl BlockFileBuilder {
    /// Adds a run that overlaps no other. The runs of a lane are stored together, in the order of their ranks and then of their positions.
    pub fn add(&mut self, run: PositionRun, lane: u64, rank: u64, payload: &[u8]) {
        let (bytes, block, at) = (payload.len() as u32, 0, self.payloads.len());
        let indexed = IndexedRun { run, bytes, block };
        self.runs.push(AddedRun {
            indexed,
            lane,
            rank,
            at,
        });
        self.payloads.extend_from_slice(payload);
    }

    /// Returns the size of the payloads.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.payloads.len() as u64
    }

    /// Returns the memory that the runs take.
    #[must_use]
    pub fn memory(&self) -> u64 {
        self.bytes() + (self.runs.len() * size_of::<AddedRun>()) as u64
    }

    /// Returns the file for entries `first..=last`, or `None` if it would exceed the format's 4 GiB.
    #[must_use]
    pub fn finish(mut self, first: u64, last: u64) -> Option<Vec<u8>> {
        let mut out = FrameWriter {
            file: vec![0; FILE_HEADER_BYTES],
            offsets: Vec::new(),
            content: Vec::new(),
            compressor: Compressor::new(ZSTD_LEVEL).ok(),
        };
        self.runs
            .sort_unstable_by_key(|added| (added.lane, added.rank, added.indexed.run.first));
        for lane in self.runs.chunk_by_mut(|one, next| one.lane == next.lane) {
            out.content.put_flag(false);
            for AddedRun { indexed, at, .. } in lane {
                if out.content.len() > 1 && out.content.len() + indexed.bytes as usize > BLOCK_BYTES
                {
                    out.content[0] = 1;
                    out.end_frame();
                    out.content.put_flag(false);
                }
                indexed.block = out.offsets.len() as u32;
                out.content.put_u64_le(indexed.run.first.0);
                out.content.put_varint(indexed.run.count.into());
                out.content
                    .put_blob(&self.payloads[*at..][..indexed.bytes as usize]);
            }
            out.end_frame();
        }
        drop(self.payloads);
        self.runs
            .sort_unstable_by_key(|added| added.indexed.run.first);
        let (blocks, pages) = (
            out.offsets.len() as u32,
            self.runs.iter().step_by(PAGE_RUNS_MAX),
        );
        let keys: Vec<u8> = pages
            .flat_map(|added| added.indexed.run.first.0.to_le_bytes())
            .collect();
        out.content.put_slice(&keys);
        out.end_frame();
        for page in self.runs.chunks(PAGE_RUNS_MAX) {
            let mut previous = 0;
            for AddedRun { indexed, .. } in page {
                let position = indexed.run.first.0;
                out.content
                    .put_varint(position - std::mem::replace(&mut previous, position));
                for field in [indexed.run.count, indexed.block, indexed.bytes] {
                    out.content.put_varint(field.into());
                }
            }
            out.end_frame();
        }
        out.content.put_slice(&keys);
        out.end_frame();
        out.finish(first, last, blocks)
    }
}

struct FrameWriter {
    file: Vec<u8>,
    offsets: Vec<usize>,
    /// The content of the next frame.
    content: Vec<u8>,
    compressor: Option<Compressor<'static>>,
}

impl FrameWriter {
    fn end_frame(&mut self) {
        let (start, content) = (self.file.len(), &self.content);
        let compressor = self
            .compressor
            .as_mut()
            .filter(|_| content.len() <= COMPRESSED_BYTES_MAX);
        let compressed = compressor.and_then(|compressor| compressor.compress(content).ok());
        let (codec, encoded) = match &compressed {
            Some(compressed) if compressed.len() < content.len() => (ZSTD, compressed),
            _ => (PLAIN, content),
        };
        self.file.put_u32_le(0);
        self.file.put_u8(codec);
        self.file.put_u32_le(content.len() as u32);
        self.file.put_slice(encoded);
        let crc = frame_crc(self.offsets.len() as u32, &self.file[start + 4..]);
        self.file[start..start + 4].copy_from_slice(&crc.to_le_bytes());
        self.offsets.push(start);
        self.content.clear();
    }

    fn finish(mut self, first: u64, last: u64, blocks: u32) -> Option<Vec<u8>> {
        let (frames, table) = (
            self.offsets.len() as u32,
            u32::try_from(self.file.len()).ok()?,
        );
        for offset in self.offsets {
            self.file.put_u32_le(offset as u32);
        }
        self.file.put_u32_le(table);
        let header = BlockFileHeader {
            first,
            last,
            frames,
            blocks,
            table,
        };
        self.file[..FILE_HEADER_BYTES].copy_from_slice(&header.encode());
        self.file.put_slice(&header.encode());
        Some(self.file)
    }
}
