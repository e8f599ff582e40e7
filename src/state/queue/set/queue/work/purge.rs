//! Removes a queue's waiting messages for a [purge](crate::set::machine::purge) or a deletion. The messages in pages are left to
//! the [garbage](crate::set::index::Garbage).

use super::WorkQueue;
use super::tracked::TrackedMessages;
use crate::set::index::SortedRuns;
use crate::set::model::Effects;
use crate::set::queue::context::QueueContext;
use crate::set::queue::header::timers::QueueTimer;

impl WorkQueue {
    /// Removes all ready messages.
    pub fn purge(&mut self, context: &mut QueueContext) -> u64 {
        let count = self.backlog.len();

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
        self.header
            .timers
            .disarm(&mut context.deadlines, self.header.id, QueueTimer::Delayed);
    }

    /// Drops all waiting messages of a queue that is being deleted. Returns the number of ready ones.
    pub fn drop_messages(&mut self, context: &mut QueueContext, effects: &mut Effects) -> u64 {
        let pooled = self.discard_pools(context, effects);
        self.tracked = TrackedMessages::default();
        self.clear_keys(context.store.get_mut());
        let count = pooled + self.purge(context);
        self.discard_history(context);
        self.purge_delayed(context);
        self.backlog.convert_buckets(None, &mut context.backlog());
        count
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
