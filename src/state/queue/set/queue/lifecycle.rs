//! A queue's reconfiguration, expiry and deletion.

use std::sync::Arc;

use super::Queue;
use super::context::QueueContext;
use super::timers::QueueTimer;
use super::tracked::TrackedMessages;
use crate::set::model::{Effect, Effects, OldRule, QueueConfig};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Millis, PipeId};

/// A queue that stays after its `x-expires` has passed is checked again at this interval.
const EXPIRY_RETRY: Millis = Millis(1_000);

/// The reason why a queue has no consumer. Any use by a client clears it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Abandonment {
    /// The client has left. The queue's home may be retiring at this moment, and this partition then deletes the queue when it takes over.
    ByClient,
    /// This incarnation of the client's node has [failed](crate::set::machine::node_failure).
    WithNode(PipeId),
    /// The partition is not the queue's home, and no client has used it yet.
    NeverUsed,
}

impl Stored for Abandonment {
    fn put(&self, out: &mut Vec<u8>) {
        match *self {
            Self::ByClient => out.push(0),
            Self::WithNode(pipe) => (1u8, pipe).put(out),
            Self::NeverUsed => out.push(2),
        }
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        match from.u8()? {
            0 => Ok(Self::ByClient),
            1 => Stored::get(from).map(Self::WithNode),
            2 => Ok(Self::NeverUsed),
            _ => Err(CodecError::Inconsistent),
        }
    }
}

impl Queue {
    pub fn configure(
        &mut self,
        config: Arc<QueueConfig>,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        let limits =
            |config: &QueueConfig| (config.max_length, config.max_length_bytes, config.overflow);
        if limits(&config) != limits(&self.config) {
            self.rescued_size = (0, 0);
        }
        let old = std::mem::replace(&mut self.config, config);
        self.change_limits(old.limits, context);
        if self.config.keys.is_none() {
            self.clear_keys(context.store.get_mut());
        }
        if self.config.retain.is_none() {
            self.discard_history(context);
        }
        if self.config.deduplication.is_none() {
            self.deduplication = None;
        }
        self.arm_retention_timer(false, context);
        self.elect_active(context);
        self.restart_expiry(context);
        self.dispatch(context, effects);
    }

    /// Marks the queue as used by a client.
    pub fn touch(&mut self, context: &mut QueueContext) {
        self.abandonment = None;
        self.restart_expiry(context);
    }

    /// Restarts the `x-expires` timer, if the queue has no consumers.
    pub fn restart_expiry(&mut self, context: &mut QueueContext) {
        self.last_used = context.now;
        if let Some(at) = self.expires_at() {
            self.arm(QueueTimer::QueueExpiry, at, context);
        }
    }

    fn expires_at(&self) -> Option<Millis> {
        let expires = self.config.expires?;
        self.subscribers
            .attached()
            .is_empty()
            .then(|| self.last_used.plus(expires))
    }

    pub fn abandon(&mut self, abandonment: Abandonment) {
        self.abandonment = Some(abandonment);
    }

    pub fn abandonment(&self) -> Option<Abandonment> {
        self.abandonment
    }

    /// Arms the `x-expires` timer again after it has fired. Returns whether the queue may be deleted.
    pub fn on_expiry_timer(&mut self, at: Millis, context: &mut QueueContext) -> bool {
        self.timers.fired(QueueTimer::QueueExpiry);
        let Some(due) = self.expires_at() else {
            return false;
        };
        let next = if due > at {
            due
        } else {
            context.now.plus(EXPIRY_RETRY)
        };
        self.arm(QueueTimer::QueueExpiry, next, context);
        due <= at && self.may_expire(context)
    }

    pub fn may_expire(&self, context: &QueueContext) -> bool {
        // The dead letters of a deleted queue do not wait for a missing or full target.
        let must_stay = self.config.at_least_once
            && self.dead_letters.count() > 0
            && !context.rules.include(OldRule::DeadLettersGoWithTheirQueue);
        !must_stay && self.expires_at().is_some_and(|at| at <= context.now)
    }

    /// Drops the waiting messages and the timers, and cancels the consumers. Returns the number of ready messages.
    pub fn close(&mut self, context: &mut QueueContext, effects: &mut Effects) -> u64 {
        let pooled = self.discard_pools(context, effects);
        self.tracked = TrackedMessages::default();
        self.clear_keys(context.store.get_mut());
        let count = pooled + self.purge(context);
        self.discard_history(context);
        self.purge_delayed(context);
        self.backlog.convert_buckets(None, &mut context.backlog());
        for mut cache in self
            .exchange_caches
            .take()
            .into_iter()
            .flat_map(|caches| caches.by_id.into_values())
        {
            cache.clear(context.store.get_mut());
        }
        self.retained_topics()
            .for_each(|topic| context.live.remove(topic.position, 1));
        for (at, timer) in self.deadlines() {
            context.deadlines.remove(at, timer);
        }
        context.totals.queues -= 1;
        context.totals.consumers -= self.subscribers.attached().len() as u64;
        for consumer in self.subscribers.attached().iter().chain(self.readers.ids()) {
            effects.push(Effect::Cancelled(*consumer));
        }
        self.waiting_nodes.notify(self.id, effects);
        count
    }
}
