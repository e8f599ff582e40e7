//! Finds the live messages in a range of log entries, so that the others can be removed from the disk.
//!
//! The search walks every index of every queue. [`LiveMap`] counts the same messages independently, and the result is returned only if
//! the two agree. An index that the search does not know can therefore waste disk space, but cannot lose a message.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::SetMachine;
use crate::set::consumers::Consumer;
use crate::set::index::{LiveMap, PageContext, PageError, Run, SortedRuns};
use crate::set::machine::parts::{LiveMessages, QueueView};
use crate::set::queue::{OutgoingMessages, Queue};
use leveret_base::{LiveRun, Position, PositionRun, QueueId};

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

/// Returns the lane of one priority level of a queue. Lanes are scattered, so that their sums rarely collide.
fn lane(queue: QueueId, level: usize) -> u64 {
    let mixed = (queue.0 << 8 | level as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (mixed ^ (mixed >> 32)).wrapping_mul(0xBF58_476D_1CE4_E5B9)
}

/// Splits overlapping runs, so that each message occurs once. The lane of a message in several queues is the sum of theirs.
pub(crate) fn merge(mut found: Vec<LiveRun>) -> Vec<LiveRun> {
    // Most of the input is in sorted sequences, which this sort only merges.
    found.sort_by_key(|live| live.run.first);
    let mut merged = Vec::new();
    // The end, lane and rank of each run that covers the position `at`.
    let mut covering: BinaryHeap<Reverse<(Position, u64, u32)>> = BinaryHeap::new();
    let (mut at, mut lanes, mut size) = (Position(0), 0u64, 0);
    for next in found.iter().map(Some).chain([None]) {
        let until = next.map_or(Position(u64::MAX), |next| next.run.first);
        while let Some(&Reverse((end, lane, rank))) = covering.peek() {
            let stop = end.min(until);
            if at < stop {
                let (first, count) = (at, (stop.0 - at.0) as u32);
                let (run, rank) = (
                    PositionRun { first, count },
                    if covering.len() == 1 { rank } else { 0 },
                );
                merged.push(LiveRun {
                    run,
                    size,
                    lane: lanes,
                    rank,
                });
                at = stop;
            }
            if end > until {
                break;
            }
            covering.pop();
            lanes = lanes.wrapping_sub(lane);
        }
        if let Some(next) = next {
            (at, lanes, size) = (until, lanes.wrapping_add(next.lane), next.size);
            covering.push(Reverse((next.run.end(), next.lane, next.rank)));
        }
    }
    merged
}

/// Collects runs, and merges them as they accumulate. Its memory therefore follows the messages, however many queues hold each.
#[derive(Default)]
pub struct FoundRuns {
    runs: Vec<LiveRun>,
    /// The number of runs after the last merge.
    merged: usize,
    next_rank: u32,
}

impl FoundRuns {
    const UNMERGED_MIN: usize = 1 << 16;

    fn add(&mut self, lane: u64, run: PositionRun, size: u32) {
        let rank = self.next_rank;
        self.next_rank = rank.saturating_add(1);
        self.push(LiveRun {
            run,
            size,
            lane,
            rank,
        });
    }

    /// Adds one queue's reference to a run.
    pub fn push(&mut self, live: LiveRun) {
        self.runs.push(live);
        if self.runs.len() >= 2 * self.merged + Self::UNMERGED_MIN {
            self.runs = merge(std::mem::take(&mut self.runs));
            self.merged = self.runs.len();
        }
    }

    /// Returns each message once, in position order.
    #[must_use]
    pub fn finish(self) -> Vec<LiveRun> {
        merge(self.runs)
    }
}

/// Passes the messages of each kind of index to `each`. It reads the pages that may hold some of entries `from..=to`.
struct LiveSearch<'a> {
    from: u64,
    to: u64,
    store: &'a mut PageContext,
    each: &'a mut dyn FnMut(u64, PositionRun, u32),
}

fn in_lane(each: &mut dyn FnMut(u64, PositionRun, u32), lane: u64) -> impl FnMut(&Run) {
    move |&Run {
              first, count, size, ..
          }| each(lane, PositionRun { first, count }, size)
}

