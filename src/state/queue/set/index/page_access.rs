//! Access to the cold index pages, for commands and for queries.
//!
//! A page that cannot be read looks empty to the code that walks an index. A command that met such a page stops the state machine, and a
//! query returns the error in place of its result. An incomplete result therefore never leaves the state machine.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use super::pages::{PageError, PageRef, Pages, Run, decode_page, encode_page};
use super::sorted::{DuePiece, get_details};
use super::stream::PageCache;
use leveret_base::Limit;
use leveret_base::coding::{CodecError, Reader};

const CACHED_SORTED_PAGES_MAX: Limit<usize> = Limit::new(8, 1);

/// The page storage, the next free page ID, and a cache of decoded stream pages.
pub(crate) struct PageContext {
    pub pages: Box<dyn Pages>,
    pub next_id: u64,
    pub hot: PageCache,
    /// The pages of sorted runs that were read last. This is not replicated state.
    sorted: VecDeque<(u64, Arc<[DuePiece]>)>,
    /// The number of runs that the indexes in memory have gained since their [budget](crate::set::index::budget) was last checked.
    pub growth: u64,
    /// For each page that was read in the background, the number of runs before it at that time. This is not replicated state.
    approached: BTreeMap<u64, usize>,
    /// The first read error.
    error: Option<PageError>,
}

impl PageContext {
    /// Stores runs, and `details` after them, in a new page.
    pub fn write(&mut self, runs: &[Run], details: &[u8]) -> PageRef {
        let id = self.next_id;
        self.next_id += 1;
        self.pages.write(id, &encode_page(runs, details));
        let indexes = || runs.iter().map(|run| run.first.index());
        PageRef {
            id,
            messages: runs.iter().map(|run| u64::from(run.count)).sum(),
            bytes: runs.iter().map(Run::bytes).sum(),
            index_min: indexes().min().unwrap_or(u64::MAX),
            index_max: indexes().max().unwrap_or(0),
        }
    }

    pub fn read(&mut self, id: u64) -> Vec<Run> {
        self.read_with(id, |runs, _| Ok(runs))
    }

    pub fn read_sorted(&mut self, id: u64) -> Arc<[DuePiece]> {
        if let Some((_, runs)) = self.sorted.iter().find(|(cached, _)| *cached == id) {
            return Arc::clone(runs);
        }
        let runs: Arc<[_]> = self
            .read_with(id, |runs, from| {
                runs.into_iter().map(|run| get_details(run, from)).collect()
            })
            .into();
        if !runs.is_empty() {
            self.sorted.truncate(CACHED_SORTED_PAGES_MAX.get() - 1);
            self.sorted.push_front((id, Arc::clone(&runs)));
        }
        runs
    }

    /// Reads a page. `complete` gets its runs, and reads what follows them.
    pub fn read_with<T>(
        &mut self,
        id: u64,
        complete: impl FnOnce(Vec<Run>, &mut Reader<'_>) -> Result<Vec<T>, CodecError>,
    ) -> Vec<T> {
        let items = self.pages.read(id).and_then(|bytes| {
            let (runs, details) = decode_page(id, &bytes)?;
            complete(runs, &mut Reader::new(details)).map_err(|_| PageError::Damaged { id })
        });
        items.unwrap_or_else(|error| {
            self.error.get_or_insert(error);
            Vec::new()
        })
    }

    /// Has the page that follows `remaining` runs read in the background, so that a slow disk does not hold up the broker set. The request
    /// is repeated once at each power of two, because other queues may have displaced the page meanwhile.
    #[inline]
    pub fn approach(&mut self, page: Option<u64>, remaining: usize) {
        if let Some(id) = page.filter(|_| remaining.is_power_of_two())
            && self.approached.insert(id, remaining) != Some(remaining)
        {
            self.pages.prefetch(id);
        }
    }

    pub fn discard(&mut self, id: u64) {
        self.hot.retain(|(cached, _)| *cached != id);
        self.approached.remove(&id);
        self.sorted.retain(|(cached, _)| *cached != id);
        self.pages.discard(id);
    }
}

/// The owner of the [`PageContext`]. Through a shared reference, pages can be read only with [`Self::query`].
pub(crate) struct PageAccess(Mutex<PageContext>);

impl PageAccess {
    pub fn new(pages: Box<dyn Pages>) -> Self {
        Self(Mutex::new(PageContext {
            pages,
            next_id: 1,
            hot: PageCache::new(),
            sorted: VecDeque::new(),
            growth: 0,
            approached: BTreeMap::new(),
            error: None,
        }))
    }

    /// Returns the pages for a command.
    pub fn get_mut(&mut self) -> &mut PageContext {
        self.0.get_mut()
    }

    /// Runs a query, and returns its result only if it could read all its pages.
    ///
    /// A query changes no state, so it may be repeated after an error. Only a corrupt page stops the state machine, so that the replica
    /// is rebuilt.
    pub fn query<T>(&self, query: impl FnOnce(&mut PageContext) -> T) -> Result<T, PageError> {
        let mut context = self.0.lock();
        if let Some(error) = context.error {
            return Err(error);
        }
        let result = query(&mut context);
        let Some(error) = context.error else {
            return Ok(result);
        };
        context.hot.clear();
        context
            .error
            .take_if(|error| !matches!(error, PageError::Damaged { .. }));
        Err(error)
    }

    /// Returns the error that stopped the state machine.
    pub fn error(&self) -> Option<PageError> {
        self.0.lock().error
    }

    pub fn next_id(&self) -> u64 {
        self.0.lock().next_id
    }

    /// See [`PageContext::growth`].
    pub fn growth(&self) -> u64 {
        self.0.lock().growth
    }
}

#[cfg(test)]
mod test {
    use std::sync::mpsc::{Sender, channel};

    use super::*;

    struct PrefetchedPages(Sender<u64>);

    impl Pages for PrefetchedPages {
        fn write(&mut self, _id: u64, _bytes: &[u8]) {}
        fn read(&mut self, id: u64) -> Result<Vec<u8>, PageError> {
            Err(PageError::Missing { id })
        }
        fn discard(&mut self, _id: u64) {}
        fn prefetch(&mut self, id: u64) {
            self.0.send(id).unwrap();
        }
    }

    #[test]
    fn next_page_of_a_queue_that_nobody_consumes_is_read_ahead_once() {
        let (sender, prefetched) = channel();
        let mut access = PageAccess::new(Box::new(PrefetchedPages(sender)));
        for (page, remaining) in [(1, 4), (2, 4), (1, 4), (2, 4), (1, 3), (1, 2)] {
            access.get_mut().approach(Some(page), remaining);
        }
        assert_eq!(Vec::from_iter(prefetched.try_iter()), [1, 2, 1]);
    }
}
