//! Finds a queue's messages by their keys.
//!
//! The records are sorted by the start of the key, and then by position. A run knows both, so its record can be removed without a read.
//! Pages hold disjoint ranges, and all later changes are in memory. When the [budget](crate::set::index_budget) is exceeded, the pages are
//! rewritten in turn. They list no runs, and therefore keep no message in the log.
//!
//! Invariant: every record belongs to a message that is in the queue. Otherwise the queue would drop publishes without a reason.

use std::sync::Arc;

use super::MessageKey;
use super::filter::KeyFilter;
use crate::set::lease::Piece;
use crate::set::packed_map::{Keyed, PackedMap};
use crate::set::page_access::PageContext;
use crate::set::pages::PageRef;
use crate::set::stored::{In, Out, Stored, fields, variants};
use leveret_base::coding::Truncated;
use leveret_base::{Millis, Position, limits};

/// Only this many pages of a table have a filter, which takes up to 5 KiB.
const FILTERS_MAX: usize = 8192;

type RecordId = (u32, Position);

/// The place of one message with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::set) struct KeyRecord {
    start: u32,
    rest: u64,
    pub position: Position,
    pub level: u8,
    pub group: u32,
    /// The end of its last delay, or 0. If that is in the future, the message is delayed.
    pub due: Millis,
    pub expires_at: Option<Millis>,
}

impl KeyRecord {
    fn new(rest: u64, piece: &Piece, due: Millis) -> Self {
        let run = piece.run;
        Self {
            start: run.key,
            rest,
            position: run.first,
            level: piece.level,
            group: run.group,
            due,
            expires_at: Some(run.expires_at).filter(|at| *at != crate::set::pages::NEVER),
        }
    }

    fn id(&self) -> RecordId {
        (self.start, self.position)
    }
}

impl Stored for KeyRecord {
    fn put(&self, out: &mut Out) {
        out.extend_from_slice(&self.start.to_le_bytes());
        out.extend_from_slice(&self.rest.to_le_bytes());
        (
            (self.position, self.level, self.group),
            self.due,
            self.expires_at,
        )
            .put(out);
    }

    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        let (start, rest) = (from.u32()?, from.u64()?);
        let ((position, level, group), due, expires_at) = Stored::get(from)?;
        Ok(Self {
            start,
            rest,
            position,
            level,
            group,
            due,
            expires_at,
        })
    }
}

/// A difference from the pages.
#[derive(Clone, Copy)]
enum RecordChange {
    Added(KeyRecord),
    Updated(KeyRecord),
    Removed(RecordId),
}

variants!(RecordChange { 0 => Added(record), 1 => Updated(record), 2 => Removed(id) });

impl RecordChange {
    fn record(self) -> Option<KeyRecord> {
        match self {
            Self::Added(record) | Self::Updated(record) => Some(record),
            Self::Removed(_) => None,
        }
    }
}

impl Keyed for RecordChange {
    type Key = RecordId;

    fn key(&self) -> RecordId {
        match self {
            Self::Added(record) | Self::Updated(record) => record.id(),
            Self::Removed(id) => *id,
        }
    }
}

struct KeyPage {
    first: RecordId,
    page: PageRef,
    /// A purge has removed the messages of the records that are due before this.
    purged_before: Millis,
    /// This is not replicated state.
    filter: Option<KeyFilter>,
}

fields!(
    KeyPage {
        first,
        page,
        purged_before
    } + { filter }
);

/// The keys of one queue.
#[derive(Default)]
pub(in crate::set) struct KeyTable {
    pages: Vec<KeyPage>,
    changes: PackedMap<RecordChange>,
    /// The next page to rewrite is that of the first change from here on.
    cursor: RecordId,
    /// The page that was read last. This is not replicated state.
    last_read: Option<(u64, Arc<[KeyRecord]>)>,
}

fields!(
    KeyTable {
        pages,
        changes,
        cursor
    } + { last_read }
);

fn write_page(records: &[KeyRecord], store: &mut PageContext) -> PageRef {
    let mut out = Out::new();
    records.to_vec().put(&mut out);
    // A transfer copies a page after the entry `index_max`.
    PageRef {
        index_max: records
            .iter()
            .map(|record| record.position.index())
            .max()
            .unwrap_or(0),
        ..store.write(&[], &out)
    }
}

