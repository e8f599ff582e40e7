//! The runs of the blocks that were read last, by position. A queue reads each block once from front to back, so the oldest is evicted.
//!
//! A position always names the same message, so nothing here can become stale.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::format::StoredRun;
use leveret_base::{Position, PositionRun};

/// The memory that a run takes here, apart from its payload.
const RUN_WEIGHT: usize = 96;

/// A reader counts as sequential if it continues one of this many last reads. More readers would displace what was read ahead for them.
const SEQUENTIAL_READERS_MAX: usize = 8;

/// The first entry of a block file, and the number of a block in it.
type BlockId = (u64, u32);

#[derive(Default)]
pub(super) struct BlockCache {
    /// The count and the payload of each run.
    runs: BTreeMap<Position, (u32, Bytes)>,
    /// The positions and the weight of each block, oldest first.
    blocks: VecDeque<(Vec<Position>, usize)>,
    weight: usize,
    weight_max: usize,
    /// The block after each of the last reads.
    expected: VecDeque<BlockId>,
}

impl BlockCache {
    /// Returns a stored run that holds all of `wanted`.
    pub fn get(&self, wanted: PositionRun) -> Option<StoredRun> {
        let (&first, (count, payload)) = self.runs.range(..=wanted.first).next_back()?;
        let run = PositionRun {
            first,
            count: *count,
        };
        run.contains(wanted).then(|| StoredRun {
            run,
            payload: payload.clone(),
        })
    }

    /// Returns whether this block follows one of the last reads.
    pub fn is_expected(&self, block: BlockId) -> bool {
        self.expected.contains(&block)
    }

    /// Notes that a read has ended before this block.
    pub fn expect(&mut self, block: BlockId) {
        self.expected.truncate(SEQUENTIAL_READERS_MAX - 1);
        self.expected.push_front(block);
    }

    /// Returns the bytes that each sequential reader may read ahead.
    pub fn read_ahead_bytes(&self) -> usize {
        self.weight_max / SEQUENTIAL_READERS_MAX / 2
    }

    pub fn resize(&mut self, weight_max: usize) {
        self.weight_max = weight_max;
        while self.weight > weight_max
            && let Some((positions, weight)) = self.blocks.pop_front()
        {
            self.weight -= weight;
            for position in positions {
                self.runs.remove(&position);
            }
        }
    }

    /// Adds a block, unless it alone exceeds the cache's size.
    pub fn put(&mut self, block: Vec<StoredRun>) {
        let weight = block
            .iter()
            .map(|stored| stored.payload.len() + RUN_WEIGHT)
            .sum();
        if weight > self.weight_max {
            return;
        }
        self.weight += weight;
        self.resize(self.weight_max);
        self.blocks.push_back((
            block.iter().map(|stored| stored.run.first).collect(),
            weight,
        ));
        for StoredRun { run, payload } in block {
            self.runs.insert(run.first, (run.count, payload));
        }
    }
}
