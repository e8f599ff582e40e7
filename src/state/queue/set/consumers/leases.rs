//! Consumers and their leases.
//!
//! A leased run is consecutive messages of one delivery, with one deadline. The deadlines of plain leases increase with the delivery
//! number, so the first is the earliest and an ack never moves a timer. A lease that was extended, or whose deadline is earlier than the
//! previous one, is kept in a separate ordered structure.

use std::collections::{BTreeSet, VecDeque};

use smallvec::SmallVec;

use super::lease_map::{LeaseMap, NumberedLease};
use crate::set::index::{NEVER, Piece, Run};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Position, QueueId, Timestamp, fields};

/// A run of leased messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeasedRun {
    pub queue: QueueId,
    pub piece: Piece,
    pub deadline: Timestamp,
}

/// A consumer's leases, by delivery number.
#[derive(Default)]
pub(crate) struct Leases {
    pub plain: LeaseMap,
    pub extended: LeaseMap,
    pub by_deadline: BTreeSet<(Timestamp, u64)>,
    pub last_deadline: Timestamp,
    /// The leases that wait for the decision of a [transaction](crate::set::machine::prepared). Nothing else settles or expires them.
    pub prepared: LeaseMap,
}

impl Leases {
    /// Returns whether all the numbers `first..=last` are leased.
    pub fn has_all(&self, mut first: u64, last: u64) -> bool {
        while first <= last {
            let Some((no, lease)) = self
                .plain
                .holding(first)
                .or_else(|| self.extended.holding(first))
            else {
                return false;
            };
            first = no + u64::from(lease.piece.run.count);
        }
        true
    }

    pub fn is_empty(&self) -> bool {
        self.plain.is_empty() && self.extended.is_empty() && self.prepared.is_empty()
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

    pub fn prepare(&mut self, first: u64, last: u64) {
        let mut taken = TakenLeases::new();
        self.take(first, last, &mut taken);
        for (no, lease) in taken {
            self.prepared.insert(no, lease);
        }
    }

    /// Takes the leases that [`Self::prepare`] has set aside for the same numbers.
    pub fn take_prepared(&mut self, first: u64, last: u64) -> TakenLeases {
        let mut taken = TakenLeases::new();
        while let Some((no, _)) = self
            .prepared
            .at_or_after(first)
            .filter(|(no, _)| *no <= last)
        {
            taken.extend(self.prepared.remove(no));
        }
        taken
    }

    /// Undoes [`Self::prepare`], and returns the earliest deadline of those leases.
    pub fn unprepare(&mut self, first: u64, last: u64) -> Option<Timestamp> {
        let taken = self.take_prepared(first, last);
        taken
            .iter()
            .for_each(|&(no, lease)| self.push_extended(no, lease));
        taken.iter().map(|(_, lease)| lease.deadline).min()
    }

    /// The earliest deadline.
    pub fn earliest(&self) -> Option<Timestamp> {
        let plain = self.plain.first().map(|(_, l)| l.deadline);
        let extended = self.by_deadline.first().map(|(at, _)| *at);
        match (plain, extended) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }

    /// The log index of the message with the lowest delivery number.
    pub fn first(&self) -> Option<u64> {
        let firsts = [&self.plain, &self.extended, &self.prepared].map(LeaseMap::first);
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
    pub fn take_due(&mut self, at: Timestamp) -> Option<NumberedLease> {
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

    /// Iterates over the plain, the extended and the prepared leases, each by delivery number.
    pub fn all(&self) -> impl Iterator<Item = NumberedLease> {
        [&self.plain, &self.extended, &self.prepared]
            .into_iter()
            .flat_map(LeaseMap::iter)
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
pub(crate) type TakenLeases = SmallVec<NumberedLease, 2>;

/// Runs that were delivered without a lease and are not yet written to the socket, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct InFlightRuns(pub VecDeque<Piece>);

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

/// Only the positions are stored here, as in the first version. The full runs follow in a later section.
impl Stored for InFlightRuns {
    fn put(&self, out: &mut Vec<u8>) {
        self.positions().put(out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self::from_positions(Stored::get(from)?))
    }
}

fields!(LeasedRun {
    queue,
    piece,
    deadline
});

// The prepared leases are in a later section of the snapshot.
fields!(
    Leases {
        plain,
        extended,
        by_deadline,
        last_deadline
    } + { prepared }
);
