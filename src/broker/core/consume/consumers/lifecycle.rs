//! `basic.consume` and `basic.cancel`: attaches a consumer to each partition of its queue, also to those that are added later, and
//! detaches it.

use std::sync::Arc;

use leveret_base::{BrokerError, ChannelId, ConsumerId, ErrorCode, QueueId, SetId};
use leveret_client::{ChannelAnswer, ConsumeRequest};
use leveret_control::LeaseStatus;
use leveret_control::{Event, PendingReply};
use leveret_queue::set::{Command, Reply};
use leveret_topology::Permission;

use crate::consume::consumer::{ConsumerSettings, ConsumerStage, LocalConsumer};
use crate::consume::consumers::Consumers;
use crate::consume::consumers::subscriber::Subscriber;
use crate::consume::leases::HeldLeases;
use crate::consume::{ChannelScope, count_consumers, tag_or_generated};
use crate::node::parts::TOPOLOGY_UPDATE_TIMEOUT;
use crate::rules::answers::{channel_error, no_queue};
use crate::work::{ClientIo, ConsumerResult, Posted};

/// The most cancelled consumers whose partitions a connection remembers.
const CANCELLED_MAX: usize = 1024;

impl Consumers {
    /// Starts a `basic.consume`.
    ///
    /// # Errors
    /// The queue is missing, the user may not read it, or it does not support the request.
    pub fn subscribe(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        request: &ConsumeRequest,
    ) -> Result<(), BrokerError> {
        let record = io
            .context
            .caller
            .find_queue(&request.queue, Permission::Read)?;
        let settings = ConsumerSettings::new(&io.context.caller, channel, request, &record)?;
        // The home must know of the consumer before its client does, or it could delete the queue as unused.
        let needs_home = record.parts.len() > 1 && io.node.queue_config(&record).deletes_itself();
        let set = if needs_home {
            record.home
        } else {
            record.set()
        };
        // A set that returns from an outage restarts the expiry of its queues, but could auto-delete one at once.
        let (no_ack, needs_reply) = (
            request.no_ack,
            (needs_home && record.auto_delete) || settings.config.exclusive,
        );
        let may_retire = !record.is_active_in(set);
        self.channel_limits.send_to(io, channel, set);
        let handle = io.context.caller.set(set)?;
        let leases = HeldLeases::register(io, channel, &record, set, settings.has_receipts);
        let consumer = leases.id();
        let mut main = LocalConsumer::new(io, leases, Arc::new(settings), None);
        let reply = main.subscribe(handle);
        self.all.insert(consumer, Box::new(main));
        self.subscribers.insert(
            consumer,
            Box::new(Subscriber::new(set, consumer, Some(request))),
        );
        self.may_drop |= no_ack && set.is_local();
        count_consumers(io, 1);
        let (node, tag) = (Arc::clone(&io.node), tag_or_generated(&request.tag));
        io.tasks.spawn_abandonable(async move {
            let reply = if needs_reply {
                reply.reply().await
            } else if needs_home {
                node.unless_failed_over(record.id, set, reply.reply())
                    .await
                    .unwrap_or(Ok(Reply::Subscribed))
            } else {
                // After a failover, the consumer attaches to the new partition, and to this one when its set returns.
                let reply = node.unless_skipped(record.id, set, reply.reply()).await;
                reply.unwrap_or(Ok(Reply::Subscribed))
            };
            if may_retire && reply == Ok(Reply::NoQueue) {
                let has_changed = node.topology().until(|topology| {
                    topology
                        .queue_by_id(record.id)
                        .is_none_or(|now| now.home != set)
                });
                drop(tokio::time::timeout(TOPOLOGY_UPDATE_TIMEOUT, has_changed).await);
                return Posted::Consumer(consumer, ConsumerResult::HomeGone(channel));
            }
            // The other side of a network partition may have the queue.
            if reply == Ok(Reply::NoQueue)
                && node.lease_status() != LeaseStatus::Held
                && node.await_lease().await.is_ok()
            {
                return Posted::Consumer(consumer, ConsumerResult::HomeGone(channel));
            }
            // A handover does not wait for a node that counts as failed.
            if reply == Ok(Reply::NoQueue) && node.present_set(record.id, set) != set {
                return Posted::Consumer(consumer, ConsumerResult::HomeGone(channel));
            }
            let answer = match reply {
                Ok(Reply::Subscribed) => ChannelAnswer::Consuming {
                    consumer,
                    tag,
                    no_ack,
                    token: None,
                },
                Ok(Reply::ExclusiveUse) => {
                    let text = format!("{} in exclusive use", record.title());
                    ChannelAnswer::Failed(channel_error(ErrorCode::AccessRefused, text))
                }
                Ok(_) => ChannelAnswer::Failed(no_queue(&record.name, &record.vhost)),
                Err(_) => ChannelAnswer::Failed(BrokerError::shutdown()),
            };
            Posted::Consumer(consumer, ConsumerResult::Subscribed(channel, answer))
        });
        Ok(())
    }

