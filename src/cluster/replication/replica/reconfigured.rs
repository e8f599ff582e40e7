//! Notes the queues whose configuration a command has changed. The set's leader compares them with the current policies, because that
//! command may have been delayed.

use std::collections::BTreeSet;

use leveret_base::QueueId;
use leveret_queue::set::{Applied, Command, Source};

use super::SetReplica;

impl SetReplica {
    /// Applies a command that creates or configures this queue.
    #[cold]
    pub(super) fn apply_configuration(
        &mut self,
        queue: QueueId,
        source: Source,
        command: Command,
    ) -> Applied {
        let before = self.machine.view().queue_config(queue).cloned();
        let applied = self.machine.apply(source, command, &mut self.effects);
        if self.machine.view().queue_config(queue) != before.as_ref() {
            self.reconfigured.get_mut().insert(queue);
        }
        applied
    }

    /// Returns the queues that were created or reconfigured since the last call.
    pub fn take_reconfigured(&self) -> BTreeSet<QueueId> {
        std::mem::take(&mut self.reconfigured.lock())
    }
}
