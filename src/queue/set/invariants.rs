//! What must hold after every command, checked the slow way. For tests: O(everything).

use std::collections::{BTreeSet, VecDeque};

use super::lease::Piece;
use super::machine::SetMachine;
use super::pages::NEVER;
use super::past::Past;
use super::queue::Queue;
use super::ready::{PageRef, whole};
use super::stream::{Span, Stream};
use super::{Credit, Overflow, receiver_of};
use leveret_base::{Position, QueueId, SessionId, limits};

impl SetMachine {
    /// Panics with the values of whatever does not hold.
    pub(super) fn check(&self) {
        assert_eq!(self.fault(), None);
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
            let (mut ready, mut ready_bytes) = (0, 0);
            let (mut again, mut kept) = (0, 0);
            if let Some(stream) = &queue.stream {
                (ready, ready_bytes) = check_stream(stream, &mut add);
                live += stream.middle.iter().map(|page| page.messages).sum::<u64>();
            }
            for level in &queue.levels {
                let mut runs: Vec<_> = level.returned.values().map(|p| p.run).collect();
                let struck = &level.ready.struck;
                let mut own: Vec<_> = level.ready.head.iter().chain(&level.ready.tail).collect();
                let first = level.ready.head.front();
                assert!(first.is_none_or(|run| !struck.contains(&run.first)));
                let pages = level.ready.middle.iter();
                let (opened, pages): (Vec<&PageRef>, Vec<&PageRef>) =
                    pages.partition(|page| page.may_hold(struck));
                let mut store = self.ground.store.lock();
                let opened: Vec<_> = opened.iter().flat_map(|page| store.read(page.id)).collect();
                own.extend(&opened);
                for run in own {
                    whole(struck, *run, &mut |run| runs.push(run));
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
                if let Some(past) = &level.past {
                    assert_eq!(past.kept.next - past.fresh, level.ready.messages());
                    let (count, bytes) = check_again(past);
                    ready += count;
                    ready_bytes += bytes;
                    again += count;
                    kept += past.kept.size().0;
                }
            }
            assert_eq!(queue.again, again, "queue {id}");
            live += kept;
            assert_eq!(
                (queue.ready, queue.ready_bytes),
                (ready, ready_bytes),
                "queue {id}"
            );
            let mut delayed = 0;
            for (_, piece) in queue.delayed.iter() {
                add(piece.run.first, piece.run.count);
                delayed += u64::from(piece.run.count);
            }
            assert_eq!(queue.delayed_count, delayed);
            if queue.places == 0 && queue.levels.iter().all(|level| level.past.is_none()) {
                let dead = queue.outbox.values();
                dead.for_each(|(position, ..)| add(*position, 1));
            } else {
                // A dead letter that has not gone may have come again.
                live += queue.outbox.len() as u64;
            }
            assert_eq!(
                queue.outbox_bytes,
                queue.outbox.values().map(|o| u64::from(o.2)).sum::<u64>()
            );
            assert!(queue.readers.hungry.is_empty(), "queue {id}");
            let leased: Vec<Piece> = self.leased(*id);
            if queue.is_stream() {
                live += leased.iter().map(|p| u64::from(p.run.count)).sum::<u64>();
            } else {
                leased.iter().for_each(|p| add(p.run.first, p.run.count));
            }
            self.check_tracked(queue);
            queue.check_groups(&leased);
            let unsettled = leased.iter().map(|p| u64::from(p.run.count)).sum::<u64>();
            assert_eq!(queue.unsettled, unsettled, "queue {id}");
            assert_eq!(
                queue.unsettled_bytes,
                leased.iter().map(|p| p.run.bytes()).sum::<u64>()
            );
            live += seen.len() as u64;
            for (sum, part) in
                sums.iter_mut()
                    .zip([ready, unsettled, queue.attached.len() as u64, 1])
            {
                *sum += part;
            }
            if !queue.is_stream()
                && queue.config.overflow == Overflow::DropHead
                && let Some(max) = queue.config.max_length
            {
                let own = ready - again;
                assert!(own <= max, "{own} ready, at most {max}");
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
        let on_way = self.ground.consumers.values().flat_map(|c| c.on_way.iter());
        live += on_way.map(|piece| u64::from(piece.run.count)).sum::<u64>();
        let readers = self.ground.consumers.values().filter(|c| c.reads);
        live += readers.map(|reader| reader.unsettled).sum::<u64>();
        live += self
            .ground
            .litter
            .iter()
            .map(|kept| kept.size().0)
            .sum::<u64>();
        assert_eq!(self.live().total(), live);
        self.check_consumers();
    }

    /// What is tracked is what was received and came back, wherever it is now.
    fn check_tracked(&self, queue: &Queue) {
        let mut tracked = BTreeSet::new();
        let mut add = |piece: &Piece, least: u32| {
            if piece.receives >= least {
                tracked.extend((0..piece.run.count).map(|slot| piece.run.first.plus(slot)));
            }
        };
        let levels = queue.levels.iter();
        let returned = levels.flat_map(|level| level.returned.values());
        let waits = returned.chain(queue.delayed.came_back());
        waits.for_each(|piece| add(piece, 1));
        for (id, consumer) in &self.ground.consumers {
            let own = u32::from(*id == receiver_of(queue.id));
            let leases = consumer.leases.all().map(|(_, lease)| lease);
            let leases = leases.filter(|lease| lease.queue == queue.id);
            leases.for_each(|lease| add(&lease.piece, 1 + own));
        }
        let known: BTreeSet<_> = queue.tracked.keys().copied().collect();
        assert_eq!(known, tracked, "queue {}", queue.id);
    }

    fn leased(&self, queue: QueueId) -> Vec<Piece> {
        let consumers = self.ground.consumers.values().filter(|c| !c.reads);
        let leases = consumers.flat_map(|c| c.leases.all().map(|(_, lease)| lease));
        leases
            .filter(|lease| lease.queue == queue)
            .map(|lease| lease.piece)
            .collect()
    }

    /// Whether a ready message is there that a consumer may have.
    fn any_free(&self, queue: &Queue) -> bool {
        if queue.groups.is_none() {
            return queue.ready > 0;
        }
        let mut store = self.ground.store.lock();
        let mut levels = queue.levels.iter();
        levels.any(|level| {
            let ready = &level.ready;
            let mut runs: Vec<_> = ready.head.iter().chain(&ready.tail).copied().collect();
            runs.extend(ready.middle.iter().flat_map(|page| store.read(page.id)));
            let mut own: Vec<_> = level.returned.values().map(|piece| piece.run).collect();
            for run in runs {
                whole(&ready.struck, run, &mut |run| own.push(run));
            }
            own.iter().any(|run| !queue.holds_back(run.group))
        })
    }

    fn check_consumers(&self) {
        for (id, consumer) in &self.ground.consumers {
            let held = consumer
                .leases
                .all()
                .map(|(_, l)| u64::from(l.piece.run.count))
                .sum::<u64>();
            assert_eq!(consumer.unsettled, held, "consumer {id}");
            if let (Credit::Prefetch(limit), false) = (consumer.credit, consumer.getter) {
                assert!(
                    consumer.no_ack || held <= u64::from(limit + limits::LEASES_AHEAD_MAX),
                    "consumer {id} holds {held}"
                );
            }
            if let Some(at) = consumer.leases.earliest().filter(|at| *at != NEVER) {
                assert!(
                    consumer.armed.is_some_and(|armed| armed <= at),
                    "consumer {id} is not armed"
                );
            }
            let member = (consumer.session, consumer.channel, *id);
            let unowned = consumer.outlived || *id == receiver_of(consumer.queue);
            let outlived = unowned && consumer.session == SessionId(0);
            assert!(
                self.members.contains(&member) != outlived,
                "consumer {id} has no session"
            );
            let queue = self.queues.get(&consumer.queue);
            let Some(queue) = queue.filter(|_| consumer.attached) else {
                continue;
            };
            if consumer.reads {
                assert!(
                    consumer.room() == 0 || queue.readers.waiting.contains(id),
                    "consumer {id} could have more of the past"
                );
                continue;
            }
            if let Some(stream) = &queue.stream {
                let at = consumer.cursor.map(|at| at.max(stream.first()));
                let behind = at.is_some_and(|at| at < stream.next);
                assert!(
                    !behind || consumer.room() == 0,
                    "consumer {id} could have more of the stream"
                );
                continue;
            }
            let limited = consumer.limited && !consumer.no_ack;
            let heir = queue.heir.is_none_or(|heir| heir == *id);
            let turn = !queue.config.single_active || (queue.active == Some(*id) && heir);
            let delivers = !queue.withholds(&self.ground);
            let waiting = turn && delivers && !limited && self.any_free(queue);
            let next = queue.top().filter(|_| waiting && queue.contended.is_none());
            if next.is_some_and(|level| queue.config.goes_ahead(level)) {
                assert!(
                    queue.only_taker() != Some(*id) || consumer.room_ahead() == 0,
                    "consumer {id} could have a message ahead"
                );
            }
            assert!(
                !waiting || consumer.room() == 0,
                "consumer {id} could have a ready message"
            );
        }
    }
}

/// What is to come again is kept, and counted; how much it is.
fn check_again(past: &Past) -> (u64, u64) {
    let Some(again) = &past.again else {
        return (0, 0);
    };
    assert!(again.next >= past.kept.first(), "{again:?} is not kept");
    assert!(again.end <= past.fresh && again.left > 0, "{again:?}");
    let skipped = again.skips.iter();
    let skipped: u64 = skipped.map(|(_, (count, _))| u64::from(*count)).sum();
    assert_eq!(again.left, again.end - again.next - skipped);
    (again.left, again.left_bytes)
}

/// Offsets touch from the first to the next; the messages and bytes there are. Gives what is decoded to `add`.
fn check_stream(stream: &Stream, add: &mut dyn FnMut(Position, u32)) -> (u64, u64) {
    let (mut next, mut bytes) = (stream.first(), 0);
    let mut spans = |list: &VecDeque<Span>, next: &mut u64| {
        for span in list {
            assert_eq!(span.offset, *next);
            *next = span.end();
            bytes += span.run.bytes();
            add(span.run.first, span.run.count);
        }
    };
    spans(&stream.head, &mut next);
    let mut paged = 0;
    for page in &stream.middle {
        assert_eq!(page.offset, next);
        next += page.messages;
        paged += page.bytes;
    }
    spans(&stream.tail, &mut next);
    assert_eq!(next, stream.next);
    (stream.next - stream.first(), bytes + paged)
}
