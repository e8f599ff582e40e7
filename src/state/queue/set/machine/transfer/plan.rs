//! The source's side of a transfer: chooses the content of the next step. This is a query, which any replica can answer.

use super::arrival::{CopyProgress, TransferStep};
use crate::set::index::{NEVER, PageContext, PageError, PageRef, RUNS_MAX, Run, SlotLayout};
use crate::set::machine::SetMachine;
use crate::set::machine::live_positions::merge;
use crate::set::machine::parts::QueueView;
use crate::set::queue::Queue;
use leveret_base::{Limit, LiveRun, Position, PositionRun, QueueId, SetId};

/// The most index pages that one step copies.
const PAGES_MAX: Limit<usize> = Limit::new(8, 1);
/// A step ends before this many further pages begin, which bounds the pages that its search reads.
const SEARCHED_PAGES_MAX: Limit<usize> = Limit::new(2, 1);

/// The next step of a transfer, before its messages have been read.
#[derive(Debug)]
pub struct TransferPlan {
    pub(crate) step: TransferStep,
    /// The last entry that each of the step's pages lists.
    page_ends: Vec<u64>,
    /// Whether this replica has nothing more to copy after the step.
    pub is_last: bool,
}

impl TransferPlan {
    /// Returns the messages to read, in position order.
    pub fn runs(&self) -> impl Iterator<Item = PositionRun> + '_ {
        self.step
            .runs
            .iter()
            .filter(|_| self.step.reference.is_none())
            .map(|&Run { first, count, .. }| PositionRun { first, count })
    }

    /// Leaves the source's entries from `index` on to later steps. At least one message must precede them.
    pub fn end_before(&mut self, index: u64) {
        let step = &mut self.step;
        step.runs.retain(|run| run.first.index() < index);
        step.pages.truncate(
            self.page_ends
                .iter()
                .take_while(|last| **last < index)
                .count(),
        );
        step.layout = step.layout.map(|layout| SlotLayout {
            last: layout.last.min(index - 1),
            ..layout
        });
        (step.next_index, step.state, self.is_last) = (index, None, false);
    }

    pub(crate) fn source(&self) -> SetId {
        self.step.source
    }

    /// Returns the slot that one of its messages gets in the target's entry.
    pub(crate) fn slot_of(&self, position: Position) -> u32 {
        self.step
            .layout
            .map_or(0, |layout| layout.slot_of(position))
    }
}

/// Returns the layout for as many entries as fit in one, and lowers `last` to the last of them. `runs` is in position order.
fn lay_out(runs: &[PositionRun], last: &mut u64) -> Option<SlotLayout> {
    let mut layout: Option<SlotLayout> = None;
    for entry in runs.chunk_by(|one, next| one.first.index() == next.first.index()) {
        let (index, stride) = (
            entry[0].first.index(),
            entry.iter().map(|run| run.slots().end + 1).max()?,
        );
        let (first, stride) = layout.map_or((index, stride), |known| {
            (known.first, stride.max(known.stride))
        });
        let wider = SlotLayout {
            first,
            last: index,
            stride,
        };
        if !wider.fits() {
            *last = index - 1;
            break;
        }
        layout = Some(wider);
    }
    layout
}

