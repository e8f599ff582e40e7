//! Takes a queue with its consumers out of a state machine, and puts it into one.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use crate::set::consumers::Consumer;
use crate::set::index::{PageAccess, PageError, Pages, Relocation, Timer, encode_page};
use crate::set::machine::SetMachine;
use crate::set::machine::parts::Deliveries;
use crate::set::model::LateReason;
use crate::set::model::{Effect, Effects, Reply};
use leveret_base::coding::{CodecError, Reader, Stored, Writer};
use leveret_base::{NodeId, PipeId, Position, PositionRun, QueueId, SessionId};

/// The page storage of a frozen queue's state machine, in which every page looks empty. The real pages are in the broker set's storage.
struct EmptyPages;

impl Pages for EmptyPages {
    fn write(&mut self, _id: u64, _bytes: &[u8]) {}

    fn read(&mut self, _id: u64) -> Result<Vec<u8>, PageError> {
        Ok(encode_page(&[], &[]))
    }

    fn discard(&mut self, _id: u64) {}

    fn prefetch(&mut self, _id: u64) {}
}

/// A queue's whole state during a handover.
pub(crate) struct FrozenQueue {
    pub handover: u64,
    /// A state machine that has only this queue and its consumers.
    pub state: Box<SetMachine>,
}

impl Stored for FrozenQueue {
    fn put(&self, out: &mut Vec<u8>) {
        self.handover.put(out);
        out.put_blob(&self.state.snapshot());
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Self::decode(Stored::get(from)?, from.blob()?, None)
    }
}

impl FrozenQueue {
    pub(super) fn decode(
        handover: u64,
        snapshot: &[u8],
        relocation: Option<&Relocation>,
    ) -> Result<Self, CodecError> {
        let state = SetMachine::restore_relocated(snapshot, Box::new(EmptyPages), relocation)
            .map_err(|_| CodecError::Inconsistent)?;
        Ok(Self {
            handover,
            state: Box::new(state),
        })
    }

    /// Calls `each` with every reference to a message that is not in a page.
    pub(super) fn visit_in_memory(&self, mut each: impl FnMut(PositionRun)) {
        let mut store = PageAccess::new(Box::new(EmptyPages));
        self.state
            .messages()
            .visit_live(0, u64::MAX, store.get_mut(), &mut |_, run, _| each(run));
    }

    /// Returns the messages that a page lists, although they are not live.
    pub(super) fn paged_tombstones(&self) -> impl Iterator<Item = Position> {
        let levels = self.state.queues.values().flat_map(|queue| queue.levels());
        let sorted = self
            .state
            .queues
            .values()
            .flat_map(|queue| queue.sorted_runs());
        let taken = sorted
            .flat_map(|runs| runs.taken())
            .flat_map(|run| (0..run.count).map(|slot| run.first.plus(slot)));
        levels
            .flat_map(|level| level.ready.paged_tombstones())
            .chain(taken)
    }

    /// Returns the channels of its consumers, each with its pipe.
    fn channels(&self) -> BTreeMap<(SessionId, u16), PipeId> {
        let consumers = self.state.context.consumers.values();
        consumers
            .filter_map(|one| Some((one.channel_key()?, one.pipe)))
            .collect()
    }
}

impl SetMachine {
    pub(super) fn freeze(
        &mut self,
        id: QueueId,
        handover: u64,
        absent: &[NodeId],
        effects: &mut Effects,
    ) -> Reply {
        if let Some(frozen) = self.transfers.frozen.get(&id) {
            return if frozen.handover == handover {
                Reply::Done
            } else {
                Reply::Late(LateReason::Transferring)
            };
        }
        let Some(queue) = self.queues.get_mut(&id) else {
            return Reply::NoQueue;
        };
        if handover < queue.header().part().epoch() {
            return Reply::Late(LateReason::StaleEpoch);
        }
        if let Some(queue) = queue.as_work_mut() {
            queue.recall_pools(|_| true, &mut self.context, effects);
        }
        let must_stay = |(holder, one): (_, &Consumer)| {
            let is_own = one.queue == id;
            // The get holders of early releases served several queues.
            let is_shared = || {
                one.is_get_holder()
                    && one
                        .leases
                        .all()
                        .any(|(_, lease)| (lease.queue == id) != is_own)
            };
            (is_own && one.session.is_some() && absent.contains(&one.pipe.node))
                || ((is_own || queue.header().holders().contains(holder)) && is_shared())
        };
        let is_busy = queue
            .as_work()
            .is_some_and(|queue| !queue.pools().is_empty())
            || queue.header().is_rescued()
            || self.context.unfinished.has_queue(id)
            || self.shared.has_leases_of(id);
        if is_busy || self.context.consumers.iter().any(must_stay) {
            return Reply::InUse;
        }
        self.deliveries().remember_receipts(id);
        let mut state = Box::new(Self::new(Box::new(EmptyPages)));
        state.context.rules = self.context.rules;
        self.move_queue(id, &mut state);
        self.moved.insert(id);
        self.transfers
            .frozen
            .insert(id, FrozenQueue { handover, state });
        Reply::Done
    }

