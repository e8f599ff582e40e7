//! The pages of a queue of any kind.

use super::Queue;
use super::context::QueueContext;
use super::queue_index::QueueIndex;
use crate::set::index::{LostPages, PageContext, PageRef, SortedRuns};
use crate::set::model::{Effects, QueueLoss};

impl Queue {
    /// Passes each index to `each`, with the number of its runs that are in memory and not about to be consumed.
    pub fn memory_use(&self, mut each: impl FnMut(QueueIndex, usize)) {
        for (region, runs) in self
            .delayed()
            .iter()
            .flat_map(|delayed| delayed.runs().memory_use())
        {
            each(QueueIndex::Delayed(region), runs);
        }
        for (id, cache) in self.header().caches() {
            each(QueueIndex::ExchangeCache(id), cache.changes_in_memory());
        }
        match self {
            Self::Work(queue) => queue.memory_use(each),
            Self::Stream(stream) => each(QueueIndex::Stream, stream.index.tail().len()),
            Self::Shard(_) => {}
        }
    }

    /// Moves an index to pages. Returns `None` if the queue does not have it.
    pub fn page_out(&mut self, index: QueueIndex, store: &mut PageContext) -> Option<()> {
        match index {
            QueueIndex::Delayed(region) => self.delayed_mut()?.runs_mut().page_out(region, store),
            QueueIndex::ExchangeCache(id) => self
                .header_mut()
                .exchange_caches_mut()?
                .by_id
                .get_mut(&id)?
                .page_out(store),
            QueueIndex::Stream => self.as_stream_mut()?.index.page_out(store),
            _ => self.as_work_mut()?.page_out(index, store)?,
        }
        Some(())
    }

    /// Returns the queue's pages, except those of its dead letters.
    pub fn pages(&self) -> impl Iterator<Item = PageRef> + '_ {
        let of_work = self.as_work().into_iter().flat_map(|queue| queue.pages());
        of_work.chain(
            self.as_stream()
                .into_iter()
                .flat_map(|stream| stream.pages()),
        )
    }

    pub fn all_pages(&self) -> impl Iterator<Item = PageRef> + '_ {
        let dead = self
            .dead_letters()
            .into_iter()
            .flat_map(|letters| letters.pages());
        self.pages().chain(dead.copied())
    }

    /// Returns the delayed, returned and skipped runs.
    pub fn sorted_runs(&self) -> impl Iterator<Item = &SortedRuns> {
        let of_work = self
            .as_work()
            .into_iter()
            .flat_map(|queue| queue.sorted_runs());
        of_work.chain(self.as_stream().map(|stream| stream.delayed.runs()))
    }

    /// Removes the lost pages from every index.
    pub fn give_up_pages(&mut self, lost: &LostPages, context: &mut QueueContext) -> QueueLoss {
        let is_damaged = self.pages().any(|page| lost.contains(&page.id));
        if is_damaged {
            self.header_mut().give_up_pages(lost);
        }
        match self {
            Self::Work(queue) => queue.give_up_pages(lost, is_damaged, context),
            Self::Stream(stream) if is_damaged => QueueLoss {
                messages: stream.give_up_pages(lost, context),
                retained: 0,
            },
            _ => QueueLoss::default(),
        }
    }

    pub fn end_rescue(&mut self, context: &mut QueueContext, effects: &mut Effects) {
        self.header_mut().is_rescued = false;
        if let Self::Work(queue) = self {
            queue.raise_limits();
        }
        self.dispatch(context, effects);
    }
}
