//! Determines which queues a user can see through the SQS, SNS and CMQ APIs.

use std::sync::Arc;

use super::QueueApi;
use leveret_base::BrokerError;
use leveret_topology::{Principal, QueueRecord, Resource, Topology};

/// Whether the APIs expose a queue. Exclusive queues and the broker's internal queues are hidden.
fn is_exposed(queue: &QueueRecord) -> bool {
    queue.exclusive.is_none()
        && !queue.belongs_to_exchange()
        && !QueueRecord::is_subscription_name(&queue.name)
}

/// Whether a queue appears in `user`'s queue lists.
pub fn may_see(topology: &Topology, user: &Principal, queue: &QueueRecord) -> bool {
    let resource = Resource::Queue(&queue.name);
    is_exposed(queue)
        && topology
            .access(user)
            .check_any_permission(&queue.vhost, resource)
            .is_ok()
}

impl QueueApi {
    /// Looks up a queue by name. Returns `None` if it does not exist or is hidden.
    ///
    /// # Errors
    /// Fails if the user has no permission on that name, whether or not the queue exists.
    pub(super) fn find_queue(
        &self,
        user: &Principal,
        vhost: &str,
        name: &str,
    ) -> Result<Option<Arc<QueueRecord>>, BrokerError> {
        self.node.topology().read(|topology| {
            topology
                .access(user)
                .check_any_permission(vhost, Resource::Queue(name))?;
            let queue = topology
                .shared_queue(vhost, name)
                .filter(|queue| is_exposed(queue));
            Ok(queue.cloned())
        })
    }
}
