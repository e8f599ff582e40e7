//! Keeps the addresses of the other nodes up to date.
//!
//! A starting node must reach nodes that joined after it, before it has received any update. It first uses the addresses that it got when
//! it joined or has noted since, then those in the Raft membership of its topology replica, and finally the topology's node records,
//! which it follows from then on. [`crate::membership::formation`] handles nodes that are not yet in a cluster.

use std::sync::Arc;

use leveret_raft::Group;
use leveret_replication::peer::PeerLinks;
use leveret_replication::topology_replica::SharedTopology;
use leveret_runtime::Supervisor;

/// Adds the addresses from a Raft membership for nodes that have no known address yet.
pub(crate) fn add_from_membership(group: &Group, links: &PeerLinks) {
    let members = group.members();
    for (node, address) in members.voters.iter().chain(&members.learners) {
        if links.address(*node).is_none() {
            links.set_address(*node, address);
        }
    }
}

/// Applies the addresses, incarnations and ranks in the topology until the node stops.
pub(crate) async fn follow_topology(
    topology: Arc<SharedTopology>,
    links: PeerLinks,
    supervisor: Supervisor,
) {
    let mut changed = topology.changes();
    // Do not log address changes that happened before this start.
    let mut initialized = false;
    loop {
        changed.borrow_and_update();
        topology.read(|topology| {
            for node in topology.members().nodes() {
                let before = links.address(node.id).filter(|_| initialized);
                links.apply_record(node.id, &node.address, node.incarnation);
                if let Some((before, now)) = before.zip(links.address(node.id))
                    && before != now
                {
                    tracing::info!(
                        node = node.name,
                        before,
                        now,
                        "a node's address has changed"
                    );
                }
            }
            links.set_ranks(topology.members().sets().map(|set| (set.id, set.rank)));
            initialized |= topology.members().nodes().next().is_some();
        });
        tokio::select! {
            seen = changed.changed() => if seen.is_err() { return },
            () = supervisor.stopping() => return,
        }
    }
}
