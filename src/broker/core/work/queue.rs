//! A connection's deliveries and results, in the order that the replicas produced them.
//!
//! A `cancel-ok` goes through the same queue as the deliveries, so it follows its consumer's last one. Credit bounds the deliveries, and
//! each channel has at most one request in flight. While a consumer waits for a [disk read](super::reads), all other work overtakes it.

use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Poll};

use bytes::Bytes;

use leveret_base::{ChannelId, ConsumerId, HashMap, SetId};
use leveret_client::ChannelAnswer;
use leveret_cluster::ReadError;
use leveret_queue::set::Delivery;

use crate::node::Broker;
use crate::work::loader::{BodyRead, SetRun};
use crate::work::reads::ConsumerReads;
use crate::work::{Posted, Work};

/// The number of queued deliveries that one read may include.
const LOOKAHEAD_MAX: usize = 256;

/// A consumer's backlog keeps at least this many bytes, so that a burst of small messages reaches a client that is only a little slower.
const KEPT_BYTES_MIN: usize = 8 * 1024 * 1024;

/// A delivery that need not hold its entry does so only while the queue is this short, and the entry this small.
const HOLDING_ITEMS_MAX: usize = 64;
const HELD_ENTRY_BYTES_MAX: usize = 64 * 1024;

/// The estimated size of a message, apart from its body.
const MESSAGE_OVERHEAD_BYTES: usize = 100;

/// The number of new items after which the queue is examined again for deliveries to drop.
const CHECK_EVERY: usize = 16;

/// A delivery that has left the queue because its log entry could not be read.
pub(crate) struct FailedRead {
    pub set: SetId,
    pub delivery: Delivery,
    pub error: ReadError,
}

/// The newer deliveries to one consumer.
#[derive(Default)]
struct KeptDeliveries {
    messages: u32,
    bytes: usize,
    last_entry: u64,
}

/// The ordered queue, and the disk reads for its deliveries.
#[derive(Debug, Default)]
pub(crate) struct PendingWork {
    items: VecDeque<Work>,
    /// A consumer's parked work precedes its work in `items`.
    reads: ConsumerReads,
    /// The main ID of each consumer in a further partition.
    mains: BTreeMap<ConsumerId, ConsumerId>,
    /// The number of items when the queue was last examined for deliveries to drop.
    checked_len: usize,
}

impl PendingWork {
    /// Keeps the work of a consumer in a further partition in order with that of its `main` one.
    pub fn add_part(&mut self, part: ConsumerId, main: ConsumerId) {
        self.mains.insert(part, main);
    }

    pub fn remove_part(&mut self, part: ConsumerId) {
        self.set_reader_held(part, false);
        self.mains.remove(&part);
    }

    #[inline]
    fn main_of(&self, consumer: ConsumerId) -> ConsumerId {
        self.mains.get(&consumer).copied().unwrap_or(consumer)
    }

    /// Returns the parked work that must stay in order with this item.
    #[inline]
    fn parked_with(&mut self, work: &Work) -> Option<&mut VecDeque<Work>> {
        if !self.reads.has_parked() {
            return None;
        }
        self.reads.parked_mut(self.main_of(work.consumer()?))
    }

    /// Returns the next item that does not wait for a read.
    #[inline]
    pub fn pop(&mut self) -> Option<Work> {
        if self.reads.has_parked() {
            self.pop_or_park()
        } else {
            self.items.pop_front()
        }
    }

    fn pop_or_park(&mut self) -> Option<Work> {
        if let Some(work) = self.reads.pop() {
            return Some(work);
        }
        loop {
            let work = self.items.pop_front()?;
            match self.parked_with(&work) {
                Some(parked) => parked.push_back(work),
                None => return Some(work),
            }
        }
    }

    #[inline]
    pub fn push(&mut self, work: Work) {
        self.items.push_back(work);
    }

    #[inline]
    pub fn push_front(&mut self, work: Work) {
        self.insert(0, work);
    }

