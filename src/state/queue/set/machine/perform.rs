//! Dispatches each command to its handler, and implements those that act on a queue as a unit (create, configure, delete).
//!
//! Every command ends by calling `dispatch` on the queues that it touched, which maintains the state machine's main invariant.

use std::sync::Arc;

use super::SetMachine;
use crate::set::consumers::SubscriptionStage;
use crate::set::consumers::{Consumer, PurgedMessages, TakenLeases, receiver_of};
use crate::set::machine::parts::{Deliveries, QueueView};
use crate::set::model::LateReason;
use crate::set::model::{
    Command, Credit, Effect, Effects, OldRule, Outcome, QueueConfig, Refusal, Reply, Rewind,
    Rewound, Source,
};
use crate::set::queue::{Abandonment, Queue};
use leveret_base::{ConsumerId, PipeId, QueueId};

impl SetMachine {
    pub(crate) fn perform(
        &mut self,
        source: Source,
        skip: u32,
        mut command: Command,
        effects: &mut Effects,
    ) {
        if self
            .adapt_to_level(source, &mut command, effects)
            .is_break()
            || self.skips_after_rescue(&command)
        {
            return;
        }
        self.deliveries().settle_before(&command, effects);
        self.deliveries()
            .recall_pools_for(source.pipe, &command, effects);
        let reply = match command {
            Command::Enqueue(run) => {
                self.enqueue(source, skip, (run, None), effects);
                return;
            }
            Command::EnqueueDeduplicated(publish) => {
                self.enqueue_once(source, publish.0, publish.1, effects);
                return;
            }
            Command::Settle {
                consumer,
                first,
                last,
                outcome,
            } => {
                self.deliveries()
                    .settle(consumer, first, last, outcome, effects);
                return;
            }
            Command::SettleByReceipt {
                consumer,
                no,
                outcome,
                claim,
            } => {
                let claim = claim.map(|claim| self.view().current_claim(consumer, no, claim));
                let reply = self
                    .deliveries()
                    .settle_by_receipt(consumer, no, outcome, claim, effects);
                if reply != Reply::Done {
                    // A client that settles by publishing a receipt waits for a confirm, so it must get a nack.
                    effects.push(Effect::Refused(source, Refusal::ByQueue));
                }
                reply
            }
            Command::Grant { consumer, add } => {
                self.deliveries().grant(consumer, add, effects);
                return;
            }
            Command::AnnounceSend { consumer, until } => {
                self.deliveries().announce_send(consumer, until)
            }
            Command::Detach { consumer } => {
                return self.deliveries().detach_and_requeue(consumer, effects);
            }
            Command::SetCredit {
                consumer,
                until,
                drain,
            } => self
                .deliveries()
                .set_credit(consumer, until, drain, effects),
            Command::Annotate {
                consumer,
                no,
                annotations,
            } => return self.deliveries().annotate(consumer, no, annotations),
            Command::TrackStream { queue, change } => {
                self.deliveries().track_stream(queue, change.0, change.1)
            }
            Command::ReadAhead { consumer, count } => {
                self.deliveries().set_read_ahead(consumer, count, effects);
                return;
            }
            Command::Recall { consumer, first } => {
                self.deliveries().recall(consumer, first, effects);
                return;
            }
            Command::OpenPool { queue, pool, size } => {
                return self
                    .deliveries()
                    .open_pool(source.pipe, queue, pool, size, effects);
            }
            Command::ResizePool { queue, pool, size } => {
                return self.deliveries().resize_pool(queue, pool, size, effects);
            }
            Command::Claim {
                queue,
                consumer,
                no,
                count,
                no_ack,
            } => {
                return self.deliveries().claim(
                    source.pipe,
                    queue,
                    (consumer, no, count),
                    no_ack,
                    effects,
                );
            }
            Command::DeadLetterAccepted { queue, id, target } => {
                return self.change_lists().accept_dead_letter(queue, id, target);
            }
            Command::DeadLettered { queue, id } => {
                return self.change_lists().remove_dead_letter(queue, id);
            }
            Command::Forwarded(report) => return self.apply_forward_report(&report, effects),
            Command::CountOutgoing => {
                Reply::Count(self.lists().count_outgoing() + self.shared.commits() as u64)
            }
            Command::Stage(publish) => return self.stage(source.pipe, *publish),
            Command::Commit(commit) => self.commit(source, &commit, effects),
            Command::CheckCommit(conditions) => self
                .check_commit_exactly(&conditions)
                .map_or_else(Reply::CommitRefused, |()| Reply::Done),
            Command::Forward(publish) => return self.forward(source, &publish, effects),
            Command::CheckForwarded(part) if self.has_forwarded(&part) => Reply::Done,
            Command::CheckForwarded(_) => Reply::Late(LateReason::Withheld),
            Command::FindUnfinished { queues } => Reply::Unfinished(self.find_unfinished(queues)),
            Command::ForgetSources(finished) => {
                self.forget_sources(&finished);
                Reply::Done
            }
            Command::Decide(decision) => self.decide(source, *decision, effects),
            Command::Prepare(preparation) => self.prepare(*preparation),
            Command::Resolve(id, resolution) => {
                self.resolve(id, resolution, effects);
                Reply::Done
            }
            Command::AskDecision(id) => self.shared.report_decision(id),
            Command::ForgetDecision(id) => return self.shared.forget_commit(id),
            Command::OpenPipe => {
                self.drop_staged(source.pipe);
                self.release_older(source.pipe, effects);
                return;
            }
            Command::Tick | Command::AcknowledgeResults { .. } => return,
            Command::DelayRequeue {
                consumer,
                no,
                delay,
            } => return self.deliveries().delay_requeue(consumer, no, delay),
            Command::ChangeByKey(queue, key, change, from) => {
                self.change_by_key(source, queue, (key, from), change, effects)
            }
            Command::Mqtt(queue, action) => self.change_mqtt_shard(queue, *action),
            Command::EnableLevel { level } => {
                self.enable_level(level);
                return;
            }
            Command::Subscribe {
                consumer,
                queue,
                config,
            } => {
                self.deliveries()
                    .subscribe(source, consumer, queue, config, effects);
                return;
            }
            Command::Receive { queue, options } => {
                self.deliveries()
                    .receive(source.pipe, queue, options, effects)
            }
            Command::Pick {
                queue,
                holder,
                session,
                take,
                positions,
            } => self.deliveries().pick_messages(
                source.pipe,
                queue,
                (holder, session),
                take,
                positions,
                effects,
            ),
            Command::Expire { queue } => {
                self.expire_if_due(queue, effects);
                Reply::Done
            }
            Command::ShareIndexBudget { shares } => {
                self.share_index_budget(shares);
                Reply::Done
            }
            Command::RequireEpoch { epoch, replaces } => {
                if epoch > self.required_epoch || replaces == self.required_epoch {
                    self.required_epoch = epoch;
                }
                Reply::Done
            }
            Command::ConfigureAt { epoch, .. } if epoch < self.required_epoch => {
                Reply::Late(LateReason::StaleEpoch)
            }
            Command::ConfigureAt { queue, config, .. } => {
                return self.perform(source, skip, Command::Configure { queue, config }, effects);
            }
            Command::Transfer(queue, action) => {
                return self.perform_transfer(source, queue, *action, effects);
            }
            Command::Declare { queue, .. }
            | Command::Create { queue, .. }
            | Command::ChangePart { queue, .. }
            | Command::Retire { queue }
            | Command::Delete { queue, .. }
                if self.transfers.contains(queue) =>
            {
                Reply::Late(LateReason::Transferring)
            }
            Command::Declare {
                queue,
                epoch,
                if_missing,
                config,
            } => self.declare(queue, epoch, if_missing, *config),
            Command::Create { queue, config } => self.create(queue, *config),
            Command::Configure { queue, config } => self.configure(queue, *config, effects),
            Command::Delete {
                queue,
                if_unused,
                if_empty,
            } => self.delete_if(queue, if_unused, if_empty, effects),
            Command::Retire { queue } => self.retire_part(queue, effects),
            Command::ChangePart {
                queue,
                epoch,
                change,
            } => self.change_part(queue, epoch, change, effects),
            Command::InspectPart { queue } => self
                .view()
                .part_status(queue)
                .map_or(Reply::NoQueue, Reply::Part),
            Command::ExportWindow { queue, after } => self.view().export_window(queue, after),
            Command::ExportForwarded { queue } => self.export_forwarded(queue),
            Command::Purge { queue } => self.deliveries().purge_ready(queue, effects),
            Command::PurgeAll { queue } => self.purge_all(queue, effects),
            Command::PurgeWaiting { queue } => self.deliveries().purge_waiting(queue, effects),
            Command::Rewind { queue, to, dry_run } => self.rewind(queue, to, dry_run, effects),
            Command::Inspect { queue, touch } => self.deliveries().inspect(queue, touch),
            Command::CloseNode {
                node,
                incarnation,
                returns,
            } => self.close_node(PipeId { node, incarnation }, returns, effects),
            Command::NodeFailed {
                node,
                incarnation,
                failure,
            } => {
                return self.handle_node_failure(PipeId { node, incarnation }, failure, effects);
            }
            Command::NodeReturned => {
                self.pipes.count_return(source.pipe.node);
                Reply::Done
            }
            Command::Unsubscribe { consumer } => self.unsubscribe(consumer, effects),
            Command::LimitChannel {
                session,
                channel,
                limit,
            } => {
                self.deliveries()
                    .limit_channel(source.pipe, session, channel, limit, effects);
                Reply::Done
            }
            Command::Get {
                queue,
                holder,
                session,
                channel,
                no_ack,
            } => self.deliveries().get(
                source.pipe,
                queue,
                (holder, session, channel),
                no_ack,
                effects,
            ),
            Command::CloseSession { session, channel } => {
                let mut budget = self.context.step_runs();
                let deleted = self.close(session, channel, &mut budget, effects);
                Reply::Closed { deleted }
            }
        };
        effects.push(Effect::Reply(source, reply));
    }

