//! Delivery in the reference model.

use super::*;

impl ReferenceModel {
    pub(super) fn held(&self, id: ConsumerId) -> usize {
        self.leases.iter().filter(|l| l.consumer == id).count()
    }

    pub(super) fn is_paused(&self, queue: QueueId) -> bool {
        self.queues[&queue].config.pause.0 % 2 == 1
    }

    pub(super) fn capacity(&self, id: ConsumerId) -> usize {
        let consumer = &self.consumers[&id];
        let config = &consumer.config;
        let own = match config.credit {
            Credit::Window(left) => left as usize,
            Credit::Prefetch(limit) if config.no_ack => limit as usize,
            Credit::Prefetch(limit) => (limit as usize).saturating_sub(self.held(id)),
        };
        let channel_key = (config.session, config.channel);
        match self.limits.get(&channel_key) {
            Some(limit) if !config.no_ack && !consumer.is_non_destructive() => {
                let all: usize = self
                    .members(channel_key.0, Some(channel_key.1))
                    .into_iter()
                    .filter(|id| !self.consumers[id].is_non_destructive())
                    .map(|id| self.held(id))
                    .sum();
                own.min((*limit as usize).saturating_sub(all))
            }
            _ => own,
        }
    }

    pub(super) fn members(&self, session: SessionId, channel: Option<u16>) -> Vec<ConsumerId> {
        let mut found: Vec<_> = self
            .consumers
            .iter()
            .filter(|(_, c)| {
                c.config.session == session && channel.is_none_or(|n| n == c.config.channel)
            })
            .map(|(id, c)| (c.config.channel, *id))
            .collect();
        found.sort_unstable();
        found.into_iter().map(|(_, id)| id).collect()
    }

    /// The next consumer: the first of the highest priority that has capacity. Consumers without capacity leave the rotation.
    pub(super) fn next_consumer(&mut self, queue: QueueId) -> Option<ConsumerId> {
        if self.is_paused(queue)
            || (self.is_limited(queue, None) && !self.serves_movers)
            || self.queues[&queue].is_wholly_held()
            || self.awaited_recall(queue).is_some()
        {
            return None;
        }
        if self.queues[&queue].waits_for_pool(None) {
            return None;
        }
        self.next_with_capacity(queue, |q, pipe| !q.waits_for_pool(pipe))
    }

    /// The consumer that gets a message when it is the turn of `next`.
    pub(super) fn recipient(&mut self, queue: QueueId, next: ConsumerId) -> ConsumerId {
        let q = &self.queues[&queue];
        let limits = [q.config.limits.queue, q.config.limits.group];
        let has_slots = q.config.groups || limits.iter().any(|limit| limit.in_flight.is_some());
        if !(self.eighth && has_slots) || q.config.single_active {
            return next;
        }
        let priority = Reverse(self.consumers[&next].config.priority);
        let candidates = q.ring[&priority].iter().copied().filter(|id| {
            self.capacity(*id) > 0
                && self.is_served(queue, *id)
                && !q.waits_for_pool(self.consumers[id].pipe)
        });
        let best = candidates.min_by_key(|id| self.held(*id)).unwrap();
        let ring = self
            .queues
            .get_mut(&queue)
            .unwrap()
            .ring
            .get_mut(&priority)
            .unwrap();
        ring.retain(|id| *id != best);
        ring.push_front(best);
        best
    }

    /// Whether the consumer is of the kind, worker or mover, to which the queue is delivering.
    fn is_served(&self, queue: QueueId, id: ConsumerId) -> bool {
        self.serves_movers == (self.consumers[&id].config.is_mover && self.limits_workers(queue))
    }

