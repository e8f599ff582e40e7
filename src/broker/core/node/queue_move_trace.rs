//! Records the moves of traced queues, so that a message's trace shows why other nodes hold it from then on.
//!
//! The topology's leader records a move when one partition stops accepting messages and others start. Spreading a queue over more broker
//! sets is not a move.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_base::{QueueId, SetId};
use leveret_topology::{PartState, QueueRecord};
use leveret_trace::{Field, Kind};

use crate::node::Broker;

/// Returns the broker sets of the queue's partitions that are in this state.
fn sets_in_state(record: &QueueRecord, state: PartState) -> Vec<SetId> {
    let parts = record.parts.iter().filter(|part| part.state == state);
    parts.map(|part| part.set).collect()
}

fn format_sets(sets_in_state: &[SetId]) -> String {
    let names = sets_in_state.iter().map(|set| format!("set {set}"));
    names.collect::<Vec<_>>().join(", ")
}

fn record_move(node: &Broker, record: &QueueRecord, from: &[SetId], to: &[SetId]) {
    node.trace.record(Kind::Moved, None, |fields| {
        fields.text(Field::Vhost, &*record.vhost);
        fields.text(Field::Queue, &record.name);
        fields.text(
            Field::Reason,
            format!("from {} to {}", format_sets(from), format_sets(to)),
        );
    });
}

/// Records queue moves until the node stops.
pub async fn trace_queue_moves(node: Arc<Broker>) {
    let topology = node.cluster.topology();
    let mut changed = topology.changes();
    let mut transfers = node.cluster.completed_transfers().subscribe();
    let mut last_version = None;
    // The draining queues and their destinations. Every node tracks them, so that a new topology leader does not record a move again.
    let mut moving: BTreeMap<QueueId, Vec<SetId>> = BTreeMap::new();
    loop {
        let version = topology.parts_version();
        if last_version.replace(version) != Some(version) {
            let draining: Vec<QueueRecord> = topology.read(|topology| {
                let records = topology
                    .queue_table()
                    .draining()
                    .filter(|record| record.is_traced());
                records.cloned().collect()
            });
            moving.retain(|queue, _| draining.iter().any(|record| record.id == *queue));
            for record in draining {
                let to = sets_in_state(&record, PartState::Active);
                let already_recorded = moving.insert(record.id, to.clone()) == Some(to.clone());
                if already_recorded || !node.leads_topology() {
                    continue;
                }
                record_move(
                    &node,
                    &record,
                    &sets_in_state(&record, PartState::Draining),
                    &to,
                );
            }
        }
        tokio::select! {
            result = changed.changed() => if result.is_err() { return },
            Ok(transfer) = transfers.recv() => if let Some(record) = node.record_of(transfer.queue).filter(QueueRecord::is_traced) {
                record_move(&node, &record, &[transfer.from], &[transfer.to]);
            },
            () = node.supervisor.stopping() => return,
        }
    }
}
