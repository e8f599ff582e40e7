//! The lifecycle of consumers: subscribing, unsubscribing, channel limits, and the closing of channels and sessions.
//!
//! A consumer that goes away leaves no leases behind, except that a cancelled consumer remains until its last lease ends. Queue deletion is
//! in perform.rs.

use std::collections::BTreeSet;

use super::SetMachine;
use crate::set::consumers::SubscriptionStage;
use crate::set::consumers::{Consumer, TakenLeases};
use crate::set::machine::parts::Deliveries;
use crate::set::model::{ConsumerConfig, Effect, Effects, OldRule, Outcome, Reply, Source};
use crate::set::queue::Abandonment;
use leveret_base::{ConsumerId, PipeId, QueueId, SessionId};

impl Deliveries<'_> {
    pub(super) fn subscribe(
        &mut self,
        source: Source,
        id: ConsumerId,
        queue_id: QueueId,
        config: ConsumerConfig,
        effects: &mut Effects,
    ) {
        let reply = |reply| Effect::Reply(source, reply);
        let queue = self.queues.get_mut(&queue_id);
        let Some(queue) = queue.filter(|queue| queue.as_shard().is_none()) else {
            effects.push(reply(Reply::NoQueue));
            return;
        };
        let is_stream = queue.as_stream().is_some();
        let read_only = config.read_only && !is_stream;
        if self.context.consumers.contains_key(&id) {
            effects.push(reply(Reply::Subscribed));
            return;
        }
        let alone =
            queue.header().subscribers().attached().is_empty() && !queue.config().single_active;
        if !read_only
            && (queue.header().subscribers().exclusive().is_some() || (config.exclusive && !alone))
        {
            effects.push(reply(Reply::ExclusiveUse));
            return;
        }
        let channel_key = (config.session, config.channel);
        // A channel's limit does not apply to stream consumers or read-only consumers, which have their own credit.
        let limited =
            !is_stream && !read_only && self.context.consumers.limit_of(channel_key).is_some();
        let context = &mut *self.context;
        let cursor = queue.as_stream().map(|stream| {
            stream
                .index()
                .seek(config.start, context.now, context.store.get_mut())
        });
        let consumer = Consumer {
            stage: SubscriptionStage::Subscribed,
            no_ack: config.no_ack,
            until_sent: config.until_sent,
            priority: config.priority,
            credit: config.credit,
            visibility: config.visibility,
            timeout_action: config.timeout_action,
            limited,
            cursor,
            read_only,
            // Leases without a deadline would never end.
            keep_leases: config.keep_leases && !read_only && !is_stream,
            ..Consumer::holder(queue_id, source.pipe, Some(channel_key))
        };
        self.context.consumers.insert(id, consumer);
        queue.header_mut().add_holder(id);

        match queue.as_work_mut() {
            Some(queue) if read_only => queue.add_reader(id, config.start, self.context),
            Some(queue)
                if !(queue.config().single_active
                    || self
                        .context
                        .rules
                        .include(OldRule::CompetitorsOvertakeReadAhead)) =>
            {
                queue.start_contention(self.context);
            }
            _ => {}
        }
        if !read_only {
            queue.attach(id, &config, self.context);
        }
        effects.push(reply(Reply::Subscribed));
        queue.dispatch(self.context, effects);
    }

    /// Detaches a consumer whose client has left. Returns its queue if that must now be auto-deleted.
    pub(super) fn leave(&mut self, id: ConsumerId) -> Option<QueueId> {
        let id = self.detach(id)?;
        let queue = self.queues.get_mut(&id)?;
        if !self
            .context
            .rules
            .include(OldRule::NewHomeForgetsLastConsumer)
        {
            queue.header_mut().abandon(Abandonment::ByClient);
        }
        queue.config().auto_delete.then_some(id)
    }

    /// Detaches a consumer. Returns its queue if that has no other.
    pub(super) fn detach(&mut self, id: ConsumerId) -> Option<QueueId> {
        let consumer = self.context.consumers.get_mut(&id)?;
        if !consumer.is_subscribed() {
            return None;
        }
        consumer.stage = SubscriptionStage::Cancelled;
        let queue = self.queues.get_mut(&consumer.queue)?;
        if consumer.read_only {
            queue.as_work_mut()?.remove_reader(id);
            return None;
        }
        queue.detach(id, self.context);
        queue
            .header()
            .subscribers()
            .attached()
            .is_empty()
            .then_some(queue.id())
    }

    pub(super) fn limit_channel(
        &mut self,
        pipe: PipeId,
        session: SessionId,
        channel: u16,
        limit: u32,
        effects: &mut Effects,
    ) {
        self.context
            .consumers
            .set_limit(pipe, (session, channel), limit);
        let mut touched = Vec::new();
        self.unpark_channel(session, channel, &mut touched);
        for queue in touched {
            self.dispatch(queue, effects);
        }
    }

    fn release(
        &mut self,
        id: ConsumerId,
        budget: &mut usize,
        touched: &mut BTreeSet<QueueId>,
        effects: &mut Effects,
    ) {
        let Some(consumer) = self.context.consumers.get_mut(&id) else {
            return;
        };
        touched.insert(consumer.queue);
        if consumer.keep_leases && !consumer.leases.is_empty() {
            return self.context.consumers.outlive_session(id);
        }
        let (read_only, has_prepared) = (consumer.read_only, !consumer.leases.prepared.is_empty());
        // Only the first unsettled message counts as failed. The client was working on it, and the others were only prefetched.
        // A client with prepared leases had finished its work.
        let all_fail = consumer.is_get_holder()
            || self
                .context
                .rules
                .include(OldRule::EveryPrefetchedMessageFails);
        let mut to_fail = if all_fail {
            u32::MAX
        } else {
            u32::from(!has_prepared)
        };
        let (mut taken, outcome) = (TakenLeases::new(), Outcome::Requeue { failed: all_fail });
        // Behind earlier settlements, only the lease that fails ends now.
        if let Some(no) = self.view().first_beyond_settlements(id) {
            self.begin_settlement(id, (no, no), outcome, budget, &mut taken);
        }
        let is_unfinished =
            self.begin_settlement(id, (0, u64::MAX), outcome, budget, &mut taken) || has_prepared;
        let count: u64 = taken
            .iter()
            .map(|(_, lease)| u64::from(lease.piece.run.count))
            .sum();
        for (_, lease) in taken {
            if read_only {
                self.context.release_entries(&lease.piece);
                continue;
            }
            if let Some(queue) = self.queues.get_mut(&lease.queue) {
                touched.insert(lease.queue);
                queue.end_lease(id, &lease.piece, self.context);
                let mut rest = lease.piece;
                if to_fail > 0 && to_fail < rest.run.count {
                    let failed = rest.split(to_fail);
                    queue.requeue(failed, true, self.context, effects);
                    to_fail = 0;
                }
                let failed = to_fail > 0;
                to_fail = to_fail.saturating_sub(rest.run.count);
                queue.requeue(rest, failed, self.context, effects);
                if !is_unfinished {
                    queue.header_mut().remove_holder(id);
                }
            }
        }
        self.requeue_unsent(id, effects);
        if is_unfinished {
            self.context.consumers.outlive_session(id);
            self.return_credit(id, count, &mut Vec::new());
        } else {
            self.remove_consumer(id);
        }
    }
}

