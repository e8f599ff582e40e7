//! One consumer's deliveries from their lease until they are sent. They are nowhere else.
//!
//! A run is *leased*, then *loaded* once it has its payload, then *announced* if its consumer needs that, and then sent. A payload may be
//! dropped at any time, and is then read again.
//!
//! Each run has a place, which counts all runs that the list has ever had. A run is *due* once the connection has reached its place in
//! the [pending work](crate::work::PendingWork). The due runs are *held* while they wait for consume-ok, for credit, for their announcement
//! or for a retry. The connection's other work then goes on without them.

use std::collections::VecDeque;

use bytes::Bytes;

use leveret_queue::set::Delivery;

/// An empty list keeps room for this many runs.
const IDLE_CAPACITY_MAX: usize = 64;

#[derive(Debug)]
struct UnsentRun {
    delivery: Delivery,
    payload: Option<Bytes>,
    /// The size of the payload. Of consecutive runs with the same one, only the last counts it.
    bytes: usize,
}

/// The list, in the order of sending.
#[derive(Debug, Default)]
pub(super) struct UnsentDeliveries {
    runs: VecDeque<UnsentRun>,
    /// The number of runs that have left the list.
    removed: u64,
    /// The place of the last due run.
    due: u64,
    is_held: bool,
    payload_bytes: usize,
}

impl UnsentDeliveries {
    #[inline]
    pub fn len(&self) -> usize {
        self.runs.len()
    }

    /// Returns the place before the first run.
    #[inline]
    pub fn start(&self) -> u64 {
        self.removed
    }

    #[inline]
    pub fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    pub fn all(&self) -> impl DoubleEndedIterator<Item = &Delivery> {
        self.runs.iter().map(|run| &run.delivery)
    }

    /// Returns the runs without a payload among the first `count`, with their places.
    pub fn unloaded(&self, count: usize) -> impl Iterator<Item = (u64, &Delivery)> {
        let runs = (self.removed + 1..).zip(self.runs.iter().take(count));
        runs.filter(|(_, run)| run.payload.is_none())
            .map(|(place, run)| (place, &run.delivery))
    }

    /// Appends a run, and returns its place.
    #[inline]
    pub fn push(&mut self, delivery: Delivery, payload: Option<Bytes>) -> u64 {
        self.runs.push_back(UnsentRun {
            delivery,
            payload: None,
            bytes: 0,
        });
        if let Some(payload) = payload {
            self.set_payload(self.runs.len() - 1, payload);
        }
        self.removed + self.runs.len() as u64
    }

    #[inline]
    fn set_payload(&mut self, at: usize, payload: Bytes) {
        let is_same = |other: &Bytes| std::ptr::eq::<[u8]>(&**other, &*payload);
        if let Some(previous) = self.runs.get_mut(at.wrapping_sub(1))
            && previous.payload.as_ref().is_some_and(is_same)
        {
            self.payload_bytes -= std::mem::take(&mut previous.bytes);
        }
        self.payload_bytes += payload.len();
        let run = &mut self.runs[at];
        (run.bytes, run.payload) = (payload.len(), Some(payload));
    }

    /// Gives the first runs the payloads that `find` has for them, as long as they are wanted. Returns the last of the loaded runs at the
    /// front.
    pub fn load(
        &mut self,
        mut is_wanted: impl FnMut(&Delivery) -> bool,
        mut find: impl FnMut(&Delivery) -> Option<Bytes>,
    ) -> Option<Delivery> {
        let (mut last, mut has_gap) = (None, false);
        for at in 0..self.runs.len() {
            let delivery = self.runs[at].delivery;
            if !is_wanted(&delivery) {
                break;
            }
            if self.runs[at].payload.is_none() {
                match find(&delivery) {
                    Some(payload) => self.set_payload(at, payload),
                    None => has_gap = true,
                }
            }
            last = (!has_gap).then_some(delivery).or(last);
        }
        last
    }

