//! A queue's state during a [move](crate::set::model::part).
//!
//! From feature level 7 on, a partition withholds its newer messages until other partitions have delivered the older ones. A *hold* begins
//! at a position. The partition gets one each time that publishers switch to it, and delivers only the messages before the first. The
//! coordinator releases the holds of all partitions in the order of their IDs.
//!
//! In a queue with message groups, the first hold can be narrowed to the groups that have older messages elsewhere.

use std::collections::BTreeMap;

use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Limit, Position, fields};

const HOLDS_MAX: Limit<usize> = Limit::new(1024, 2);
/// The start of a hold that does not exist.
pub(crate) const NO_HOLD: Position = Position(u64::MAX);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct PartFlags {
    /// The epoch of the last change applied.
    epoch: u64,
    sealed: bool,
    held: bool,
    /// The queue was moved here from another broker set.
    moved_in: bool,
}

fields!(PartFlags {
    epoch,
    sealed,
    held,
    moved_in
});

/// A partition that was held below level 7 has no entry for that, and withholds everything.
#[derive(Default)]
struct PartHolds {
    /// The first position of each hold, by its ID.
    starts: BTreeMap<u64, Position>,
    last_release: Option<u64>,
    /// The only groups to which the first hold still applies.
    awaited_groups: Option<Vec<u32>>,
}

fields!(PartHolds {
    starts,
    last_release,
    awaited_groups
});

/// The role of a queue's partition in this broker set.
#[derive(Default)]
pub(crate) struct Partition {
    flags: PartFlags,
    holds: Option<Box<PartHolds>>,
    /// While it is held and refuses publishes at its length limits: the number and the size of other partitions' messages that count too.
    others_size: Option<(u64, u64)>,
}

impl Partition {
    pub fn epoch(&self) -> u64 {
        self.flags.epoch
    }

    pub fn enter_epoch(&mut self, epoch: u64) {
        self.flags.epoch = self.flags.epoch.max(epoch);
    }

    pub fn is_sealed(&self) -> bool {
        self.flags.sealed
    }

    pub fn set_sealed(&mut self, is_sealed: bool) {
        self.flags.sealed = is_sealed;
    }

    pub fn is_held(&self) -> bool {
        self.flags.held
    }

    /// Whether the partition has only a hold from before level 7.
    pub fn is_wholly_held(&self) -> bool {
        self.is_held() && self.hold_count() == 0
    }

    pub fn has_moved_in(&self) -> bool {
        self.flags.moved_in
    }

    pub fn hold_count(&self) -> usize {
        self.holds.as_ref().map_or(0, |holds| holds.starts.len())
    }

    /// Returns the ID and the start of the first hold.
    pub fn first_hold(&self) -> Option<(u64, Position)> {
        self.is_held().then(|| {
            let first = self
                .holds
                .as_ref()
                .and_then(|holds| holds.starts.first_key_value());
            first.map_or((0, Position(0)), |(id, start)| (*id, *start))
        })
    }

    /// Returns the position before which no message is held.
    pub fn released_until(&self) -> Position {
        self.first_hold().map_or(NO_HOLD, |(_, start)| start)
    }

    /// Returns the position from which no message of any group is delivered.
    #[inline]
    pub fn withheld_from(&self) -> Position {
        match &self.holds {
            Some(holds) if holds.awaited_groups.is_some() => {
                holds.starts.values().nth(1).copied().unwrap_or(NO_HOLD)
            }
            _ => self.released_until(),
        }
    }

    /// Whether the partition withholds its newer messages, and delivers the older ones.
    #[inline]
    pub fn is_partly_held(&self) -> bool {
        self.withheld_from() != NO_HOLD && !self.is_wholly_held()
    }

    pub fn last_release(&self) -> Option<u64> {
        self.holds
            .as_ref()
            .map_or((!self.is_held()).then_some(0), |holds| holds.last_release)
    }

    /// Opens the partition for publishes, and holds them.
    pub fn hold(&mut self) {
        (self.flags.sealed, self.flags.held, self.flags.moved_in) = (false, true, true);
    }

