//! A write buffer that turns appends of any length into block-aligned writes to a segment.
//!
//! A partial last block stays in the buffer, and the next write rewrites it with the same prefix. The buffer is allocated once, because
//! first touching fresh memory is expensive.

use std::io;
use std::sync::Arc;

use super::disk::DiskFile;
use super::record::WriteFrame;
use super::segment_file::{RECORDS_START, SegmentHeader};

const BLOCK: usize = 4096;
const BUFFER: usize = 1024 * 1024;

/// Writes one segment from some offset on.
pub(super) struct Appender {
    file: Arc<dyn DiskFile>,
    memory: Vec<u8>,
    /// Offset at which the aligned part of `memory` begins.
    align: usize,
    /// File offset of the buffer's first byte; a multiple of the block.
    base: u64,
    fill: usize,
    /// Bytes at the front that are already on disk.
    written: usize,
    pub(super) writes: u64,
    pub(super) bytes_written: u64,
}

impl Appender {
    pub(super) fn new(file: Arc<dyn DiskFile>) -> Self {
        let memory = vec![0; BUFFER + BLOCK];
        let align = memory.as_ptr().align_offset(BLOCK);
        Self {
            file,
            memory,
            align,
            base: 0,
            fill: 0,
            written: 0,
            writes: 0,
            bytes_written: 0,
        }
    }

    /// Starts a segment by buffering its header block and first write frame.
    pub(super) fn begin(
        file: Arc<dyn DiskFile>,
        head: &SegmentHeader,
        nonce: u32,
    ) -> io::Result<Self> {
        let mut out = Self::new(file);
        out.put(&head.encode())?;
        let durable = RECORDS_START;
        out.put(&WriteFrame { nonce, durable }.encode(head.salt, RECORDS_START))?;
        Ok(out)
    }

    /// Continues appending to `file` at `end`, after reading back the partial block there.
    pub(super) fn resume(
        &mut self,
        file: Arc<dyn DiskFile>,
        reader: &dyn DiskFile,
        end: u64,
    ) -> io::Result<()> {
        let rest = (end % BLOCK as u64) as usize;
        self.file = file;
        self.base = end - rest as u64;
        let block = super::disk::read_exact(reader, rest, self.base)?;
        self.memory[self.align..self.align + rest].copy_from_slice(&block);
        self.fill = rest;
        self.written = rest;
        Ok(())
    }

    /// Returns the file's size, or `u64::MAX` if it cannot be determined.
    pub(super) fn file_size(&self) -> u64 {
        self.file.size().unwrap_or(u64::MAX)
    }

    /// Offset the next byte will have.
    pub(super) fn end(&self) -> u64 {
        self.base + self.fill as u64
    }

    /// Buffers bytes, and writes the buffer whenever it is full.
    pub(super) fn put(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let take = bytes.len().min(BUFFER - self.fill);
            let at = self.align + self.fill;
            self.memory[at..at + take].copy_from_slice(&bytes[..take]);
            self.fill += take;
            bytes = &bytes[take..];
            if self.fill == BUFFER {
                self.write()?;
            }
        }
        Ok(())
    }

    /// Writes the buffered bytes and makes them durable.
    pub(super) fn commit(&mut self) -> io::Result<()> {
        self.write()?;
        if !self.file.durable_writes() {
            self.file.sync()?;
        }
        Ok(())
    }

    /// Writes the buffered bytes, without a sync.
    pub(super) fn write(&mut self) -> io::Result<()> {
        if self.fill == self.written {
            return Ok(());
        }
        let padded = self.fill.next_multiple_of(BLOCK);
        let buffer = &mut self.memory[self.align..self.align + BUFFER];
        buffer[self.fill..padded].fill(0);
        self.file.write_at(&buffer[..padded], self.base)?;
        let full_blocks_len = self.fill / BLOCK * BLOCK;
        buffer.copy_within(full_blocks_len..self.fill, 0);
        self.base += full_blocks_len as u64;
        self.fill -= full_blocks_len;
        self.written = self.fill;
        self.writes += 1;
        self.bytes_written += padded as u64;
        Ok(())
    }
}
