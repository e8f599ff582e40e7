//! The ready index of one priority level: runs in the order in which they became visible.
//!
//! The head, which is being consumed, and the tail, which is being filled, are in memory. The middle is in immutable external pages
//! ([`crate::set::Pages`]), each holding up to [`RUNS_MAX`] runs and costing 40 bytes here. The tail also moves to pages if the broker set
//! exceeds its [budget](crate::set::index::budget).
//!
//! A message that is removed from the middle stays in its run and gets a tombstone, until it reaches the front and is skipped.
//!
//! `head` precedes `middle`, which precedes `tail`. `head` is empty only until the next page is loaded. The first message never has a
//! tombstone ([`ReadyIndex::trim`]). `head` and `tail` each hold less than two pages. Returned messages are delivered first and are
//! kept separately ([`crate::set::backlog::level`]).

use std::collections::{BTreeSet, VecDeque};

use super::packed_runs::PackedRuns;
use crate::set::index::{LostPages, PageContext, PageRef, RUNS_MAX, Run};
use leveret_base::Position;
use leveret_base::coding::{CodecError, Reader, Stored};

/// The messages of one priority level that were never delivered.
#[derive(Default)]
pub(crate) struct ReadyIndex {
    pub head: PackedRuns,
    pub middle: VecDeque<PageRef>,
    pub tail: PackedRuns,
    pub tombstones: BTreeSet<Position>,
    /// Number of messages, including tombstoned ones.
    pub messages: u64,
}

/// Calls `each` with the pieces of a run that have no tombstone.
pub(crate) fn for_each_live_run(
    tombstones: &BTreeSet<Position>,
    run: Run,
    each: &mut dyn FnMut(Run),
) {
    let mut rest = run;
    if !tombstones.is_empty() {
        for at in tombstones.range(run.first..run.first.plus(run.count)) {
            let count = (at.0 - rest.first.0) as u32;
            if count > 0 {
                each(Run { count, ..rest });
            }
            rest.first = at.plus(1);
            rest.count -= count + 1;
        }
    }
    if rest.count > 0 {
        each(rest);
    }
}

impl ReadyIndex {
    pub fn is_empty(&self) -> bool {
        self.head.is_empty() && self.middle.is_empty() && self.tail.is_empty()
    }

    /// Number of messages without a tombstone.
    pub fn live_messages(&self) -> u64 {
        self.messages.saturating_sub(self.tombstones.len() as u64)
    }