    fn rewind(&mut self, id: QueueId, to: Rewind, dry_run: bool, effects: &mut Effects) -> Reply {
        let Some(queue) = self.queues.get_mut(&id) else {
            return Reply::NoQueue;
        };
        let Some(queue) = queue.as_work_mut() else {
            return Reply::Rewound(Rewound::default());
        };
        let reply = queue.rewind(to, dry_run, &mut self.context);
        queue.dispatch(&mut self.context, effects);
        reply
    }

    pub(super) fn create(&mut self, id: QueueId, config: QueueConfig) -> Reply {
        self.moved.remove(&id);
        self.deleted.remove(id);
        let config = config.normalized();
        if !self.queues.contains_key(&id) {
            let mut queue = Queue::new(id, self.view().shared_config(id, config), self.context.now);
            // A move can bring a queue back.
            if let Some(letters) = queue.dead_letters_mut() {
                *letters = self.detached.remove(&id).unwrap_or_default();
            }
            queue.header_mut().touch(&mut self.context);
            self.queues.insert(id, Box::new(queue));
            self.context.totals.queues += 1;
        }
        Reply::Done
    }

    pub(super) fn configure(
        &mut self,
        id: QueueId,
        config: QueueConfig,
        effects: &mut Effects,
    ) -> Reply {
        let config = config.normalized();
        let config = self.queues.get(&id).map(|queue| {
            let stream = queue
                .as_stream()
                .is_some()
                .then(|| config.stream.unwrap_or_default());
            let groups = queue.config().groups;
            self.view().shared_config(
                id,
                QueueConfig {
                    stream,
                    groups,
                    pause: config.pause.max(queue.config().pause),
                    ..config
                }
                .normalized(),
            )
        });
        let Some((queue, config)) = self.queues.get_mut(&id).zip(config) else {
            return Reply::NoQueue;
        };
        if config.auto_delete && queue.header().abandonment() == Some(Abandonment::ByClient) {
            self.delete(id, effects);
            effects.push(Effect::QueueDeleted(id));
        } else {
            queue.configure(config, &mut self.context, effects);
        }
        Reply::Done
    }

