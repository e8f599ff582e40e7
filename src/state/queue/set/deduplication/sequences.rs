//! Recognises messages that a federation link forwards for the second time, because its connection or its node failed (feature level 6).
//! The repeats of MQTT publishers at QoS 2 are recognised in the same way.
//!
//! A link numbers each message by its position in the source queue. A source may deliver these numbers in any order, so the broker set
//! remembers the numbers themselves rather than the highest one. It remembers each number together with the queue that stored it.
//!
//! Invariant: a number counts as a duplicate only for a queue that has stored it. Exceeding a limit can cause a duplicate, never a loss.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::set::model::WindowEntry;
use leveret_base::{Millis, QueueId, SourceSequence, Timestamp};

/// The most numbers that are remembered for one source.
const NUMBERS_PER_SOURCE_MAX: usize = 1 << 16;
/// The most numbers of all sources together, at about 50 bytes each. Many sources share them equally.
const NUMBERS_MAX: usize = 1 << 19;
const SOURCES_MAX: usize = 4096;
/// The most numbers that follow a queue to another broker set. Its publishers wait while they are copied.
const EXPORTED_MAX: usize = 1 << 14;
/// A source that has been idle for this long is forgotten when a new one appears.
const IDLE_MAX: Millis = Millis(24 * 3_600_000);

/// A source's ID, the time of its last message, and its remembered numbers, oldest first.
pub(crate) type StoredSource = (u128, Timestamp, VecDeque<(u64, QueueId)>);

#[derive(Default)]
struct SourceHistory {
    last_used: Timestamp,
    /// The numbers with their queues, oldest first.
    order: VecDeque<(u64, QueueId)>,
    stored: BTreeSet<(u64, QueueId)>,
}

impl SourceHistory {
    fn truncate(&mut self, limit: usize) {
        while self.order.len() > limit
            && let Some(oldest) = self.order.pop_front()
        {
            self.stored.remove(&oldest);
        }
    }
}

/// The messages that links have recently forwarded to the queues of one broker set.
#[derive(Default)]
pub(crate) struct ForwardedMessages(BTreeMap<u128, SourceHistory>);

impl ForwardedMessages {
    pub fn contains(&self, sequence: SourceSequence, queue: QueueId) -> bool {
        let source = self.0.get(&sequence.source);
        source.is_some_and(|source| source.stored.contains(&(sequence.number, queue)))
    }

    pub fn insert(&mut self, sequence: SourceSequence, queue: QueueId, now: Timestamp) {
        if !self.0.contains_key(&sequence.source) {
            self.make_room_for_source(now);
        }
        let limit = numbers_per_source(self.0.len());
        let source = self.0.entry(sequence.source).or_default();
        source.last_used = now;
        source.order.push_back((sequence.number, queue));
        source.stored.insert((sequence.number, queue));
        source.truncate(limit);
    }

    fn make_room_for_source(&mut self, now: Timestamp) {
        self.0
            .retain(|_, source| now.since(source.last_used) < IDLE_MAX);
        if self.0.len() >= SOURCES_MAX {
            let oldest = self.0.iter().min_by_key(|(_, source)| source.last_used);
            if let Some(name) = oldest.map(|(name, _)| *name) {
                self.0.remove(&name);
            }
        }
        let limit = numbers_per_source(self.0.len() + 1);
        for source in self.0.values_mut() {
            source.truncate(limit);
            source.order.shrink_to(2 * limit);
        }
    }

    /// Returns a queue's last numbers, oldest first. Its sources share [`EXPORTED_MAX`] equally.
    pub fn export(&self, queue: QueueId) -> Vec<WindowEntry> {
        let is_of_queue = |(_, of): &&(u64, QueueId)| *of == queue;
        let sources: Vec<_> = self
            .0
            .iter()
            .filter(|(_, source)| source.order.iter().any(|number| is_of_queue(&number)))
            .collect();
        let mut entries = Vec::new();
        for &(&name, source) in sources.iter().rev() {
            let numbers = source
                .order
                .iter()
                .rev()
                .filter(is_of_queue)
                .take(EXPORTED_MAX / sources.len());
            entries.extend(numbers.map(|&(last, _)| WindowEntry {
                name,
                age: Millis(0),
                last,
                gaps: Vec::new(),
            }));
        }
        entries.reverse();
        entries
    }

