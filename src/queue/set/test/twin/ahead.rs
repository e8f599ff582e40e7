//! Messages leased beyond a prefetch, in the twin.

use super::*;

impl Twin {
    fn takes(&self, id: ConsumerId) -> bool {
        let consumer = self.consumers.get(&id);
        self.fifth && consumer.is_some_and(|c| !c.is_aside() && !c.getter)
    }

    pub(super) fn let_ahead(&mut self, id: ConsumerId, count: u32) {
        if self.takes(id) {
            self.consumers.get_mut(&id).unwrap().ahead = count as usize;
            let mut touched = Vec::new();
            self.rejoin(id, &mut touched);
            self.serve_all(touched);
        }
    }

    /// What a consumer was leased from a number on goes back: nobody has seen it.
    pub(super) fn recall(&mut self, id: ConsumerId, first: u64) {
        if !self.takes(id) {
            return;
        }
        self.consumers.get_mut(&id).unwrap().ahead = 0;
        self.seen.recalled.insert(id);
        let awaited = self.awaited_recall(self.consumers[&id].queue) == Some(id);
        let unsent = |lease: &TwinLease| lease.consumer == id && lease.no >= first;
        self.end(id, unsent, |twin, lease| {
            let q = twin.queues.get(&lease.queue);
            let others = |q: &TwinQueue| {
                !q.config.single_active && q.attached.iter().any(|other| *other != id)
            };
            if q.is_some_and(others) && !awaited {
                return twin.give_back(lease, false);
            }
            let mut message = lease.message;
            message.tracked = message.tracked.or((message.receives > 0).then_some(0));
            let now = twin.now;
            if let Some(q) = twin.queues.get_mut(&lease.queue) {
                q.show(message, now);
            }
        });
    }

    /// Messages a consumer may have beyond those it may hold.
    fn room_ahead(&self, id: ConsumerId) -> usize {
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
    pub(super) fn contend(&mut self, queue: QueueId) {
        let is_ahead = |id: &ConsumerId| self.consumers[id].ahead > 0 && self.leased_ahead(*id) > 0;
        if let Some(id) = self
            .only_taker(queue)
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
            self.consumers.get_mut(&id).unwrap().ahead = 0;
        }
        self.queues.get_mut(&queue).unwrap().contended = None;
        self.serve(queue);
    }

    /// The consumer that may be leased messages ahead now.
    fn quickest(&self, queue: QueueId) -> Option<ConsumerId> {
        let q = &self.queues[&queue];
        let only = self
            .only_taker(queue)
            .filter(|_| !q.held && q.contended.is_none());
        only.filter(|id| self.room_ahead(*id) > 0)
    }

    fn only_taker(&self, queue: QueueId) -> Option<ConsumerId> {
        let (q, first) = (&self.queues[&queue], self.first_in_line(queue));
        match q.config.single_active {
            true => q.active.filter(|_| q.active == first),
            false => first.filter(|_| q.attached.len() == 1),
        }
    }

    /// What nobody has room for goes to the only consumer.
    pub(super) fn serve_ahead(&mut self, queue: QueueId) {
        while let Some(id) = self.quickest(queue)
            && let Some(spot) = self.alive(queue)
        {
            let q = &self.queues[&queue];
            let (level, config) = (q.ready[spot].level, &q.config);
            let urgent = config.max_priority.is_some()
                && (config.default_priority == 0 || level < config.default_priority);
            if urgent || config.groups {
                return;
            }
            let message = self.take(queue, spot);
            let delivery = Delivery {
                ahead: true,
                ..self.lease(queue, id, message)
            };
            self.seen.deliveries.entry(id).or_default().push(delivery);
        }
    }
}
