//! Lease pools in the reference model.

use super::*;

#[derive(Debug)]
pub(super) struct ModelPool {
    pub id: ConsumerId,
    pub pipe: PipeId,
    size: usize,
    next_no: u64,
    pub messages: VecDeque<(u64, Message)>,
    pub recalled: Option<u64>,
}

impl ModelQueue {
    pub(super) fn pooled(&self) -> impl Iterator<Item = &Message> {
        self.pool
            .iter()
            .flat_map(|pool| &pool.messages)
            .map(|(_, message)| message)
    }

    pub(super) fn ready_count(&self) -> u64 {
        (self.ready.len() + self.pooled().count()) as u64
    }
}

impl ReferenceModel {
    fn pool(&mut self, queue: QueueId) -> Option<&mut ModelPool> {
        self.queues.get_mut(&queue)?.pool.as_mut()
    }

    fn accepts_pool(&self, pipe: PipeId, queue: QueueId) -> bool {
        let Some(q) = self.queues.get(&queue).filter(|_| self.sixth) else {
            return false;
        };
        let config = &q.config;
        let special = [
            q.is_stream(),
            config.groups,
            config.fair,
            q.lanes.are_used(),
            config.single_active,
            config.retain.is_some(),
        ];
        let limited = config.max_length.is_some() || config.max_length_bytes.is_some();
        let stopped =
            q.sealed || q.held || self.is_paused(queue) || self.awaited_recall(queue).is_some();
        let consumers = || q.attached.iter().map(|id| &self.consumers[id]);
        let can_claim = |c: &ModelConsumer| {
            let limited = self
                .limits
                .contains_key(&(c.config.session, c.config.channel));
            let has_prefetch = matches!(c.config.credit, Credit::Prefetch(_));
            let same_priority = consumers().all(|other| other.config.priority == c.config.priority);
            c.pipe == Some(pipe) && !c.config.no_ack && !limited && has_prefetch && same_priority
        };
        !(special.contains(&true) || limited || stopped)
            && q.pool.is_none()
            && q.attached.len() != 1
            && consumers().all(can_claim)
    }

    pub(super) fn open_pool(&mut self, pipe: PipeId, queue: QueueId, id: ConsumerId, size: u32) {
        if !self.accepts_pool(pipe, queue) {
            self.seen.cancelled.insert(id);
            return;
        }
        self.queues.get_mut(&queue).unwrap().pool = Some(ModelPool {
            id,
            pipe,
            size: size as usize,
            next_no: self
                .consumers
                .values()
                .map(|c| c.next_no)
                .max()
                .unwrap_or(1),
            messages: VecDeque::new(),
            recalled: None,
        });
        self.dispatch(queue);
    }

    pub(super) fn resize_pool(&mut self, queue: QueueId, id: ConsumerId, size: u32) {
        if let Some(pool) = self.pool(queue).filter(|pool| pool.id == id) {
            pool.size = size as usize;
            if size == 0 {
                self.close_pool(queue, false);
            }
            self.dispatch(queue);
        }
    }

    pub(super) fn claim(
        &mut self,
        pipe: PipeId,
        queue: QueueId,
        id: ConsumerId,
        no: u64,
        no_ack: bool,
    ) {
        if !self.sixth || !self.queues.contains_key(&queue) {
            return;
        }
        let is_next = |pool: &&mut ModelPool| {
            pool.pipe == pipe && pool.messages.front().is_some_and(|(first, _)| *first == no)
        };
        let pooled = self
            .pool(queue)
            .filter(is_next)
            .and_then(|pool| pool.messages.pop_front());
        let consumer = self
            .consumers
            .get_mut(&id)
            .filter(|c| c.queue == queue && c.next_no <= no);
        let consumer = consumer.filter(|c| c.getter || !(c.config.no_ack || c.read.is_some()));
        let Some((_, message)) = pooled else {
            if let Some(getter) = consumer.filter(|c| c.getter) {
                getter.next_no = no + 1;
            }
            return;
        };
        if let Some(consumer) = consumer {
            consumer.next_no = no;
            if consumer.getter {
                consumer.config.no_ack = no_ack;
                self.queues.get_mut(&queue).unwrap().touch(self.now);
            }
            self.lease(queue, id, message);
        } else {
            self.requeue_pooled(queue, message);
        }
        self.dispatch(queue);
    }

    fn requeue_pooled(&mut self, queue: QueueId, message: Message) {
        self.requeue(
            ModelLease {
                consumer: ConsumerId(0),
                no: 0,
                queue,
                message,
                deadline: 0,
            },
            false,
        );
    }

    pub(super) fn fill_pool(&mut self, queue: QueueId) {
        while self
            .pool(queue)
            .is_some_and(|pool| pool.recalled.is_none() && pool.messages.len() < pool.size)
            && !self.queues[&queue].ready.is_empty()
            && self.next_in_rotation(queue).is_none()
            && let Some(index) = self.next_unexpired(queue)
        {
            let q = &self.queues[&queue];
            let next = &q.ready[index];
            let expires_soon = next
                .expires
                .is_some_and(|at| at <= self.now + limits::RECALL_WAIT_MS);
            if expires_soon || next.receives > 0 || q.may_be_outranked(next.level) {
                return self.recall_pool(queue);
            }
            let message = Message {
                delivered: true,
                ..self.take(queue, index)
            };
            let pool = self.pool(queue).unwrap();
            let delivery = message.delivery(pool.id, pool.next_no);
            pool.messages.push_back((pool.next_no, message));
            pool.next_no += 1;
            self.seen
                .deliveries
                .entry(delivery.consumer)
                .or_default()
                .push(delivery);
        }
    }

    pub(super) fn recall_pool(&mut self, queue: QueueId) {
        let until = self.now + limits::RECALL_WAIT_MS;
        let Some(pool) = self.pool(queue) else { return };
        let id = pool.id;
        if pool.messages.is_empty() {
            self.close_pool(queue, false);
        } else if pool.recalled.is_none() {
            pool.recalled = Some(until);
            self.seen.recalled.insert(id);
        }
    }

    pub(super) fn close_pool(&mut self, queue: QueueId, may_be_sent: bool) {
        let Some(pool) = self.queues.get_mut(&queue).and_then(|q| q.pool.take()) else {
            return;
        };
        self.seen.cancelled.insert(pool.id);
        for id in &self.queues[&queue].attached {
            let consumer = self.consumers.get_mut(id).unwrap();
            if !consumer.config.no_ack {
                consumer.next_no = consumer.next_no.max(pool.next_no);
            }
        }
        for (_, message) in pool.messages {
            match may_be_sent {
                true => self.requeue_pooled(queue, message),
                false => self
                    .queues
                    .get_mut(&queue)
                    .unwrap()
                    .make_visible(message, self.now),
            }
        }
    }

    pub(super) fn revoke_pools(&mut self, which: impl Fn(&PipeId) -> bool) {
        for queue in self.queues.keys().copied().collect::<Vec<_>>() {
            if self.pool(queue).is_some_and(|pool| which(&pool.pipe)) {
                self.close_pool(queue, true);
                self.dispatch(queue);
            }
        }
    }

    pub(super) fn number_from_pool(&mut self, queue: QueueId, id: ConsumerId) {
        if let Some(pool) = &mut self.queues.get_mut(&queue).unwrap().pool {
            let consumer = self.consumers.get_mut(&id).unwrap();
            consumer.next_no = consumer.next_no.max(pool.next_no);
            pool.next_no = consumer.next_no + 1;
        }
    }
}
