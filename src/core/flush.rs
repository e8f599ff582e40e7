//! Tracks the commands that a client has appended to broker set pipes, and flushes them.

use std::time::Duration;

use tokio::time::Instant;

use leveret_base::SetId;
use leveret_queue::set::Command;

use super::context::ClientContext;

/// Settlements that nothing is waiting for are flushed with the next command, or after this delay.
const DEFERRED_FLUSH_DELAY: Duration = Duration::from_millis(5);

/// The broker sets that have unflushed commands from this connection.
#[derive(Default)]
pub(super) struct UnflushedSets {
    /// Broker sets to flush at the end of this loop iteration.
    immediate: Vec<SetId>,
    /// Broker sets with commands that nothing is waiting for.
    deferred: Vec<SetId>,
    /// The time at which `deferred` is flushed, unless another flush sends those commands first.
    pub deferred_deadline: Option<Instant>,
}

impl UnflushedSets {
    /// Returns all broker sets with unflushed commands.
    pub(super) fn sets(&self) -> impl Iterator<Item = SetId> {
        let deferred = self
            .deferred
            .iter()
            .filter(|set| !self.immediate.contains(set));
        self.immediate.iter().chain(deferred).copied()
    }
}

impl ClientContext {
    /// Appends a command to a broker set's pipe, and returns its sequence number.
    pub(super) fn push(&mut self, set: SetId, command: &Command) -> u64 {
        self.mark_for_flush(set);
        let handle = self.caller.node.cluster.set(set);
        handle.map_or(0, |handle| handle.push(command).seq)
    }

    /// Like [`Self::push`], for a command that nothing is waiting for.
    pub(super) fn push_deferred(&mut self, set: SetId, command: &Command) -> u64 {
        if !self.pushed.deferred.contains(&set) {
            self.pushed.deferred.push(set);
        }
        self.pushed
            .deferred_deadline
            .get_or_insert_with(|| Instant::now() + DEFERRED_FLUSH_DELAY);
        let handle = self.caller.node.cluster.set(set);
        handle.map_or(0, |handle| handle.outbox().push_deferred(command).seq)
    }

    pub(super) fn mark_for_flush(&mut self, set: SetId) {
        if !self.pushed.immediate.contains(&set) {
            self.pushed.immediate.push(set);
        }
    }

    pub(super) fn flush_commands(&mut self) {
        self.flush_trace();
        for set in self.pushed.immediate.drain(..) {
            if let Some(handle) = self.caller.node.cluster.set(set) {
                handle.kick();
            }
        }
    }

    /// Flushes deferred commands that no other flush has sent.
    pub(super) fn flush_deferred(&mut self) {
        self.pushed.deferred_deadline = None;
        for set in self.pushed.deferred.drain(..) {
            let handle = self.caller.node.cluster.set(set);
            if let Some(handle) = handle.filter(|handle| handle.outbox().depth().0 > 0) {
                handle.kick();
            }
        }
    }
}
