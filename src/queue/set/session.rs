//! Consumers come and go: subscribe, unsubscribe, the limits of channels, and the end of channels, sessions, nodes.
//!
//! Invariant: whoever goes leaves no lease behind, except a cancelled consumer, which stays until its last one ends.
//! Not here: deletion of queues (perform.rs).

use std::collections::BTreeSet;

use super::Source;
use super::command::ConsumerConfig;
use super::effect::{Effect, Effects, Reply};
use super::lease::{ChannelLimit, Consumer, Leases, OnWay};
use super::machine::SetMachine;
use leveret_base::{ClusterLevel, ConsumerId, NodeId, PipeId, QueueId, SessionId};

impl SetMachine {
    pub(super) fn subscribe(
        &mut self,
        source: Source,
        id: ConsumerId,
        queue_id: QueueId,
        config: ConsumerConfig,
        effects: &mut Effects,
    ) {
        let reply = |reply| Effect::Reply(source, reply);
        let third = self.level >= ClusterLevel::THIRD;
        let Some(queue) = self.queues.get_mut(&queue_id) else {
            effects.push(reply(Reply::NoQueue));
            return;
        };
        let reads = config.reads && !queue.is_stream();
        if self.ground.consumers.contains_key(&id) {
            effects.push(reply(Reply::Subscribed));
            return;
        }
        if !third && (reads || config.outlived) {
            // As another consumer it would take what it is only to read.
            effects.push(reply(Reply::Late));
            return;
        }
        let alone = queue.attached.is_empty() && !queue.config.single_active;
        if !reads && (queue.exclusive.is_some() || (config.exclusive && !alone)) {
            effects.push(reply(Reply::ExclusiveUse));
            return;
        }
        let place = (config.session, config.channel);
        // A channel's limit does not reach streams and the past, whose consumers have a credit of their own.
        let limited = !queue.is_stream() && !reads && self.ground.channels.contains_key(&place);
        let ground = &mut self.ground;
        let cursor = queue
            .stream
            .as_ref()
            .map(|stream| stream.seek(config.start, ground.now, ground.store.get_mut()));
        let consumer = Consumer {
            queue: queue_id,
            session: config.session,
            channel: config.channel,
            pipe: source.pipe,
            attached: true,
            getter: false,
            no_ack: config.no_ack,
            until_sent: config.until_sent,
            priority: config.priority,
            credit: config.credit,
            visibility: config.visibility,
            overdue: config.overdue,
            parked: false,
            limited,
            next_no: 1,
            unsettled: 0,
            leases: Leases::default(),
            on_way: OnWay::default(),
            armed: None,
            cursor,
            reads,
            // Leases without a deadline would stay for ever.
            outlived: config.outlived && !reads && !queue.is_stream(),
            ahead: 0,
        };
        self.ground.consumers.insert(id, consumer);
        queue.holders.insert(id);
        self.members.insert((config.session, config.channel, id));
        self.opened.insert((source.pipe, config.session));
        if reads {
            queue.read_from(id, config.start, &mut self.ground);
            effects.push(reply(Reply::Subscribed));
            queue.settle_down(&mut self.ground, effects);
            return;
        }
        if self.level >= ClusterLevel::SIXTH && !queue.config.single_active {
            queue.contend(&mut self.ground);
        }
        self.ground.totals.consumers += 1;
        queue.attached.push(id);
        queue
            .rotation
            .entry(std::cmp::Reverse(config.priority))
            .or_default()
            .push_back(id);
        if config.exclusive {
            queue.exclusive = Some(id);
        }
        queue.elect(&self.ground);
        effects.push(reply(Reply::Subscribed));
        queue.settle_down(&mut self.ground, effects);
    }

    /// Detaches; returns the queue if this was its last consumer and it deletes itself.
    pub(super) fn detach(&mut self, id: ConsumerId) -> Option<QueueId> {
        let consumer = self.ground.consumers.get_mut(&id)?;
        if !consumer.attached {
            return None;
        }
        consumer.attached = false;
        let queue = self.queues.get_mut(&consumer.queue)?;
        if consumer.reads {
            queue.readers.leave(id);
            return None;
        }
        queue.detach(id, &mut self.ground);
        (queue.config.auto_delete && queue.attached.is_empty()).then_some(queue.id)
    }

    pub(super) fn unsubscribe(&mut self, id: ConsumerId, effects: &mut Effects) -> Reply {
        let queue = self
            .ground
            .consumers
            .get(&id)
            .map(|consumer| consumer.queue);
        let deleted = self.detach(id);
        if let Some(gone) = deleted {
            self.delete(gone, effects);
            effects.push(Effect::QueueGone(gone));
        } else if let Some(queue) = queue {
            self.settle_down(queue, effects);
        }
        self.forget_if_idle(id);
        Reply::Unsubscribed { deleted }
    }