    /// Repeats a `basic.consume` whose partition was retired or deleted before the client had its answer.
    pub(super) fn subscribe_again(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        id: ConsumerId,
    ) {
        let request = self
            .subscribers
            .get_mut(&id)
            .and_then(|one| one.request.take());
        self.forget(io, id);
        let ended = || {
            channel_error(
                ErrorCode::NotFound,
                "the consumer was cancelled while it subscribed".to_owned(),
            )
        };
        if let Err(error) = request
            .ok_or_else(ended)
            .and_then(|request| self.subscribe(io, channel, &request))
        {
            io.frontend
                .answer_channel(channel, ChannelAnswer::Failed(error));
        }
    }

    pub(super) fn on_subscribed(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        id: ConsumerId,
        answer: ChannelAnswer,
    ) {
        let is_revoked = self.all.get(&id).is_some_and(|one| one.is_revoked());
        if is_revoked && matches!(answer, ChannelAnswer::Consuming { .. }) {
            return self.subscribe_again(io, channel, id);
        }
        match (
            &answer,
            self.subscribers.get_mut(&id).zip(self.all.get_mut(&id)),
        ) {
            (ChannelAnswer::Consuming { tag, .. }, Some((subscriber, consumer))) => {
                subscriber.request = None;
                subscriber.emit_created(io, consumer, tag);
                consumer.open(&mut io.work);
                self.attach_to_parts(io, id);
            }
            // After a hard error, the broker set may or may not have the consumer. Closing the connection removes it either way.
            (ChannelAnswer::Failed(error), _) if !error.code.is_fatal() => self.forget(io, id),
            _ => {}
        }
        io.frontend.answer_channel(channel, answer);
    }

    /// Attaches every open consumer to the new partitions of its queue, if queue placement has changed.
    #[inline]
    pub fn follow_placement(&mut self, io: &mut ClientIo) {
        let version = io.node.cluster.topology().parts_version();
        if std::mem::replace(&mut self.parts_version, version) != version {
            for (consumer, _) in self.queues().collect::<Vec<_>>() {
                self.attach_to_parts(io, consumer);
            }
        }
    }

    /// Attaches a consumer to the partitions of its queue that it is not attached to yet.
    fn attach_to_parts(&mut self, io: &mut ClientIo, main: ConsumerId) {
        let consumer = self.all.get_mut(&main).filter(|one| !one.is_cancelling());
        let Some((consumer, subscriber)) = consumer.zip(self.subscribers.get_mut(&main)) else {
            return;
        };
        let Some(record) = io.node.record_of(consumer.leases().queue()) else {
            return;
        };
        let (channel, settings) = (consumer.leases().channel(), Arc::clone(consumer.settings()));
        let usable = io.node.usable_sets(&record);
        let missing: Vec<SetId> = usable
            .into_iter()
            .filter(|set| !subscriber.is_attached_to(*set))
            .collect();
        let needs_credit = consumer
            .link()
            .is_some_and(|link| link.is_new() || !missing.is_empty());
        for set in missing {
            let leases = HeldLeases::register(io, channel, &record, set, settings.has_receipts);
            let id = leases.id();
            let mut part = LocalConsumer::new(io, leases, Arc::clone(&settings), Some(main));
            self.channel_limits.send_to(io, channel, set);
            part.attach(io);
            self.all.insert(id, Box::new(part));
            subscriber.add_part(set, id);
            io.work.add_part(id, main);
            cancel_if_part_missing(io, set, record.id, id);
        }
        if needs_credit && subscriber.credit > Some(0) {
            self.request_leases(io, main, None);
        }
    }

