//! Reads messages from an object: first its index, then only the blocks that hold them. Every checksum is verified.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::Shared;
use futures_util::{FutureExt, StreamExt, stream};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::cache::ObjectPart;
use super::{SetTier, TierError};
use crate::message_reader::MessageReader;
use leveret_base::{Limit, Position, PositionRun};
use leveret_log::{BlockFileInfo, BlockIndex, StoredRun};
use leveret_queue::batch;
use leveret_queue::set::tier::{ObjectPlace, ObjectRuns, TierHome, TierObject, TieredRun};

/// The number of objects that a node reads at a time, and of the requests for each.
pub(super) const READS_MAX: Limit<usize> = Limit::new(16, 1);
const REQUESTS_PER_READ_MAX: Limit<usize> = Limit::new(8, 1);
/// A longer range is split into parallel requests.
const BLOCKS_PER_REQUEST_MAX: Limit<usize> = Limit::new(128, 1);
/// A read on demand returns about this much, and fetches up to this many further blocks of its queue.
const DEMAND_BYTES: u64 = 256 * 1024;
const BLOCKS_AHEAD_MAX: Limit<usize> = Limit::new(96, 1);
/// Its callers wait for this long after its start. It then goes on without them, so that their retries find the blocks.
const DEMAND_TIMEOUT: Duration = Duration::from_secs(2);
/// While an earlier read is overdue, they wait only long enough for the cache.
const CACHE_TIMEOUT: Duration = Duration::from_millis(100);
const PENDING_MAX: Limit<usize> = Limit::new(256, 1);

type ReadResult = Result<Vec<StoredRun>, TierError>;
type Blocks = BTreeMap<u32, Arc<[StoredRun]>>;
/// The deadline and the result of each read on demand, by its first run.
pub(super) type PendingReads =
    BTreeMap<(Position, u32), (Instant, Shared<oneshot::Receiver<ReadResult>>)>;

/// Runs work that takes long or reads the disk.
///
/// # Errors
/// The error of `work`, or the node is stopping.
pub async fn on_blocking_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, TierError> + Send + 'static,
) -> Result<T, TierError> {
    if leveret_base::is_simulated() {
        return work();
    }
    tokio::task::spawn_blocking(work)
        .await
        .map_err(TierError::failed)?
}

/// Returns the bytes if they are the whole, intact object.
///
/// # Errors
/// [`TierError::Corrupt`].
pub fn verified(object: TierObject, bytes: Bytes) -> Result<Bytes, TierError> {
    let is_same =
        bytes.get(object.index_at as usize..).map(crc32fast::hash) == Some(object.index_crc);
    (is_same && BlockFileInfo::of_verified(&bytes).is_some())
        .then_some(bytes)
        .ok_or(TierError::Corrupt(object.id))
}

/// A replica's reader of objects.
#[derive(Clone)]
pub struct ObjectReader {
    /// The replica's side of tiered storage.
    pub tier: Arc<SetTier>,
    pub(crate) log: Arc<MessageReader>,
    pub(crate) group: leveret_raft::Group,
}

impl ObjectReader {
    async fn bytes(
        &self,
        object: TierObject,
        home: Option<&TierHome>,
        range: Range<u64>,
    ) -> Result<Bytes, TierError> {
        let ObjectPlace::Log(index) = object.place else {
            return self.tier.node.get(home, object.id, range).await;
        };
        let (log, chunk) = (Arc::clone(&self.log), u64::from(TierObject::CHUNK_BYTES));
        let (first, end) = (range.start / chunk, range.end.div_ceil(chunk));
        let run = PositionRun {
            first: Position::new(index, first as u32),
            count: (end - first) as u32,
        };
        let read = on_blocking_thread(move || {
            let (payloads, mut bytes) = (log.read(&[run]).map_err(TierError::failed)?, Vec::new());
            for slot in run.slots() {
                bytes.extend_from_slice(
                    &batch::message(&payloads[0], slot)
                        .map_err(TierError::failed)?
                        .body,
                );
            }
            bytes.truncate((range.end - first * chunk) as usize);
            Ok(Bytes::from(bytes).slice((range.start - first * chunk) as usize..))
        });
        read.await.inspect_err(|_| self.group.report_damage(index))
    }

