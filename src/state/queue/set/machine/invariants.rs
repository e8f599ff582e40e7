//! Exhaustive checks of the invariants that hold after every command. They walk the entire state, so only tests and the simulation run
//! them.

#![allow(clippy::unwrap_used, reason = "a violated invariant must panic")]

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::SetMachine;
use crate::set::backlog::{History, for_each_live_run};
use crate::set::consumers::receiver_of;
use crate::set::index::{
    NEVER, OffsetRun, PageRef, Piece, RUNS_MAX, Run, SortedRuns, StreamIndex, Timer,
};
use crate::set::machine::parts::QueueView;
use crate::set::model::{Credit, Overflow};
use crate::set::queue::{Queue, WorkQueue};
use leveret_base::{ConsumerId, Millis, Position, QueueId, limits};

impl SetMachine {
    /// Runs [`Self::check`] once after each restore and each handover of a queue.
    pub fn check_if_replaced(&self) {
        if self.needs_check.swap(false, Ordering::Relaxed) {
            self.check();
        }
    }

    /// Panics with the offending values if an invariant is violated.
    pub fn check(&self) {
        assert_eq!(self.page_error(), None);
        let mut live = 0;
        let mut sums = [0u64; 4];
        for (id, queue) in &self.queues {
            let mut seen = BTreeSet::new();
            let mut add = |first: Position, count: u32| {
                for slot in 0..count {
                    assert!(
                        seen.insert(first.plus(slot)),
                        "{first:?}+{slot} is in {id} twice"
                    );
                }
            };
            let (stats, leased) = (queue.stats(), self.view().leased(*id, |_| true));
            let unsettled = leased.iter().map(|p| u64::from(p.run.count)).sum::<u64>();
            let unsettled_bytes = leased.iter().map(|p| p.run.bytes()).sum::<u64>();
            assert_eq!(
                (stats.unsettled, stats.unsettled_bytes),
                (unsettled, unsettled_bytes),
                "queue {id}"
            );
            live += match &**queue {
                Queue::Work(queue) => {
                    leased.iter().for_each(|p| add(p.run.first, p.run.count));
                    self.view().check_work_queue(queue, &mut add)
                }
                Queue::Stream(stream) => {
                    assert_eq!(
                        check_stream(stream.index(), &mut add),
                        (stats.ready, stats.ready_bytes),
                        "queue {id}"
                    );
                    unsettled
                        + stream
                            .index()
                            .pages()
                            .iter()
                            .map(|page| page.messages)
                            .sum::<u64>()
                }
                Queue::Shard(_) => queue.retained_topics().count() as u64,
            };
            let mut delayed = 0;
            for piece in queue
                .delayed()
                .iter()
                .flat_map(|delayed| self.view().pieces(delayed.runs()))
            {
                add(piece.run.first, piece.run.count);
                delayed += u64::from(piece.run.count);
            }
            assert_eq!(stats.delayed, delayed);
            live += seen.len() as u64;
            for (sum, part) in
                sums.iter_mut()
                    .zip([stats.ready, unsettled, stats.consumers.into(), 1])
            {
                *sum += part;
            }
        }
        let totals = self.totals();
        assert_eq!(
            sums,
            [
                totals.ready,
                totals.unsettled,
                totals.consumers,
                totals.queues
            ]
        );
        let in_flight = self
            .context
            .consumers
            .values()
            .flat_map(|c| c.in_flight.iter());
        live += in_flight
            .map(|piece| u64::from(piece.run.count))
            .sum::<u64>();
        let readers = self.context.consumers.values().filter(|c| c.read_only);
        live += readers.map(|reader| reader.unsettled).sum::<u64>();
        live += self
            .context
            .garbage
            .histories()
            .iter()
            .map(|retained| retained.size().0)
            .sum::<u64>();
        for (id, letters) in self.lists().all_outgoing() {
            let sum = |(count, bytes), piece: Piece| (count + 1, bytes + piece.run.bytes());
            assert_eq!(
                letters
                    .lists()
                    .flat_map(|(_, runs)| self.view().pieces(runs))
                    .fold((0, 0), sum),
                (letters.count(), letters.bytes()),
                "queue {id}"
            );
        }
        for (id, letters) in &self.detached {
            assert!(
                (!letters.is_empty() || id.committed_target().is_some())
                    && super::work_queue(&self.queues, *id).is_none(),
                "queue {id}"
            );
            live += letters.all_runs().map(SortedRuns::messages).sum::<u64>();
        }
        live += self.staged.messages().count() as u64;
        let purged = self.context.garbage.purged_pages();
        live += purged.iter().map(|page| page.messages).sum::<u64>();
        assert!(purged.is_empty() || self.context.garbage.deadline().is_some());
        // The search below also counts the messages of frozen and arriving queues.
        if self.pending_transfers().next().is_none() {
            assert_eq!(self.live().total(), live);
        }
        for frozen in self.transfers.frozen_states() {
            frozen.context.consumers.check();
        }
        // Tests with long backlogs would take too long.
        if live < 2 * RUNS_MAX as u64 || self.page_ids().next().is_none() {
            self.messages().live_positions(0, u64::MAX).unwrap();
        }
        self.context.consumers.check();
        self.view().check_consumers();
    }
}