/// Writes the records of another broker set's page to a new one.
pub(in crate::set) fn copy_key_page(
    from: In<'_, '_>,
    store: &mut PageContext,
) -> Result<PageRef, Truncated> {
    Ok(write_page(&Vec::get(from)?, store))
}

impl KeyTable {
    pub fn pages(&self) -> impl Iterator<Item = &PageRef> {
        self.pages.iter().map(|page| &page.page)
    }

    pub fn changes_in_memory(&self) -> usize {
        self.changes.len()
    }

    /// Returns the index of the page whose range includes `id`. The first page also takes everything before it.
    fn page_of(&self, id: RecordId) -> usize {
        self.pages
            .partition_point(|page| page.first <= id)
            .saturating_sub(1)
    }

    fn read(&mut self, at: usize, store: &mut PageContext) -> Arc<[KeyRecord]> {
        let Some(page) = self.pages.get_mut(at) else {
            return Arc::default();
        };
        if let Some((_, records)) = self
            .last_read
            .as_ref()
            .filter(|(id, _)| *id == page.page.id)
        {
            return Arc::clone(records);
        }
        let records: Arc<[KeyRecord]> = store
            .read_with(page.page.id, |_, from| Stored::get(from))
            .into();
        if at < FILTERS_MAX {
            page.filter
                .get_or_insert_with(|| KeyFilter::of(records.iter().map(|record| record.start)));
        }
        self.last_read = Some((page.page.id, Arc::clone(&records)));
        records
    }

    /// Returns the current records from `first` on in the range of one page, in order, for as long as `is_wanted` holds.
    fn merged<'a>(
        &'a self,
        (at, paged): (usize, &'a [KeyRecord]),
        first: RecordId,
        is_wanted: impl Fn(RecordId) -> bool + Copy,
    ) -> impl Iterator<Item = KeyRecord> {
        let (page, end) = (
            self.pages.get(at),
            self.pages.get(at + 1).map(|next| next.first),
        );
        let first = page
            .filter(|_| at > 0)
            .map_or(first, |page| first.max(page.first));
        // After a transfer, removed records can have the same ID, also in two pages.
        let is_wanted = move |id| is_wanted(id) && end.is_none_or(|end| id < end);
        let mut paged = paged[paged.partition_point(|record| record.id() < first)..]
            .iter()
            .take_while(move |record| is_wanted(record.id()))
            .filter(move |record| page.is_some_and(|page| record.due >= page.purged_before))
            .peekable();
        let mut changes = self
            .changes
            .iter_from(first)
            .take_while(move |change| is_wanted(change.key()))
            .peekable();
        std::iter::from_fn(move || {
            let Some(change) = changes.next_if(|change| {
                paged
                    .peek()
                    .is_none_or(|record| change.key() <= record.id())
            }) else {
                return paged.next().copied().map(Some);
            };
            while paged
                .next_if(|record| record.id() == change.key())
                .is_some()
            {}
            Some(change.record())
        })
        .flatten()
    }

    fn read_if_it_may_have(
        &mut self,
        at: usize,
        start: u32,
        store: &mut PageContext,
    ) -> Arc<[KeyRecord]> {
        let filter = self.pages.get(at).and_then(|page| page.filter.as_ref());
        if filter.is_none_or(|filter| filter.may_contain(start)) {
            self.read(at, store)
        } else {
            Arc::default()
        }
    }

    /// Returns the records of a key, the oldest first.
    pub fn find(&mut self, key: MessageKey, store: &mut PageContext) -> Vec<KeyRecord> {
        let (first, mut found) = ((key.start, Position(0)), Vec::new());
        for at in self.page_of(first)..=self.page_of((key.start, Position(u64::MAX))) {
            let paged = self.read_if_it_may_have(at, key.start, store);
            let records = self
                .merged((at, &paged), first, |id| id.0 == key.start)
                .filter(|record| record.rest == key.rest);
            found.extend(records.take(limits::MESSAGES_PER_KEY_MAX - found.len()));
            if found.len() == limits::MESSAGES_PER_KEY_MAX {
                break;
            }
        }
        found
    }

    /// Returns the change that keeps a message's present record.
    fn current(&mut self, piece: &Piece, store: &mut PageContext) -> Option<RecordChange> {
        let id = (piece.run.key, piece.run.first);
        self.changes.find(id).or_else(|| {
            let at = self.page_of(id);
            let paged = self.read_if_it_may_have(at, id.0, store);
            self.merged((at, &paged), id, |other| other == id)
                .next()
                .map(RecordChange::Updated)
        })
    }