    pub(super) fn next_with_capacity(
        &mut self,
        queue: QueueId,
        on_node: impl Fn(&ModelQueue, Option<PipeId>) -> bool,
    ) -> Option<ConsumerId> {
        let q = &self.queues[&queue];
        let can_take = |id: &ConsumerId| {
            self.capacity(*id) > 0
                && self.is_served(queue, *id)
                && on_node(q, self.consumers[id].pipe)
        };
        if q.config.single_active {
            return q
                .active
                .filter(|_| !self.awaits_decision(queue))
                .filter(|id| Some(*id) == self.first_in_line(queue) && can_take(id));
        }
        let (mut rings, mut next) = (q.ring.clone(), None);
        for ring in rings.values_mut() {
            ring.retain(|id| {
                next = next.or(Some(*id).filter(can_take));
                next.is_some() || self.capacity(*id) > 0
            });
            if let Some(at) = ring.iter().position(|id| Some(*id) == next) {
                ring.swap(0, at);
            }
        }
        self.queues.get_mut(&queue).unwrap().ring = rings;
        next
    }

    /// The consumer that should be active: the current one, unless priority decides and another has a higher one.
    pub(super) fn first_in_line(&self, queue: QueueId) -> Option<ConsumerId> {
        let q = &self.queues[&queue];
        if !q.config.active_by_priority {
            return q.active.or(q.attached.first().copied());
        }
        let priority = |id: &ConsumerId| self.consumers[id].config.priority;
        let most = q.attached.iter().map(priority).max()?;
        let is_first = |id: &&ConsumerId| priority(id) == most;
        let active = q.active.iter().find(is_first);
        active.or(q.attached.iter().find(is_first)).copied()
    }

    /// Selects a new active consumer if there is none, or if the current one has no leases and is not first in line.
    pub(super) fn elect(&mut self, queue: QueueId) {
        let first = self.first_in_line(queue);
        let q = &self.queues[&queue];
        let single = q.config.single_active;
        let idle = q.active.is_none_or(|id| single && self.held(id) == 0);
        let next = match q.active {
            None if single => first,
            None => q.attached.first().copied(),
            Some(_) if idle => first,
            active => active,
        };
        self.queues.get_mut(&queue).unwrap().active = next;
    }

    /// Puts a consumer that may have capacity again at the end of its rotation.
    pub(super) fn rejoin(&mut self, id: ConsumerId, touched: &mut Vec<QueueId>) {
        let Some(consumer) = self.consumers.get(&id).filter(|c| c.attached) else {
            return;
        };
        touched.push(consumer.queue);
        if consumer.read.is_some() {
            return;
        }
        if let Some(q) = self.queues.get_mut(&consumer.queue) {
            let ring = q.ring.entry(Reverse(consumer.config.priority)).or_default();
            if !ring.contains(&id) {
                ring.push_back(id);
            }
        }
    }

    pub(super) fn rejoin_channel(
        &mut self,
        session: SessionId,
        channel: u16,
        touched: &mut Vec<QueueId>,
    ) {
        for id in self.members(session, Some(channel)) {
            self.rejoin(id, touched);
        }
    }

    /// The first unexpired message of the highest priority. Expired messages before it are dropped.
    pub(super) fn next_unexpired(&mut self, queue: QueueId) -> Option<usize> {
        if self.queues[&queue].is_stream() {
            return None;
        }
        loop {
            let index = self.next_released(queue)?;
            if self.queues[&queue].ready[index]
                .expires
                .is_none_or(|at| at > self.now)
            {
                return Some(index);
            }
            let message = self.take(queue, index);
            self.dead_letter(queue, message, DeathReason::Expired);
        }
    }