    /// Like [`Self::hold`], for the messages from `start` on. Returns false if there are too many holds.
    pub fn add_hold(&mut self, id: u64, start: Position) -> bool {
        let first = self.first_hold();
        // The queue is returning to a partition that is sealed.
        let last_release = (first.is_none() && self.is_sealed()).then_some(0);
        let holds = self.holds.get_or_insert_with(|| {
            Box::new(PartHolds {
                last_release,
                ..PartHolds::default()
            })
        });
        if holds.starts.len() >= HOLDS_MAX.get() {
            return false;
        }
        holds.starts.extend(first);
        holds.starts.entry(id).or_insert(start);
        self.hold();
        true
    }

    /// Removes the holds up to this ID. Returns false if there was none.
    pub fn release(&mut self, last: u64) -> bool {
        if self.first_hold().is_none_or(|(first, _)| first > last) {
            return false;
        }
        if let Some(holds) = &mut self.holds {
            while let Some(hold) = holds
                .starts
                .first_entry()
                .filter(|hold| *hold.key() <= last)
            {
                holds.last_release = Some(hold.remove_entry().0);
            }
            holds.awaited_groups = None;
        }
        self.flags.held = self.hold_count() > 0;
        self.others_size.take_if(|_| !self.flags.held);
        true
    }

    pub fn awaited_groups(&self) -> Option<&[u32]> {
        self.holds.as_ref()?.awaited_groups.as_deref()
    }

    /// Narrows the first hold to these groups. Returns false if it has no start.
    pub fn await_groups(&mut self, groups: Vec<u32>) -> bool {
        let holds = self.holds.as_mut().filter(|holds| !holds.starts.is_empty());
        holds
            .map(|holds| holds.awaited_groups = Some(groups))
            .is_some()
    }

    /// Whether it has ever had a hold with a start.
    pub fn has_had_start(&self) -> bool {
        self.holds.is_some()
    }

    pub fn others_size(&self) -> (u64, u64) {
        self.others_size.unwrap_or_default()
    }

    pub fn count_others(&mut self, size: Option<(u64, u64)>) {
        self.others_size = size.filter(|_| self.is_held());
    }

    /// Whether it has state of feature level 6.
    pub fn has_flags(&self) -> bool {
        self.flags != PartFlags::default()
    }

    pub fn put_flags(&self, out: &mut Vec<u8>) {
        self.flags.put(out);
    }

    pub fn get_flags(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        Stored::get(from).map(|flags| self.flags = flags)
    }

    /// Whether it has state of feature level 7.
    pub fn has_holds(&self) -> bool {
        self.others_size.is_some() || self.holds.is_some()
    }

    pub fn put_holds(&self, out: &mut Vec<u8>) {
        self.others_size.put(out);
        self.holds.put(out);
    }

    pub fn get_holds(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        Stored::get(from).map(|stored| (self.others_size, self.holds) = stored)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn holds_are_released_in_the_order_of_their_ids() {
        let mut part = Partition::default();
        assert!(part.add_hold(3, Position(30)) && part.add_hold(5, Position(50)));
        part.count_others(Some((1, 10)));
        assert!(!part.release(2));
        assert!(part.release(4));
        assert_eq!(
            (
                part.withheld_from(),
                part.last_release(),
                part.others_size()
            ),
            (Position(50), Some(3), (1, 10))
        );
        assert!(part.release(5));
        assert_eq!(
            (part.is_held(), part.withheld_from(), part.others_size()),
            (false, NO_HOLD, (0, 0))
        );
    }

    #[test]
    fn awaited_groups_narrow_only_the_first_hold() {
        let mut part = Partition::default();
        assert!(part.add_hold(3, Position(30)) && part.add_hold(5, Position(50)));
        assert!(part.await_groups(vec![7]));
        assert_eq!(
            (part.released_until(), part.withheld_from()),
            (Position(30), Position(50))
        );
        assert!(part.release(3));
        assert_eq!(part.awaited_groups(), None);
    }

    #[test]
    fn hold_from_before_level_7_withholds_everything_until_it_is_released() {
        let mut part = Partition::default();
        part.hold();
        assert!(part.is_wholly_held() && part.add_hold(4, Position(40)));
        assert_eq!(part.first_hold(), Some((0, Position(0))));
        assert!(part.release(0) && part.is_partly_held());
    }
}
