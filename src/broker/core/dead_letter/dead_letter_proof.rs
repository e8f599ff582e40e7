//! Makes each dead letter wait until this node's copy of the topology is known to be newer than it.
//!
//! A copy that lags may lack the source queue, its policy or a binding, or may name a target that has been moved or declared again. One
//! synchronisation with the topology's leader covers all dead letters that their queues had when it began, so a flood of them costs few.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use leveret_base::{HashMap, QueueId, SetId};
use leveret_queue::set::DeadLetter;
use leveret_runtime::BoxedTask;

use crate::node::Broker;

/// The minimum interval between synchronisations, each of which is a log entry of the topology.
const SYNC_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// The ID of the newest dead letter of some partitions.
type NewestLetters = HashMap<(SetId, QueueId), u64>;

/// The proof of which dead letters may be routed.
#[derive(Default)]
pub(crate) struct TopologyProof {
    /// The dead letters that the last synchronisation has covered.
    covered: NewestLetters,
    sync: Option<BoxedTask<NewestLetters>>,
    last_sync: Option<Instant>,
}

impl TopologyProof {
    /// Returns whether this node's copy of the topology has every change that was made before the message was dead-lettered.
    pub fn covers(&self, node: &Broker, set: SetId, letter: &DeadLetter) -> bool {
        self.covered.get(&(set, letter.queue)) >= Some(&letter.id)
            || node.cluster.topology_group().is_up_to_date()
    }

    /// Requires another synchronisation, because the topology may have changed since an earlier attempt.
    pub fn expire(&mut self) {
        self.covered.clear();
    }

    /// Forgets what has been covered. A queue that has moved numbers its dead letters from the start again.
    pub fn reset(&mut self) {
        (self.covered, self.sync) = Default::default();
    }

    /// Completes when a synchronisation for the `waiting` dead letters has ended, whether it has succeeded or not. This is cancel-safe.
    pub async fn renew(&mut self, node: &Arc<Broker>, waiting: &VecDeque<(SetId, DeadLetter)>) {
        let sync = self.sync.get_or_insert_with(|| {
            let now = Instant::now();
            let start = self
                .last_sync
                .map_or(now, |at| now.max(at + SYNC_INTERVAL_MIN));
            self.last_sync = Some(start);
            let queues = waiting.iter().map(|(set, one)| ((*set, one.queue), one.id));
            Box::pin(synchronise(Arc::clone(node), queues.collect(), start))
        });
        self.covered = sync.await;
        self.sync = None;
    }
}

/// Returns the dead letters that this node's copy of the topology is now newer than. That is none if the node is stopping.
async fn synchronise(
    node: Arc<Broker>,
    mut newest: NewestLetters,
    start: Instant,
) -> NewestLetters {
    sleep_until(start).await;
    for ((set, queue), id) in &mut newest {
        let handle = node.cluster.set(*set);
        let last = handle.and_then(|set| set.with(|one| one.machine().last_dead_letter(*queue)));
        *id = last.flatten().unwrap_or(*id).max(*id);
    }
    // Without a quorum, one request waits for as long as the node runs. Repeating it would only fill the pipe.
    if node.cluster.sync_topology().await.is_err() {
        newest.clear();
    }
    newest
}