impl SetMachine {
    /// Plans the step that follows `after`. `source` is this set. Returns `None` if this replica lacks the queue, or lags behind the copy.
    ///
    /// # Errors
    /// [`PageError`] if a page cannot be read.
    pub fn plan_transfer(
        &self,
        source: SetId,
        id: QueueId,
        after: CopyProgress,
    ) -> Result<Option<TransferPlan>, PageError> {
        let frozen = self.transfers.frozen.get(&id);
        let (owner, first) = (
            frozen.map_or(self, |frozen| &frozen.state),
            after.next_index,
        );
        let Some(queue) = owner.queues.get(&id).filter(|_| first <= self.index + 1) else {
            return Ok(None);
        };
        let mut pages: Vec<PageRef> = queue.all_pages().collect();
        let mut starts: Vec<u64> = pages
            .iter()
            .map(|page| page.index_min)
            .filter(|start| (first + 1..=self.index).contains(start))
            .collect();
        starts.sort_unstable();
        let mut last = starts
            .get(SEARCHED_PAGES_MAX.get())
            .map_or(self.index, |start| start - 1);
        let mut live = self
            .context
            .store
            .query(|store| owner.view().first_runs(queue, first, &mut last, store))?;
        // No later step returns to these entries, and a commit may yet add their staged publishes to the queue.
        let staged = self
            .staged
            .for_queue(id)
            .filter(|(at, _)| (first..=last).contains(&at.index()));
        live.extend(staged.map(|(at, size)| LiveRun {
            run: PositionRun::single(at),
            size,
            lane: 0,
            rank: 0,
        }));
        let mut live = merge(live);
        if let Some(beyond) = live.get(4 * RUNS_MAX) {
            last = beyond.run.first.index();
            live.retain(|live| live.run.first.index() <= last);
        }

        // A step either carries its messages, or refers to one tiered range.
        let range_of = |live: &LiveRun| self.tier().movable_range(live.run.first.index());
        if let Some(end) = live
            .iter()
            .position(|one| range_of(one) != range_of(&live[0]))
        {
            last = live[end].run.first.index() - 1;
            live.truncate(end);
        }
        // A removed message needs a slot for as long as it is part of a run.
        let range = Position::new(first, 0)..Position::new(last + 1, 0);
        let removed = queue
            .levels()
            .iter()
            .flat_map(|level| level.ready.tombstones.range(range.clone()));
        let mut slots: Vec<_> = removed
            .map(|at| PositionRun::single(*at))
            .chain(live.iter().map(|live| live.run))
            .collect();
        let taken = queue
            .sorted_runs()
            .flat_map(|runs| runs.taken())
            .filter(|run| range.contains(&run.first));
        slots.extend(taken.map(|&Run { first, count, .. }| PositionRun { first, count }));
        slots.sort_by_key(|run| run.first);
        let layout = lay_out(&slots, &mut last);
        live.retain(|live| live.run.first.index() <= last);

        pages.retain(|page| page.id >= after.next_page);
        pages.sort_unstable_by_key(|page| page.id);
        let page_ends: Vec<u64> = pages
            .iter()
            .map(|page| page.index_max)
            .take_while(|end| *end <= last)
            .take(PAGES_MAX.get())
            .collect();
        let is_last = last == self.index && page_ends.len() == pages.len();
        let read = |store: &mut PageContext| -> Result<Vec<_>, PageError> {
            pages[..page_ends.len()]
                .iter()
                .map(|page| Ok((page.id, store.pages.read(page.id)?.into())))
                .collect()
        };
        let bare = |LiveRun { run, size, .. }| Run {
            first: run.first,
            count: run.count,
            size,
            expires_at: NEVER,
            group: 0,
            key: 0,
        };
        let step = TransferStep {
            queue: id,
            source,
            after,
            next_index: last + 1,
            layout,
            reference: live
                .first()
                .and_then(|live| self.tier().reference_to(range_of(live)?)),
            runs: live.into_iter().map(bare).collect(),
            pages: self.context.store.query(read)??,
            state: frozen
                .filter(|_| is_last)
                .map(|frozen| (frozen.handover, frozen.state.snapshot().into())),
        };
        Ok(Some(TransferPlan {
            step,
            page_ends,
            is_last,
        }))
    }
}

impl QueueView<'_> {
    /// Returns a queue's messages in the entries from `first` to `last`, in position order. It lowers `last` if they are too many.
    pub(crate) fn first_runs(
        self,
        queue: &Queue,
        first: u64,
        last: &mut u64,
        store: &mut PageContext,
    ) -> Vec<LiveRun> {
        let (mut found, mut limit) = (Vec::<LiveRun>::new(), 4 * RUNS_MAX);
        self.visit_queue(queue, (first, *last), store, &mut |lane, run, size| {
            if (first..=*last).contains(&run.first.index()) {
                found.push(LiveRun {
                    run,
                    size,
                    lane,
                    rank: 0,
                });
            }
            if found.len() > limit {
                *last = found
                    .select_nth_unstable_by_key(2 * RUNS_MAX, |live| live.run.first)
                    .1
                    .run
                    .first
                    .index();
                found.retain(|live| live.run.first.index() <= *last);
                limit = 2 * found.len();
            }
        });
        merge(found)
    }
}
