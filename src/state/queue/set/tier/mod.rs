//! Tiered storage: which entries have their messages in objects, and which of those messages the leader has fetched (feature level 7).
//!
//! An object is a block file. Only the leader proposes [actions](TierAction), and only this state says what is tiered.
//!
//! Invariants:
//! - Ranges do not overlap. A range's object holds every live message of its entries.
//! - A range is removed only when it has no live message, so a replica never needs its own copy again.
//! - An object that has been released is never used again.
//! - A set adds objects only under its current owner ID, and deletes only those that it [owns](ownership).
//! - A queue leases a tiered message only from its [window](windows), so an outage of the bucket leaves its messages untouched.

mod action;
mod apply;
mod lost_node;
mod object;
mod ownership;
mod windows;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub use self::action::TierAction;
pub(crate) use self::object::TieredRange;
pub use self::object::{
    ObjectId, ObjectPlace, ObjectReference, ObjectRuns, OwnerId, TierHome, TierObject, TieredRun,
};
use self::ownership::Ownership;
pub use self::ownership::SetIdentity;
pub use self::windows::FetchWindows;
pub(crate) use self::windows::{Admission, MESSAGE_OVERHEAD_BYTES};
use crate::set::legacy::tier::FingerprintRecord;
pub use crate::set::legacy::tier::FingerprintReport;
use leveret_base::{Position, PositionRun, Timestamp, fields};

/// An object, and the entries between which its ranges lie.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UsedObject {
    object: TierObject,
    first: u64,
    last: u64,
    /// The live count of its ranges when all its messages were live.
    full_count: u64,
}

fields!(UsedObject {
    object,
    first,
    last,
    full_count
});

/// A broker set's objects.
#[derive(Clone, Debug, Default)]
pub struct TierState {
    home: Option<TierHome>,
    /// The number of times that a leader has found the set's newest token in the bucket.
    round: u64,
    /// The tokens that this set's leaders may have written to the bucket, newest first.
    tokens: VecDeque<u64>,
    /// The time of the newest token.
    pub renewed_at: Timestamp,
    fingerprints: FingerprintRecord,
    /// The subdirectory of the set's uploads.
    owner: OwnerId,
    pub(crate) ownership: Ownership,
    /// The uploads that have begun, and whose objects are neither used nor released.
    uploads: BTreeSet<ObjectId>,
    objects: BTreeMap<ObjectId, UsedObject>,
    /// By their first entries.
    ranges: BTreeMap<u64, TieredRange>,
    /// The number of chunks of each object in the log, by its entry.
    in_log: BTreeMap<u64, u32>,
    /// The unused objects in the bucket, with the rounds of their release.
    released: BTreeMap<ObjectId, u64>,
    /// The messages that the leader has fetched, and the queues that want more.
    pub windows: FetchWindows,
}

fields!(
    TierState {
        home,
        round,
        tokens,
        renewed_at,
        fingerprints,
        owner,
        uploads,
        objects,
        ranges,
        in_log,
        released,
        windows
    } + { ownership }
);

impl TierState {
    /// A released object is deleted after this many rounds. A running copy of the cluster is noticed within two.
    pub const DELETION_ROUNDS: u64 = 24;

    /// An upload that began this many rounds ago is refused, and its object is released.
    const UPLOAD_ROUNDS: u64 = 12;

    /// Returns the set's place in a bucket.
    #[must_use]
    pub fn home(&self) -> Option<&TierHome> {
        self.home.as_ref()
    }

    /// Returns the subdirectory of the set's uploads.
    #[must_use]
    pub fn owner(&self) -> OwnerId {
        self.owner
    }

    /// Returns the number of the current round.
    #[must_use]
    pub fn round(&self) -> u64 {
        self.round
    }

    /// Returns the ID for an upload that begins now.
    #[must_use]
    pub fn new_id(&self, random: u64) -> ObjectId {
        ObjectId {
            round: self.round,
            owner: self.owner,
            random,
        }
    }

    /// Returns the token that the bucket should have.
    #[must_use]
    pub fn newest_token(&self) -> Option<u64> {
        self.tokens.front().copied()
    }

    /// Returns whether a leader of this set may have written this token.
    #[must_use]
    pub fn knows_token(&self, token: u64) -> bool {
        self.tokens.contains(&token)
    }

