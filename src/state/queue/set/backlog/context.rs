//! The part of a broker set's state that a backlog may read and change.

use crate::set::index::{Deadlines, Garbage, LiveMap, PageAccess, RetainedSize};
use crate::set::model::{OldRule, Rules, SetTotals};
use leveret_base::Timestamp;

/// The state that a backlog borrows from its broker set. It has no access to consumers, leases or the bucket.
pub(crate) struct BacklogContext<'a> {
    pub rules: Rules,
    pub now: Timestamp,
    pub live: &'a mut LiveMap,
    pub totals: &'a mut SetTotals,
    pub retained: &'a mut RetainedSize,
    pub store: &'a mut PageAccess,
    pub garbage: &'a mut Garbage,
    pub deadlines: &'a mut Deadlines,
}

impl BacklogContext<'_> {
    /// Returns the number of runs that one command or timer may settle, skip, or drop from a full queue.
    pub fn step_runs(&mut self) -> usize {
        if self.rules.include(OldRule::StepsAreUnlimited) {
            return usize::MAX;
        }
        self.store.get_mut().pages.budget().step_runs
    }
}
