//! Expands a compressed sub-entry batch in small steps, and checks its records as they appear.
//!
//! The time and the memory are in proportion to the batch's size and its announced length, whatever its compressed data claims.

use std::io::{self, BufRead, Read};

use bytes::buf::Reader;
use bytes::{Buf, Bytes};
use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

const ANNOUNCED_BYTES_MAX: u32 = 64 * 1024 * 1024;
/// The length field of a record.
const LENGTH_BYTES: usize = 4;
/// The output of one step. It is also the size of zstd's largest block.
const STEP_BYTES: usize = 128 * 1024;
/// The work that it counts to create a decompressor and its buffers.
const SETUP_BYTES: usize = 64 * 1024;

/// The input of one gzip step. A deflate block of ten bits has no output, but makes the decoder build its tables.
const GZIP_STEP_INPUT_BYTES: usize = 4 * 1024;

/// Compressed data that makes its decoder pause after each step's share.
struct PacedInput {
    data: Bytes,
    allowed_bytes: usize,
}

impl BufRead for PacedInput {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.allowed_bytes == 0 && !self.data.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(&self.data[..self.allowed_bytes.min(self.data.len())])
    }

    fn consume(&mut self, bytes: usize) {
        self.data.advance(bytes);
        self.allowed_bytes -= bytes;
    }
}

impl Read for PacedInput {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(into)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

enum Decompressor {
    Gzip(Box<MultiGzDecoder<PacedInput>>),
    Streaming(Box<dyn Read + Send>),
    /// zstd's own reader would decode a whole window before it returns the first byte.
    Zstd(Box<FrameDecoder>, Reader<Bytes>),
}

/// Returns the size of the buffer that LZ4 clears for a frame, however short the frame is.
fn lz4_block_bytes(data: &[u8]) -> usize {
    match data {
        [0x04, 0x22, 0x4d, 0x18, _, descriptor, ..] => 256 << (2 * (descriptor >> 4 & 7)),
        // The legacy format.
        _ => 8 * 1024 * 1024,
    }
}

/// Starts a zstd frame, with a window that is not much larger than `bytes_max`. No valid batch can refer further back than that.
fn zstd(mut data: Bytes, bytes_max: usize) -> Option<Decompressor> {
    const SINGLE_SEGMENT: u8 = 0x20;
    // RFC 8878, section 3.1.1.1.2.
    let window_bytes =
        |descriptor: u8| (128 << (descriptor >> 3)) * u64::from(8 + (descriptor & 7));
    let needed = bytes_max.max(STEP_BYTES) as u64;
    let enough = (0..=u8::MAX).find(|descriptor| window_bytes(*descriptor) >= needed)?;
    let mut header: [u8; 6] = *data.first_chunk()?;
    if header[4] & SINGLE_SEGMENT == 0 {
        header[5] = header[5].min(enough);
    }
    data.advance(header.len());
    let (mut decoder, mut rest) = (Box::new(FrameDecoder::new()), data.reader());
    decoder.set_max_window_size(window_bytes(enough));
    decoder.init(Read::chain(&header[..], &mut rest)).ok()?;
    Some(Decompressor::Zstd(decoder, rest))
}

impl Decompressor {
    /// Appends the next part of the output, and returns whether it was the last.
    fn read_part(&mut self, plain: &mut Vec<u8>) -> Option<bool> {
        match self {
            Self::Gzip(decoder) => {
                decoder.get_mut().allowed_bytes = GZIP_STEP_INPUT_BYTES;
                match decoder.take(STEP_BYTES as u64).read_to_end(plain) {
                    Ok(bytes) => Some(bytes < STEP_BYTES),
                    Err(error) => (error.kind() == io::ErrorKind::WouldBlock).then_some(false),
                }
            }
            Self::Streaming(reader) => {
                Some(reader.take(STEP_BYTES as u64).read_to_end(plain).ok()? < STEP_BYTES)
            }
            Self::Zstd(decoder, rest) => {
                let one_block = BlockDecodingStrategy::UptoBlocks(1);
                let is_last = decoder.decode_blocks(rest, one_block).ok()?;
                decoder.collect_to_writer(plain).ok()?;
                Some(is_last)
            }
        }
    }
}

/// The fields of a batch that precede its data.
#[derive(Clone, Copy)]
pub struct BatchHeader {
    pub codec: u8,
    pub count: u16,
    pub announced_bytes: u32,
}

pub enum ExpansionState {
    Unfinished,
    Finished(Bytes),
    Invalid,
}

/// A batch that is being expanded.
pub struct Expansion {
    decompressor: Decompressor,
    plain: Vec<u8>,
    bytes_max: usize,
    record_bytes_max: usize,
    /// The number of records whose length has not been checked, and the offset of the first of them.
    unchecked: (u16, usize),
    /// The work of the setup and the steps so far.
    pub work_bytes: usize,
}

impl Expansion {
    /// Prepares the expansion, and returns the work that this counts. Returns `None` if a header is invalid.
    pub fn new(header: BatchHeader, data: Bytes, record_bytes_max: usize) -> Option<(Self, usize)> {
        if header.announced_bytes > ANNOUNCED_BYTES_MAX {
            return None;
        }
        // Some clients leave the records' own length fields out of the announced length.
        let bytes_max = header.announced_bytes as usize + LENGTH_BYTES * usize::from(u16::MAX);
        let setup_bytes = match header.codec {
            3 => SETUP_BYTES + lz4_block_bytes(&data),
            _ => SETUP_BYTES,
        };
        let streaming = Decompressor::Streaming;
        let decompressor = match header.codec {
            1 => Decompressor::Gzip(Box::new(MultiGzDecoder::new(PacedInput {
                data,
                allowed_bytes: GZIP_STEP_INPUT_BYTES,
            }))),
            2 => streaming(Box::new(snap::read::FrameDecoder::new(data.reader()))),
            3 => streaming(Box::new(lz4_flex::frame::FrameDecoder::new(data.reader()))),
            4 => zstd(data, bytes_max)?,
            _ => return None,
        };
        let expansion = Self {
            decompressor,
            plain: Vec::new(),
            bytes_max,
            record_bytes_max,
            unchecked: (header.count, 0),
            work_bytes: setup_bytes,
        };
        Some((expansion, setup_bytes))
    }

