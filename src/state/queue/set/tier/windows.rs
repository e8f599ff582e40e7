//! The tiered messages that each queue may lease, because the leader has them in memory.
//!
//! A queue asks for another portion when it begins the newest, or when its next message is in none. The leader chooses which portions
//! stay, because message groups and priorities read at several positions at once.

use std::collections::{BTreeMap, VecDeque};

use super::TierState;
use super::object::ObjectPlace;
use crate::set::index::Run;
use leveret_base::{Position, PositionRun, QueueId, fields};

/// A message counts with this many bytes besides its body, which also bounds the number of runs in a portion.
pub(crate) const MESSAGE_OVERHEAD_BYTES: u64 = 400;

/// The fate of a queue's next messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Lease,
    AwaitFetch,
    Drop,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct FetchWindow {
    /// Newest first. Each is in position order.
    pub(crate) portions: VecDeque<Vec<PositionRun>>,
    /// Whether the queue has begun the newest portion.
    has_asked: bool,
    /// Whether the leader has answered a waiting queue with nothing since then.
    has_failed: bool,
}

impl FetchWindow {
    /// Returns the age of the newest portion that has all of these messages.
    pub(crate) fn age_of(&self, run: PositionRun) -> Option<usize> {
        self.portions.iter().position(|runs| {
            runs.first().is_some_and(|one| one.first <= run.first)
                && runs.last().is_some_and(|one| run.first < one.end())
                && runs[runs.partition_point(|one| one.end() <= run.first)].contains(run)
        })
    }
}

/// The windows of a broker set's queues.
#[derive(Clone, Debug, Default)]
pub struct FetchWindows {
    pub(crate) open: BTreeMap<QueueId, FetchWindow>,
    /// The next messages of each queue that wants a portion, and whether it has to wait for them.
    pub(crate) requests: BTreeMap<QueueId, (Run, bool)>,
}

fields!(FetchWindow {
    portions,
    has_asked,
    has_failed
});
fields!(FetchWindows { open, requests });

impl FetchWindows {
    /// The number of portions in a window at feature level 7.
    pub const PORTIONS_AT_LEVEL_7: usize = 2;

    /// Returns the queues that want a portion.
    pub fn requests(&self) -> impl Iterator<Item = QueueId> + '_ {
        self.requests.keys().copied()
    }

    /// Returns the queues that have a window.
    pub fn queues(&self) -> impl Iterator<Item = QueueId> + '_ {
        self.open.keys().copied()
    }

    /// Returns whether a queue cannot deliver until the leader has fetched its next messages.
    #[must_use]
    pub fn is_waiting(&self, queue: QueueId) -> bool {
        self.requests
            .get(&queue)
            .is_some_and(|(_, is_waiting)| *is_waiting)
    }

    pub(crate) fn has_failed(&self, queue: QueueId) -> bool {
        self.open
            .get(&queue)
            .is_some_and(|window| window.has_failed)
    }

    /// Adds a portion, and keeps the earlier ones whose first positions are among the ascending `kept` ones.
    pub(crate) fn add(&mut self, queue: QueueId, runs: &[PositionRun], kept: Option<&[Position]>) {
        let was_waiting = self
            .requests
            .remove(&queue)
            .is_some_and(|(_, is_waiting)| is_waiting);
        let window = self.open.entry(queue).or_default();
        window.has_failed = was_waiting && runs.is_empty();
        match kept {
            Some(kept) => window.portions.retain(|runs| {
                runs.first()
                    .is_some_and(|run| kept.binary_search(&run.first).is_ok())
            }),
            None if runs.is_empty() => {}
            None => window.portions.truncate(Self::PORTIONS_AT_LEVEL_7 - 1),
        }
        if runs.is_empty() {
            return;
        }
        let joined = |parts: &[PositionRun]| PositionRun {
            count: parts.iter().map(|part| part.count).sum(),
            ..parts[0]
        };
        window.portions.push_front(
            runs.chunk_by(|one, next| one.end() == next.first)
                .map(joined)
                .collect(),
        );
        window.has_asked = false;
    }

    pub(crate) fn close(&mut self, queue: QueueId) {
        self.open.remove(&queue);
    }
}

impl TierState {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Decides on a queue's next messages, and asks the leader for more if that is due.
    #[inline]
    pub(crate) fn admit(&mut self, queue: QueueId, head: &Run) -> Admission {
        if self.is_empty() {
            Admission::Lease
        } else {
            self.admit_if_fetched(queue, *head)
        }
    }

    fn admit_if_fetched(
        &mut self,
        queue: QueueId,
        head @ Run { first, count, .. }: Run,
    ) -> Admission {
        match self.object_of(first.index()).map(|object| object.place) {
            None => return Admission::Lease,
            Some(ObjectPlace::Discarded) => return Admission::Drop,
            Some(_) => {}
        }
        let FetchWindows { open, requests } = &mut self.windows;
        let found = open
            .get_mut(&queue)
            .and_then(|window| Some((window.age_of(PositionRun { first, count })?, window)));
        let Some((age, window)) = found else {
            requests.insert(queue, (head, true));
            return Admission::AwaitFetch;
        };
        if age == 0 && !std::mem::replace(&mut window.has_asked, true) {
            requests.entry(queue).or_insert((head, false));
        }
        Admission::Lease
    }
}
