//! The state of a queue's lease pools. [Its parent](super) has the rules that involve the queue.

use std::collections::VecDeque;

use crate::set::index::Piece;
use crate::set::model::{OldRule, QueueConfig, SetTotals};
use crate::set::queue::context::QueueContext;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{ConsumerId, Millis, NodeId, PipeId, Timestamp, fields, limits};

/// Pools are shared for this long after gets on two nodes have overlapped.
const OVERLAP_VALIDITY: Millis = Millis(limits::SHARED_GETS_MS);

/// The messages of a queue that are reserved for one node.
#[derive(Debug)]
pub(crate) struct Pool {
    /// Identifies the pool in commands and effects, like a consumer.
    pub(super) id: ConsumerId,
    pub(super) pipe: PipeId,
    /// The most messages that it may hold.
    pub(super) size: u32,
    /// The number of the next delivery on its node. The pooled messages have the numbers just before it.
    pub(super) next_no: u64,
    messages: VecDeque<Piece>,
    count: u64,
    bytes: u64,
    /// The time until which the queue waits for the node to close it.
    pub(super) recalled: Option<Timestamp>,
    pub(super) conditions: PoolConditions,
}

fields!(
    Pool {
        id,
        pipe,
        size,
        next_no,
        messages,
        count,
        bytes,
        recalled
    } + { conditions }
);

/// The part of a pool that feature level 7 has added.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PoolConditions {
    /// Whether the clients of other nodes may receive later messages meanwhile.
    pub is_shared: bool,
    /// The time from which it is recalled.
    pub until: Option<Timestamp>,
    /// Whether the queue has stopped waiting for its node to close it.
    pub is_overtaken: bool,
    /// Whether a purge has removed those of its messages that the node has not sent.
    pub is_purged: bool,
    /// The time from which it is not filled, unless its node claims a message.
    pub idle_at: Option<Timestamp>,
}

fields!(PoolConditions {
    is_shared,
    until,
    is_overtaken,
    is_purged,
    idle_at
});

impl Pool {
    pub(super) fn new(
        id: ConsumerId,
        pipe: PipeId,
        size: u32,
        next_no: u64,
        conditions: PoolConditions,
    ) -> Self {
        let size = size.min(limits::POOLED_MESSAGES_MAX.get());
        Self {
            id,
            pipe,
            size,
            next_no,
            messages: VecDeque::new(),
            count: 0,
            bytes: 0,
            recalled: None,
            conditions,
        }
    }

    pub fn pipe(&self) -> PipeId {
        self.pipe
    }

    pub fn messages(&self) -> impl Iterator<Item = &Piece> {
        self.messages.iter()
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn first_no(&self) -> u64 {
        self.next_no - self.count
    }

    /// Whether its node has been asked to close it.
    pub(super) fn is_ending(&self) -> bool {
        self.recalled.is_some() || self.conditions.is_overtaken
    }

    pub(super) fn has_expired(&self, now: Timestamp) -> bool {
        self.conditions.until.is_some_and(|until| until <= now)
    }

    /// The number of messages that may be added.
    pub(super) fn room(&self, config: &QueueConfig, now: Timestamp) -> u64 {
        if self.is_ending() || self.conditions.idle_at.is_some_and(|at| at <= now) {
            return 0;
        }
        let share = |limit: u64| limit / limits::POOL_SHARES_OF_LIMIT;
        let size = config
            .max_length
            .map_or(u64::MAX, share)
            .min(self.size.into());
        let by_bytes = config
            .max_length_bytes
            .map_or(u64::MAX, |max| u64::from(self.bytes < share(max)));
        size.saturating_sub(self.count).min(by_bytes)
    }

    /// Notes that its node has opened it or claimed a message.
    pub(super) fn mark_used(&mut self, context: &QueueContext) {
        self.conditions.idle_at = (!context.rules.include(OldRule::OnePoolForPlainQueues))
            .then(|| context.now.plus(Millis(limits::POOL_IDLE_MS)));
    }

    pub(super) fn push(&mut self, piece: Piece, totals: &mut SetTotals) {
        let (count, bytes) = (u64::from(piece.run.count), piece.run.bytes());
        self.next_no += count;
        self.count += count;
        self.bytes += bytes;
        totals.ready += count;
        totals.ready_bytes += bytes;
        match self.messages.back_mut() {
            Some(last) if last.is_continued_by(&piece) => last.run.count += piece.run.count,
            _ => self.messages.push_back(piece),
        }
    }

    /// Removes up to `max` messages from the front.
    pub(super) fn take(&mut self, max: u32, totals: &mut SetTotals) -> Option<Piece> {
        let front = self.messages.front_mut()?;
        let piece = if front.run.count > max {
            front.split(max)
        } else {
            self.messages.pop_front()?
        };
        let (count, bytes) = (u64::from(piece.run.count), piece.run.bytes());
        self.count -= count;
        self.bytes -= bytes;
        if !self.conditions.is_purged {
            totals.ready -= count;
            totals.ready_bytes -= bytes;
        }
        Some(piece)
    }

    pub(super) fn purge(&mut self, totals: &mut SetTotals) {
        if !std::mem::replace(&mut self.conditions.is_purged, true) {
            totals.ready -= self.count;
            totals.ready_bytes -= self.bytes;
        }
    }
}

/// The evidence that clients on several nodes poll a queue at the same time. A get that waits for a pool has no answer until it is
/// repeated, so another node's get in between overlaps with it.
#[derive(Debug, Default)]
struct GetOverlap {
    /// The holder and the node of the last get that had to wait, and the time from which it counts as abandoned.
    waiting: Option<((ConsumerId, NodeId), Timestamp)>,
    shared_until: Timestamp,
}

fields!(GetOverlap {
    waiting,
    shared_until
});

/// A queue's pools, at most one for each node, in the order in which they were opened.
#[derive(Debug, Default)]
pub(crate) struct QueuePools {
    pub(super) all: Vec<Pool>,
    overlap: Option<Box<GetOverlap>>,
}

fields!(QueuePools { all } + { overlap });

impl QueuePools {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Pool> {
        self.all.iter()
    }

