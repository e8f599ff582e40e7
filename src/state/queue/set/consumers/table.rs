//! All consumers of a broker set, with the sessions and channels to which they belong.
//!
//! Invariant: a consumer is a member of its channel exactly while it has a session.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::ops::RangeInclusive;

use super::{Consumer, SubscriptionStage};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{ConsumerId, NodeId, PipeId, QueueId, SessionId, fields};

/// A session, and the number of one of its channels.
pub(crate) type ChannelKey = (SessionId, u16);

/// A channel with a limit (basic.qos global=true).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ChannelLimit {
    limit: u32,
    unsettled: u64,
}

fields!(ChannelLimit { limit, unsettled });

/// The consumers and holders of a broker set.
#[derive(Default)]
pub(crate) struct ConsumerTable {
    by_id: BTreeMap<ConsumerId, Consumer>,
    members: BTreeSet<(SessionId, u16, ConsumerId)>,
    /// The sessions that have had a consumer or a channel limit here, and that their node has not closed.
    sessions: BTreeSet<(PipeId, SessionId)>,
    limits: BTreeMap<ChannelKey, ChannelLimit>,
}

/// Returns the numbers of one channel, or of all.
fn numbers(channel: Option<u16>) -> RangeInclusive<u16> {
    channel.map_or(0..=u16::MAX, |channel| channel..=channel)
}

impl ConsumerTable {
    #[inline]
    pub fn get(&self, id: &ConsumerId) -> Option<&Consumer> {
        self.by_id.get(id)
    }

    #[inline]
    pub fn get_mut(&mut self, id: &ConsumerId) -> Option<&mut Consumer> {
        self.by_id.get_mut(id)
    }

    pub fn contains_key(&self, id: &ConsumerId) -> bool {
        self.by_id.contains_key(id)
    }

