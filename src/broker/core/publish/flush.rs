//! Tracks the commands that a client has appended to broker set pipes, and flushes them.

use leveret_base::SetId;
use leveret_queue::set::Command;

use crate::publish::context::ClientContext;

/// The broker sets that have unflushed commands from this connection.
#[derive(Default)]
pub(crate) struct UnflushedSets {
    /// Broker sets to flush at the end of this loop iteration.
    immediate: Vec<SetId>,
    /// Broker sets with commands that nothing is waiting for, each with the batch of the last such command.
    deferred: Vec<(SetId, u64)>,
}

impl UnflushedSets {
    fn defer(&mut self, set: SetId, batch: u64) {
        self.deferred.retain(|(other, _)| *other != set);
        self.deferred.push((set, batch));
    }
}

impl ClientContext {
    /// Appends a command to a broker set's pipe, and returns its sequence number.
    pub(crate) fn push(&mut self, set: SetId, command: &Command) -> u64 {
        self.mark_for_flush(set);
        let handle = self.caller.node.cluster.set(set);
        handle.map_or(0, |handle| handle.push(command).seq)
    }

    /// Like [`Self::push`], for a command that nothing is waiting for.
    pub(crate) fn push_deferred(&mut self, set: SetId, command: &Command) -> u64 {
        let Some(handle) = self.caller.node.cluster.set(set) else {
            return 0;
        };
        let pushed = handle.outbox().push_deferred(command);
        self.pushed.defer(set, pushed.batch);
        pushed.seq
    }

    /// Returns whether this client's last deferred command is still waiting in the open batch of a pipe.
    pub(crate) fn has_deferred(&self, set: SetId) -> bool {
        let handle = self.caller.node.cluster.set(set);
        handle.is_some_and(|handle| {
            self.pushed
                .deferred
                .contains(&(set, handle.outbox().open_batch()))
        })
    }

    pub(crate) fn mark_for_flush(&mut self, set: SetId) {
        if !self.pushed.immediate.contains(&set) {
            self.pushed.immediate.push(set);
        }
    }

    pub(crate) fn flush_commands(&mut self) {
        self.flush_trace();
        for set in self.pushed.immediate.drain(..) {
            if let Some(handle) = self.caller.node.cluster.set(set) {
                handle.kick();
            }
        }
    }

    /// Flushes deferred commands that no other flush has sent.
    pub(crate) fn flush_deferred(&mut self) {
        for (set, batch) in self.pushed.deferred.drain(..) {
            let handle = self.caller.node.cluster.set(set);
            if let Some(handle) = handle.filter(|handle| handle.outbox().open_batch() == batch) {
                handle.kick();
            }
        }
    }
}
