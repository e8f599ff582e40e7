//! Finds the live messages in a range of log entries, so that the others can be removed from the disk.
//!
//! The search walks every index of every queue. [`LiveMap`] counts the same messages independently, and the result is returned only if
//! the two agree. An index that the search does not know can therefore waste disk space, but cannot lose a message.

use leveret_base::Position;

use super::machine::SetMachine;
use super::page_access::PageContext;
use super::pages::Run;
use super::{LiveMap, PageError};

/// The live messages of a range of entries. A message that is in several queues counts once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LivePositions {
    /// The first position and the length of each run of consecutive slots, in ascending order.
    pub runs: Vec<(Position, u32)>,
    /// The size of the bodies in each run.
    pub body_bytes: Vec<u64>,
}

/// The reason why the live messages are unknown. Any message may then be live.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LiveSearchError {
    /// An index page cannot be read.
    #[error(transparent)]
    Page(#[from] PageError),
    /// The search and the count disagree.
    #[error("{counted} messages are counted as live, but {found} were found")]
    Unaccounted {
        /// The number according to [`LiveMap`].
        counted: u64,
        /// The number in the indexes.
        found: u64,
    },
}

/// Consecutive messages: the first position, their number, and the body size of each.
type SizedRun = (Position, u32, u32);

impl LivePositions {
    fn merge(mut found: Vec<SizedRun>) -> Self {
        found.sort_unstable();
        let mut live = Self::default();
        for (first, count, size) in found {
            let added = match live.runs.last_mut() {
                Some((start, have))
                    if start.index() == first.index() && first.0 <= start.0 + u64::from(*have) =>
                {
                    let added = ((first.0 - start.0) as u32 + count).saturating_sub(*have);
                    *have += added;
                    added
                }
                _ => {
                    live.runs.push((first, count));
                    live.body_bytes.push(0);
                    count
                }
            };
            if let Some(bytes) = live.body_bytes.last_mut() {
                *bytes += u64::from(added) * u64::from(size);
            }
        }
        live
    }
}

impl SetMachine {
    /// Returns the live messages of entries `from_index..=to_index`. Reads only the pages that may hold some, but walks all messages whose
    /// index is in memory.
    ///
    /// # Errors
    /// [`LiveSearchError`].
    pub fn live_positions(
        &self,
        from_index: u64,
        to_index: u64,
    ) -> Result<LivePositions, LiveSearchError> {
        // Messages are counted in buckets of entries, so the search covers whole buckets.
        let (from, to) = LiveMap::whole_buckets(from_index, to_index);
        let (mut wanted, mut found) = (Vec::new(), 0);
        self.context.store.query(|store| {
            self.visit_live(from, to, store, &mut |run @ (first, count, _)| {
                if (from..=to).contains(&first.index()) {
                    found += u64::from(count);
                }
                if (from_index..=to_index).contains(&first.index()) {
                    wanted.push(run);
                }
            });
            // Garbage is still counted, but is never read again.
            for history in &self.context.garbage {
                history.visit(from, to, store, |run| found += u64::from(run.count));
            }
        })?;
        match self.context.live.count(from, to) {
            counted if counted == found => Ok(LivePositions::merge(wanted)),
            counted => Err(LiveSearchError::Unaccounted { counted, found }),
        }
    }

    /// Calls `each` for every reference to a message in entries `from..=to`, and for some outside them.
    fn visit_live(
        &self,
        from: u64,
        to: u64,
        store: &mut PageContext,
        each: &mut dyn FnMut(SizedRun),
    ) {
        let dead_letters = self.queues.values().map(|queue| queue.dead_letters());
        for letters in dead_letters.chain(self.orphaned.values()) {
            letters
                .iter()
                .for_each(|(position, _, size)| each((position, 1, size)));
        }
        let mut add = |run: &Run| each((run.first, run.count, run.size));
        for queue in self.queues.values() {
            if let Some(stream) = queue.stream() {
                stream.visit(from, to, store, &mut add);
            }
            for level in queue.backlog().levels() {
                level.ready.visit(from, to, store, &mut add);
                level.returned.values().for_each(|piece| add(&piece.run));
                if let Some(history) = &level.history {
                    history.retained.visit(from, to, store, &mut add);
                }
            }
            let pooled = queue.pool().into_iter().flat_map(|pool| pool.messages());
            pooled.for_each(|piece| add(&piece.run));
            let delayed = queue.delayed().runs().iter();
            delayed.for_each(|(_, piece)| add(&piece.run));
        }
        for consumer in self.context.consumers.values() {
            let leases = consumer.leases.all();
            leases.for_each(|(_, lease)| add(&lease.piece.run));
            consumer.in_flight.iter().for_each(|piece| add(&piece.run));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::set::MemoryPages;

    #[test]
    fn message_in_several_queues_counts_once() {
        let at = Position::new;
        let found = vec![
            (at(4, 2), 3, 10),
            (at(4, 0), 4, 10),
            (at(4, 1), 1, 10),
            (at(4, 5), 1, 700),
            (at(9, 0), 2, 1),
        ];
        let live = LivePositions::merge(found);
        assert_eq!(live.runs, [(at(4, 0), 6), (at(9, 0), 2)]);
        assert_eq!(live.body_bytes, [750, 2]);
    }

    #[test]
    fn counted_message_that_no_index_holds_is_an_error() {
        let mut machine = SetMachine::new(Box::new(MemoryPages::default()));
        machine.context.live.add(Position::new(70, 0), 1);
        assert_eq!(machine.live_positions(0, 63), Ok(LivePositions::default()));
        let (counted, found) = (1, 0);
        assert_eq!(
            machine.live_positions(60, 65),
            Err(LiveSearchError::Unaccounted { counted, found })
        );
    }
}
