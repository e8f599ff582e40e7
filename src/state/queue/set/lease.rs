//! Consumers and their leases.
//!
//! A leased run is consecutive messages of one delivery, with one deadline. The deadlines of plain leases increase with the delivery
//! number, so the first is the earliest and an ack never moves a timer. A lease that was extended, or whose deadline is earlier than the
//! previous one, is kept in a separate ordered structure.

use std::collections::{BTreeSet, VecDeque};

use super::command::{Credit, SendState, TimeoutAction};
use super::effect::Delivery;
use super::lease_map::{LeaseMap, NumberedLease};
use super::pages::{NEVER, Run};
use smallvec::SmallVec;

use leveret_base::{ConsumerId, Millis, PipeId, Position, QueueId, SessionId, limits};

/// A run of messages with its priority and delivery counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub run: Run,
    pub acquired: u32,
    /// Whether `acquired` is 1 only to mark it as redelivered.
    pub is_uncounted: bool,
    pub failed: u32,
    pub level: u8,
    /// Whether it joins no lane when it becomes visible, although it has a group.
    pub keeps_level: bool,
    /// Whether a client or an operator has chosen its last due time, so that it is no retry.
    pub is_postponed: bool,
    pub send_state: SendState,
    /// Offset of the first message in its priority level's history ([`super::backlog::history`]), or 0 if it is not retained.
    pub history_offset: u64,
    /// Number of HTTP receives. `received` is the time of the first.
    pub receives: u32,
    pub received: Millis,
}

/// Returns the history offset `count` messages later. An offset of 0 (not retained) stays 0.
fn offset_after(history_offset: u64, count: u32) -> u64 {
    match history_offset {
        0 => 0,
        history_offset => history_offset + u64::from(count),
    }
}

impl Piece {
    /// Creates a piece for a run that was never delivered and is not retained.
    pub fn new(run: Run, level: u8) -> Self {
        Self {
            run,
            acquired: 0,
            is_uncounted: false,
            failed: 0,
            level,
            keeps_level: false,
            is_postponed: false,
            send_state: SendState::Sent,
            history_offset: 0,
            receives: 0,
            received: Millis(0),
        }
    }

    /// Applies a node's report, and returns whether that has made the messages unsent.
    pub fn mark(&mut self, state: SendState) -> bool {
        if self.send_state == SendState::Unsent {
            return false;
        }
        self.send_state = state;
        state == SendState::Unsent
    }

    pub fn counted_returns(&self) -> u32 {
        self.acquired.saturating_sub(self.is_uncounted.into())
    }

    pub fn is_continued_by(&self, next: &Self) -> bool {
        self.run.is_continued_by(&next.run)
            && (self.acquired, self.is_uncounted) == (next.acquired, next.is_uncounted)
            && self.failed == next.failed
            && self.level == next.level
            && self.send_state == next.send_state
            && (self.receives, self.received) == (next.receives, next.received)
            && next.history_offset == offset_after(self.history_offset, self.run.count)
    }

    /// Returns its delivery to `consumer`, numbered from `first_no`.
    pub fn delivery(&self, consumer: ConsumerId, first_no: u64) -> Delivery {
        Delivery {
            consumer,
            first_no,
            first: self.run.first,
            count: self.run.count,
            size: self.run.size,
            redelivered: self.acquired > 0,
            acquired: self.counted_returns(),
            failed: self.failed,
            read_ahead: false,
            offset: None,
        }
    }

    /// Returns the piece for `run`, which starts `before` messages into this one.
    pub fn slice(&self, run: Run, before: u32) -> Self {
        Self {
            run,
            history_offset: offset_after(self.history_offset, before),
            ..*self
        }
    }

