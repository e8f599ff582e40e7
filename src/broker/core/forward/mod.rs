//! The forwarder. It takes dead letters, the due messages of delayed exchanges and the publishes of committed transactions from the
//! broker sets that this node leads to their queues. `docs/decisions/2027-01-04-forwarder.md` explains the design.
//!
//! The messages wait in their set's [lists](OutgoingList). Each list that has some gets a task, so no list waits for another.
//!
//! | Module | Job |
//! | --- | --- |
//! | [`list`] | One list's task: chooses the next batch, and when to retry |
//! | [`routing`] | Reads a batch, and finds each message's queues by the rules in [`dead_letters`] and [`delayed`] |
//! | [`attempt`] | Sends a routed batch, and reports the results to its set |
//! | [`sender`] | Appends messages to the outboxes of their queues, and collects the results |
//! | [`sources`] | Lets targets forget the sources that have finished |
//! | [`committed`] | Waits on a client's node until its transaction's publishes are stored |
//! | [`decisions`] | Takes a transaction's decision to the further sets in which it acknowledges messages |

mod attempt;
pub(crate) mod committed;
mod dead_letter_rules;
mod dead_letters;
pub(crate) mod decisions;
mod delayed;
mod leaders;
mod list;
mod routing;
mod sender;
mod sources;
mod warnings;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;

use leveret_base::{QueueId, SetId};
use leveret_queue::set::{OutgoingList, Overflow};
use leveret_runtime::BoxedTask;
use leveret_topology::{Principal, Topology};

use crate::definitions::delayed_queues::maintain_delayed_queues;
use crate::node::Broker;
use crate::node::caller::Caller;
use list::{ListForwarder, led_ids};

/// The connection that has caused an auto-deletion removes the queue's record itself. A second removal would be another log entry.
const REMOVAL_GRACE: Duration = Duration::from_millis(50);

/// Runs the effects of the sets that this node leads, until the node stops.
///
/// The future is boxed, so that this crate compiles it at its own optimisation level.
pub fn run(node: Arc<Broker>) -> BoxedTask {
    Box::pin(async move {
        tokio::select! {
            () = forward_lists(&node) => {}
            () = sources::forget_finished(&node) => {}
            () = decisions::complete_interrupted(&node) => {}
            () = forget_deleted_queues(&node) => {}
            () = maintain_delayed_queues(Arc::clone(&node)) => {}
        }
    })
}

/// Returns whether a queue refuses publishes when it is full.
pub(crate) fn may_refuse(node: &Broker, queue: QueueId) -> bool {
    node.record_of(queue)
        .is_some_and(|record| node.queue_config(&record).overflow != Overflow::DropHead)
}

/// Returns whether one of these queues has left a set that has no quorum. A command cannot follow it to its new set.
pub(crate) fn has_failed_over(topology: &Topology, set: SetId, queues: &[QueueId]) -> bool {
    let mut records = queues
        .iter()
        .filter_map(|queue| topology.queue_by_id(*queue));
    topology.scheduling().is_unavailable(set) && records.any(|record| !record.is_active_in(set))
}

/// Keeps a task running for each list that has messages.
async fn forward_lists(node: &Arc<Broker>) {
    let mut running: BTreeMap<(SetId, OutgoingList), Arc<Notify>> = BTreeMap::new();
    let mut tasks: JoinSet<(SetId, OutgoingList)> = JoinSet::new();
    loop {
        let changed = tokio::select! {
            changed = node.cluster.effects().outgoing.take() => changed,
            Some(ended) = tasks.join_next() => match ended.map_err(tokio::task::JoinError::try_into_panic) {
                // A message may have arrived after the task's last look at the list.
                Ok(key) => running.remove(&key).map(|_| key).into_iter().collect(),
                Err(Ok(panic)) => std::panic::resume_unwind(panic),
                Err(Err(_cancelled)) => return,
            },
        };
        for (set, list) in changed {
            if let Some(added) = running.get(&(set, list)) {
                added.notify_one();
            } else if node
                .cluster
                .set(set)
                .and_then(|handle| led_ids(handle, list))
                .is_some()
            {
                let added = Arc::clone(running.entry((set, list)).or_default());
                let forwarder = ListForwarder::new(Arc::clone(node), set, list, added);
                tasks.spawn(async move {
                    forwarder.run().await;
                    (set, list)
                });
            }
        }
    }
}

/// Removes the queues that have expired or were auto-deleted from the topology.
async fn forget_deleted_queues(node: &Arc<Broker>) {
    loop {
        for (set, queue) in node.cluster.effects().deleted.take().await {
            // An interrupted move or a recovery may have left a partition behind. Its expiry says nothing about the queue.
            let record = node.record_of(queue);
            if record
                .as_ref()
                .is_some_and(|record| !record.has_part_in(set) || record.home != set)
            {
                continue;
            }
            let may_have_expired = record.is_some_and(|record| {
                !record.auto_delete || node.queue_config(&record).expires.is_some()
            });
            let caller = Caller::new(node, Principal::operator(), "");
            node.supervisor
                .spawn_cancellable("forget queue", async move {
                    let is_removed = caller
                        .node
                        .topology()
                        .until(|topology| topology.queue_by_id(queue).is_none());
                    if may_have_expired || timeout(REMOVAL_GRACE, is_removed).await.is_err() {
                        caller.forget_queues([queue]).await;
                    }
                });
        }
    }
}
