//! The indexes of a queue that can move to pages, for the [budget](crate::set::index_budget).

use crate::set::page_access::PageContext;
use crate::set::queue::Queue;
use crate::set::sorted::DueKey;

/// An index of a queue, or a region of one. Those of the backlog have the index of their priority level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::set) enum QueueIndex {
    Ready(u8),
    Returned(u8, Option<DueKey>),
    Retained(u8),
    Delayed(Option<DueKey>),
    Stream,
    DeadLetters(Option<DueKey>),
}

impl Queue {
    /// Passes each index to `each`, with the number of its runs that are in memory and not about to be consumed.
    pub fn memory_use(&self, mut each: impl FnMut(QueueIndex, usize)) {
        // The state of the groups is rebuilt from these messages, before pages can be read.
        let pages_sorted_runs = !self.backlog.has_groups();
        for (at, level) in (0..=u8::MAX).zip(self.backlog.levels()) {
            each(QueueIndex::Ready(at), level.ready.tail.len());
            if pages_sorted_runs {
                level
                    .returned
                    .memory_use()
                    .for_each(|(region, runs)| each(QueueIndex::Returned(at, region), runs));
            }
            if let Some(history) = &level.history {
                each(QueueIndex::Retained(at), history.retained.tail().len());
            }
        }
        if pages_sorted_runs {
            self.delayed
                .runs()
                .memory_use()
                .for_each(|(region, runs)| each(QueueIndex::Delayed(region), runs));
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

    /// Returns the IDs of the queue's pages, except those of its dead letters.
    pub fn page_ids(&self) -> impl Iterator<Item = u64> + '_ {
        let levels = self.backlog.levels().iter();
        let of_levels = levels
            .clone()
            .flat_map(|level| level.ready.middle.iter().chain(level.returned.pages()));
        let retained = levels.filter_map(|level| Some(&level.history.as_ref()?.retained));
        let of_streams = retained
            .chain(self.stream())
            .flat_map(|stream| stream.pages());
        let others = of_levels.chain(self.delayed.runs().pages());
        others
            .map(|page| page.id)
            .chain(of_streams.map(|page| page.id))
    }
}
