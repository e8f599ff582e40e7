//! The queues that a broker set has deleted.
//!
//! A broker set deletes a queue before the topology removes its record. Meanwhile, the set confirms and drops publishes to that queue, and
//! does not let a declaration create it again. It refuses a publish to any other unknown queue.
//!
//! Below feature level 7, snapshots lack this list. Replicas may then disagree on such a refusal, which changes no state.

use std::collections::{BTreeSet, VecDeque};

use super::SetMachine;
use crate::set::model::LateReason;
use crate::set::model::{IfMissing, OldRule, QueueConfig, Reply};
use crate::set::queue::Abandonment;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Limit, QueueId};

/// The most queues that are remembered one by one.
const QUEUES_MAX: Limit<usize> = Limit::new(65_536, 2);

/// The IDs of the queues that were deleted last.
#[derive(Default)]
pub(crate) struct RecentDeletions {
    oldest_first: VecDeque<QueueId>,
    ids: BTreeSet<QueueId>,
    /// Every ID that had to leave the list is below this one.
    forgotten_below: u64,
}

impl RecentDeletions {
    pub fn contains(&self, id: &QueueId) -> bool {
        self.ids.contains(id)
    }

    pub fn insert(&mut self, id: QueueId) {
        if self.ids.insert(id) {
            self.oldest_first.push_back(id);
        }
        if self.ids.len() > QUEUES_MAX.get()
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.ids.remove(&oldest);
            self.forgotten_below = self.forgotten_below.max(oldest.0.saturating_add(1));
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
    fn put(&self, out: &mut Vec<u8>) {
        self.oldest_first.put(out);
        self.forgotten_below.put(out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let mut deletions = Self::default();
        Vec::get(from)?
            .into_iter()
            .for_each(|id| deletions.insert(id));
        deletions.forgotten_below = Stored::get(from)?;
        Ok(deletions)
    }
}

impl SetMachine {
    pub(crate) fn declare(
        &mut self,
        id: QueueId,
        epoch: u64,
        if_missing: IfMissing,
        config: QueueConfig,
    ) -> Reply {
        match if_missing {
            _ if self.has_queue(id) => Reply::Done,
            IfMissing::CreateUnlessDeleted | IfMissing::OnlyReport if self.has_deleted(id) => {
                Reply::NoQueue
            }
            IfMissing::OnlyReport => Reply::Done,
            _ if epoch < self.required_epoch => Reply::Late(LateReason::StaleEpoch),
            IfMissing::Create
                if !self
                    .context
                    .rules
                    .include(OldRule::NewHomeForgetsLastConsumer) =>
            {
                self.create(id, config);
                self.queues
                    .entry(id)
                    .and_modify(|queue| queue.header_mut().abandon(Abandonment::NeverUsed));
                Reply::Done
            }
            _ => self.create(id, config),
        }
    }

    /// Returns whether this broker set has deleted a queue that it lacks, other than for a move. IDs increase, so a queue that is older
    /// than a forgotten one counts as deleted. If it was never created here, it has no messages here either.
    fn has_deleted(&self, id: QueueId) -> bool {
        (self.deleted.contains(&id) || id.0 < self.deleted.forgotten_below)
            && !self.moved.contains(&id)
            && !self
                .context
                .rules
                .include(OldRule::DeclarationRevivesDeletedQueue)
    }
}
