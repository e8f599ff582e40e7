//! The state that the queues of a broker set share.

use std::collections::BTreeSet;

use crate::set::backlog::BacklogContext;
use crate::set::consumers::{AnnotatedMessages, ConsumerTable, UnfinishedSettlements};
use crate::set::index::{
    Deadlines, Garbage, LiveMap, PageAccess, Pages, Piece, RetainedSize, SortedRuns,
};

use crate::set::model::{Rules, SetTotals};
use crate::set::tier::TierState;
use leveret_base::{QueueId, SetId, Timestamp};

/// The state shared by all queues of a broker set.
pub(crate) struct QueueContext {
    pub rules: Rules,
    pub now: Timestamp,
    pub consumers: ConsumerTable,
    pub live: LiveMap,
    pub tier: TierState,
    pub totals: SetTotals,
    pub deadlines: Deadlines,
    pub store: PageAccess,
    pub retained: RetainedSize,
    pub garbage: Garbage,
    pub unfinished: UnfinishedSettlements,

    pub annotations: AnnotatedMessages,
    /// The streams whose readers must be woken. This is not replicated state.
    pub appended_streams: BTreeSet<QueueId>,
    /// The broker set. Every replica is told it, so snapshots do not store it.
    pub set: SetId,
    /// Set while a committed transaction's publish is stored, which no length limit refuses.
    pub is_committing: bool,
}

impl QueueContext {
    pub fn new(pages: Box<dyn Pages>) -> Self {
        Self {
            rules: Rules::INITIAL,
            now: Timestamp(0),
            consumers: ConsumerTable::default(),
            live: LiveMap::default(),
            tier: TierState::default(),
            totals: SetTotals::default(),
            deadlines: Deadlines::default(),
            store: PageAccess::new(pages),
            retained: RetainedSize::default(),
            garbage: Garbage::default(),
            unfinished: UnfinishedSettlements::default(),
            annotations: AnnotatedMessages::default(),
            appended_streams: BTreeSet::new(),
            set: SetId(0),
            is_committing: false,
        }
    }

    /// Lends a backlog the part that it may change.
    #[inline]
    pub fn backlog(&mut self) -> BacklogContext<'_> {
        BacklogContext {
            rules: self.rules,
            now: self.now,
            live: &mut self.live,
            totals: &mut self.totals,
            retained: &mut self.retained,
            store: &mut self.store,
            garbage: &mut self.garbage,
            deadlines: &mut self.deadlines,
        }
    }

    /// Releases a run's reference to its log entry, without any other change.
    pub(crate) fn release_entries(&mut self, piece: &Piece) {
        let count = u64::from(piece.run.count);
        self.live.remove(piece.run.first, count);
    }

    /// Releases the references of runs that are being dropped.
    pub(crate) fn release_runs(&mut self, runs: &SortedRuns) {
        runs.in_memory()
            .for_each(|(_, piece)| self.release_entries(&piece));
        // A purged page releases all the messages that it lists.
        runs.taken()
            .for_each(|run| self.live.add(run.first, run.count.into()));
        self.garbage.add_pages(runs.pages().copied());
    }

    pub fn arm_garbage_timer(&mut self) {
        self.garbage.arm(self.now, &mut self.deadlines);
    }

    /// Handles the garbage timer, within a `budget` of retained runs.
    pub fn collect_garbage(&mut self, budget: &mut usize) {
        if self.garbage.collect(
            budget,
            &mut self.retained,
            &mut self.live,
            self.store.get_mut(),
        ) {
            self.arm_garbage_timer();
        }
    }

    /// See [`BacklogContext::step_runs`].
    pub fn step_runs(&mut self) -> usize {
        self.backlog().step_runs()
    }

    pub fn signal_turn(&mut self, queue: QueueId) {
        self.appended_streams.insert(turn_signal(queue));
    }

    /// Returns the sums over all queues.
    pub(crate) fn gauges(&mut self) -> [&mut u64; 8] {
        let [
            queues,
            consumers,
            ready,
            ready_bytes,
            unsettled,
            unsettled_bytes,
            ..,
        ] = self.totals.words();
        [
            queues,
            consumers,
            ready,
            ready_bytes,
            unsettled,
            unsettled_bytes,
            &mut self.retained.count,
            &mut self.retained.bytes,
        ]
    }
}

/// Returns the ID that [`take_appended_streams`](crate::set::SetMachine::take_appended_streams) has when a queue's turn may have changed.
/// No queue has it.
#[must_use]
pub fn turn_signal(queue: QueueId) -> QueueId {
    QueueId(!queue.0)
}