    fn change(&mut self, change: RecordChange, store: &mut PageContext) {
        self.changes.insert(change);
        store.growth += 1;
    }

    pub fn insert(&mut self, key: MessageKey, piece: &Piece, store: &mut PageContext) {
        self.change(
            RecordChange::Added(KeyRecord::new(key.rest, piece, Millis(0))),
            store,
        );
    }

    /// Records a message's new level, expiry or due time.
    pub fn update(&mut self, piece: &Piece, due: Millis, store: &mut PageContext) {
        let change = match self.current(piece, store) {
            Some(RecordChange::Added(old)) => {
                RecordChange::Added(KeyRecord::new(old.rest, piece, due))
            }
            Some(RecordChange::Updated(old)) => {
                RecordChange::Updated(KeyRecord::new(old.rest, piece, due))
            }
            Some(RecordChange::Removed(_)) | None => return,
        };
        self.change(change, store);
    }

    pub fn remove(&mut self, id: RecordId, store: &mut PageContext) {
        if !matches!(self.changes.remove(id), Some(RecordChange::Added(_)))
            && !self.pages.is_empty()
        {
            self.change(RecordChange::Removed(id), store);
        }
    }

    /// Removes the records of all messages that are neither `leased` nor due after `now`. It reads only the pages of the leased ones.
    pub fn purge(&mut self, mut leased: Vec<Piece>, now: Millis, store: &mut PageContext) {
        leased.retain(|piece| piece.run.key != 0);
        leased.sort_unstable_by_key(|piece| piece.run.key);
        let kept: Vec<_> = leased
            .iter()
            .filter_map(|piece| self.current(piece, store))
            .collect();
        self.pages
            .iter_mut()
            .for_each(|page| page.purged_before = now.plus(Millis(1)));
        let changes = std::mem::take(&mut self.changes);
        self.changes
            .extend(changes.iter().filter_map(|change| match change {
                RecordChange::Added(record) if record.due <= now => None,
                RecordChange::Updated(record) if record.due <= now => {
                    Some(RecordChange::Removed(record.id()))
                }
                change => Some(change),
            }));
        kept.into_iter()
            .for_each(|change| self.change(change, store));
    }

    /// Writes the changes of as many pages as one entry may write.
    pub fn page_out(&mut self, store: &mut PageContext) {
        let budget = store.pages.budget();
        for _ in 0..budget.pages_per_entry {
            let Some(next) = self
                .changes
                .iter_from(self.cursor)
                .chain(self.changes.iter())
                .next()
            else {
                break;
            };
            let at = self.page_of(next.key());
            let paged = self.read(at, store);
            let records: Vec<_> = self
                .merged((at, &paged), RecordId::default(), |_| true)
                .collect();
            let (first, end) = (
                self.pages.get(at).filter(|_| at > 0).map(|page| page.first),
                self.pages.get(at + 1).map(|next| next.first),
            );
            let written = self
                .changes
                .iter_from(first.unwrap_or_default())
                .map(|change| change.key());
            for id in Vec::from_iter(written.take_while(|id| end.is_none_or(|end| *id < end))) {
                self.changes.remove(id);
            }
            self.cursor = end.unwrap_or_default();
            // The range of the page before must not grow over a record that was hidden from it.

            self.changes.extend(
                first
                    .filter(|_| records.is_empty())
                    .map(RecordChange::Removed),
            );
            let size = records
                .len()
                .div_ceil(records.len().div_ceil(budget.page_runs).max(1))
                .max(1);
            let mut pages = Vec::from_iter(records.chunks(size).map(|records| KeyPage {
                first: records[0].id(),
                page: write_page(records, store),
                purged_before: Millis(0),
                filter: Some(KeyFilter::of(records.iter().map(|record| record.start))),
            }));
            pages
                .iter_mut()
                .zip(first)
                .for_each(|(page, first)| page.first = first);
            self.pages
                .splice(at..self.pages.len().min(at + 1), pages)
                .for_each(|old| store.discard(old.page.id));
        }
        self.pages
            .iter_mut()
            .skip(FILTERS_MAX)
            .for_each(|page| page.filter = None);
    }
}
