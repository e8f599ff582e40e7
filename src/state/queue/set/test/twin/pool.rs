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
    shared: bool,
    pub until: u64,
    overtaken: bool,
    purged: bool,
    last_used: Option<u64>,
}

impl ModelQueue {
    pub(super) fn pooled(&self) -> impl Iterator<Item = &Message> {
        self.pools
            .iter()
            .filter(|pool| !pool.purged)
            .flat_map(|pool| &pool.messages)
            .map(|(_, message)| message)
    }

    pub(super) fn pooled_size(&self) -> (u64, u64) {
        (
            self.pooled().count() as u64,
            self.pooled().map(|m| u64::from(m.size)).sum(),
        )
    }

    pub(super) fn ready_count(&self) -> u64 {
        (self.ready.len() + self.pooled().count()) as u64
    }

    /// Whether pooled messages come before any lease on this node, or with `None` on every node.
    pub(super) fn waits_for_pool(&self, pipe: Option<PipeId>) -> bool {
        let mut filled = self.pools.iter().filter(|pool| !pool.messages.is_empty());
        filled.any(|pool| {
            Some(pool.pipe) == pipe
                || (!pool.overtaken && (!pool.shared || pool.recalled.is_some()))
        })
    }

    /// The most messages and bytes in one pool.
    fn pool_limits(&self) -> [u64; 2] {
        [self.config.max_length, self.config.max_length_bytes]
            .map(|max| max.unwrap_or(u64::MAX) / limits::POOL_SHARES_OF_LIMIT)
    }

    pub(super) fn is_over_half_full(&self) -> bool {
        let (own, pooled) = (self.limited_size(), self.pooled_size());
        self.over(own.0 + 2 * pooled.0, own.1 + 2 * pooled.1)
    }
}

impl ReferenceModel {
    fn pools(&mut self, queue: QueueId) -> impl Iterator<Item = &mut ModelPool> {
        self.queues
            .get_mut(&queue)
            .into_iter()
            .flat_map(|q| &mut q.pools)
    }

    /// Whether a new pool would be shared, and until when it would be valid.
    fn pool_conditions(&self, pipe: PipeId, queue: QueueId) -> Option<(bool, u64)> {
        let q = self.queues.get(&queue).filter(|_| self.sixth)?;
        let config = &q.config;
        let stopped = q.held
            || self.is_paused(queue)
            || self.awaited_recall(queue).is_some()
            || q.waits_for_pool(None);
        let special =
            config.fair || q.lanes.are_used() || config.single_active || config.retain.is_some();
        let serving = q
            .attached
            .iter()
            .filter(|id| !config.single_active || q.active == Some(**id));
        let serving: Vec<_> = serving.map(|id| &self.consumers[id]).collect();
        let local: Vec<_> = q
            .attached
            .iter()
            .map(|id| &self.consumers[id])
            .filter(|c| c.pipe == Some(pipe))
            .collect();
        let can_claim = |c: &&ModelConsumer| {
            !c.config.no_ack
                && !self
                    .limits
                    .contains_key(&(c.config.session, c.config.channel))
                && matches!(c.config.credit, Credit::Prefetch(_))
        };
        let priorities: BTreeSet<_> = serving
            .iter()
            .chain(&local)
            .map(|c| c.config.priority)
            .collect();
        if q.is_stream()
            || config.decides_each_delivery()
            || q.pool_limits().contains(&0)
            || stopped
            || priorities.len() > 1
            || !local.iter().all(can_claim)
        {
            return None;
        }
        let remote = serving.iter().filter(|c| c.pipe != Some(pipe)).count();
        let (refused, shared, until) = if !self.seventh {
            (
                special
                    || config.has_length_limit()
                    || q.sealed
                    || remote > 0
                    || serving.len() == 1,
                false,
                u64::MAX,
            )
        } else if serving.is_empty() {
            let shared = self.now < q.gets_shared_until;
            (
                special || q.is_over_half_full(),
                shared,
                if shared {
                    q.gets_shared_until
                } else {
                    u64::MAX
                },
            )
        } else {
            (
                remote == serving.len()
                    || (config.single_active && q.active != self.first_in_line(queue)),
                remote > 0,
                u64::MAX,
            )
        };
        let conflicts =
            |pool: &ModelPool| pool.pipe == pipe || !(pool.overtaken || (pool.shared && shared));
        (!refused && !q.pools.iter().any(conflicts)).then_some((shared, until))
    }

    pub(super) fn open_pool(&mut self, pipe: PipeId, queue: QueueId, id: ConsumerId, size: u32) {
        let Some((shared, until)) = self.pool_conditions(pipe, queue) else {
            self.seen.cancelled.insert(id);
            return;
        };
        let known = self
            .consumers
            .values()
            .filter(|c| !self.seventh || (c.queue == queue && c.read.is_none()));
        self.queues.get_mut(&queue).unwrap().pools.push(ModelPool {
            id,
            pipe,
            size: size as usize,
            next_no: known.map(|c| c.next_no).max().unwrap_or(1),
            messages: VecDeque::new(),
            recalled: None,
            shared,
            until,
            overtaken: false,
            purged: false,
            last_used: self.seventh.then_some(self.now),
        });
        self.dispatch(queue);
    }