    /// The runs of the head and the tail.
    pub fn in_memory(&self) -> impl Iterator<Item = Run> + '_ {
        self.head.iter().chain(self.tail.iter())
    }

    /// Returns the tombstones of the messages in pages.
    pub fn paged_tombstones(&self) -> BTreeSet<Position> {
        let in_memory = self
            .in_memory()
            .flat_map(|run| self.tombstones.range(run.first..run.first.plus(run.count)));
        &self.tombstones - &in_memory.copied().collect()
    }

    /// Computes [`Self::messages`] from the runs and pages. O(pages).
    pub fn count_messages(&self) -> u64 {
        let in_memory: u64 = self.in_memory().map(|run| u64::from(run.count)).sum();
        let pages = self.middle.iter().map(|page| page.messages);
        pages.fold(in_memory, u64::saturating_add)
    }

    /// Appends; joins the last run if this one continues it. `page_runs` is the number of runs in a page.
    pub fn push(&mut self, run: Run, page_runs: usize, store: &mut PageContext) {
        self.messages += u64::from(run.count);
        let last = if self.tail.is_empty() && self.middle.is_empty() {
            self.head.back_mut()
        } else {
            self.tail.back_mut()
        };
        if let Some(last) = last
            && last.is_continued_by(&run)
        {
            last.count += run.count;
            return;
        }
        self.tail.push_back(run);
        store.growth += 1;
        if self.tail.len() >= 2 * page_runs {
            self.spill(page_runs, store);
        }
    }

    fn spill(&mut self, runs: usize, store: &mut PageContext) {
        let runs = self.tail.take_front(runs);
        self.middle.push_back(store.write(&runs, &[]));
    }

    /// Moves the whole tail to pages.
    pub fn page_out(&mut self, store: &mut PageContext) {
        while !self.tail.is_empty() {
            self.spill(RUNS_MAX, store);
        }
    }

    /// The first run, up to its first tombstone. Loads a page if necessary.
    pub fn front(&mut self, store: &mut PageContext) -> Option<Run> {
        let mut run = self.first(store)?;
        let end = run.first.plus(run.count);
        if !self.tombstones.is_empty()
            && let Some(at) = self.tombstones.range(run.first..end).next()
        {
            run.count = (at.0 - run.first.0) as u32;
        }
        Some(run)
    }

    /// Skips the tombstoned messages at the front, and returns how many there were.
    pub fn trim(&mut self, store: &mut PageContext) -> u64 {
        let mut skipped = 0;
        while !self.tombstones.is_empty()
            && let Some(run) = self.first(store)
            && self.tombstones.remove(&run.first)
        {
            self.advance(1);
            skipped += 1;
        }
        skipped
    }

    fn first(&mut self, store: &mut PageContext) -> Option<Run> {
        if self.head.is_empty() {
            if let Some(page) = self.middle.pop_front() {
                self.head = store.read(page.id).into_iter().collect();
                store.discard(page.id);
            } else {
                std::mem::swap(&mut self.head, &mut self.tail);
            }
        }
        store.approach(self.middle.front().map(|page| page.id), self.head.len());
        self.head.front().copied()
    }

    /// The log index of the first message. If that is in an external page, the page's lowest index.
    pub fn oldest(&self) -> Option<u64> {
        let first = |runs: &PackedRuns| runs.front().map(|run| run.first.index());
        let middle = || self.middle.front().map(|page| page.index_min);
        first(&self.head)
            .or_else(middle)
            .or_else(|| first(&self.tail))
    }

    /// Whether the first message is known to precede `end`. This reads no page.
    pub fn starts_before(&self, end: Position) -> bool {
        let in_memory = |runs: &PackedRuns| runs.front().map(|run| run.first < end);
        let paged = || self.middle.front().map(|page| page.positions().end <= end);
        in_memory(&self.head)
            .or_else(paged)
            .or_else(|| in_memory(&self.tail))
            == Some(true)
    }

    /// Takes `count` messages of the first run, which has at least that many.
    pub fn advance(&mut self, count: u32) {
        if let Some(run) = self.head.front_mut() {
            self.messages = self.messages.saturating_sub(count.into());
            if run.count > count {
                run.first = run.first.plus(count);
                run.count -= count;
            } else {
                self.head.pop_front();
            }
        }
    }

    /// Empties the index. Returns the pages without tombstones unread, and passes all other messages without a tombstone to `each`.
    pub fn drain(
        &mut self,
        store: &mut PageContext,
        mut each: impl FnMut(Run),
    ) -> VecDeque<PageRef> {
        let mut index = std::mem::take(self);
        let mut pages = std::mem::take(&mut index.middle);
        let mut each = |run| for_each_live_run(&index.tombstones, run, &mut each);
        index.in_memory().for_each(&mut each);
        pages.retain(|page| {
            let has_tombstones = page.may_hold(&index.tombstones);
            if has_tombstones {
                store.read(page.id).into_iter().for_each(&mut each);
                store.discard(page.id);
            }
            !has_tombstones
        });
        pages
    }

    /// Removes the lost pages, and the tombstones of their messages.
    pub fn give_up_pages(&mut self, lost: &LostPages, store: &mut PageContext) {
        self.middle.retain(|page| !lost.contains(&page.id));
        self.messages = self.count_messages();
        let (all, mut kept) = (std::mem::take(&mut self.tombstones), BTreeSet::new());
        self.visit(0, u64::MAX, store, |run| {
            kept.extend(all.range(run.first..run.first.plus(run.count)))
        });
        self.tombstones = kept;
    }

    /// Passes the runs of entries `from..=to` to `each`, without tombstoned messages. Reads only the pages that may hold some.
    pub fn visit(&self, from: u64, to: u64, store: &mut PageContext, mut each: impl FnMut(&Run)) {
        let mut one = |run: Run| {
            if (from..=to).contains(&run.first.index()) {
                for_each_live_run(&self.tombstones, run, &mut |run| each(&run));
            }
        };
        self.head.iter().for_each(&mut one);
        for page in self.middle.iter().filter(|page| page.overlaps(from, to)) {
            store.read(page.id).into_iter().for_each(&mut one);
        }
        self.tail.iter().for_each(&mut one);
    }
}

/// The tombstones are stored in a later section.
impl Stored for ReadyIndex {
    fn put(&self, out: &mut Vec<u8>) {
        self.head.put(out);
        self.middle.put(out);
        self.tail.put(out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let mut index = Self::default();
        (index.head, index.middle, index.tail) = Stored::get(from)?;
        index.messages = index.count_messages();
        Ok(index)
    }
}
