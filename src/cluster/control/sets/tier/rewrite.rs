//! Frees space in the bucket once in each round, and finds the objects that it lacks or should not have.
//!
//! An object is rewritten if less than a quarter of it is live. One that has just lost a quarter of its messages is left to its consumers.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use tokio::time::{Instant, sleep};

use super::CHECK_INTERVAL;
use super::leader::{TierJob, TierLeader};
use leveret_base::Limit;
use leveret_log::BlockFileBuilder;
use leveret_queue::set::tier::{ObjectId, ObjectPlace, TierAction};
use leveret_replication::tier::{TierError, on_blocking_thread};

/// The messages of several sparse objects share a new one, up to this size.
const MERGED_BYTES: u64 = 12 << 20;
/// A term's first pass comes after a round divided by this, because terms may be shorter than rounds.
const FIRST_PASS_SHARE: u32 = 60;
pub(super) const IDS_PER_ACTION_MAX: Limit<usize> = Limit::new(1000, 2);

/// The live count of each object that has lost messages, and whether it has been found dense enough with that count.
type ObjectCounts = BTreeMap<ObjectId, (u64, bool)>;

/// Objects, and all their live messages.
#[derive(Default)]
struct Replacement {
    old: Vec<ObjectId>,
    messages: BlockFileBuilder,
}

impl TierLeader {
    pub(super) async fn rewrite_objects(&self) {
        let (mut counts, mut due) = (
            ObjectCounts::new(),
            Instant::now() + self.options().round() / FIRST_PASS_SHARE,
        );
        loop {
            sleep(CHECK_INTERVAL).await;
            let is_requested = self.is_check_due.load(Relaxed);
            if !is_requested && Instant::now() < due {
                continue;
            }
            let next_round = Instant::now() + self.options().round();
            let compared = self.compare_with_bucket().await;
            if compared.is_err() {
                self.note(TierJob::Rewrite, compared.clone());
            }
            self.is_check_due.fetch_and(!is_requested, Relaxed);
            // Objects are released even without a listing, so that they count towards the limit of unused objects.
            let freed = self.replace_sparse(&mut counts).await;
            let is_done = self.note(TierJob::Rewrite, compared.and(freed)).is_some();
            due = if is_done {
                next_round
            } else {
                next_round.min(Instant::now() + super::PROBE_INTERVAL)
            };
        }
    }

    async fn compare_with_bucket(&self) -> Result<(), TierError> {
        let Ok((home, bucket)) = self.home() else {
            return Ok(());
        };
        let expected: Vec<_> = self.read(|machine| machine.tier().in_bucket().collect())?;
        let listed = bucket.list(&home.directory).await?.into_iter();
        let listed: BTreeMap<_, _> = listed
            .filter_map(|(key, bytes)| Some((ObjectId::from_key(&key)?, bytes)))
            .collect();
        let corrupt = &self.reader.tier.corrupt;
        for object in expected {
            let was_corrupt = corrupt.lock().contains(&object.id);
            if listed.get(&object.id) != Some(&object.bytes) {
                corrupt.lock().insert(object.id);
            } else if was_corrupt && self.reader.whole(object, Some(&home)).await.is_ok() {
                corrupt.lock().remove(&object.id);
            }
        }
        let mut deleted: Vec<_> = self.read(|machine| machine.tier().unclaimed().collect())?;
        deleted.retain(|id| !listed.contains_key(id));
        for some in deleted.chunks(IDS_PER_ACTION_MAX.get()) {
            self.commit(TierAction::Forget(some.to_vec())).await?;
        }
        self.check_unused_limit()?;
        let orphans: Vec<_> = self.read(|machine| {
            listed
                .into_keys()
                .filter(|id| machine.tier().is_orphan(*id))
                .collect()
        })?;
        for some in orphans
            .chunks(IDS_PER_ACTION_MAX.get())
            .filter(|_| self.may_write.load(Relaxed))
            .collect::<Vec<_>>()
        {
            self.commit(TierAction::Sweep(some.to_vec())).await?;
        }
        Ok(())
    }

    async fn replace_sparse(&self, counts: &mut ObjectCounts) -> Result<(), TierError> {
        let (index, ids) = self.read(|machine| {
            (
                machine.applied_index(),
                Vec::from_iter(machine.tier().objects().map(|object| object.id)),
            )
        })?;
        let mut replacement = Replacement::default();
        counts.retain(|id, _| ids.binary_search(id).is_ok());
        for id in ids {
            let Some(count) = self.read(|machine| machine.reduced_count(id))? else {
                continue;
            };
            match counts
                .get(&id)
                .filter(|(before, _)| 4 * count >= 3 * *before)
            {
                _ if count == 0 => replacement.old.push(id),
                None => _ = counts.insert(id, (count, false)),
                Some((before, true)) if *before == count => {}
                Some(_) => match self.add_if_sparse(id, &mut replacement).await {
                    Err(TierError::Corrupt(_)) => {}
                    is_dense => _ = counts.insert(id, (count, is_dense?)),
                },
            }
            if replacement.messages.memory() >= MERGED_BYTES
                || replacement.old.len() >= IDS_PER_ACTION_MAX.get()
            {
                self.replace(std::mem::take(&mut replacement), index)
                    .await?;
            }
        }
        self.replace(replacement, index).await
    }

    /// Returns whether the object is dense enough to stay.
    async fn add_if_sparse(
        &self,
        id: ObjectId,
        replacement: &mut Replacement,
    ) -> Result<bool, TierError> {
        let survey = self.query(move |machine| {
            machine.live_in_object(id).map(|live| {
                (
                    machine
                        .tier()
                        .locate(&Vec::from_iter(live.iter().map(|live| live.run)))
                        .pop(),
                    live,
                )
            })
        });
        if let (Some(read), live) = survey.await? {
            if self.destination() == ObjectPlace::Bucket && !self.may_write.load(Relaxed) {
                return Ok(false);
            }
            if read.object.place == ObjectPlace::Discarded {
                return Ok(true);
            }
            let index = self
                .reader
                .fetch_index(read.object, read.home.as_ref())
                .await?;
            if 4 * read
                .runs
                .iter()
                .map(|one| index.bytes_of(one.stored))
                .sum::<u64>()
                >= index.content_bytes()
            {
                return Ok(true);
            }
            let stored = self.reader.read(read, u64::MAX, false).await?;
            if stored.len() != live.len() {
                return Err(TierError::Corrupt(id));
            }
            for (live, stored) in live.iter().zip(stored) {
                replacement.messages.add(
                    live.run,
                    live.lane,
                    (replacement.old.len() as u64) << 32 | u64::from(live.rank),
                    &stored.payload,
                );
            }
        }
        replacement.old.push(id);
        Ok(false)
    }

    /// `index` was applied before any of the objects was examined.
    async fn replace(
        &self,
        Replacement { old, messages }: Replacement,
        index: u64,
    ) -> Result<(), TierError> {
        if old.is_empty() {
            return Ok(());
        }
        if messages.bytes() == 0 {
            return self.commit(TierAction::Rewrite(old, index, None)).await;
        }
        let _permit = self.cluster.tier().writes.acquire().await;
        let bytes = on_blocking_thread(move || {
            messages
                .finish(0, index)
                .ok_or_else(|| TierError::failed("an object would be too large"))
        })
        .await?;
        self.store(bytes.into(), self.destination(), |new| {
            TierAction::Rewrite(old, index, Some(new))
        })
        .await
    }
}