impl QueueView<'_> {
    /// Passes the waiting messages to `add`, except the delayed ones. Returns the number of references that it has not passed.
    fn check_work_queue(self, queue: &WorkQueue, add: &mut dyn FnMut(Position, u32)) -> u64 {
        let (id, mut live) = (queue.header().id(), 0);
        let (mut ready, mut ready_bytes) = (0, 0);
        let (mut replay, mut retained) = (0, 0);
        for level in queue.backlog().levels() {
            let mut runs: Vec<_> = level
                .sorted()
                .flat_map(|runs| self.pieces(runs))
                .map(|p| p.run)
                .collect();
            assert_eq!(level.ready.messages, level.ready.count_messages());
            let tombstones = &level.ready.tombstones;
            let mut own: Vec<_> = level.ready.in_memory().collect();
            let first = level.ready.head.front();
            assert!(first.is_none_or(|run| !tombstones.contains(&run.first)));
            let pages = level.ready.middle.iter();
            let (opened, pages): (Vec<&PageRef>, Vec<&PageRef>) =
                pages.partition(|page| page.may_hold(tombstones));
            own.extend(opened.iter().flat_map(|page| self.read_page(page)));
            for run in own {
                for_each_live_run(tombstones, run, &mut |run| runs.push(run));
            }
            for run in runs {
                ready += u64::from(run.count);
                ready_bytes += run.bytes();
                add(run.first, run.count);
            }
            for page in pages {
                ready += page.messages;
                ready_bytes += page.bytes;
                live += page.messages;
            }
            if let Some(history) = &level.history {
                assert_eq!(
                    history.retained.next_offset() - history.first_undelivered,
                    level.ready.messages
                );
                let (count, bytes) = check_replay(history);
                ready += count;
                ready_bytes += bytes;
                replay += count;
                retained += history.retained.size().0;
            }
        }
        assert_eq!(queue.backlog().replay_len(), replay, "queue {id}");
        live += retained;
        assert_eq!(
            (queue.backlog().len(), queue.backlog().bytes()),
            (ready, ready_bytes),
            "queue {id}"
        );
        queue
            .pools()
            .messages()
            .for_each(|piece| add(piece.run.first, piece.run.count));
        for pool in queue.pools().iter() {
            assert_eq!(
                pool.messages()
                    .map(|piece| u64::from(piece.run.count))
                    .sum::<u64>(),
                pool.count(),
                "queue {id}"
            );
        }
        // A rewind may have restored a message that is also a pending dead letter.
        live += queue
            .dead_letters()
            .all_runs()
            .map(SortedRuns::messages)
            .sum::<u64>();
        if !queue.backlog().has_discarded_history()
            && queue
                .backlog()
                .levels()
                .iter()
                .all(|level| level.history.is_none())
        {
            // A dead letter may wait for several targets.
            let lists = queue.dead_letters().lists();
            let letters = lists.flat_map(|(_, runs)| self.pieces(runs));
            let distinct: BTreeSet<_> = letters.map(|piece| piece.run.first).collect();
            distinct.iter().for_each(|first| add(*first, 1));
            live -= distinct.len() as u64;
        }
        let readers_may_wait = queue.config().pause.is_paused();
        assert!(
            readers_may_wait || !queue.readers().has_runnable(),
            "queue {id}"
        );
        self.check_tracked(queue);
        let mut locking = self.leased(id, |holder| queue.locks_groups(holder));
        locking.extend(
            self.pieces(queue.delayed().runs())
                .filter(|piece| piece.acquired > 0 && queue.config().delay_locks_group(piece)),
        );
        queue.backlog().check_groups(&locking);
        if queue.config().overflow == Overflow::DropHead
            && !queue.may_exceed_limit(self.context)
            && let Some(max) = queue.config().max_length
        {
            let own = ready - replay;
            assert!(own <= max, "{own} ready, at most {max}");
        }
        live
    }

    /// Checks that the tracked messages are exactly those that were received and returned, wherever they are now.
    fn check_tracked(self, queue: &WorkQueue) {
        let mut tracked = BTreeSet::new();
        let mut add = |piece: &Piece, least: u32| {
            if piece.receives >= least {
                tracked.extend((0..piece.run.count).map(|slot| piece.run.first.plus(slot)));
            }
        };
        let waits = queue.sorted_runs().flat_map(|runs| self.pieces(runs));
        waits.for_each(|piece| add(&piece, 1));
        for (id, consumer) in self.context.consumers.iter() {
            let own = u32::from(*id == receiver_of(queue.header().id()));
            let leases = consumer.leases.all().map(|(_, lease)| lease);
            let leases = leases.filter(|lease| lease.queue == queue.header().id());
            leases.for_each(|lease| add(&lease.piece, 1 + own));
        }
        let known: BTreeSet<_> = queue.tracked().receipts().keys().copied().collect();
        assert_eq!(known, tracked, "queue {}", queue.header().id());
    }

    fn leased(self, queue: QueueId, is_wanted: impl Fn(ConsumerId) -> bool) -> Vec<Piece> {
        let consumers = self
            .context
            .consumers
            .iter()
            .filter(|(id, c)| !c.read_only && is_wanted(**id));
        let leases = consumers.flat_map(|(_, c)| c.leases.all().map(|(_, lease)| lease));
        leases
            .filter(|lease| lease.queue == queue)
            .map(|lease| lease.piece)
            .collect()
    }

    fn pieces(self, runs: &SortedRuns) -> impl Iterator<Item = Piece> + use<> {
        let mut pieces = Vec::new();
        let read = self
            .context
            .store
            .query(|store| runs.visit(store, |_, _| true, |piece| pieces.push(piece)));
        assert_eq!((read, runs.is_empty()), (Ok(()), pieces.is_empty()));
        assert_eq!(
            runs.messages(),
            pieces
                .iter()
                .map(|piece| u64::from(piece.run.count))
                .sum::<u64>()
        );
        pieces.into_iter()
    }

    fn read_page(self, page: &PageRef) -> Vec<Run> {
        let runs = self.context.store.query(|store| store.read(page.id));
        runs.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Whether any ready message can be delivered.
    fn has_deliverable(self, queue: &WorkQueue) -> bool {
        // A search for an unlocked group, or the expiry of the first messages, may be unfinished. The timer of an adopted queue may have
        // become due while the queue was frozen.
        let (id, now) = (queue.header().id(), self.context.now);
        let continues = self.queues[&id].deadlines().any(|(at, timer)| {
            (timer == Timer::Limits(id) && at <= now.plus(Millis(1)))
                || (timer == Timer::MessageExpiry(id) && at <= now)
        });
        if continues || queue.allowance(self.context) == 0 {
            return false;
        }
        if !queue.backlog().is_sorted() {
            return !queue.backlog().is_empty();
        }
        let mut levels = queue.backlog().levels().iter();
        levels.any(|level| {
            let ready = &level.ready;
            let mut runs: Vec<_> = ready.in_memory().collect();
            runs.extend(ready.middle.iter().flat_map(|page| self.read_page(page)));
            let mut own: Vec<_> = level
                .sorted()
                .flat_map(|runs| self.pieces(runs))
                .map(|piece| piece.run)
                .collect();
            for run in runs {
                for_each_live_run(&ready.tombstones, run, &mut |run| own.push(run));
            }
            own.iter().any(|run| {
                self.context
                    .store
                    .query(|store| {
                        queue
                            .backlog()
                            .group_allowance(run.group, self.context.now, store)
                    })
                    .unwrap()
                    > 0
            })
        })
    }

    fn check_consumers(self) {
        for (id, consumer) in self.context.consumers.iter() {
            let held = consumer
                .leases
                .all()
                .map(|(_, l)| u64::from(l.piece.run.count))
                .sum::<u64>();
            let is_settling = self.context.unfinished.has_consumer(consumer.queue, *id);
            assert_eq!(consumer.unsettled, held, "consumer {id}");
            if let (Credit::Prefetch(limit), false) =
                (consumer.credit, consumer.is_get_holder() || is_settling)
            {
                assert!(
                    consumer.no_ack || held <= u64::from(limit + limits::LEASES_AHEAD_MAX),
                    "consumer {id} holds {held}"
                );
            }
            assert!(!is_settling || self.context.garbage.deadline().is_some());
            if let Some(at) = consumer
                .leases
                .earliest()
                .filter(|at| *at != NEVER && !is_settling)
            {
                assert!(
                    consumer.armed.is_some_and(|armed| armed <= at),
                    "consumer {id} is not armed"
                );
            }

            let unowned = is_settling
                || consumer.keep_leases
                || !consumer.leases.prepared.is_empty()
                || *id == receiver_of(consumer.queue);
            assert!(
                consumer.session.is_some() || unowned,
                "consumer {id} has no session"
            );
            let queue = self.queues.get(&consumer.queue);
            let Some(queue) = queue.filter(|_| consumer.is_subscribed()) else {
                continue;
            };
            if queue.config().pause.is_paused() || self.context.tier.windows.is_waiting(queue.id())
            {
                continue;
            }
            if let Some(stream) = queue.as_stream().map(|stream| stream.index()) {
                let at = consumer.cursor.map(|at| at.max(stream.first()));
                let behind = at.is_some_and(|at| at < stream.next_offset());
                assert!(
                    !behind || consumer.available_credit() == 0,
                    "consumer {id} has capacity for more stream messages"
                );
                continue;
            }
            let queue = queue.as_work().unwrap();
            if consumer.read_only {
                assert!(
                    consumer.available_credit() == 0 || queue.readers().is_waiting(*id),
                    "consumer {id} has capacity for more retained messages"
                );
                continue;
            }
            let limited = consumer.limited && !consumer.no_ack;
            let eligible = !queue.config().single_active || queue.sole_consumer() == Some(*id);
            let delivers = !(queue.delivery_wait(self.context).is_some()
                || queue.header().part().is_held()
                || queue.pools().serve(consumer.pipe));
            let waiting = eligible && delivers && !limited && self.has_deliverable(queue);
            let next = queue.backlog().next_level(queue.config()).filter(|_| {
                waiting && queue.recalls().awaited().is_none() && queue.pools().is_empty()
            });
            if next.is_some_and(|level| queue.config().allows_reserving(level)) {
                assert!(
                    queue.sole_consumer() != Some(*id) || consumer.read_ahead_capacity() == 0,
                    "consumer {id} has read-ahead capacity left"
                );
            }
            assert!(
                !waiting || consumer.available_credit() == 0,
                "consumer {id} has capacity for a ready message of queue {}: {:?}, {:?}",
                consumer.queue,
                queue.stats(),
                queue.config()
            );
        }
    }
}

