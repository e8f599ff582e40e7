//! The results of finished shovels. A shovel deletes itself when it is done, but its user still needs to know how many messages it moved.
//!
//! The node that ran them keeps the last [`KEPT_MAX`] results in memory.

use std::collections::VecDeque;

use parking_lot::Mutex;

use leveret_base::Timestamp;

const KEPT_MAX: usize = 200;

/// The result of one shovel.
#[derive(Clone, Debug)]
pub struct FinishedShovel {
    /// Its vhost.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// The time at which it ended, since the Unix epoch.
    pub at: Timestamp,
    /// Whether it completed its work, as opposed to being stopped.
    pub completed: bool,
    /// The number of messages forwarded.
    pub forwarded: u64,
    /// The number of messages that were examined and left in the source.
    pub skipped: u64,
}

/// The most recent results, oldest first.
#[derive(Debug, Default)]
pub(super) struct ShovelResults(Mutex<VecDeque<FinishedShovel>>);

impl ShovelResults {
    pub(super) fn record(&self, finished: FinishedShovel) {
        let mut results = self.0.lock();
        if results.len() >= KEPT_MAX {
            results.pop_front();
        }
        results.push_back(finished);
    }

    /// Returns the results, most recent first.
    pub(super) fn all(&self) -> Vec<FinishedShovel> {
        self.0.lock().iter().rev().cloned().collect()
    }
}
