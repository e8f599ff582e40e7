//! The runs of the blocks that were read last, by position. A queue reads each block once from front to back, so the oldest is evicted.
//!
//! A position always names the same message, so nothing here can become stale.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::format::StoredRun;
use leveret_base::{Position, PositionRun};

/// The memory that a run takes here, apart from its payload.
const RUN_WEIGHT: usize = 96;

#[derive(Default)]
pub(super) struct BlockCache {
    /// The count and the payload of each run.
    runs: BTreeMap<Position, (u32, Bytes)>,
    /// The positions and the weight of each block, oldest first.
    blocks: VecDeque<(Vec<Position>, usize)>,
    weight: usize,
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

    /// Adds a block, unless it alone exceeds `weight_max`.
    pub fn put(&mut self, block: Vec<StoredRun>, weight_max: usize) {
        let weight = block
            .iter()
            .map(|stored| stored.payload.len() + RUN_WEIGHT)
            .sum();
        if weight > weight_max {
            return;
        }
        self.weight += weight;
        while self.weight > weight_max
            && let Some((positions, weight)) = self.blocks.pop_front()
        {
            self.weight -= weight;
            for position in positions {
                self.runs.remove(&position);
            }
        }
        self.blocks.push_back((
            block.iter().map(|stored| stored.run.first).collect(),
            weight,
        ));
        for StoredRun { run, payload } in block {
            self.runs.insert(run.first, (run.count, payload));
        }
    }
}
