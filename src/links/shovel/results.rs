//! The results of finished shovels. A shovel deletes itself when it is done, but its user still needs to know how many messages it moved.
//!
//! The node that ran them keeps the last [`KEPT_MAX`] results in memory.

use std::collections::VecDeque;

use parking_lot::Mutex;

use leveret_api_types::shovels::EndedShovel;

const KEPT_MAX: usize = 200;

/// The most recent results, oldest first.
#[derive(Debug, Default)]
pub(super) struct ShovelResults(Mutex<VecDeque<EndedShovel>>);

impl ShovelResults {
    pub(super) fn record(&self, finished: EndedShovel) {
        let mut results = self.0.lock();
        if results.len() >= KEPT_MAX {
            results.pop_front();
        }
        results.push_back(finished);
    }

    /// Returns the results, most recent first.
    pub(super) fn all(&self) -> Vec<EndedShovel> {
        self.0.lock().iter().rev().cloned().collect()
    }
}
