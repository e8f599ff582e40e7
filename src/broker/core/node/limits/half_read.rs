//! Bounds the memory of the large messages that clients have begun to send.
//!
//! Only a complete message can leave memory, so half-read ones could keep a memory alarm up for ever. They therefore have an allowance of
//! their own, and the alarm does not count them. A connection reserves room for the whole of its message, and is not read until it has
//! that room. A slow one gives back what it will not fill soon. The oldest message needs no room, so that one can always finish.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A connection may hold this much input without room for it. That is about as much as the connection itself takes.
pub const UNRESERVED_BYTES: usize = 16 * 1024;
/// Reservations of this size leave a quarter of the allowance to smaller ones. One read returns less.
const LARGE_BYTES: usize = 1024 * 1024;
/// Buffers that grow with a message take up to this many times its size.
const BUFFER_FACTOR: u64 = 2;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A message keeps the room that it would fill in this many checks, and has stalled if that is less than [`PROGRESS_BYTES`]. A pause of
/// the node counts as one check.
const STALLED_CHECKS: u32 = 10;
const PROGRESS_BYTES: usize = 4096;

/// The incomplete messages of one connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HalfRead {
    /// The size of what has arrived.
    pub received: usize,
    /// Their size when they are complete, or 0 if the client has not announced it.
    pub expected: usize,
}

/// The node's allowance for half-read messages.
#[derive(Debug, Default)]
pub(crate) struct HalfReadAllowance {
    all: Mutex<Reservations>,
    /// Signals that a large message has left the allowance.
    pub ended: Notify,
}

#[derive(Debug, Default)]
struct Reservations {
    /// `None` until the node has measured its memory.
    limit: Option<usize>,
    by_age: BTreeMap<u64, Reservation>,
}

#[derive(Debug, Default)]
struct Reservation {
    granted: usize,
    /// The room that the connection waits for, and its waker.
    wanted: Option<(usize, Waker)>,
    /// The bytes that the memory alarm does not count.
    exempt: usize,
}

impl Reservations {
    /// Grants each request that fits, the oldest first.
    fn grant(&mut self) {
        let limit = self.limit.unwrap_or(usize::MAX);
        let mut used: usize = self.by_age.values().skip(1).map(|one| one.granted).sum();
        for (rank, one) in self.by_age.values_mut().enumerate() {
            let fits = |&mut (bytes, _): &mut (usize, Waker)| {
                let kept = if bytes < LARGE_BYTES { 0 } else { limit / 4 };
                rank == 0 || used - one.granted + bytes <= limit - kept
            };
            if let Some((bytes, waker)) = one.wanted.take_if(fits) {
                used += if rank == 0 { 0 } else { bytes - one.granted };
                one.granted = bytes;
                waker.wake();
            }
        }
    }
}

impl HalfReadAllowance {
    /// Sizes the allowance for this limit of the memory alarm. Returns the bytes that the alarm must not count.
    pub fn follow_limit(&self, alarm_bytes: u64) -> u64 {
        let mut all = self.all.lock();
        all.limit = usize::try_from(alarm_bytes / 3 / BUFFER_FACTOR).ok();
        all.grant();
        BUFFER_FACTOR
            * all
                .by_age
                .values()
                .map(|one| one.exempt as u64)
                .sum::<u64>()
    }

    /// Adds a connection behind all others.
    pub fn enter(self: &Arc<Self>, now: Instant) -> HalfReadTicket {
        let by_age = &mut self.all.lock().by_age;
        let number = by_age.last_key_value().map_or(0, |(last, _)| last + 1);
        by_age.insert(number, Reservation::default());
        HalfReadTicket {
            allowance: Arc::clone(self),
            number,
            received: 0,
            is_oversized: false,
            is_unwanted: false,
            check_at: now + CHECK_INTERVAL,
            received_at_check: 0,
            received_at_progress: 0,
            idle_checks: 0,
        }
    }
}

