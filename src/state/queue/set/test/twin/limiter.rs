//! Delivery limits in the reference model. Every bucket is refilled at every step, and leases are counted by scanning.

use super::*;

#[derive(Debug)]
pub(super) struct ModelLimiter {
    /// Whether messages are delivered in publish order.
    pub is_sorted: bool,
    /// The tokens that the queue (`None`) and each group have used, multiplied by the period.
    used: BTreeMap<Option<u32>, u64>,
}

pub(super) fn needs_sorting(config: &QueueConfig) -> bool {
    config.groups || config.limits.group.is_set() || config.keys.is_some()
}

fn limit_of(limits: DeliveryLimits, group: Option<u32>) -> DeliveryLimit {
    group.map_or(limits.queue, |_| limits.group)
}

impl ModelLimiter {
    pub(super) fn new(config: &QueueConfig) -> Self {
        Self {
            is_sorted: needs_sorting(config),
            used: BTreeMap::new(),
        }
    }

    pub(super) fn is_refilling(&self) -> bool {
        self.used.values().any(|used| *used > 0)
    }
}

impl ModelQueue {
    /// Selects the first of some ready messages, which are given by their indexes.
    pub(super) fn first_of(&self, indexes: impl Iterator<Item = usize>) -> Option<usize> {
        indexes.min_by_key(|at| self.limiter.is_sorted.then_some(self.ready[*at].position))
    }

    pub(super) fn take_tokens(&mut self, group: u32) {
        for group in [None, Some(group)] {
            *self.limiter.used.entry(group).or_default() += limit_of(self.config.limits, group)
                .rate
                .map_or(0, |rate| rate.period.0);
        }
    }

    pub(super) fn change_limits(&mut self, old: DeliveryLimits) {
        if self.is_stream() {
            (self.config.limits, self.config.keys) = Default::default();
        }
        self.limiter.is_sorted |= needs_sorting(&self.config);
        for (group, used) in &mut self.limiter.used {
            let rates = limit_of(old, *group)
                .rate
                .zip(limit_of(self.config.limits, *group).rate);
            *used = rates.map_or(0, |(old, new)| {
                (*used * new.period.0)
                    .div_ceil(old.period.0)
                    .min(u64::from(new.burst) * new.period.0)
            });
        }
    }
}

impl ReferenceModel {
    pub(super) fn is_limited(&self, queue: QueueId, group: Option<u32>) -> bool {
        let q = &self.queues[&queue];
        let limit = limit_of(q.config.limits, group);
        let retries = q.delayed.iter().map(|(_, m)| m).filter(|m| {
            m.acquired > 0
                && (limit.in_flight == Some(1) && !m.is_postponed
                    || group.is_some() && q.config.groups)
        });
        let leased = self
            .leases_of(queue)
            .filter(|lease| {
                !self.consumers[&lease.consumer].config.is_mover
                    || limit.in_flight == Some(1)
                    || group.is_some() && q.config.groups
            })
            .map(|lease| &lease.message)
            .chain(retries)
            .filter(|m| group.is_none_or(|group| m.group == group));
        limit
            .in_flight
            .is_some_and(|max| leased.count() >= max as usize)
            || limit
                .rate
                .zip(q.limiter.used.get(&group))
                .is_some_and(|(rate, used)| {
                    used + rate.period.0 > u64::from(rate.burst) * rate.period.0
                })
    }

    pub(super) fn limits_workers(&self, queue: QueueId) -> bool {
        let config = &self.queues[&queue].config;
        config.groups || config.limits.is_set()
    }

    /// Advances the time.
    pub(super) fn refill(&mut self, elapsed: u64) {
        self.now += elapsed;
        let refilling = Vec::from_iter(
            self.queues
                .iter()
                .filter_map(|(id, q)| q.limiter.is_refilling().then_some(*id)),
        );
        for q in self.queues.values_mut() {
            for (group, used) in &mut q.limiter.used {
                *used = limit_of(q.config.limits, *group).rate.map_or(0, |rate| {
                    used.saturating_sub(elapsed * u64::from(rate.count))
                });
            }
        }
        self.dispatch_all(refilling);
    }
}