    pub(crate) fn delete_if(
        &mut self,
        id: QueueId,
        if_unused: bool,
        if_empty: bool,
        effects: &mut Effects,
    ) -> Reply {
        let Some(queue) = self.queues.get(&id) else {
            if !self.context.rules.include(OldRule::DeletedQueueStaysMoved) {
                // The queue no longer exists anywhere, so late publishes are dropped as for any deleted queue.
                self.moved.remove(&id);
            }
            self.deleted.insert(id);
            return Reply::Count(0);
        };
        let stats = queue.stats();
        let has_waiting = !self.context.rules.include(OldRule::OnlyReadyMessagesCount)
            && stats.delayed + stats.dead_letters > 0;
        if if_empty && (stats.ready > 0 || self.context.unfinished.requeues_to(id) || has_waiting) {
            return Reply::NotEmpty;
        }
        if if_unused && !queue.header().subscribers().attached().is_empty() {
            return Reply::InUse;
        }
        Reply::Count(self.delete(id, effects))
    }

    fn retire_part(&mut self, id: QueueId, effects: &mut Effects) -> Reply {
        // The set may own the queue, and not have adopted it yet.
        if self.transfers.contains(id) {
            return Reply::NotEmpty;
        }
        let Some(queue) = self.queues.get(&id) else {
            return Reply::NoQueue;
        };
        let stats = queue.stats();
        let has_in_flight = |id: &ConsumerId| {
            let consumer = self.context.consumers.get(id);
            consumer.is_some_and(|consumer| !consumer.in_flight.is_empty())
        };
        let any_in_flight = !self.context.rules.include(OldRule::UnsentMessagesAreLost)
            && queue.header().holders().iter().any(has_in_flight);
        let held =
            stats.ready + stats.unsettled + stats.delayed + stats.dead_letters + stats.retained;
        // A late command must not retire a partition that has become active again.
        let open = !queue.header().part().is_sealed()
            && !self
                .context
                .rules
                .include(OldRule::UnsealedPartitionRetires);
        if held > 0 || any_in_flight || open {
            return Reply::NotEmpty;
        }
        self.moved.insert(id);
        Reply::Count(self.delete(id, effects))
    }