    fn noting_corruption<T>(&self, result: Result<T, TierError>) -> Result<T, TierError> {
        if let Err(error @ TierError::Corrupt(id)) = &result
            && self.tier.corrupt.lock().insert(*id)
        {
            tracing::error!(%error, "tiered messages cannot be read");
        }
        result
    }

    /// Reads and verifies a whole object.
    ///
    /// # Errors
    /// [`TierError`].
    pub async fn whole(
        &self,
        object: TierObject,
        home: Option<&TierHome>,
    ) -> Result<Bytes, TierError> {
        let bytes = self.bytes(object, home, 0..object.bytes).await;
        self.noting_corruption(on_blocking_thread(move || verified(object, bytes?)).await)
    }

    /// Reads and verifies an object's index, without the cache.
    ///
    /// # Errors
    /// [`TierError`].
    pub async fn fetch_index(
        &self,
        object: TierObject,
        home: Option<&TierHome>,
    ) -> Result<BlockIndex, TierError> {
        let tail = self
            .bytes(object, home, object.index_at..object.bytes)
            .await?;
        let decode = move || {
            BlockIndex::decode(&tail, object.index_at)
                .ok()
                .filter(|_| crc32fast::hash(&tail) == object.index_crc)
        };
        on_blocking_thread(move || decode().ok_or(TierError::Corrupt(object.id))).await
    }

    /// Returns an object's index from the cache, or fetches it into the cache.
    ///
    /// # Errors
    /// [`TierError`].
    pub async fn index(
        &self,
        ObjectRuns { object, home, .. }: &ObjectRuns,
    ) -> Result<Arc<BlockIndex>, TierError> {
        let cache = &self.tier.node.cache;
        let turn = cache.lock().turn(object.id);
        let mut guard = None;
        loop {
            if let Some(ObjectPart::Index(index)) = cache.lock().get((object.id, None)) {
                return Ok(index);
            }
            if guard.is_some() {
                break;
            }
            guard = Some(turn.lock().await);
        }
        let index = Arc::new(self.fetch_index(*object, home.as_ref()).await?);
        cache
            .lock()
            .put((object.id, None), ObjectPart::Index(Arc::clone(&index)));
        Ok(index)
    }

    /// Moves the blocks that are in the cache from `missing` to `found`.
    fn take_cached(&self, object: TierObject, missing: &mut BTreeSet<u32>, found: &mut Blocks) {
        let (node, before) = (&self.tier.node, missing.len());
        let mut cache = node.cache.lock();
        missing.retain(|number| {
            if let Some(ObjectPart::Block(runs)) = cache.get((object.id, Some(*number))) {
                found.insert(*number, runs);
            }
            !found.contains_key(number)
        });
        node.cache_hits
            .fetch_add((before - missing.len()) as u64, Relaxed);
    }

    /// Fetches adjacent blocks with one request, and returns the intact ones.
    async fn fetch_blocks(
        &self,
        read: &ObjectRuns,
        index: &Arc<BlockIndex>,
        numbers: &[u32],
    ) -> Result<Blocks, TierError> {
        let (start, end) = (
            index.range(numbers[0]).start,
            index.range(numbers[numbers.len() - 1]).end,
        );
        let (part, index, numbers) = (
            self.bytes(read.object, read.home.as_ref(), start..end)
                .await?,
            Arc::clone(index),
            numbers.to_vec(),
        );
        let decode = move |number| {
            Some((
                number,
                index.decode_block(number, &part, start).ok()?.into(),
            ))
        };
        let blocks: Blocks =
            on_blocking_thread(move || Ok(numbers.into_iter().filter_map(decode).collect()))
                .await?;
        let mut cache = self.tier.node.cache.lock();
        for (number, runs) in &blocks {
            cache.put(
                (read.object.id, Some(*number)),
                ObjectPart::Block(Arc::clone(runs)),
            );
        }
        Ok(blocks)
    }

