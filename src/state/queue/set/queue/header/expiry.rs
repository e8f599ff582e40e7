//! The expiry of a queue that no client uses.

use super::QueueHeader;
use super::timers::QueueTimer;
use crate::set::queue::context::QueueContext;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Millis, PipeId, Timestamp};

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

impl QueueHeader {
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

    fn expires_at(&self) -> Option<Timestamp> {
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

    /// Arms the `x-expires` timer again after it has fired for the time `at`. Returns whether the queue was unused until then.
    pub fn on_expiry_timer(&mut self, at: Timestamp, context: &mut QueueContext) -> bool {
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
        due <= at
    }

    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires_at().is_some_and(|at| at <= now)
    }
}
