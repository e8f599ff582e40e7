//! Answers the requests of queues for their next tiered messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use super::CHECK_INTERVAL;
use super::leader::{TierJob, TierLeader};
use super::window::{PORTION_BYTES_MAX, ServedQueue};
use leveret_base::{Limit, Position, QueueId};
use leveret_log::StoredRun;
use leveret_queue::set::tier::{ObjectRuns, TierAction};
use leveret_replication::tier::{Portion, TierError};

/// Only a queue that keeps consuming quickly gets portions of this size, so it is likely to need the next one.
const INDEXES_AHEAD_FROM_BYTES: u64 = PORTION_BYTES_MAX / 2;
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The number of queues for which a leader fetches at a time, and of objects for each.
const QUEUES_MAX: Limit<usize> = Limit::new(16, 1);
const OBJECTS_MAX: Limit<usize> = Limit::new(8, 1);

impl TierLeader {
    pub(super) async fn fetch_portions(&self) {
        let (tier, mut served) = (&self.reader.tier, BTreeMap::<QueueId, ServedQueue>::new());
        let (mut busy, mut fetches, mut next_check) =
            (BTreeSet::new(), FuturesUnordered::new(), Instant::now());
        loop {
            let mut requests: Vec<QueueId> = self
                .read(|machine| machine.tier().windows.requests().collect())
                .unwrap_or_default();
            if next_check <= Instant::now() {
                next_check = Instant::now() + CHECK_INTERVAL;
                let closed = self.close_idle_windows(&mut served, &busy).await;
                if requests.is_empty() {
                    self.note(TierJob::Fetch, closed);
                }
            }
            let is_pausing =
                |queue: &ServedQueue| queue.has_failed && queue.served_at.elapsed() < RETRY_DELAY;
            requests.retain(|id| !busy.contains(id) && !served.get(id).is_some_and(is_pausing));
            requests.sort_by_key(|id| served.get(id).map(|queue| queue.served_at));
            for id in requests
                .into_iter()
                .take(QUEUES_MAX.get() - busy.len())
                .take_while(|_| tier.node.free_bytes() > 0)
            {
                let (queue, free) = (served.entry(id).or_default(), tier.node.free_bytes());
                let bytes = queue.begin_fetch(free, Instant::now());
                let kept = queue.kept();
                let reserved = Portion::reserve(tier, bytes);
                busy.insert(id);
                fetches.push(
                    async move { (id, self.answer_request(id, bytes, kept, reserved).await) },
                );
            }
            tokio::select! {
                biased;
                Some((id, result)) = fetches.next() => {
                    busy.remove(&id);
                    served.entry(id).or_default().end_fetch(self.note(TierJob::Fetch, result), Instant::now());
                }
                () = tier.requested.notified() => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// This also closes the windows of an earlier leader.
    async fn close_idle_windows(
        &self,
        served: &mut BTreeMap<QueueId, ServedQueue>,
        busy: &BTreeSet<QueueId>,
    ) -> Result<(), TierError> {
        let (free, now) = (self.reader.tier.node.free_bytes(), Instant::now());
        served.values_mut().for_each(|queue| queue.note_reads(now));
        let is_idle = |id: &QueueId| {
            !busy.contains(id) && served.get(id).is_none_or(|queue| queue.is_idle(free, now))
        };
        let idle: Vec<_> =
            self.read(|machine| machine.tier().windows.queues().filter(is_idle).collect())?;
        let ended: Vec<_> = served.keys().copied().filter(is_idle).collect();
        if !idle.is_empty() {
            self.commit(TierAction::Close(idle)).await?;
        }
        ended.iter().for_each(|id| drop(served.remove(id)));
        Ok(())
    }

    /// After a failure, the answer is empty. The queue then asks again if it still has a consumer.
    async fn answer_request(
        &self,
        queue: QueueId,
        bytes: u64,
        kept: Vec<Position>,
        reserved: Portion,
    ) -> Result<Option<(Position, Portion)>, TierError> {
        let fetched = tokio::select! {
            biased;
            fetched = self.fetch_runs(queue, bytes) => fetched,
            never = self.fetch_later_indexes(queue, bytes) => match never {},
        };
        let runs = fetched.as_deref().unwrap_or_default();
        let portion = runs
            .first()
            .map(|one| (one.run.first, reserved.filled(runs)));
        let runs = runs.iter().map(|stored| stored.run).collect();
        self.commit(TierAction::AddPortion(queue, runs, kept))
            .await?;
        fetched.map(|_| portion)
    }

    async fn locate_next(&self, queue: QueueId, bytes: u64) -> Result<Vec<ObjectRuns>, TierError> {
        self.query(move |machine| {
            machine
                .view()
                .next_portion(queue, bytes)
                .map(|runs| machine.tier().locate(&runs))
        })
        .await
    }

    /// Fetches the indexes for the portion after this one, which then takes one round trip less. That portion reports any error.
    async fn fetch_later_indexes(&self, queue: QueueId, bytes: u64) -> ! {
        if bytes >= INDEXES_AHEAD_FROM_BYTES {
            let reads = self.locate_next(queue, 2 * bytes).await.unwrap_or_default();
            let reads = reads.iter().take(OBJECTS_MAX.get());
            join_all(reads.map(|read| self.reader.index(read))).await;
        }
        std::future::pending().await
    }

    /// Returns a queue's next messages in position order. Only the most urgent ones must be readable.
    async fn fetch_runs(&self, queue: QueueId, bytes: u64) -> Result<Vec<StoredRun>, TierError> {
        let reads = self.locate_next(queue, bytes).await?;
        // The state machine knows only the sizes of bodies, so each object gets a limit too.
        let total = reads.iter().map(|read| read.runs.len() as u64).sum::<u64>();
        let reads = Vec::from_iter(reads.into_iter().map(|read| {
            let share = 2 * bytes * read.runs.len() as u64 / total;
            self.reader.read(read, share, false)
        }));
        let (mut results, mut runs) = (stream::iter(reads).buffered(OBJECTS_MAX.get()), Vec::new());
        while let Some(result) = results.next().await {
            match result {
                Ok(more) => runs.extend(more),
                Err(error) if runs.is_empty() => return Err(error),
                Err(_) => break,
            }
        }
        runs.sort_by_key(|stored| stored.run.first);
        runs.dedup_by(|next, one| next.run.first < one.run.end());
        Ok(runs)
    }
}