    /// Returns whether the output so far can be the beginning of a valid batch.
    fn check_records(&mut self) -> bool {
        let (count, offset) = &mut self.unchecked;
        while *count > 0
            && let Some(length) = self.plain.get(*offset..).and_then(<[u8]>::first_chunk)
        {
            let length = u32::from_be_bytes(*length) as usize;
            (*count, *offset) = (*count - 1, *offset + LENGTH_BYTES + length);
            if length > self.record_bytes_max || *offset > self.bytes_max {
                return false;
            }
        }
        *count > 0 || self.plain.len() <= *offset
    }

    /// Expands the next part.
    pub fn step(&mut self) -> ExpansionState {
        let before = self.plain.len();
        let is_last = self.decompressor.read_part(&mut self.plain);
        self.work_bytes += match self.decompressor {
            Decompressor::Gzip(_) if is_last == Some(false) => STEP_BYTES,
            Decompressor::Gzip(_) | Decompressor::Streaming(_) => self.plain.len() - before,
            // The size of a block is not known while the block is inside the window.
            Decompressor::Zstd(..) => STEP_BYTES.max(self.plain.len() - before),
        };
        match is_last.filter(|_| self.check_records()) {
            None => ExpansionState::Invalid,
            Some(false) => ExpansionState::Unfinished,
            Some(true) => ExpansionState::Finished(std::mem::take(&mut self.plain).into()),
        }
    }
}

#[cfg(test)]
mod test {
    use std::io::Write;

    use super::*;

    /// Returns the output of a gzip batch, and the number of steps that it took.
    fn expand(count: u16, data: Vec<u8>) -> (Bytes, usize) {
        let header = BatchHeader {
            codec: 1,
            count,
            announced_bytes: 1 << 20,
        };
        let (mut expansion, _) = Expansion::new(header, data.into(), 1 << 20).unwrap();
        let mut steps = 1;
        loop {
            match expansion.step() {
                ExpansionState::Unfinished => steps += 1,
                ExpansionState::Finished(plain) => return (plain, steps),
                ExpansionState::Invalid => panic!("invalid in step {steps}"),
            }
        }
    }

    #[test]
    fn empty_deflate_blocks_are_read_in_steps() {
        let blocks = b"\x02\x08\x20\x80\0".repeat(8_000);
        let data = [
            b"\x1f\x8b\x08\0\0\0\0\0\0\x03",
            &blocks[..],
            b"\x03\0",
            &[0; 8],
        ];
        assert_eq!(expand(0, data.concat()), (Bytes::new(), 10));
    }

    #[test]
    fn gzip_may_pause_in_a_block_a_trailer_or_a_header() {
        for length in 4_050..4_100_u32 {
            let record = [&length.to_be_bytes()[..], &vec![7; length as usize]].concat();
            let mut encoder =
                flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
            encoder.write_all(&record).unwrap();
            assert_eq!(
                expand(2, encoder.finish().unwrap().repeat(2)).0,
                record.repeat(2)
            );
        }
    }
}
