//! Applies the leader's [actions](TierAction) to a broker set's objects.

use super::object::TieredRange;
use super::{ObjectId, ObjectPlace, OwnerId, TierAction, TierObject, TierState};
use crate::Meta;
use crate::set::index::LiveMap;

impl TierState {
    pub(crate) fn apply(&mut self, action: TierAction, Meta { index, now }: Meta, live: &LiveMap) {
        match action {
            TierAction::SetHome(home) => self.set_home(home),
            TierAction::Renew(found, next) => {
                self.round += u64::from(found.is_some() && found == self.newest_token());
                self.renewed_at = now;
                self.release_failed_uploads();
                self.add_token(found, next);
            }
            TierAction::AddToken(found, next) => self.add_token(found, next),
            TierAction::SetFingerprints(report) => {
                if !self.fingerprints.apply(&report) {
                    self.owner = OwnerId(report.id);
                }
            }
            TierAction::BeginUpload(id) => {
                if !self.knows(id) {
                    self.uploads.insert(id);
                }
            }
            TierAction::SetOwner(owner) => (self.owner, self.ownership.is_claimed) = (owner, false),
            TierAction::SetIdentity(identity) => self.ownership.identity = Some(identity),
            TierAction::Claim => self.ownership.is_claimed = true,
            TierAction::Add(object, first, last) => {
                if self.accepts(object) && self.may_add(first, last, index) {
                    let ranges = self.untiered(first, last);
                    self.add_object(object, &ranges, index, live);
                }
            }
            TierAction::Relocate(old, new) => {
                if self.accepts(new) {
                    self.remove(old)
                        .into_iter()
                        .for_each(|(first, range)| self.insert(new, index, first, range));
                }
            }
            TierAction::Rewrite(old, surveyed, new) => {
                self.rewrite_objects(&old, surveyed, new, index, live)
            }
            TierAction::Discard(id) => self.set_place(id, ObjectPlace::Discarded),
            TierAction::Sweep(mut ids) => {
                ids.retain(|id| self.is_orphan(*id));
                self.released
                    .extend(ids.into_iter().map(|id| (id, self.round)));
            }
            TierAction::Forget(ids) => ids.iter().for_each(|id| _ = self.released.remove(id)),
            // The state machine handles these, because queues then deliver.
            TierAction::Fetched(..) | TierAction::AddPortion(..) | TierAction::Close(_) => {}
        }
    }

    /// Returns whether the entry `index` may add a block file with these entries. An object must not hold the chunks of another.
    #[must_use]
    pub fn may_add(&self, first: u64, last: u64, index: u64) -> bool {
        last < index && self.chunks(first, last).next().is_none()
    }

    fn rewrite_objects(
        &mut self,
        old: &[ObjectId],
        surveyed: u64,
        new: Option<TierObject>,
        index: u64,
        live: &LiveMap,
    ) {
        // A transfer may have added a range since.
        let is_unchanged = |id| {
            self.objects
                .get(id)
                .is_some_and(|used| used.last <= surveyed)
        };
        if old.iter().all(is_unchanged) && new.is_none_or(|new| self.accepts(new)) {
            let mut ranges: Vec<_> = old
                .iter()
                .flat_map(|id| self.remove(*id))
                .map(|(first, range)| (first, range.last))
                .collect();
            ranges.sort_unstable();
            new.into_iter()
                .for_each(|new| self.add_object(new, &ranges, index, live));
        }
    }

    /// Adds an object that knows its messages by their current positions. `ranges` ascend.
    fn add_object(
        &mut self,
        object: TierObject,
        ranges: &[(u64, u64)],
        index: u64,
        live: &LiveMap,
    ) {
        for adjacent in ranges.chunk_by(|(_, last), (next, _)| last + 1 == *next) {
            let range = TieredRange {
                last: adjacent[adjacent.len() - 1].1,
                object: object.id,
                moves: Vec::new(),
            };
            self.insert(object, index, adjacent[0].0, range);
        }
        let count = self.live_count(object.id, live);
        self.objects
            .entry(object.id)
            .and_modify(|used| used.full_count = count);
    }

    fn live_count(&self, id: ObjectId, live: &LiveMap) -> u64 {
        self.ranges_of(id)
            .map(|(first, last)| live.count(first, last))
            .sum()
    }

    /// Returns the live count of an object, if some of its messages may no longer be live.
    pub(crate) fn reduced_count(&self, id: ObjectId, live: &LiveMap) -> Option<u64> {
        let full_count = self.objects.get(&id)?.full_count;
        Some(self.live_count(id, live)).filter(|count| *count < full_count.max(1))
    }

    /// Returns the last entry of the range after the one of this entry, or else of that one.
    pub(crate) fn end_of_next_range(&self, index: u64) -> Option<u64> {
        let next = self.ranges.range(index + 1..).next().map(|(_, next)| next);
        next.or(self.range_of(index).map(|(own, _)| own))
            .map(|range| range.last)
    }
}
