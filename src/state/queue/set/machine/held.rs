//! Reads from the state which messages a node's consumers hold.
//!
//! A replica that installed a snapshot has skipped the entries that leased messages to its node's consumers. The leases are in the state,
//! but their delivery effects were never produced on this node. `leveret_core` filters out the deliveries that it already has.

use std::collections::{BTreeMap, BTreeSet};

use super::SetMachine;
use crate::set::consumers::HeldMessages;
use crate::set::machine::parts::QueueView;
use leveret_base::{ConsumerId, NodeId, PipeId, SessionId};

impl SetMachine {
    /// The nodes of which the state has a pipe or an epoch. O(nodes).
    #[must_use]
    pub fn known_nodes(&self) -> BTreeSet<NodeId> {
        self.pipes.nodes()
    }

    /// The messages held by the consumers of `pipe`, by session. O(consumers of the broker set + their leases).
    #[must_use]
    pub fn held(&self, pipe: PipeId) -> BTreeMap<(SessionId, ConsumerId), HeldMessages> {
        let states = self.transfers.frozen_states().chain([self]);
        let consumers = states.flat_map(|state| state.context.consumers.iter());
        let own = consumers.filter(|(_, consumer)| consumer.pipe == pipe);
        own.filter_map(|(id, consumer)| Some(((consumer.session?, *id), consumer.held(*id))))
            .collect()
    }
}

impl QueueView<'_> {
    /// The nodes that have a consumer, lease, pool or channel limit here, with the oldest incarnation that has one. O(nodes + queues).
    #[must_use]
    pub fn holders(self) -> Vec<(NodeId, u64)> {
        let pools = self
            .queues
            .values()
            .filter_map(|queue| queue.as_work())
            .flat_map(|queue| queue.pools().iter())
            .map(|pool| pool.pipe());
        let pipes = self.context.consumers.oldest_pipes().chain(pools);
        let mut holders: Vec<_> = pipes.map(|pipe| (pipe.node, pipe.incarnation)).collect();
        holders.sort_unstable();
        holders.dedup_by_key(|(node, _)| *node);
        holders
    }
}