impl SetMachine {
    pub(super) fn unsubscribe(&mut self, id: ConsumerId, effects: &mut Effects) -> Reply {
        let queue = self
            .context
            .consumers
            .get(&id)
            .map(|consumer| consumer.queue);
        let deleted = self.deliveries().leave(id);
        if let Some(deleted_queue) = deleted {
            self.delete(deleted_queue, effects);
            effects.push(Effect::QueueDeleted(deleted_queue));
        } else if let Some(queue) = queue {
            self.deliveries().dispatch(queue, effects);
        }
        self.deliveries().remove_if_idle(id);
        Reply::Unsubscribed { deleted }
    }

    /// Closes a session or channel: requeues its leased messages, and deletes the auto-delete queues that lose their last consumer.
    pub(super) fn close(
        &mut self,
        session: SessionId,
        channel: Option<u16>,
        budget: &mut usize,
        effects: &mut Effects,
    ) -> Vec<QueueId> {
        let members = self.context.consumers.members_of(session, channel);
        let deleted: Vec<QueueId> = members
            .iter()
            .filter_map(|id| self.deliveries().leave(*id))
            .collect();
        let mut touched = BTreeSet::new();
        for queue in &deleted {
            self.delete(*queue, effects);
            effects.push(Effect::QueueDeleted(*queue));
        }
        for id in &members {
            self.deliveries()
                .release(*id, budget, &mut touched, effects);
        }
        self.context.consumers.close(session, channel);
        for queue in touched {
            self.deliveries().dispatch(queue, effects);
        }
        deleted
    }
}
