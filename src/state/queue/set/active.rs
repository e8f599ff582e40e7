//! Single active consumer: selection and handover.
//!
//! The first consumer stays active until it leaves. Where priority decides (quorum queues), a consumer with a higher priority becomes the
//! successor. The active consumer then gets no more messages, and hands over once it has settled all that it holds.
//!
//! `successor` is set only where priority decides, and is always an attached consumer. Adding or removing a consumer costs O(consumers).

use super::queue::{Queue, QueueContext};

impl Queue {
    /// Selects the active consumer and its successor, after a consumer was added or removed.
    pub(super) fn elect_active(&mut self, context: &QueueContext) {
        self.successor = None;
        if self.config.single_active && self.config.active_by_priority {
            let priority = |id| context.consumers.get(id).map_or(0, |c| c.priority);
            // Among equal priorities the earliest consumer wins. Without `rev`, `max_by_key` would return the last.
            self.successor = self
                .attached
                .iter()
                .rev()
                .max_by_key(|id| priority(id))
                .copied();
            if let (Some(active), Some(successor)) = (self.active, self.successor)
                && priority(&active) == priority(&successor)
            {
                self.successor = Some(active);
            }
        }
        if self.active.is_none() {
            self.active = self.successor.or(self.attached.first().copied());
        }
    }

    /// Activates the successor once the active consumer has no unsettled messages.
    pub(super) fn hand_over(&mut self, context: &QueueContext) {
        let Some(successor) = self
            .successor
            .filter(|successor| self.active != Some(*successor))
        else {
            return;
        };
        let active = self.active.and_then(|id| context.consumers.get(&id));
        if active.is_none_or(|active| active.unsettled == 0) {
            self.active = Some(successor);
        }
    }
}