    pub(super) fn of(&mut self, pipe: PipeId) -> Option<&mut Pool> {
        self.all.iter_mut().find(|pool| pool.pipe == pipe)
    }

    pub fn messages(&self) -> impl Iterator<Item = &Piece> {
        self.iter().flat_map(Pool::messages)
    }

    /// The number and the size of the messages that count as ready.
    #[inline]
    pub fn ready_size(&self) -> (u64, u64) {
        let counted = self.iter().filter(|pool| !pool.conditions.is_purged);
        counted.fold((0, 0), |(count, bytes), pool| {
            (count + pool.count, bytes + pool.bytes)
        })
    }

    /// The number of ready messages before delivery number `no` in the pool of `pipe`.
    pub fn ready_before(&self, pipe: PipeId, no: u64) -> u64 {
        let own = self
            .iter()
            .find(|pool| pool.pipe == pipe && !pool.conditions.is_purged);
        own.map_or(0, |pool| no.saturating_sub(pool.first_no()).min(pool.count))
    }

    /// Whether pooled messages keep the queue from leasing any others.
    #[inline]
    pub fn withhold_all(&self) -> bool {
        self.iter().any(|pool| {
            pool.count > 0
                && (pool.recalled.is_some()
                    || !(pool.conditions.is_shared || pool.conditions.is_overtaken))
        })
    }

    /// Whether the clients of this node must take their next messages from its pool.
    #[inline]
    pub fn serve(&self, pipe: PipeId) -> bool {
        self.iter().any(|pool| pool.count > 0 && pool.pipe == pipe)
    }

    /// The ends of the waits for recalled pools.
    pub fn deadlines(&self) -> impl Iterator<Item = Timestamp> {
        self.iter().filter_map(|pool| pool.recalled)
    }

    /// Has the next dispatch recall all pools.
    pub fn expire(&mut self) {
        self.all
            .iter_mut()
            .for_each(|pool| pool.conditions.until = Some(Timestamp(0)));
    }

    /// The time until which gets justify shared pools, if they do now.
    pub(super) fn overlap_until(&self, now: Timestamp) -> Option<Timestamp> {
        Some(self.overlap.as_ref()?.shared_until).filter(|until| now < *until)
    }

    pub(super) fn record_get(
        &mut self,
        get: (ConsumerId, NodeId),
        must_wait: bool,
        now: Timestamp,
    ) {
        if self.overlap.is_none() && !must_wait {
            return;
        }
        let (overlap, until) = (
            self.overlap.get_or_insert_default(),
            now.plus(OVERLAP_VALIDITY),
        );
        overlap
            .waiting
            .take_if(|(earlier, end)| *earlier == get || *end <= now);
        if overlap.waiting.is_some_and(|((_, node), _)| node != get.1) {
            overlap.shared_until = until;
        }
        if must_wait {
            overlap.waiting = Some((get, until));
        }
        self.overlap
            .take_if(|overlap| overlap.waiting.is_none() && overlap.shared_until <= now);
    }

    pub fn has_conditions(&self) -> bool {
        !self.is_empty() || self.overlap.is_some()
    }

    pub fn put_conditions(&self, out: &mut Vec<u8>) {
        self.iter().for_each(|pool| pool.conditions.put(out));
        self.overlap.put(out);
    }

    pub fn get_conditions(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        for pool in &mut self.all {
            pool.conditions = Stored::get(from)?;
        }
        self.overlap = Stored::get(from)?;
        Ok(())
    }
}