/// A connection's place in the allowance, until this is dropped.
#[derive(Debug)]
pub(crate) struct HalfReadTicket {
    allowance: Arc<HalfReadAllowance>,
    number: u64,
    received: usize,
    /// Whether it holds more than one message and the allowance, which only interleaved messages can.
    is_oversized: bool,
    /// Whether the front end wants no input now. A complete message that waits in it keeps its room.
    pub is_unwanted: bool,
    /// The time for the next [`Self::check`].
    pub check_at: Instant,
    received_at_check: usize,
    received_at_progress: usize,
    idle_checks: u32,
}

impl HalfReadTicket {
    /// Returns whether its message has ended, so that the next one needs a new ticket.
    pub fn has_ended(&self, now: HalfRead) -> bool {
        now.received < self.received.min(LARGE_BYTES)
    }

    /// Returns whether the connection may go on reading. If not, `waker` is called when it may.
    pub fn reserve(&mut self, now: HalfRead, message_bytes_max: usize, waker: &Waker) -> bool {
        let mut all = self.allowance.all.lock();
        let beyond_one_message = now.received.saturating_sub(message_bytes_max + LARGE_BYTES);
        self.is_oversized = all.limit.is_some_and(|limit| beyond_one_message > limit);
        self.received = now.received;
        let own = all.by_age.entry(self.number).or_default();
        own.exempt = if self.is_oversized { 0 } else { now.received };
        if own.wanted.is_none() && now.received >= own.granted + UNRESERVED_BYTES {
            let is_announced = now.expected > now.received;
            let bytes = if is_announced {
                now.expected
            } else {
                2 * now.received
            };
            own.wanted = Some((bytes, waker.clone()));
            all.grant();
        }
        all.by_age[&self.number].wanted.is_none()
    }

    /// Returns the reason to close the connection, if it has one. `is_held` says whether the node has stopped reading it for another cause.
    pub fn check(&mut self, is_held: bool, has_alarm: bool, now: Instant) -> Option<&'static str> {
        let mut all = self.allowance.all.lock();
        let own = all.by_age.entry(self.number).or_default();
        let before = std::mem::replace(&mut self.received_at_check, self.received);
        let needed = self.received + STALLED_CHECKS as usize * self.received.abs_diff(before);
        (self.check_at, self.idle_checks) = (now + CHECK_INTERVAL, self.idle_checks + 1);
        let has_progress = self.received.abs_diff(self.received_at_progress) >= PROGRESS_BYTES;
        if has_progress || is_held || self.is_unwanted || own.wanted.is_some() {
            (self.received_at_progress, self.idle_checks) = (self.received, 0);
        }
        if needed < own.granted {
            own.granted = needed;
            all.grant();
        }
        if self.is_oversized && has_alarm {
            return Some("too many half-sent messages during a memory alarm");
        }
        let is_waiting = |one: &Reservation| one.wanted.is_some();
        (self.idle_checks >= STALLED_CHECKS && all.by_age.values().any(is_waiting))
            .then_some("a half-sent message made no progress while others waited for its memory")
    }
}

