//! The nodes that have long polls on an empty queue. Each is registered at most once, and notified once when a message is ready.

use std::collections::BTreeMap;

use crate::set::model::{Effect, Effects};
use leveret_base::{NodeId, PipeId, QueueId, fields};

/// The waiting nodes of one queue.
#[derive(Default)]
pub(crate) struct WaitingNodes {
    incarnations: BTreeMap<NodeId, u64>,
}

fields!(WaitingNodes { incarnations });

impl WaitingNodes {
    pub fn is_empty(&self) -> bool {
        self.incarnations.is_empty()
    }

    pub fn register(&mut self, pipe: PipeId) {
        self.incarnations.insert(pipe.node, pipe.incarnation);
    }

    /// Unregisters a node, unless a later incarnation is waiting. Returns the pipe that waited.
    pub fn unregister(&mut self, node: NodeId, up_to: u64) -> Option<PipeId> {
        let incarnation = *self
            .incarnations
            .get(&node)
            .filter(|waiting| **waiting <= up_to)?;
        self.incarnations.remove(&node);
        Some(PipeId { node, incarnation })
    }

    /// Notifies and unregisters all nodes.
    pub fn notify(&mut self, queue: QueueId, effects: &mut Effects) {
        for (node, incarnation) in std::mem::take(&mut self.incarnations) {
            effects.push(Effect::Available(PipeId { node, incarnation }, queue));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn loss_of_an_earlier_incarnation_leaves_the_node_waiting() {
        let pipe = PipeId {
            node: NodeId(1),
            incarnation: 2,
        };
        let (mut waiting, mut effects) = (WaitingNodes::default(), Effects::new());
        waiting.register(pipe);
        assert_eq!(waiting.unregister(pipe.node, 1), None);
        waiting.notify(QueueId(3), &mut effects);
        assert_eq!(effects, [Effect::Available(pipe, QueueId(3))]);
        assert!(waiting.is_empty());
    }
}
