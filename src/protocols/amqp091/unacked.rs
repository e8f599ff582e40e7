//! A channel's unacknowledged deliveries: a ring buffer that maps delivery tags to leases.
//!
//! Tags only increase, so the entries are sorted. Without gaps, an entry's index is its tag minus the first tag. With gaps (from no-ack
//! deliveries or earlier settlements), a binary search finds it. A settled entry in the middle is only marked, and marked entries are swept
//! once they outnumber the rest. The ring therefore stays within twice the outstanding count, and every operation except the search is
//! amortised O(1).

use std::collections::VecDeque;

use super::{Lease, SettleOutcome, Settlement};

/// No sweep is done until more than this many entries are marked as settled.
const SWEEP_MIN: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Outstanding {
    tag: u64,
    lease: Lease,
    settled: bool,
}

/// One outstanding delivery, taken out of the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TakenDelivery {
    pub tag: u64,
    pub lease: Lease,
}

impl TakenDelivery {
    pub fn settlement(self, outcome: SettleOutcome) -> Settlement {
        Settlement {
            consumer: self.lease.consumer,
            first: self.lease.no,
            last: self.lease.no,
            outcome,
        }
    }
}

/// Outstanding deliveries by tag. The first and the last entry, if any, are never marked settled.
#[derive(Debug, Default)]
pub(super) struct Unacked {
    ring: VecDeque<Outstanding>,
    settled: usize,
    /// The last delivery tag assigned.
    tag: u64,
}

impl Unacked {
    /// Deliveries outstanding.
    pub fn len(&self) -> usize {
        self.ring.len() - self.settled
    }

    /// Assigns the next delivery tag, and records the lease under it if there is one.
    pub fn deliver(&mut self, lease: Option<Lease>) -> u64 {
        self.tag += 1;
        if let Some(lease) = lease {
            self.push(self.tag, lease);
        }
        self.tag
    }

    /// Returns the last delivery tag assigned.
    pub fn last_tag(&self) -> u64 {
        self.tag
    }

    fn push(&mut self, tag: u64, lease: Lease) {
        debug_assert!(self.ring.back().is_none_or(|entry| entry.tag < tag));
        self.ring.push_back(Outstanding {
            tag,
            lease,
            settled: false,
        });
    }

    fn find(&self, tag: u64) -> Option<usize> {
        let distance = usize::try_from(tag.checked_sub(self.ring.front()?.tag)?).ok()?;
        let at = match self.ring.get(distance) {
            Some(entry) if entry.tag == tag => distance,
            _ => self
                .ring
                .binary_search_by_key(&tag, |entry| entry.tag)
                .ok()?,
        };
        (!self.ring[at].settled).then_some(at)
    }

    /// Takes one delivery out; `None` if it is not outstanding.
    pub fn take(&mut self, tag: u64) -> Option<TakenDelivery> {
        let at = self.find(tag)?;
        let lease = self.ring[at].lease;
        self.ring[at].settled = true;
        self.settled += 1;
        self.trim();
        Some(TakenDelivery { tag, lease })
    }

    /// Removes all deliveries up to and including `tag`, oldest first. Returns false and removes nothing if `tag` is not outstanding.
    pub fn take_through(&mut self, tag: u64, mut each: impl FnMut(TakenDelivery)) -> bool {
        let Some(at) = self.find(tag) else {
            return false;
        };
        for entry in self.ring.drain(..=at) {
            if entry.settled {
                self.settled -= 1;
            } else {
                each(TakenDelivery {
                    tag: entry.tag,
                    lease: entry.lease,
                });
            }
        }
        self.trim();
        true
    }

    /// Takes everything out, oldest first.
    pub fn take_all(&mut self, mut each: impl FnMut(TakenDelivery)) {
        for entry in self.ring.drain(..).filter(|entry| !entry.settled) {
            each(TakenDelivery {
                tag: entry.tag,
                lease: entry.lease,
            });
        }
        self.settled = 0;
    }

