//! The ready index of one priority level: runs in the order in which they became visible.
//!
//! The head being consumed and the tail being filled are decoded; the middle is immutable pages outside
//! ([`Pages`]), each of [`RUNS_MAX`] runs and 40 bytes here. So memory does not follow the backlog.
//!
//! A message that is taken out of the middle stays in its run and is noted as struck, until it is the first and is passed over.
//!
//! Invariants: everything in `head` is before everything in `middle`, and that before `tail`. `head` is empty
//! only while `middle` has not been asked for. The first message is never a struck one
//! ([`Ready::trim`]). Limits: `head` ≤ 1 page, `tail` < 2 pages.
//! Not here: messages that came back (they are served first; queue.rs).

use std::collections::{BTreeSet, VecDeque};

use super::pages::{self, PageError, Pages, RUNS_MAX, Run};
use super::stream::HotPages;
use leveret_base::Position;

/// A page outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PageRef {
    pub id: u64,
    pub messages: u64,
    pub bytes: u64,
    pub index_min: u64,
    pub index_max: u64,
}

/// The pages, the next free id, the first failure (after it the machine does nothing more), and what is decoded of
/// streams.
pub(super) struct Store {
    pub pages: Box<dyn Pages>,
    pub next_id: u64,
    pub fault: Option<PageError>,
    pub hot: HotPages,
}

impl Store {
    pub fn read(&mut self, id: u64) -> Vec<Run> {
        match self
            .pages
            .read(id)
            .and_then(|bytes| pages::decode(id, &bytes))
        {
            Ok(runs) => runs,
            Err(fault) => {
                self.fault.get_or_insert(fault);
                Vec::new()
            }
        }
    }
}

/// See the module.
#[derive(Default)]
pub(super) struct Ready {
    pub head: VecDeque<Run>,
    pub middle: VecDeque<PageRef>,
    pub tail: VecDeque<Run>,
    pub struck: BTreeSet<Position>,
}

/// Gives the parts of a run that are not struck to `each`.
pub(super) fn whole(struck: &BTreeSet<Position>, run: Run, each: &mut dyn FnMut(Run)) {
    let mut rest = run;
    if !struck.is_empty() {
        for at in struck.range(run.first..run.first.plus(run.count)) {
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
    /// Whether it may hold one of these.
    pub fn may_hold(&self, places: &BTreeSet<Position>) -> bool {
        if places.is_empty() {
            return false;
        }
        let from = Position::new(self.index_min, 0);
        let to = Position::new(self.index_max + 1, 0);
        places.range(from..to).next().is_some()
    }
}

impl Ready {
    pub fn is_empty(&self) -> bool {
        self.head.is_empty() && self.middle.is_empty() && self.tail.is_empty()
    }

    /// Messages in it, struck ones too. O(pages).
    pub fn messages(&self) -> u64 {
        let decoded = self.head.iter().chain(&self.tail);
        let decoded: u64 = decoded.map(|run| u64::from(run.count)).sum();
        decoded + self.middle.iter().map(|page| page.messages).sum::<u64>()
    }

    /// Appends; joins the last run if this one continues it.
    pub fn push(&mut self, run: Run, store: &mut Store) {
        let last = if self.tail.is_empty() && self.middle.is_empty() {
            self.head.back_mut()
        } else {
            self.tail.back_mut()
        };
        if let Some(last) = last
            && last.joins(&run)
        {
            last.count += run.count;
            return;
        }
        self.tail.push_back(run);
        if self.tail.len() >= 2 * RUNS_MAX {
            self.spill(store);
        }
    }

    fn spill(&mut self, store: &mut Store) {
        let runs: Vec<Run> = self.tail.drain(..RUNS_MAX).collect();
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

    /// The first run, as far as nothing of it is struck; takes back a page if it must.
    pub fn front(&mut self, store: &mut Store) -> Option<Run> {
        let mut run = self.first(store)?;
        let end = run.first.plus(run.count);
        if !self.struck.is_empty()
            && let Some(at) = self.struck.range(run.first..end).next()
        {
            run.count = (at.0 - run.first.0) as u32;
        }
        Some(run)
    }

    /// Passes over struck messages that have come to be the first; returns how many.
    pub fn trim(&mut self, store: &mut Store) -> u64 {
        let mut passed = 0;
        while !self.struck.is_empty()
            && let Some(run) = self.first(store)
            && self.struck.remove(&run.first)
        {
            self.advance(1);
            passed += 1;
        }
        passed
    }

    fn first(&mut self, store: &mut Store) -> Option<Run> {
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

    /// The entry of the first message; of a page outside, its first entry.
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
            if run.count > count {
                run.first = run.first.plus(count);
                run.count -= count;
            } else {
                self.head.pop_front();
            }
        }
    }

    /// Empties the index, giving each run to `each`, but for what was struck. Reads every page.
    pub fn drain(&mut self, store: &mut Store, mut each: impl FnMut(Run)) {
        let Self {
            head,
            middle,
            tail,
            struck,
        } = std::mem::take(self);
        let mut each = |run| whole(&struck, run, &mut each);
        head.into_iter().for_each(&mut each);
        for page in middle {
            store.read(page.id).into_iter().for_each(&mut each);
            store.pages.discard(page.id);
        }
        tail.into_iter().for_each(&mut each);
    }

    /// Gives the runs of entries `from ..= to` to `each`, but for what was struck; reads only pages that may hold some.
    pub fn visit(
        &self,
        from: u64,
        to: u64,
        store: &mut Store,
        mut each: impl FnMut(Position, u32),
    ) {
        let mut one = |run: &Run| {
            if (from..=to).contains(&run.first.index()) {
                whole(&self.struck, *run, &mut |run| each(run.first, run.count));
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
