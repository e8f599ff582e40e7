//! The objects that a broker set has inherited from its earlier owner IDs, or has found under the owner ID of another cluster.
//!
//! Another cluster may need them, so the set never deletes one. Each owner ID has a subdirectory. When the set uses little of one, its
//! leader copies the rest to the current subdirectory. An operator can then delete the old one as a whole.

use std::collections::BTreeMap;

use super::TierState;
use super::object::{ObjectId, OwnerId, TierObject};

/// The number of a subdirectory's objects in each state.
#[derive(Clone, Copy, Default)]
struct DirectoryUse {
    used: usize,
    released: usize,
    /// The released objects that no reader needs any longer.
    expired: usize,
}

impl TierState {
    /// Returns the inherited objects that the set would delete if they were its own.
    pub fn unused_inherited(&self) -> impl Iterator<Item = ObjectId> + '_ {
        self.expired().filter(|id| id.owner != self.owner)
    }

    /// Returns the subdirectories that the set will never read again, with the number of their objects.
    #[must_use]
    pub fn unused_directories(&self) -> BTreeMap<OwnerId, usize> {
        let directories = self.inherited_directories().into_iter();
        directories
            .filter(|(_, one)| one.used == 0 && one.expired == one.released)
            .map(|(owner, one)| (owner, one.expired))
            .collect()
    }

    /// Returns the used objects of the inherited subdirectories of which the set uses less than a quarter.
    #[must_use]
    pub fn objects_to_copy(&self) -> Vec<TierObject> {
        let mut sparse = self.inherited_directories();
        sparse.retain(|_, one| 3 * one.used < one.expired);
        self.in_bucket()
            .filter(|object| sparse.contains_key(&object.id.owner))
            .collect()
    }

    /// Returns those that have a released object.
    fn inherited_directories(&self) -> BTreeMap<OwnerId, DirectoryUse> {
        let mut all = BTreeMap::<OwnerId, DirectoryUse>::new();
        for id in self.released.keys().filter(|id| id.owner != self.owner) {
            all.entry(id.owner).or_default().released += 1;
        }
        if all.is_empty() {
            return all;
        }
        for id in self.unused_inherited() {
            all.entry(id.owner).or_default().expired += 1;
        }
        for object in self.in_bucket() {
            all.entry(object.id.owner).and_modify(|one| one.used += 1);
        }
        all
    }
}
