//! The encoding of [`OutgoingMessages`] in snapshots.

use super::{OutgoingMessages, key_of, piece_of, reason_of};
use crate::set::index::SortedRuns;
use leveret_base::Timestamp;
use leveret_base::coding::{CodecError, Reader, Stored};

/// The parts that later feature levels have added.
#[derive(Clone, Copy)]
pub(crate) enum ListSection {
    /// Level 7: the expiry times, the acceptances and the pages.
    Details,
    /// Level 8: the sources, and the lists of single targets.
    Sources,
    /// Level 9: the counts of the messages that no queue has stored.
    Unstored,
}

/// This is all that a snapshot has below feature level 7.
impl Stored for OutgoingMessages {
    fn put(&self, out: &mut Vec<u8>) {
        self.runs.front().len().put(out);
        for (id, piece) in self.runs.front().iter() {
            (id.0, (piece.run.first, reason_of(&piece), piece.run.size)).put(out);
        }
        (self.bytes, self.next_id).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let (mut runs, count) = (Vec::new(), from.varint()?);
        for _ in 0..count {
            let (id, (position, reason, size)) = Stored::get(from)?;
            runs.push((key_of(id), piece_of(position, reason, size, Timestamp(0))));
        }
        let (bytes, next_id) = Stored::get(from)?;
        Ok(Self {
            runs: SortedRuns::of(runs),
            count,
            bytes,
            next_id,
            ..Self::default()
        })
    }
}

impl OutgoingMessages {
    pub fn has_section(&self, section: ListSection) -> bool {
        match section {
            ListSection::Details => !self.is_empty(),
            ListSection::Sources => !self.sources.is_empty(),
            ListSection::Unstored => !self.unstored.is_empty(),
        }
    }

    pub fn put_section(&self, section: ListSection, out: &mut Vec<u8>) {
        match section {
            ListSection::Details => {
                (self.runs.front().iter()).for_each(|(_, piece)| piece.run.expires_at.put(out));
                self.count.put(out);
                self.accepted.put(out);
                self.runs.put_later(out);
            }
            ListSection::Sources => {
                self.sources.put(out);
                self.waiting.put(out);
                self.shared.put(out);
                self.waiting.values().for_each(|list| list.put_later(out));
            }
            ListSection::Unstored => {
                self.unstored.put(out);
                self.unstored.put_later(out);
            }
        }
    }

    pub fn get_section(
        &mut self,
        section: ListSection,
        from: &mut Reader<'_>,
    ) -> Result<(), CodecError> {
        match section {
            ListSection::Details => {
                let times = self.runs.front().iter().map(|_| Timestamp::get(from));
                let times: Vec<Timestamp> = times.collect::<Result<_, _>>()?;
                self.set_expiry_times(times);
                (self.count, self.accepted) = Stored::get(from)?;
                self.runs.get_later(from)
            }
            ListSection::Sources => {
                (self.sources, self.waiting, self.shared) = Stored::get(from)?;
                self.index_shared();
                self.waiting
                    .values_mut()
                    .try_for_each(|list| list.get_later(from))
            }
            ListSection::Unstored => {
                self.unstored = Stored::get(from)?;
                self.unstored.get_later(from)
            }
        }
    }
}
