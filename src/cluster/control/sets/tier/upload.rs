//! Writes objects: uploads the leader's block files, moves objects between the bucket and the log, and copies those of an arriving queue.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until};

use super::leader::{TierJob, TierLeader};
use super::{CHECK_INTERVAL, TierService};
use leveret_base::{Millis, Position, SetId, Timestamp};
use leveret_log::{BlockFileInfo, BlockIndex, Log, LogError};
use leveret_queue::batch;
use leveret_queue::set::tier::{ObjectId, ObjectPlace, ObjectReference, TierAction, TierObject};
use leveret_replication::tier::{TierError, on_blocking_thread};

/// The cleaner waits this long anyway before it moves a segment to block files.
const CLEANER_DELAY: Duration = Duration::from_secs(60);

/// Returns the time of a file's first message. Blocks.
fn first_stamp(log: &Log, file: BlockFileInfo) -> Option<Timestamp> {
    let mut reader = log.block_reader(file.first).ok()?;
    let first = reader.seek(Position(0)).ok()??.run.first;
    batch::stamp(&reader.run_at(first).ok()?.payload)
}

impl TierLeader {
    pub(super) async fn upload_files(&self) {
        let mut failures = 0;
        loop {
            let result = match self.destination() {
                ObjectPlace::Bucket => self.upload_next(failures).await,
                _ => self.recall_next().await,
            };
            let has_worked = self.note(TierJob::Upload, result);
            failures = if has_worked.is_some() {
                0
            } else {
                failures + 1
            };
            if has_worked != Some(true) {
                sleep(CHECK_INTERVAL * failures.clamp(1, 10) as u32).await;
            }
        }
    }

    /// Returns the block files to upload. A full disk begins with the newest, which consumers need last.
    async fn due_files(&self, is_disk_full: bool) -> Result<Vec<BlockFileInfo>, TierError> {
        let (log, mut files) = (self.group.log().clone(), self.group.log().block_files());
        self.read(|machine| files.retain(|file| machine.local_count(file.first, file.last) > 0))?;
        if is_disk_full || files.is_empty() {
            files.reverse();
            return Ok(files);
        }
        let before = self
            .now()?
            .minus(Millis(self.options().after.as_millis() as u64));
        on_blocking_thread(move || {
            files.truncate(files.partition_point(|file| first_stamp(&log, *file) <= Some(before)));
            Ok(files)
        })
        .await
    }

    /// Returns whether there was anything to do. After a failure, another file has its turn.
    async fn upload_next(&self, failures: usize) -> Result<bool, TierError> {
        let is_disk_full = self
            .cluster
            .load()
            .summary()
            .is_some_and(|load| load.disk_used(&self.members()) > self.options().disk_use);
        let files = self.due_files(is_disk_full).await?;
        self.pending_bytes
            .store(files.iter().map(|file| file.bytes).sum(), Relaxed);
        let is_failing = failures > 0
            || self.has_problem(TierJob::Ownership)
            || self.has_problem(TierJob::UnusedLimit);
        self.group.want_block_files(
            !is_failing && (is_disk_full || self.options().after < CLEANER_DELAY),
        );
        let in_log = self.read(|machine| machine.tier().any_in_log())?;
        if (in_log.is_none() && files.is_empty()) || !self.want_directory() {
            return Ok(false);
        }
        if let Some(object) = in_log {
            return self
                .relocate(object, ObjectPlace::Bucket)
                .await
                .map(|()| true);
        }
        let Some(&file) = files.get(failures % files.len().max(1)) else {
            return Ok(false);
        };
        let (_permit, log) = (
            self.cluster.tier().writes.acquire().await,
            self.group.log().clone(),
        );
        let bytes = match on_blocking_thread(move || Ok(log.read_block_file(file.first))).await? {
            Err(LogError::Gone { .. }) => return Ok(true),
            read => read
                .inspect_err(|_| self.group.report_damage(file.first))
                .map_err(TierError::failed)?,
        };
        // The cleaner may have replaced the file with a wider one.
        let (_, (first, last)) = BlockIndex::find(&bytes).map_err(TierError::failed)?;
        self.store(bytes, ObjectPlace::Bucket, |object| {
            TierAction::Add(object, first, last)
        })
        .await
        .map(|()| true)
    }

