//! Subscribing, receiving, settling and closing in the reference model.

use super::*;
use crate::set::model::LateReason;

impl ReferenceModel {
    /// Detaches a consumer whose client has left. Returns its queue if that must now be auto-deleted.
    pub(super) fn leave(&mut self, id: ConsumerId) -> Option<QueueId> {
        let queue = self.detach(id)?;
        let q = self.queues.get_mut(&queue).unwrap();
        (q.abandoned, q.failed_node) = (self.seventh, None);
        q.config.auto_delete.then_some(queue)
    }

    /// Detaches a consumer. Returns its queue if that has no other.
    pub(super) fn detach(&mut self, id: ConsumerId) -> Option<QueueId> {
        let consumer = self.consumers.get_mut(&id).filter(|c| c.attached)?;
        consumer.attached = false;
        let queue = consumer.queue;
        if consumer.read.is_some() {
            return None;
        }
        let q = self.queues.get_mut(&queue)?;
        q.attached.retain(|other| *other != id);
        q.pools
            .iter_mut()
            .filter(|_| self.seventh)
            .for_each(|pool| pool.until = 0);
        q.ring
            .values_mut()
            .for_each(|ring| ring.retain(|other| *other != id));
        if q.active == Some(id) {
            q.active = None;
        }
        q.exclusive = q.exclusive.filter(|other| *other != id);
        q.touch(self.now);
        let last = q.attached.is_empty();
        if self.queues[&queue].active.is_none() {
            self.elect(queue);
        }
        last.then_some(queue)
    }

    pub(super) fn leave_with_node(&mut self, id: ConsumerId, pipe: PipeId) -> Option<QueueId> {
        let queue = self.leave(id)?;
        self.queues.get_mut(&queue)?.failed_node = Some(pipe);
        None
    }

