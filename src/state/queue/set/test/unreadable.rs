//! Queries while index pages cannot be read.

use std::sync::Arc;

use parking_lot::Mutex;

use super::script::{Q, TestSet, delivered, plain};
use crate::set::*;

/// Enough single messages to fill several pages.
const MESSAGES: u64 = 9_000;

/// Pages whose reads fail while an error is set.
#[derive(Default)]
struct FailingPages {
    pages: MemoryPages,
    error: Arc<Mutex<Option<PageError>>>,
}

impl Pages for FailingPages {
    fn write(&mut self, id: u64, bytes: &[u8]) {
        self.pages.write(id, bytes);
    }
    fn read(&mut self, id: u64) -> Result<Vec<u8>, PageError> {
        let error = *self.error.lock();
        error.map_or_else(|| self.pages.read(id), Err)
    }
    fn discard(&mut self, id: u64) {
        self.pages.discard(id);
    }
    fn prefetch(&mut self, _id: u64) {}
}

fn paged_set(config: QueueConfig) -> (TestSet, Arc<Mutex<Option<PageError>>>) {
    let pages = FailingPages::default();
    let error = Arc::clone(&pages.error);
    let mut set = TestSet::with_pages(config, Box::new(pages));
    set.publish_singly(MESSAGES);
    assert_ne!(set.machine.page_ids().count(), 0);
    (set, error)
}

#[test]
fn queries_fail_while_a_page_is_unreadable_and_no_message_is_lost() {
    for failure in [
        PageError::Unreadable { id: 1 },
        PageError::Missing { id: 1 },
    ] {
        let (mut set, error) = paged_set(plain());
        *error.lock() = Some(failure);
        assert_eq!(
            set.machine.messages().live_positions(0, u64::MAX),
            Err(failure.into())
        );
        let browsed = set
            .machine
            .view()
            .browse(Q, MessageState::Ready, 0, MESSAGES);
        assert_eq!(browsed, Err(failure));

        *error.lock() = None;
        let live = set.machine.messages().live_runs(0, u64::MAX);
        assert_eq!(live.len() as u64, MESSAGES);
        assert_eq!(delivered(&set.consume(1, 30_000)).len() as u64, MESSAGES);
    }
}

#[test]
fn stream_is_read_whole_after_a_read_error() {
    let stream = Some(StreamRules::default());
    let (set, error) = paged_set(QueueConfig { stream, ..plain() });
    let query = StreamQuery {
        from: Some(ReadFrom::Offset(5)),
        ..StreamQuery::new(Q)
    };
    let failure = PageError::Unreadable { id: 1 };
    *error.lock() = Some(failure);
    assert_eq!(set.machine.view().view_stream(&query), Err(failure));
    *error.lock() = None;
    let view = set.machine.view().view_stream(&query).unwrap().unwrap();
    assert_eq!(view.runs.first().map(|run| run.offset), Some(5));
}

#[test]
fn corrupt_page_stops_the_state_machine() {
    let (set, error) = paged_set(plain());
    let failure = PageError::Damaged { id: 1 };
    *error.lock() = Some(failure);
    assert_eq!(
        set.machine.messages().live_positions(0, u64::MAX),
        Err(failure.into())
    );
    assert_eq!(set.machine.page_error(), Some(failure));
}

#[test]
fn rescue_gives_up_no_page_after_a_read_error() {
    let (set, error) = paged_set(plain());
    let failure = PageError::Unreadable { id: 1 };
    *error.lock() = Some(failure);
    assert_eq!(set.machine.without_lost_pages(0).unwrap_err(), failure);
}
