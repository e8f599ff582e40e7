//! The demand and the expiry of a queue, for federation links and migrations.

use leveret_base::BrokerError;
use leveret_queue::set::{Command, QueueDemand};
use leveret_topology::QueueRecord;

use crate::direct::DirectClient;

impl DirectClient {
    /// Returns the demand of a queue. If this node has no replica of it, a queue with consumers is assumed to have a free one.
    ///
    /// # Errors
    /// A broker set is unavailable.
    pub async fn demand(&self, record: &QueueRecord) -> Result<QueueDemand, BrokerError> {
        if let [part] = record.parts[..]
            && let Some(demand) = self.0.node.queue_demand(record.id, part.set)
        {
            return Ok(demand);
        }
        let [ready, _, consumers] = self.counts(record).await?;
        Ok(QueueDemand {
            ready,
            ready_bytes: None,
            wants_messages: ready == 0 && consumers > 0,
        })
    }

    /// Renews a queue's `x-expires` lease.
    ///
    /// # Errors
    /// A broker set is unavailable.
    pub async fn keep_alive(&self, record: &QueueRecord) -> Result<(), BrokerError> {
        let touch = Command::Inspect {
            queue: record.id,
            touch: true,
        };
        self.0.request_all_parts(record, &touch).await.map(drop)
    }
}
