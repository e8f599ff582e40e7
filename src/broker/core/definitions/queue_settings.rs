//! Sends a queue's changed settings to its broker sets.

use std::time::Duration;

use leveret_base::{BrokerError, QueueId};
use leveret_queue::set::{Command, QueueConfig};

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
        let topology = self.node.topology();
        while let Some(record) = topology.read(|topology| topology.queue_by_id(queue).cloned()) {
            let config = Box::new(self.node.queue_config(&record));
            if sent.replace(config.clone()).as_ref() == Some(&config) {
                break;
            }
            let configure = Command::Configure { queue, config };
            self.request_all_parts(&record, &configure).await?;
        }
        Ok(())
    }
}
