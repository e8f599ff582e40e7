//! Translates the positions, pages and times of a transferred queue into those of its new broker set.
//!
//! One entry of the target holds the messages of many entries of the source. Each of those gets the same number of slots, so the
//! translation is a formula for each step, and takes no memory for each message. It keeps the order of all positions.

use std::collections::BTreeMap;

use super::clock::ClockShift;
use super::pages::{PageRef, Run};
use leveret_base::coding::{CodecError, Reader, Translation};
use leveret_base::{Millis, Position, Timestamp, fields};

/// The slots that the source's entries `first..=last` have in one entry of the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SlotLayout {
    pub first: u64,
    pub last: u64,
    /// The slots of each entry. The last of them stays empty, so that runs of different entries are never joined.
    pub stride: u32,
}

fields!(SlotLayout {
    first,
    last,
    stride
});

impl SlotLayout {
    pub fn fits(self) -> bool {
        let slots = self
            .last
            .checked_sub(self.first)
            .and_then(|span| span.checked_add(1)?.checked_mul(self.stride.into()));
        slots.is_some_and(|slots| (1..=Position::SLOTS_MAX.into()).contains(&slots))
    }

    fn covers(self, run: &Run) -> bool {
        (self.first..=self.last).contains(&run.first.index())
            && run.first.slot() + run.count < self.stride
    }

    /// The inverse of [`Self::slot_of`].
    pub fn position_of(self, slot: u32) -> Position {
        Position::new(
            self.first + u64::from(slot / self.stride),
            slot % self.stride,
        )
    }

    /// Returns the new slot of a position from entry `first` on. A position that is not covered gets the empty slot before it.
    pub fn slot_of(self, position: Position) -> u32 {
        let slot = if position.index() > self.last {
            u32::MAX
        } else {
            position.slot()
        };
        (position.index().min(self.last) - self.first) as u32 * self.stride
            + slot.min(self.stride - 1)
    }
}

/// The places of everything that a transfer has copied.
#[derive(Debug, Default)]
pub(crate) struct Relocation {
    /// Each step's layout, with the index of its entry.
    pub(crate) entries: Vec<(SlotLayout, u64)>,
    /// The copy of each of the source's pages.
    pub(crate) pages: BTreeMap<u64, PageRef>,
    pub clock_shift: ClockShift,
    /// See [`OldRule::LongDurationsAreShifted`](crate::set::model::OldRule::LongDurationsAreShifted). Set before each use.
    pub shifts_long_durations: bool,
}

fields!(
    Relocation {
        entries,
        pages,
        clock_shift
    } + { shifts_long_durations }
);

impl Translation for Relocation {
    fn time(&self, old: Timestamp) -> Timestamp {
        self.clock_shift.apply(old)
    }

    fn duration(&self, old: Millis) -> Millis {
        match self.shifts_long_durations {
            true => Millis(self.time(Timestamp(old.0)).0),
            false => old,
        }
    }

    /// Translates any position. That of a message which was not copied becomes one at which no message is.
    fn position(&self, old: Position) -> Position {
        self.entry_of(old).map_or(Position(0), |(layout, index)| {
            Position::new(index, layout.slot_of(old))
        })
    }
}

impl Relocation {
    fn entry_of(&self, position: Position) -> Option<(SlotLayout, u64)> {
        let after = self
            .entries
            .partition_point(|(layout, _)| layout.first <= position.index());
        Some(self.entries[after.checked_sub(1)?])
    }

    pub fn run(&self, old: Run) -> Result<Run, CodecError> {
        let (layout, index) = self
            .entry_of(old.first)
            .filter(|(layout, _)| layout.covers(&old))
            .ok_or(CodecError::Inconsistent)?;
        Ok(Run {
            first: Position::new(index, layout.slot_of(old.first)),
            expires_at: self.clock_shift.apply(old.expires_at),
            ..old
        })
    }

    pub fn page(&self, old: u64) -> Result<PageRef, CodecError> {
        self.pages
            .get(&old)
            .copied()
            .ok_or(CodecError::Inconsistent)
    }
}

/// Returns the copy of a page, if the reader translates a transferred queue.
pub(crate) fn relocated(page: PageRef, from: &Reader<'_>) -> Result<PageRef, CodecError> {
    from.translation::<Relocation>()
        .map_or(Ok(page), |to| to.page(page.id))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn positions_keep_their_order_and_only_copied_ones_get_a_used_slot() {
        let layouts = [(3, 5, 4), (9, 9, 2)].map(|(first, last, stride)| SlotLayout {
            first,
            last,
            stride,
        });
        let relocation = Relocation {
            entries: layouts.into_iter().zip([70, 72]).collect(),
            ..Relocation::default()
        };
        let translate = |(index, slot)| relocation.position(Position::new(index, slot));
        assert!(
            (0..12)
                .flat_map(|index| (0..6).map(move |slot| (index, slot)))
                .map(translate)
                .is_sorted()
        );
        let expected = [(0, 0), (70, 6), (70, 7), (70, 11), (72, 0)]
            .map(|(index, slot)| Position::new(index, slot));
        assert_eq!(
            [(2, 1), (4, 2), (4, 5), (7, 0), (9, 0)].map(translate),
            expected
        );
    }
}
