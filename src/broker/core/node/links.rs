//! Support for federation links and migrations: the identity and the demand of a queue.

use leveret_base::{QueueId, SetId};
use leveret_queue::set::QueueDemand;
use leveret_topology::QueueRecord;

use crate::node::Broker;

/// The client property `product` of a link's connections. A link retries every nack, so it gets none for a message that is too large for
/// only some of an exchange's queues.
pub const LINK_PRODUCT: &str = "Leveret";

impl Broker {
    /// Returns a number that distinguishes one partition of a queue from all others, in any cluster.
    pub(crate) fn source_id(&self, queue: QueueId, set: SetId) -> u128 {
        let cluster = self
            .topology()
            .read(|topology| topology.members().cluster());
        u128::from(cluster.wrapping_add(set.0.into())) << 64 | u128::from(queue.0)
    }

    /// Returns the demand of a queue's partition in `set`, or `None` if this node has no replica of it.
    #[must_use]
    pub fn queue_demand(&self, queue: QueueId, set: SetId) -> Option<QueueDemand> {
        self.cluster
            .set(set)?
            .with(|replica| replica.machine().view().queue_demand(queue))?
    }

    /// Waits until every node routes by the current topology, and the queue has stored what they routed to it earlier. Only the topology's
    /// leader may call this. Returns false if a node does not respond.
    pub async fn flush_publishers(&self, record: &QueueRecord) -> bool {
        for set in record.sets() {
            if !self.cluster.flusher().flush_publishers(set).await {
                return false;
            }
        }
        true
    }
}
