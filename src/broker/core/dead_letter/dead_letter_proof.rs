//! Keeps a dead letter that has no destination until this node's copy of the topology is known to be newer than the dead letter.
//!
//! A copy that lags may lack the source queue, its policy, or the binding. One synchronisation with the topology's leader covers all dead
//! letters that their queues had when it began, so a flood of unroutable dead letters costs few of them.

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

/// The dead letters that may be dropped only after a synchronisation. The limit on each queue's dead letters in flight bounds them.
#[derive(Default)]
pub(crate) struct UnprovenLetters {
    waiting: VecDeque<(SetId, DeadLetter)>,
    /// The dead letters that the last synchronisation has covered.
    covered: NewestLetters,
    sync: Option<BoxedTask<NewestLetters>>,
    last_sync: Option<Instant>,
}

impl UnprovenLetters {
    /// Returns whether this node's copy of the topology has every change that was made before the message was dead-lettered.
    pub fn is_topology_newer(&self, node: &Broker, set: SetId, letter: &DeadLetter) -> bool {
        self.covered.get(&(set, letter.queue)) >= Some(&letter.id)
            || node.cluster.topology_group().is_up_to_date()
    }

    pub fn hold(&mut self, set: SetId, letter: DeadLetter) {
        self.waiting.push_back((set, letter));
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Moves the waiting dead letters to the front of `ready`, because they are older than those.
    pub fn release(&mut self, ready: &mut VecDeque<(SetId, DeadLetter)>) {
        while let Some(letter) = self.waiting.pop_back() {
            ready.push_front(letter);
        }
    }

    /// Forgets what has been covered. A queue that has moved numbers its dead letters from the start again.
    pub fn reset(&mut self) {
        (self.covered, self.sync) = Default::default();
    }

    /// Completes when a synchronisation has ended, whether it has succeeded or not. This is cancel-safe.
    pub async fn synchronised(&mut self, node: &Arc<Broker>) {
        let sync = self.sync.get_or_insert_with(|| {
            let now = Instant::now();
            let start = self
                .last_sync
                .map_or(now, |at| now.max(at + SYNC_INTERVAL_MIN));
            self.last_sync = Some(start);
            let queues = self
                .waiting
                .iter()
                .map(|(set, one)| ((*set, one.queue), one.id));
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
