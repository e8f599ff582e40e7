//! Removes a queue's waiting messages for a [purge](crate::set::machine::purge) or a deletion. The messages in pages are left to
//! the [garbage](crate::set::index::Garbage).

use super::Queue;
use super::context::QueueContext;
use super::timers::QueueTimer;
use crate::set::index::SortedRuns;

impl Queue {
    /// Removes all ready messages.
    pub fn purge(&mut self, context: &mut QueueContext) -> u64 {
        let count = self.backlog.len();
        if let Some(stream) = &mut self.stream {
            let live = &mut context.live;
            let pages = stream.drain(|run| live.remove(run.first, u64::from(run.count)));
            context.garbage.add_pages(pages);
        }
        for returned in self.backlog.purge(&mut context.backlog()) {
            self.release(&returned, context);
        }
        self.purge_keys(context);
        count
    }

    /// Removes all delayed messages, including those that wait for a retry, and the keys of all messages.
    pub fn purge_delayed(&mut self, context: &mut QueueContext) {
        let delayed = std::mem::take(&mut self.delayed);
        self.recount_leases(context);
        self.clear_keys(context.store.get_mut());
        self.release(delayed.runs(), context);
        self.timers
            .disarm(&mut context.deadlines, self.id, QueueTimer::Delayed);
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
