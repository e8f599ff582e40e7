//! Proves that this node's copy of the topology is newer than a dead letter, before the dead letter is dropped.
//!
//! Dead letters are routed under the topology's lease, like publishes. That covers only the changes that have been answered, and a queue
//! can have dead letters before its declaration or policy has been. One without a route therefore waits for a synchronisation with the
//! topology's leader, which covers all dead letters that its queue had by then. Below feature level 7, every dead letter waits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use leveret_base::{HashMap, QueueId, SetId};
use leveret_runtime::BoxedTask;

use crate::dead_letter::dead_letter_tracker::DeadLetterKey;
use crate::node::Broker;

/// The minimum interval between synchronisations, each of which is a log entry of the topology.
const SYNC_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The ID of the newest dead letter of some partitions.
type NewestLetters = HashMap<(SetId, QueueId), u64>;

/// The dead letters that may be routed, and those that wait for a synchronisation. The limit on each queue's dead letters in flight bounds
/// the latter.
#[derive(Default)]
pub(crate) struct TopologyProof {
    covered: NewestLetters,
    /// The IDs of each partition's waiting dead letters. Older ones may be added later, after they have waited for their target.
    waiting: BTreeMap<(SetId, QueueId), BTreeSet<u64>>,
    sync: Option<BoxedTask<NewestLetters>>,
    last_sync: Option<Instant>,
}

impl TopologyProof {
    pub fn covers(&self, (set, queue, id): DeadLetterKey) -> bool {
        self.covered.get(&(set, queue)) >= Some(&id)
    }

    /// Returns whether a dead letter may be routed now, and otherwise postpones it. It does not overtake a waiting one of its queue.
    pub fn admit(&mut self, key: DeadLetterKey, is_current: bool) -> bool {
        let is_admitted =
            !self.waiting.contains_key(&(key.0, key.1)) && (is_current || self.covers(key));
        if !is_admitted {
            self.postpone(key);
        }
        is_admitted
    }

    /// Makes a dead letter wait until [`Self::renew`] returns it.
    pub fn postpone(&mut self, (set, queue, id): DeadLetterKey) {
        self.waiting.entry((set, queue)).or_default().insert(id);
    }

    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Requires another synchronisation for a queue, because the topology may have changed since an earlier attempt.
    pub fn expire(&mut self, set: SetId, queue: QueueId) {
        self.covered.remove(&(set, queue));
    }

    /// Requires a synchronisation that begins after this call for every dead letter.
    pub fn reset(&mut self) {
        (self.covered, self.sync) = Default::default();
    }

    /// Completes when a synchronisation has ended, whether it has succeeded or not, and returns the waiting dead letters. It forgets the
    /// queues that are not `in_progress`. This is cancel-safe.
    pub async fn renew(
        &mut self,
        node: &Arc<Broker>,
        in_progress: impl Fn(SetId, QueueId) -> bool,
    ) -> Vec<DeadLetterKey> {
        let sync = self.sync.get_or_insert_with(|| {
            let now = Instant::now();
            let start = self
                .last_sync
                .map_or(now, |at| now.max(at.min(now) + SYNC_INTERVAL_MIN));
            self.last_sync = Some(start);
            let newest = self
                .waiting
                .iter()
                .filter_map(|(source, ids)| Some((*source, *ids.last()?)));
            Box::pin(synchronise(Arc::clone(node), newest.collect(), start))
        });
        let newest = sync.await;
        self.sync = None;
        self.covered
            .retain(|(set, queue), _| in_progress(*set, *queue));
        self.cover(newest)
    }

    fn cover(&mut self, newest: NewestLetters) -> Vec<DeadLetterKey> {
        self.covered.extend(newest);
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        waiting
            .flat_map(|((set, queue), ids)| ids.into_iter().map(move |id| (set, queue, id)))
            .collect()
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

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn dead_letter_waits_behind_those_of_its_own_queue_only() {
        let (mut proof, set, [backlog, trickle]) =
            (TopologyProof::default(), SetId(1), [1, 2].map(QueueId));
        proof.cover([((set, backlog), 100)].into_iter().collect());
        assert!(!proof.admit((set, trickle, 1), false));
        assert!(proof.admit((set, backlog, 1), false));
        assert!(!proof.admit((set, trickle, 2), true));

        let released = proof.cover([((set, trickle), 1)].into_iter().collect());
        assert_eq!(released, [(set, trickle, 1), (set, trickle, 2)]);
        assert!(proof.admit((set, backlog, 2), false));
        assert_eq!(
            [1, 2].map(|id| proof.admit((set, trickle, id), false)),
            [true, false]
        );
    }

    #[test]
    fn dead_letters_are_released_oldest_first() {
        let (mut proof, set, queue) = (TopologyProof::default(), SetId(1), QueueId(1));
        assert_eq!(
            [7, 3].map(|id| proof.admit((set, queue, id), false)),
            [false; 2]
        );
        assert_eq!(
            proof.cover(NewestLetters::default()),
            [(set, queue, 3), (set, queue, 7)]
        );
    }
}
