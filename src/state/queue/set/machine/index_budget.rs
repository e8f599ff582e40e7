//! Keeps the indexes of all queues of a broker set within one memory budget (from feature level 7 on).
//!
//! Whenever they have grown by some runs, the largest indexes move to pages until the rest fits. Pages are replicated state, so the budget
//! is the same on every replica, and counts runs instead of allocated bytes. It is the set's share of its busiest member's budget.
//!
//! The budget excludes the page that each queue is consuming, and the first skipped message of each message group. An
//! index that is too small for a page stays in memory, so very many queues can exceed the budget by up to 10 KB each.

use std::cmp::Reverse;

use super::SetMachine;
use crate::set::deduplication::{CACHE_WEIGHT, SET_KEYS_MAX, expire};
use crate::set::index::IndexBudget;
use crate::set::model::OldRule;
use crate::set::queue::QueueIndex;

impl SetMachine {
    /// Drops up to `expired_max` expired keys. If the rest exceed the limit, it cuts the largest caches to the same size.
    pub(crate) fn trim_exchange_caches(&mut self, mut expired_max: usize) {
        let (mut all, store) = (Vec::new(), self.context.store.get_mut());
        for caches in self
            .queues
            .values_mut()
            .filter_map(|queue| queue.header_mut().exchange_caches_mut())
        {
            caches.by_id.retain(|_, cache| {
                expired_max -= expire(cache, expired_max, self.context.now, store);
                cache.len() > 0
            });
            all.extend(caches.by_id.values_mut());
        }
        all.sort_by_key(|cache| cache.len());
        let count = all.len() as u64;
        let mut room = SET_KEYS_MAX.saturating_sub(CACHE_WEIGHT * count);
        for (remaining, cache) in (1..=count).rev().zip(all) {
            for _ in room / remaining..cache.len() {
                cache.pop_first(store);
            }
            room -= cache.len();
        }
    }
}

impl SetMachine {
    /// See [`Command::ShareIndexBudget`](crate::set::Command::ShareIndexBudget).
    #[must_use]
    pub fn budget_shares(&self) -> u32 {
        self.budget_shares
    }

    /// Changes the set's share, and makes a check due.
    pub(super) fn share_index_budget(&mut self, shares: u32) {
        self.budget_shares = shares.max(IndexBudget::SHARES_MIN);
        let store = self.context.store.get_mut();
        store.growth += store
            .pages
            .budget()
            .check_every
            .max(self.queues.len() as u64);
        self.context.arm_garbage_timer();
    }

    /// Moves indexes to pages if a check is due and finds the budget exceeded.
    pub(super) fn enforce_index_budget(&mut self) {
        let store = self.context.store.get_mut();
        let budget = store.pages.budget();
        if store.growth < budget.check_every.max(self.queues.len() as u64)
            || self.context.rules.include(OldRule::NoIndexBudget)
        {
            return;
        }
        let (growth, first_id) = (std::mem::take(&mut store.growth), store.next_id);
        self.trim_exchange_caches(2 * budget.check_every as usize);
        let store = self.context.store.get_mut();
        let (mut used, mut candidates) = (0, Vec::new());
        let mut add = |id, index, runs| {
            let (run_bytes, runs_min) = budget.cost_of(index);
            used += runs * run_bytes;
            if runs >= runs_min {
                candidates.push((Reverse(runs * run_bytes), id, index));
            }
        };
        for (id, queue) in &self.queues {
            queue.memory_use(|index, runs| add(*id, index, runs));
        }
        for (id, letters) in &self.detached {
            letters.memory_use(|index, runs| add(*id, index, runs));
        }
        candidates.sort_unstable();
        for (Reverse(bytes), id, index) in candidates {
            if used <= budget.node_bytes / self.budget_shares as usize {
                return;
            }
            used -= bytes;
            self.queues
                .get_mut(&id)
                .and_then(|queue| queue.page_out(index, store));
            if let Some(letters) = self.detached.get_mut(&id) {
                letters.page_out(index, store);
            }
            if store.next_id - first_id >= budget.pages_per_entry {
                // The timer makes sure that there is a next entry.
                store.growth = growth;
                return self.context.arm_garbage_timer();
            }
        }
    }
}

impl IndexBudget {
    /// Returns the estimated memory of a run in this index, and the fewest runs that are worth paging.
    fn cost_of(self, index: QueueIndex) -> (usize, usize) {
        match index {
            QueueIndex::Ready(_) => (8, self.new_page_runs_min),
            QueueIndex::Returned(_, None)
            | QueueIndex::Skipped(_, None)
            | QueueIndex::Delayed(None)
            | QueueIndex::Unstored(None)
            | QueueIndex::Outgoing(_, None) => (24, self.new_page_runs_min),
            QueueIndex::Returned(_, Some(_))
            | QueueIndex::Skipped(_, Some(_))
            | QueueIndex::Delayed(Some(_))
            | QueueIndex::Unstored(Some(_))
            | QueueIndex::Outgoing(_, Some(_)) => (24, self.added_runs_min),
            QueueIndex::Keys | QueueIndex::GroupBuckets | QueueIndex::ExchangeCache(_) => {
                (32, self.new_page_runs_min)
            }
            QueueIndex::Retained(_) | QueueIndex::Stream => (40, self.new_page_runs_min),
        }
    }
}