impl LiveSearch<'_> {
    fn add_sorted(&mut self, lane: u64, runs: &SortedRuns) {
        let mut add = in_lane(self.each, lane);
        runs.visit(
            self.store,
            |_, page| page.overlaps(self.from, self.to),
            |piece| add(&piece.run),
        );
    }

    fn add_outgoing(&mut self, lane: u64, messages: &OutgoingMessages) {
        messages
            .all_runs()
            .for_each(|runs| self.add_sorted(lane, runs));
    }

    fn add_consumer(&mut self, consumer: &Consumer) {
        for (_, lease) in consumer.leases.all() {
            in_lane(self.each, lane(lease.queue, 0))(&lease.piece.run);
        }
        // These are about to be released.
        consumer
            .in_flight
            .iter()
            .map(|piece| &piece.run)
            .for_each(in_lane(self.each, 0));
    }

    fn add_waiting(&mut self, queue: &Queue) {
        let (from, to, first_lane) = (self.from, self.to, lane(queue.id(), 0));
        let pooled = queue
            .as_work()
            .into_iter()
            .flat_map(|queue| queue.pools().messages());
        pooled.for_each(|piece| in_lane(self.each, first_lane)(&piece.run));
        if let Some(stream) = queue.as_stream() {
            stream
                .index()
                .visit(from, to, self.store, in_lane(self.each, first_lane));
        }
        for (number, level) in queue.levels().iter().enumerate() {
            let lane = lane(queue.id(), number);
            level.sorted().for_each(|runs| self.add_sorted(lane, runs));
            level
                .ready
                .visit(from, to, self.store, in_lane(self.each, lane));
            if let Some(history) = &level.history {
                history
                    .retained
                    .visit(from, to, self.store, in_lane(self.each, lane));
            }
        }
        if let Some(delayed) = queue.delayed() {
            self.add_sorted(first_lane, delayed.runs());
        }
        for topic in queue.retained_topics() {
            (self.each)(
                first_lane,
                PositionRun::single(topic.position),
                topic.body_bytes,
            );
        }
    }
}

impl LiveMessages<'_> {
    /// Returns the live messages of entries `from_index..=to_index`, each once and in position order. Reads only the pages that may hold
    /// some, but walks all messages whose index is in memory.
    ///
    /// # Errors
    /// [`LiveSearchError`].
    pub fn live_positions(
        self,
        from_index: u64,
        to_index: u64,
    ) -> Result<Vec<LiveRun>, LiveSearchError> {
        Ok(self.search_live(from_index, to_index)?.0)
    }

    /// Like [`Self::live_positions`]. Also returns the number of the runs of other entries that it has walked.
    ///
    /// # Errors
    /// [`LiveSearchError`].
    pub fn search_live(
        self,
        first: u64,
        last: u64,
    ) -> Result<(Vec<LiveRun>, u64), LiveSearchError> {
        let mut wanted = FoundRuns::default();
        let passed =
            self.visit_references(first, last, |lane, run, size| wanted.add(lane, run, size))?;
        Ok((wanted.finish(), passed))
    }

    /// Calls `each` with the lane and the body size of every reference to a live message in entries `first..=last`. Returns the number of
    /// the runs of other entries that it has walked.
    ///
    /// # Errors
    /// [`LiveSearchError`]. The calls may then have been incomplete.
    pub fn visit_references(
        self,
        first: u64,
        last: u64,
        mut each: impl FnMut(u64, PositionRun, u32),
    ) -> Result<u64, LiveSearchError> {
        // Messages are counted in buckets of entries, so the search covers whole buckets.
        let (from, to) = LiveMap::whole_buckets(first, last);
        let (mut found, mut passed) = (0, 0);
        self.lists.context.store.query(|store| {
            self.visit_live(from, to, store, &mut |lane, run, size| {
                let index = run.first.index();
                if (from..=to).contains(&index) {
                    found += u64::from(run.count);
                }
                match (first..=last).contains(&index) {
                    true => each(lane, run, size),
                    false => passed += 1,
                }
            });
            self.visit_garbage(from, to, store, |run| found += u64::from(run.count));
        })?;
        match self.lists.context.live.count(from, to) {
            counted if counted == found => Ok(passed),
            counted => Err(LiveSearchError::Unaccounted { counted, found }),
        }
    }

    /// Calls `each` with the runs in entries `from..=to` that are still counted, but are never read again.
    pub(super) fn visit_garbage(
        self,
        from: u64,
        to: u64,
        store: &mut PageContext,
        mut each: impl FnMut(&Run),
    ) {
        for history in self.lists.context.garbage.histories() {
            history.visit(from, to, store, &mut each);
        }
        for page in self
            .lists
            .context
            .garbage
            .purged_pages()
            .iter()
            .chain(
                self.transfers
                    .arrivals
                    .values()
                    .flat_map(|arrival| arrival.index_pages()),
            )
            .filter(|page| page.overlaps(from, to))
        {
            let runs = store.read(page.id);
            runs.iter()
                .filter(|run| (from..=to).contains(&run.first.index()))
                .for_each(&mut each);
        }
    }

    /// Calls `each` with the lane and the body size of every reference to a message in entries `from..=to`, and of some outside them. A
    /// queue's messages come roughly in the order in which they will be read.
    pub(super) fn visit_live(
        self,
        from: u64,
        to: u64,
        store: &mut PageContext,
        each: &mut dyn FnMut(u64, PositionRun, u32),
    ) {
        let mut search = LiveSearch {
            from,
            to,
            store,
            each,
        };
        for state in self
            .transfers
            .frozen_states()
            .map(SetMachine::lists)
            .chain([self.lists])
        {
            state
                .all_outgoing()
                .for_each(|(id, letters)| search.add_outgoing(lane(id, 0), letters));
            state
                .context
                .consumers
                .values()
                .for_each(|consumer| search.add_consumer(consumer));
            state
                .queues
                .values()
                .for_each(|queue| search.add_waiting(queue));
        }
        for (position, size) in self.staged.messages() {
            (search.each)(0, PositionRun::single(position), size);
        }
        for (id, arrival) in &self.transfers.arrivals {
            for page in arrival.copied.iter().filter(|page| page.overlaps(from, to)) {
                search
                    .store
                    .read(page.id)
                    .iter()
                    .for_each(in_lane(search.each, lane(*id, 0)));
            }
        }
    }

    /// Returns the first position and the length of each maximal run of live messages in these entries.
    #[cfg(test)]
    pub(crate) fn live_runs(self, from_index: u64, to_index: u64) -> Vec<(Position, u32)> {
        let live = self.live_positions(from_index, to_index).unwrap();
        let runs = live.chunk_by(|one, next| one.run.end() == next.run.first);
        runs.map(|parts| {
            (
                parts[0].run.first,
                parts.iter().map(|part| part.run.count).sum(),
            )
        })
        .collect()
    }
}

