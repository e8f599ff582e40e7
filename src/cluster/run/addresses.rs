//! Where the other nodes are.
//!
//! Need: a node that starts must reach nodes that joined after it did, before anybody has told it anything new. Shape: what
//! it was told when it became a member, then what its replica of the topology's group says of its members, then the records
//! of the topology themselves, from the moment a first copy of them is there, and with every change.
//! Not here: nodes that belong to no cluster yet ([`super::formation`]).

use std::sync::Arc;

use crate::flow::peer::Links;
use crate::flow::topology_replica::SharedTopology;
use leveret_raft::Group;
use leveret_runtime::Supervisor;

/// Adds what a group's membership says of nodes that nobody has named yet.
pub(super) fn from_group(group: &Group, links: &Links) {
    let members = group.members();
    for (node, address) in members.voters.iter().chain(&members.learners) {
        if links.address(*node).is_none() {
            links.set_address(*node, address);
        }
    }
}

/// Follows the records until the node stops.
pub(super) async fn follow(topology: Arc<SharedTopology>, links: Links, supervisor: Supervisor) {
    let mut changed = topology.changes();
    // What moved before this start is no news.
    let mut known = false;
    loop {
        changed.borrow_and_update();
        topology.read(|topology| {
            for node in topology.nodes() {
                let before = links.address(node.id).filter(|_| known);
                if let Some(before) = before.filter(|before| *before != node.address) {
                    let (node, now) = (&node.name, &node.address);
                    tracing::info!(node, before, now, "a node's address has changed");
                }
                links.set_address(node.id, &node.address);
            }
            known |= topology.nodes().next().is_some();
        });
        tokio::select! {
            seen = changed.changed() => if seen.is_err() { return },
            () = supervisor.stopping() => return,
        }
    }
}