    /// Inserts an item behind the first `position` ones, which its consumer has just inserted.
    pub fn insert(&mut self, position: usize, work: Work) {
        match self.parked_with(&work) {
            Some(parked) => parked.insert(position, work),
            None => self.items.insert(position, work),
        }
    }

    fn len(&self) -> usize {
        self.items.len() + self.reads.lists().map(VecDeque::len).sum::<usize>()
    }

    fn all(&self) -> impl Iterator<Item = &Work> {
        self.reads.lists().flatten().chain(&self.items)
    }

    /// Returns whether the next delivery can hold this entry without using much memory.
    #[inline]
    pub fn may_hold(&self, entry: &Bytes) -> bool {
        !self.is_loading()
            && (self.items.is_empty()
                || (self.items.len() < HOLDING_ITEMS_MAX && entry.len() <= HELD_ENTRY_BYTES_MAX))
    }

    /// Returns whether any consumer is reading from disk.
    #[inline]
    pub fn is_loading(&self) -> bool {
        self.reads.has_parked()
    }

    /// Returns whether this consumer's next delivery waits for a read.
    pub fn waits_for_read(&mut self, consumer: ConsumerId) -> bool {
        self.reads.is_blocked(self.main_of(consumer))
    }

    /// Returns whether items wait only for room in the output buffer.
    #[inline]
    pub fn has_output(&self) -> bool {
        !self.items.is_empty() || (self.is_loading() && self.reads.is_ready())
    }

    /// Frees the memory of an empty queue.
    pub fn shrink(&mut self) {
        if self.items.is_empty() {
            self.items.shrink_to_fit();
            self.reads.free_idle(|_| true);
        }
    }

    /// Returns the deliveries of one consumer in one partition, in order.
    pub fn deliveries(&self, consumer: ConsumerId) -> impl Iterator<Item = &Delivery> {
        let parked = self
            .reads
            .parked(self.main_of(consumer))
            .into_iter()
            .flatten();
        parked
            .chain(&self.items)
            .filter_map(move |work| match work {
                Work::Deliver(_, delivery, _) if delivery.consumer == consumer => Some(delivery),
                _ => None,
            })
    }

    /// Returns whether a consumer's deliveries wait for a read.
    pub fn awaits_read(&self, consumer: ConsumerId) -> bool {
        self.reads.parked(self.main_of(consumer)).is_some()
    }

    /// Returns the highest delivery number that is queued for a consumer or get holder, or 0.
    pub fn last_no(&self, holder: ConsumerId) -> u64 {
        let numbers = self.all().filter_map(|work| match work {
            Work::Deliver(_, delivery, _) if delivery.consumer == holder => {
                Some(delivery.last_no())
            }
            Work::Posted(Posted::Got(_, _, ChannelAnswer::GetOk { lease, .. })) => lease
                .filter(|lease| lease.consumer == holder)
                .map(|lease| lease.no),
            _ => None,
        });
        numbers.max().unwrap_or(0)
    }

    /// Removes the deliveries of the selected consumers, and returns their lowest delivery number.
    pub fn remove_deliveries(&mut self, is_selected: impl Fn(ConsumerId) -> bool) -> Option<u64> {
        let mut first: Option<u64> = None;
        for list in self.reads.lists_mut().chain([&mut self.items]) {
            list.retain(|work| match work {
                Work::Deliver(_, one, _) if is_selected(one.consumer) => {
                    first = Some(first.map_or(one.first_no, |first| first.min(one.first_no)));
                    false
                }
                _ => true,
            });
        }
        first
    }

    pub fn remove_gets(&mut self, is_selected: impl Fn(ChannelId) -> bool) {
        self.items
            .retain(|work| !matches!(work, Work::Get { channel, .. } if is_selected(*channel)));
    }