    pub(super) fn resize_pool(&mut self, queue: QueueId, id: ConsumerId, size: u32) {
        let Some(pool) = self.pools(queue).find(|pool| pool.id == id) else {
            return;
        };
        pool.size = size as usize;
        self.close_pools(queue, |pool| pool.id == id && size == 0, false);
        self.dispatch(queue);
    }

    pub(super) fn claim(
        &mut self,
        pipe: PipeId,
        queue: QueueId,
        id: ConsumerId,
        (no, count): (u64, u32),
        no_ack: bool,
    ) {
        if !self.sixth || !self.queues.contains_key(&queue) {
            return;
        }
        let is_next = |pool: &&mut ModelPool| {
            pool.pipe == pipe && pool.messages.front().is_some_and(|(first, _)| *first == no)
        };
        let used = self.seventh.then_some(self.now);
        let pool = self.pools(queue).find(is_next);
        let claimed: Option<Vec<_>> = pool.map(|pool| {
            pool.last_used = used;
            (0..count)
                .filter_map(|_| pool.messages.pop_front())
                .collect()
        });
        let consumer = self
            .consumers
            .get_mut(&id)
            .filter(|c| c.queue == queue && c.next_no <= no)
            .filter(|c| c.config.session != SessionId(0) || c.config.keep_leases);
        match (
            claimed,
            consumer.filter(|c| c.getter || !(c.config.no_ack || c.read.is_some())),
        ) {
            (None, Some(getter)) if getter.getter => return getter.next_no = no + 1,
            (None, _) => return,
            (Some(claimed), None) => claimed
                .into_iter()
                .for_each(|(_, message)| self.requeue_pooled(queue, message)),
            (Some(claimed), Some(consumer)) => {
                consumer.next_no = no;
                if consumer.getter {
                    consumer.config.no_ack = no_ack;
                    self.queues.get_mut(&queue).unwrap().touch(self.now);
                }
                claimed
                    .into_iter()
                    .for_each(|(_, message)| _ = self.lease(queue, id, message));
            }
        }
        self.dispatch(queue);
    }

    fn requeue_pooled(&mut self, queue: QueueId, message: Message) {
        self.requeue(
            ModelLease {
                is_prepared: false,
                consumer: ConsumerId(0),
                no: 0,
                queue,
                message,
                deadline: 0,
            },
            false,
        );
    }

    fn pool_to_fill(&mut self, queue: QueueId) -> Option<PipeId> {
        if self.pools(queue).any(|pool| pool.recalled.is_some()) {
            return None;
        }
        let ([count, bytes], now) = (self.queues[&queue].pool_limits(), self.now);
        let with_room = self
            .pools(queue)
            .filter(|pool| {
                pool.last_used
                    .is_none_or(|at| now < at + limits::POOL_IDLE_MS)
            })
            .filter(|pool| {
                (pool.messages.len() as u64) < count
                    && pool
                        .messages
                        .iter()
                        .map(|(_, m)| u64::from(m.size))
                        .sum::<u64>()
                        < bytes
            })
            .filter(|pool| !pool.overtaken && pool.messages.len() < pool.size);
        let mut candidates: Vec<_> = with_room
            .map(|pool| (pool.messages.len() * 1024 / pool.size, pool.pipe))
            .collect();
        candidates.retain(|(_, pipe)| {
            self.next_with_capacity(queue, |_, of| of == Some(*pipe))
                .is_none()
        });
        Some(candidates.into_iter().min_by_key(|(filled, _)| *filled)?.1)
    }

