//! Consumers and what is leased to them.
//!
//! A lease run is neighbours of one delivery with one deadline. Deadlines of plain leases rise with the delivery
//! number, so the first one is the earliest and an ack moves no timer; a lease that was extended, or whose
//! deadline would fall before the last, lives in an ordered structure of its own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::command::{Credit, Overdue};
use super::effect::Delivery;
use super::pages::{NEVER, Run};
use leveret_base::{ConsumerId, Millis, PipeId, Position, QueueId, SessionId, limits};

/// A run with its history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub run: Run,
    pub acquired: u32,
    pub failed: u32,
    pub level: u8,
    /// Place of the first in what the level keeps ([`super::past`]), 0 if it does not.
    pub place: u64,
    /// How often it was received without a connection, and when for the first time.
    pub receives: u32,
    pub received: Millis,
}

/// The place of the message `count` behind the one at `place`.
fn place_after(place: u64, count: u32) -> u64 {
    match place {
        0 => 0,
        place => place + u64::from(count),
    }
}

impl Piece {
    /// A run that was never handed out, in a queue that keeps nothing.
    pub fn new(run: Run, level: u8) -> Self {
        Self {
            run,
            acquired: 0,
            failed: 0,
            level,
            place: 0,
            receives: 0,
            received: Millis(0),
        }
    }

    pub fn joins(&self, next: &Self) -> bool {
        self.run.joins(&next.run)
            && self.acquired == next.acquired
            && self.failed == next.failed
            && self.level == next.level
            && (self.receives, self.received) == (next.receives, next.received)
            && next.place == place_after(self.place, self.run.count)
    }

    /// What `consumer` hears of it, numbered from `first_no`.
    pub fn delivery(&self, consumer: ConsumerId, first_no: u64) -> Delivery {
        Delivery {
            consumer,
            first_no,
            first: self.run.first,
            count: self.run.count,
            size: self.run.size,
            redelivered: self.acquired > 0,
            acquired: self.acquired,
            failed: self.failed,
            ahead: false,
            offset: None,
        }
    }

    /// What `run`, which begins behind `before` of its messages, is of it.
    pub fn part(&self, run: Run, before: u32) -> Self {
        Self {
            run,
            place: place_after(self.place, before),
            ..*self
        }
    }

    /// Cuts off and returns the first `count`, fewer than it has.
    pub fn split(&mut self, count: u32) -> Self {
        assert!(count < self.run.count, "{count} of {}", self.run.count);
        let mut front = *self;
        front.run.count = count;
        self.run.first = self.run.first.plus(count);
        self.run.count -= count;
        self.place = place_after(self.place, count);
        front
    }
}

/// A run of leased messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeasedRun {
    pub queue: QueueId,
    pub piece: Piece,
    pub deadline: Millis,
}

/// What a consumer holds, by delivery number.
#[derive(Clone, Debug, Default)]
pub(super) struct Leases {
    pub plain: BTreeMap<u64, LeasedRun>,
    pub extended: BTreeMap<u64, LeasedRun>,
    pub by_deadline: BTreeSet<(Millis, u64)>,
    pub last_deadline: Millis,
}

impl Leases {
    pub fn is_empty(&self) -> bool {
        self.plain.is_empty() && self.extended.is_empty()
    }

    pub fn push(&mut self, no: u64, lease: LeasedRun) {
        if lease.deadline < self.last_deadline && !self.plain.is_empty() {
            self.push_extended(no, lease);
            return;
        }
        self.last_deadline = lease.deadline;
        if let Some(mut last) = self.plain.last_entry() {
            let start = *last.key();
            let old = last.get_mut();
            if start + u64::from(old.piece.run.count) == no
                && old.queue == lease.queue
                && old.deadline == lease.deadline
                && old.piece.joins(&lease.piece)
            {
                old.piece.run.count += lease.piece.run.count;
                return;
            }
        }
        self.plain.insert(no, lease);
    }

    pub fn push_extended(&mut self, no: u64, lease: LeasedRun) {
        self.by_deadline.insert((lease.deadline, no));
        self.extended.insert(no, lease);
    }

