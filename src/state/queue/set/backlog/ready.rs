//! The ready index of one priority level: runs in the order in which they became visible.
//!
//! The head, which is being consumed, and the tail, which is being filled, are decoded. The middle is in immutable external pages
//! ([`crate::set::Pages`]), each holding up to [`pages::RUNS_MAX`] runs and costing 40 bytes here. Memory use therefore does not grow with
//! the backlog.
//!
//! A message that is removed from the middle stays in its run and gets a tombstone, until it reaches the front and is skipped.
//!
//! `head` precedes `middle`, which precedes `tail`. `head` is empty only until the next page is loaded. The first message never has a
//! tombstone ([`ReadyIndex::trim`]). `head` holds at most one page, and `tail` less than two. Returned messages are delivered first and are
//! kept separately ([`super::level`]).

use std::collections::{BTreeSet, VecDeque};

use crate::set::page_access::PageContext;
use crate::set::pages::{self, Run};
use leveret_base::Position;

/// A reference to an external page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::set) struct PageRef {
    pub id: u64,
    pub messages: u64,
    pub bytes: u64,
    pub index_min: u64,
    pub index_max: u64,
}

/// The messages of one priority level that were never delivered.
#[derive(Default)]
pub(in crate::set) struct ReadyIndex {
    pub head: VecDeque<Run>,
    pub middle: VecDeque<PageRef>,
    pub tail: VecDeque<Run>,
    pub tombstones: BTreeSet<Position>,
    /// Number of messages, including tombstoned ones.
    pub messages: u64,
}

/// Calls `each` with the pieces of a run that have no tombstone.
pub(in crate::set) fn for_each_live_run(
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

impl PageRef {
    /// Whether the page may hold one of these positions.
    pub fn may_hold(&self, positions: &BTreeSet<Position>) -> bool {
        if positions.is_empty() {
            return false;
        }
        let from = Position::new(self.index_min, 0);
        let to = Position::new(self.index_max + 1, 0);
        positions.range(from..to).next().is_some()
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

    /// Computes [`Self::messages`] from the runs and pages. O(pages).
    pub fn count_messages(&self) -> u64 {
        let decoded = self.head.iter().chain(&self.tail);
        let decoded: u64 = decoded.map(|run| u64::from(run.count)).sum();
        let pages = self.middle.iter().map(|page| page.messages);
        pages.fold(decoded, u64::saturating_add)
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
        if self.tail.len() >= 2 * page_runs {
            self.spill(page_runs, store);
        }
    }

    fn spill(&mut self, page_runs: usize, store: &mut PageContext) {
        let runs: Vec<Run> = self.tail.drain(..page_runs).collect();
        let id = store.next_id;
        store.next_id += 1;
        store.pages.write(id, &pages::encode(runs.iter()));
        let mut page = PageRef {
            id,
            messages: 0,
            bytes: 0,
            index_min: u64::MAX,
            index_max: 0,
        };
        for run in &runs {
            page.messages += u64::from(run.count);
            page.bytes += run.bytes();
            page.index_min = page.index_min.min(run.first.index());
            page.index_max = page.index_max.max(run.first.index());
        }
        self.middle.push_back(page);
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
                self.head = store.read(page.id).into();
                store.pages.discard(page.id);
                if let Some(next) = self.middle.front() {
                    store.pages.prefetch(next.id);
                }
            } else {
                self.head.shrink_to(64);
                std::mem::swap(&mut self.head, &mut self.tail);
            }
        }
        self.head.front().copied()
    }

    /// The log index of the first message. If that is in an external page, the page's lowest index.
    pub fn oldest(&self) -> Option<u64> {
        let first = |runs: &VecDeque<Run>| runs.front().map(|run| run.first.index());
        let middle = || self.middle.front().map(|page| page.index_min);
        first(&self.head)
            .or_else(middle)
            .or_else(|| first(&self.tail))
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

    /// Empties the index, passing each run to `each` without its tombstoned messages. Reads every page.
    pub fn drain(&mut self, store: &mut PageContext, mut each: impl FnMut(Run)) {
        let Self {
            head,
            middle,
            tail,
            tombstones,
            ..
        } = std::mem::take(self);
        let mut each = |run| for_each_live_run(&tombstones, run, &mut each);
        head.into_iter().for_each(&mut each);
        for page in middle {
            store.read(page.id).into_iter().for_each(&mut each);
            store.pages.discard(page.id);
        }
        tail.into_iter().for_each(&mut each);
    }

    /// Passes the runs of entries `from..=to` to `each`, without tombstoned messages. Reads only the pages that may hold some.
    pub fn visit(&self, from: u64, to: u64, store: &mut PageContext, mut each: impl FnMut(&Run)) {
        let mut one = |run: &Run| {
            if (from..=to).contains(&run.first.index()) {
                for_each_live_run(&self.tombstones, *run, &mut |run| each(&run));
            }
        };
        self.head.iter().for_each(&mut one);
        for page in &self.middle {
            if page.index_min <= to && page.index_max >= from {
                store.read(page.id).iter().for_each(&mut one);
            }
        }
        self.tail.iter().for_each(&mut one);
    }
}
