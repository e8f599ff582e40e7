//! The objects that a broker set may delete (feature level 8).
//!
//! Each owner ID has a subdirectory. A set that may be a copy takes a new owner ID, and *inherits* the objects in the other
//! subdirectories. Another cluster may need those, so the set deletes them only after an operator has claimed them.

use std::collections::{BTreeMap, BTreeSet};

use super::TierState;
use super::object::{ObjectId, OwnerId};
use leveret_base::{NodeId, fields};

/// The facts that tell a broker set from a rescued, recovered or renamed copy of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SetIdentity {
    /// The number of its rescues and recoveries.
    pub epoch: u64,
    /// The node names of its members.
    pub names: BTreeMap<NodeId, String>,
}

impl SetIdentity {
    /// Returns whether this is still the set that had the `earlier` identity. Members may have been added and removed since.
    #[must_use]
    pub fn continues(&self, earlier: &Self) -> bool {
        let is_unchanged = |(node, name)| earlier.names.get(node).is_none_or(|old| old == name);
        self.epoch == earlier.epoch && self.names.iter().all(is_unchanged)
    }
}

/// The part of the [`TierState`] that feature level 8 adds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ownership {
    pub(super) identity: Option<SetIdentity>,
    /// Whether the set owns all subdirectories.
    pub(super) is_claimed: bool,
}

fields!(SetIdentity { epoch, names });
fields!(Ownership {
    identity,
    is_claimed
});

impl TierState {
    /// Returns the identity that a leader has recorded.
    #[must_use]
    pub fn identity(&self) -> Option<&SetIdentity> {
        self.ownership.identity.as_ref()
    }

    /// Returns the epoch that a leader of release 0.4.0 has recorded, or 0.
    #[must_use]
    pub fn epoch_at_level_7(&self) -> u64 {
        self.fingerprints.epoch
    }

    pub(super) fn owns(&self, id: ObjectId) -> bool {
        self.ownership.is_claimed || id.owner == self.owner
    }

    /// Returns the objects that may be deleted now.
    pub fn deletable(&self) -> impl Iterator<Item = ObjectId> + '_ {
        self.expired().filter(|id| self.owns(*id))
    }

    /// Returns the inherited objects that the set would delete if they were its own.
    pub fn unclaimed(&self) -> impl Iterator<Item = ObjectId> + '_ {
        self.expired().filter(|id| !self.owns(*id))
    }

    fn expired(&self) -> impl Iterator<Item = ObjectId> + '_ {
        let released = self.released.iter();
        released.filter_map(|(id, round)| self.has_expired(*round).then_some(*id))
    }

    fn has_expired(&self, release_round: u64) -> bool {
        release_round + Self::DELETION_ROUNDS <= self.round
    }

    /// Returns whether an object is unknown, and too old to be a recent upload. At level 7, only other subdirectories have orphans.
    #[must_use]
    pub fn is_orphan(&self, id: ObjectId) -> bool {
        (id.owner != self.owner || self.identity().is_some())
            && self.is_too_old(id)
            && !self.knows(id)
    }

    /// Returns the inherited subdirectories that the set will never read again.
    #[must_use]
    pub fn unused_directories(&self) -> BTreeSet<OwnerId> {
        let mut unused = BTreeSet::from_iter(self.unclaimed().map(|id| id.owner));
        let released = self.released.iter();
        let readable =
            released.filter_map(|(id, round)| (!self.has_expired(*round)).then_some(*id));
        for id in readable.chain(self.in_bucket().map(|object| object.id)) {
            unused.remove(&id.owner);
        }
        unused
    }
}
