//! Access to the cold index pages, for commands and for queries.
//!
//! A page that cannot be read looks empty to the code that walks an index. A command that met such a page stops the state machine, and a
//! query returns the error in place of its result. An incomplete result therefore never leaves the state machine.

use parking_lot::Mutex;

use super::pages::{self, PageError, Pages, Run};
use super::stream::PageCache;

/// The page storage, the next free page ID, and a cache of decoded stream pages.
pub(super) struct PageContext {
    pub pages: Box<dyn Pages>,
    pub next_id: u64,
    pub hot: PageCache,
    /// The first read error.
    error: Option<PageError>,
}

impl PageContext {
    pub fn read(&mut self, id: u64) -> Vec<Run> {
        let runs = self.pages.read(id);
        match runs.and_then(|bytes| pages::decode(id, &bytes)) {
            Ok(runs) => runs,
            Err(error) => {
                self.error.get_or_insert(error);
                Vec::new()
            }
        }
    }
}

/// The owner of the [`PageContext`]. Through a shared reference, pages can be read only with [`Self::query`].
pub(super) struct PageAccess(Mutex<PageContext>);

impl PageAccess {
    pub fn new(pages: Box<dyn Pages>) -> Self {
        Self(Mutex::new(PageContext {
            pages,
            next_id: 1,
            hot: PageCache::new(),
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
}
