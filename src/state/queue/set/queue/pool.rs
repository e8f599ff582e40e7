//! Lease pools: messages that are reserved for one node, which hands them to its clients without waiting for a commit (feature level 6).
//!
//! A node opens a pool for a queue whose consumers are all on that node, or that its clients poll with `basic.get`. While no consumer has
//! capacity, the queue moves its next messages into the pool. The node sends the first of them to whichever client becomes free, and then
//! reports that with [`Command::Claim`](crate::set::Command::Claim). From there on it is an ordinary lease of that client.
//!
//! Invariants:
//! - While the pool holds messages, the queue leases nothing to consumers or gets. Messages are therefore delivered in order, and a node
//!   that sends a pooled message knows all of that consumer's leases.
//! - The pool is not refilled while a consumer has capacity, so a consumer that does not claim gets its turn when the pool is empty.
//! - While a pool is open, the queue's consumers share one sequence of delivery numbers. A claimed message keeps its number.
//! - Pooled messages count as ready. They return unmarked when the node closes the pool. If the node does not respond, they return as
//!   redelivered, because it may have sent them.

use std::collections::VecDeque;

use crate::set::command::Credit;
use crate::set::effect::{Effect, Effects};
use crate::set::lease::{Consumer, Piece, Timer};
use crate::set::queue::{Queue, QueueContext};
use crate::set::stored::{In, Out, Stored, fields};
use leveret_base::coding::Truncated;
use leveret_base::{ConsumerId, Millis, PipeId, limits};

/// The messages of a queue that are reserved for one node.
#[derive(Clone, Debug)]
pub(in crate::set) struct Pool {
    /// Identifies the pool in commands and effects, like a consumer.
    id: ConsumerId,
    pipe: PipeId,
    /// The most messages that it may hold.
    size: u32,
    /// The number of the queue's next delivery. The pooled messages have the numbers just before it.
    next_no: u64,
    messages: VecDeque<Piece>,
    count: u64,
    bytes: u64,
    recalled: Option<Millis>,
}

fields!(Pool {
    id,
    pipe,
    size,
    next_no,
    messages,
    count,
    bytes,
    recalled
});

impl Pool {
    pub fn messages(&self) -> &VecDeque<Piece> {
        &self.messages
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Once the node has been asked to close the pool: the time until which the queue waits for that.
    pub fn recalled(&self) -> Option<Millis> {
        self.recalled
    }

    /// Removes up to `max` messages from the front.
    fn take(&mut self, max: u32, context: &mut QueueContext) -> Option<Piece> {
        let front = self.messages.front_mut()?;
        let piece = match front.run.count > max {
            true => front.split(max),
            false => self.messages.pop_front()?,
        };
        let (count, bytes) = (u64::from(piece.run.count), piece.run.bytes());
        (self.count, self.bytes) = (self.count - count, self.bytes - bytes);
        context.totals.ready -= count;
        context.totals.ready_bytes -= bytes;
        Some(piece)
    }

    pub fn pipe(&self) -> PipeId {
        self.pipe
    }

    /// Returns the number of its messages from delivery number `no` on.
    pub fn count_from(&self, no: u64) -> u64 {
        self.count.min(self.next_no.saturating_sub(no))
    }
}

impl Queue {
    pub fn open_pool(
        &mut self,
        pipe: PipeId,
        id: ConsumerId,
        size: u32,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        if !self.accepts_pool(pipe, context) {
            return effects.push(Effect::Cancelled(id));
        }
        // Any consumer or get holder may claim, so the numbers start above all of theirs.
        let numbers = context.consumers.values().map(|consumer| consumer.next_no);
        self.pool = Some(Box::new(Pool {
            id,
            pipe,
            size: size.min(limits::POOLED_MESSAGES_MAX),
            next_no: numbers.max().unwrap_or(1),
            messages: VecDeque::new(),
            count: 0,
            bytes: 0,
            recalled: None,
        }));
        self.dispatch(context, effects);
    }

    pub fn resize_pool(
        &mut self,
        id: ConsumerId,
        size: u32,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        match self.pool.as_deref_mut().filter(|pool| pool.id == id) {
            None => return,
            Some(_) if size == 0 => self.close_pool(false, context, effects),
            Some(pool) => pool.size = size.min(limits::POOLED_MESSAGES_MAX),
        }
        self.dispatch(context, effects);
    }

    pub fn claim(
        &mut self,
        pipe: PipeId,
        (id, no): (ConsumerId, u64),
        no_ack: bool,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        let is_next = |pool: &&mut Pool| pool.pipe == pipe && pool.next_no - pool.count == no;
        let piece = self
            .pool
            .as_deref_mut()
            .filter(is_next)
            .and_then(|pool| pool.take(1, context));
        let may_claim = |one: &&mut Consumer| {
            let takes_leases = one.is_get_holder || !(one.no_ack || one.read_only);
            one.queue == self.id && one.next_no <= no && takes_leases && !one.is_closed()
        };
        match (piece, context.consumers.get_mut(&id).filter(may_claim)) {
            (Some(piece), Some(consumer)) => {
                consumer.next_no = no;
                let is_get = consumer.is_get_holder;
                if is_get {
                    consumer.no_ack = no_ack;
                    self.touch(context);
                    self.count_get(no_ack, context);
                } else {
                    self.count_acknowledged_deliveries(1, context);
                }
                self.lease(id, piece, context);
            }
            // The consumer was removed after its client had been sent the message.
            (Some(piece), None) => self.requeue(piece, false, context, effects),
            // The pool was closed first. The client holds this number, so it must not be used again.
            (None, Some(holder)) if holder.is_get_holder => {
                return holder.next_no = no.saturating_add(1);
            }
            (None, _) => return,
        }
        self.dispatch(context, effects);
    }