    /// Drops the oldest deliveries of each consumer that has more than `limit_of` returns, and returns them.
    ///
    /// This applies to the deliveries of local sets and to those that hold a payload. Credit bounds only their number, and not their size.
    #[cold]
    pub fn drop_excess(&mut self, limit_of: impl Fn(ConsumerId) -> Option<u32>) -> Vec<Delivery> {
        let mut dropped = Vec::new();
        self.checked_len = self.checked_len.min(self.len());
        if self.len() < self.checked_len + CHECK_EVERY {
            return dropped;
        }
        let mut kept: HashMap<ConsumerId, KeptDeliveries> = HashMap::default();
        for list in [&mut self.items].into_iter().chain(self.reads.lists_mut()) {
            for at in (0..list.len()).rev() {
                let Work::Deliver(set, delivery, entry) = &list[at] else {
                    continue;
                };
                let Some(limit) =
                    limit_of(delivery.consumer).filter(|_| set.is_local() || entry.is_some())
                else {
                    continue;
                };
                let (kept, index) = (
                    kept.entry(delivery.consumer).or_default(),
                    delivery.first.index(),
                );
                if kept.messages < limit || kept.bytes < KEPT_BYTES_MIN {
                    kept.messages += delivery.count;
                    kept.bytes += match entry {
                        Some(entry) if std::mem::replace(&mut kept.last_entry, index) != index => {
                            entry.len()
                        }
                        Some(_) => 0,
                        None => {
                            delivery.count as usize
                                * (delivery.size as usize + MESSAGE_OVERHEAD_BYTES)
                        }
                    };
                } else {
                    dropped.push(*delivery);
                    list.remove(at);
                }
            }
        }
        self.checked_len = self.len();
        dropped
    }

    /// Returns a payload with a delivery's messages if one is in memory. Otherwise parks its consumer, and reads them together with those
    /// of its queued and `pooled` deliveries.
    pub fn payload(
        &mut self,
        node: &Broker,
        set: SetId,
        delivery: &Delivery,
        pooled: impl Iterator<Item = Delivery>,
    ) -> Option<Bytes> {
        let (run, main) = ((set, delivery.run()), self.main_of(delivery.consumer));
        if self
            .reads
            .loader(main)
            .is_some_and(|loader| loader.take_ahead(run))
        {
            self.read_ahead(node, main);
        }
        let in_memory = match self.reads.loader(main) {
            Some(loader) if loader.is_waiting() => None,
            loader => match loader.and_then(|loader| loader.loaded(run)) {
                Some(payload) => Some(payload.clone()),
                None => {
                    if self.items.is_empty() {
                        self.reads.free_idle(|id| id == main);
                    }
                    node.cluster.set(set)?.cached(run.1)
                }
            },
        };
        if in_memory.is_none()
            && self
                .reads
                .park(main, u64::from(delivery.size) * u64::from(delivery.count))
                .is_some()
        {
            self.park_queued();
            let pooled = pooled
                .map(|delivery| (set, delivery.run()))
                .take(LOOKAHEAD_MAX);
            let read = BodyRead::start(node, run, self.queued_runs(main).chain(pooled));
            self.reads.loader(main)?.wait_for(read);
        }
        in_memory
    }

    /// Returns whether a consumer keeps its place among the readers for the sake of [attached payloads](Self::attach_payloads).
    pub fn is_reader_held(&mut self, consumer: ConsumerId) -> bool {
        self.reads
            .loader(self.main_of(consumer))
            .is_some_and(|loader| loader.is_held)
    }

    pub fn set_reader_held(&mut self, consumer: ConsumerId, is_held: bool) {
        if let Some(loader) = self.reads.loader(self.main_of(consumer)) {
            loader.is_held = is_held;
        }
    }

    /// Lets a consumer's next deliveries hold their payloads, as long as they are wanted and in memory.
    pub fn attach_payloads(
        &mut self,
        node: &Broker,
        consumer: ConsumerId,
        mut is_wanted: impl FnMut(&Delivery) -> bool,
    ) {
        self.set_reader_held(consumer, true);
        let (parked, loader) = self.reads.parts_of(self.main_of(consumer));
        for work in parked.into_iter().flatten().chain(&mut self.items) {
            let Work::Deliver(set, delivery, payload) = work else {
                continue;
            };
            if delivery.consumer != consumer {
                continue;
            }
            if !is_wanted(delivery) {
                return;
            }
            let run = delivery.run();
            *payload = payload
                .take()
                .or_else(|| loader?.loaded((*set, run)).cloned())
                .or_else(|| node.cluster.set(*set)?.cached(run));
            if payload.is_none() {
                return;
            }
        }
    }