    async fn blocks(
        &self,
        read: &ObjectRuns,
        index: &Arc<BlockIndex>,
        reads_ahead: bool,
    ) -> Result<Blocks, TierError> {
        let mut missing = read
            .runs
            .iter()
            .flat_map(|one| index.places(one.stored))
            .map(|(block, _)| block)
            .collect();
        let (mut found, turn) = (
            Blocks::new(),
            self.tier.node.cache.lock().turn(read.object.id),
        );
        self.take_cached(read.object, &mut missing, &mut found);
        // Portions are of different queues, and so share no blocks.
        let _turn = if reads_ahead && !missing.is_empty() {
            Some(turn.lock().await)
        } else {
            None
        };
        self.take_cached(read.object, &mut missing, &mut found);
        let Some(&last) = missing.last() else {
            return Ok(found);
        };
        if reads_ahead {
            let end =
                index.range(last).end + (BLOCKS_AHEAD_MAX.get() * leveret_log::BLOCK_BYTES) as u64;
            missing.extend(
                index
                    .following(last)
                    .take(BLOCKS_AHEAD_MAX.get())
                    .take_while(|block| index.range(*block).end <= end),
            );
        }
        let (_permit, missing) = (
            self.tier.node.reads.acquire().await,
            Vec::from_iter(missing),
        );
        let ranges = missing
            .chunk_by(|one, next| one + 1 == *next)
            .flat_map(|adjacent| adjacent.chunks(BLOCKS_PER_REQUEST_MAX.get()));
        let requests: Vec<_> = ranges
            .map(|numbers| self.fetch_blocks(read, index, numbers))
            .collect();
        let mut responses = stream::iter(requests).buffer_unordered(REQUESTS_PER_READ_MAX.get());
        while let Some(blocks) = responses.next().await {
            found.extend(blocks?);
        }
        Ok(found)
    }

    /// Returns the first of these runs, and the next ones until they have `bytes_max` or one is corrupt.
    ///
    /// # Errors
    /// [`TierError`] if the first run cannot be read.
    pub async fn read(
        &self,
        mut read: ObjectRuns,
        bytes_max: u64,
        reads_ahead: bool,
    ) -> ReadResult {
        let (index, mut bytes) = (self.noting_corruption(self.index(&read).await)?, 0);
        read.runs.retain(|one| {
            let has_room = bytes <= bytes_max;
            bytes += index.bytes_of(one.stored);
            has_room
        });
        // A rewrite leaves out the messages that were no longer live.
        if read
            .runs
            .first()
            .is_some_and(|first| !index.holds(first.stored))
        {
            return Err(TierError::failed("the messages have left their queue"));
        }
        let blocks = self.noting_corruption(self.blocks(&read, &index, reads_ahead).await)?;
        let extract = move || {
            let part = |(block, first): (u32, Position)| {
                let runs = blocks.get(&block)?;
                Some(
                    runs.get(runs.partition_point(|one| one.run.first < first))?
                        .payload
                        .clone(),
                )
            };
            let messages = |one: &TieredRun| {
                let parts: Option<Vec<_>> = index.places(one.stored).map(part).collect();
                Some(StoredRun {
                    run: one.run,
                    payload: Vec::from(batch::tiered_messages(&parts?, *one)?)
                        .into_boxed_slice()
                        .into(),
                })
            };
            let runs: Vec<_> = read.runs.iter().map_while(messages).collect();
            (!runs.is_empty())
                .then_some(runs)
                .ok_or(TierError::Corrupt(read.object.id))
        };
        self.noting_corruption(on_blocking_thread(extract).await)
    }

    /// Like [`Self::read`], for a caller that must not wait long.
    pub(crate) async fn read_on_demand(&self, read: ObjectRuns) -> ReadResult {
        let key = (read.runs[0].run.first, read.runs[0].run.count);
        let (sender, receiver) = oneshot::channel();
        let (deadline, result) = {
            let mut pending = self.tier.pending.lock();
            if pending.len() >= PENDING_MAX.get() {
                return Err(TierError::failed(
                    "too many reads are waiting for the bucket",
                ));
            }
            let now = Instant::now();
            let timeout = if pending.values().any(|(deadline, _)| *deadline <= now) {
                CACHE_TIMEOUT
            } else {
                DEMAND_TIMEOUT
            };
            pending
                .entry(key)
                .or_insert_with(|| (now + timeout, receiver.shared()))
                .clone()
        };
        if !sender.is_closed() {
            let reader = self.clone();
            self.tier
                .node
                .supervisor
                .spawn_cancellable("read from the bucket", async move {
                    let result = reader.read(read, DEMAND_BYTES, true).await;
                    reader.tier.pending.lock().remove(&key);
                    drop(sender.send(result));
                });
        }
        timeout_at(deadline, result)
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or_else(|| TierError::failed("the bucket has not responded yet"))?
    }
}
