//! Runs in the order of their due time and position, with their delivery state. These are a queue's delayed messages, the returned
//! messages of a priority level, whose due time is [`AT_ONCE`], and a queue's [dead letters](crate::set::queue::work::outgoing).
//!
//! The keys are divided into regions. The first is entirely in memory, and is empty only if there is no other. Each later one has a page
//! that begins with the region's key, and holds in memory the runs that were inserted since that page was written. An insertion therefore
//! needs no I/O, however its keys are distributed.
//!
//! Only the [budget](crate::set::index::budget) writes pages. A page returns to memory when it reaches the front, or loses its
//! first run. Any other run is *taken* from its page, which is rewritten only when the budget needs that.

#[cfg(test)]
mod test;

use std::collections::BTreeMap;
use std::iter;

use super::packed_map::{Keyed, PackedMap};
use super::page_access::PageContext;
use super::pages::{LostPages, PageRef, Run};
use super::piece::Piece;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Position, Timestamp, fields};

/// The due time of a returned message.
pub(crate) const AT_ONCE: Timestamp = Timestamp(0);

/// A taken run needs the memory of this many encoded ones.
const TAKEN_RUN_WEIGHT: usize = 3;

pub(crate) type DueKey = (Timestamp, Position);
pub(crate) type DuePiece = (Timestamp, Piece);

impl Keyed for DuePiece {
    type Key = DueKey;

    fn key(&self) -> DueKey {
        (self.0, self.1.run.first)
    }
}

/// The runs in a range of keys.
#[derive(Default)]
pub(crate) struct SortedRegion {
    page: Option<PageRef>,
    /// Whether a run in the page has a history offset.
    pages_retained_runs: bool,
    in_memory: PackedMap<DuePiece>,
    /// The runs that the page lists, although it no longer holds them.
    taken: BTreeMap<DueKey, Run>,
}

fields!(SortedRegion {
    page,
    pages_retained_runs,
    in_memory,
    taken
});

impl SortedRegion {
    pub fn page(&self) -> Option<&PageRef> {
        self.page.as_ref()
    }

    pub fn pages_retained_runs(&self) -> bool {
        self.pages_retained_runs
    }

    /// Returns its runs in order. Those in the page are included only with `reads_page`.
    pub fn runs<'a>(
        &'a self,
        store: &mut PageContext,
        reads_page: bool,
    ) -> impl Iterator<Item = DuePiece> + use<'a> {
        self.runs_from((AT_ONCE, Position(0)), store, reads_page)
    }

    /// Like [`Self::runs`], without those before `start`.
    fn runs_from<'a>(
        &'a self,
        start: DueKey,
        store: &mut PageContext,
        reads_page: bool,
    ) -> impl Iterator<Item = DuePiece> + use<'a> {
        let paged = self
            .page
            .filter(|_| reads_page)
            .map(|page| store.read_sorted(page.id))
            .unwrap_or_default();
        let mut paged = (paged.partition_point(|run| run.key() < start)..paged.len())
            .map(move |at| paged[at])
            .filter(|run| !self.taken.contains_key(&run.key()))
            .peekable();
        let mut in_memory = self.in_memory.iter_from(start).peekable();
        iter::from_fn(move || match (paged.peek(), in_memory.peek()) {
            (Some(one), Some(other)) if other.key() < one.key() => in_memory.next(),
            (None, _) => in_memory.next(),
            _ => paged.next(),
        })
    }

    /// Returns the number of its messages, without reading the page.
    pub fn messages(&self) -> u64 {
        let in_memory = self
            .in_memory
            .iter()
            .map(|(_, piece)| u64::from(piece.run.count));
        in_memory.sum::<u64>() + self.paged_size().0
    }

    /// Returns the number and the size of the messages that its page holds.
    fn paged_size(&self) -> (u64, u64) {
        let listed = self.page.map_or((0, 0), |page| (page.messages, page.bytes));
        self.taken.values().fold(listed, |(count, bytes), run| {
            (
                count.saturating_sub(run.count.into()),
                bytes.saturating_sub(run.bytes()),
            )
        })
    }

    /// Writes runs to a page.
    fn paged(runs: &[DuePiece], store: &mut PageContext) -> Self {
        let mut details = Vec::new();
        runs.iter().for_each(|run| put_details(run, &mut details));
        let bare: Vec<_> = runs.iter().map(|(_, piece)| piece.run).collect();
        Self {
            page: Some(store.write(&bare, &details)),
            pages_retained_runs: runs.iter().any(|(_, piece)| piece.history_offset > 0),
            ..Self::default()
        }
    }
}

