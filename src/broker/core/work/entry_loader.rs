//! The disk reads of one connection. There are at most two: one for its next delivery, and one for a later delivery.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::task::JoinHandle;

use leveret_base::SetId;
use leveret_cluster::ReadError;

/// A broker set, and an index in its log.
pub(super) type EntryId = (SetId, u64);

/// A read in progress.
#[derive(Debug)]
pub(super) struct EntryRead {
    pub entry: EntryId,
    pub task: JoinHandle<Result<Bytes, ReadError>>,
}

/// The reads of log entries for a connection's deliveries.
#[derive(Debug, Default)]
pub(super) struct EntryLoader {
    /// The read that the next delivery waits for.
    awaited: Option<EntryRead>,
    /// The read for a later delivery, which runs while earlier ones are sent.
    ahead: Option<EntryRead>,
    /// The entry that was read, kept until its run has been delivered.
    loaded: Option<(EntryId, Bytes)>,
}

impl EntryLoader {
    #[inline]
    pub fn is_waiting(&self) -> bool {
        self.awaited.is_some()
    }

    /// Returns the entry if it was the last to be read, and otherwise releases that one.
    #[inline]
    pub fn loaded(&mut self, entry: EntryId) -> Option<Bytes> {
        self.loaded.take_if(|(loaded, _)| *loaded != entry);
        self.loaded.as_ref().map(|(_, payload)| payload.clone())
    }

    pub fn keep(&mut self, entry: EntryId, payload: Bytes) {
        self.loaded = Some((entry, payload));
    }

    /// Returns whether a read for a later delivery is running.
    pub fn is_reading_ahead(&self) -> bool {
        self.ahead
            .as_ref()
            .is_some_and(|ahead| !ahead.task.is_finished())
    }

    pub fn stop_reading_ahead(&mut self) {
        self.ahead = None;
    }

    pub(super) fn read_ahead(&mut self, read: Option<EntryRead>) {
        self.ahead = read;
    }

    /// Drops the read ahead if it is for this entry, and returns whether it was.
    #[inline]
    pub fn cancel_ahead(&mut self, entry: EntryId) -> bool {
        self.ahead.take_if(|ahead| ahead.entry == entry).is_some()
    }

    /// Returns the entry if it has been read ahead. Otherwise the connection waits for it, unless it already waits for a read. A read
    /// that has failed is repeated, because the reason may no longer apply.
    pub(super) fn take_or_await(
        &mut self,
        entry: EntryId,
        start: impl FnOnce() -> EntryRead,
    ) -> Option<Bytes> {
        let mut ahead = self.ahead.take_if(|ahead| ahead.entry == entry);
        if let Some(finished) = ahead.take_if(|ahead| ahead.task.is_finished())
            && let Some(Ok(Ok(payload))) = finished.task.now_or_never()
        {
            return Some(payload);
        }
        self.awaited
            .get_or_insert_with(|| ahead.unwrap_or_else(start));
        None
    }

    /// Polls the read that the connection waits for. Without one, it never completes.
    pub fn poll_read(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<(EntryId, Result<Bytes, ReadError>)> {
        let Some(read) = &mut self.awaited else {
            return Poll::Pending;
        };
        let result = std::task::ready!(Pin::new(&mut read.task).poll(context));
        let entry = read.entry;
        self.awaited = None;
        Poll::Ready((entry, result.unwrap_or(Err(ReadError::Stopping))))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const ENTRY: EntryId = (SetId(1), 5);

    fn read(result: Result<Bytes, ReadError>) -> EntryRead {
        EntryRead {
            entry: ENTRY,
            task: tokio::spawn(async { result }),
        }
    }

    #[test]
    fn entry_is_released_when_another_one_is_needed() {
        let mut loader = EntryLoader::default();
        loader.keep(ENTRY, Bytes::new());
        assert_eq!(
            [ENTRY, (SetId(1), 6), ENTRY].map(|entry| loader.loaded(entry).is_some()),
            [true, false, false]
        );
    }

    #[tokio::test]
    async fn failed_read_ahead_is_repeated() {
        let mut loader = EntryLoader::default();
        loader.read_ahead(Some(read(Err(ReadError::NoReplica))));
        while loader.is_reading_ahead() {
            tokio::task::yield_now().await;
        }
        assert_eq!(
            loader.take_or_await(ENTRY, || read(Ok("again".into()))),
            None
        );
        let (_, result) = std::future::poll_fn(|context| loader.poll_read(context)).await;
        assert_eq!(result.unwrap(), "again");
        assert!(!loader.is_waiting());
    }
}