    /// Parks the queued work of all parked consumers now, so that a read can include it.
    fn park_queued(&mut self) {
        for _ in 0..self.items.len() {
            let Some(work) = self.items.pop_front() else {
                return;
            };
            match self.parked_with(&work) {
                Some(parked) => parked.push_back(work),
                None => self.items.push_back(work),
            }
        }
    }

    /// Polls the reads that deliveries wait for. Without one, it never completes.
    pub fn poll_loading(
        &mut self,
        node: &Broker,
        context: &mut Context<'_>,
    ) -> Poll<Option<FailedRead>> {
        let (main, run, read) = std::task::ready!(self.reads.poll(context));
        let Err(error) = read else {
            self.read_ahead(node, main);
            return Poll::Ready(None);
        };
        // The delivery that was waiting for the read may be gone.
        Poll::Ready(
            self.reads
                .parked_mut(main)
                .and_then(|parked| match parked.front() {
                    Some(&Work::Deliver(set, delivery, _)) if (set, delivery.run()) == run => {
                        parked.pop_front();
                        Some(FailedRead {
                            set,
                            delivery,
                            error,
                        })
                    }
                    _ => None,
                }),
        )
    }

    /// Returns the messages of a consumer's next parked deliveries that have come without a payload.
    fn queued_runs(&self, main: ConsumerId) -> impl Iterator<Item = SetRun> {
        let parked = self.reads.parked(main).into_iter().flatten();
        parked.take(LOOKAHEAD_MAX).filter_map(|work| match work {
            Work::Deliver(set, delivery, None) => Some((*set, delivery.run())),
            _ => None,
        })
    }

    /// Starts to read a consumer's first parked messages that are not in memory, unless other consumers wait for their turn.
    fn read_ahead(&mut self, node: &Broker, main: ConsumerId) {
        if self.reads.is_contended() {
            return;
        }
        let is_on_disk = |(set, run): &SetRun| {
            node.cluster
                .set(*set)
                .is_some_and(|handle| handle.is_on_disk(*run))
        };
        let queued: Vec<SetRun> = self.queued_runs(main).collect();
        if let Some(loader) = self.reads.loader(main) {
            let mut unread = queued
                .into_iter()
                .filter(|run| loader.loaded(*run).is_none());
            let read = unread
                .find(is_on_disk)
                .map(|first| BodyRead::start(node, first, unread));
            loader.read_ahead(read);
        }
    }
}

#[cfg(test)]
pub(crate) mod test {
    use std::future::poll_fn;

    use tokio::sync::oneshot;

    use super::*;
    use crate::work::ConsumerResult;
    use leveret_base::Position;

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

    #[test]
    fn removing_a_consumers_deliveries_leaves_the_others_in_order() {
        let mut queue = PendingWork::default();
        for run in [
            delivery(1, 5, 2),
            delivery(2, 1, 1),
            delivery(1, 7, 3),
            delivery(2, 2, 1),
        ] {
            queue.push(Work::Deliver(SetId(1), run, None));
        }
        assert_eq!(queue.last_no(ConsumerId(1)), 9);
        assert_eq!(queue.remove_deliveries(|consumer| consumer.0 == 1), Some(5));
        assert_eq!(queue.last_no(ConsumerId(1)), 0);
        assert!(
            queue
                .deliveries(ConsumerId(2))
                .map(|one| one.first_no)
                .eq([1, 2])
        );
    }

    /// Takes all work that does not wait, and returns its consumers and delivery numbers.
    fn pop_all(queue: &mut PendingWork) -> Vec<(u64, u64)> {
        let describe = |work| match work {
            Work::Deliver(_, run, _) => (run.consumer.0, run.first_no),
            other => (other.consumer().map_or(0, |id| id.0), 0),
        };
        std::iter::from_fn(|| queue.pop()).map(describe).collect()
    }

