//! Message keys and the caches of exchanges in the reference model. Each message carries its key, and there is no index.

use super::*;

impl Message {
    fn has_key(&self, key: MessageKey) -> bool {
        self.key
            .is_some_and(|own| (own.start, own.rest) == (key.start, key.rest))
    }
}

impl ModelQueue {
    /// Removes the waiting messages with a key, and returns each with its due time.
    fn take_keyed(&mut self, key: MessageKey, now: u64) -> Vec<(u64, Message)> {
        let ready = self
            .ready
            .extract_if(.., |m| m.has_key(key))
            .map(|m| (now, m));
        ready
            .chain(self.delayed.extract_if(.., |(_, m)| m.has_key(key)))
            .collect()
    }

    pub(super) fn is_cached(&mut self, key: CachedKey, now: u64) -> bool {
        let own = Vec::from_iter(
            self.cached
                .iter()
                .filter(|(id, ..)| *id == key.cache.id)
                .copied(),
        );
        // An expired key keeps its place until it is the first, or is looked up.
        let mut is_first = true;
        for entry @ (_, _, name, expiry) in own {
            is_first &= expiry <= now;
            if expiry <= now && (is_first || name == key.name) {
                self.cached.remove(&entry);
            }
        }
        self.cached
            .iter()
            .any(|(id, _, name, _)| (*id, *name) == (key.cache.id, key.name))
    }

    pub(super) fn cache(&mut self, CachedKey { name, cache }: CachedKey, now: u64, eighth: bool) {
        let own = Vec::from_iter(
            self.cached
                .iter()
                .filter(|(id, ..)| *id == cache.id)
                .copied(),
        );
        if own.len() >= cache.size as usize {
            self.cached.remove(&own[0]);
        }
        let rank = now
            + if eighth {
                limits::TTL_MS_MAX
            } else {
                cache.ttl.0
            };
        self.cached
            .insert((cache.id, rank, name, now + cache.ttl.0));
    }
}

impl ReferenceModel {
    fn messages_of(&mut self, queue: QueueId) -> impl Iterator<Item = &mut Message> {
        let q = self.queues.get_mut(&queue).unwrap();
        let leased = self
            .leases
            .iter_mut()
            .filter(move |lease| lease.queue == queue)
            .map(|lease| &mut lease.message);
        leased
            .chain(&mut q.ready)
            .chain(q.delayed.iter_mut().map(|(_, m)| m))
    }

    fn has_first(&self, queue: QueueId, key: MessageKey) -> bool {
        let q = &self.queues[&queue];
        let waiting = q
            .ready
            .iter()
            .chain(q.delayed.iter().map(|(_, m)| m))
            .filter(|m| m.expires.is_none_or(|at| at > self.now));
        let leased = self
            .leases_of(queue)
            .filter(|_| key.role != KeyRole::Forwarded);
        waiting
            .chain(leased.map(|lease| &lease.message))
            .any(|m| m.has_key(key))
    }

    pub(super) fn forget_unused_keys(&mut self, queue: QueueId) {
        if self.queues[&queue].config.keys.is_none() {
            self.messages_of(queue).for_each(|m| m.key = None);
        }
    }

    pub(super) fn enqueue_keyed(&mut self, source: Source, run: Enqueue, key: Option<MessageKey>) {
        let (now, mode) = (
            self.now,
            self.queues
                .get(&run.queue)
                .filter(|q| !q.sealed)
                .and_then(|q| q.config.keys),
        );
        match mode.zip(key) {
            Some((mode @ (KeyMode::KeepFirst | KeyMode::RefuseDuplicates), key))
                if key.role != KeyRole::Returning && self.has_first(run.queue, key) =>
            {
                if (mode, key.role) == (KeyMode::RefuseDuplicates, KeyRole::Published) {
                    self.seen.refused.push((source, Refusal::Duplicate));
                }
                return;
            }
            Some((KeyMode::KeepLatest, key))
                if matches!(key.role, KeyRole::Published | KeyRole::Forwarded) =>
            {
                let q = self.queues.get_mut(&run.queue).unwrap();
                let before = (q.ready.clone(), q.delayed.clone());
                q.take_keyed(key, now);
                if q.refuses_when_full() && q.refuses(run.size) {
                    (q.ready, q.delayed) = before;
                }
            }
            _ => {}
        }
        self.enqueue(source, run, mode.and(key));
    }

    pub(super) fn change_by_key(
        &mut self,
        source: Source,
        queue: QueueId,
        key: MessageKey,
        change: KeyChange,
    ) -> Reply {
        let mut taken = self
            .queues
            .get_mut(&queue)
            .map(|q| q.take_keyed(key, self.now));
        let now = self.now;
        for (_, message) in taken.iter_mut().flat_map(|taken| {
            taken.extract_if(.., |(_, m)| {
                change != KeyChange::Cancel && m.expires.is_some_and(|at| at <= now)
            })
        }) {
            self.dead_letter(queue, message, DeathReason::Expired);
        }
        let reply = match &taken {
            None => Reply::NoQueue,
            Some(taken) if taken.is_empty() && self.messages_of(queue).any(|m| m.has_key(key)) => {
                Reply::InUse
            }
            Some(taken) => Reply::Count(taken.len() as u64),
        };
        self.seen.refused.extend(
            taken
                .as_ref()
                .is_none_or(Vec::is_empty)
                .then_some((source, Refusal::Deleted)),
        );
        if let (KeyChange::Reschedule(delay), Some(q)) = (change, self.queues.get_mut(&queue)) {
            let due = self.now + delay.0.max(1);
            q.delayed
                .extend(taken.into_iter().flatten().map(|(old, m)| {
                    (
                        due,
                        Message {
                            is_postponed: true,
                            expires: m.expires.map(|at| due + at.saturating_sub(old)),
                            ..m
                        },
                    )
                }));
        }
        self.dispatch(queue);
        reply
    }
}
