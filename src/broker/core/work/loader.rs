//! The disk reads of one consumer. There are at most two: one for its next deliveries, and one for later ones. Each fetches the messages
//! of many deliveries, because a queue's messages may be scattered over the log.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::task::JoinHandle;

use leveret_base::{Position, PositionRun, SetId};
use leveret_cluster::ReadError;

use crate::node::Broker;

/// Messages of a broker set.
pub(super) type SetRun = (SetId, PositionRun);

/// The count and the payload of each run that a read has fetched.
type LoadedRuns = BTreeMap<(SetId, Position), (u32, Bytes)>;

/// A read in progress.
#[derive(Debug)]
pub(super) struct BodyRead {
    /// The read fails only if this run cannot be read. Others are left out.
    first: SetRun,
    task: JoinHandle<Result<LoadedRuns, ReadError>>,
}

impl BodyRead {
    /// Starts to read `first`, and about 256 KiB of the `later` runs for each broker set.
    pub fn start(node: &Broker, first: SetRun, later: impl Iterator<Item = SetRun>) -> Self {
        let mut by_set: Vec<(SetId, Vec<PositionRun>)> = vec![(first.0, vec![first.1])];
        for (set, run) in later {
            match by_set.iter_mut().find(|(known, _)| *known == set) {
                Some((_, runs)) => runs.push(run),
                None if node
                    .cluster
                    .set(set)
                    .is_some_and(|handle| handle.is_on_disk(run)) =>
                {
                    by_set.push((set, vec![run]))
                }
                None => {}
            }
        }
        let with_handle = |(set, runs)| Some((set, node.cluster.set(set)?.clone(), runs));
        let by_set: Vec<_> = by_set.into_iter().filter_map(with_handle).collect();
        let read = async move {
            let mut loaded = LoadedRuns::new();
            for (set, handle, runs) in by_set {
                let payloads = match handle.load_many(&runs).await {
                    Err(error) if set == first.0 => return Err(error),
                    payloads => payloads.unwrap_or_default(),
                };
                // Two queues may hold the same message. The earlier delivery must not be displaced.
                for (run, payload) in runs.into_iter().zip(payloads) {
                    loaded
                        .entry((set, run.first))
                        .or_insert((run.count, payload));
                }
            }
            Ok(loaded)
        };
        let task = node.supervisor.spawn("read bodies", read);
        Self { first, task }
    }
}

/// The reads for a consumer's deliveries.
#[derive(Debug, Default)]
pub(super) struct BodyLoader {
    /// The read that the next delivery waits for.
    awaited: Option<BodyRead>,
    /// The read for later deliveries, which runs while earlier ones are sent.
    ahead: Option<BodyRead>,
    /// The result of the last read.
    loaded: LoadedRuns,
    /// The body size of the delivery that the consumer last had to wait for, if it is known.
    pub wanted_bytes: u64,
    /// Whether deliveries hold its result while they wait for their announcement. It keeps its place among the readers meanwhile.
    pub is_held: bool,
}

impl BodyLoader {
    pub fn new(wanted_bytes: u64) -> Self {
        Self {
            wanted_bytes,
            ..Self::default()
        }
    }

    #[inline]
    pub fn is_waiting(&self) -> bool {
        self.awaited.is_some()
    }

    /// Returns a payload with these messages, if the last read has fetched one.
    #[inline]
    pub fn loaded(&self, (set, wanted): SetRun) -> Option<&Bytes> {
        let (&(found, first), (count, payload)) =
            self.loaded.range(..=(set, wanted.first)).next_back()?;
        let count = *count;
        (found == set && PositionRun { first, count }.contains(wanted)).then_some(payload)
    }

    /// Returns whether it has the result of a read.
    pub fn has_read(&self) -> bool {
        !self.loaded.is_empty()
    }

    pub fn read_ahead(&mut self, read: Option<BodyRead>) {
        self.ahead = read;
    }

    /// Takes over the read ahead if it begins with this run, and returns whether its result is there. Otherwise the consumer waits for
    /// it. A read that has failed is dropped, because the reason may no longer apply.
    #[inline]
    pub fn take_ahead(&mut self, (set, run): SetRun) -> bool {
        let Some(ahead) = self
            .ahead
            .take_if(|ahead| (ahead.first.0, ahead.first.1.first) == (set, run.first))
        else {
            return false;
        };
        if !ahead.task.is_finished() {
            self.wait_for(ahead);
            return false;
        }
        let Some(Ok(Ok(loaded))) = ahead.task.now_or_never() else {
            return false;
        };
        self.loaded = loaded;
        true
    }

    /// Makes the consumer wait for a read.
    pub fn wait_for(&mut self, read: BodyRead) {
        (self.awaited, self.loaded) = (Some(read), LoadedRuns::new());
    }

    /// Polls the read that the consumer waits for, and returns its first run. Without one, it never completes.
    pub fn poll_read(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<(SetRun, Result<(), ReadError>)> {
        let Some(read) = &mut self.awaited else {
            return Poll::Pending;
        };
        let result = std::task::ready!(Pin::new(&mut read.task).poll(context));
        let (first, result) = (read.first, result.unwrap_or(Err(ReadError::Stopping)));
        self.awaited = None;
        Poll::Ready((first, result.map(|loaded| self.loaded = loaded)))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    impl BodyRead {
        /// Starts a read that succeeds once `wait` has ended.
        pub fn after(first: SetRun, wait: impl Future + Send + 'static) -> Self {
            let loaded = [((first.0, first.1.first), (first.1.count, Bytes::new()))];
            let task = tokio::spawn(wait.map(|_| Ok(loaded.into())));
            Self { first, task }
        }
    }

    fn run(set: u32, slot: u32, count: u32) -> SetRun {
        let first = Position::new(5, slot);
        (SetId(set), PositionRun { first, count })
    }

    async fn finished_read(first: SetRun, result: Result<Bytes, ReadError>) -> BodyRead {
        let loaded =
            result.map(|payload| [((first.0, first.1.first), (first.1.count, payload))].into());
        let task = tokio::spawn(async { loaded });
        while !task.is_finished() {
            tokio::task::yield_now().await;
        }
        BodyRead { first, task }
    }

    #[tokio::test]
    async fn payload_serves_only_the_messages_that_were_read() {
        let mut loader = BodyLoader::default();
        loader.read_ahead(Some(finished_read(run(1, 2, 3), Ok(Bytes::new())).await));
        assert!(loader.take_ahead(run(1, 2, 3)));
        let wanted = [
            run(1, 2, 3),
            run(1, 4, 1),
            run(1, 4, 2),
            run(1, 1, 1),
            run(2, 2, 3),
        ];
        assert_eq!(
            wanted.map(|run| loader.loaded(run).is_some()),
            [true, true, false, false, false]
        );
    }

    #[tokio::test]
    async fn failed_read_ahead_is_not_reported() {
        let mut loader = BodyLoader::default();
        loader.read_ahead(Some(
            finished_read(run(1, 0, 1), Err(ReadError::NoReplica)).await,
        ));
        assert!(!loader.take_ahead(run(1, 0, 1)));
        assert!(!loader.is_waiting());
    }
}
