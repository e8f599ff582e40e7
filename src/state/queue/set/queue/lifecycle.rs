//! A queue's reconfiguration, expiry and deletion.

use std::sync::Arc;

use crate::set::command::QueueConfig;
use crate::set::effect::{Effect, Effects};
use crate::set::queue::tracked::TrackedMessages;
use crate::set::queue::{Queue, QueueContext, QueueTimer};
use crate::set::stored::{In, Out, Stored};
use leveret_base::coding::Truncated;
use leveret_base::{Millis, PipeId};

/// An at-least-once queue that has dead letters when it would expire counts as used for this long.
const DEAD_LETTER_GRACE: Millis = Millis(1_000);

/// The reason why a queue has no consumer. Any use by a client clears it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::set) enum Abandonment {
    /// The client has left. The queue's home may be retiring at this moment, and this partition then deletes the queue when it takes over.
    ByClient,
    /// This incarnation of the client's node has [failed](crate::set::node_failure).
    WithNode(PipeId),
    /// The partition is not the queue's home, and no client has used it yet.
    NeverUsed,
}

impl Stored for Abandonment {
    fn put(&self, out: &mut Out) {
        match *self {
            Self::ByClient => out.push(0),
            Self::WithNode(pipe) => (1u8, pipe).put(out),
            Self::NeverUsed => out.push(2),
        }
    }

    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        match from.u8()? {
            0 => Ok(Self::ByClient),
            1 => Stored::get(from).map(Self::WithNode),
            2 => Ok(Self::NeverUsed),
            _ => Err(Truncated),
        }
    }
}

impl QueueConfig {
    /// Returns whether the number or the size of the queue's messages is limited.
    #[must_use]
    pub fn has_length_limit(&self) -> bool {
        self.max_length.is_some() || self.max_length_bytes.is_some()
    }

    /// Returns whether the queue is deleted when it is no longer used.
    #[must_use]
    pub fn deletes_itself(&self) -> bool {
        self.auto_delete || self.expires.is_some()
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
        self.config = config;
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
        if let Some(expires) = self.config.expires
            && self.subscribers.attached().is_empty()
        {
            let at = context.now.plus(expires);
            self.arm(QueueTimer::QueueExpiry, at, context);
        }
    }

    pub fn abandon(&mut self, abandonment: Abandonment) {
        self.abandonment = Some(abandonment);
    }

    pub fn abandonment(&self) -> Option<Abandonment> {
        self.abandonment
    }

    /// Handles the `x-expires` timer. Returns whether the queue must be deleted, and otherwise arms the timer again if that is needed.
    pub fn on_expiry_timer(
        &mut self,
        at: Millis,
        keeps_dead_letters: bool,
        context: &mut QueueContext,
    ) -> bool {
        self.timers.fired(QueueTimer::QueueExpiry);
        let is_unused = self.subscribers.attached().is_empty();
        let Some(expires) = self.config.expires.filter(|_| is_unused) else {
            return false;
        };
        // The dead letters of a deleted queue do not wait for a missing or full target.
        let must_stay =
            keeps_dead_letters && self.config.at_least_once && self.dead_letters.count() > 0;
        if must_stay && self.last_used.plus(expires) <= at {
            self.last_used = context.now.plus(DEAD_LETTER_GRACE);
        }
        let due = self.last_used.plus(expires);
        if due > at {
            self.arm(QueueTimer::QueueExpiry, due, context);
        }
        due <= at
    }

    /// Drops the waiting messages and the timers, and cancels the consumers. Returns the number of ready messages.
    pub fn close(&mut self, context: &mut QueueContext, effects: &mut Effects) -> u64 {
        let pooled = self.discard_pools(context, effects);
        self.tracked = TrackedMessages::default();
        let count = pooled + self.purge(context);
        self.discard_history(context);
        self.purge_delayed(context);
        for deadline in self.deadlines() {
            context.timers.remove(&deadline);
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
