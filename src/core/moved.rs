//! Traced queues that move to another set, for the trace.
//!
//! Need: who follows a message sees why other nodes have it from then on. Shape: whoever leads the topology notes a move when it is
//! in the records: a part takes no more, and others do. Limits: a queue that is only spread over more sets has not moved. Not here:
//! moving ([`leveret_cluster`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_base::{QueueId, SetId};
use leveret_topology::{PartState, QueueRecord};
use leveret_trace::{Field, Kind};

use super::node::Node;

/// The sets of a queue whose parts are in this state, for people.
fn sets(record: &QueueRecord, state: PartState) -> Vec<SetId> {
    let parts = record.parts.iter().filter(|part| part.state == state);
    parts.map(|part| part.set).collect()
}

fn shown(sets: &[SetId]) -> String {
    let names = sets.iter().map(|set| format!("set {set}"));
    names.collect::<Vec<_>>().join(", ")
}

/// Notes moves until the node stops.
pub async fn watch_moves(node: Arc<Node>) {
    let topology = &node.cluster.topology;
    let mut changed = topology.changes();
    let mut known = None;
    // What drains, and where to; so that whoever comes to lead the topology notes no move again.
    let mut moving: BTreeMap<QueueId, Vec<SetId>> = BTreeMap::new();
    loop {
        let version = topology.parts_version();
        if known.replace(version) != Some(version) {
            let draining: Vec<QueueRecord> = topology.read(|topology| {
                let records = topology.draining().filter(|record| record.is_traced());
                records.cloned().collect()
            });
            moving.retain(|queue, _| draining.iter().any(|record| record.id == *queue));
            for record in draining {
                let to = sets(&record, PartState::Active);
                let told = moving.insert(record.id, to.clone()) == Some(to.clone());
                if told || !node.cluster.topology_group().is_leader() {
                    continue;
                }
                let from = shown(&sets(&record, PartState::Draining));
                node.trace.note(Kind::Moved, None, |fields| {
                    fields.text(Field::Vhost, &*record.vhost);
                    fields.text(Field::Queue, &record.name);
                    fields.text(Field::Reason, format!("from {from} to {}", shown(&to)));
                });
            }
        }
        tokio::select! {
            more = changed.changed() => if more.is_err() { return },
            () = node.supervisor.stopping() => return,
        }
    }
}