    pub(super) fn dispatch(&mut self, queue: QueueId) {
        if !self.queues.contains_key(&queue) {
            return;
        }
        self.elect(queue);
        self.check_pools(queue);
        if self.queues[&queue].is_stream() {
            return self.dispatch_stream(queue);
        }
        let has_movers = self.limits_workers(queue)
            && self
                .consumers
                .values()
                .any(|c| c.queue == queue && c.config.is_mover && c.read.is_none());
        for serves_movers in [false, true].into_iter().take(1 + usize::from(has_movers)) {
            self.serves_movers = serves_movers;
            while !self.queues[&queue].ready.is_empty()
                && let Some(id) = self.next_consumer(queue)
                && let Some(index) = self.next_unexpired(queue)
            {
                let id = self.recipient(queue, id);
                let message = self.take_next(queue, index);
                self.deliver(queue, id, message);
            }
        }
        self.serves_movers = false;
        self.fill_pools(queue);
        if self.queues[&queue].pools.is_empty() {
            self.dispatch_read_ahead(queue);
        }
        while let Some(index) = self.queues[&queue].top_regular()
            && self.queues[&queue].config.overflow == Overflow::DropHead
            && self.queues[&queue].over(0, 0)
            && !self.queues[&queue].would_drop_held()
        {
            let message = self.take(queue, index);
            self.dead_letter(queue, message, DeathReason::MaxLen);
        }
        self.dispatch_to_readers(queue);
        let left = self.deliverable(queue);
        let q = self.queues.get_mut(&queue).unwrap();
        if left > 0 {
            let notified = std::mem::take(&mut q.waiting_nodes).into_values();
            let notified = notified.map(|pipe| (pipe.node, pipe.incarnation, queue));
            self.seen.available.extend(notified);
        }
    }

    /// Delivers retained messages to read-only consumers, oldest first and then by priority.
    pub(super) fn dispatch_to_readers(&mut self, queue: QueueId) {
        let of_queue = |c: &ModelConsumer| c.attached && c.queue == queue && c.read.is_some();
        let consumers = self.consumers.iter().filter(|(_, c)| of_queue(c));
        let readers: Vec<_> = consumers.map(|(id, _)| *id).collect();
        for id in readers {
            while !self.is_paused(queue) && self.capacity(id) > 0 {
                let read = self.consumers[&id].read.as_ref().unwrap();
                let unread = self.queues[&queue].retained.iter();
                let unread = unread.filter(|m| !read.contains(&m.position));
                let next = unread.min_by_key(|m| (m.since, Reverse(m.level)));
                let Some(message) = next.cloned() else { break };
                let read = self.consumers.get_mut(&id).unwrap().read.as_mut();
                read.unwrap().insert(message.position);
                let delivery = self.lease(queue, id, message);
                self.seen.deliveries.entry(id).or_default().push(delivery);
                self.readers.insert(id);
            }
        }
    }

    /// Delivers to each stream consumer up to its capacity, and then enforces the size limit.
    pub(super) fn dispatch_stream(&mut self, queue: QueueId) {
        for id in self.queues[&queue].attached.clone() {
            while !self.is_paused(queue) && self.capacity(id) > 0 {
                let cursor = self.consumers[&id].cursor.unwrap();
                let ready = &self.queues[&queue].ready;
                let Some(message) = ready.iter().find(|m| m.offset >= cursor).cloned() else {
                    break;
                };
                let offset = message.offset;
                self.consumers.get_mut(&id).unwrap().cursor = Some(offset + 1);
                let mut delivery = self.lease(queue, id, message);
                delivery.offset = Some(offset);
                self.seen.deliveries.entry(id).or_default().push(delivery);
            }
        }
        let q = self.queues.get_mut(&queue).unwrap();
        let max = q.config.stream.and_then(|rules| rules.max_bytes);
        let size = |list: &[Message]| list.iter().map(|m| u64::from(m.size)).sum::<u64>();
        while q.ready.len() > 1 && max.is_some_and(|max| size(&q.ready) > max) {
            q.ready.remove(0);
        }
    }

    pub(super) fn deliver(&mut self, queue: QueueId, id: ConsumerId, message: Message) {
        self.number_from_pool(queue, id);
        let delivery = self.lease(queue, id, message);
        self.seen.deliveries.entry(id).or_default().push(delivery);
        let priority = Reverse(self.consumers[&id].config.priority);
        let q = self.queues.get_mut(&queue).unwrap();
        if !q.config.single_active
            && let Some(ring) = q.ring.get_mut(&priority)
        {
            ring.rotate_left(1);
        }
    }

