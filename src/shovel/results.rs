//! What shovels did that are gone: one that has moved what it was to move is deleted, and whoever started it wants to know how
//! many messages that were.
//!
//! Bounds: the last [`KEPT_MAX`], in the memory of the node that ran them.

use std::collections::VecDeque;

use parking_lot::Mutex;

use leveret_base::Millis;

const KEPT_MAX: usize = 200;

/// How one ended.
#[derive(Clone, Debug)]
pub struct Ended {
    /// Its vhost.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// When, since the epoch.
    pub at: Millis,
    /// It did all it was to do; otherwise somebody stopped it.
    pub through: bool,
    /// Messages that went.
    pub forwarded: u64,
    /// Messages that were looked at and stayed.
    pub stayed: u64,
}

/// See the module's head.
#[derive(Debug, Default)]
pub(super) struct Results(Mutex<VecDeque<Ended>>);

impl Results {
    pub(super) fn note(&self, ended: Ended) {
        let mut kept = self.0.lock();
        if kept.len() >= KEPT_MAX {
            kept.pop_front();
        }
        kept.push_back(ended);
    }

    /// The last first.
    pub(super) fn all(&self) -> Vec<Ended> {
        self.0.lock().iter().rev().cloned().collect()
    }
}
