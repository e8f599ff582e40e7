//! A sorted table of records that can move to pages (feature level 7).
//!
//! Pages hold disjoint ranges, and all later changes are in memory. When the [budget](crate::set::index::budget) is exceeded, the pages are
//! rewritten in turn. They list no runs, and therefore keep no message in the log.

mod filter;
mod timed;

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use self::filter::KeyFilter;
use self::timed::{ByDueTime, ByName};
pub(crate) use self::timed::{TimedEntry, TimedTable};
use super::keys::KeyRecord;
use super::packed_map::{Keyed, PackedMap};
use super::page_access::PageContext;
use super::pages::PageRef;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Millis, Timestamp};

/// Only this many pages of a table have a filter, which takes up to 5 KiB.
const FILTERS_MAX: usize = 8192;

/// A row of a [`PagedTable`].
pub(crate) trait TableRecord: Stored + Copy {
    type Id: Stored + Copy + Ord + Default;
    /// The byte that precedes such records in a page.
    const KIND: u8;

    fn id(&self) -> Self::Id;
    /// Returns the part of an ID that a page's filter holds.
    fn filter_key(id: Self::Id) -> u32;
    fn due(&self) -> Timestamp;
    /// Returns the index of the log entry to which it refers, or 0.
    fn log_index(&self) -> u64;
}

/// A difference from the pages.
#[derive(Clone, Copy)]
enum RecordChange<R: TableRecord> {
    Added(R),
    Updated(R),
    Removed(R::Id),
}

impl<R: TableRecord> Stored for RecordChange<R> {
    fn put(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Added(record) => (0u8, record).put(out),
            Self::Updated(record) => (1u8, record).put(out),
            Self::Removed(id) => (2u8, id).put(out),
        }
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        match from.u8()? {
            0 => Stored::get(from).map(Self::Added),
            1 => Stored::get(from).map(Self::Updated),
            2 => Stored::get(from).map(Self::Removed),
            _ => Err(CodecError::Inconsistent),
        }
    }
}

impl<R: TableRecord> RecordChange<R> {
    fn record(self) -> Option<R> {
        match self {
            Self::Added(record) | Self::Updated(record) => Some(record),
            Self::Removed(_) => None,
        }
    }
}

impl<R: TableRecord> Keyed for RecordChange<R> {
    type Key = R::Id;

    fn key(&self) -> R::Id {
        match self {
            Self::Added(record) | Self::Updated(record) => record.id(),
            Self::Removed(id) => *id,
        }
    }
}

struct TablePage<Id> {
    first: Id,
    page: PageRef,
    /// The records that are due before this have been removed.
    purged_before: Timestamp,
    /// This is not replicated state.
    filter: OnceLock<KeyFilter>,
}

impl<Id: Stored + Copy> Stored for TablePage<Id> {
    fn put(&self, out: &mut Vec<u8>) {
        (self.first, self.page, self.purged_before).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let (first, page, purged_before) = Stored::get(from)?;
        Ok(Self {
            first,
            page,
            purged_before,
            filter: OnceLock::new(),
        })
    }
}

/// Records in the order of their IDs.
pub(crate) struct PagedTable<R: TableRecord> {
    pages: Vec<TablePage<R::Id>>,
    changes: PackedMap<RecordChange<R>>,
    /// The next page to rewrite is that of the first change from here on.
    cursor: R::Id,
    /// The page that was read last. This is not replicated state.
    last_read: Mutex<Option<(u64, Arc<[R]>)>>,
}

impl<R: TableRecord> Default for PagedTable<R> {
    fn default() -> Self {
        Self {
            pages: Vec::new(),
            changes: PackedMap::default(),
            cursor: R::Id::default(),
            last_read: Mutex::default(),
        }
    }
}

impl<R: TableRecord> Stored for PagedTable<R> {
    fn put(&self, out: &mut Vec<u8>) {
        self.pages.put(out);
        self.changes.put(out);
        self.cursor.put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let (pages, changes, cursor) = Stored::get(from)?;
        Ok(Self {
            pages,
            changes,
            cursor,
            last_read: Mutex::default(),
        })
    }
}

