//! What nodes held that are members no more, and what sets remember of queues that are gone.
//!
//! Need: a node that was forgotten, or came back with an empty folder and so as another node, can give nothing back itself,
//! and the controller no longer knows it. Shape: whoever leads a set compares the nodes that hold something there with the
//! records; what a stranger holds is ended once it has been one for `consumer_disconnected_timeout`, so that a node that
//! was taken out while it was cut off no longer believes in its leases ([`super::presence`]).
//! Not here: members that are silent ([`super::controller`]).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::start::Cluster;
use leveret_base::{ClusterLevel, HashMap, NodeId, SetId};
use leveret_queue::set::Command;
use leveret_topology::Topology;

const LOOK_EVERY: Duration = Duration::from_secs(1);
const FORGET_EVERY: Duration = Duration::from_secs(60);

/// Since when a node that is no member is seen to hold something in a set that is led here.
type Strangers = HashMap<(SetId, NodeId), Instant>;

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>, patience: Duration) {
    let mut strangers = Strangers::default();
    let mut forgot = Instant::now();
    loop {
        cluster.end_departed(&mut strangers, patience);
        if forgot.elapsed() >= FORGET_EVERY {
            forgot = Instant::now();
            cluster.forget_moved();
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

impl Cluster {
    /// What was moved from a set and deleted since need not be known there any more.
    fn forget_moved(&self) {
        for (_, handle) in self.sets() {
            if !handle.group().is_some_and(|group| group.is_leader()) {
                continue;
            }
            let moved = handle.with(|replica| {
                let machine = replica.machine();
                let prunes = machine.level() >= ClusterLevel::SECOND;
                machine.moved().filter(|_| prunes).collect::<Vec<_>>()
            });
            for queue in moved.unwrap_or_default() {
                let exists = |topology: &Topology| topology.queue_by_id(queue).is_some();
                if !self.topology.read(exists) {
                    handle.push(&Command::Delete {
                        queue,
                        if_unused: false,
                        if_empty: false,
                    });
                }
            }
            handle.kick();
        }
    }

    fn end_departed(&self, strangers: &mut Strangers, patience: Duration) {
        let mut seen = Vec::new();
        for (set, handle) in self.sets() {
            let leads = handle.group().is_some_and(|group| group.is_leader());
            if !leads || self.is_below(handle) {
                continue;
            }
            let holders = handle.with(|replica| replica.machine().holders());
            for (node, incarnation) in holders.unwrap_or_default() {
                let gone = self.topology.read(|topology| topology.has_left(node));
                if !gone {
                    continue;
                }
                seen.push((set, node));
                let since = strangers.entry((set, node)).or_insert_with(Instant::now);
                if since.elapsed() < patience {
                    continue;
                }
                tracing::info!(%set, %node, "requeueing the messages that a removed node held");
                handle.push(&Command::CloseNode {
                    node,
                    incarnation,
                    // However often it came back: it is out.
                    returns: u64::MAX,
                });
                handle.kick();
            }
        }
        strangers.retain(|key, _| seen.contains(key));
    }
}