    pub(super) fn lease(
        &mut self,
        queue: QueueId,
        id: ConsumerId,
        mut message: Message,
    ) -> Delivery {
        let consumer = self.consumers.get_mut(&id).unwrap();
        message.delivered = true;
        message.key.take_if(|_| consumer.config.no_ack);
        message.tracked = message
            .tracked
            .filter(|_| !consumer.config.no_ack)
            .and(Some(0));
        let no = consumer.next_no;
        consumer.next_no += 1;
        if let Credit::Window(left) = &mut consumer.config.credit {
            *left = left.saturating_sub(1);
        }
        let delivery = message.delivery(id, no);
        let window = matches!(consumer.config.credit, Credit::Window(_));
        let stream = self.queues[&queue].is_stream() || consumer.read.is_some();
        if consumer.config.no_ack && consumer.config.until_sent && window && !stream {
            consumer.in_flight.push(message.clone());
        }
        if !consumer.config.no_ack {
            let span = consumer
                .config
                .visibility
                .unwrap_or(self.queues[&queue].config.visibility);
            let deadline = match stream {
                true => u64::MAX,
                false => self.now + span.0,
            };
            self.leases.push(ModelLease {
                consumer: id,
                no,
                queue,
                message,
                deadline,
                is_prepared: false,
            });
        }
        delivery
    }

    /// Ends a consumer's leases that match `which`, each by calling `how`, and dispatches with the freed credit.
    pub(super) fn end(
        &mut self,
        id: ConsumerId,
        which: impl Fn(&ModelLease) -> bool,
        how: impl Fn(&mut Self, ModelLease),
    ) {
        let (ended, stay): (Vec<_>, Vec<_>) = std::mem::take(&mut self.leases)
            .into_iter()
            .partition(|lease| !lease.is_prepared && which(lease));
        self.leases = stay;
        let mut touched: Vec<_> = ended.iter().map(|l| l.queue).collect();
        let any_ended = !ended.is_empty();
        let reads = self.reads(id);
        let taken = ended.into_iter().filter(|_| !reads);
        taken.for_each(|lease| how(self, lease));
        self.return_credit(id, any_ended, &mut touched);
        touched.sort_unstable();
        self.dispatch_all(touched);
        self.remove_idle_consumers();
    }

    pub(super) fn reads(&self, id: ConsumerId) -> bool {
        self.consumers.get(&id).is_some_and(|c| c.read.is_some())
    }

    /// The leases on a queue's messages, excluding those of read-only consumers.
    pub(super) fn leases_of(&self, queue: QueueId) -> impl Iterator<Item = &ModelLease> {
        let leases = self.leases.iter();
        leases.filter(move |lease| lease.queue == queue && !self.reads(lease.consumer))
    }

    pub(super) fn return_credit(
        &mut self,
        id: ConsumerId,
        any_ended: bool,
        touched: &mut Vec<QueueId>,
    ) {
        self.rejoin(id, touched);
        let channel_key = self
            .consumers
            .get(&id)
            .filter(|c| !c.is_non_destructive())
            .map(|c| (c.config.session, c.config.channel));
        if let Some(channel_key) = channel_key
            && any_ended
            && self.limits.contains_key(&channel_key)
        {
            self.rejoin_channel(channel_key.0, channel_key.1, touched);
        }
    }

    pub(super) fn dispatch_all(&mut self, touched: Vec<QueueId>) {
        let mut done = BTreeSet::new();
        for queue in touched {
            if done.insert(queue) {
                self.dispatch(queue);
            }
        }
    }

    pub(super) fn remove_idle_consumers(&mut self) {
        let (leases, keeps) = (&self.leases, self.second);
        self.consumers.retain(|id, c| {
            let holds = leases.iter().any(|l| l.consumer == *id);
            c.attached
                || (c.getter && c.config.session != SessionId(0))
                || *id == receiver_of(c.queue)
                || holds
                || keeps && !c.in_flight.is_empty()
        });
    }
}
