//! Reads from the state which messages a node's consumers hold.
//!
//! A replica that installed a snapshot has skipped the entries that leased messages to its node's consumers. The leases are in the state,
//! but their delivery effects were never produced on this node. `leveret_core` filters out the deliveries that it already has.

use std::collections::{BTreeMap, BTreeSet};

use super::effect::Delivery;
use super::lease::Consumer;
use super::machine::SetMachine;
use leveret_base::{ConsumerId, NodeId, PipeId, SessionId};

/// The messages held by one consumer, or by a holder of basic.get leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldMessages {
    /// Whether it is still attached, or is a basic.get holder.
    pub attached: bool,
    /// The number its next delivery will have.
    pub next_no: u64,
    /// Its unsettled deliveries (or, without acknowledgements, its unsent ones), by number. Empty for streams and read-only consumers.
    pub deliveries: Vec<Delivery>,
}

impl SetMachine {
    /// The nodes of which the state has a pipe or an epoch. O(nodes).
    #[must_use]
    pub fn known_nodes(&self) -> BTreeSet<NodeId> {
        self.pipes
            .keys()
            .chain(self.epochs.keys())
            .copied()
            .collect()
    }

    /// The nodes that have a consumer, lease, pool or channel limit here, with the oldest incarnation that has one. O(nodes + queues).
    #[must_use]
    pub fn holders(&self) -> Vec<(NodeId, u64)> {
        let first_from = |node: u64| {
            let pipe = PipeId {
                node: NodeId(node),
                incarnation: 0,
            };
            let (pipe, _) = self.opened.range((pipe, SessionId(0))..).next()?;
            Some((pipe.node, pipe.incarnation))
        };
        let sessions = std::iter::successors(first_from(0), |(node, _)| {
            first_from(node.0.checked_add(1)?)
        });
        let pools = self
            .queues
            .values()
            .flat_map(|queue| queue.pools().iter())
            .map(|pool| (pool.pipe().node, pool.pipe().incarnation));
        let mut holders: Vec<_> = sessions.chain(pools).collect();
        holders.sort_unstable();
        holders.dedup_by_key(|(node, _)| *node);
        holders
    }

    /// The messages held by the consumers of `pipe`, by session. O(consumers of the broker set + their leases).
    #[must_use]
    pub fn held(&self, pipe: PipeId) -> BTreeMap<(SessionId, ConsumerId), HeldMessages> {
        let states = self.transfers.frozen_states().chain([self]);
        let consumers = states.flat_map(|state| &state.context.consumers);
        let own = consumers.filter(|(_, consumer)| consumer.pipe == pipe);
        own.map(|(id, consumer)| ((consumer.session, *id), consumer.held(*id)))
            .collect()
    }
}

impl Consumer {
    fn held(&self, id: ConsumerId) -> HeldMessages {
        HeldMessages {
            attached: self.attached || self.is_get_holder,
            next_no: self.next_no,
            deliveries: match self.cursor.is_none() && !self.read_only {
                true => self.deliveries(id),
                false => Vec::new(),
            },
        }
    }

    /// Returns its leased and unsent messages by number, without their offsets.
    pub fn deliveries(&self, id: ConsumerId) -> Vec<Delivery> {
        let leases = self.leases.all();
        let mut deliveries: Vec<_> = leases
            .map(|(no, lease)| lease.piece.delivery(id, no))
            .collect();
        let mut no = self.next_no - self.in_flight.messages();
        // The message of a get comes only with its reply.
        for piece in self.in_flight.iter().filter(|_| !self.is_get_holder) {
            deliveries.push(piece.delivery(id, no));
            no += u64::from(piece.run.count);
        }
        deliveries.sort_unstable_by_key(|delivery| delivery.first_no);
        // The state does not record which leases are read-ahead. The node enforces its client's prefetch.
        for delivery in &mut deliveries {
            delivery.read_ahead = self.read_ahead > 0 || self.leased_ahead() > 0;
        }
        deliveries
    }
}