impl QueueView<'_> {
    /// Like [`LiveMessages::visit_live`], for one queue and its consumers.
    pub(super) fn visit_queue(
        self,
        queue: &Queue,
        (from, to): (u64, u64),
        store: &mut PageContext,
        each: &mut dyn FnMut(u64, PositionRun, u32),
    ) {
        let mut search = LiveSearch {
            from,
            to,
            store,
            each,
        };
        if let Some(letters) = queue.dead_letters() {
            search.add_outgoing(0, letters);
        }
        let consumers = self.context.consumers.iter();
        let own = consumers
            .filter(|(id, one)| one.queue == queue.id() || queue.header().holders().contains(id));
        own.for_each(|(_, consumer)| search.add_consumer(consumer));
        search.add_waiting(queue);
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::set::MemoryPages;

    #[test]
    fn message_in_several_queues_occurs_once_in_a_lane_of_these_queues() {
        let live = |(index, slot, count, lane, rank)| {
            let (first, size) = (Position::new(index, slot), index as u32);
            let run = PositionRun { first, count };
            LiveRun {
                run,
                size,
                lane,
                rank,
            }
        };
        let found = [
            (4, 2, 3, 10, 7),
            (4, 0, 4, 1, 8),
            (4, 1, 1, 100, 9),
            (4, 5, 1, 1, 3),
            (9, 0, 2, 1, 2),
        ];
        let merged = [
            (4, 0, 1, 1, 8),
            (4, 1, 1, 101, 0),
            (4, 2, 2, 11, 0),
            (4, 4, 1, 10, 7),
            (4, 5, 1, 1, 3),
            (9, 0, 2, 1, 2),
        ];
        assert_eq!(merge(found.map(live).to_vec()), merged.map(live));
    }

    #[test]
    fn messages_in_many_queues_take_no_more_memory_than_in_a_few() {
        let mut found = FoundRuns::default();
        for lane in 1..=300 {
            for slot in 0..1000 {
                found.add(
                    lane,
                    PositionRun {
                        first: Position::new(1, slot),
                        count: 1,
                    },
                    slot,
                );
            }
            assert!(found.runs.len() < 2000 + FoundRuns::UNMERGED_MIN);
        }
        let merged = merge(found.runs)
            .into_iter()
            .map(|live| (live.size, live.lane));
        assert!(merged.eq((0..1000).map(|size| (size, 300 * 301 / 2))));
    }

    #[test]
    fn counted_message_that_no_index_holds_is_an_error() {
        let mut machine = SetMachine::new(Box::new(MemoryPages::default()));
        machine.context.live.add(Position::new(70, 0), 1);
        assert_eq!(machine.messages().live_positions(0, 63), Ok(Vec::new()));
        let (counted, found) = (1, 0);
        assert_eq!(
            machine.messages().live_positions(60, 65),
            Err(LiveSearchError::Unaccounted { counted, found })
        );
    }
}