    /// Restores deliveries in tag order, for tx.rollback.
    pub fn put_back(&mut self, taken: impl Iterator<Item = TakenDelivery>) {
        self.ring.retain(|entry| !entry.settled);
        self.settled = 0;
        self.ring
            .extend(taken.map(|TakenDelivery { tag, lease }| Outstanding {
                tag,
                lease,
                settled: false,
            }));
        self.ring
            .make_contiguous()
            .sort_unstable_by_key(|entry| entry.tag);
    }

    fn trim(&mut self) {
        while self.ring.front().is_some_and(|entry| entry.settled) {
            self.ring.pop_front();
            self.settled -= 1;
        }
        while self.ring.back().is_some_and(|entry| entry.settled) {
            self.ring.pop_back();
            self.settled -= 1;
        }
        if self.settled > SWEEP_MIN && self.settled > self.ring.len() / 2 {
            self.ring.retain(|entry| !entry.settled);
            self.settled = 0;
        }
    }
}

#[cfg(test)]
mod test {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use leveret_base::ConsumerId;

    fn lease(no: u64) -> Lease {
        Lease {
            consumer: ConsumerId(no % 3),
            no,
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Push { gap: u64 },
        Take(u64),
        TakeThrough(u64),
        TakeAll,
        TakeAndPutBack(u64),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            8 => (1..4u64).prop_map(|gap| Step::Push { gap }),
            6 => (0..300u64).prop_map(Step::Take),
            1 => (0..300u64).prop_map(Step::TakeThrough),
            1 => (0..300u64).prop_map(Step::TakeAndPutBack),
            1 => Just(Step::TakeAll),
        ]
    }

    proptest! {
        #[test]
        fn ring_behaves_like_a_sorted_map(steps in proptest::collection::vec(step(), 1..400)) {
            let (mut ring, mut model, mut tag) = (Unacked::default(), BTreeMap::new(), 0);
            for step in steps {
                match step {
                    Step::Push { gap } => {
                        // No-ack deliveries leave gaps in the tags.
                        for _ in 1..gap {
                            ring.deliver(None);
                        }
                        tag += gap;
                        prop_assert_eq!(ring.deliver(Some(lease(tag))), tag);
                        model.insert(tag, lease(tag));
                    }
                    Step::Take(tag) => {
                        prop_assert_eq!(ring.take(tag).map(|taken| taken.lease), model.remove(&tag));
                    }
                    Step::TakeThrough(tag) => {
                        let mut taken = Vec::new();
                        let found = ring.take_through(tag, |one| taken.push(one.tag));
                        prop_assert_eq!(found, model.contains_key(&tag));
                        let mut expected = Vec::new();
                        if found {
                            let rest = model.split_off(&(tag + 1));
                            expected = std::mem::replace(&mut model, rest).into_keys().collect();
                        }
                        prop_assert_eq!(taken, expected);
                    }
                    Step::TakeAll => {
                        let mut taken = Vec::new();
                        ring.take_all(|one| taken.push(one.tag));
                        prop_assert_eq!(taken, std::mem::take(&mut model).into_keys().collect::<Vec<_>>());
                    }
                    Step::TakeAndPutBack(tag) => {
                        let mut taken = Vec::new();
                        ring.take_through(tag, |one| taken.push(one));
                        ring.put_back(taken.into_iter());
                    }
                }
                prop_assert_eq!(ring.len(), model.len());
                prop_assert!(ring.ring.len() <= 2 * model.len() + SWEEP_MIN + 1);
            }
        }
    }

    #[test]
    fn one_stuck_delivery_does_not_make_the_ring_grow() {
        let mut ring = Unacked::default();
        for tag in 1..=100_000 {
            ring.deliver(Some(lease(tag)));
            if tag > 1 {
                assert!(tag < 3 || ring.take(tag - 1).is_some());
            }
        }
        assert_eq!(ring.len(), 2);
        assert!(ring.ring.len() < 200, "{}", ring.ring.len());
    }
}
