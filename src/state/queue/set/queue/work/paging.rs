//! The indexes of a queue that can move to pages, for the [budget](crate::set::index::budget).

use super::WorkQueue;
use crate::set::index::{LostPages, PageContext, PageRef, SortedRuns};
use crate::set::model::{Overflow, QueueLoss};
use crate::set::queue::context::QueueContext;
use crate::set::queue::queue_index::QueueIndex;

impl WorkQueue {
    /// Passes each index to `each`, with the number of its runs that are in memory and not about to be consumed.
    pub fn memory_use(&self, mut each: impl FnMut(QueueIndex, usize)) {
        for (at, level) in (0..=u8::MAX).zip(self.backlog.levels()) {
            each(QueueIndex::Ready(at), level.ready.tail.len());
            for (region, runs) in level.returned.memory_use() {
                each(QueueIndex::Returned(at, region), runs);
            }
            for (region, runs) in level
                .skipped
                .iter()
                .flat_map(|skipped| skipped.runs.memory_use())
            {
                each(QueueIndex::Skipped(at, region), runs);
            }
            if let Some(history) = &level.history {
                each(QueueIndex::Retained(at), history.retained.tail().len());
            }
        }

        self.dead_letters.memory_use(&mut each);
        if let Some(keys) = &self.keys {
            each(QueueIndex::Keys, keys.changes_in_memory());
        }
        if let Some(buckets) = self.backlog.buckets() {
            each(QueueIndex::GroupBuckets, buckets.table.changes_in_memory());
        }
    }

    /// Moves an index to pages. Returns `None` if the queue does not have it.
    pub fn page_out(&mut self, index: QueueIndex, store: &mut PageContext) -> Option<()> {
        match index {
            QueueIndex::Ready(at) => self.backlog.level_mut(at)?.ready.page_out(store),
            QueueIndex::Returned(at, region) => {
                self.backlog.level_mut(at)?.returned.page_out(region, store)
            }
            QueueIndex::Skipped(at, region) => self
                .backlog
                .level_mut(at)?
                .skipped
                .as_mut()?
                .runs
                .page_out(region, store),
            QueueIndex::GroupBuckets => self.backlog.buckets_mut()?.table.page_out(store),

            QueueIndex::Keys => self.keys.as_mut()?.page_out(store),
            QueueIndex::Retained(at) => self
                .backlog
                .level_mut(at)?
                .history
                .as_mut()?
                .retained
                .page_out(store),

            QueueIndex::Outgoing(..) | QueueIndex::Unstored(_) => {
                self.dead_letters.page_out(index, store)
            }
            QueueIndex::Delayed(_) | QueueIndex::ExchangeCache(_) | QueueIndex::Stream => {
                return None;
            }
        }
        Some(())
    }

    /// Removes the lost pages from every index. `is_damaged` says whether any is among [`Self::pages`].
    pub fn give_up_pages(
        &mut self,
        lost: &LostPages,
        is_damaged: bool,
        context: &mut QueueContext,
    ) -> QueueLoss {
        self.header.is_rescued |= (self.dead_letters.pages()).any(|page| lost.contains(&page.id));
        let mut messages = self
            .dead_letters
            .give_up_pages(lost, context.store.get_mut());
        let (ready, retained) = (self.backlog.len(), self.backlog.retained_count());
        if is_damaged {
            if let Some(buckets) = self.backlog.buckets_mut()
                && buckets.table.pages().any(|page| lost.contains(&page.id))
            {
                *buckets = Default::default();
            }
            if self.backlog.history_needs(lost) {
                self.discard_history(context);
            }
            self.backlog.give_up_pages(lost, &mut context.backlog());
            messages += self.delayed.give_up_pages(lost, context.store.get_mut());
            self.recount_leases(context);
        }
        self.keys.take_if(|_| self.header.is_rescued);
        QueueLoss {
            messages: messages + ready - self.backlog.len(),
            retained: retained - self.backlog.retained_count(),
        }
    }

    /// Lets the queue keep the messages that a rescue has brought back, although they exceed its length limits.
    pub fn raise_limits(&mut self) {
        if self.header.config.overflow == Overflow::DropHead {
            self.rescued_size = self.limited_size();
        }
    }

    pub fn has_raised_limits(&self) -> bool {
        self.rescued_size != (0, 0)
    }

    /// Returns the delayed, returned and skipped runs.
    pub fn sorted_runs(&self) -> impl Iterator<Item = &SortedRuns> {
        std::iter::once(self.delayed.runs()).chain(
            self.backlog
                .levels()
                .iter()
                .flat_map(|level| level.sorted()),
        )
    }

    /// Returns the queue's pages, except those of its dead letters.
    pub fn pages(&self) -> impl Iterator<Item = PageRef> + '_ {
        let levels = self.backlog.levels().iter();
        let of_levels = levels.clone().flat_map(|level| &level.ready.middle);
        let retained = levels.filter_map(|level| Some(&level.history.as_ref()?.retained));
        let retained = retained.flat_map(|history| history.pages());
        let others = of_levels
            .chain(self.sorted_runs().flat_map(SortedRuns::pages))
            .chain(self.keys.iter().flat_map(|keys| keys.pages()))
            .chain(self.header.caches().flat_map(|(_, cache)| cache.pages()))
            .chain(
                self.backlog
                    .buckets()
                    .into_iter()
                    .flat_map(|buckets| buckets.table.pages()),
            );
        others.copied().chain(retained.map(|page| page.page()))
    }
}