/// Checks that the messages to replay are retained and counted correctly. Returns their count and bytes.
fn check_replay(history: &History) -> (u64, u64) {
    let Some(replay) = &history.replay else {
        return (0, 0);
    };
    assert!(
        replay.next >= history.retained.first(),
        "{replay:?} is not retained"
    );
    assert!(
        replay.end <= history.first_undelivered && replay.remaining > 0,
        "{replay:?}"
    );
    let skipped = replay.skips.iter();
    let skipped: u64 = skipped.map(|(_, (count, _))| u64::from(*count)).sum();
    assert_eq!(replay.remaining, replay.end - replay.next - skipped);
    (replay.remaining, replay.remaining_bytes)
}

/// Checks that a stream's offsets skip only whole pages, and returns its message count and bytes. Passes the decoded runs to `add`.
fn check_stream(stream: &StreamIndex, add: &mut dyn FnMut(Position, u32)) -> (u64, u64) {
    let (mut next, mut size) = (stream.first(), (0, 0));
    let mut follow = |offset: u64, count: u64, bytes: u64| {
        assert_eq!(offset, stream.skip_removed(next));
        (next, size) = (offset + count, (size.0 + count, size.1 + bytes));
    };
    let mut decoded = |span: &OffsetRun| {
        add(span.run.first, span.run.count);
        (span.offset, u64::from(span.run.count), span.run.bytes())
    };
    let mut parts: Vec<_> = stream.head().iter().map(&mut decoded).collect();
    parts.extend(
        stream
            .pages()
            .iter()
            .map(|page| (page.offset, page.messages, page.bytes)),
    );
    parts.extend(stream.tail().iter().map(decoded));
    parts
        .into_iter()
        .for_each(|(offset, count, bytes)| follow(offset, count, bytes));
    assert_eq!(next, stream.next_offset());
    size
}