fn filter_of<R: TableRecord>(records: &[R]) -> KeyFilter {
    KeyFilter::of(records.iter().map(|record| R::filter_key(record.id())))
}

fn write_page<R: TableRecord>(records: &[R], store: &mut PageContext) -> PageRef {
    let mut out = vec![R::KIND];
    records.to_vec().put(&mut out);
    // A transfer copies a page after the entry `index_max`.
    PageRef {
        index_max: records.iter().map(R::log_index).max().unwrap_or(0),
        ..store.write(&[], &out)
    }
}

/// Writes the records of another broker set's page to a new one.
pub(crate) fn copy_table_page(
    from: &mut Reader<'_>,
    store: &mut PageContext,
) -> Result<PageRef, CodecError> {
    match from.u8()? {
        KeyRecord::KIND => Ok(write_page::<KeyRecord>(&Vec::get(from)?, store)),
        ByName::KIND => Ok(write_page::<ByName>(&Vec::get(from)?, store)),
        ByDueTime::KIND => Ok(write_page::<ByDueTime>(&Vec::get(from)?, store)),
        _ => Err(CodecError::Inconsistent),
    }
}

impl<R: TableRecord> PagedTable<R> {
    pub fn pages(&self) -> impl Iterator<Item = &PageRef> {
        self.pages.iter().map(|page| &page.page)
    }

    pub fn changes_in_memory(&self) -> usize {
        self.changes.len()
    }

    /// Returns the index of the page whose range includes `id`. The first page also takes everything before it.
    fn page_of(&self, id: R::Id) -> usize {
        self.pages
            .partition_point(|page| page.first <= id)
            .saturating_sub(1)
    }

    fn read(&self, at: usize, store: &mut PageContext) -> Arc<[R]> {
        let Some(page) = self.pages.get(at) else {
            return Arc::default();
        };
        let mut last_read = self.last_read.lock();
        if let Some((_, records)) = last_read.as_ref().filter(|(id, _)| *id == page.page.id) {
            return Arc::clone(records);
        }
        let records: Arc<[R]> = store
            .read_with(page.page.id, |_, from| {
                if from.u8()? == R::KIND {
                    Stored::get(from)
                } else {
                    Err(CodecError::Inconsistent)
                }
            })
            .into();
        // Only a failed read has no records.
        if !records.is_empty() {
            if at < FILTERS_MAX {
                page.filter.get_or_init(|| filter_of(&records));
            }
            *last_read = Some((page.page.id, Arc::clone(&records)));
        }
        records
    }

