//! The whole index of a block file in memory, for a reader to which each request is expensive.

use std::ops::Range;

use bytes::Bytes;

use super::format::{
    BlockFileHeader, FILE_HEADER_BYTES, IndexedRun, StoredRun, decode_block, decode_frame,
    decode_page,
};
use leveret_base::coding::Truncated;
use leveret_base::{Position, PositionRun};

/// Everything that follows the blocks of a file.
#[derive(Debug)]
pub struct BlockIndex {
    runs: Vec<IndexedRun>,
    /// The bytes of each block, and the positions between which its messages lie.
    blocks: Vec<(Range<u64>, Range<Position>)>,
}

/// Returns the header, and a function for the bytes of each frame. `tail` is the file from `offset` on.
fn frame_table(
    tail: &[u8],
    offset: u64,
) -> Result<
    (
        BlockFileHeader,
        impl Fn(u32) -> Result<Range<u64>, Truncated>,
    ),
    Truncated,
> {
    let header = BlockFileHeader::decode(tail.last_chunk::<FILE_HEADER_BYTES>().ok_or(Truncated)?)?;
    Ok((header, move |frame| {
        let words = header
            .bounds_offset(frame)?
            .checked_sub(offset)
            .and_then(|at| tail.get(at as usize..));
        let (start, len) = header.decode_bounds(words.ok_or(Truncated)?)?;
        Ok(start as u64..(start + len) as u64)
    }))
}

/// Verifies the frame at `range`, and returns its content. `part` is the file from `offset` on.
fn content(part: &Bytes, offset: u64, number: u32, range: &Range<u64>) -> Result<Bytes, Truncated> {
    let frame = range
        .start
        .checked_sub(offset)
        .and_then(|start| part.get(start as usize..(range.end - offset) as usize));
    decode_frame(number, &Bytes::copy_from_slice(frame.ok_or(Truncated)?))
}

impl BlockIndex {
    /// Returns the offset of a file's index, and its first and last entry.
    ///
    /// # Errors
    /// The bytes are no block file.
    pub fn find(file: &[u8]) -> Result<(u64, (u64, u64)), Truncated> {
        let (header, bounds) = frame_table(file, 0)?;
        Ok((bounds(header.blocks)?.start, (header.first, header.last)))
    }

    /// Decodes the end of a file, which begins at the offset from [`Self::find`].
    ///
    /// # Errors
    /// The bytes are corrupt.
    pub fn decode(tail: &Bytes, offset: u64) -> Result<Self, Truncated> {
        let (header, bounds) = frame_table(tail, offset)?;
        let unused = |number| Ok((bounds(number)?, Position(u64::MAX)..Position(0)));
        let (mut blocks, mut runs) = (
            (0..header.blocks)
                .map(unused)
                .collect::<Result<Vec<_>, Truncated>>()?,
            Vec::new(),
        );
        for page in header.blocks + 1..header.frames - 1 {
            runs.append(&mut decode_page(&content(
                tail,
                offset,
                page,
                &bounds(page)?,
            )?)?);
        }
        for IndexedRun { run, block, .. } in &runs {
            let (_, span) = blocks.get_mut(*block as usize).ok_or(Truncated)?;
            *span = span.start.min(run.first)..run.end();
        }
        Ok(Self { runs, blocks })
    }

    /// Returns the memory that it takes.
    #[must_use]
    pub fn memory(&self) -> usize {
        size_of_val(&*self.runs) + size_of_val(&*self.blocks)
    }

    fn overlapping(&self, run: PositionRun) -> impl Iterator<Item = &IndexedRun> {
        let later = &self.runs[self.runs.partition_point(|one| one.run.end() <= run.first)..];
        later
            .iter()
            .take_while(move |one| one.run.first < run.end())
    }

    /// Returns the block and the first position of each stored run that holds some of these messages.
    pub fn places(&self, run: PositionRun) -> impl Iterator<Item = (u32, Position)> {
        self.overlapping(run).map(|one| (one.block, one.run.first))
    }

    /// Returns whether the file has all of these messages.
    #[must_use]
    pub fn holds(&self, run: PositionRun) -> bool {
        self.overlapping(run).try_fold(run.first, |next, one| {
            (one.run.first <= next).then(|| one.run.end())
        }) >= Some(run.end())
    }

    /// Returns the size of all messages before compression.
    #[must_use]
    pub fn content_bytes(&self) -> u64 {
        self.runs.iter().map(|one| u64::from(one.bytes)).sum()
    }

    /// Returns the part of it that these messages take.
    #[must_use]
    pub fn bytes_of(&self, run: PositionRun) -> u64 {
        let overlap =
            |one: &IndexedRun| one.run.end().min(run.end()).0 - one.run.first.max(run.first).0;
        self.overlapping(run)
            .map(|one| u64::from(one.bytes) * overlap(one) / u64::from(one.run.count))
            .sum()
    }

    /// Returns the blocks after this one for as long as their positions ascend, which they do within a queue.
    pub fn following(&self, block: u32) -> impl Iterator<Item = u32> {
        let pairs = self.blocks[block as usize..]
            .windows(2)
            .take_while(|pair| pair[0].1.end <= pair[1].1.start);
        pairs.zip(block + 1..).map(|(_, number)| number)
    }

    /// Returns the place of a block in the file.
    #[must_use]
    pub fn range(&self, block: u32) -> Range<u64> {
        self.blocks[block as usize].0.clone()
    }

    /// Verifies a block, and returns its runs in position order. `part` is the file from `offset` on, and is not kept alive.
    ///
    /// # Errors
    /// The block is corrupt.
    pub fn decode_block(
        &self,
        block: u32,
        part: &Bytes,
        offset: u64,
    ) -> Result<Vec<StoredRun>, Truncated> {
        Ok(decode_block(&content(part, offset, block, &self.range(block))?)?.runs)
    }
}
