//! Sends a queue's changed settings to its broker sets.

use std::time::Duration;

use leveret_base::{BrokerError, QueueId};
use leveret_queue::set::QueueConfig;

use crate::node::caller::Caller;

/// The longest wait for a queue's broker sets to apply new settings. After that, their leaders apply them in the background.
pub(crate) const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

impl Caller {
    /// Sends a queue's configuration to its broker sets, unless it equals `sent`, so that the client's next request finds it in effect.
    /// It is sent again if it has changed meanwhile, because it may then have overwritten a newer one.
    pub(crate) async fn configure_queue_parts(
        &self,
        queue: QueueId,
        mut sent: Option<Box<QueueConfig>>,
    ) -> Result<(), BrokerError> {
        let cluster = &self.node.cluster;
        while let Some(record) = self.node.record_of(queue) {
            let config = Some(Box::new(cluster.policies().config_of(&record)));
            if sent == config {
                break;
            }
            sent = config;
            self.send_configurations(&record, |set| {
                cluster.policies().configuration_of(&record, set)
            })
            .await?;
        }
        Ok(())
    }
}
