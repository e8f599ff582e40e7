//! A connection's deliveries and results, in the order that the replicas produced them.
//!
//! A `cancel-ok` goes through the same queue as the deliveries, so it follows its consumer's last one. Credit bounds the deliveries, and
//! each channel has at most one request in flight.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use bytes::Bytes;

use leveret_base::{ChannelId, ConsumerId, HashMap, SetId};
use leveret_client::ChannelAnswer;
use leveret_cluster::ReadError;
use leveret_queue::set::Delivery;

use crate::node::Broker;
use crate::work::loader::{BodyLoader, BodyRead, SetRun};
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
pub(crate) struct WorkQueue {
    items: VecDeque<Work>,
    loader: BodyLoader,
    /// The number of items when the queue was last examined for deliveries to drop.
    checked_len: usize,
}

impl WorkQueue {
    #[inline]
    pub fn pop(&mut self) -> Option<Work> {
        self.items.pop_front()
    }

    #[inline]
    pub fn push(&mut self, work: Work) {
        self.items.push_back(work);
    }

    #[inline]
    pub fn push_front(&mut self, work: Work) {
        self.items.push_front(work);
    }

    /// Inserts an item behind the first `position` ones.
    pub fn insert(&mut self, position: usize, work: Work) {
        self.items.insert(position, work);
    }

    /// Returns whether the next delivery can hold this entry without using much memory.
    #[inline]
    pub fn may_hold(&self, entry: &Bytes) -> bool {
        self.items.is_empty()
            || (self.items.len() < HOLDING_ITEMS_MAX && entry.len() <= HELD_ENTRY_BYTES_MAX)
    }

    /// Returns whether the first delivery waits for its log entry.
    #[inline]
    pub fn is_loading(&self) -> bool {
        self.loader.is_waiting()
    }

    /// Returns whether items wait only for room in the output buffer.
    #[inline]
    pub fn has_output(&self) -> bool {
        !self.items.is_empty() && !self.is_loading()
    }

    /// Frees the memory of an empty queue.
    pub fn shrink(&mut self) {
        if self.items.is_empty() {
            self.items.shrink_to_fit();
            self.loader.clear();
        }
    }

    pub fn deliveries(&self) -> impl Iterator<Item = &Delivery> {
        self.items.iter().filter_map(|work| match work {
            Work::Deliver(_, delivery, _) => Some(delivery),
            _ => None,
        })
    }

    /// Returns the highest delivery number that is queued for a consumer or get holder, or 0.
    pub fn last_no(&self, holder: ConsumerId) -> u64 {
        let numbers = self.items.iter().filter_map(|work| match work {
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
        let selected = self.deliveries().filter(|one| is_selected(one.consumer));
        let first = selected.map(|one| one.first_no).min();
        self.items
            .retain(|work| !matches!(work, Work::Deliver(_, one, _) if is_selected(one.consumer)));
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
        self.checked_len = self.checked_len.min(self.items.len());
        if self.items.len() < self.checked_len + CHECK_EVERY {
            return dropped;
        }
        let mut kept: HashMap<ConsumerId, KeptDeliveries> = HashMap::default();
        for at in (0..self.items.len()).rev() {
            let Work::Deliver(set, delivery, entry) = &self.items[at] else {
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
                        delivery.count as usize * (delivery.size as usize + MESSAGE_OVERHEAD_BYTES)
                    }
                };
            } else {
                dropped.push(*delivery);
                self.items.remove(at);
            }
        }
        self.checked_len = self.items.len();
        dropped
    }

    /// Returns a payload with a delivery's messages if one is in memory. Otherwise starts to read them, together with those of the queued
    /// deliveries and of the `buffered` ones that its consumer will send next.
    pub fn payload<'a>(
        &mut self,
        node: &Broker,
        set: SetId,
        delivery: &Delivery,
        buffered: impl Iterator<Item = &'a Delivery>,
    ) -> Option<Bytes> {
        let run = (set, delivery.run());
        if self.loader.take_ahead(run) {
            self.read_ahead(node);
        }
        if let Some(payload) = self.loader.loaded(run) {
            return Some(payload.clone());
        }
        if self.loader.is_waiting() {
            return None;
        }
        if self.items.is_empty() {
            self.loader.clear();
        }
        let cached = node.cluster.set(set)?.cached(run.1);
        if cached.is_none() {
            let buffered = buffered
                .map(|delivery| (set, delivery.run()))
                .take(LOOKAHEAD_MAX);
            self.loader.wait_for(BodyRead::start(
                node,
                run,
                buffered.chain(self.queued_runs()),
            ));
        }
        cached
    }

    /// Polls the read that the first delivery waits for. Without one, it never completes.
    pub fn poll_loading(
        &mut self,
        node: &Broker,
        context: &mut Context<'_>,
    ) -> Poll<Option<FailedRead>> {
        let (run, read) = std::task::ready!(self.loader.poll_read(context));
        Poll::Ready(match (read, self.items.front()) {
            (Ok(()), _) => {
                self.read_ahead(node);
                None
            }
            (Err(error), Some(&Work::Deliver(set, delivery, _)))
                if (set, delivery.run()) == run =>
            {
                self.items.pop_front();
                Some(FailedRead {
                    set,
                    delivery,
                    error,
                })
            }
            // The delivery that was waiting for the read is gone.
            (Err(_), _) => None,
        })
    }

    /// Returns the messages of the next deliveries that have come without a payload.
    fn queued_runs(&self) -> impl Iterator<Item = SetRun> {
        self.items
            .iter()
            .take(LOOKAHEAD_MAX)
            .filter_map(|work| match work {
                Work::Deliver(set, delivery, None) => Some((*set, delivery.run())),
                _ => None,
            })
    }

    /// Starts to read the first queued messages that are not in memory.
    fn read_ahead(&mut self, node: &Broker) {
        let is_on_disk = |(set, run): &SetRun| {
            node.cluster
                .set(*set)
                .is_some_and(|handle| handle.is_on_disk(*run))
        };
        let mut unread = self
            .queued_runs()
            .filter(|run| self.loader.loaded(*run).is_none());
        let first = unread.find(is_on_disk);
        let read = first.map(|first| BodyRead::start(node, first, unread));
        self.loader.read_ahead(read);
    }
}

#[cfg(test)]
pub(crate) mod test {
    use super::*;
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
        let mut queue = WorkQueue::default();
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
        assert!(queue.deliveries().map(|one| one.first_no).eq([1, 2]));
    }

    #[test]
    fn only_a_consumer_with_a_limit_loses_its_oldest_deliveries() {
        let (mut queue, entry) = (
            WorkQueue::default(),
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
        assert_eq!(queue.deliveries().count(), 14);
    }
}
