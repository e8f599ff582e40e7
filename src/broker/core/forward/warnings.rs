//! Logs the messages that an attempt gives up.

use tokio::time::Instant;

use super::attempt::Attempt;
use leveret_queue::set::DiscardReason;

impl Attempt<'_> {
    /// A queue counts what it discards, but a deleted one no longer can.
    pub(super) fn log_discarded(&self, reason: DiscardReason) {
        if self.node.record_of(self.list.queue).is_none()
            && let Some(messages) = self.node.forwarding.dropped_logged.count(Instant::now())
        {
            tracing::warn!(
                messages,
                reason = DiscardReason::NAMES[reason as usize],
                "a dead letter of a deleted queue was discarded"
            );
        }
    }

    pub(super) fn log_unrouted(&self) {
        if let Some(messages) = self.node.forwarding.unrouted_logged.count(Instant::now()) {
            let source = self
                .node
                .record_of(self.list.queue)
                .map(|record| record.title());
            tracing::warn!(
                source,
                messages,
                "a queue was deleted or unbound while messages waited for it; those that another queue has received are not routed again"
            );
        }
    }
}
