//! Reads runs from one block file. It fetches only the index pages and the blocks that they need, and verifies each.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use super::BlockFileInfo;
use super::format::{
    Block, BlockFileHeader, FILE_HEADER_BYTES, IndexedRun, StoredRun, decode_block, decode_frame,
    decode_keys, decode_page,
};
use crate::LogError;
use crate::disk::{DiskFile, read_exact};
use leveret_base::coding::Truncated;
use leveret_base::{Position, PositionRun};

/// An open file, and the range that its name states.
struct OpenFile {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    info: BlockFileInfo,
}

impl OpenFile {
    fn damaged(&self, offset: u64) -> LogError {
        LogError::Damaged {
            path: self.path.clone(),
            offset,
            first: self.info.first,
            last: self.info.last,
        }
    }

    /// Reads `len` bytes at `offset`, and decodes them.
    fn read<T>(
        &self,
        offset: u64,
        len: usize,
        decode: impl FnOnce(Bytes) -> Result<T, Truncated>,
    ) -> Result<T, LogError> {
        match read_exact(&*self.file, len, offset) {
            Ok(bytes) => decode(bytes.into()).map_err(|Truncated| self.damaged(offset)),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Err(self.damaged(offset)),
            Err(error) => Err(LogError::io(&self.path, error)),
        }
    }
}

/// A reader of one block file. It keeps the blocks that it has read, so it can grow to the size of the file's content. Its methods block.
pub struct BlockReader {
    file: OpenFile,
    header: BlockFileHeader,
    /// The first position of each index page.
    keys: Vec<Position>,
    /// The last index page that was read, with its number.
    page: Option<(usize, Vec<IndexedRun>)>,
    blocks: BTreeMap<u32, Block>,
}

impl BlockReader {
    pub(super) fn open(
        file: Arc<dyn DiskFile>,
        path: PathBuf,
        info: BlockFileInfo,
    ) -> Result<Self, LogError> {
        let file = OpenFile { file, path, info };
        let header_at = |offset| {
            file.read(offset, FILE_HEADER_BYTES, |bytes| {
                let header = BlockFileHeader::decode(&bytes)?;
                ((header.first, header.last) == (info.first, info.last))
                    .then_some(header)
                    .ok_or(Truncated)
            })
        };
        let header = header_at(0).or_else(|error| {
            let size = file
                .file
                .size()
                .ok()
                .and_then(|size| size.checked_sub(FILE_HEADER_BYTES as u64));
            size.and_then(|offset| header_at(offset).ok()).ok_or(error)
        })?;
        let mut reader = Self {
            file,
            header,
            keys: Vec::new(),
            page: None,
            blocks: BTreeMap::new(),
        };
        let keys_in = |frame| reader.frame(frame, |content| Ok(decode_keys(content)));
        reader.keys = keys_in(header.blocks)
            .or_else(|error| keys_in(header.frames - 1).map_err(|_| error))?;
        Ok(reader)
    }

    /// Returns the file's range and size.
    #[must_use]
    pub fn info(&self) -> BlockFileInfo {
        self.file.info
    }

    fn frame<T>(
        &self,
        number: u32,
        decode: impl FnOnce(&Bytes) -> Result<T, Truncated>,
    ) -> Result<T, LogError> {
        let offset = self.header.bounds_offset(number);
        let offset = offset.map_err(|Truncated| self.file.damaged(0))?;
        let (start, len) = self
            .file
            .read(offset, 8, |words| self.header.decode_bounds(&words))?;
        self.file.read(start as u64, len, |frame| {
            decode(&decode_frame(number, &frame)?)
        })
    }

    fn page(&mut self, number: usize) -> Result<&[IndexedRun], LogError> {
        let page = match self.page.take().filter(|(current, _)| *current == number) {
            Some(page) => page,
            None => {
                let frame = (self.header.blocks + 1).saturating_add(number as u32);
                (number, self.frame(frame, |content| decode_page(content))?)
            }
        };
        Ok(&self.page.insert(page).1)
    }

    /// Returns the index's first record that ends after `position`.
    ///
    /// # Errors
    /// [`LogError::Damaged`], [`LogError::Io`].
    pub fn seek(&mut self, position: Position) -> Result<Option<IndexedRun>, LogError> {
        let first_page = self
            .keys
            .partition_point(|key| *key <= position)
            .saturating_sub(1);
        for number in first_page..self.keys.len() {
            let page = self.page(number)?;
            if let Some(found) = page.get(page.partition_point(|one| one.run.end() <= position)) {
                return Ok(Some(*found));
            }
        }
        Ok(None)
    }

    /// Returns the stored run that holds the message at `position`.
    ///
    /// # Errors
    /// [`LogError::Gone`] if the file does not hold it; [`LogError::Damaged`], [`LogError::Io`].
    pub fn run_at(&mut self, position: Position) -> Result<StoredRun, LogError> {
        let (found, index) = (self.seek(position)?, position.index());
        let found = found.filter(|found| found.run.first <= position);
        let IndexedRun { run, block, .. } = found.ok_or(LogError::Gone { index })?;
        if !self.blocks.contains_key(&block) {
            self.blocks.insert(block, self.frame(block, decode_block)?);
        }
        let runs = &self.blocks[&block].runs;
        let stored = runs.get(runs.partition_point(|stored| stored.run.first < run.first));
        stored
            .filter(|stored| stored.run == run)
            .cloned()
            .ok_or_else(|| self.file.damaged(0))
    }

    /// Returns the payloads of the stored runs that together hold `run`, in position order.
    ///
    /// # Errors
    /// As [`Self::run_at`].
    pub fn payloads(&mut self, run: PositionRun) -> Result<Vec<Bytes>, LogError> {
        collect_payloads(run, |position| self.run_at(position))
    }

    /// Returns the highest number of a block that has been read.
    pub(super) fn last_block(&self) -> Option<u32> {
        self.blocks.keys().next_back().copied()
    }

    /// Reads the blocks that continue the lane of the last one, until they hold about `bytes_max`. It stops at one that cannot be read.
    pub(super) fn read_ahead(&mut self, bytes_max: usize) {
        let mut bytes = 0;
        while let Some((number, last)) = self.blocks.last_key_value() {
            bytes += last
                .runs
                .iter()
                .map(|stored| stored.payload.len())
                .sum::<usize>();
            let next = (last.is_continued && bytes < bytes_max).then_some(number + 1);
            let Some((number, Ok(block))) = next.map(|next| (next, self.frame(next, decode_block)))
            else {
                return;
            };
            self.blocks.insert(number, block);
        }
    }

    /// Takes the runs of each block that has been read.
    pub(super) fn take_blocks(&mut self) -> impl Iterator<Item = Vec<StoredRun>> + use<> {
        std::mem::take(&mut self.blocks)
            .into_values()
            .map(|block| block.runs)
    }
}

/// Returns the payloads that together hold `run`, given a function that finds the stored run with one message.
pub(super) fn collect_payloads(
    run: PositionRun,
    mut run_at: impl FnMut(Position) -> Result<StoredRun, LogError>,
) -> Result<Vec<Bytes>, LogError> {
    let (mut payloads, mut next) = (Vec::new(), run.first);
    while next < run.end() {
        let stored = run_at(next)?;
        next = stored.run.end();
        payloads.push(stored.payload);
    }
    Ok(payloads)
}
