//! The target's side of a transfer: stores each step, and keeps its messages live until the queue is adopted or discarded.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::frozen::FrozenQueue;
use crate::set::index::{
    ClockShift, PageRef, RUNS_MAX, Relocation, Run, SlotLayout, copy_details, copy_table_page,
    decode_page,
};
use crate::set::machine::SetMachine;
use crate::set::model::OldRule;
use crate::set::queue::QueueContext;
use crate::set::tier::ObjectReference;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{QueueId, SetId, fields};

/// The point up to which a transfer has copied its queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyProgress {
    /// The transfer's ID.
    pub transfer: u64,
    /// The number of the source's recoveries. Its indexes mean other entries after a further one.
    pub source_epoch: u64,
    /// The source's first entry that has not been copied.
    pub next_index: u64,
    /// The lowest ID of a page that has not been copied.
    pub next_page: u64,
    /// The difference between the two sets' clocks at the start.
    pub clock_shift: ClockShift,
}

fields!(CopyProgress {
    transfer,
    source_epoch,
    next_index,
    next_page,
    clock_shift
});

/// The content of one log entry of a transfer, apart from its messages.
#[derive(Debug)]
pub struct TransferStep {
    pub(super) queue: QueueId,
    pub(super) source: SetId,
    /// The step applies only to an arrival that has made exactly this progress.
    pub(super) after: CopyProgress,
    pub(super) next_index: u64,
    pub(super) layout: Option<SlotLayout>,
    /// The messages, at their positions in the source.
    pub(super) runs: Vec<Run>,
    /// The object that holds them, unless the entry does.
    pub reference: Option<ObjectReference>,
    pub(super) pages: Vec<(u64, Bytes)>,
    /// A handover's ID, and the snapshot of the frozen queue.
    pub(super) state: Option<(u64, Bytes)>,
}

fields!(TransferStep {
    queue,
    source,
    after,
    next_index,
    layout,
    runs,
    reference,
    pages,
    state
});

impl TransferStep {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let step = Self::from_bytes(bytes)?;
        step.layout
            .is_none_or(SlotLayout::fits)
            .then_some(step)
            .ok_or(CodecError::Inconsistent)
    }
}

/// A queue that is being copied to this broker set.
pub(crate) struct Arrival {
    pub progress: CopyProgress,
    relocation: Relocation,
    /// Pages that list the copied messages.
    pub copied: Vec<PageRef>,
    /// The state of the last handover. Only its pages are counted as live.
    pub frozen: Option<FrozenQueue>,
}

fields!(Arrival {
    progress,
    relocation,
    copied,
    frozen
});

impl Arrival {
    /// Returns the copies of the queue's index pages. They may list messages that were removed before they could be copied.
    pub fn index_pages(&self) -> impl Iterator<Item = &PageRef> {
        self.relocation.pages.values()
    }

    pub fn pages(&self) -> impl Iterator<Item = &PageRef> {
        self.copied.iter().chain(self.index_pages())
    }

    fn write_page(
        &self,
        runs: &[Run],
        details: &[u8],
        context: &mut QueueContext,
    ) -> Result<PageRef, CodecError> {
        let runs: Vec<Run> = runs
            .iter()
            .map(|run| self.relocation.run(*run))
            .collect::<Result<_, _>>()?;
        let mut from = Reader::new(details).translating(Some(&self.relocation));
        if runs.is_empty() {
            return copy_table_page(&mut from, context.store.get_mut());
        }
        let details = &copy_details(&runs, &mut from)?;
        runs.iter()
            .for_each(|run| context.live.add(run.first, run.count.into()));
        Ok(context.store.get_mut().write(&runs, details))
    }

