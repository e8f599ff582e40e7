//! Makes each dead letter wait until this node's copy of the topology is known to be newer than it.
//!
//! A copy that lags may lack the source queue, its policy or a binding, or may name a target that has been moved or declared again. One
//! synchronisation with the topology's leader covers all dead letters that their queues had when it began, so a flood of them costs few.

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
    /// Returns whether a dead letter may be routed now. Otherwise it waits until [`Self::renew`] returns it, and so do the later ones of
    /// its queue.
    pub fn admit(
        &mut self,
        (set, queue, id): DeadLetterKey,
        is_up_to_date: impl FnOnce() -> bool,
    ) -> bool {
        let source = (set, queue);
        let is_admitted = !self.waiting.contains_key(&source)
            && (self.covered.get(&source) >= Some(&id) || is_up_to_date());
        if !is_admitted {
            self.waiting.entry(source).or_default().insert(id);
        }
        is_admitted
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
        assert!(!proof.admit((set, trickle, 1), || false));
        assert!(proof.admit((set, backlog, 1), || false));
        assert!(!proof.admit((set, trickle, 2), || true));

        let released = proof.cover([((set, trickle), 1)].into_iter().collect());
        assert_eq!(released, [(set, trickle, 1), (set, trickle, 2)]);
        assert!(proof.admit((set, backlog, 2), || false));
        assert_eq!(
            [1, 2].map(|id| proof.admit((set, trickle, id), || false)),
            [true, false]
        );
    }

    #[test]
    fn dead_letters_are_released_oldest_first() {
        let (mut proof, set, queue) = (TopologyProof::default(), SetId(1), QueueId(1));
        assert_eq!(
            [7, 3].map(|id| proof.admit((set, queue, id), || false)),
            [false; 2]
        );
        assert_eq!(
            proof.cover(NewestLetters::default()),
            [(set, queue, 3), (set, queue, 7)]
        );
    }
}