    /// Starts a `basic.cancel`. Returns `false` if the consumer is already detached.
    pub(in crate::consume) fn cancel(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        main: ConsumerId,
    ) -> bool {
        let Some(subscriber) = self.subscribers.get(&main) else {
            return false;
        };
        for id in subscriber.ids() {
            if let Some(consumer) = self.all.get_mut(&id) {
                consumer.begin_cancel(io);
            }
        }
        let unsubscribe = |&(set, consumer): &(SetId, ConsumerId)| {
            io.send_request(set, &Command::Unsubscribe { consumer })
        };
        let replies: Vec<_> = subscriber.parts().iter().filter_map(unsubscribe).collect();
        let (caller, handovers) = (io.caller(), self.handovers);
        io.tasks.spawn(async move {
            let mut deleted_queue = None;
            for reply in replies {
                if let Some(Reply::Unsubscribed { deleted }) =
                    caller.node.unless_unavailable(reply).await
                {
                    deleted_queue = deleted_queue.or(deleted);
                }
            }
            if deleted_queue.is_some() {
                caller.forget_queues(deleted_queue).await;
                caller.node.await_visible_changes().await;
            }
            Some(Posted::Consumer(
                main,
                ConsumerResult::Unsubscribed(channel, handovers),
            ))
        });
        true
    }

    /// Cancels a consumer on the broker's initiative, in every partition of its queue. Its unsettled messages may still be settled.
    pub fn stop(&mut self, io: &mut ClientIo, id: ConsumerId) {
        self.stop_for(io, id, false);
    }

    pub fn stop_for(&mut self, io: &mut ClientIo, id: ConsumerId, is_timeout: bool) {
        let Some(main) = self.all.get(&id).map(|consumer| consumer.main()) else {
            return;
        };
        let Some((consumer, subscriber)) = self.all.get_mut(&main).zip(self.subscribers.get(&main))
        else {
            return;
        };
        for &(set, consumer) in subscriber.parts() {
            io.context.push(set, &Command::Unsubscribe { consumer });
        }
        let channel = consumer.leases().channel();
        if is_timeout {
            io.frontend.time_out_consumer(channel, main);
        } else {
            io.frontend.cancel_consumer(channel, main);
        }
        self.detach(io, main);
    }

    /// Ends a consumer that its broker sets no longer serve. Each partition's entry stays until its messages are settled.
    pub(super) fn detach(&mut self, io: &mut ClientIo, main: ConsumerId) {
        let Some(subscriber) = self.subscribers.remove(&main) else {
            return;
        };
        for id in subscriber.ids() {
            let Some(consumer) = self.all.get_mut(&id) else {
                continue;
            };
            consumer.detach(io);
            let set = consumer.leases().set();
            // An unavailable set may still deliver before it applies the cancellation. The entry then requeues those messages.
            if consumer.is_finished()
                && !io
                    .node
                    .topology()
                    .read(|topology| topology.scheduling().is_unavailable(set))
            {
                self.forget(io, id);
            }
        }
        subscriber.end(io);
    }

    /// Has the subscriptions repeated that have no answer yet, because the connection has closed its session in `set` behind them.
    pub(in crate::consume) fn revoke_opening(&mut self, set: SetId) {
        let is_opening = |one: &&mut Box<LocalConsumer>| {
            one.stage() == ConsumerStage::Opening && one.leases().set() == set
        };
        self.all
            .values_mut()
            .filter(is_opening)
            .for_each(|one| one.revoke());
    }

    /// Handles a set's cancellation of a consumer, after any deliveries that must still be sent.
    pub(in crate::consume) fn cancel_after_held(&mut self, io: &mut ClientIo, id: ConsumerId) {
        if self.all.get(&id).is_some_and(|one| {
            one.stage() == ConsumerStage::Opening || !one.postpones_cancellation(io)
        }) {
            self.on_cancelled(io, id);
        }
    }

    /// Handles the loss of one partition of a consumer's queue. The client gets `basic.cancel` only if no other remains.
    pub(in crate::consume) fn on_cancelled(&mut self, io: &mut ClientIo, id: ConsumerId) {
        let Some(consumer) = self.all.get_mut(&id) else {
            return;
        };
        consumer.revoke();
        if consumer.stage() == ConsumerStage::Opening {
            // The client has no consume-ok yet, so the subscription is repeated.
            return;
        }
        let (channel, queue, main) = (
            consumer.leases().channel(),
            consumer.leases().queue(),
            consumer.main(),
        );
        self.cancelled.insert(id, (consumer.leases().set(), queue));
        if self.cancelled.len() > CANCELLED_MAX {
            self.cancelled.pop_first();
        }
        let (is_open, is_cancelling) = (
            consumer.stage() == ConsumerStage::Open,
            consumer.is_cancelling(),
        );
        let Some(subscriber) = self.subscribers.get_mut(&main) else {
            return self.forget(io, id);
        };
        // If that was the queue's only partition, there is nothing to attach to.
        if let Some(set) = subscriber.remove_part(id).filter(|_| is_open)
            && io
                .node
                .record_of(queue)
                .is_some_and(|record| record.sets().any(|other| other != set))
        {
            self.attach_to_parts(io, main);
        }
        if self
            .subscribers
            .get(&main)
            .is_some_and(|one| one.parts().is_empty())
        {
            if !is_cancelling {
                io.frontend.cancel_consumer(channel, main);
            }
            self.forget(io, main);
        }
        if id != main {
            self.forget(io, id);
        }
    }

