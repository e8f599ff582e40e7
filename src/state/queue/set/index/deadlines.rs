//! The deadlines of a broker set.

use std::collections::BTreeSet;

use super::NEVER;
use leveret_base::{ConsumerId, QueueId, Timestamp};

/// The subject of a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    Limits(QueueId),
    Leases(ConsumerId),
    Delayed(QueueId),
    MessageExpiry(QueueId),
    QueueExpiry(QueueId),
    Retention(QueueId),
    Garbage,
    Recall(QueueId),
    PoolRecall(QueueId),
}

/// All deadlines of a broker set, in the order in which they are due. The subjects store their own times, so snapshots omit this list.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Deadlines(BTreeSet<(Timestamp, Timer)>);

impl Deadlines {
    /// Makes sure that `timer` fires at `at` or before. `armed` is the time that its subject stores.
    pub fn arm(&mut self, armed: &mut Option<Timestamp>, at: Timestamp, timer: Timer) {
        if at == NEVER || armed.is_some_and(|old| old <= at) {
            return;
        }
        if let Some(old) = armed.replace(at) {
            self.remove(old, timer);
        }
        self.insert(at, timer);
    }

    pub fn insert(&mut self, at: Timestamp, timer: Timer) {
        self.0.insert((at, timer));
    }

    /// Returns whether the list had this deadline.
    pub fn remove(&mut self, at: Timestamp, timer: Timer) -> bool {
        self.0.remove(&(at, timer))
    }

    pub fn earliest(&self) -> Option<Timestamp> {
        self.0.first().map(|(at, _)| *at)
    }

    /// Removes and returns the earliest deadline, if it is due.
    pub fn take_due(&mut self, now: Timestamp) -> Option<(Timestamp, Timer)> {
        self.earliest().filter(|at| *at <= now)?;
        self.0.pop_first()
    }
}

impl Extend<(Timestamp, Timer)> for Deadlines {
    fn extend<I: IntoIterator<Item = (Timestamp, Timer)>>(&mut self, deadlines: I) {
        self.0.extend(deadlines);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn timer_fires_once_at_the_earliest_of_its_times() {
        let (mut deadlines, mut armed) = (Deadlines::default(), None);
        for at in [NEVER, Timestamp(20), Timestamp(10), Timestamp(30)] {
            deadlines.arm(&mut armed, at, Timer::Garbage);
        }
        assert_eq!(armed, Some(Timestamp(10)));
        assert_eq!(deadlines.take_due(Timestamp(9)), None);
        assert_eq!(
            deadlines.take_due(Timestamp(10)),
            Some((Timestamp(10), Timer::Garbage))
        );
        assert_eq!(deadlines.earliest(), None);
    }
}