    pub(super) fn delete_abandoned_queues(&mut self, pipe: PipeId) {
        let abandoned = self
            .queues
            .iter()
            .filter(|(_, q)| q.abandoned && q.failed_node == Some(pipe) && q.config.auto_delete);
        for queue in abandoned.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.delete(queue);
            self.seen.deleted.insert(queue);
        }
    }

    pub(super) fn cancel_exclusive_consumers(
        &mut self,
        failed: PipeId,
        which: impl Fn(&PipeId) -> bool,
    ) {
        let exclusive = self.queues.values().filter_map(|q| q.exclusive);
        let exclusive: Vec<_> = exclusive
            .filter(|id| {
                self.opened.iter().any(|(pipe, session)| {
                    which(pipe) && *session == self.consumers[id].config.session
                })
            })
            .collect();
        for consumer in exclusive {
            self.seen.timed_out.push(TimedOut {
                consumer,
                close: false,
                timeout: None,
            });
            self.leave_with_node(consumer, failed);
        }
        self.remove_idle_consumers();
    }

    /// From level 7 on, `before_close` may detach each consumer, and so keep its auto-delete queue.
    pub(super) fn close_all(
        &mut self,
        which: impl Fn(&PipeId) -> bool,
        notify: bool,
        before_close: impl Fn(&mut Self, ConsumerId) -> Option<QueueId>,
    ) {
        let opened = self.opened.iter().filter(|(pipe, _)| which(pipe));
        let sessions: BTreeSet<SessionId> = opened.map(|(_, session)| *session).collect();
        for session in sessions {
            if notify {
                let ended = self.members(session, None);
                self.seen.cancelled.extend(ended);
            }
            for id in self.members(session, None) {
                let c = self.consumers.get_mut(&id).unwrap();
                for (message, no) in c.in_flight.iter_mut().rev().zip((1..c.next_no).rev()) {
                    message.purged |= c.getter || no <= c.announced;
                }
                let announced = c.announced;
                if announced > 0 {
                    self.settle(id, 1, announced, Outcome::Ack);
                    self.settle(
                        id,
                        announced + 1,
                        u64::MAX,
                        Outcome::Mark(SendState::Uncertain),
                    );
                }
                if self.seventh {
                    before_close(self, id);
                }
            }
            self.close(session, None);
        }
        self.revoke_pools(which);
    }

    pub(super) fn close(&mut self, session: SessionId, channel: Option<u16>) -> Vec<QueueId> {
        let members = self.members(session, channel);
        let deleted: Vec<_> = members.iter().filter_map(|id| self.leave(*id)).collect();
        // Collect these first, because deleting a queue removes the consumers that have no leases left.
        let mut touched: BTreeSet<QueueId> = members
            .iter()
            .filter_map(|id| Some(self.consumers.get(id)?.queue))
            .collect();
        for queue in &deleted {
            self.delete(*queue);
            self.seen.deleted.insert(*queue);
        }
        let mut members = members;
        members.retain(|id| {
            let outlived = self.leases.iter().any(|lease| lease.consumer == *id);
            let mut consumer = self.consumers.get_mut(id);
            let consumer = consumer
                .as_mut()
                .filter(|c| c.config.keep_leases && outlived);
            // The consumer no longer belongs to a session.
            consumer.map(|c| c.config.session = SessionId(0)).is_none()
        });
        let (ended, stay): (Vec<_>, Vec<_>) = std::mem::take(&mut self.leases)
            .into_iter()
            .partition(|l| members.contains(&l.consumer) && !l.is_prepared);
        let ended: Vec<_> = ended
            .into_iter()
            .filter(|lease| !self.reads(lease.consumer))
            .collect();
        self.leases = stay;
        // Only a consumer's first unsettled message counts as failed.
        let mut first: BTreeMap<ConsumerId, u64> = BTreeMap::new();
        for lease in &ended {
            let least = first.entry(lease.consumer).or_insert(lease.no);
            *least = lease.no.min(*least);
        }
        for lease in ended {
            touched.insert(lease.queue);
            let getter = self.consumers[&lease.consumer].getter;
            let has_prepared = self.leases.iter().any(|l| l.consumer == lease.consumer);
            let failed =
                !self.second || getter || (first[&lease.consumer] == lease.no && !has_prepared);
            self.requeue(lease, failed);
        }
        if self.second {
            members.iter().for_each(|id| self.requeue_unsent(*id));
        }
        self.consumers.retain(|id, c| {
            if members.contains(id) {
                c.config.session = SessionId(0);
            }
            !members.contains(id) || self.leases.iter().any(|l| l.consumer == *id)
        });
        self.limits
            .retain(|(s, c), _| *s != session || channel.is_some_and(|n| n != *c));
        if channel.is_none() {
            self.opened.retain(|(_, other)| *other != session);
        }
        self.dispatch_all(touched.into_iter().collect());
        deleted
    }

    pub(super) fn requeue_unsent(&mut self, id: ConsumerId) {
        let Some(consumer) = self.consumers.get_mut(&id) else {
            return;
        };
        let queue = consumer.queue;
        consumer.in_flight.retain(|message| !message.purged);
        for message in std::mem::take(&mut consumer.in_flight) {
            let lease = ModelLease {
                consumer: id,
                no: 0,
                queue,
                message,
                deadline: 0,
                is_prepared: false,
            };
            self.requeue(lease, false);
        }
    }

    pub(super) fn subscribe(
        &mut self,
        source: Source,
        id: ConsumerId,
        queue: QueueId,
        config: ConsumerConfig,
    ) -> Reply {
        let (now, third) = (self.now, self.third);
        let Some(q) = self.queues.get_mut(&queue) else {
            return Reply::NoQueue;
        };
        if self.consumers.contains_key(&id) {
            return Reply::Subscribed;
        }
        let read_only = config.read_only && !q.is_stream();
        if !third && (read_only || config.keep_leases) {
            return Reply::Late(LateReason::LevelTooLow);
        }
        let from = match config.start {
            StreamStart::Time(time) => Some(time.0),
            StreamStart::Ago(span) => Some(now.saturating_sub(span.0)),
            _ => None,
        };
        if let Some(from) = from.filter(|_| read_only) {
            let older = q.retained.iter().filter(|m| m.since < from);
            let consumer = ModelConsumer {
                queue,
                config: ConsumerConfig {
                    keep_leases: false,
                    ..config
                },
                attached: true,
                getter: false,
                next_no: 1,
                cursor: None,
                in_flight: Vec::new(),
                read: Some(older.map(|m| m.position).collect()),
                ahead: 0,
                announced: 0,
                pipe: Some(source.pipe),
            };
            self.opened.insert((source.pipe, config.session));
            self.consumers.insert(id, consumer);
            self.dispatch(queue);
            return Reply::Subscribed;
        }
        let alone = q.attached.is_empty() && !q.config.single_active;
        if q.exclusive.is_some() || config.exclusive && !alone {
            return Reply::ExclusiveUse;
        }
        if !q.config.single_active {
            self.start_contention(queue);
        }
        let q = self.queues.get_mut(&queue).unwrap();
        q.attached.push(id);
        (q.abandoned, q.never_used) = (false, false);
        q.ring
            .entry(Reverse(config.priority))
            .or_default()
            .push_back(id);
        q.exclusive = config.exclusive.then_some(id);
        self.opened.insert((source.pipe, config.session));
        let cursor = q.is_stream().then(|| q.seek(config.start, self.now));
        let consumer = ModelConsumer {
            queue,
            config: ConsumerConfig {
                keep_leases: config.keep_leases && !q.is_stream(),
                is_mover: config.is_mover && self.eighth,
                ..config
            },
            attached: true,
            getter: false,
            next_no: 1,
            cursor,
            in_flight: Vec::new(),
            read: None,
            ahead: 0,
            announced: 0,
            pipe: Some(source.pipe),
        };
        self.consumers.insert(id, consumer);
        self.elect(queue);
        self.dispatch(queue);
        Reply::Subscribed
    }

    pub(super) fn get(
        &mut self,
        source: Source,
        queue: QueueId,
        holder: ConsumerId,
        session: SessionId,
        channel: u16,
        no_ack: bool,
    ) -> Reply {
        let now = self.now;
        let Some(q) = self.queues.get_mut(&queue) else {
            return Reply::NoQueue;
        };
        q.touch(now);
        self.opened.insert((source.pipe, session));
        let fresh = ModelConsumer::getter(queue, session, channel);
        self.consumers.entry(holder).or_insert(fresh).config.no_ack = no_ack;
        if self.is_paused(queue) || self.queues[&queue].is_stream() {
            return Reply::GotNothing;
        }
        self.start_contention(queue);
        let q = &self.queues[&queue];
        if self.awaited_recall(queue).is_some()
            || q.waits_for_pool(Some(source.pipe))
            || self.awaits_release(queue)
        {
            return Reply::Late(LateReason::Withheld);
        }
        if self.is_limited(queue, None) {
            return Reply::GotNothing;
        }
        let Some(index) = self.next_unexpired(queue) else {
            return Reply::GotNothing;
        };
        let message = self.take_next(queue, index);
        let delivery = self.lease(queue, holder, message.clone());
        let getter = self.consumers.get_mut(&holder).unwrap();
        if no_ack && self.seventh && getter.queue == queue {
            getter.in_flight.push(Message {
                delivered: true,
                key: None,
                tracked: None,
                ..message
            });
        }
        self.next_unexpired(queue);
        self.dispatch(queue);
        Reply::Got {
            delivery,
            ready: self.queues[&queue].ready_count(),
        }
    }

    pub(super) fn receive(
        &mut self,
        source: Source,
        queue: QueueId,
        options: ReceiveOptions,
    ) -> Reply {
        if !self.fourth {
            return Reply::Late(LateReason::LevelTooLow);
        }
        let (now, holder) = (self.now, receiver_of(queue));
        let Some(q) = self.queues.get_mut(&queue).filter(|q| !q.is_stream()) else {
            return Reply::NoQueue;
        };
        q.touch(now);
        let own = self.consumers.entry(holder);
        let own = own.or_insert_with(|| ModelConsumer::getter(queue, SessionId(0), 0));
        own.config.visibility = options.visibility.or(Some(q.config.visibility));
        own.config.timeout_action = Some(TimeoutAction::Nothing);
        let (mut runs, mut bytes) = (Vec::new(), 0);
        while !self.is_paused(queue)
            && !self.queues[&queue].is_wholly_held()
            && let Some(index) = self.next_unexpired(queue)
        {
            let q = &self.queues[&queue];
            let (next, limit) = (&q.ready[index], q.config.receive_limit);
            let more = runs.len() < options.count as usize && !self.is_limited(queue, None);
            if more && limit.is_some_and(|limit| next.receives >= limit) {
                let message = self.take(queue, index);
                self.dead_letter(queue, message, DeathReason::DeliveryLimit);
                continue;
            }
            bytes += u64::from(next.size);
            if !more || !runs.is_empty() && next.size > 0 && bytes > options.bytes {
                break;
            }
            let mut message = self.take_next(queue, index);
            if message.receives == 0 {
                message.received = now;
            }
            message.receives += 1;
            let (receives, first) = (message.receives, Timestamp(message.received));
            self.queues.get_mut(&queue).unwrap().receiving_group = Some(message.group);
            let delivery = self.lease(queue, holder, message);
            runs.push(ReceivedRun {
                delivery,
                receives,
                first,
            });
        }
        self.queues.get_mut(&queue).unwrap().receiving_group = None;
        self.dispatch(queue);
        let left = self.deliverable(queue);
        let q = self.queues.get_mut(&queue).unwrap();
        if options.wait && (runs.is_empty() || left == 0) {
            q.waiting_nodes.insert(source.pipe.node, source.pipe);
        }
        Reply::Received {
            runs,
            at: Timestamp(now),
            ready: left,
        }
    }

    pub(super) fn pick_messages(
        &mut self,
        source: Source,
        queue: QueueId,
        (holder, session): (ConsumerId, SessionId),
        take: bool,
        positions: &[Position],
    ) -> Reply {
        if !self.fourth {
            return Reply::Late(LateReason::LevelTooLow);
        }
        let Some(q) = self.queues.get_mut(&queue).filter(|q| !q.is_stream()) else {
            return Reply::NoQueue;
        };
        q.delayed.sort_by_key(|(due, m)| (*due, m.position));
        let mut levels = q.ready.clone();
        levels.sort_by_key(|m| (q.limiter.is_sorted.then_some(m.position), Reverse(m.level)));
        let delayed = q.delayed.iter().map(|(due, m)| Message {
            due: Some(*due),
            ..m.clone()
        });
        let mut found: Vec<Message> = levels.into_iter().chain(delayed).collect();
        found.retain(|m| positions.contains(&m.position));
        if take {
            q.ready.retain(|m| !positions.contains(&m.position));
            q.delayed.retain(|(_, m)| !positions.contains(&m.position));
            self.opened.insert((source.pipe, session));
            let own = self.consumers.entry(holder);
            let own = own.or_insert_with(|| ModelConsumer::getter(queue, session, 1));
            own.config.no_ack = false;
        }
        let mut picked = Vec::new();
        for mut message in found {
            message.replayed = false;
            picked.push(match take {
                true => self.lease(queue, holder, message),
                false => Delivery {
                    consumer: holder,
                    first_no: 0,
                    first: message.position,
                    count: 1,
                    size: message.size,
                    redelivered: message.acquired > 0,
                    acquired: message.acquired - u32::from(message.is_uncounted),
                    failed: message.failed,
                    read_ahead: false,
                    offset: None,
                },
            });
        }
        if take {
            self.dispatch(queue);
        }
        Reply::Picked(picked)
    }

    /// Handles a receipt whose lease has ended.
    pub(super) fn settle_expired_receipt(
        &mut self,
        holder: ConsumerId,
        no: u64,
        outcome: Outcome,
        at: Position,
    ) -> Reply {
        let queue = self.queues.keys().find(|id| receiver_of(**id) == holder);
        let Some(queue) = queue.copied() else {
            return Reply::EndedLease(EndedLease::Removed);
        };
        let held = self.leases_of(queue).map(|lease| &lease.message);
        let q = &self.queues[&queue];
        let delayed = q.delayed.iter().map(|(_, message)| message);
        let all: Vec<&Message> = held.chain(&q.ready).chain(delayed).collect();
        let mut same = all.iter().filter(|message| message.position == at);
        let found = same.find_map(|message| message.tracked);
        match found {
            None => Reply::EndedLease(EndedLease::Removed),
            Some(by) if by != no => Reply::EndedLease(EndedLease::Redelivered),
            Some(_) if outcome != Outcome::Delete => Reply::EndedLease(EndedLease::Requeued),
            Some(_) => {
                let q = self.queues.get_mut(&queue).unwrap();
                q.ready.retain(|m| m.position != at);
                q.delayed.retain(|(_, m)| m.position != at);
                self.dispatch(queue);
                Reply::Done
            }
        }
    }

    pub(super) fn stop_waiting(&mut self, gone: impl Fn(&PipeId) -> bool, notify: bool) {
        for (id, q) in &mut self.queues {
            let notified = q.waiting_nodes.values().filter(|pipe| notify && gone(pipe));
            let notified = notified.map(|pipe| (pipe.node, pipe.incarnation, *id));
            self.seen.available.extend(notified);
            q.waiting_nodes.retain(|_, pipe| !gone(pipe));
        }
    }

    pub(super) fn settle(&mut self, consumer: ConsumerId, first: u64, last: u64, outcome: Outcome) {
        let mine = |l: &ModelLease| {
            l.consumer == consumer && !l.is_prepared && (first..=last).contains(&l.no)
        };
        if let Outcome::Mark(state) = outcome {
            if let (SendState::Uncertain, Some(c)) = (state, self.consumers.get_mut(&consumer)) {
                c.announced = c.announced.min(first.saturating_sub(1));
            }
            let leased = self
                .leases
                .iter_mut()
                .filter(|l| mine(l))
                .map(|l| &mut l.message);
            let in_flight = self
                .consumers
                .get_mut(&consumer)
                .into_iter()
                .flat_map(|c| &mut c.in_flight);
            return leased
                .chain(in_flight)
                .filter(|message| message.send_state != SendState::Unsent)
                .for_each(|message| message.send_state = state);
        }
        if let (Outcome::Extend { visibility }, false) = (outcome, self.reads(consumer)) {
            let deadline = self.now + visibility.0;
            let leases = self.leases.iter_mut();
            return leases
                .filter(|l| mine(l))
                .for_each(|l| l.deadline = deadline);
        }
        self.end(consumer, mine, |model, lease| match outcome {
            Outcome::Requeue { failed } => model.requeue(lease, failed),
            Outcome::Reject => model.dead_letter(lease.queue, lease.message, DeathReason::Rejected),
            Outcome::Ack | Outcome::Delete | Outcome::Extend { .. } | Outcome::Mark(_) => {}
        });
    }
}
