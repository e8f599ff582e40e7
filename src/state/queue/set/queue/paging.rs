//! The indexes of a queue that can move to pages, for the [budget](crate::set::index_budget).

use crate::set::page_access::PageContext;
use crate::set::pages::PageRef;
use crate::set::queue::{Queue, QueueContext};
use crate::set::rescue::{LostPages, QueueLoss};
use crate::set::sorted::DueKey;
use crate::set::{Effects, IndexBudget};

/// An index of a queue, or a region of one. Those of the backlog have the index of their priority level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::set) enum QueueIndex {
    Ready(u8),
    Returned(u8, Option<DueKey>),
    /// The first region of the returned messages, in a queue that also indexes them by group.
    Grouped,
    Retained(u8),
    Delayed(Option<DueKey>),
    Stream,
    DeadLetters(Option<DueKey>),
}

impl Queue {
    /// Passes each index to `each`, with the number of its runs that are in memory and not about to be consumed.
    pub fn memory_use(&self, budget: IndexBudget, mut each: impl FnMut(QueueIndex, usize)) {
        for (at, level) in (0..=u8::MAX).zip(self.backlog.levels()) {
            each(QueueIndex::Ready(at), level.ready.tail.len());
            for (region, runs) in level.returned.memory_use() {
                if region.is_none() && self.backlog.has_groups() {
                    each(
                        QueueIndex::Grouped,
                        runs.saturating_sub(budget.kept_grouped_runs),
                    );
                } else {
                    each(QueueIndex::Returned(at, region), runs);
                }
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
        if let Some(stream) = &self.stream {
            each(QueueIndex::Stream, stream.tail().len());
        }
    }

    /// Moves an index to pages. Returns `None` if the queue does not have it.
    pub fn page_out(&mut self, index: QueueIndex, store: &mut PageContext) -> Option<()> {
        match index {
            QueueIndex::Ready(at) => self.backlog.level_mut(at)?.ready.page_out(store),
            QueueIndex::Returned(at, region) => {
                self.backlog.level_mut(at)?.returned.page_out(region, store)
            }
            QueueIndex::Grouped => {
                let kept = store.pages.budget().kept_grouped_runs;
                self.backlog
                    .level_mut(0)?
                    .returned
                    .page_out_front(kept, store);
                self.backlog.follow_paging();
            }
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
            if self.backlog.history_needs(lost) {
                self.discard_history(context);
            }
            let of_stream = self.stream.as_mut().map(|stream| {
                stream.give_up_pages(lost);
                stream.size()
            });
            self.backlog
                .give_up_pages(lost, of_stream.unwrap_or_default(), context);
            messages += self.delayed.give_up_pages(lost, context.store.get_mut());
            if let Some(last) = self.backlog.last_grouped() {
                let mut delayed = Vec::new();
                self.delayed.runs().visit(
                    context.store.get_mut(),
                    |_, _| true,
                    |piece| delayed.push(piece),
                );
                self.backlog
                    .rebuild_groups(last, &self.locking_runs(delayed, context));
            }
        }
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
        if self.config.overflow == crate::set::Overflow::DropHead && !self.is_stream() {
            self.rescued_size = self.limited_size();
        }
        self.dispatch(context, effects);
    }

    pub fn all_pages(&self) -> impl Iterator<Item = PageRef> + '_ {
        self.pages()
            .chain(self.dead_letters.runs().pages().copied())
    }

    /// Returns the queue's pages, except those of its dead letters.
    pub fn pages(&self) -> impl Iterator<Item = PageRef> + '_ {
        let levels = self.backlog.levels().iter();
        let of_levels = levels
            .clone()
            .flat_map(|level| level.ready.middle.iter().chain(level.returned.pages()));
        let retained = levels.filter_map(|level| Some(&level.history.as_ref()?.retained));
        let of_streams = retained
            .chain(self.stream())
            .flat_map(|stream| stream.pages());
        let others = of_levels.chain(self.delayed.runs().pages());
        others.copied().chain(of_streams.map(|page| page.page()))
    }
}