    pub(super) fn limit_channel(
        &mut self,
        pipe: PipeId,
        session: SessionId,
        channel: u16,
        limit: u32,
        effects: &mut Effects,
    ) {
        let members = self.members_of(session, Some(channel));
        let mut unsettled = 0;
        for id in &members {
            if let Some(consumer) = self.ground.consumers.get_mut(id) {
                consumer.limited = limit > 0 && consumer.cursor.is_none();
                if consumer.cursor.is_none() {
                    unsettled += consumer.unsettled;
                }
            }
        }
        if limit > 0 {
            self.ground
                .channels
                .insert((session, channel), ChannelLimit { limit, unsettled });
            self.opened.insert((pipe, session));
        } else {
            self.ground.channels.remove(&(session, channel));
        }
        let mut touched = Vec::new();
        self.unpark_channel(session, channel, &mut touched);
        for queue in touched {
            self.settle_down(queue, effects);
        }
    }

    /// Ends a session or channel: its leases return, queues that lived for its consumers go.
    pub(super) fn close(
        &mut self,
        session: SessionId,
        channel: Option<u16>,
        effects: &mut Effects,
    ) -> Vec<QueueId> {
        let members = self.members_of(session, channel);
        let deleted: Vec<QueueId> = members.iter().filter_map(|id| self.detach(*id)).collect();
        let mut touched = BTreeSet::new();
        for queue in &deleted {
            self.delete(*queue, effects);
            effects.push(Effect::QueueGone(*queue));
        }
        for id in &members {
            self.release(*id, &mut touched, effects);
        }
        let to = channel.map_or((0, u16::MAX), |channel| (channel, channel));
        let limits: Vec<_> = self
            .ground
            .channels
            .range((session, to.0)..=(session, to.1))
            .map(|(k, _)| *k)
            .collect();
        for key in limits {
            self.ground.channels.remove(&key);
        }
        if channel.is_none() {
            self.opened.retain(|(_, other)| *other != session);
        }
        for queue in touched {
            self.settle_down(queue, effects);
        }
        deleted
    }

    pub(super) fn release(
        &mut self,
        id: ConsumerId,
        touched: &mut BTreeSet<QueueId>,
        effects: &mut Effects,
    ) {
        let Some(consumer) = self.ground.consumers.get_mut(&id) else {
            return;
        };
        touched.insert(consumer.queue);
        if consumer.outlived && !consumer.leases.is_empty() {
            // It belongs to nobody any more, and goes with its last lease.
            let member = (consumer.session, consumer.channel, id);
            (consumer.session, consumer.limited) = (SessionId(0), false);
            self.members.remove(&member);
            return;
        }
        let reads = consumer.reads;
        let mut taken = Vec::new();
        consumer.leases.take(0, u64::MAX, &mut taken);
        let (of, unsent) = match self.level >= ClusterLevel::SECOND {
            true => (consumer.queue, std::mem::take(&mut consumer.on_way)),
            false => (consumer.queue, OnWay::default()),
        };
        // It was at the first that it had not settled; the others had only been sent ahead.
        let mut blamed = match self.level >= ClusterLevel::SECOND && !consumer.getter {
            true => 1,
            false => u32::MAX,
        };
        for (_, lease) in taken {
            if reads {
                self.ground.let_go(&lease.piece);
                continue;
            }
            if let Some(queue) = self.queues.get_mut(&lease.queue) {
                touched.insert(lease.queue);
                queue.unlease(&lease.piece, &mut self.ground);
                let mut rest = lease.piece;
                if blamed > 0 && blamed < rest.run.count {
                    let failed = rest.split(blamed);
                    queue.give_back(failed, true, &mut self.ground, effects);
                    blamed = 0;
                }
                let failed = blamed > 0;
                blamed = blamed.saturating_sub(rest.run.count);
                queue.give_back(rest, failed, &mut self.ground, effects);
                queue.holders.remove(&id);
            }
        }
        // A queue that is gone has taken its own with it.
        if let Some(queue) = self.queues.get_mut(&of) {
            for piece in unsent.0 {
                queue.give_back(piece, false, &mut self.ground, effects);
            }
        }
        self.forget(id);
    }

    /// A node has started again: what its older incarnations held is released.
    pub(super) fn release_older(&mut self, pipe: PipeId, effects: &mut Effects) {
        let before = pipe.incarnation.saturating_sub(1);
        self.stop_waiting(pipe.node, before, false, effects);
        for session in self.sessions_before(pipe) {
            self.close(session, None, effects);
        }
    }

    /// A node is thought lost: what it held is released. Should it live, its consumers hear that they ended.
    pub(super) fn close_node(&mut self, node: NodeId, incarnation: u64, effects: &mut Effects) {
        if self.level >= ClusterLevel::SIXTH {
            let next = (incarnation, self.epoch(PipeId { node, incarnation }) + 1);
            let epoch = self.epochs.entry(node).or_default();
            *epoch = next.max(*epoch);
        }
        self.stop_waiting(node, incarnation, true, effects);
        let end = PipeId {
            node,
            incarnation: incarnation.saturating_add(1),
        };
        for session in self.sessions_before(end) {
            let members = self.members_of(session, None);
            effects.extend(members.into_iter().map(Effect::Cancelled));
            self.close(session, None, effects);
        }
    }

    fn sessions_before(&self, end: PipeId) -> BTreeSet<SessionId> {
        let from = PipeId {
            node: end.node,
            incarnation: 0,
        };
        self.opened
            .range((from, SessionId(0))..(end, SessionId(0)))
            .map(|(_, session)| *session)
            .collect()
    }
}