    pub fn import(&mut self, queue: QueueId, entries: &[WindowEntry], now: Timestamp) {
        for entry in entries.iter().filter(|entry| entry.gaps.is_empty()) {
            let sequence = SourceSequence {
                source: entry.name,
                number: entry.last,
            };
            if !self.contains(sequence, queue) {
                self.insert(sequence, queue, now);
            }
        }
    }

    pub fn to_stored(&self) -> Vec<StoredSource> {
        let sources = self.0.iter();
        sources
            .map(|(name, source)| (*name, source.last_used, source.order.clone()))
            .collect()
    }

    pub fn from_stored(sources: Vec<StoredSource>) -> Self {
        let history = |(name, last_used, order): StoredSource| {
            let stored = order.iter().copied().collect();
            (
                name,
                SourceHistory {
                    last_used,
                    order,
                    stored,
                },
            )
        };
        Self(sources.into_iter().map(history).collect())
    }
}

fn numbers_per_source(sources: usize) -> usize {
    (NUMBERS_MAX / sources.max(1)).min(NUMBERS_PER_SOURCE_MAX)
}

#[cfg(test)]
mod test {
    use super::*;

    fn key(name: usize, number: usize) -> SourceSequence {
        SourceSequence {
            source: name as u128,
            number: number as u64,
        }
    }

    #[test]
    fn a_lower_number_or_another_queue_is_not_a_duplicate() {
        let mut messages = ForwardedMessages::default();
        messages.insert(key(1, 9), QueueId(1), Timestamp(0));
        let messages = ForwardedMessages::from_stored(messages.to_stored());
        assert!(messages.contains(key(1, 9), QueueId(1)));
        assert!(!messages.contains(key(1, 8), QueueId(1)));
        assert!(!messages.contains(key(1, 9), QueueId(2)));
        assert!(!messages.contains(key(2, 9), QueueId(1)));
    }

    #[test]
    fn the_last_numbers_of_each_source_follow_their_queue() {
        let (mut old, mut new, queue) = (
            ForwardedMessages::default(),
            ForwardedMessages::default(),
            QueueId(1),
        );
        old.insert(key(0, 7), queue, Timestamp(0));
        old.insert(key(2, 7), QueueId(2), Timestamp(0));
        (0..EXPORTED_MAX)
            .rev()
            .for_each(|number| old.insert(key(1, number), queue, Timestamp(0)));
        new.import(queue, &old.export(queue), Timestamp(0));
        let keys = [key(0, 7), key(1, 0), key(1, EXPORTED_MAX / 2), key(2, 7)];
        assert_eq!(
            keys.map(|key| new.contains(key, queue)),
            [true, true, false, false]
        );
        assert_eq!(new.export(queue), old.export(queue));
    }

    #[test]
    fn a_busy_source_does_not_displace_another_and_memory_is_bounded() {
        let (mut messages, queue) = (ForwardedMessages::default(), QueueId(1));
        messages.insert(key(0, 0), queue, Timestamp(0));
        (0..=NUMBERS_PER_SOURCE_MAX)
            .for_each(|number| messages.insert(key(1, number), queue, Timestamp(1)));
        assert!(messages.contains(key(0, 0), queue) && messages.contains(key(1, 1), queue));
        assert!(!messages.contains(key(1, 0), queue));
        (2..100).for_each(|name| messages.insert(key(name, 0), queue, Timestamp(1)));
        assert_eq!(messages.0[&1].stored.len(), NUMBERS_MAX / 100);
        messages.insert(key(100, 0), queue, Timestamp(IDLE_MAX.0));
        assert!(!messages.contains(key(0, 0), queue) && messages.contains(key(2, 0), queue));
    }
}