    pub fn iter(&self) -> btree_map::Iter<'_, ConsumerId, Consumer> {
        self.by_id.iter()
    }

    pub fn values(&self) -> impl Iterator<Item = &Consumer> {
        self.by_id.values()
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Consumer> {
        self.by_id.values_mut()
    }

    pub fn insert(&mut self, id: ConsumerId, consumer: Consumer) {
        if let Some(key) = consumer.channel_key() {
            self.join(id, consumer.pipe, key);
        }
        self.by_id.insert(id, consumer);
    }

    /// Records that a consumer belongs to a channel of this pipe's node.
    pub fn join(&mut self, id: ConsumerId, pipe: PipeId, (session, channel): ChannelKey) {
        self.members.insert((session, channel, id));
        self.sessions.insert((pipe, session));
    }

    pub fn get_or_insert_with(
        &mut self,
        id: ConsumerId,
        new: impl FnOnce() -> Consumer,
    ) -> &mut Consumer {
        self.by_id.entry(id).or_insert_with(new)
    }

    pub fn remove(&mut self, id: &ConsumerId) -> Option<Consumer> {
        let consumer = self.by_id.remove(id)?;
        if let Some((session, channel)) = consumer.channel_key() {
            self.members.remove(&(session, channel, *id));
        }
        Some(consumer)
    }

    /// Keeps a cancelled consumer or a holder beyond the end of its session, until its last lease ends.
    pub fn outlive_session(&mut self, id: ConsumerId) {
        if let Some(consumer) = self.by_id.get_mut(&id) {
            if let Some(session) = consumer.session.take() {
                self.members.remove(&(session, consumer.channel, id));
            }
            (consumer.stage, consumer.limited) = (SubscriptionStage::Cancelled, false);
        }
    }

    /// Returns the consumers of one channel, or of the whole session.
    pub fn members_of(&self, session: SessionId, channel: Option<u16>) -> Vec<ConsumerId> {
        let (from, to) = numbers(channel).into_inner();
        let range = (session, from, ConsumerId(0))..=(session, to, ConsumerId(u64::MAX));
        self.members.range(range).map(|(_, _, id)| *id).collect()
    }

    /// Returns the sessions of the node's incarnations before `end`.
    pub fn sessions_before(&self, end: PipeId) -> BTreeSet<SessionId> {
        let from = PipeId {
            incarnation: 0,
            ..end
        };
        let sessions = self
            .sessions
            .range((from, SessionId(0))..(end, SessionId(0)));
        sessions.map(|(_, session)| *session).collect()
    }

    /// Returns, for each node that has a session, its oldest incarnation that has one. O(nodes).
    pub fn oldest_pipes(&self) -> impl Iterator<Item = PipeId> {
        let first_from = |node| {
            let from = PipeId {
                node: NodeId(node),
                incarnation: 0,
            };
            self.sessions
                .range((from, SessionId(0))..)
                .next()
                .map(|(pipe, _)| *pipe)
        };
        std::iter::successors(first_from(0), move |pipe| {
            first_from(pipe.node.0.checked_add(1)?)
        })
    }

    /// Forgets the limit of one channel, or a whole session with its limits. The consumers must have left.
    pub fn close(&mut self, session: SessionId, channel: Option<u16>) {
        while let Some(key) = self.first_limit(session, channel) {
            self.limits.remove(&key);
        }
        if channel.is_none() {
            self.sessions.retain(|(_, other)| *other != session);
        }
    }

    /// Forgets a session that has neither a consumer nor a limit.
    pub fn forget_if_unused(&mut self, pipe: PipeId, session: SessionId) {
        if self.first_limit(session, None).is_none() && self.members_of(session, None).is_empty() {
            self.sessions.remove(&(pipe, session));
        }
    }

    fn first_limit(&self, session: SessionId, channel: Option<u16>) -> Option<ChannelKey> {
        let (from, to) = numbers(channel).into_inner();
        self.limits
            .range((session, from)..=(session, to))
            .next()
            .map(|(key, _)| *key)
    }

    pub fn limit_of(&self, key: ChannelKey) -> Option<u32> {
        self.limits.get(&key).map(|channel| channel.limit)
    }

    /// Sets a channel's limit, or removes it if it is 0. The limit does not apply to the consumers of streams.
    pub fn set_limit(&mut self, pipe: PipeId, key @ (session, channel): ChannelKey, limit: u32) {
        let mut unsettled = 0;
        for id in self.members_of(session, Some(channel)) {
            if let Some(consumer) = self.by_id.get_mut(&id) {
                consumer.limited = limit > 0 && consumer.cursor.is_none();
                if consumer.cursor.is_none() {
                    unsettled += consumer.unsettled;
                }
            }
        }
        if limit > 0 {
            self.limits.insert(key, ChannelLimit { limit, unsettled });
            self.sessions.insert((pipe, session));
        } else {
            self.limits.remove(&key);
        }
    }

    /// Counts new leases towards a channel's limit.
    pub fn count_leased(&mut self, key: ChannelKey, count: u64) {
        if let Some(channel) = self.limits.get_mut(&key) {
            channel.unsettled += count;
        }
    }

    pub fn count_settled(&mut self, key: ChannelKey, count: u64) {
        if let Some(channel) = self.limits.get_mut(&key) {
            channel.unsettled = channel.unsettled.saturating_sub(count);
        }
    }

    /// Returns the number of messages that a consumer can get within its own limit and its channel's.
    #[inline]
    pub fn capacity(&self, consumer: &Consumer) -> u64 {
        let credit = consumer.available_credit();
        let key = consumer.limited_channel().filter(|_| !consumer.no_ack);
        key.and_then(|key| self.limits.get(&key))
            .map_or(credit, |channel| {
                credit.min(u64::from(channel.limit).saturating_sub(channel.unsettled))
            })
    }

    pub fn priority_of(&self, id: ConsumerId) -> i32 {
        self.get(&id).map_or(0, |consumer| consumer.priority)
    }

    /// Moves the consumers of a queue to another table, which also gets a copy of their channels' limits. Returns their IDs.
    pub fn move_queue(&mut self, queue: QueueId, to: &mut Self) -> Vec<ConsumerId> {
        let ids: Vec<_> = self
            .iter()
            .filter(|(_, one)| one.queue == queue)
            .map(|(id, _)| *id)
            .collect();
        for id in &ids {
            if let Some(consumer) = self.remove(id) {
                let limit = consumer
                    .channel_key()
                    .and_then(|key| self.limits.get_key_value(&key));
                to.limits.extend(limit);
                to.insert(*id, consumer);
            }
        }
        ids
    }

    /// Writes the first section of a snapshot, which has other state in its middle.
    pub fn put_around(&self, other: &impl Stored, out: &mut Vec<u8>) {
        self.members.put(out);
        self.sessions.put(out);
        other.put(out);
        self.by_id.put(out);
        self.limits.put(out);
    }

    pub fn get_around<S: Stored>(from: &mut Reader<'_>) -> Result<(Self, S), CodecError> {
        let (members, sessions, other) = Stored::get(from)?;
        let (by_id, limits) = Stored::get(from)?;
        Ok((
            Self {
                by_id,
                members,
                sessions,
                limits,
            },
            other,
        ))
    }

    /// Panics if the invariant of this module is violated.
    #[cfg(any(test, feature = "sim"))]
    pub fn check(&self) {
        let member = |(id, one): (&ConsumerId, &Consumer)| Some((one.session?, one.channel, *id));
        assert_eq!(
            self.iter().filter_map(member).collect::<BTreeSet<_>>(),
            self.members
        );
    }

    #[cfg(test)]
    pub fn has_limits(&self) -> bool {
        !self.limits.is_empty()
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::set::model::Credit;

    const PIPE: PipeId = PipeId {
        node: NodeId(3),
        incarnation: 1,
    };
    const SESSION: SessionId = SessionId(7);

    /// Returns consumer 1 of queue 1 and consumer 2 of queue 2. They share channel 1, which allows five messages.
    fn two_consumers() -> ConsumerTable {
        let mut consumers = ConsumerTable::default();
        for id in [1, 2] {
            let consumer = Consumer {
                credit: Credit::Prefetch(10),
                ..Consumer::holder(QueueId(id), PIPE, Some((SESSION, 1)))
            };
            consumers.insert(ConsumerId(id), consumer);
        }
        consumers.set_limit(PIPE, (SESSION, 1), 5);
        consumers
    }

    fn capacity(consumers: &ConsumerTable, id: u64) -> u64 {
        consumers.capacity(consumers.get(&ConsumerId(id)).unwrap())
    }

    #[test]
    fn consumers_of_a_channel_share_its_limit() {
        let mut consumers = two_consumers();
        consumers.count_leased((SESSION, 1), 4);
        consumers.count_settled((SESSION, 1), 1);
        assert_eq!([1, 2].map(|id| capacity(&consumers, id)), [2, 2]);
        consumers.set_limit(PIPE, (SESSION, 1), 0);
        assert_eq!(capacity(&consumers, 1), 10);
    }

    #[test]
    fn consumer_that_outlives_its_session_leaves_nothing_of_that_session() {
        let mut consumers = two_consumers();
        assert!(consumers.oldest_pipes().eq([PIPE]));
        consumers.outlive_session(ConsumerId(1));
        consumers.remove(&ConsumerId(2));
        consumers.close(SESSION, None);
        consumers.check();
        assert!(consumers.get(&ConsumerId(1)).unwrap().is_closed());
        assert!(!consumers.has_limits() && consumers.oldest_pipes().next().is_none());
    }

    #[test]
    fn moved_consumer_keeps_its_channel_and_that_limit() {
        let (mut source, mut target) = (two_consumers(), ConsumerTable::default());
        assert_eq!(source.move_queue(QueueId(2), &mut target), [ConsumerId(2)]);
        assert_eq!(source.members_of(SESSION, None), [ConsumerId(1)]);
        assert_eq!(target.members_of(SESSION, Some(1)), [ConsumerId(2)]);
        assert_eq!((capacity(&source, 1), capacity(&target, 2)), (5, 5));
    }
}