    fn add(
        &mut self,
        step: &TransferStep,
        index: u64,
        context: &mut QueueContext,
    ) -> Result<(), CodecError> {
        self.progress.next_index = step.next_index;
        self.relocation.shifts_long_durations =
            context.rules.include(OldRule::LongDurationsAreShifted);
        self.relocation
            .entries
            .extend(step.layout.map(|layout| (layout, index)));
        if let (Some(reference), Some(layout)) = (&step.reference, step.layout) {
            context
                .tier
                .add_reference(index, reference, (step.source, layout));
        }
        for runs in step.runs.chunks(RUNS_MAX) {
            self.copied.push(self.write_page(runs, &[], context)?);
        }
        for (id, bytes) in &step.pages {
            let (runs, details) = decode_page(*id, bytes).map_err(|_| CodecError::Inconsistent)?;
            self.relocation
                .pages
                .insert(*id, self.write_page(&runs, details, context)?);
            self.progress.next_page = id + 1;
        }
        if let Some((handover, snapshot)) = &step.state {
            let mut frozen = FrozenQueue::decode(*handover, snapshot, Some(&self.relocation))?;
            let queue = frozen
                .state
                .queues
                .get_mut(&step.queue)
                .ok_or(CodecError::Inconsistent)?;
            let first_index = self
                .relocation
                .entries
                .first()
                .map_or(index, |(_, first)| *first);
            queue.header_mut().transfer_history_mut().record_arrival(
                step.source,
                *handover,
                first_index,
            );
            self.frozen = Some(frozen);
        }
        Ok(())
    }
}

impl SetMachine {
    /// Returns how far a queue has been copied to this broker set.
    #[must_use]
    pub fn copy_progress(&self, queue: QueueId) -> Option<CopyProgress> {
        Some(self.transfers.arrivals.get(&queue)?.progress)
    }

    /// Applies the step in the current entry, if it is the next one of its transfer. An inconsistent step discards the arrival.
    pub fn apply_transfer_step(&mut self, step: &TransferStep) {
        let TransferStep { queue, after, .. } = *step;
        let is_next = self
            .copy_progress(queue)
            .map_or(after.next_index == 0, |progress| progress == after);
        if !is_next
            || step
                .reference
                .as_ref()
                .is_some_and(|reference| !self.tier().accepts_reference(reference))
            || !self.has_nothing_of(queue)
            || !self.supports_transfers()
            || self.page_error().is_some()
        {
            return;
        }
        let arrival = self
            .transfers
            .arrivals
            .entry(queue)
            .or_insert_with(|| Arrival {
                progress: after,
                relocation: Relocation {
                    clock_shift: after.clock_shift,
                    ..Relocation::default()
                },
                copied: Vec::new(),
                frozen: None,
            });
        if arrival.add(step, self.index, &mut self.context).is_err() {
            self.discard_arrival(queue, after.transfer);
        }
    }

    /// Ends an arrival that has the state of this handover, and returns that. From now on, the state keeps its messages live.
    pub(super) fn complete_arrival(
        &mut self,
        queue: QueueId,
        handover: u64,
    ) -> Option<FrozenQueue> {
        let arrival = self.transfers.arrivals.get_mut(&queue)?;
        let frozen = arrival
            .frozen
            .take_if(|frozen| frozen.handover == handover)?;
        let (used, transfer): (BTreeSet<u64>, _) =
            (frozen.state.page_ids().collect(), arrival.progress.transfer);
        arrival
            .relocation
            .pages
            .retain(|_, page| !used.contains(&page.id));
        frozen.visit_in_memory(|run| {
            self.context.live.add(run.first, run.count.into());
            self.context.store.get_mut().growth += 1;
        });
        frozen
            .paged_tombstones()
            .for_each(|position| self.context.live.remove(position, 1));
        self.discard_arrival(queue, transfer);
        Some(frozen)
    }

    pub(super) fn discard_arrival(&mut self, queue: QueueId, transfer: u64) {
        if self
            .copy_progress(queue)
            .is_some_and(|progress| progress.transfer == transfer)
            && let Some(arrival) = self.transfers.arrivals.remove(&queue)
        {
            self.context.garbage.add_pages(arrival.pages().copied());
            self.deliveries().release_purged_pages();
        }
    }
}
