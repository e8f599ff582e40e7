//! The state that the queues of a broker set share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::set::consumers::{AnnotatedMessages, ChannelLimit, Consumer, UnfinishedSettlements};
use crate::set::index::{
    LiveMap, NEVER, PageAccess, PageRef, Piece, Run, SortedRuns, StreamIndex, Timer,
};
#[cfg(doc)]
use crate::set::machine::SetMachine;
use crate::set::model::{OldRule, Rules, SetTotals};
use crate::set::tier::TierState;
use leveret_base::{ConsumerId, Millis, QueueId, SessionId};

/// The state shared by all queues of a broker set.
pub(crate) struct QueueContext {
    pub rules: Rules,
    pub now: Millis,
    pub consumers: BTreeMap<ConsumerId, Consumer>,
    pub channels: BTreeMap<(SessionId, u16), ChannelLimit>,
    pub live: LiveMap,
    pub tier: TierState,
    pub totals: SetTotals,
    pub timers: BTreeSet<(Millis, Timer)>,
    pub store: PageAccess,
    /// Number of retained messages in all queues. `retained_bytes` is their body size.
    pub retained: u64,
    pub retained_bytes: u64,
    /// Retained messages that are no longer needed, and are released incrementally.
    pub garbage: Vec<StreamIndex>,
    /// The pages of purged messages, which are released incrementally too.
    pub purged_pages: VecDeque<PageRef>,
    pub unfinished: UnfinishedSettlements,
    /// The deadline of the timer that continues all three, and the paging of indexes.
    pub garbage_armed: Option<Millis>,
    pub annotations: AnnotatedMessages,
    /// The streams whose readers must be woken. This is not replicated state.
    pub appended_streams: BTreeSet<QueueId>,
}

impl QueueContext {
    /// Makes sure the timer fires at `at` or before.
    pub fn arm(
        timers: &mut BTreeSet<(Millis, Timer)>,
        armed: &mut Option<Millis>,
        at: Millis,
        timer: Timer,
    ) {
        if at == NEVER || armed.is_some_and(|old| old <= at) {
            return;
        }
        if let Some(old) = armed.replace(at) {
            timers.remove(&(old, timer));
        }
        timers.insert((at, timer));
    }

    /// Releases a run's reference to its log entry, without any other change.
    pub(crate) fn release_entries(&mut self, piece: &Piece) {
        let count = u64::from(piece.run.count);
        self.live.remove(piece.run.first, count);
    }

    pub(crate) fn priority_of(&self, id: ConsumerId) -> i32 {
        self.consumers
            .get(&id)
            .map_or(0, |consumer| consumer.priority)
    }

    pub(crate) fn capacity(&self, consumer: &Consumer) -> u64 {
        let credit = consumer.available_credit();
        if !consumer.limited || consumer.no_ack {
            return credit;
        }
        self.channels
            .get(&(consumer.session, consumer.channel))
            .map_or(credit, |c| {
                credit.min(u64::from(c.limit).saturating_sub(c.unsettled))
            })
    }
}

impl QueueContext {
    /// Releases the references of runs that are being dropped.
    pub(crate) fn release_runs(&mut self, runs: &SortedRuns) {
        runs.in_memory()
            .for_each(|(_, piece)| self.release_entries(&piece));
        // A purged page releases all the messages that it lists.
        runs.taken()
            .for_each(|run| self.live.add(run.first, run.count.into()));
        self.purged_pages.extend(runs.pages());
    }
}

impl QueueContext {
    /// Releases a retained run.
    pub fn release_retained(&mut self, run: &Run) {
        let count = u64::from(run.count);
        self.live.remove(run.first, count);
        self.retained -= count;
        self.retained_bytes -= run.bytes();
    }

    /// Schedules retained runs that are no longer needed for release in later steps.
    pub fn add_garbage(&mut self, retained: StreamIndex) {
        if retained.since().is_some() {
            self.garbage.push(retained);
            self.arm_garbage_timer();
        }
    }

    pub fn arm_garbage_timer(&mut self) {
        let at = self.now.plus(Millis(1));
        Self::arm(
            &mut self.timers,
            &mut self.garbage_armed,
            at,
            Timer::Garbage,
        );
    }

    /// Releases the messages of up to `max` purged pages.
    pub fn release_purged_pages(&mut self, max: usize) {
        let (store, count) = (self.store.get_mut(), self.purged_pages.len().min(max));
        for page in self.purged_pages.drain(..count) {
            for run in store.read(page.id) {
                self.live.remove(run.first, u64::from(run.count));
            }
            store.discard(page.id);
        }
        self.purged_pages
            .iter()
            .take(2 * PAGES_PER_ENTRY_MAX)
            .for_each(|page| store.pages.prefetch(page.id));
    }

    /// Releases a few purged pages, and up to `budget` retained runs.
    pub fn collect_garbage(&mut self, budget: &mut usize) {
        self.garbage_armed = None;
        self.release_purged_pages(PAGES_PER_ENTRY_MAX);
        if !self.purged_pages.is_empty() {
            self.arm_garbage_timer();
        }
        while let Some(mut retained) = self.garbage.pop() {
            while *budget > 0
                && let Some(span) = retained.front(self.store.get_mut())
            {
                *budget -= 1;
                retained.advance(span.run.count);
                self.release_retained(&span.run);
            }
            if retained.since().is_some() {
                self.add_garbage(retained);
                return;
            }
        }
    }
}

impl QueueContext {
    /// Returns the number of runs that one command or timer may settle, or drop from a full queue.
    pub(crate) fn step_runs(&mut self) -> usize {
        if self.rules.include(OldRule::StepsAreUnlimited) {
            return usize::MAX;
        }
        self.store.get_mut().pages.budget().step_runs
    }
}

impl QueueContext {
    pub(crate) fn signal_turn(&mut self, queue: QueueId) {
        self.appended_streams.insert(turn_signal(queue));
    }
}

/// The most purged pages that one entry releases.
const PAGES_PER_ENTRY_MAX: usize = 4;

/// Returns the ID that [`SetMachine::take_appended_streams`] has when a queue's turn may have changed. No queue has it.
#[must_use]
pub fn turn_signal(queue: QueueId) -> QueueId {
    QueueId(!queue.0)
}

impl QueueContext {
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
            &mut self.retained,
            &mut self.retained_bytes,
        ]
    }
}
