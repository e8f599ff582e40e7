//! The changes that a leader makes to the [`TierState`]. An action whose conditions no longer hold changes nothing.

use super::object::{
    ObjectId, ObjectPlace, ObjectReference, OwnerId, TierHome, TierObject, TieredRange,
};
use super::{SetIdentity, TierState, UsedObject};
use crate::set::index::SlotLayout;
use crate::set::legacy::tier::FingerprintReport;
use leveret_base::{Position, PositionRun, QueueId, SetId, variants};

/// The number of tokens that stay known, because a former leader's write may reach the bucket late.
const TOKENS_MAX: usize = 16;

/// The content of one log entry. A new object whose place is the log has its chunks in the same entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TierAction {
    /// Changes the set's directory, unless an object in the old one is in use.
    SetHome(Option<TierHome>),
    /// Reports the token that the leader has found in the bucket, and the one that it will write.
    Renew(Option<u64>, u64),
    /// Adds an uploaded block file with its first and last entry. It serves those of them that are not tiered yet.
    Add(TierObject, u64, u64),
    /// Replaces an object with a copy in another place.
    Relocate(ObjectId, TierObject),
    /// Replaces objects with one that holds the messages which were live in them after this entry, or with none if there were none.
    Rewrite(Vec<ObjectId>, u64, Option<TierObject>),
    /// Gives an object up.
    Discard(ObjectId),
    /// Releases those of these objects that are [orphans](TierState::is_orphan).
    Sweep(Vec<ObjectId>),
    /// Forgets released objects, which have been deleted.
    Forget(Vec<ObjectId>),
    /// Like [`Self::AddPortion`] at feature level 7, where only the previous portion stays.
    Fetched(QueueId, Vec<PositionRun>),
    /// Closes the windows of these queues.
    Close(Vec<QueueId>),
    /// Only release 0.4.0 proposes this.
    SetFingerprints(FingerprintReport),
    /// Takes a new owner ID, because the set may be a copy. This ends a claim.
    SetOwner(OwnerId),
    /// Like [`Self::Renew`], but the round continues.
    AddToken(Option<u64>, u64),
    /// Records an upload before it begins, so that the set may delete its object even if it never uses it.
    BeginUpload(ObjectId),
    /// Records the set's identity (feature level 8).
    SetIdentity(SetIdentity),
    /// Makes the set the owner of all objects in its directory (feature level 8).
    Claim,
    /// Answers a queue's request with the messages that the leader now has in memory, in position order. The ascending first positions
    /// name the earlier portions that stay in the window (feature level 8).
    AddPortion(QueueId, Vec<PositionRun>, Vec<Position>),
}

variants!(TierAction {
    0 => SetHome(home),
    1 => Renew(found, next),
    2 => Add(object, first, last),
    3 => Relocate(old, new),
    4 => Rewrite(old, index, new),
    5 => Discard(id),
    6 => Sweep(ids),
    7 => Forget(ids),
    8 => Fetched(queue, runs),
    9 => Close(queues),
    10 => SetFingerprints(report),
    11 => SetOwner(owner),
    12 => AddToken(found, next),
    13 => BeginUpload(id),
    14 => SetIdentity(identity),
    15 => Claim,
    16 => AddPortion(queue, runs, kept),
});

impl TierState {
    pub(crate) fn set_home(&mut self, home: Option<TierHome>) {
        if self.in_bucket().next().is_none() {
            // The uploads in progress go to the old directory.
            self.round += Self::UPLOAD_ROUNDS;
            self.home = home;
            self.tokens.clear();
            self.released.clear();
            self.uploads.clear();
        }
    }

    pub(crate) fn release_failed_uploads(&mut self) {
        while let Some(&id) = self.uploads.first().filter(|id| self.is_too_old(**id)) {
            self.uploads.remove(&id);
            self.released.insert(id, self.round);
        }
    }

    pub(crate) fn add_token(&mut self, found: Option<u64>, next: u64) {
        self.tokens.push_front(next);
        if self.tokens.len() > TOKENS_MAX
            && let Some(oldest) = self.tokens.iter().rposition(|token| Some(*token) != found)
        {
            self.tokens.remove(oldest);
        }
    }

    /// Changes the place of an object, and releases the bytes in its old place.
    pub(crate) fn set_place(&mut self, id: ObjectId, place: ObjectPlace) {
        let Some(UsedObject { object, .. }) = self.objects.get_mut(&id) else {
            return;
        };
        match std::mem::replace(&mut object.place, place) {
            ObjectPlace::Bucket => _ = self.released.insert(id, self.round),
            ObjectPlace::Log(index) => _ = self.in_log.remove(&index),
            ObjectPlace::Discarded => {}
        }
        if let ObjectPlace::Log(index) = place {
            self.in_log.insert(
                index,
                object.bytes.div_ceil(TierObject::CHUNK_BYTES.into()) as u32,
            );
        }
    }

    pub(crate) fn accepts(&self, object: TierObject) -> bool {
        !self.knows(object.id)
            && (object.place != ObjectPlace::Bucket
                || (self.home.is_some()
                    && object.id.owner == self.owner
                    && !self.is_too_old(object.id)))
    }

    /// Adds a range, and its object if that is new. `index` is the current entry.
    pub(crate) fn insert(
        &mut self,
        object: TierObject,
        index: u64,
        first: u64,
        range: TieredRange,
    ) {
        let last = range.last;
        self.ranges.insert(
            first,
            TieredRange {
                object: object.id,
                ..range
            },
        );
        if let Some(used) = self.objects.get_mut(&object.id) {
            (used.first, used.last) = (used.first.min(first), used.last.max(last));
            return;
        }
        self.uploads.remove(&object.id);
        let unplaced = TierObject {
            place: ObjectPlace::Discarded,
            ..object
        };
        self.objects.insert(
            object.id,
            UsedObject {
                object: unplaced,
                first,
                last,
                full_count: u64::MAX,
            },
        );
        self.set_place(
            object.id,
            if matches!(object.place, ObjectPlace::Log(_)) {
                ObjectPlace::Log(index)
            } else {
                object.place
            },
        );
    }

    /// Releases an object, and returns its ranges.
    pub(crate) fn remove(&mut self, id: ObjectId) -> Vec<(u64, TieredRange)> {
        let starts: Vec<_> = self.ranges_of(id).collect();
        self.set_place(id, ObjectPlace::Discarded);
        self.objects.remove(&id);
        starts
            .iter()
            .filter_map(|(first, _)| self.ranges.remove_entry(first))
            .collect()
    }

    /// Returns whether a transfer's step may refer to this object.
    pub(crate) fn accepts_reference(&self, reference: &ObjectReference) -> bool {
        self.accepts(reference.object) || self.object(reference.object.id) == Some(reference.object)
    }

    /// Makes the entry of a transfer's step a range.
    pub(crate) fn add_reference(
        &mut self,
        index: u64,
        reference: &ObjectReference,
        step: (SetId, SlotLayout),
    ) {
        let moves = [&reference.moves[..], &[step]].concat();
        self.insert(
            reference.object,
            index,
            index,
            TieredRange {
                last: index,
                object: reference.object.id,
                moves,
            },
        );
    }
}
