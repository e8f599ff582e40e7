//! Transactions. The front end buffers their publishes and settlements, and the core keeps the routes until the commit.

use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::Arc;

use tokio::sync::oneshot;

use leveret_base::{ChannelId, HashMap};

use crate::publish::routes::Route;

/// The number of a connection's first transactional publish. Publisher confirms never reach it, so a channel may use both.
const FIRST_NUMBER: u64 = 1 << 63;

/// The open transactions of a connection's channels.
#[derive(Default)]
pub(super) struct Transactions {
    /// The routes of the publishes in each channel's transaction, in publish order.
    routes: HashMap<ChannelId, Vec<Arc<Route>>>,
    commits: HashMap<ChannelId, PendingCommit>,
    /// The number of publishes that have been committed so far.
    published: u64,
}

/// A commit that has not been answered. It succeeds only when every publish was accepted and every settlement was applied.
struct PendingCommit {
    /// The number of its first publish. Lower numbers belong to earlier commits, which have failed.
    first_number: u64,
    /// The number of its publishes that no broker set has accepted yet.
    unconfirmed: u64,
    is_applied: bool,
    has_failed: bool,
    /// Dropping this ends the wait for the broker sets.
    _waiting: oneshot::Sender<Infallible>,
}

impl PendingCommit {
    fn is_decided(&self) -> bool {
        self.has_failed || (self.is_applied && self.unconfirmed == 0)
    }
}

impl Transactions {
    /// Remembers the route of a transaction's publish with this index. Discards any routes left over from an earlier transaction.
    pub fn remember_route(&mut self, channel: ChannelId, index: u64, route: Arc<Route>) {
        let routes = self.routes.entry(channel).or_default();
        routes.truncate(usize::try_from(index).unwrap_or(usize::MAX));
        routes.push(route);
    }

    pub fn routes(&self, channel: ChannelId) -> &[Arc<Route>] {
        self.routes.get(&channel).map_or(&[], Vec::as_slice)
    }

    /// Begins a commit. Returns the number of its first publish, and a receiver that completes when the commit has ended.
    pub fn begin_commit(
        &mut self,
        channel: ChannelId,
        publishes: u64,
    ) -> (u64, oneshot::Receiver<Infallible>) {
        let first_number = FIRST_NUMBER + self.published;
        // A commit without publishes uses a number too, which identifies it.
        self.published += publishes.max(1);
        let (waiting, ended) = oneshot::channel();
        let commit = PendingCommit {
            first_number,
            unconfirmed: publishes,
            is_applied: false,
            has_failed: false,
            _waiting: waiting,
        };
        self.routes.remove(&channel);
        self.commits.insert(channel, commit);
        (first_number, ended)
    }

    fn commit_of(&mut self, channel: ChannelId, number: u64) -> Option<&mut PendingCommit> {
        let commit = self.commits.get_mut(&channel)?;
        (number >= commit.first_number).then_some(commit)
    }

    /// Records whether the queues have accepted these publishes of a commit.
    pub fn record_outcome(
        &mut self,
        channel: ChannelId,
        numbers: RangeInclusive<u64>,
        accepted: bool,
    ) {
        let Some(commit) = self.commit_of(channel, *numbers.start()) else {
            return;
        };
        if accepted {
            commit.unconfirmed -= numbers.end() - numbers.start() + 1;
        } else {
            commit.has_failed = true;
        }
    }

    /// Records whether the broker sets have applied the commands of the commit that begins with `first_number`.
    pub fn record_applied(&mut self, channel: ChannelId, first_number: u64, is_applied: bool) {
        if let Some(commit) = self.commit_of(channel, first_number) {
            commit.is_applied = is_applied;
            commit.has_failed |= !is_applied;
        }
    }

    /// Removes a commit whose result is known, and returns its channel and whether it has succeeded.
    pub fn take_decided(&mut self) -> Option<(ChannelId, bool)> {
        let decided = self.commits.iter().filter(|(_, one)| one.is_decided());
        let channel = decided.map(|(channel, _)| *channel).min()?;
        let commit = self.commits.remove(&channel)?;
        Some((channel, !commit.has_failed))
    }

    /// Forgets a closed channel's transaction. The outcomes of its publishes are no longer reported, so a commit cannot wait for them.
    pub fn forget(&mut self, channel: ChannelId) {
        self.routes.remove(&channel);
        if let Some(commit) = self.commits.get_mut(&channel) {
            commit.has_failed |= commit.unconfirmed > 0;
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const ONE: ChannelId = ChannelId(1);

    #[test]
    fn commit_waits_for_outcomes_that_arrive_after_the_reply_of_the_broker_set() {
        for accepted in [true, false] {
            let mut transactions = Transactions::default();
            let (first, _ended) = transactions.begin_commit(ONE, 2);
            transactions.record_applied(ONE, first, true);
            transactions.record_outcome(ONE, first..=first, true);
            assert_eq!(transactions.take_decided(), None);
            transactions.record_outcome(ONE, first + 1..=first + 1, accepted);
            assert_eq!(transactions.take_decided(), Some((ONE, accepted)));
        }
    }

    #[test]
    fn results_of_a_failed_commit_do_not_count_for_the_next() {
        let mut transactions = Transactions::default();
        let (failed, _ended) = transactions.begin_commit(ONE, 2);
        transactions.record_outcome(ONE, failed..=failed, false);
        assert_eq!(transactions.take_decided(), Some((ONE, false)));

        let (next, _ended) = transactions.begin_commit(ONE, 1);
        transactions.record_outcome(ONE, failed + 1..=failed + 1, true);
        transactions.record_applied(ONE, failed, false);
        transactions.record_applied(ONE, next, true);
        assert_eq!(transactions.take_decided(), None);
        transactions.record_outcome(ONE, next..=next, true);
        assert_eq!(transactions.take_decided(), Some((ONE, true)));
    }

    #[test]
    fn commit_fails_if_the_reply_of_a_broker_set_is_lost() {
        let mut transactions = Transactions::default();
        let (first, _ended) = transactions.begin_commit(ONE, 0);
        transactions.record_applied(ONE, first, false);
        assert_eq!(transactions.take_decided(), Some((ONE, false)));
    }
}