fn put_details((due, piece): &DuePiece, out: &mut Vec<u8>) {
    due.put(out);
    piece.put_state(out);
}

pub(crate) fn get_details(run: Run, from: &mut Reader<'_>) -> Result<DuePiece, CodecError> {
    Ok((Timestamp::get(from)?, Piece::get_state(run, from)?))
}

/// Decodes what follows the runs of any page, and encodes it again.
pub(crate) fn copy_details(runs: &[Run], from: &mut Reader<'_>) -> Result<Vec<u8>, CodecError> {
    let mut out = Vec::new();
    if !from.is_empty() {
        for run in runs {
            put_details(&get_details(*run, from)?, &mut out);
        }
    }
    Ok(out)
}

/// Runs by due time and position. Each message occurs once.
#[derive(Default)]
pub(crate) struct SortedRuns {
    front: SortedRegion,
    later: BTreeMap<DueKey, SortedRegion>,
    messages: u64,
}

impl SortedRuns {
    /// Creates runs that are all in memory.
    pub fn of(runs: impl IntoIterator<Item = DuePiece>) -> Self {
        let mut all = Self::default();
        runs.into_iter()
            .for_each(|run| all.front.in_memory.insert(run));
        all.count_messages();
        all
    }

    fn count_messages(&mut self) {
        self.messages = self
            .regions()
            .map(SortedRegion::messages)
            .fold(0, u64::saturating_add);
    }

    pub fn messages(&self) -> u64 {
        self.messages
    }

    /// Returns the runs that its pages list without holding them.
    pub fn taken(&self) -> impl Iterator<Item = &Run> {
        self.later.values().flat_map(|region| region.taken.values())
    }

    /// Returns the first run from `key` on that has the same due time.
    pub fn next_from(&self, key: DueKey, store: &mut PageContext) -> Option<Piece> {
        let covering = self
            .later
            .range(..key)
            .next_back()
            .map_or(&self.front, |(_, region)| region);
        let later = self
            .later
            .range(key..=(key.0, Position(u64::MAX)))
            .map(|(_, region)| region);
        let (due, piece) = iter::once(covering)
            .chain(later)
            .find_map(|region| region.runs_from(key, store, true).next())?;
        (due == key.0).then_some(piece)
    }

    /// Returns the runs of the first region.
    pub fn front(&self) -> &PackedMap<DuePiece> {
        &self.front.in_memory
    }

    /// Returns up to `max` runs that are due at or after `due`. No two runs may have the same due time.
    pub fn starting_at(
        &self,
        due: Timestamp,
        max: usize,
        store: &mut PageContext,
    ) -> Vec<DuePiece> {
        let key = (due, Position(u64::MAX));
        let covering = self
            .later
            .range(..key)
            .next_back()
            .map_or(&self.front, |(_, region)| region);
        let regions = iter::once(covering).chain(self.later.range(key..).map(|(_, region)| region));
        let runs = regions.flat_map(|region| region.runs_from((due, Position(0)), store, true));
        runs.take(max).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.front.in_memory.is_empty()
    }

    pub fn first(&self) -> Option<DuePiece> {
        self.front.in_memory.iter().next()
    }

    /// Returns the regions in order.
    pub fn regions(&self) -> impl Iterator<Item = &SortedRegion> {
        iter::once(&self.front).chain(self.later.values())
    }

    pub fn pages(&self) -> impl Iterator<Item = &PageRef> {
        self.later.values().filter_map(SortedRegion::page)
    }

