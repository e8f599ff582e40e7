//! Who gets which message, in the twin.

use super::*;

impl Twin {
    pub(super) fn held(&self, id: ConsumerId) -> usize {
        self.leases.iter().filter(|l| l.consumer == id).count()
    }

    pub(super) fn capacity(&self, id: ConsumerId) -> usize {
        let consumer = &self.consumers[&id];
        let config = &consumer.config;
        let own = match config.credit {
            Credit::Window(left) => left as usize,
            Credit::Prefetch(limit) if config.no_ack => limit as usize,
            Credit::Prefetch(limit) => (limit as usize).saturating_sub(self.held(id)),
        };
        let place = (config.session, config.channel);
        match self.limits.get(&place) {
            Some(limit) if !config.no_ack && !consumer.is_aside() => {
                let all: usize = self
                    .members(place.0, Some(place.1))
                    .into_iter()
                    .filter(|id| !self.consumers[id].is_aside())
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

    /// Whose turn it is: the first of the highest priority that can take one; who cannot leaves the ring.
    pub(super) fn pick(&mut self, queue: QueueId) -> Option<ConsumerId> {
        if self.queues[&queue].held || self.awaited_recall(queue).is_some() {
            return None;
        }
        if self.queues[&queue].config.single_active {
            let first = self.first_in_line(queue);
            let active = self.queues[&queue].active;
            return active.filter(|id| Some(*id) == first && self.capacity(*id) > 0);
        }
        let priorities: Vec<_> = self.queues[&queue].ring.keys().copied().collect();
        for priority in priorities {
            while let Some(&id) = self.queues[&queue].ring[&priority].front() {
                if self.capacity(id) > 0 {
                    return Some(id);
                }
                self.queues
                    .get_mut(&queue)
                    .unwrap()
                    .ring
                    .get_mut(&priority)
                    .unwrap()
                    .pop_front();
            }
        }
        None
    }

    /// Who should be the single active consumer: the active one, unless one of a higher priority is there and counts.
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

    /// Names a new active consumer if there is none, or if the one that is has nothing in hand and is not the first.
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

    /// A consumer that may have room again goes to the back of the ring it had left.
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

    /// The head of the highest level that has not expired; what has is dropped on the way.
    pub(super) fn alive(&mut self, queue: QueueId) -> Option<usize> {
        if self.queues[&queue].is_stream() {
            return None;
        }
        loop {
            let spot = self.next(queue)?;
            if self.queues[&queue].ready[spot]
                .expires
                .is_none_or(|at| at > self.now)
            {
                return Some(spot);
            }
            let message = self.take(queue, spot);
            self.retire(queue, message, DeathReason::Expired);
        }
    }

    pub(super) fn serve(&mut self, queue: QueueId) {
        if !self.queues.contains_key(&queue) {
            return;
        }
        self.elect(queue);
        if self.queues[&queue].is_stream() {
            return self.serve_stream(queue);
        }
        while !self.queues[&queue].ready.is_empty()
            && let Some(id) = self.pick(queue)
            && let Some(spot) = self.alive(queue)
        {
            let message = self.take(queue, spot);
            self.hand(queue, id, message);
        }
        self.serve_ahead(queue);
        while let Some(spot) = self.queues[&queue].top_own()
            && self.queues[&queue].config.overflow == Overflow::DropHead
            && self.queues[&queue].over(0, 0)
        {
            let message = self.take(queue, spot);
            self.retire(queue, message, DeathReason::MaxLen);
        }
        self.serve_readers(queue);
        let left = self.left(queue);
        let q = self.queues.get_mut(&queue).unwrap();
        if left > 0 {
            let told = std::mem::take(&mut q.awaited).into_values();
            let told = told.map(|pipe| (pipe.node, pipe.incarnation, queue));
            self.seen.available.extend(told);
        }
    }

    /// Everybody reads on in what is kept, by when it became visible, the higher level first.
    pub(super) fn serve_readers(&mut self, queue: QueueId) {
        let of_queue = |c: &TwinConsumer| c.attached && c.queue == queue && c.read.is_some();
        let consumers = self.consumers.iter().filter(|(_, c)| of_queue(c));
        let readers: Vec<_> = consumers.map(|(id, _)| *id).collect();
        for id in readers {
            while self.capacity(id) > 0 {
                let read = self.consumers[&id].read.as_ref().unwrap();
                let unread = self.queues[&queue].kept.iter();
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

    /// Everybody reads on from their place as far as they have room; then the oldest go that are too much.
    pub(super) fn serve_stream(&mut self, queue: QueueId) {
        for id in self.queues[&queue].attached.clone() {
            while self.capacity(id) > 0 {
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

    pub(super) fn hand(&mut self, queue: QueueId, id: ConsumerId, message: Message) {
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
        message.out = true;
        message.tracked = message
            .tracked
            .filter(|_| !consumer.config.no_ack)
            .and(Some(0));
        let no = consumer.next_no;
        consumer.next_no += 1;
        if let Credit::Window(left) = &mut consumer.config.credit {
            *left -= 1;
        }
        let delivery = Delivery {
            consumer: id,
            first_no: no,
            first: message.position,
            count: 1,
            size: message.size,
            redelivered: message.acquired > 0,
            acquired: message.acquired,
            failed: message.failed,
            ahead: false,
            offset: None,
        };
        let window = matches!(consumer.config.credit, Credit::Window(_));
        let stream = self.queues[&queue].is_stream() || consumer.read.is_some();
        if consumer.config.no_ack && consumer.config.until_sent && window && !stream {
            consumer.on_way.push(message.clone());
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
            self.leases.push(TwinLease {
                consumer: id,
                no,
                queue,
                message,
                deadline,
            });
        }
        delivery
    }

    /// Ends the leases `which` of a consumer, each by `how`, and lets those go on whom that gives room.
    pub(super) fn end(
        &mut self,
        id: ConsumerId,
        which: impl Fn(&TwinLease) -> bool,
        how: impl Fn(&mut Self, TwinLease),
    ) {
        let (ended, stay): (Vec<_>, Vec<_>) = std::mem::take(&mut self.leases)
            .into_iter()
            .partition(which);
        self.leases = stay;
        let mut touched: Vec<_> = ended.iter().map(|l| l.queue).collect();
        let some = !ended.is_empty();
        let reads = self.reads(id);
        let taken = ended.into_iter().filter(|_| !reads);
        taken.for_each(|lease| how(self, lease));
        self.freed(id, some, &mut touched);
        touched.sort_unstable();
        self.serve_all(touched);
        self.forget_idle();
    }

    pub(super) fn reads(&self, id: ConsumerId) -> bool {
        self.consumers.get(&id).is_some_and(|c| c.read.is_some())
    }

    /// The leases by which somebody has messages of a queue.
    pub(super) fn taken(&self, queue: QueueId) -> impl Iterator<Item = &TwinLease> {
        let leases = self.leases.iter();
        leases.filter(move |lease| lease.queue == queue && !self.reads(lease.consumer))
    }

    pub(super) fn freed(&mut self, id: ConsumerId, some: bool, touched: &mut Vec<QueueId>) {
        self.rejoin(id, touched);
        let place = self
            .consumers
            .get(&id)
            .filter(|c| !c.is_aside())
            .map(|c| (c.config.session, c.config.channel));
        if let Some(place) = place
            && some
            && self.limits.contains_key(&place)
        {
            self.rejoin_channel(place.0, place.1, touched);
        }
    }

    pub(super) fn serve_all(&mut self, touched: Vec<QueueId>) {
        let mut done = BTreeSet::new();
        for queue in touched {
            if done.insert(queue) {
                self.serve(queue);
            }
        }
    }

    pub(super) fn forget_idle(&mut self) {
        let (leases, keeps) = (&self.leases, self.keeps);
        self.consumers.retain(|id, c| {
            let holds = leases.iter().any(|l| l.consumer == *id);
            c.attached || c.getter || holds || keeps && !c.on_way.is_empty()
        });
    }
}