    /// Removes all of the connection's state for a consumer.
    pub(super) fn forget(&mut self, io: &mut ClientIo, id: ConsumerId) {
        self.remove(io, id, false);
    }

    fn remove(&mut self, io: &mut ClientIo, id: ConsumerId, is_closed: bool) {
        if let Some(subscriber) = self.subscribers.remove(&id) {
            subscriber.end(io);
        }
        if let Some(consumer) = self.all.remove(&id) {
            io.work.remove_part(id);
            self.payloads.forget(&consumer);
            consumer.unregister(io, is_closed);
        }
    }

    /// Prepares the consumers of closing channels for the end of their session.
    pub(in crate::consume) fn return_unsent(&mut self, io: &mut ClientIo, scope: ChannelScope) {
        for consumer in self.all.values_mut() {
            if scope.includes(consumer.leases().channel()) {
                consumer.begin_close(io);
            }
        }
    }

    /// Detaches the consumers of replicated auto-delete queues, so that these outlast the restart of this node.
    pub(in crate::consume) fn keep_auto_delete_queues(&mut self, io: &mut ClientIo) {
        for (&id, consumer) in &mut self.all {
            let record = io.node.record_of(consumer.leases().queue());
            if record.is_some_and(|record| !record.is_local() && record.auto_delete) {
                consumer.report_sent(io);
                io.context
                    .push(consumer.leases().set(), &Command::Detach { consumer: id });
            }
        }
    }

    /// Cancels the selected no-ack consumers that have unreported sent messages, and then reports those. Messages that were not sent stay
    /// in the queue. Cancelling first keeps the report from granting more credit.
    pub(in crate::consume) fn end_no_ack(
        &mut self,
        io: &mut ClientIo,
        is_selected: impl Fn(&HeldLeases) -> bool,
    ) -> Vec<PendingReply> {
        let is_ending = |one: &LocalConsumer| one.has_unreported() && is_selected(one.leases());
        let ending = self.all.iter().filter(|(_, one)| is_ending(one));
        let replies = ending.filter_map(|(&consumer, one)| {
            io.send_request(one.leases().set(), &Command::Unsubscribe { consumer })
        });
        let replies = replies.collect();
        for consumer in self.all.values_mut().filter(|one| is_ending(one)) {
            consumer.report_sent(io);
        }
        replies
    }

    pub(in crate::consume) fn forget_channels(&mut self, io: &mut ClientIo, scope: ChannelScope) {
        self.channel_limits.forget_channels(scope);
        let closed = self
            .leases()
            .filter(|leases| scope.includes(leases.channel()));
        let closed: Vec<ConsumerId> = closed.map(HeldLeases::id).collect();
        for consumer in closed {
            self.remove(io, consumer, true);
        }
    }
}

/// Cancels the consumer of a partition that was retired, or whose queue was deleted, before the consumer was attached. It first waits for
/// the topology to show which of the two happened.
fn cancel_if_part_missing(io: &ClientIo, set: SetId, queue: QueueId, part: ConsumerId) {
    let Some(inspection) = io.send_request(
        set,
        &Command::Inspect {
            queue,
            touch: false,
        },
    ) else {
        return;
    };
    let mut changed = io.node.cluster.topology().changes();
    let mailbox = Arc::clone(&io.context.mailbox);
    let supervisor = io.node.supervisor.clone();
    io.node.supervisor.spawn("expect part", async move {
        let gone = tokio::select! {
            inspection = inspection.reply() => inspection == Ok(Reply::NoQueue),
            () = supervisor.stopping() => false,
        };
        if gone {
            drop(tokio::time::timeout(TOPOLOGY_UPDATE_TIMEOUT, changed.changed()).await);
            mailbox.post(Event::Cancelled(part));
        }
    });
}