    /// Parks a consumer with one delivery. If it is its turn, its read ends when the result is dropped.
    fn park(queue: &mut PendingWork, consumer: u64) -> Option<oneshot::Sender<()>> {
        let (run, (end, ended)) = (delivery(consumer, 1, 1), oneshot::channel());
        let loader = queue.reads.park(run.consumer, 0);
        let is_reading =
            loader.map(|loader| loader.wait_for(BodyRead::after((SetId(1), run.run()), ended)));
        queue.push_front(Work::Deliver(SetId(1), run, None));
        is_reading.map(|()| end)
    }

    #[tokio::test]
    async fn slow_read_delays_only_its_own_consumer_in_all_partitions() {
        let mut queue = PendingWork::default();
        queue.add_part(ConsumerId(3), ConsumerId(1));
        for (consumer, no) in [(2, 1), (1, 2), (3, 1), (2, 2)] {
            queue.push(Work::Deliver(SetId(1), delivery(consumer, no, 1), None));
        }
        queue.push(Work::Posted(Posted::Consumer(
            ConsumerId(1),
            ConsumerResult::Unsubscribed(ChannelId(1), 0),
        )));
        queue.push(Work::Posted(Posted::Answer(
            ChannelId(2),
            ChannelAnswer::Done,
        )));
        let read = park(&mut queue, 1);
        assert_eq!(pop_all(&mut queue), [(2, 1), (2, 2), (0, 0)]);
        assert_eq!(
            (queue.has_output(), queue.last_no(ConsumerId(1))),
            (false, 2)
        );
        drop(read);
        poll_fn(|context| queue.reads.poll(context))
            .await
            .2
            .unwrap();
        assert!(queue.has_output());
        assert_eq!(pop_all(&mut queue), [(1, 1), (1, 2), (3, 1), (1, 0)]);
        assert!(!queue.is_loading());
    }

    #[tokio::test]
    async fn consumers_take_turns_if_too_many_read() {
        let mut queue = PendingWork::default();
        let mut reads: Vec<_> = (1..=9)
            .filter_map(|consumer| park(&mut queue, consumer))
            .collect();
        assert_eq!((reads.len(), pop_all(&mut queue)), (8, vec![]));
        reads.pop();
        poll_fn(|context| queue.reads.poll(context))
            .await
            .2
            .unwrap();
        assert!(queue.pop().is_some() && park(&mut queue, 8).is_none());
        assert_eq!(pop_all(&mut queue), [(9, 1), (8, 1)]);
    }

    #[test]
    fn only_two_consumers_read_large_messages_at_a_time() {
        let mut reads = ConsumerReads::default();
        assert_eq!(
            [1, 2, 3].map(|id| reads.park(ConsumerId(id), 8 << 20).is_some()),
            [true, true, false]
        );
    }

    #[test]
    fn held_payloads_count_as_reads() {
        let mut queue = PendingWork::default();
        for id in [1, 2].map(ConsumerId) {
            queue.reads.park(id, 8 << 20);
            queue.set_reader_held(id, true);
        }
        assert_eq!(pop_all(&mut queue), []);
        assert!(queue.reads.park(ConsumerId(3), 1).is_none() && !queue.has_output());
        queue.remove_part(ConsumerId(1));
        assert!(queue.has_output());
    }

    #[test]
    fn only_a_consumer_with_a_limit_loses_its_oldest_deliveries() {
        let (mut queue, entry) = (
            PendingWork::default(),
            Bytes::from(vec![0; KEPT_BYTES_MIN / 4]),
        );
        for (no, consumer) in (1..=10).flat_map(|no| [(no, 1), (no, 2)]) {
            queue.push(Work::Deliver(
                SetId(1),
                delivery(consumer, no, 1),
                Some(entry.clone()),
            ));
        }
        let dropped = queue.drop_excess(|consumer| (consumer.0 == 1).then_some(2));
        assert_eq!(dropped, [6, 5, 4, 3, 2, 1].map(|no| delivery(1, no, 1)));
        assert_eq!(queue.len(), 14);
    }
}
