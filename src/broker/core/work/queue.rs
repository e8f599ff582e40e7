//! A connection's deliveries and results, in the order that the replicas produced them.
//!
//! The deliveries themselves are in their consumers' lists, and [`Work::Send`] marks their place here. A `cancel-ok` goes through this
//! queue too, so it follows its consumer's last delivery. Credit bounds the deliveries, and each channel has at most one request in flight.
//!
//! While a consumer waits for a read, its work is parked, and all other work overtakes it. It is parked under its main ID, so that the
//! deliveries from its queue's partitions stay in order.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tokio::sync::Semaphore;

use leveret_base::{ChannelId, ConsumerId};
use leveret_client::ChannelAnswer;

use crate::work::read::CONNECTION_READ_MIB;
use crate::work::{Posted, Work};

/// The ordered queue.
#[derive(Debug, Default)]
pub(crate) struct PendingWork {
    items: VecDeque<Work>,
    /// A consumer's parked work precedes its work in `items`.
    parked: BTreeMap<ConsumerId, VecDeque<Work>>,
    /// A parked consumer that no other work may overtake.
    awaited: Option<ConsumerId>,
    /// The main ID of each consumer in a further partition.
    mains: BTreeMap<ConsumerId, ConsumerId>,
    read_turns: Option<Arc<Semaphore>>,
}

impl PendingWork {
    /// Keeps the work of a consumer in a further partition in order with that of its `main` one.
    pub fn add_part(&mut self, part: ConsumerId, main: ConsumerId) {
        self.mains.insert(part, main);
    }

    pub fn remove_part(&mut self, part: ConsumerId) {
        self.unpark(part);
        self.mains.remove(&part);
    }

    #[inline]
    fn main_of(&self, consumer: ConsumerId) -> ConsumerId {
        self.mains.get(&consumer).copied().unwrap_or(consumer)
    }

    /// Returns the parked work that must stay in order with this item.
    #[inline]
    fn parked_with(&mut self, work: &Work) -> Option<&mut VecDeque<Work>> {
        if self.parked.is_empty() {
            return None;
        }
        let main = self.main_of(work.consumer()?);
        self.parked.get_mut(&main)
    }

    /// Returns the next item that does not wait for a read.
    #[inline]
    pub fn pop(&mut self) -> Option<Work> {
        while self.awaited.is_none() {
            let work = self.items.pop_front()?;
            match self.parked_with(&work) {
                Some(parked) => append(parked, work),
                None => return Some(work),
            }
        }
        None
    }

    #[inline]
    pub fn push(&mut self, work: Work) {
        append(&mut self.items, work);
    }

    #[inline]
    pub fn push_front(&mut self, work: Work) {
        match self.parked_with(&work) {
            Some(parked) => parked.push_front(work),
            None => self.items.push_front(work),
        }
    }

    /// Sets a consumer's work aside until [`Self::unpark`]. If it `keeps_its_place`, the other work waits too.
    pub fn park(&mut self, consumer: ConsumerId, keeps_its_place: bool) {
        let main = self.main_of(consumer);
        self.parked.entry(main).or_default();
        self.awaited = keeps_its_place.then_some(main);
    }

    pub fn unpark(&mut self, consumer: ConsumerId) {
        let main = self.main_of(consumer);
        self.awaited.take_if(|awaited| *awaited == main);
        for work in self.parked.remove(&main).into_iter().flatten().rev() {
            self.items.push_front(work);
        }
    }

    pub fn is_parked(&self, consumer: ConsumerId) -> bool {
        self.parked.contains_key(&self.main_of(consumer))
    }

    /// Returns the turns that the consumers take to read.
    pub fn read_turns(&mut self) -> Arc<Semaphore> {
        let new = || Arc::new(Semaphore::new(CONNECTION_READ_MIB));
        Arc::clone(self.read_turns.get_or_insert_with(new))
    }

    /// Returns whether items wait only for room in the output buffer.
    #[inline]
    pub fn has_output(&self) -> bool {
        !self.items.is_empty() && self.awaited.is_none()
    }

    /// Frees the memory of an empty queue.
    pub fn shrink(&mut self) {
        if self.items.is_empty() {
            self.items.shrink_to_fit();
        }
    }