    /// The number of messages in its pool.
    pub fn pooled(&self) -> u64 {
        self.pool.as_ref().map_or(0, |pool| pool.count)
    }

    /// A sole consumer uses [read-ahead](crate::set::read_ahead) instead. The excluded settings depend on which messages are in the index.
    pub fn accepts_pool(&self, pipe: PipeId, context: &QueueContext) -> bool {
        let config = &self.config;
        let is_plain = !(self.is_stream() || config.groups || config.fair || config.single_active)
            && config.retain.is_none()
            && config.max_length.or(config.max_length_bytes).is_none();
        let first = self
            .subscribers
            .attached()
            .first()
            .and_then(|id| context.consumers.get(id));
        let can_claim = |id: &ConsumerId| {
            context
                .consumers
                .get(id)
                .zip(first)
                .is_some_and(|(one, first)| {
                    let has_prefetch =
                        !one.no_ack && !one.limited && matches!(one.credit, Credit::Prefetch(_));
                    one.pipe == pipe && has_prefetch && one.priority == first.priority
                })
        };
        is_plain
            && self.pool.is_none()
            && !self.backlog.has_lanes()
            && !(self.part.is_sealed() || self.part.is_held())
            && !self.withholds_deliveries(context)
            && self.subscribers.attached().len() != 1
            && self.subscribers.attached().iter().all(can_claim)
    }

    /// Moves ready messages into the pool while it has room and no consumer has capacity.
    pub(super) fn fill_pool(&mut self, context: &mut QueueContext, effects: &mut Effects) {
        while let Some(pool) = self.pool.as_deref().filter(|pool| pool.recalled.is_none())
            && let room = u64::from(pool.size).saturating_sub(pool.count)
            && room > 0
            && !self.backlog.is_empty()
            && self.subscribers.next_in_rotation(context).is_none()
            && let Some(level) = self.next_priority(context, effects)
            && let Some(head) = self.backlog.head(level, context.store.get_mut())
        {
            let expires_soon =
                head.run.expires_at <= context.now.plus(Millis(limits::RECALL_WAIT_MS));
            if expires_soon || head.receives > 0 || !self.config.allows_read_ahead(level) {
                return self.recall_pool(context, effects);
            }
            let Some((piece, pool)) = self
                .backlog
                .take(level, room, context)
                .zip(self.pool.as_deref_mut())
            else {
                return;
            };
            let (count, bytes) = (u64::from(piece.run.count), piece.run.bytes());
            effects.push(Effect::Deliver(piece.delivery(pool.id, pool.next_no)));
            pool.next_no += count;
            (pool.count, pool.bytes) = (pool.count + count, pool.bytes + bytes);
            context.totals.ready += count;
            context.totals.ready_bytes += bytes;
            match pool.messages.back_mut() {
                Some(last) if last.is_continued_by(&piece) => last.run.count += piece.run.count,
                _ => pool.messages.push_back(piece),
            }
        }
    }

    /// Ends the pool, because someone else wants messages or the queue changes. If it holds messages, its node is asked to close it.
    pub fn recall_pool(&mut self, context: &mut QueueContext, effects: &mut Effects) {
        match self.pool.as_deref_mut() {
            Some(pool) if pool.count == 0 => self.close_pool(false, context, effects),
            Some(pool) if pool.recalled.is_none() => {
                let until = context.now.plus(Millis(limits::RECALL_WAIT_MS));
                pool.recalled = Some(until);
                context.timers.insert((until, Timer::PoolRecall(self.id)));
                effects.push(Effect::Recalled(pool.id));
            }
            _ => {}
        }
    }

    /// Removes the pool and returns its messages to the queue, as redelivered if they `may_be_sent`.
    pub fn close_pool(
        &mut self,
        may_be_sent: bool,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        let Some(mut pool) = self.pool.take() else {
            return;
        };
        if let Some(until) = pool.recalled {
            context.timers.remove(&(until, Timer::PoolRecall(self.id)));
        }
        effects.push(Effect::Cancelled(pool.id));
        // Clients may hold pooled numbers whose claims have not arrived.
        for id in self.subscribers.attached() {
            if let Some(consumer) = context.consumers.get_mut(id).filter(|one| !one.no_ack) {
                consumer.next_no = consumer.next_no.max(pool.next_no);
            }
        }
        while let Some(piece) = pool.take(u32::MAX, context) {
            match may_be_sent {
                true => self.requeue(piece, false, context, effects),
                false => self.put_back(piece, context),
            }
        }
    }

    /// Gives a consumer the next `count` numbers of the pool's sequence, if a pool is open.
    pub(super) fn number_from_pool(
        &mut self,
        id: ConsumerId,
        count: u32,
        context: &mut QueueContext,
    ) {
        if let Some(pool) = self.pool.as_deref_mut()
            && let Some(consumer) = context.consumers.get_mut(&id).filter(|one| !one.read_only)
        {
            consumer.next_no = consumer.next_no.max(pool.next_no);
            pool.next_no = consumer.next_no + u64::from(count);
        }
    }
}