    pub(super) fn fill_pools(&mut self, queue: QueueId) {
        while !self.queues[&queue].ready.is_empty()
            && let Some(pipe) = self.pool_to_fill(queue)
            && let Some(index) = self.next_unexpired(queue)
        {
            let q = &self.queues[&queue];
            let next = &q.ready[index];
            let expires_soon = next
                .expires
                .is_some_and(|at| at <= self.now + limits::RECALL_WAIT_MS);
            if (expires_soon && (!self.seventh || q.attached.is_empty()))
                || next.receives > 0
                || q.may_be_outranked(next.level)
            {
                return self.recall_pools(queue, |_| true);
            }
            let taken = if self.seventh {
                self.take_next(queue, index)
            } else {
                self.take(queue, index)
            };
            let message = Message {
                delivered: true,
                ..taken
            };
            let pool = self.pools(queue).find(|pool| pool.pipe == pipe).unwrap();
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

    pub(super) fn check_pools(&mut self, queue: QueueId) {
        let now = self.now;
        self.recall_pools(queue, |pool| {
            pool.recalled.is_some() || pool.overtaken || pool.until <= now
        });
    }

    pub(super) fn check_pools_after_publish(&mut self, queue: QueueId, priority: Option<u8>) {
        let outranks = |q: &ModelQueue| {
            q.pools
                .iter()
                .flat_map(|pool| &pool.messages)
                .any(|(_, m)| Some(m.level) < priority.min(q.config.max_priority))
        };
        if self.seventh
            && self.queues.get(&queue).is_some_and(|q| {
                !q.sealed && q.attached.is_empty() && (outranks(q) || q.is_over_half_full())
            })
        {
            self.recall_pools(queue, |_| true);
        }
    }

    pub(super) fn recall_pools_for_get(
        &mut self,
        queue: QueueId,
        holder: ConsumerId,
        pipe: PipeId,
    ) {
        let Some(q) = self.queues.get(&queue) else {
            return;
        };
        let (now, has_others, stopped) = (
            self.now,
            !q.ready.is_empty(),
            self.is_paused(queue) || q.is_wholly_held(),
        );
        self.recall_pools(queue, |pool| {
            !(pool.shared && now < pool.until && pool.pipe != pipe && has_others)
        });
        let q = self.queues.get_mut(&queue).unwrap();
        match q
            .waiting_get
            .filter(|(.., since)| now < since + limits::SHARED_GETS_MS)
        {
            Some((_, node, _)) if node != pipe.node => {
                q.gets_shared_until = now + limits::SHARED_GETS_MS
            }
            Some((earlier, ..)) if earlier == holder => q.waiting_get = None,
            _ => {}
        }
        if self.seventh && q.waits_for_pool(None) && !stopped {
            q.waiting_get = Some((holder, pipe.node, now));
        }
    }

    pub(super) fn recall_pools(&mut self, queue: QueueId, which: impl Fn(&ModelPool) -> bool) {
        self.close_pools(queue, |pool| which(pool) && pool.messages.is_empty(), false);
        for pool in self
            .queues
            .get_mut(&queue)
            .into_iter()
            .flat_map(|q| &mut q.pools)
        {
            if which(pool) && pool.recalled.is_none() && !pool.overtaken {
                pool.recalled = Some(self.now + limits::RECALL_WAIT_MS);
                self.seen.recalled.insert(pool.id);
            }
        }
    }

    pub(super) fn end_pool_recall(&mut self, queue: QueueId, at: u64) {
        let seventh = self.seventh;
        self.close_pools(queue, |_| !seventh, true);
        for pool in self.pools(queue).filter(|pool| pool.recalled == Some(at)) {
            (pool.recalled, pool.overtaken) = (None, true);
        }
        self.dispatch(queue);
    }

    pub(super) fn purge_pools(&mut self, queue: QueueId, at_once: bool) -> u64 {
        let seventh = self.seventh;
        self.close_pools(queue, |_| !seventh, false);
        let count = self.queues.get(&queue).map_or(0, |q| q.pooled_size().0);
        self.recall_pools(queue, |_| true);
        self.pools(queue).for_each(|pool| pool.purged = true);
        self.close_pools(queue, |_| at_once, false);
        count
    }

    fn close_pools(
        &mut self,
        queue: QueueId,
        which: impl Fn(&ModelPool) -> bool,
        may_be_sent: bool,
    ) {
        let Some(q) = self.queues.get_mut(&queue) else {
            return;
        };
        for pool in q
            .pools
            .extract_if(.., |pool| which(pool))
            .collect::<Vec<_>>()
        {
            self.seen.cancelled.insert(pool.id);
            for id in &self.queues[&queue].attached {
                let c = self.consumers.get_mut(id).unwrap();
                if !c.config.no_ack
                    && (!self.seventh
                        || (c.pipe == Some(pool.pipe)
                            && matches!(c.config.credit, Credit::Prefetch(_))))
                {
                    c.next_no = c.next_no.max(pool.next_no);
                }
            }
            for (_, message) in pool
                .messages
                .into_iter()
                .filter(|_| may_be_sent || !pool.purged)
            {
                if may_be_sent || pool.overtaken {
                    self.requeue_pooled(queue, message);
                } else {
                    self.queues
                        .get_mut(&queue)
                        .unwrap()
                        .make_visible(message, self.now);
                }
            }
        }
    }

    pub(super) fn revoke_pools(&mut self, which: impl Fn(&PipeId) -> bool) {
        for queue in self.queues.keys().copied().collect::<Vec<_>>() {
            if self.pools(queue).any(|pool| which(&pool.pipe)) {
                self.close_pools(queue, |pool| which(&pool.pipe), true);
                self.dispatch(queue);
            }
        }
    }

    pub(super) fn number_from_pool(&mut self, queue: QueueId, id: ConsumerId) {
        let consumer = self.consumers.get_mut(&id).unwrap();
        if let Some(pool) = self
            .queues
            .get_mut(&queue)
            .unwrap()
            .pools
            .iter_mut()
            .find(|pool| Some(pool.pipe) == consumer.pipe)
        {
            consumer.next_no = consumer.next_no.max(pool.next_no);
            pool.next_no = consumer.next_no + 1;
        }
    }
}
