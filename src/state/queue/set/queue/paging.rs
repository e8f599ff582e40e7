//! The indexes of a queue that can move to pages, for the [budget](crate::set::index::budget).

use super::Queue;
use super::context::QueueContext;
use crate::set::index::{DueKey, LostPages, PageContext, PageRef, SortedRuns, TimedTable};
use crate::set::model::{Effects, Overflow, QueueLoss};

/// An index of a queue, or a region of one. Those of the backlog have the index of their priority level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QueueIndex {
    Ready(u8),
    Returned(u8, Option<DueKey>),
    Skipped(u8, Option<DueKey>),
    Keys,
    GroupBuckets,
    ExchangeCache(u64),
    Retained(u8),
    Delayed(Option<DueKey>),
    Stream,
    DeadLetters(Option<DueKey>),
}

impl Queue {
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
        for (region, runs) in self.delayed.runs().memory_use() {
            each(QueueIndex::Delayed(region), runs);
        }
        for (region, runs) in self.dead_letters.runs().memory_use() {
            each(QueueIndex::DeadLetters(region), runs);
        }
        if let Some(keys) = &self.keys {
            each(QueueIndex::Keys, keys.changes_in_memory());
        }
        for (index, table) in self.timed_tables() {
            each(index, table.changes_in_memory());
        }
        if let Some(stream) = &self.stream {
            each(QueueIndex::Stream, stream.tail().len());
        }
    }

    fn timed_tables(&self) -> impl Iterator<Item = (QueueIndex, &TimedTable)> {
        let caches = self.exchange_caches.iter().flat_map(|caches| &caches.by_id);
        let buckets = self
            .backlog
            .buckets()
            .map(|buckets| (QueueIndex::GroupBuckets, &buckets.table));
        caches
            .map(|(id, cache)| (QueueIndex::ExchangeCache(*id), cache))
            .chain(buckets)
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
            QueueIndex::ExchangeCache(id) => self
                .exchange_caches
                .as_mut()?
                .by_id
                .get_mut(&id)?
                .page_out(store),
            QueueIndex::Keys => self.keys.as_mut()?.page_out(store),
            QueueIndex::Retained(at) => self
                .backlog
                .level_mut(at)?
                .history
                .as_mut()?
                .retained
                .page_out(store),
            QueueIndex::Delayed(region) => self.delayed.runs_mut().page_out(region, store),
            QueueIndex::DeadLetters(region) => self.dead_letters.runs_mut().page_out(region, store),
            QueueIndex::Stream => self.stream.as_mut()?.page_out(store),
        }
        Some(())
    }

    /// Removes the lost pages from every index.
    pub fn give_up_pages(&mut self, lost: &LostPages, context: &mut QueueContext) -> QueueLoss {
        let mut messages = self
            .dead_letters
            .give_up_pages(lost, context.store.get_mut());
        self.is_rescued |= messages > 0;
        let (ready, retained) = (self.backlog.len(), self.backlog.retained_count());
        if self.pages().any(|page| lost.contains(&page.id)) {
            self.is_rescued = true;
            let is_damaged = |table: &TimedTable| table.pages().any(|page| lost.contains(&page.id));
            if let Some(caches) = &mut self.exchange_caches {
                caches.by_id.retain(|_, cache| !is_damaged(cache));
            }
            if let Some(buckets) = self
                .backlog
                .buckets_mut()
                .filter(|buckets| is_damaged(&buckets.table))
            {
                *buckets = Default::default();
            }
            if self.backlog.history_needs(lost) {
                self.discard_history(context);
            }
            let of_stream = self.stream.as_mut().map(|stream| {
                stream.give_up_pages(lost);
                stream.size()
            });
            self.backlog
                .give_up_pages(lost, of_stream.unwrap_or_default(), &mut context.backlog());
            messages += self.delayed.give_up_pages(lost, context.store.get_mut());
            self.recount_leases(context);
        }
        self.keys.take_if(|_| self.is_rescued);
        QueueLoss {
            messages: messages + ready - self.backlog.len(),
            retained: retained - self.backlog.retained_count(),
        }
    }

    pub fn is_rescued(&self) -> bool {
        self.is_rescued
    }

    pub fn has_raised_limits(&self) -> bool {
        self.rescued_size != (0, 0)
    }

    pub fn end_rescue(&mut self, context: &mut QueueContext, effects: &mut Effects) {
        self.is_rescued = false;
        if self.config.overflow == Overflow::DropHead && !self.is_stream() {
            self.rescued_size = self.limited_size();
        }
        self.dispatch(context, effects);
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

    pub fn all_pages(&self) -> impl Iterator<Item = PageRef> + '_ {
        self.pages()
            .chain(self.dead_letters.runs().pages().copied())
    }

    /// Returns the queue's pages, except those of its dead letters.
    pub fn pages(&self) -> impl Iterator<Item = PageRef> + '_ {
        let levels = self.backlog.levels().iter();
        let of_levels = levels.clone().flat_map(|level| &level.ready.middle);
        let retained = levels.filter_map(|level| Some(&level.history.as_ref()?.retained));
        let of_streams = retained
            .chain(self.stream())
            .flat_map(|stream| stream.pages());
        let others = of_levels
            .chain(self.sorted_runs().flat_map(SortedRuns::pages))
            .chain(self.keys.iter().flat_map(|keys| keys.pages()))
            .chain(self.timed_tables().flat_map(|(_, table)| table.pages()));
        others.copied().chain(of_streams.map(|page| page.page()))
    }
}