    /// The earliest deadline.
    pub fn earliest(&self) -> Option<Millis> {
        let plain = self.plain.first_key_value().map(|(_, l)| l.deadline);
        let extended = self.by_deadline.first().map(|(at, _)| *at);
        match (plain, extended) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }

    /// The entry of the message with the lowest number.
    pub fn first(&self) -> Option<u64> {
        let firsts = [&self.plain, &self.extended].map(BTreeMap::first_key_value);
        let first = firsts.into_iter().flatten().min_by_key(|(no, _)| **no);
        first.map(|(_, lease)| lease.piece.run.first.index())
    }

    /// Takes the leases of `first ..= last`, in order of number.
    pub fn take(&mut self, first: u64, last: u64, out: &mut Vec<(u64, LeasedRun)>) {
        take_range(&mut self.plain, first, last, out, &mut |_, _, _| {});
        if !self.extended.is_empty() {
            let order = &mut self.by_deadline;
            take_range(
                &mut self.extended,
                first,
                last,
                out,
                &mut |no, lease, rest| {
                    order.remove(&(lease.deadline, no));
                    for no in rest.into_iter().flatten() {
                        order.insert((lease.deadline, no));
                    }
                },
            );
            out.sort_unstable_by_key(|(no, _)| *no);
        }
    }

    /// Where the message of this number is, if its lease runs.
    pub fn position(&self, no: u64) -> Option<Position> {
        let in_run = |leases: &BTreeMap<u64, LeasedRun>| {
            let (first, lease) = leases.range(..=no).next_back()?;
            let run = lease.piece.run;
            let at = u32::try_from(no - first).ok()?;
            (at < run.count).then(|| run.first.plus(at))
        };
        in_run(&self.plain).or_else(|| in_run(&self.extended))
    }

    /// Takes one lease that ends at or before `at`.
    pub fn take_due(&mut self, at: Millis) -> Option<(u64, LeasedRun)> {
        if let Some(&(deadline, no)) = self.by_deadline.first()
            && deadline <= at
        {
            self.by_deadline.pop_first();
            return self.extended.remove_entry(&no);
        }
        let (_, first) = self.plain.first_key_value()?;
        if first.deadline <= at {
            self.plain.pop_first()
        } else {
            None
        }
    }

    /// All of them, in order of number.
    pub fn all(&self) -> impl Iterator<Item = (&u64, &LeasedRun)> {
        self.plain.iter().chain(&self.extended)
    }

    /// Takes the leases of `queue`.
    pub fn take_queue(&mut self, queue: QueueId, out: &mut Vec<(u64, LeasedRun)>) {
        let numbers: Vec<(u64, u32)> = self
            .all()
            .filter(|(_, lease)| lease.queue == queue)
            .map(|(no, lease)| (*no, lease.piece.run.count))
            .collect();
        for (no, count) in numbers {
            self.take(no, no + u64::from(count) - 1, out);
        }
    }
}

/// `moved` hears of every run touched: its old number, itself, and the numbers of what stays of it.
fn take_range(
    leases: &mut BTreeMap<u64, LeasedRun>,
    first: u64,
    last: u64,
    out: &mut Vec<(u64, LeasedRun)>,
    moved: &mut dyn FnMut(u64, &LeasedRun, [Option<u64>; 2]),
) {
    let mut from = leases
        .range(..=first)
        .next_back()
        .map_or(first, |(no, _)| *no);
    while from <= last
        && let Some((&no, &lease)) = leases.range(from..=last).next()
    {
        let end = no + u64::from(lease.piece.run.count);
        from = end;
        if end <= first {
            continue;
        }
        leases.remove(&no);
        let mut rest = [None; 2];
        let mut middle = lease;
        let mut start = no;
        if no < first {
            let mut before = lease;
            before.piece = middle.piece.split((first - no) as u32);
            leases.insert(no, before);
            rest[0] = Some(no);
            start = first;
        }
        if end - 1 > last {
            let mut after = middle;
            middle.piece = after.piece.split((last - start + 1) as u32);
            leases.insert(last + 1, after);
            rest[1] = Some(last + 1);
        }
        moved(no, &lease, rest);
        out.push((start, middle));
    }
}

