//! The actions and queries of [tiered storage](crate::set::tier).

use super::SetMachine;
use super::live_positions::{LiveSearchError, merge};
use crate::set::model::Effects;
use crate::set::tier::{
    ObjectId, ObjectPlace, OwnerId, TierAction, TierObject, TierState, TieredRange,
};
use leveret_base::LiveRun;

impl SetMachine {
    /// Applies the action in the current entry.
    pub fn apply_tier_action(&mut self, action: TierAction, effects: &mut Effects) {
        if self.page_error().is_some() {
            return;
        }
        let (tier, index) = (&mut self.context.tier, self.index);
        match action {
            TierAction::SetHome(home) => tier.set_home(home),
            TierAction::Renew(found, next) => {
                tier.round += u64::from(found.is_some() && found == tier.newest_token());
                tier.renewed_at = self.context.now;
                tier.release_failed_uploads();
                tier.add_token(found, next);
            }
            TierAction::AddToken(found, next) => tier.add_token(found, next),
            TierAction::SetFingerprints(report) => {
                if !tier.fingerprints.apply(&report) {
                    tier.owner = OwnerId(report.id);
                }
            }
            TierAction::BeginUpload(id) => {
                if !tier.knows(id) {
                    tier.uploads.insert(id);
                }
            }
            TierAction::SetOwner(owner) => tier.owner = owner,
            TierAction::Add(object, first, last) => {
                if tier.accepts(object) && last < index && tier.chunks(first, last).next().is_none()
                {
                    let ranges = tier.untiered(first, last);
                    self.add_object(object, &ranges);
                }
            }
            TierAction::Relocate(old, new) => {
                if tier.accepts(new) {
                    tier.remove(old)
                        .into_iter()
                        .for_each(|(first, range)| tier.insert(new, index, first, range));
                }
            }
            TierAction::Rewrite(old, surveyed, new) => self.rewrite_objects(&old, surveyed, new),
            TierAction::Discard(id) => tier.set_place(id, ObjectPlace::Discarded),
            TierAction::Sweep(mut ids) => {
                ids.retain(|id| tier.is_orphan(*id));
                tier.released
                    .extend(ids.into_iter().map(|id| (id, tier.round)));
            }
            TierAction::Forget(ids) => ids.iter().for_each(|id| _ = tier.released.remove(id)),
            TierAction::Fetched(queue, runs) => {
                tier.windows.add(queue, &runs);
                self.dispatch(queue, effects);
            }
            TierAction::Close(queues) => {
                for queue in queues {
                    self.context.tier.windows.close(queue);
                    self.dispatch(queue, effects);
                }
            }
        }
    }

    fn rewrite_objects(&mut self, old: &[ObjectId], surveyed: u64, new: Option<TierObject>) {
        let tier = &mut self.context.tier;
        // A transfer may have added a range since.
        let is_unchanged = |id| {
            tier.objects
                .get(id)
                .is_some_and(|used| used.last <= surveyed)
        };
        if old.iter().all(is_unchanged) && new.is_none_or(|new| tier.accepts(new)) {
            let mut ranges: Vec<_> = old
                .iter()
                .flat_map(|id| tier.remove(*id))
                .map(|(first, range)| (first, range.last))
                .collect();
            ranges.sort_unstable();
            new.into_iter()
                .for_each(|new| self.add_object(new, &ranges));
        }
    }

    /// Adds an object that knows its messages by their current positions. `ranges` ascend.
    fn add_object(&mut self, object: TierObject, ranges: &[(u64, u64)]) {
        for adjacent in ranges.chunk_by(|(_, last), (next, _)| last + 1 == *next) {
            let range = TieredRange {
                last: adjacent[adjacent.len() - 1].1,
                object: object.id,
                moves: Vec::new(),
            };
            self.context
                .tier
                .insert(object, self.index, adjacent[0].0, range);
        }
        let count = self.count_in_object(object.id);
        self.context
            .tier
            .objects
            .entry(object.id)
            .and_modify(|used| used.full_count = count);
    }
}

impl SetMachine {
    /// Returns the state of tiered storage.
    #[must_use]
    pub fn tier(&self) -> &TierState {
        &self.context.tier
    }

    /// Like [`LiveMap::count`](crate::set::LiveMap::count), for what each replica must keep on its disk.
    #[must_use]
    pub fn local_count(&self, first: u64, last: u64) -> u64 {
        let messages = self
            .tier()
            .untiered(first, last)
            .into_iter()
            .map(|(first, last)| self.live().count(first, last));
        messages
            .chain(self.tier().chunks(first, last).map(|run| run.count.into()))
            .sum()
    }

    /// Like [`Self::live_positions`], for what each replica must keep on its disk.
    ///
    /// # Errors
    /// [`LiveSearchError`].
    pub fn local_positions(&self, first: u64, last: u64) -> Result<Vec<LiveRun>, LiveSearchError> {
        let mut runs = self.live_in(self.tier().untiered(first, last))?;
        let messages = runs.len();
        runs.extend(self.tier().chunks(first, last).map(|run| LiveRun {
            run,
            size: TierObject::CHUNK_BYTES,
            lane: 0,
            rank: 0,
        }));
        Ok(if runs.len() == messages {
            runs
        } else {
            merge(runs)
        })
    }

    fn live_in(&self, ranges: Vec<(u64, u64)>) -> Result<Vec<LiveRun>, LiveSearchError> {
        let mut runs = Vec::new();
        for (first, last) in ranges
            .into_iter()
            .filter(|(first, last)| self.live().any(*first, *last))
        {
            runs.append(&mut self.live_positions(first, last)?);
        }
        Ok(runs)
    }

    /// Returns the live messages of an object.
    ///
    /// # Errors
    /// [`LiveSearchError`].
    pub fn live_in_object(&self, id: ObjectId) -> Result<Vec<LiveRun>, LiveSearchError> {
        self.live_in(self.tier().ranges_of(id).collect())
    }

    fn count_in_object(&self, id: ObjectId) -> u64 {
        self.tier()
            .ranges_of(id)
            .map(|(first, last)| self.live().count(first, last))
            .sum()
    }

    /// Returns the live count of an object, if some of its messages may no longer be live.
    #[must_use]
    pub fn reduced_count(&self, id: ObjectId) -> Option<u64> {
        let full_count = self.tier().objects.get(&id)?.full_count;
        Some(self.count_in_object(id)).filter(|count| *count < full_count.max(1))
    }

    /// Returns a snapshot that knows no bucket. It expects the objects of [`TierState::in_bucket`] in the entries after `last`, in order.
    pub fn snapshot_without_bucket(&mut self, last: u64) -> Vec<u8> {
        let (tier, index) = (self.context.tier.clone(), self.index);
        for (object, index) in tier.in_bucket().zip(last + 1..) {
            self.context
                .tier
                .set_place(object.id, ObjectPlace::Log(index));
            self.index = index;
        }
        self.context.tier.set_home(None);
        let snapshot = self.snapshot();
        (self.context.tier, self.index) = (tier, index);
        snapshot
    }
}