    /// Returns the highest delivery number among the queued answers to a holder's gets, or 0.
    pub fn last_no(&self, holder: ConsumerId) -> u64 {
        let numbers = self.items.iter().filter_map(|work| match work {
            Work::Posted(Posted::Got(_, _, ChannelAnswer::GetOk { lease, .. })) => lease
                .filter(|lease| lease.consumer == holder)
                .map(|lease| lease.no),
            _ => None,
        });
        numbers.max().unwrap_or(0)
    }

    /// Removes the places of a consumer's deliveries up to `dropped`.
    pub fn remove_sends(&mut self, consumer: ConsumerId, dropped: u64) {
        for list in self.parked.values_mut().chain([&mut self.items]) {
            list.retain(
                |work| !matches!(work, Work::Send(of, until) if *of == consumer && *until <= dropped),
            );
        }
    }

    pub fn remove_gets(&mut self, is_selected: impl Fn(ChannelId) -> bool) {
        self.items
            .retain(|work| !matches!(work, Work::Get { channel, .. } if is_selected(*channel)));
    }
}

/// Appends an item. Consecutive deliveries to one consumer share one.
#[inline]
fn append(list: &mut VecDeque<Work>, work: Work) {
    match (list.back_mut(), &work) {
        (Some(Work::Send(last, end)), Work::Send(consumer, until)) if last == consumer => {
            *end = (*end).max(*until)
        }
        _ => list.push_back(work),
    }
}

#[cfg(test)]
pub(crate) mod test {
    use super::*;
    use crate::work::ConsumerResult;
    use leveret_base::Position;
    use leveret_queue::set::Delivery;

    /// Returns a run whose log entry has the index of its first delivery number.
    pub fn delivery(consumer: u64, first_no: u64, count: u32) -> Delivery {
        Delivery {
            consumer: ConsumerId(consumer),
            first_no,
            first: Position::new(first_no, 0),
            count,
            size: 0,
            redelivered: false,
            acquired: 0,
            failed: 0,
            read_ahead: false,
            offset: None,
        }
    }

    fn queue_of(sends: &[(u64, u64)]) -> PendingWork {
        let mut queue = PendingWork::default();
        for &(consumer, until) in sends {
            queue.push(Work::Send(ConsumerId(consumer), until));
        }
        queue
    }

    /// Takes all work that does not wait, and returns its consumers and the ends of their deliveries.
    fn pop_all(queue: &mut PendingWork) -> Vec<(u64, u64)> {
        let describe = |work| match work {
            Work::Send(consumer, until) => (consumer.0, until),
            other => (other.consumer().map_or(0, |id| id.0), 0),
        };
        std::iter::from_fn(|| queue.pop()).map(describe).collect()
    }

    #[test]
    fn dropping_a_consumers_deliveries_leaves_the_others_in_order() {
        let mut queue = queue_of(&[(1, 1), (1, 2), (2, 1), (1, 3), (2, 2), (1, 4), (1, 5)]);
        queue.remove_sends(ConsumerId(1), 3);
        assert_eq!(pop_all(&mut queue), [(2, 1), (2, 2), (1, 5)]);
    }

    #[test]
    fn slow_read_delays_only_its_own_consumer_in_all_partitions() {
        let mut queue = queue_of(&[(1, 1), (2, 1), (1, 2), (3, 1), (2, 2)]);
        queue.add_part(ConsumerId(3), ConsumerId(1));
        queue.push(Work::Posted(Posted::Consumer(
            ConsumerId(1),
            ConsumerResult::Unsubscribed(ChannelId(1), 0),
        )));
        queue.push(Work::Posted(Posted::Answer(
            ChannelId(2),
            ChannelAnswer::Done,
        )));
        queue.park(ConsumerId(1), false);
        assert_eq!(pop_all(&mut queue), [(2, 1), (2, 2), (0, 0)]);
        assert!(!queue.has_output() && queue.is_parked(ConsumerId(3)));
        queue.unpark(ConsumerId(1));
        assert!(queue.has_output());
        assert_eq!(pop_all(&mut queue), [(1, 2), (3, 1), (1, 0)]);
    }

    #[test]
    fn nothing_overtakes_a_consumer_that_keeps_its_place_until_it_ends() {
        let mut queue = queue_of(&[(1, 1), (2, 1)]);
        queue.park(ConsumerId(1), true);
        assert_eq!((pop_all(&mut queue), queue.has_output()), (vec![], false));
        queue.remove_part(ConsumerId(1));
        assert_eq!(pop_all(&mut queue), [(1, 1), (2, 1)]);
    }
}
