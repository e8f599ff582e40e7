//! Finds [picked](crate::set::machine::pick) messages wherever they wait in their queue, and removes them from there.

use std::collections::BTreeSet;

use super::WorkQueue;
use crate::set::backlog::{History, ReadyIndex};
use crate::set::index::{NEVER, PageContext, Piece, Run, SortedRuns};
use crate::set::queue::context::QueueContext;
use leveret_base::{Position, Timestamp};

/// The most pages of undelivered and retained messages that one command reads.
const PAGES_MAX: usize = 256;

/// Where a message was found.
#[derive(Clone, Copy)]
pub(crate) enum Location {
    /// Among the returned messages.
    Returned,
    /// Among the messages restored by a rewind.
    Replay,
    /// Among the messages that were never delivered.
    Undelivered,
    /// Among the delayed messages, with this due time.
    Delayed(Timestamp),
}

/// A search for messages.
struct Search<'a> {
    /// The positions that have not been found yet.
    wanted: BTreeSet<Position>,
    pages: usize,
    store: &'a mut PageContext,
    found: Vec<(Piece, Location)>,
}

impl Search<'_> {
    /// Finds the wanted messages in a run. `piece` builds each result from a one-message run and its index in `run`.
    fn run(&mut self, run: &Run, location: Location, piece: impl Fn(Run, u32) -> Piece) {
        let end = run.first.plus(run.count);
        while let Some(&first) = self.wanted.range(run.first..end).next() {
            self.wanted.remove(&first);
            let before = (first.0 - run.first.0) as u32;
            let one = Run {
                first,
                count: 1,
                ..*run
            };
            self.found.push((piece(one, before), location));
        }
    }

    /// Whether a page covering these entries may hold a wanted message and is within the page budget, which is then charged.
    fn should_read_page(&mut self, index_min: u64, index_max: u64) -> bool {
        let ends = Position::new(index_min, 0)..Position::new(index_max + 1, 0);
        let should_read_page = self.pages > 0 && self.wanted.range(ends).next().is_some();
        self.pages -= usize::from(should_read_page);
        should_read_page
    }

    /// Searches delayed or returned messages. `location` gets their due time.
    fn sorted(&mut self, runs: &SortedRuns, location: impl Fn(Timestamp) -> Location) {
        for region in runs.regions() {
            let reads_page = region
                .page()
                .is_some_and(|page| page.may_hold(&self.wanted));
            for (due, piece) in region.runs(self.store, reads_page) {
                if self.wanted.is_empty() {
                    return;
                }
                self.run(&piece.run, location(due), |one, before| {
                    piece.slice(one, before)
                });
            }
        }
    }

    /// Searches the ready index of a priority level. `offset` is the history offset of its first message, if messages are retained.
    fn ready(&mut self, level: u8, ready: &ReadyIndex, mut offset: Option<u64>) {
        // Tombstoned messages are somewhere else, or deleted.
        let tombstoned = self.wanted.intersection(&ready.tombstones).copied();
        let tombstoned: Vec<Position> = tombstoned.collect();
        for offset in &tombstoned {
            self.wanted.remove(offset);
        }
        for run in ready.head.iter() {
            self.search_undelivered(level, &run, &mut offset);
        }
        for page in &ready.middle {
            if self.should_read_page(page.index_min, page.index_max) {
                for run in self.store.read(page.id) {
                    self.search_undelivered(level, &run, &mut offset);
                }
            } else if let Some(offset) = &mut offset {
                *offset += page.messages;
            }
        }
        for run in ready.tail.iter() {
            self.search_undelivered(level, &run, &mut offset);
        }
        self.wanted.extend(tombstoned);
    }

    fn search_undelivered(&mut self, level: u8, run: &Run, offset: &mut Option<u64>) {
        let first = *offset;
        self.run(run, Location::Undelivered, |one, before| Piece {
            history_offset: first.map_or(0, |first| first + u64::from(before)),
            ..Piece::new(one, level)
        });
        if let Some(offset) = offset {
            *offset += u64::from(run.count);
        }
    }

    /// Searches the messages of a priority level that a rewind restored.
    fn replay(&mut self, level: u8, history: &History) {
        let Some(replay) = &history.replay else {
            return;
        };
        let retained = &history.retained;
        let mut ranges = Vec::new();
        let decoded = retained.head().iter().chain(retained.tail());
        ranges.extend(decoded.map(|span| (span.offset, span.end())));
        for page in retained.pages() {
            if self.should_read_page(page.index_min, page.index_max) {
                ranges.push((page.offset, page.offset + page.messages));
            }
        }
        ranges.sort_unstable();
        for (mut next, end) in ranges {
            next = next.max(replay.next);
            while next < end.min(replay.end)
                && let Some(span) = retained.find(next, self.store)
            {
                next = span.end();
                let wanted = self
                    .wanted
                    .range(span.run.first..span.run.first.plus(span.run.count));
                let wanted: Vec<Position> = wanted.copied().collect();
                for first in wanted {
                    let offset = span.offset + (first.0 - span.run.first.0);
                    if !replay.contains(offset) {
                        continue;
                    }
                    self.wanted.remove(&first);
                    let run = Run {
                        first,
                        count: 1,
                        expires_at: NEVER,
                        ..span.run
                    };
                    let piece = Piece {
                        acquired: 1,
                        history_offset: offset,
                        ..Piece::new(run, level)
                    };
                    self.found.push((piece, Location::Replay));
                }
            }
        }
    }
}

impl WorkQueue {
    /// Gives a leased message a due time, like one that was picked while it was delayed.
    pub fn delay_requeue(&mut self, position: Position, due: leveret_base::Timestamp) {
        self.tracked.mark_picked(position, due);
    }

    /// Finds the unleased messages among `wanted`, in queue order.
    pub fn find(
        &self,
        wanted: BTreeSet<Position>,
        store: &mut PageContext,
    ) -> Vec<(Piece, Location)> {
        let mut search = Search {
            wanted,
            pages: PAGES_MAX,
            store,
            found: Vec::new(),
        };
        for (at, level) in self.backlog.levels().iter().enumerate().rev() {
            let at = at as u8;
            level
                .sorted()
                .for_each(|runs| search.sorted(runs, |_| Location::Returned));
            if let Some(history) = &level.history {
                search.replay(at, history);
            }
            let first_undelivered = level
                .history
                .as_ref()
                .map(|history| history.first_undelivered);
            search.ready(at, &level.ready, first_undelivered);
        }
        search.sorted(self.delayed.runs(), Location::Delayed);
        let mut found = search.found;
        if self.backlog.is_sorted() {
            // A sorted backlog is in publish order, with the delayed messages last.
            found.sort_by_key(|(piece, location)| match location {
                Location::Delayed(_) => Position(u64::MAX),
                _ => piece.run.first,
            });
        }
        found
    }

    /// Removes a message from where it was found.
    pub fn remove_found(&mut self, piece: &Piece, location: Location, context: &mut QueueContext) {
        let position = piece.run.first;
        match location {
            Location::Delayed(due) => {
                self.take_delayed(due, position, context);
                self.update_key(piece, Timestamp(0), context.store.get_mut());
                self.tracked.mark_picked(position, due);
            }
            Location::Returned => {
                _ = self.backlog.remove_sorted(
                    (piece.level, piece.run.group),
                    position,
                    &mut context.backlog(),
                )
            }
            Location::Replay => self.backlog.remove_replayed(piece, &mut context.backlog()),
            Location::Undelivered => self
                .backlog
                .remove_undelivered(piece, &mut context.backlog()),
        }
    }
}