impl Drop for HalfReadTicket {
    fn drop(&mut self) {
        let mut all = self.allowance.all.lock();
        all.by_age.remove(&self.number);
        all.grant();
        if self.received >= LARGE_BYTES {
            self.allowance.ended.notify_one();
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const MIB: usize = 1024 * 1024;
    const WATERMARK: u64 = 240 << 20;

    /// Returns an allowance of 40 MiB, and its tickets from the oldest on.
    fn tickets<const N: usize>() -> (Arc<HalfReadAllowance>, [HalfReadTicket; N]) {
        let allowance = Arc::<HalfReadAllowance>::default();
        allowance.follow_limit(WATERMARK);
        let tickets = [(); N].map(|()| allowance.enter(Instant::now()));
        (allowance, tickets)
    }

    fn reads(ticket: &mut HalfReadTicket, received: usize, expected: usize) -> bool {
        ticket.reserve(HalfRead { received, expected }, 16 * MIB, Waker::noop())
    }

    fn first_closing_check(ticket: &mut HalfReadTicket, has_alarm: bool) -> Option<u32> {
        (1..100).find(|_| ticket.check(has_alarm, has_alarm, Instant::now()).is_some())
    }

    #[test]
    fn messages_are_read_while_they_fit_and_small_ones_pass_the_large_ones() {
        let (allowance, mut all) = tickets::<6>();
        let large = all[..5].iter_mut().map(|one| reads(one, MIB, 15 * MIB));
        assert!(large.eq([true, true, true, false, false]));
        assert!(reads(&mut all[5], MIB / 4, MIB / 2));
        assert_eq!(allowance.follow_limit(WATERMARK), (21 * MIB / 2) as u64);
        let [_first, second, _third, mut fourth, mut fifth, small] = all;
        drop((second, small));
        assert!(reads(&mut fourth, MIB, 15 * MIB) && !reads(&mut fifth, MIB, 15 * MIB));
        assert!(
            reads(&mut fourth, 15 * MIB + 7, 15 * MIB),
            "framing needs no further room"
        );
        allowance.follow_limit(2 * WATERMARK);
        assert!(reads(&mut fifth, MIB, 15 * MIB));
    }

    #[test]
    fn the_oldest_of_the_messages_of_unknown_size_always_finishes() {
        let (_, [mut first, mut second, mut third]) = tickets();
        assert!(reads(&mut second, 7 * MIB, 0) && reads(&mut third, 7 * MIB, 0));
        assert!(!reads(&mut second, 15 * MIB, 0) && !reads(&mut third, 15 * MIB, 0));
        assert!(reads(&mut first, 15 * MIB, 0));
        drop(first);
        assert!(reads(&mut second, 15 * MIB, 0) && reads(&mut third, 15 * MIB, 0));
    }

    #[test]
    fn a_slow_message_keeps_only_the_room_that_it_will_fill_soon() {
        let (_, [_oldest, mut slow, mut fast, mut next]) = tickets();
        for (ticket, step) in [(&mut slow, MIB / 16), (&mut fast, 2 * MIB)] {
            assert!(reads(ticket, step, 15 * MIB));
        }
        assert!(!reads(&mut next, MIB, 14 * MIB));
        assert_eq!(fast.check(false, false, Instant::now()), None);
        assert!(!reads(&mut next, MIB, 14 * MIB));
        assert_eq!(slow.check(false, false, Instant::now()), None);
        assert!(reads(&mut next, MIB, 14 * MIB) && reads(&mut slow, MIB / 2, 15 * MIB));
        assert!(!reads(&mut slow, MIB, 15 * MIB));
    }

    #[test]
    fn a_stalled_message_is_given_up_only_if_another_waits_and_the_node_would_read_it() {
        let (_, [mut stalled, mut waiting]) = tickets();
        assert!(reads(&mut stalled, MIB, 15 * MIB));
        assert_eq!(first_closing_check(&mut stalled, false), None);
        assert!(!reads(&mut waiting, MIB, 35 * MIB));
        assert_eq!(first_closing_check(&mut waiting, false), None);
        assert_eq!(first_closing_check(&mut stalled, true), None);
        stalled.is_unwanted = true;
        assert_eq!(first_closing_check(&mut stalled, false), None);
        stalled.is_unwanted = false;
        assert_eq!(first_closing_check(&mut stalled, false), Some(10));
        assert!(reads(&mut stalled, MIB + PROGRESS_BYTES, 15 * MIB));
        assert_eq!(first_closing_check(&mut stalled, false), Some(11));
    }

    #[test]
    fn interleaved_messages_beyond_the_allowance_count_for_the_alarm_which_closes_them() {
        let (allowance, [mut ticket]) = tickets();
        assert!(reads(&mut ticket, 57 * MIB, 200 * MIB));
        assert_eq!(first_closing_check(&mut ticket, true), None);
        assert!(reads(&mut ticket, 58 * MIB, 200 * MIB));
        assert_eq!(allowance.follow_limit(WATERMARK), 0);
        assert_eq!(first_closing_check(&mut ticket, false), None);
        assert_eq!(first_closing_check(&mut ticket, true), Some(1));
    }
}
