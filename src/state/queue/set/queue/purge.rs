//! Removes a queue's waiting messages for a [purge](crate::set::purge) or a deletion. The messages in pages are left to
//! [`QueueContext::purged_pages`].

use crate::set::queue::{Queue, QueueContext, QueueTimer};
use crate::set::sorted::SortedRuns;

impl Queue {
    /// Removes all ready messages.
    pub fn purge(&mut self, context: &mut QueueContext) -> u64 {
        let count = self.backlog.len();
        if let Some(stream) = &mut self.stream {
            let live = &mut context.live;
            let pages = stream.drain(|run| live.remove(run.first, u64::from(run.count)));
            context.purged_pages.extend(pages);
        }
        for returned in self.backlog.purge(context) {
            self.release(&returned, context);
        }
        count
    }

    /// Removes all delayed messages, including those that wait for a retry.
    pub fn purge_delayed(&mut self, context: &mut QueueContext) {
        let delayed = std::mem::take(&mut self.delayed);
        if let Some(last) = self.backlog.last_grouped() {
            self.backlog
                .rebuild_groups(last, &self.locking_runs([], context));
        }
        self.release(delayed.runs(), context);
        self.timers
            .disarm(&mut context.timers, self.id, QueueTimer::Delayed);
    }

    fn release(&mut self, runs: &SortedRuns, context: &mut QueueContext) {
        for region in runs.regions() {
            let reads_page = region
                .page()
                .is_some_and(|page| self.tracked.may_be_in(page));
            for (_, piece) in region.runs(context.store.get_mut(), reads_page) {
                self.tracked.forget(&piece);
            }
        }
        context.release_runs(runs);
    }
}

impl QueueContext {
    /// Releases the references of runs that are being dropped.
    pub(in crate::set) fn release_runs(&mut self, runs: &SortedRuns) {
        runs.in_memory()
            .for_each(|(_, piece)| self.release_entries(&piece));
        self.purged_pages.extend(runs.pages());
    }
}
