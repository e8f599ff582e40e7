//! The limits of the [index budget](crate::set::machine::index_budget).

use super::pages::RUNS_MAX;

/// The limits by which indexes move to pages.
#[derive(Clone, Copy, Debug)]
pub struct IndexBudget {
    /// The estimated memory that the indexes of all sets of a node may take.
    pub(crate) node_bytes: usize,
    /// The number of new runs after which the budget is checked. A check visits every queue, so it waits for at least one run per queue.
    pub(crate) check_every: u64,
    /// An index with fewer runs gets no new page, because each page is a file.
    pub(crate) new_page_runs_min: usize,
    /// A page of sorted runs is not rewritten to add fewer runs.
    pub(crate) added_runs_min: usize,
    /// The number of runs that stay in memory at the front of sorted runs, and at the end of a stream.
    pub(crate) kept_runs: usize,

    /// The most runs in a page of sorted runs.
    pub(crate) page_runs: usize,
    /// The number of written pages after which the rest is left to the next entry, so that the broker set is not held up.
    pub(crate) pages_per_entry: u64,
    /// The number of settled or dropped runs after which the rest is [left to the next entry](crate::set::machine::unfinished).
    pub(crate) step_runs: usize,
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
}