    async fn recall_next(&self) -> Result<bool, TierError> {
        self.group.want_block_files(false);
        self.pending_bytes.store(0, Relaxed);
        let objects: Vec<_> = self.read(|machine| machine.tier().in_bucket().collect())?;
        let Some(&next) = objects
            .iter()
            .min_by_key(|object| self.reader.tier.corrupt.lock().contains(&object.id))
        else {
            return Ok(false);
        };
        let (needed, load) = (
            objects.iter().map(|object| object.bytes).sum::<u64>(),
            self.cluster.load().summary().unwrap_or_default(),
        );
        let Some(free) = self
            .members()
            .into_iter()
            .filter_map(|node| Some(load.node(node)?.disk_free))
            .min()
        else {
            return Ok(false);
        };
        if free <= needed {
            return Err(TierError::Failed(format!(
                "the recall needs {needed} bytes on each member, and one has only {free}"
            )));
        }
        self.relocate(next, ObjectPlace::Log(0))
            .await
            .map(|()| true)
    }

    async fn relocate(&self, old: TierObject, place: ObjectPlace) -> Result<(), TierError> {
        let (_permit, (home, _)) = (self.cluster.tier().writes.acquire().await, self.home()?);
        self.store(self.reader.whole(old, Some(&home)).await?, place, |new| {
            TierAction::Relocate(old.id, new)
        })
        .await
    }

    /// Reads a new object's index back. It is at the end, so this also proves the size.
    async fn verify(&self, object: TierObject) -> Result<(), TierError> {
        self.reader
            .fetch_index(object, Some(&self.home()?.0))
            .await
            .map(drop)
            .map_err(TierError::failed)
    }

    /// Writes a block file as a new object, and commits the action that uses it.
    pub(super) async fn store(
        &self,
        bytes: Bytes,
        place: ObjectPlace,
        action: impl FnOnce(TierObject) -> TierAction,
    ) -> Result<(), TierError> {
        let start = {
            let mut next = self.cluster.tier().next_write.lock();
            let start = Instant::now().max(*next);
            *next = start
                + Duration::from_secs_f64(bytes.len() as f64 / self.options().upload_rate as f64);
            start
        };
        sleep_until(start).await;
        let (index_at, _) = BlockIndex::find(&bytes).map_err(TierError::failed)?;
        let id = match place {
            ObjectPlace::Bucket => self.begin_upload().await?,
            _ => self.read(|machine| machine.tier().new_id(rand::random()))?,
        };
        let object = TierObject::of(id, place, &bytes, index_at);
        if place != ObjectPlace::Bucket {
            return self.commit_with(action(object), &bytes).await;
        }
        let (home, bucket) = self.home()?;
        bucket.put(&home.key(object.id), bytes).await?;
        self.verify(object).await?;
        self.commit(action(object)).await
    }
}

impl TierService {
    /// Makes a transfer's step refer to a copy of its object in the directory of `set`, so that each set deletes only its own objects.
    /// `copies` has those of the earlier steps, by their originals.
    pub(crate) async fn copy_object(
        &self,
        set: SetId,
        reference: &mut ObjectReference,
        copies: &mut BTreeMap<ObjectId, ObjectId>,
    ) -> Result<(), TierError> {
        let original = reference.object;
        if original.place == ObjectPlace::Discarded {
            reference.object.id = original.id.with_random(rand::random());
            return Ok(());
        }
        let leader = self.leaders.lock().get(&set).cloned();
        let leader =
            leader.ok_or_else(|| TierError::failed("the target cannot write to the bucket"))?;
        if let Some(&copy) = copies.get(&original.id)
            && let Some(copy) = leader.read(|machine| machine.tier().object(copy))?
        {
            reference.object = copy;
            return Ok(());
        }
        let source = reference
            .home
            .as_ref()
            .ok_or(TierError::Corrupt(original.id))?;
        reference.object.id = leader.begin_upload().await?;
        self.node
            .bucket_of(source)?
            .copy(
                &source.key(original.id),
                &leader.home()?.0.key(reference.object.id),
            )
            .await?;
        copies.insert(original.id, reference.object.id);
        leader.verify(reference.object).await
    }
}
