//! A backlog's parts of a [snapshot](crate::set::machine::snapshot). Each feature level has added its own section.

use super::{Backlog, PriorityLevel};
use leveret_base::coding::{CodecError, Reader, Stored};

impl Backlog {
    /// Returns a backlog from its part of the first section.
    pub(crate) fn from_stored(levels: Vec<PriorityLevel>, count: u64, bytes: u64) -> Self {
        Self {
            levels,
            count,
            bytes,
            ..Self::default()
        }
    }

    /// Writes the histories, with a queue's other state of level 2 in their middle.
    pub(crate) fn put_histories_around(
        &self,
        put_other: impl FnOnce(&mut Vec<u8>),
        out: &mut Vec<u8>,
    ) {
        self.last_history_offset.put(out);
        put_other(out);
        for level in &self.levels {
            level.history.put(out);
        }
    }

    pub(crate) fn get_histories_around<S: Stored>(
        &mut self,
        from: &mut Reader<'_>,
    ) -> Result<S, CodecError> {
        self.last_history_offset = Stored::get(from)?;
        let other = Stored::get(from)?;
        for level in &mut self.levels {
            level.history = Stored::get(from)?;
            let (count, bytes) = level
                .history
                .as_ref()
                .map_or((0, 0), |history| history.replay_size());
            self.replay_count += count;
            self.replay_bytes += bytes;
        }
        Ok(other)
    }

    pub(crate) fn put_tombstones(&self, out: &mut Vec<u8>) {
        for level in &self.levels {
            level.ready.tombstones.put(out);
        }
    }

    pub(crate) fn get_tombstones(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        for level in &mut self.levels {
            level.ready.tombstones = Stored::get(from)?;
        }
        Ok(())
    }

    pub(crate) fn put_paged_returned(&self, out: &mut Vec<u8>) {
        self.levels
            .iter()
            .for_each(|level| level.returned.put_later(out));
    }

    pub(crate) fn get_paged_returned(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        self.levels
            .iter_mut()
            .try_for_each(|level| level.returned.get_later(from))
    }

    pub(crate) fn put_sorted(&self, out: &mut Vec<u8>) {
        self.groups.put(out);
        self.levels.iter().for_each(|level| level.skipped.put(out));
    }

    pub(crate) fn get_sorted(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        self.groups = Stored::get(from)?;
        self.levels
            .iter_mut()
            .try_for_each(|level| Stored::get(from).map(|skipped| level.skipped = skipped))
    }

    pub(crate) fn put_lanes(&self, out: &mut Vec<u8>) {
        self.lanes.put(out);
    }

    pub(crate) fn get_lanes(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        self.lanes = Stored::get(from)?;
        Ok(())
    }
}
