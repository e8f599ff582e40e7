//! The state that a stream keeps for its clients (feature level 6): stored offsets, publishers' sequences, and consumer groups.
//!
//! It is independent of retention, and each kind is bounded by [`NAMES_MAX`].
//!
//! Invariants:
//! - A group has at most one active member, and another becomes active only after that one has resigned or left.
//! - A message counts as a duplicate only if the stream has stored it, or a later one from the same publisher.

use std::collections::BTreeMap;

use crate::set::model::{Reply, TrackingAction};
use crate::set::queue::context::QueueContext;
use leveret_base::{ConsumerId, SourceSequence, Timestamp, fields};

/// The most offsets, publishers and groups of one stream. Beyond it, the least recently used offset or publisher is forgotten.
pub(crate) const NAMES_MAX: usize = 10_000;
/// The high bits of a [`SourceSequence::source`] that stands for a stream publisher.
const PUBLISHER_MARK: u128 = u128::MAX << 80;

/// FNV-1a. It is part of the stored format.
fn name_hash(name: &str) -> u64 {
    name.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    })
}

/// Returns the source for a message of a named stream publisher, whose number is its publishing ID. The messages of a sub-entry batch share
/// one ID, and `remaining` counts those after this one.
#[must_use]
pub fn stream_publisher_source(name: &str, remaining: u16) -> u128 {
    PUBLISHER_MARK | u128::from(remaining) << 64 | u128::from(name_hash(name))
}

#[derive(Default)]
pub(crate) struct PublisherSequence {
    pub name: String,
    /// The ID of the last stored message, and the number of messages of that ID that are still to come.
    pub last: Option<(u64, u16)>,
    /// The highest ID whose messages are all stored.
    pub complete: Option<u64>,
    pub used_at: Timestamp,
}

#[derive(Default)]
pub(crate) struct ConsumerGroup {
    /// In the order of their arrival. Those that have left are removed at the group's next change.
    pub members: Vec<ConsumerId>,
    pub partition: u32,
    pub active: Option<ConsumerId>,
}

fn is_attached(context: &QueueContext, id: &ConsumerId) -> bool {
    context
        .consumers
        .get(id)
        .is_some_and(|consumer| consumer.is_subscribed())
}

impl ConsumerGroup {
    pub fn present<'a>(
        &'a self,
        context: &'a QueueContext,
    ) -> impl Iterator<Item = ConsumerId> + 'a {
        self.members
            .iter()
            .copied()
            .filter(|id| is_attached(context, id))
    }

    /// Returns the member whose turn it is.
    pub fn chosen(&self, context: &QueueContext) -> Option<ConsumerId> {
        self.present(context)
            .nth((self.partition as usize).checked_rem(self.present(context).count())?)
    }

    pub fn may_activate(&self, member: ConsumerId, context: &QueueContext) -> bool {
        self.chosen(context) == Some(member)
            && self
                .active
                .is_none_or(|active| active == member || !is_attached(context, &active))
    }
}

#[derive(Default)]
pub(crate) struct StreamTracking {
    /// Each offset, and the time at which it was stored.
    pub offsets: BTreeMap<String, (u64, Timestamp)>,
    pub publishers: BTreeMap<u64, PublisherSequence>,
    pub groups: BTreeMap<String, ConsumerGroup>,
}

fn make_room<K: Ord + Clone, V>(
    map: &mut BTreeMap<K, V>,
    key: &K,
    used_at: impl Fn(&V) -> Timestamp,
) {
    if map.len() >= NAMES_MAX && !map.contains_key(key) {
        let oldest = map
            .iter()
            .min_by_key(|(_, value)| used_at(value))
            .map(|(key, _)| key.clone());
        oldest.into_iter().for_each(|key| drop(map.remove(&key)));
    }
}

impl StreamTracking {
    fn publisher(&mut self, hash: u64, now: Timestamp) -> &mut PublisherSequence {
        make_room(&mut self.publishers, &hash, |publisher| publisher.used_at);
        let publisher = self.publishers.entry(hash).or_default();
        publisher.used_at = now;
        publisher
    }

    pub(crate) fn apply(
        &mut self,
        name: String,
        action: TrackingAction,
        context: &QueueContext,
    ) -> Reply {
        let count = |found: Option<u64>| found.map_or(Reply::GotNothing, Reply::Count);
        match action {
            TrackingAction::QueryOffset => {
                return count(self.offsets.get(&name).map(|(offset, _)| *offset));
            }
            TrackingAction::QuerySequence => {
                return count(
                    self.publishers
                        .get(&name_hash(&name))
                        .and_then(|publisher| publisher.complete),
                );
            }
            TrackingAction::DeleteOffset => {
                return self
                    .offsets
                    .remove(&name)
                    .map_or(Reply::GotNothing, |_| Reply::Done);
            }
            TrackingAction::StoreOffset(offset) => {
                make_room(&mut self.offsets, &name, |(_, at)| *at);
                self.offsets.insert(name, (offset, context.now));
            }
            TrackingAction::NamePublisher => self
                .publisher(name_hash(&name), context.now)
                .name
                .clone_from(&name),
            TrackingAction::Join(member, partition) => {
                if !self.groups.contains_key(&name) {
                    self.groups
                        .retain(|_, group| group.present(context).next().is_some());
                    if self.groups.len() >= NAMES_MAX {
                        return Reply::Full;
                    }
                }
                let group = self.groups.entry(name).or_default();
                group
                    .members
                    .retain(|id| *id != member && is_attached(context, id));
                group.members.push(member);
                group.partition = partition;
            }
            TrackingAction::Activate(member) => match self
                .groups
                .get_mut(&name)
                .filter(|group| group.may_activate(member, context))
            {
                Some(group) => group.active = Some(member),
                None => return Reply::InUse,
            },
            TrackingAction::Resign(member) => {
                self.groups
                    .get_mut(&name)
                    .and_then(|group| group.active.take_if(|active| *active == member));
            }
        }
        Reply::Done
    }
}

/// Returns whether the source was made by [`stream_publisher_source`].
pub(crate) fn is_stream_publisher(sequence: SourceSequence) -> bool {
    sequence.source & PUBLISHER_MARK == PUBLISHER_MARK
}

/// Returns the hash of a stream publisher's name, and the number of messages that follow in the sub-entry batch.
fn publisher_of(sequence: SourceSequence) -> (u64, u16) {
    (sequence.source as u64, (sequence.source >> 64) as u16)
}

impl StreamTracking {
    /// Returns whether the stream has stored this message of a named publisher.
    pub fn has_stored(&mut self, sequence: SourceSequence, now: Timestamp) -> bool {
        let (hash, remaining) = publisher_of(sequence);
        let last = self.publisher(hash, now).last;
        last.is_some_and(|(id, to_come)| {
            sequence.number < id || (sequence.number == id && remaining >= to_come)
        })
    }

    pub fn record_stored(&mut self, sequence: SourceSequence, now: Timestamp) {
        let (hash, remaining) = publisher_of(sequence);
        let publisher = self.publisher(hash, now);
        publisher.last = Some((sequence.number, remaining));
        if remaining == 0 {
            publisher.complete = Some(sequence.number);
        }
    }
}

fields!(PublisherSequence {
    name,
    last,
    complete,
    used_at
});
fields!(ConsumerGroup {
    members,
    partition,
    active
});
fields!(StreamTracking {
    offsets,
    publishers,
    groups
});