    /// Returns the current records from `first` on in the range of one page, in order, for as long as `is_wanted` holds.
    fn merged<'a>(
        &'a self,
        (at, paged): (usize, &'a [R]),
        first: R::Id,
        is_wanted: impl Fn(R::Id) -> bool + Copy,
    ) -> impl Iterator<Item = R> {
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
            .filter(move |record| page.is_some_and(|page| record.due() >= page.purged_before))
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

    /// Returns the first `max` records from `first` to `last` that `is_wanted` accepts. Both IDs must have the same filter key.
    pub fn search(
        &self,
        (first, last): (R::Id, R::Id),
        max: usize,
        is_wanted: impl Fn(&R) -> bool,
        store: &mut PageContext,
    ) -> Vec<R> {
        let mut found = Vec::new();
        for at in self.page_of(first)..=self.page_of(last) {
            let filter = self.pages.get(at).and_then(|page| page.filter.get());
            let paged = filter
                .is_none_or(|filter| filter.may_contain(R::filter_key(first)))
                .then(|| self.read(at, store));
            let records = self.merged((at, paged.as_deref().unwrap_or_default()), first, |id| {
                id <= last
            });
            found.extend(records.filter(&is_wanted).take(max - found.len()));
            if found.len() == max {
                break;
            }
        }
        found
    }

    /// Returns the change that keeps the present record with this ID.
    fn current(&self, id: R::Id, store: &mut PageContext) -> Option<RecordChange<R>> {
        let change = self.changes.find(id);
        if change.is_some() || self.pages.is_empty() {
            return change;
        }
        self.search((id, id), 1, |_| true, store)
            .pop()
            .map(RecordChange::Updated)
    }

    pub fn record(&self, id: R::Id, store: &mut PageContext) -> Option<R> {
        self.current(id, store)?.record()
    }

    /// Returns the first record, which must not precede `start`. It drops the pages that it finds empty.
    pub fn first_from(&mut self, start: R::Id, store: &mut PageContext) -> Option<R> {
        loop {
            let at = self.page_of(start);
            let first = self
                .merged((at, &self.read(at, store)), start, |_| true)
                .next();
            if first.is_some() || self.pages.is_empty() {
                return first;
            }
            self.rewrite(at, store);
        }
    }

    fn change(&mut self, change: RecordChange<R>, store: &mut PageContext) {
        self.changes.insert(change);
        store.growth += 1;
    }

    /// Adds a record whose ID is not in the table.
    pub fn add(&mut self, record: R, store: &mut PageContext) {
        let may_be_in_page = !self.pages.is_empty() && self.changes.find(record.id()).is_some();
        self.change(
            if may_be_in_page {
                RecordChange::Updated(record)
            } else {
                RecordChange::Added(record)
            },
            store,
        );
    }

    /// Replaces the record with this ID, if there is one.
    pub fn replace(&mut self, id: R::Id, new: impl FnOnce(R) -> R, store: &mut PageContext) {
        let change = match self.current(id, store) {
            Some(RecordChange::Added(old)) => RecordChange::Added(new(old)),
            Some(RecordChange::Updated(old)) => RecordChange::Updated(new(old)),
            Some(RecordChange::Removed(_)) | None => return,
        };
        self.change(change, store);
    }

    pub fn remove(&mut self, id: R::Id, store: &mut PageContext) {
        if !matches!(self.changes.remove(id), Some(RecordChange::Added(_)))
            && !self.pages.is_empty()
        {
            self.change(RecordChange::Removed(id), store);
        }
    }

    /// Removes all records that are neither `kept` nor due after `now`. It reads only the pages of the kept ones.
    pub fn remove_due(&mut self, mut kept: Vec<R::Id>, now: Timestamp, store: &mut PageContext) {
        kept.sort_unstable();
        let kept: Vec<_> = kept
            .into_iter()
            .filter_map(|id| self.current(id, store))
            .collect();
        self.pages
            .iter_mut()
            .for_each(|page| page.purged_before = now.plus(Millis(1)));
        let changes = std::mem::take(&mut self.changes);
        self.changes
            .extend(changes.iter().filter_map(|change| match change {
                RecordChange::Added(record) if record.due() <= now => None,
                RecordChange::Updated(record) if record.due() <= now => {
                    Some(RecordChange::Removed(record.id()))
                }
                change => Some(change),
            }));
        kept.into_iter()
            .for_each(|change| self.change(change, store));
    }

    /// Writes the changes of as many pages as one entry may write.
    pub fn page_out(&mut self, store: &mut PageContext) {
        for _ in 0..store.pages.budget().pages_per_entry {
            let Some(next) = self
                .changes
                .iter_from(self.cursor)
                .chain(self.changes.iter())
                .next()
            else {
                break;
            };
            self.rewrite(self.page_of(next.key()), store);
        }
        self.pages
            .iter_mut()
            .skip(FILTERS_MAX)
            .for_each(|page| page.filter = OnceLock::new());
    }

    /// Replaces a page with pages that include its changes.
    fn rewrite(&mut self, at: usize, store: &mut PageContext) {
        let budget = store.pages.budget();
        let paged = self.read(at, store);
        let records: Vec<_> = self
            .merged((at, &paged), R::Id::default(), |_| true)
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
        let mut pages = Vec::from_iter(records.chunks(size).map(|records| TablePage {
            first: records[0].id(),
            page: write_page(records, store),
            purged_before: Timestamp(0),
            filter: filter_of(records).into(),
        }));
        pages
            .iter_mut()
            .zip(first)
            .for_each(|(page, first)| page.first = first);
        self.pages
            .splice(at..self.pages.len().min(at + 1), pages)
            .for_each(|old| store.discard(old.page.id));
    }
}
