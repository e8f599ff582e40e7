//! Read-ahead in the reference model.

use super::*;

impl ReferenceModel {
    fn can_read_ahead(&self, id: ConsumerId) -> bool {
        let consumer = self.consumers.get(&id);
        self.fifth && consumer.is_some_and(|c| !c.is_non_destructive() && !c.getter)
    }

    pub(super) fn set_read_ahead(&mut self, id: ConsumerId, count: u32) {
        if self.can_read_ahead(id) {
            let consumer = self.consumers.get_mut(&id).unwrap();
            consumer.ahead = count as usize;
            let mut touched = Vec::new();
            self.rejoin(id, &mut touched);
            self.dispatch_all(touched);
        }
    }

    /// Takes back a consumer's leases from number `first` on, which no client has seen.
    pub(super) fn recall(&mut self, id: ConsumerId, first: u64) {
        if !self.can_read_ahead(id) {
            return;
        }
        self.consumers.get_mut(&id).unwrap().ahead = 0;
        self.seen.recalled.insert(id);
        let awaited = self.awaited_recall(self.consumers[&id].queue) == Some(id);
        let unsent = |lease: &ModelLease| lease.consumer == id && lease.no >= first;
        self.end(id, unsent, |model, lease| {
            let q = model.queues.get(&lease.queue);
            let others = |q: &ModelQueue| {
                !q.config.single_active && q.attached.iter().any(|other| *other != id)
            };
            if q.is_some_and(others) && !awaited {
                return model.requeue(lease, false);
            }
            let mut message = lease.message;
            message.tracked = message.tracked.or((message.receives > 0).then_some(0));
            let now = model.now;
            if let Some(q) = model.queues.get_mut(&lease.queue) {
                q.make_visible(message, now);
            }
        });
    }

    /// The number of further messages that a consumer may be leased, including read-ahead.
    fn read_ahead_capacity(&self, id: ConsumerId) -> usize {
        let consumer = &self.consumers[&id];
        let config = &consumer.config;
        let limited = self.limits.contains_key(&(config.session, config.channel));
        match config.credit {
            Credit::Prefetch(limit) if consumer.ahead > 0 && !config.no_ack && !limited => {
                (limit as usize + consumer.ahead).saturating_sub(self.held(id))
            }
            _ => 0,
        }
    }

    pub(super) fn leased_ahead(&self, id: ConsumerId) -> usize {
        match self
            .consumers
            .get(&id)
            .filter(|c| !c.getter)
            .map(|c| c.config.credit)
        {
            Some(Credit::Prefetch(limit)) => self.held(id).saturating_sub(limit as usize),
            _ => 0,
        }
    }

    /// A competitor arrives: the queue waits for the messages leased ahead.
    pub(super) fn start_contention(&mut self, queue: QueueId) {
        let is_ahead = |id: &ConsumerId| self.consumers[id].ahead > 0 && self.leased_ahead(*id) > 0;
        if let Some(id) = self
            .sole_consumer(queue)
            .filter(is_ahead)
            .filter(|_| self.sixth)
        {
            let q = self.queues.get_mut(&queue).unwrap();
            q.contended
                .get_or_insert((id, self.now + limits::RECALL_WAIT_MS));
        }
    }

    pub(super) fn awaited_recall(&self, queue: QueueId) -> Option<ConsumerId> {
        let (id, _) = self.queues.get(&queue)?.contended?;
        (self.leased_ahead(id) > 0).then_some(id)
    }

    pub(super) fn end_contention(&mut self, queue: QueueId) {
        if let Some(id) = self.awaited_recall(queue) {
            let consumer = self.consumers.get_mut(&id).unwrap();
            consumer.ahead = 0;
        }
        self.queues.get_mut(&queue).unwrap().contended = None;
        self.dispatch(queue);
    }

    /// The consumer that may be leased messages ahead now.
    fn read_ahead_consumer(&self, queue: QueueId) -> Option<ConsumerId> {
        let q = &self.queues[&queue];
        let only = self.sole_consumer(queue).filter(|_| {
            !self.is_paused(queue) && !q.held && !q.config.limits.is_set() && q.contended.is_none()
        });
        only.filter(|id| self.read_ahead_capacity(*id) > 0)
    }

    fn sole_consumer(&self, queue: QueueId) -> Option<ConsumerId> {
        let (q, first) = (&self.queues[&queue], self.first_in_line(queue));
        match q.config.single_active {
            true => q.active.filter(|_| q.active == first),
            false => first.filter(|_| q.attached.len() == 1),
        }
    }

    /// Leases the remaining ready messages to the sole consumer.
    pub(super) fn dispatch_read_ahead(&mut self, queue: QueueId) {
        while let Some(id) = self.read_ahead_consumer(queue)
            && let Some(index) = self.next_unexpired(queue)
        {
            let q = &self.queues[&queue];
            if q.may_be_outranked(q.ready[index].level) || q.config.decides_each_delivery() {
                return;
            }
            let message = self.take_next(queue, index);
            let delivery = Delivery {
                read_ahead: true,
                ..self.lease(queue, id, message)
            };
            self.seen.deliveries.entry(id).or_default().push(delivery);
        }
    }
}