    /// Returns the objects that are in use.
    pub fn objects(&self) -> impl Iterator<Item = TierObject> + '_ {
        self.objects.values().map(|used| used.object)
    }

    /// Returns those of them that are in the bucket.
    pub fn in_bucket(&self) -> impl Iterator<Item = TierObject> + '_ {
        self.objects()
            .filter(|object| object.place == ObjectPlace::Bucket)
    }

    /// Returns one of those that are in the log.
    #[must_use]
    pub fn any_in_log(&self) -> Option<TierObject> {
        let (index, _) = self.in_log.first_key_value()?;
        self.objects()
            .find(|object| object.place == ObjectPlace::Log(*index))
    }

    /// Returns an object that is in use.
    #[must_use]
    pub fn object(&self, id: ObjectId) -> Option<TierObject> {
        Some(self.objects.get(&id)?.object)
    }

    /// Returns the number of objects that await their deletion.
    #[must_use]
    pub fn released_count(&self) -> usize {
        self.released.len()
    }

    /// Returns whether the bucket may have an object that the set uses, has released or is uploading.
    #[must_use]
    pub fn occupies_bucket(&self) -> bool {
        self.in_bucket().next().is_some() || !self.released.is_empty() || !self.uploads.is_empty()
    }

    fn is_too_old(&self, id: ObjectId) -> bool {
        self.round.saturating_sub(id.round) >= Self::UPLOAD_ROUNDS
    }

    pub(crate) fn knows(&self, id: ObjectId) -> bool {
        self.objects.contains_key(&id) || self.released.contains_key(&id)
    }

    pub(crate) fn range_of(&self, index: u64) -> Option<(&TieredRange, TierObject)> {
        let (_, range) = self
            .ranges
            .range(..=index)
            .next_back()
            .filter(|(_, range)| range.last >= index)?;
        Some((range, self.object(range.object)?))
    }

    /// Returns the object with the messages of an entry.
    #[must_use]
    pub fn object_of(&self, index: u64) -> Option<TierObject> {
        Some(self.range_of(index)?.1)
    }

    /// Returns the first and the last entry of each range of an object.
    pub(crate) fn ranges_of(&self, id: ObjectId) -> impl Iterator<Item = (u64, u64)> + '_ {
        let between = self
            .objects
            .get(&id)
            .into_iter()
            .flat_map(|used| self.ranges.range(used.first..=used.last));
        between
            .filter(move |(_, range)| range.object == id)
            .map(|(first, range)| (*first, range.last))
    }

    /// Returns the parts of `first..=last` that are not tiered.
    pub(crate) fn untiered(&self, first: u64, last: u64) -> Vec<(u64, u64)> {
        let mut from = self
            .range_of(first)
            .map_or(first, |(range, _)| range.last + 1);
        let mut parts = Vec::new();
        for (start, range) in self
            .ranges
            .range(from..)
            .take_while(|(start, _)| **start <= last)
        {
            parts.extend((from < *start).then(|| (from, start - 1)));
            from = range.last + 1;
        }
        parts.extend((from <= last).then_some((from, last)));
        parts
    }

    /// Groups the tiered ones among `runs` by their objects, in the order in which these first occur.
    #[must_use]
    pub fn locate(&self, runs: &[PositionRun]) -> Vec<ObjectRuns> {
        let (mut groups, mut places) = (Vec::new(), BTreeMap::new());
        for run in runs {
            let Some((range, object)) = self.range_of(run.first.index()) else {
                continue;
            };
            let at = *places.entry(object.id).or_insert_with(|| {
                groups.push(ObjectRuns {
                    object,
                    home: self.home.clone(),
                    runs: Vec::new(),
                });
                groups.len() - 1
            });
            groups[at].runs.push(range.locate(*run));
        }
        groups
    }

    /// Returns the range of an entry, if a transfer can pass it on without its messages.
    pub(crate) fn movable_range(&self, index: u64) -> Option<&TieredRange> {
        self.range_of(index)
            .filter(|(_, object)| !matches!(object.place, ObjectPlace::Log(_)))
            .map(|(range, _)| range)
    }

    pub(crate) fn reference_to(&self, range: &TieredRange) -> Option<ObjectReference> {
        Some(ObjectReference {
            object: self.object(range.object)?,
            home: self.home.clone(),
            moves: range.moves.clone(),
        })
    }

    pub(crate) fn chunks(&self, first: u64, last: u64) -> impl Iterator<Item = PositionRun> + '_ {
        let entries = self
            .in_log
            .range(first..)
            .take_while(move |(index, _)| **index <= last);
        entries.map(|(&index, &count)| PositionRun {
            first: Position::new(index, 0),
            count,
        })
    }
}
