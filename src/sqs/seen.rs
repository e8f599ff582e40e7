//! Which queues the APIs know of, for whom.

use std::sync::Arc;

use super::Queues;
use leveret_amqp::ProtocolError;
use leveret_pubsub::topics::is_pipe;
use leveret_topology::{QueueRecord, Resource, Topology};

/// A connection's own queue, and what the broker keeps for itself, is nobody else's.
fn is_shown(queue: &QueueRecord) -> bool {
    queue.exclusive.is_none() && !queue.keeps_history() && !is_pipe(&queue.name)
}

/// Whether a queue is to be in a list that `user` asks for.
pub fn may_see(topology: &Topology, user: &str, queue: &QueueRecord) -> bool {
    let itself = Resource::Queue(&queue.name);
    is_shown(queue)
        && topology
            .check_any_permission(user, &queue.vhost, itself)
            .is_ok()
}

impl Queues {
    /// A queue by its name; `None` if there is none.
    ///
    /// # Errors
    /// If the user has no right to it, whether there is one or not.
    pub(super) fn look_up(
        &self,
        user: &str,
        vhost: &str,
        name: &str,
    ) -> Result<Option<Arc<QueueRecord>>, ProtocolError> {
        self.node.cluster.topology.read(|topology| {
            topology.check_any_permission(user, vhost, Resource::Queue(name))?;
            let queue = topology
                .shared_queue(vhost, name)
                .filter(|queue| is_shown(queue));
            Ok(queue.cloned())
        })
    }
}