    /// Returns the runs that are not in a page.
    pub fn in_memory(&self) -> impl Iterator<Item = DuePiece> + '_ {
        self.regions().flat_map(|region| region.in_memory.iter())
    }

    /// Passes the runs in memory, and those in the pages that `is_wanted` accepts, to `each` in order.
    pub fn visit(
        &self,
        store: &mut PageContext,
        is_wanted: impl Fn(&SortedRegion, &PageRef) -> bool,
        mut each: impl FnMut(Piece),
    ) {
        for region in self.regions() {
            let runs = region.runs(
                store,
                region.page().is_some_and(|page| is_wanted(region, page)),
            );
            runs.for_each(|(_, piece)| each(piece));
        }
    }

    /// Returns the runs in memory of the region that covers `key`.
    fn memory_at(&mut self, key: DueKey) -> &mut PackedMap<DuePiece> {
        let later = self.later.range_mut(..=key).next_back();
        &mut later
            .map_or(&mut self.front, |(_, region)| region)
            .in_memory
    }

    pub fn insert(&mut self, due: Timestamp, piece: Piece, store: &mut PageContext) {
        store.growth += 1;
        self.messages += u64::from(piece.run.count);
        self.memory_at((due, piece.run.first)).insert((due, piece));
    }

    /// Like [`Self::insert`], but joins the run with its neighbours in memory if they continue each other.
    pub fn insert_joined(&mut self, due: Timestamp, mut piece: Piece, store: &mut PageContext) {
        store.growth += 1;
        self.messages += u64::from(piece.run.count);
        let runs = self.memory_at((due, piece.run.first));
        let end = (due, piece.run.first.plus(piece.run.count));
        let mut neighbour = runs.at_or_before(end);
        if let Some(after) = neighbour.filter(|after| after.key() == end) {
            if piece.is_continued_by(&after.1) {
                piece.run.count += after.1.run.count;
                runs.remove(end);
            }
            neighbour = runs.at_or_before((due, piece.run.first));
        }
        if let Some((_, mut before)) =
            neighbour.filter(|(at, before)| *at == due && before.is_continued_by(&piece))
        {
            before.run.count += piece.run.count;
            piece = before;
        }
        runs.insert((due, piece));
    }

    /// Removes up to `count` messages of the first run.
    pub fn advance(&mut self, count: u32, store: &mut PageContext) {
        let Some((due, mut piece)) = self.first() else {
            return;
        };
        self.front.in_memory.remove((due, piece.run.first));
        self.messages -= u64::from(count.min(piece.run.count));
        if piece.run.count > count {
            piece.split(count);
            self.front.in_memory.insert((due, piece));
        }
        self.refill(store);
    }

    /// Removes the message at position `at` that is due at `due`.
    pub fn remove(
        &mut self,
        due: Timestamp,
        at: Position,
        store: &mut PageContext,
    ) -> Option<Piece> {
        self.remove_run((due, at), 1, store)
    }

    /// Removes up to `count` messages of one run, from `key` on.
    pub fn remove_run(
        &mut self,
        key @ (due, at): DueKey,
        count: u32,
        store: &mut PageContext,
    ) -> Option<Piece> {
        let holds =
            |(when, piece): &DuePiece| *when == due && at < piece.run.first.plus(piece.run.count);
        let mut found = self.memory_at(key).at_or_before(key).filter(holds);
        if found.is_none() {
            let (&start, region) = self.later.range_mut(..=key).next_back()?;
            let page = store.read_sorted(
                region
                    .page
                    .filter(|page| page.overlaps(at.index(), at.index()))?
                    .id,
            );
            let run = page[..page.partition_point(|run| run.key() <= key)].last();
            let run = *run.filter(|run| holds(run) && !region.taken.contains_key(&run.key()))?;
            if run.key() == start {
                self.load(start, store);
            } else {
                region.taken.insert(run.key(), run.1.run);
                store.growth += 1;
            }
            found = Some(run);
        }
        let (runs, (_, mut rest)) = (self.memory_at(key), found?);
        runs.remove((due, rest.run.first));
        if at > rest.run.first {
            runs.insert((due, rest.split((at.0 - rest.run.first.0) as u32)));
        }
        let one = if rest.run.count > count {
            rest.split(count)
        } else {
            rest
        };
        if rest != one {
            runs.insert((due, rest));
        }
        self.messages -= u64::from(one.run.count);
        self.refill(store);
        Some(one)
    }

    /// Removes the message that is due at `due`. No other may have that due time.
    pub fn remove_due(&mut self, due: Timestamp, store: &mut PageContext) -> Option<Piece> {
        let key = (due, Position(u64::MAX));
        let find = |all: &mut Self| {
            all.memory_at(key)
                .at_or_before(key)
                .filter(|(when, _)| *when == due)
        };
        let (_, piece) = find(self).or_else(|| {
            let (&region, _) = self.later.range(..=key).next_back()?;
            self.load(region, store);
            find(self)
        })?;
        self.memory_at(key).remove((due, piece.run.first));
        self.messages -= u64::from(piece.run.count);
        self.refill(store);
        Some(piece)
    }

    fn refill(&mut self, store: &mut PageContext) {
        while self.is_empty()
            && let Some((&key, _)) = self.later.first_key_value()
        {
            self.load(key, store);
        }
        store.approach(
            self.pages().next().map(|page| page.id),
            self.front.in_memory.len(),
        );
    }

    /// Removes a later region, and returns its runs.
    fn take_region(&mut self, key: DueKey, store: &mut PageContext) -> Vec<DuePiece> {
        let region = self.later.remove(&key).unwrap_or_default();
        let runs = region.runs(store, true).collect();
        if let Some(page) = region.page {
            store.discard(page.id);
        }
        runs
    }

    /// Moves the runs of a later region to the memory of the region before it.
    fn load(&mut self, key: DueKey, store: &mut PageContext) {
        let runs = self.take_region(key, store);
        store.growth += runs.len() as u64;
        self.memory_at(key).extend(runs);
    }

    /// Returns the number of runs in memory for each region. The first region has no key.
    pub fn memory_use(&self) -> impl Iterator<Item = (Option<DueKey>, usize)> + '_ {
        let later = self.later.iter().map(|(key, region)| {
            (
                Some(*key),
                region.in_memory.len() + TAKEN_RUN_WEIGHT * region.taken.len(),
            )
        });
        iter::once((None, self.front.in_memory.len())).chain(later)
    }

    /// Moves the runs of a region to pages.
    pub fn page_out(&mut self, region: Option<DueKey>, store: &mut PageContext) {
        match region {
            Some(key) => {
                let runs = self.take_region(key, store);
                self.write_pages(&runs, store);
            }
            None => self.page_out_front(store),
        }
    }

    /// Moves as many runs of the first region to pages as one entry may page, except the first few.
    fn page_out_front(&mut self, store: &mut PageContext) {
        let (budget, front) = (store.pages.budget(), &mut self.front.in_memory);
        let count = front.len().saturating_sub(budget.kept_runs);
        let runs = front.take_last(count.min(budget.page_runs * budget.pages_per_entry as usize));
        self.write_pages(&runs, store);
    }

    fn write_pages(&mut self, runs: &[DuePiece], store: &mut PageContext) {
        let budget = store.pages.budget();
        // With pages of equal size, none is small.
        let pages = runs.len().div_ceil(budget.page_runs).max(1);
        for page in runs.chunks(runs.len().div_ceil(pages).max(1)) {
            self.later
                .insert(page[0].key(), SortedRegion::paged(page, store));
        }
    }

    /// Removes the lost pages. Returns the number and the size of their messages.
    pub fn give_up_pages(&mut self, lost: &LostPages, store: &mut PageContext) -> (u64, u64) {
        let (mut keys, mut count, mut bytes) = (Vec::new(), 0, 0);
        for (key, region) in &mut self.later {
            let size = region.paged_size();
            if region
                .page
                .take_if(|page| lost.contains(&page.id))
                .is_some()
            {
                (count, bytes) = (count + size.0, bytes + size.1);
                keys.push(*key);
            }
        }
        keys.into_iter().for_each(|key| self.load(key, store));
        self.count_messages();
        (count, bytes)
    }

    /// Encodes the first region as a map from `key` to [`Piece`]. Snapshots have the others from feature level 7 on.
    pub fn put_front<K: Stored>(&self, key: impl Fn(DueKey) -> K, out: &mut Vec<u8>) {
        self.front.in_memory.len().put(out);
        for run in self.front.in_memory.iter() {
            (key(run.key()), run.1).put(out);
        }
    }

    pub fn get_front<K: Stored>(
        key: impl Fn(K) -> DueKey,
        from: &mut Reader<'_>,
    ) -> Result<Self, CodecError> {
        let mut all = Self::default();
        for _ in 0..from.varint()? {
            let ((due, first), piece) = (key(K::get(from)?), Piece::get(from)?);
            if piece.run.first != first {
                return Err(CodecError::Inconsistent);
            }
            all.front.in_memory.insert((due, piece));
        }
        all.count_messages();
        Ok(all)
    }

    pub fn put_later(&self, out: &mut Vec<u8>) {
        self.later.put(out);
    }

    pub fn get_later(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        self.later = Stored::get(from)?;
        self.count_messages();
        Ok(())
    }
}

/// The later regions are stored in another section.
impl Stored for SortedRuns {
    fn put(&self, out: &mut Vec<u8>) {
        self.put_front(|key| key, out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Self::get_front(|key| key, from)
    }
}
