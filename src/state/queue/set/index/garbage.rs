//! The messages that no queue needs any more. A broker set releases them in small steps, so that no entry takes long to apply.

use std::collections::{BTreeSet, VecDeque};

use super::{Deadlines, LiveMap, PageContext, PageRef, Run, StreamIndex, Timer};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Limit, Millis, Timestamp};

/// The most purged pages that one entry releases.
const PAGES_PER_ENTRY_MAX: Limit<usize> = Limit::new(4, 1);

/// The number and the body size of the messages that a broker set retains for rewinding, including those in its garbage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RetainedSize {
    pub count: u64,
    pub bytes: u64,
}

impl RetainedSize {
    pub fn retain(&mut self, run: &Run, live: &mut LiveMap) {
        live.add(run.first, run.count.into());
        self.count += u64::from(run.count);
        self.bytes += run.bytes();
    }

    pub fn release(&mut self, run: &Run, live: &mut LiveMap) {
        live.remove(run.first, run.count.into());
        self.count -= u64::from(run.count);
        self.bytes -= run.bytes();
    }
}

/// The messages that wait to be released.
#[derive(Default)]
pub(crate) struct Garbage {
    /// The retained messages of discarded histories.
    histories: Vec<StreamIndex>,
    /// The pages of purged messages.
    pages: VecDeque<PageRef>,
    /// The time of [`Timer::Garbage`]. That timer also continues unfinished settlements and the paging of indexes.
    armed: Option<Timestamp>,
}

impl Garbage {
    pub fn histories(&self) -> &[StreamIndex] {
        &self.histories
    }

    pub fn purged_pages(&self) -> &VecDeque<PageRef> {
        &self.pages
    }

    pub fn deadline(&self) -> Option<(Timestamp, Timer)> {
        self.armed.map(|at| (at, Timer::Garbage))
    }

    pub fn page_ids(&self) -> impl Iterator<Item = u64> {
        let retained = self.histories.iter().flat_map(StreamIndex::pages);
        retained
            .map(|page| page.id)
            .chain(self.pages.iter().map(|page| page.id))
    }

    /// Schedules the next step.
    pub fn arm(&mut self, now: Timestamp, deadlines: &mut Deadlines) {
        deadlines.arm(&mut self.armed, now.plus(Millis(1)), Timer::Garbage);
    }

    pub fn add_history(
        &mut self,
        retained: StreamIndex,
        now: Timestamp,
        deadlines: &mut Deadlines,
    ) {
        if retained.since().is_some() {
            self.histories.push(retained);
            self.arm(now, deadlines);
        }
    }

    /// Adds purged pages. Before its command ends, the caller releases them or [arms](Self::arm) the timer.
    pub fn add_pages(&mut self, pages: impl IntoIterator<Item = PageRef>) {
        self.pages.extend(pages);
    }

    /// Releases the messages of up to `max` purged pages.
    pub fn release_pages(&mut self, max: usize, live: &mut LiveMap, store: &mut PageContext) {
        for page in self.pages.drain(..self.pages.len().min(max)) {
            for run in store.read(page.id) {
                live.remove(run.first, run.count.into());
            }
            store.discard(page.id);
        }
        for page in self.pages.iter().take(2 * PAGES_PER_ENTRY_MAX.get()) {
            store.pages.prefetch(page.id);
        }
    }

    /// Handles the timer: releases a few purged pages, and up to `budget` retained runs. Returns whether another step must follow.
    pub fn collect(
        &mut self,
        budget: &mut usize,
        size: &mut RetainedSize,
        live: &mut LiveMap,
        store: &mut PageContext,
    ) -> bool {
        self.armed = None;
        self.release_pages(PAGES_PER_ENTRY_MAX.get(), live, store);
        while let Some(retained) = self.histories.last_mut() {
            while *budget > 0
                && let Some(span) = retained.front(store)
            {
                *budget -= 1;
                retained.advance(span.run.count);
                size.release(&span.run, live);
            }
            if retained.since().is_some() {
                return true;
            }
            self.histories.pop();
        }
        !self.pages.is_empty()
    }

    /// Forgets the pages that a rescue could not read.
    pub fn give_up_pages(&mut self, lost: &BTreeSet<u64>) {
        self.pages.retain(|page| !lost.contains(&page.id));
        for retained in &mut self.histories {
            retained.give_up_pages(lost);
        }
    }

    /// Writes its section of a snapshot from feature level 2 on.
    pub fn put_histories(&self, out: &mut Vec<u8>) {
        self.histories.put(out);
        self.armed.put(out);
    }

    pub fn get_histories(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        (self.histories, self.armed) = Stored::get(from)?;
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::set::index::{MemoryPages, NEVER, PageAccess};
    use leveret_base::Position;

    #[test]
    fn each_step_releases_a_few_pages_until_nothing_is_live() {
        let mut access = PageAccess::new(Box::new(MemoryPages::default()));
        let (mut garbage, mut live, store) =
            (Garbage::default(), LiveMap::default(), access.get_mut());
        for index in 1..=PAGES_PER_ENTRY_MAX.get() as u64 + 1 {
            let run = Run {
                first: Position::new(index, 0),
                count: 3,
                size: 10,
                expires_at: NEVER,
                group: 0,
                key: 0,
            };
            live.add(run.first, 3);
            garbage.add_pages([store.write(&[run], &[])]);
        }
        let mut size = RetainedSize::default();
        assert!(garbage.collect(&mut 1, &mut size, &mut live, store));
        assert_eq!((live.total(), garbage.page_ids().count()), (3, 1));
        assert!(!garbage.collect(&mut 1, &mut size, &mut live, store));
        assert_eq!((live.total(), garbage.page_ids().count()), (0, 0));
    }
}
