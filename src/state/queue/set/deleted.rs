//! The queues that a broker set has deleted recently.
//!
//! A broker set deletes a queue before the topology removes its record. Meanwhile, the set confirms and drops publishes to that queue, and
//! does not let a declaration create it again. It refuses a publish to any other unknown queue.
//!
//! Below feature level 7, snapshots lack this list. Replicas may then disagree on such a refusal, which changes no state.

use std::collections::{BTreeSet, VecDeque};

use super::legacy::OldRule;
use super::machine::SetMachine;
use super::stored::{In, Out, Stored};
use leveret_base::QueueId;
use leveret_base::coding::Truncated;

/// The most queues that are remembered. All queues of a broker set may be deleted at once.
const QUEUES_MAX: usize = 65_536;

/// The IDs of the queues that were deleted last.
#[derive(Default)]
pub(super) struct RecentDeletions {
    oldest_first: VecDeque<QueueId>,
    ids: BTreeSet<QueueId>,
}

impl RecentDeletions {
    pub fn contains(&self, id: &QueueId) -> bool {
        self.ids.contains(id)
    }

    pub fn insert(&mut self, id: QueueId) {
        if self.ids.insert(id) {
            self.oldest_first.push_back(id);
        }
        if self.ids.len() > QUEUES_MAX
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.ids.remove(&oldest);
        }
    }

    /// Forgets a queue that a move has brought back.
    pub fn remove(&mut self, id: QueueId) {
        if self.ids.remove(&id) {
            self.oldest_first.retain(|other| *other != id);
        }
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Stored for RecentDeletions {
    fn put(&self, out: &mut Out) {
        self.oldest_first.put(out);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        let mut deletions = Self::default();
        Vec::get(from)?
            .into_iter()
            .for_each(|id| deletions.insert(id));
        Ok(deletions)
    }
}

impl SetMachine {
    /// Returns whether this broker set has recently deleted the queue, other than for a move.
    #[must_use]
    pub fn has_deleted(&self, id: QueueId) -> bool {
        self.deleted.contains(&id)
            && !self.moved.contains(&id)
            && !self.rules.include(OldRule::DeclarationRevivesDeletedQueue)
    }
}
