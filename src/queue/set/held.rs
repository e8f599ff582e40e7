//! What a node's consumers hold, read from the state.
//!
//! Need: a replica that installed a snapshot has skipped the entries that gave messages to its node's consumers. The leases
//! are in the state, but nobody was told, and nobody else will be.
//! Not here: what of it is known already ([`leveret_core`]).

use std::collections::BTreeMap;

use super::effect::Delivery;
use super::lease::Consumer;
use super::machine::SetMachine;
use leveret_base::{ConsumerId, NodeId, PipeId, SessionId};

/// What one consumer, or holder of basic.get leases, has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    /// It gets deliveries, or is a holder.
    pub attached: bool,
    /// The number its next delivery will have.
    pub next_no: u64,
    /// What it was given and has not settled (or, without acks, not been sent), by number. Not told of a stream's, nor of the past.
    pub deliveries: Vec<Delivery>,
}

impl SetMachine {
    /// The nodes that have something here, be it a consumer, a lease or a channel's limit, with their last incarnation.
    /// O(nodes).
    #[must_use]
    pub fn holders(&self) -> Vec<(NodeId, u64)> {
        let pipes = self.pipes.iter();
        let holding = pipes.filter(|(node, _)| {
            let from = |node: u64| {
                let pipe = PipeId {
                    node: NodeId(node),
                    incarnation: 0,
                };
                (pipe, SessionId(0))
            };
            let mut held = self.opened.range(from(node.0)..from(node.0 + 1));
            held.next().is_some()
        });
        holding
            .map(|(node, pipe)| (*node, pipe.incarnation))
            .collect()
    }

    /// What the consumers of `pipe` hold, by session. O(consumers of the set + what they hold).
    #[must_use]
    pub fn held(&self, pipe: PipeId) -> BTreeMap<(SessionId, ConsumerId), Held> {
        let consumers = self.ground.consumers.iter();
        let own = consumers.filter(|(_, consumer)| consumer.pipe == pipe);
        own.map(|(id, consumer)| ((consumer.session, *id), consumer.held(*id)))
            .collect()
    }
}

impl Consumer {
    fn held(&self, id: ConsumerId) -> Held {
        let mut deliveries: Vec<Delivery> = Vec::new();
        if self.cursor.is_none() && !self.reads {
            let leases = self.leases.all();
            deliveries.extend(leases.map(|(no, lease)| lease.piece.delivery(id, *no)));
            let on_way = self.on_way.iter();
            let on_way: u64 = on_way.map(|piece| u64::from(piece.run.count)).sum();
            let mut no = self.next_no - on_way;
            for piece in self.on_way.iter() {
                deliveries.push(piece.delivery(id, no));
                no += u64::from(piece.run.count);
            }
            deliveries.sort_unstable_by_key(|delivery| delivery.first_no);
            // Which of them are ahead is not kept; its node knows what its client may have.
            for delivery in &mut deliveries {
                delivery.ahead = self.ahead > 0;
            }
        }
        Held {
            attached: self.attached || self.getter,
            next_no: self.next_no,
            deliveries,
        }
    }
}
