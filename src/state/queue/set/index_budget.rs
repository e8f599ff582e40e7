//! Keeps the indexes of all queues of a broker set within one memory budget (from feature level 7 on).
//!
//! Whenever they have grown by some runs, the largest indexes move to pages until the rest fits. Pages are replicated state, so the budget
//! is the same on every replica, and counts runs instead of allocated bytes. It is the set's share of its busiest member's budget.
//!
//! The budget excludes the page that each queue is consuming, and the first skipped message of each message group. An
//! index that is too small for a page stays in memory, so very many queues can exceed the budget by up to 10 KB each.

use std::cmp::Reverse;

use super::legacy::OldRule;
use super::machine::SetMachine;
use super::pages::RUNS_MAX;
use super::queue::paging::QueueIndex;

/// The limits by which indexes move to pages.
#[derive(Clone, Copy, Debug)]
pub struct IndexBudget {
    /// The estimated memory that the indexes of all sets of a node may take.
    node_bytes: usize,
    /// The number of new runs after which the budget is checked. A check visits every queue, so it waits for at least one run per queue.
    check_every: u64,
    /// An index with fewer runs gets no new page, because each page is a file.
    new_page_runs_min: usize,
    /// A page of sorted runs is not rewritten to add fewer runs.
    added_runs_min: usize,
    /// The number of runs that stay in memory at the front of sorted runs, and at the end of a stream.
    pub(super) kept_runs: usize,

    /// The most runs in a page of sorted runs.
    pub(super) page_runs: usize,
    /// The number of written pages after which the rest is left to the next entry, so that the broker set is not held up.
    pub(super) pages_per_entry: u64,
    /// The number of settled or dropped runs after which the rest is [left to the next entry](super::unfinished).
    pub(super) step_runs: usize,
}

impl IndexBudget {
    /// A node's budget is divided into at least this many shares, because the cost of a set's snapshot follows its share.
    pub const SHARES_MIN: u32 = 8;

    /// The budget of a broker.
    pub const STANDARD: Self = Self {
        node_bytes: 64 << 20,
        check_every: 16 * 1024,
        new_page_runs_min: 256,
        added_runs_min: 64,
        kept_runs: 32,

        page_runs: RUNS_MAX,
        pages_per_entry: 16,
        step_runs: 4096,
    };

    /// A budget under which a few messages are paged, for tests.
    pub const TINY: Self = Self {
        node_bytes: 0,
        check_every: 1,
        new_page_runs_min: 2,
        added_runs_min: 1,
        kept_runs: 1,

        page_runs: 3,
        pages_per_entry: 4,
        step_runs: 2,
    };

    /// Returns the estimated memory of a run in this index, and the fewest runs that are worth paging.
    fn cost_of(self, index: QueueIndex) -> (usize, usize) {
        match index {
            QueueIndex::Ready(_) => (8, self.new_page_runs_min),
            QueueIndex::Returned(_, None)
            | QueueIndex::Skipped(_, None)
            | QueueIndex::Delayed(None)
            | QueueIndex::DeadLetters(None) => (24, self.new_page_runs_min),
            QueueIndex::Returned(_, Some(_))
            | QueueIndex::Skipped(_, Some(_))
            | QueueIndex::Delayed(Some(_))
            | QueueIndex::DeadLetters(Some(_)) => (24, self.added_runs_min),
            QueueIndex::Keys | QueueIndex::GroupBuckets | QueueIndex::ExchangeCache(_) => {
                (32, self.new_page_runs_min)
            }
            QueueIndex::Retained(_) | QueueIndex::Stream => (40, self.new_page_runs_min),
        }
    }
}

impl SetMachine {
    /// See [`Command::ShareIndexBudget`](super::Command::ShareIndexBudget).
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
        for (id, letters) in &self.orphaned {
            letters
                .runs()
                .memory_use()
                .for_each(|(region, runs)| add(*id, QueueIndex::DeadLetters(region), runs));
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
            if let (Some(letters), QueueIndex::DeadLetters(region)) =
                (self.orphaned.get_mut(&id), index)
            {
                letters.runs_mut().page_out(region, store);
            }
            if store.next_id - first_id >= budget.pages_per_entry {
                // The timer makes sure that there is a next entry.
                store.growth = growth;
                return self.context.arm_garbage_timer();
            }
        }
    }
}