/// Runs that were delivered without a lease, in their order.
#[derive(Clone, Debug, Default)]
pub(super) struct OnWay(pub VecDeque<Piece>);

impl OnWay {
    /// One more is on its way.
    pub fn push(&mut self, piece: Piece) {
        match self.0.back_mut() {
            Some(last) if last.joins(&piece) => last.run.count += piece.run.count,
            _ => self.0.push_back(piece),
        }
    }

    /// Takes up to `count` messages from the front.
    pub fn take(&mut self, count: u32) -> Option<Piece> {
        let front = self.0.front_mut()?;
        match front.run.count > count {
            true => Some(front.split(count)),
            false => self.0.pop_front(),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Piece> {
        self.0.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Where they are, neighbours as one: all that a snapshot of the first level has of them.
    pub fn places(&self) -> VecDeque<(Position, u32)> {
        let mut list: VecDeque<(Position, u32)> = VecDeque::new();
        for Run { first, count, .. } in self.iter().map(|piece| piece.run) {
            match list.back_mut() {
                Some((start, have))
                    if start.index() == first.index() && start.plus(*have) == first =>
                {
                    *have += count;
                }
                _ => list.push_back((first, count)),
            }
        }
        list
    }

    /// Runs of which only the places are known.
    pub fn at(places: VecDeque<(Position, u32)>) -> Self {
        let piece = |(first, count)| {
            let run = Run {
                first,
                count,
                size: 0,
                expires_at: NEVER,
                group: 0,
            };
            Piece::new(run, 0)
        };
        Self(places.into_iter().map(piece).collect())
    }
}

/// A consumer, or the holder of a channel's basic.get leases.
#[derive(Clone, Debug)]
pub(super) struct Consumer {
    pub queue: QueueId,
    pub session: SessionId,
    pub channel: u16,
    pub pipe: PipeId,
    /// Gets deliveries. False for holders of basic.get and after basic.cancel.
    pub attached: bool,
    pub getter: bool,
    pub no_ack: bool,
    pub until_sent: bool,
    pub priority: i32,
    pub credit: Credit,
    pub visibility: Option<Millis>,
    pub overdue: Option<Overdue>,
    /// Out of its queue's rotation because it had no capacity when its turn came.
    pub parked: bool,
    /// Its channel has a limit.
    pub limited: bool,
    pub next_no: u64,
    pub unsettled: u64,
    pub leases: Leases,
    /// Delivered without a lease, and kept until it was sent; in order.
    pub on_way: OnWay,
    pub armed: Option<Millis>,
    /// Offset of the next message it gets, in a stream.
    pub cursor: Option<u64>,
    /// It reads the past of its queue ([`super::reader`]).
    pub reads: bool,
    /// Its leases outlive it.
    pub outlived: bool,
    /// What it may be leased beyond its prefetch ([`super::ahead`]).
    pub ahead: u32,
}

impl Consumer {
    /// Messages it may get, its channel's limit aside.
    pub fn room(&self) -> u64 {
        let credit = match self.credit {
            Credit::Prefetch(limit) if !self.no_ack => {
                u64::from(limit).saturating_sub(self.unsettled)
            }
            Credit::Prefetch(limit) | Credit::Window(limit) => u64::from(limit),
        };
        if self.no_ack {
            credit
        } else {
            credit.min(limits::LEASES_PER_CONSUMER_MAX.saturating_sub(self.unsettled))
        }
    }
}

/// A channel with a limit (basic.qos global=true).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChannelLimit {
    pub limit: u32,
    pub unsettled: u64,
}

/// What a deadline is of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    Leases(ConsumerId),
    Delayed(QueueId),
    Heads(QueueId),
    Expires(QueueId),
    Past(QueueId),
    Litter,
    Recall(QueueId),
}