    /// Splits off and returns the first `count` messages, which must be fewer than all.
    pub fn split(&mut self, count: u32) -> Self {
        assert!(count < self.run.count, "{count} of {}", self.run.count);
        let mut front = *self;
        front.run.count = count;
        self.run.first = self.run.first.plus(count);
        self.run.count -= count;
        self.history_offset = offset_after(self.history_offset, count);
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

/// A consumer's leases, by delivery number.
#[derive(Default)]
pub(super) struct Leases {
    pub plain: LeaseMap,
    pub extended: LeaseMap,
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
        self.plain.push(no, lease);
    }

    pub fn push_extended(&mut self, no: u64, lease: LeasedRun) {
        self.by_deadline.insert((lease.deadline, no));
        self.extended.insert(no, lease);
    }

    /// Changes the messages of the leases with these delivery numbers.
    pub fn change_pieces(&mut self, first: u64, last: u64, mut change: impl FnMut(&mut Piece)) {
        let mut taken = TakenLeases::new();
        self.take(first, last, &mut taken);
        for (no, mut lease) in taken {
            change(&mut lease.piece);
            self.push_extended(no, lease);
        }
    }

    /// The earliest deadline.
    pub fn earliest(&self) -> Option<Millis> {
        let plain = self.plain.first().map(|(_, l)| l.deadline);
        let extended = self.by_deadline.first().map(|(at, _)| *at);
        match (plain, extended) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }

    /// The log index of the message with the lowest delivery number.
    pub fn first(&self) -> Option<u64> {
        let firsts = [&self.plain, &self.extended].map(LeaseMap::first);
        let first = firsts.into_iter().flatten().min_by_key(|(no, _)| *no);
        first.map(|(_, lease)| lease.piece.run.first.index())
    }

    /// The lowest delivery number from `no` on whose lease is active.
    pub fn first_from(&self, no: u64) -> Option<u64> {
        let next = [&self.plain, &self.extended]
            .map(|map| map.holding(no).or_else(|| map.at_or_after(no)));
        next.into_iter()
            .flatten()
            .map(|(first, _)| first.max(no))
            .min()
    }

    /// Takes the leases of `first ..= last`, in order of number.
    pub fn take(&mut self, first: u64, last: u64, out: &mut TakenLeases) {
        self.take_some(first, last, usize::MAX, out);
    }

    /// Like [`Self::take`], but stops after `runs_max` runs. Returns the next delivery number if leases of the range remain.
    pub fn take_some(
        &mut self,
        mut first: u64,
        last: u64,
        mut runs_max: usize,
        out: &mut TakenLeases,
    ) -> Option<u64> {
        let maps = [&self.plain, &self.extended];
        let mut next = maps.map(|map| map.holding(first).or_else(|| map.at_or_after(first)));
        loop {
            let is_extended =
                next[1].is_some_and(|(no, _)| next[0].is_none_or(|(plain, _)| no < plain));
            let (no, mut lease) = next[usize::from(is_extended)].filter(|(no, _)| *no <= last)?;
            first = first.max(no);
            if runs_max == 0 {
                return Some(first);
            }
            runs_max -= 1;
            let (map, mut deadlines) = if is_extended {
                self.by_deadline.remove(&(lease.deadline, no));
                (&mut self.extended, Some(&mut self.by_deadline))
            } else {
                (&mut self.plain, None)
            };
            map.remove(no);
            let mut keep = |no, rest: LeasedRun| {
                map.insert(no, rest);
                if let Some(deadlines) = &mut deadlines {
                    deadlines.insert((rest.deadline, no));
                }
            };
            let end = no + u64::from(lease.piece.run.count);
            if no < first {
                let piece = lease.piece.split((first - no) as u32);
                keep(no, LeasedRun { piece, ..lease });
            }
            if end - 1 > last {
                let mut after = lease;
                lease.piece = after.piece.split((last - first + 1) as u32);
                keep(last + 1, after);
            }
            out.push((first, lease));
            if end > last {
                return None;
            }
            next[usize::from(is_extended)] = map.at_or_after(end);
        }
    }

    /// The position of the message with this delivery number, if its lease is active.
    pub fn position(&self, no: u64) -> Option<Position> {
        let (first, lease) = self
            .plain
            .holding(no)
            .or_else(|| self.extended.holding(no))?;
        Some(lease.piece.run.first.plus((no - first) as u32))
    }

    /// Takes one lease that ends at or before `at`.
    pub fn take_due(&mut self, at: Millis) -> Option<NumberedLease> {
        if let Some(&(deadline, no)) = self.by_deadline.first()
            && deadline <= at
        {
            self.by_deadline.pop_first();
            return self.extended.remove(no);
        }
        let (no, _) = self
            .plain
            .first()
            .filter(|(_, lease)| lease.deadline <= at)?;
        self.plain.remove(no)
    }

    /// Iterates over the plain leases and then the extended ones, each by delivery number.
    pub fn all(&self) -> impl Iterator<Item = NumberedLease> {
        self.plain.iter().chain(self.extended.iter())
    }

    /// Takes the leases of `queue`.
    pub fn take_queue(&mut self, queue: QueueId, out: &mut TakenLeases) {
        let numbers: Vec<(u64, u32)> = self
            .all()
            .filter(|(_, lease)| lease.queue == queue)
            .map(|(no, lease)| (no, lease.piece.run.count))
            .collect();
        for (no, count) in numbers {
            self.take(no, no + u64::from(count) - 1, out);
        }
    }
}

/// Leased runs that were removed, each with its first delivery number. Settling one message must not allocate.
pub(super) type TakenLeases = SmallVec<[NumberedLease; 2]>;

/// Runs that were delivered without a lease and are not yet written to the socket, in order.
#[derive(Clone, Debug, Default)]
pub(super) struct InFlightRuns(pub VecDeque<Piece>);

impl InFlightRuns {
    /// Appends a run.
    pub fn push(&mut self, piece: Piece) {
        match self.0.back_mut() {
            Some(last) if last.is_continued_by(&piece) => last.run.count += piece.run.count,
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

    /// Number of messages.
    pub fn messages(&self) -> u64 {
        self.iter().map(|piece| u64::from(piece.run.count)).sum()
    }

    /// Their positions, with adjacent runs merged. A snapshot at feature level 1 stores only these.
    pub fn positions(&self) -> VecDeque<(Position, u32)> {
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

    /// Creates runs for which only the positions are known.
    pub fn from_positions(positions: VecDeque<(Position, u32)>) -> Self {
        let piece = |(first, count)| {
            let run = Run {
                first,
                count,
                size: 0,
                expires_at: NEVER,
                group: 0,
                key: 0,
            };
            Piece::new(run, 0)
        };
        Self(positions.into_iter().map(piece).collect())
    }
}

/// A consumer, or the holder of a channel's basic.get leases.
pub(super) struct Consumer {
    pub queue: QueueId,
    pub session: SessionId,
    pub channel: u16,
    pub pipe: PipeId,
    /// Whether it gets deliveries. False for holders of basic.get leases, and after basic.cancel.
    pub attached: bool,
    pub is_get_holder: bool,
    pub no_ack: bool,
    pub until_sent: bool,
    pub priority: i32,
    pub credit: Credit,
    pub visibility: Option<Millis>,
    pub timeout_action: Option<TimeoutAction>,
    /// Removed from its queue's rotation, because it had no capacity when it was next.
    pub parked: bool,
    /// Its channel has a limit.
    pub limited: bool,
    pub next_no: u64,
    pub unsettled: u64,
    pub leases: Leases,
    /// Messages delivered without a lease, kept in order until they have been sent.
    pub in_flight: InFlightRuns,
    pub armed: Option<Millis>,
    /// Offset of the next message it gets, in a stream.
    pub cursor: Option<u64>,
    /// It only reads its queue's retained messages (`queue::readers`).
    pub read_only: bool,
    /// Its leases outlive it.
    pub keep_leases: bool,
    /// Number of leases allowed beyond its prefetch ([`super::legacy::read_ahead`]).
    pub read_ahead: u32,
    /// Number of messages at the front of `in_flight` that were purged. They may still be sent, but never return to the queue.
    pub purged_unsent: u64,
    /// The highest delivery number that its node may have sent without reporting it ([`super::no_ack`]).
    pub announced: u64,
}

impl Consumer {
    /// Returns whether its channel has closed, and it remains only for an [unfinished](super::unfinished) requeue.
    pub fn is_closed(&self) -> bool {
        self.session == SessionId(0) && !(self.keep_leases || self.is_get_holder || self.attached)
    }

    /// Number of messages that it can get, ignoring its channel's limit.
    pub fn available_credit(&self) -> u64 {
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

/// The subject of a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    Limits(QueueId),
    Leases(ConsumerId),
    Delayed(QueueId),
    MessageExpiry(QueueId),
    QueueExpiry(QueueId),
    Retention(QueueId),
    Garbage,
    Recall(QueueId),
    PoolRecall(QueueId),
}