    /// Deletes a queue with all its messages except the dead letters, and cancels its consumers. Returns the number of ready messages.
    pub(super) fn delete(&mut self, id: QueueId, effects: &mut Effects) -> u64 {
        self.unprepare(id);
        self.deliveries().dead_letter_overflow(id, effects);
        let requeued = self.deliveries().purge_requeues(id, PurgedMessages::Ready);
        self.deliveries().end_settlements_for_deletion(id, effects);
        let Some(mut queue) = self.queues.remove(&id) else {
            return 0;
        };
        self.deleted.insert(id);
        let count = requeued + queue.close(&mut self.context, effects);
        self.deliveries().release_purged_pages();
        let mut touched = Vec::new();
        let mut budget = self.context.step_runs();
        for holder in queue.header().holders().clone() {
            self.deliveries()
                .drop_holder(holder, id, &mut budget, &mut touched);
        }
        if let Some(letters) = queue.dead_letters_mut() {
            self.change_lists()
                .orphan_dead_letters(id, std::mem::take(letters));
        }
        for queue in touched {
            self.deliveries().dispatch(queue, effects);
        }
        count
    }
}

impl Deliveries<'_> {
    pub(super) fn grant(&mut self, id: ConsumerId, add: u32, effects: &mut Effects) {
        let Some(consumer) = self.context.consumers.get_mut(&id) else {
            return;
        };
        if let Credit::Window(window) = &mut consumer.credit {
            *window = window.saturating_add(add);
        }
        consumer.purged_unsent = consumer.purged_unsent.saturating_sub(add.into());
        let mut remaining = add;
        while remaining > 0
            && let Some(sent) = consumer.in_flight.take(remaining)
        {
            remaining -= sent.run.count;
            let count = u64::from(sent.run.count);
            self.context.live.remove(sent.run.first, count);
        }
        let mut touched = Vec::new();
        self.unpark(id, &mut touched);
        for queue in touched {
            self.dispatch(queue, effects);
        }
        self.remove_if_idle(id);
    }

    pub(super) fn inspect(&mut self, id: QueueId, touch: bool) -> Reply {
        if let Some(queue) = self.queues.get_mut(&id).filter(|_| touch) {
            queue.header_mut().touch(self.context);
        }
        self.view().counts(id)
    }

    /// Ends a consumer's leases of a deleted queue. Those beyond `budget` are left to later entries.
    fn drop_holder(
        &mut self,
        id: ConsumerId,
        queue: QueueId,
        budget: &mut usize,
        touched: &mut Vec<QueueId>,
    ) {
        let mut taken = TakenLeases::new();
        let has_one_queue = |one: &Consumer| !one.is_get_holder() && id != receiver_of(queue);
        let is_unfinished = self.context.consumers.get(&id).is_some_and(has_one_queue)
            && self.begin_settlement(id, (0, u64::MAX), Outcome::Delete, budget, &mut taken);
        let Some(consumer) = self.context.consumers.get_mut(&id) else {
            return;
        };
        if is_unfinished {
            // Its remaining leases now belong to no queue, and only keep their entries in the log.
            consumer.read_only = true;
        } else {
            consumer.leases.take_queue(queue, &mut taken);
        }
        if !consumer.is_get_holder() {
            consumer.stage = SubscriptionStage::Cancelled;
        }
        if consumer.queue == queue {
            consumer.purged_unsent = 0;
            for piece in std::mem::take(&mut consumer.in_flight).0 {
                let count = u64::from(piece.run.count);
                self.context.live.remove(piece.run.first, count);
            }
        }
        let mut count = 0;
        for (_, lease) in taken {
            self.context.release_entries(&lease.piece);
            count += u64::from(lease.piece.run.count);
        }
        self.return_credit(id, count, touched);
        match id == receiver_of(queue) {
            true => self.remove_consumer(id),
            false => self.remove_if_idle(id),
        }
    }
}

impl QueueView<'_> {
    /// Shares the previous queue's configuration if it is equal, as it usually is for queues declared in a row.
    fn shared_config(self, id: QueueId, config: QueueConfig) -> Arc<QueueConfig> {
        match self.queues.range(..id).next_back() {
            Some((_, before)) if *before.config() == config => {
                Arc::clone(before.header().shared_config())
            }
            _ => Arc::new(config),
        }
    }

    /// Returns the reply to a [`Command::Inspect`] that touches the queue, if the queue exists and the touch would have no effect.
    #[must_use]
    pub fn counts_without_touch(self, id: QueueId) -> Option<Reply> {
        let queue = self.queues.get(&id)?;
        let needs_touch =
            queue.config().expires.is_some() || queue.header().abandonment().is_some();
        (!needs_touch).then(|| self.counts(id))
    }

    fn counts(self, id: QueueId) -> Reply {
        let Some(queue) = self.queues.get(&id) else {
            return Reply::NoQueue;
        };
        let stats = queue.stats();
        let requeuing = self.requeuing(id).min(stats.unsettled);
        Reply::Counts {
            ready: stats.ready + requeuing,
            unsettled: stats.unsettled - requeuing,
            consumers: stats.consumers,
        }
    }
}
