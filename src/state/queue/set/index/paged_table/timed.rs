//! A paged map whose entries can be found by name, and removed in the order of their due times.

use super::{PagedTable, TableRecord};
use crate::set::index::page_access::PageContext;
use crate::set::index::pages::PageRef;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Timestamp, fields};

/// An entry of a [`TimedTable`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TimedEntry {
    pub due: Timestamp,
    pub name: u128,
    /// A number and a time for the owner of the table.
    pub value: (u64, Timestamp),
}

/// An entry in one of the two orders. Both hold all of it, so removing the first entry needs no search by name.
#[derive(Clone, Copy)]
pub(crate) struct OrderedEntry<const BY_DUE_TIME: bool>(TimedEntry);
pub(crate) type ByName = OrderedEntry<false>;
pub(crate) type ByDueTime = OrderedEntry<true>;

impl<const BY_DUE_TIME: bool> Stored for OrderedEntry<BY_DUE_TIME> {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Stored::get(from).map(Self)
    }
}

impl<const BY_DUE_TIME: bool> TableRecord for OrderedEntry<BY_DUE_TIME> {
    type Id = (Timestamp, u128);
    const KIND: u8 = if BY_DUE_TIME { 2 } else { 1 };

    fn id(&self) -> Self::Id {
        (
            if BY_DUE_TIME {
                self.0.due
            } else {
                Timestamp(0)
            },
            self.0.name,
        )
    }

    fn filter_key((_, name): Self::Id) -> u32 {
        name as u32
    }

    fn due(&self) -> Timestamp {
        self.0.due
    }

    fn log_index(&self) -> u64 {
        0
    }
}

/// Entries with distinct names.
#[derive(Default)]
pub(crate) struct TimedTable {
    by_name: PagedTable<ByName>,
    by_due_time: PagedTable<ByDueTime>,
    first: Option<TimedEntry>,
    len: u64,
}

fields!(TimedEntry { due, name, value });
fields!(TimedTable {
    by_name,
    by_due_time,
    first,
    len
});

impl TimedTable {
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns the entry that is due first.
    pub fn first(&self) -> Option<TimedEntry> {
        self.first
    }

    pub fn find(&self, name: u128, store: &mut PageContext) -> Option<TimedEntry> {
        Some(self.by_name.record((Timestamp(0), name), store)?.0)
    }

    /// Adds an entry whose name is not in the table.
    pub fn add(&mut self, entry: TimedEntry, store: &mut PageContext) {
        self.by_name.add(OrderedEntry(entry), store);
        self.by_due_time.add(OrderedEntry(entry), store);
        self.first = Some(self.first.map_or(entry, |first| first.min(entry)));
        self.len += 1;
    }

    /// Removes an entry that is in the table. An empty table has no pages.
    pub fn remove(&mut self, entry: TimedEntry, store: &mut PageContext) {
        if self.len <= 1 {
            return self.clear(store);
        }
        self.len -= 1;
        self.by_name.remove((Timestamp(0), entry.name), store);
        self.by_due_time.remove((entry.due, entry.name), store);
        if self.first == Some(entry) {
            self.first = self
                .by_due_time
                .first_from((entry.due, entry.name), store)
                .map(|next| next.0);
        }
    }

    pub fn pop_first(&mut self, store: &mut PageContext) -> Option<TimedEntry> {
        self.first.inspect(|first| self.remove(*first, store))
    }

    /// Passes all entries to `each`, in the order of their names.
    pub fn visit(
        &self,
        store: &mut PageContext,
        mut each: impl FnMut(TimedEntry, &mut PageContext),
    ) {
        for at in 0..self.by_name.pages.len().max(1) {
            let paged = self.by_name.read(at, store);
            self.by_name
                .merged((at, &paged), Default::default(), |_| true)
                .for_each(|record| each(record.0, store));
        }
    }

    pub fn clear(&mut self, store: &mut PageContext) {
        std::mem::take(self)
            .pages()
            .for_each(|page| store.discard(page.id));
    }

    pub fn pages(&self) -> impl Iterator<Item = &PageRef> {
        self.by_name.pages().chain(self.by_due_time.pages())
    }

    pub fn changes_in_memory(&self) -> usize {
        self.by_name.changes_in_memory() + self.by_due_time.changes_in_memory()
    }

    /// Writes the changes of as many pages as one entry may write.
    pub fn page_out(&mut self, store: &mut PageContext) {
        // The changes by due time are in a few pages, so they are cheaper to write.
        match self.by_name.changes_in_memory() > 2 * self.by_due_time.changes_in_memory() {
            true => self.by_name.page_out(store),
            false => self.by_due_time.page_out(store),
        }
    }
}

#[cfg(test)]
mod test {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;
    use crate::set::index::PageAccess;
    use crate::set::test::paged::TinyPages;

    proptest! {
        #[test]
        fn timed_table_behaves_like_a_map(steps in prop::collection::vec((0..40u128, 0..20u64, 0..8u8), 0..200)) {
            let pages = TinyPages::default();
            let mut access = PageAccess::new(Box::new(pages.clone()));
            let (store, mut table, mut map) = (access.get_mut(), TimedTable::default(), BTreeMap::new());
            for (step, (name, due, action)) in (0..).zip(steps) {
                prop_assert_eq!(table.find(name, store), map.get(&name).copied());
                match action {
                    0 => table.page_out(store),
                    1 => if let Some(first) = table.pop_first(store) {
                        prop_assert_eq!(map.remove(&first.name), Some(first));
                    },
                    2 => {
                        let mut snapshot = Vec::new();
                        table.put(&mut snapshot);
                        table = Stored::get(&mut Reader::new(&snapshot)).unwrap();
                    }
                    _ => {
                        let entry = TimedEntry { name, due: Timestamp(due), value: (step, Timestamp(0)) };
                        if let Some(old) = map.insert(name, entry) {
                            table.remove(old, store);
                        }
                        table.add(entry, store);
                    }
                }
                prop_assert_eq!((table.first(), table.len()), (map.values().min().copied(), map.len() as u64));
                prop_assert_eq!(table.pages().map(|page| page.id).collect::<BTreeSet<_>>(), pages.ids());
            }
            (0..80).for_each(|_| table.page_out(store));
            let mut all = Vec::new();
            table.visit(store, |entry, _| all.push(entry));
            prop_assert_eq!((all, table.changes_in_memory()), (Vec::from_iter(map.into_values()), 0));
        }
    }
}