    pub fn drop_payloads(&mut self) {
        if std::mem::take(&mut self.payload_bytes) > 0 {
            for run in &mut self.runs {
                (run.payload, run.bytes) = (None, 0);
            }
        }
    }

    #[inline]
    pub fn make_due(&mut self, place: u64) {
        self.due = self.due.max(place);
    }

    /// Makes all runs due, and returns the place of the last.
    #[inline]
    pub fn make_all_due(&mut self) -> u64 {
        self.due = self.removed + self.runs.len() as u64;
        self.due
    }

    #[inline]
    fn due_count(&self) -> usize {
        self.due.saturating_sub(self.removed) as usize
    }

    /// Returns the run to send now, with its payload if it has one.
    #[inline]
    pub fn next(&self) -> Option<(Delivery, Option<&Bytes>)> {
        let run = self.runs.front()?;
        (!self.is_held && self.due > self.removed).then_some((run.delivery, run.payload.as_ref()))
    }

    /// Replaces the first run with its unsent rest.
    #[inline]
    pub fn set_rest(&mut self, rest: Delivery) {
        if let Some(run) = self.runs.front_mut() {
            run.delivery = rest;
        }
    }

    #[inline]
    pub fn pop(&mut self) -> Option<Delivery> {
        let run = self.runs.pop_front()?;
        self.removed += 1;
        self.payload_bytes -= run.bytes;
        self.is_held &= self.due > self.removed;
        if self.runs.is_empty() && self.runs.capacity() > IDLE_CAPACITY_MAX {
            self.runs = VecDeque::new();
        }
        Some(run.delivery)
    }

    /// Removes the first `count` runs.
    pub fn take(&mut self, count: usize) -> Vec<Delivery> {
        std::iter::from_fn(|| self.pop()).take(count).collect()
    }

    pub fn take_all(&mut self) -> Vec<Delivery> {
        self.take(usize::MAX)
    }

    /// Holds the due runs, and those that become due, until [`Self::release`].
    pub fn hold(&mut self) {
        self.is_held = self.due_count() > 0;
    }

    #[inline]
    pub fn held_count(&self) -> usize {
        if self.is_held { self.due_count() } else { 0 }
    }

    /// Ends a hold. Returns the place of the last run that was held, if there was one.
    pub fn release(&mut self) -> Option<u64> {
        std::mem::take(&mut self.is_held).then_some(self.due)
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::work::test::delivery;

    fn list_of(count: u64) -> UnsentDeliveries {
        let mut list = UnsentDeliveries::default();
        for no in 1..=count {
            assert_eq!(list.push(delivery(1, no, 1), None), no);
        }
        list
    }

    #[test]
    fn only_due_runs_are_sent_or_held() {
        let mut list = list_of(4);
        assert!(list.next().is_none());
        list.make_due(2);
        assert_eq!(list.next().map(|(run, _)| run.first_no), Some(1));
        list.pop();
        list.hold();
        list.make_due(3);
        assert_eq!((list.next(), list.held_count()), (None, 2));
        assert_eq!(list.take(2).len(), 2);
        assert_eq!(list.release(), None, "the hold ends with its runs");
        list.make_due(4);
        assert!(list.next().is_some());
    }

    #[test]
    fn shared_payload_counts_until_its_last_run_is_sent() {
        let (mut list, entry) = (list_of(4), Bytes::from("entry"));
        let last = list.load(|_| true, |run| (run.first_no != 3).then(|| entry.clone()));
        assert_eq!(last.map(|run| run.first_no), Some(2));
        assert!(list.unloaded(4).map(|(place, _)| place).eq([3]));
        let after_each_pop = [(); 2].map(|()| list.pop().map(|_| list.payload_bytes()));
        assert_eq!(after_each_pop, [Some(10), Some(5)]);
        list.drop_payloads();
        assert!(entry.len() == 5 && list.payload_bytes() == 0 && list.unloaded(4).count() == 2);
    }
}