    fn take_frozen(&mut self, id: QueueId, handover: u64) -> Option<FrozenQueue> {
        match self.transfers.frozen.entry(id) {
            Entry::Occupied(frozen) if frozen.get().handover == handover => Some(frozen.remove()),
            _ => None,
        }
    }

    pub(super) fn adopt(&mut self, id: QueueId, handover: u64, effects: &mut Effects) -> Reply {
        let mut has_waited = false;
        if let Some(mut frozen) = self
            .take_frozen(id, handover)
            .or_else(|| self.complete_arrival(id, handover))
        {
            let channels = frozen.channels();
            has_waited = frozen.state.clock() < self.clock();
            // The source may have reached a new level first. A snapshot at a lower level would omit some of the queue's state.
            self.enable_level(frozen.state.level());
            frozen.state.move_queue(id, self);
            self.moved.remove(&id);
            self.deleted.remove(id);
            self.deliveries().recount_channels(&channels, effects);
            if let Some(letters) = self
                .queues
                .get_mut(&id)
                .and_then(|queue| queue.dead_letters_mut())
            {
                // After a recovery, two broker sets can have copies of this queue.
                letters.renew_source(id, self.index, &self.context);
            }
            effects.extend(
                self.lists()
                    .outgoing_of(id)
                    .map(|(list, _)| Effect::Outgoing(list)),
            );
        }
        let Some(queue) = self.queues.get_mut(&id) else {
            return Reply::NoQueue;
        };
        queue.header_mut().end_epoch(handover);
        if has_waited && queue.config().expires.is_some() {
            // No client could use the queue while it was frozen.
            queue.header_mut().restart_expiry(&mut self.context);
        }
        Reply::Done
    }

    pub(super) fn discard_frozen(&mut self, id: QueueId, handover: u64, effects: &mut Effects) {
        let Some(frozen) = self.take_frozen(id, handover) else {
            return;
        };
        frozen.visit_in_memory(|run| self.context.live.remove(run.first, run.count.into()));
        // A purged page releases all the messages that it lists.
        frozen
            .paged_tombstones()
            .for_each(|position| self.context.live.add(position, 1));
        self.context.garbage.add_pages(
            frozen
                .state
                .queues
                .values()
                .flat_map(|queue| queue.all_pages()),
        );
        self.deliveries().release_purged_pages();
        let channels = frozen.channels();
        self.deliveries().recount_channels(&channels, effects);
        // A connection closes its session only in the sets in which it has a consumer.
        let sessions: BTreeSet<_> = channels
            .into_iter()
            .map(|((session, _), pipe)| (pipe, session))
            .collect();
        for (pipe, session) in sessions {
            self.context.consumers.forget_if_unused(pipe, session);
        }
    }

    /// Moves a queue, and everything else that belongs to it, to another state machine. The counts of live messages do not change.
    fn move_queue(&mut self, id: QueueId, to: &mut Self) {
        let Some(queue) = self.queues.remove(&id) else {
            return;
        };
        let (old, new) = (&mut self.context, &mut to.context);
        new.now = new.now.max(old.now);
        let mut timers: Vec<_> = queue.deadlines().collect();
        for holder in old.consumers.move_queue(id, &mut new.consumers) {
            let armed = new.consumers.get(&holder).and_then(|one| one.armed);
            timers.extend(armed.map(|at| (at, Timer::Leases(holder))));
        }
        new.deadlines.extend(
            timers
                .into_iter()
                .filter(|(at, timer)| old.deadlines.remove(*at, *timer)),
        );
        for ((old, new), share) in old
            .gauges()
            .into_iter()
            .zip(new.gauges())
            .zip(queue.gauges())
        {
            *old -= share;
            *new += share;
        }
        old.annotations.move_queue(id, &mut new.annotations);
        to.forwarded.import(id, &self.forwarded.export(id), new.now);
        to.queues.insert(id, queue);
        #[cfg(any(test, feature = "sim"))]
        {
            (self.needs_check, to.needs_check) = (true.into(), true.into());
        }
    }
}

impl Deliveries<'_> {
    /// Counts the unsettled messages of those channels again that have a limit.
    fn recount_channels(
        &mut self,
        channels: &BTreeMap<(SessionId, u16), PipeId>,
        effects: &mut Effects,
    ) {
        for (key @ &(session, channel), pipe) in channels {
            if let Some(limit) = self.context.consumers.limit_of(*key) {
                self.limit_channel(*pipe, session, channel, limit, effects);
            }
        }
    }
}
