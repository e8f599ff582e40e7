//! The task of one list. It forwards one batch at a time, and reads the next when its set has applied the results.
//!
//! Nothing here needs to survive the task, because a new leader starts from the list's first message.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use leveret_base::{PositionRun, QueueId, SetId};
use leveret_cluster::{LeaseStatus, SetHandle};
use leveret_queue::set::{OutgoingBatch, OutgoingList};

use super::attempt::{Attempt, MessageOutcome};
use super::routing::BatchRouter;
use crate::node::Broker;
use crate::node::forwarding::Obstacle;

/// The most messages and bytes in a batch. Each message counts [`MESSAGE_BYTES`] more than its body.
const BATCH_MESSAGES_MAX: usize = 1024;
const BATCH_BYTES_MAX: u32 = 4 << 20;
const MESSAGE_BYTES: u32 = 1024;

/// While this many of a queue's dead letters are being retried, its later ones wait. RabbitMQ's `at-least-once` has the same limit.
const RETRIED_MAX: usize = 32;
/// The same limit for a delayed exchange. It is reached only below feature level 8, where no target has a list of its own.
const RETRIED_DELAYED_MAX: usize = 65_536;

/// The pause before a retry doubles within this range.
const RETRY_AFTER_MIN: Duration = Duration::from_millis(20);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(5);
/// The minimum interval between a list's synchronisations with the topology's leader, each of which is a log entry.
const SYNC_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// A transaction's publishes are left to their client's node, until their list has made no progress for this long.
const COMMITTED_GRACE: Duration = Duration::from_secs(1);

/// See the module's description.
pub(super) struct ListForwarder {
    node: Arc<Broker>,
    set: SetId,
    list: OutgoingList,
    /// Notified when the list may have new messages.
    added: Arc<Notify>,
    /// The messages that were tried and are still in the list, each with the queues that have stored it.
    retried: BTreeMap<u64, Vec<QueueId>>,
    /// The next retry begins after this ID, so that they take turns.
    retry_after_id: u64,
    retry_at: Instant,
    retry_pause: Duration,
    /// The size of the next batch. It shrinks while a target takes few messages, because even a refused one is written to its log.
    batch_max: usize,
    /// This node's copy of the topology is newer than the messages up to this ID.
    proven_id: u64,
    /// In a list of committed publishes, those up to this ID are overdue.
    overdue_id: u64,
}

impl Drop for ListForwarder {
    fn drop(&mut self) {
        self.report(None);
    }
}

impl ListForwarder {
    pub fn new(node: Arc<Broker>, set: SetId, list: OutgoingList, added: Arc<Notify>) -> Self {
        Self {
            node,
            set,
            list,
            added,
            retried: BTreeMap::new(),
            retry_after_id: 0,
            retry_at: Instant::now(),
            retry_pause: RETRY_AFTER_MIN,
            batch_max: BATCH_MESSAGES_MAX,
            proven_id: 0,
            overdue_id: 0,
        }
    }

    fn report(&self, obstacle: Option<Obstacle>) {
        self.node.forwarding.report((self.set, self.list), obstacle);
    }

    /// Whether all messages of the list are for the same queue or set, so that none may overtake one that this target holds up.
    fn has_one_target(&self) -> bool {
        self.list.target.is_some() || self.list.queue.committed_target().is_some()
    }

    /// Runs until the list is empty, or this node no longer leads its set.
    pub async fn run(mut self) {
        let node = Arc::clone(&self.node);
        let Some(handle) = node.cluster.set(self.set) else {
            return;
        };
        while let Some((first, last)) = self.ids(handle) {
            if self.list.queue.committed_target().is_some() && first > self.overdue_id {
                sleep(COMMITTED_GRACE).await;
                if self.ids(handle).is_some_and(|(still, _)| still == first) {
                    self.overdue_id = last;
                }
            } else if !node.lease_status().allows_service() {
                self.report(Some(Obstacle::Topology));
                node.cluster
                    .topology_lease()
                    .wait_for(LeaseStatus::allows_service)
                    .await;
            } else {
                self.forward_next(handle, last).await;
            }
        }
    }

    /// Returns the list's first ID, and one that no message of the list exceeds.
    fn ids(&self, handle: &SetHandle) -> Option<(u64, u64)> {
        handle.with(|replica| {
            replica
                .machine()
                .outgoing_ids(self.list)
                .filter(|_| replica.is_leader())
        })?
    }

    fn lengthen_pause(&mut self) -> Duration {
        let longer = RETRY_AFTER_MAX.min(self.retry_pause * 2);
        std::mem::replace(&mut self.retry_pause, longer)
    }

    fn may_pass_retried(&self) -> bool {
        let is_delayed = || {
            self.node.topology().read(|topology| {
                topology
                    .queue_by_id(self.list.queue)
                    .is_some_and(|record| record.is_delayed_queue())
            })
        };
        self.retried.len() < RETRIED_MAX
            || (self.retried.len() < RETRIED_DELAYED_MAX && is_delayed())
    }

    /// Forwards one batch, or waits for the reason why there is none.
    async fn forward_next(&mut self, handle: &SetHandle, last_id: u64) {
        let is_retry = !self.retried.is_empty() && self.retry_at <= Instant::now();
        let after = match self.retried.last_key_value() {
            None => 0,
            Some(_) if is_retry => self.retry_after_id,
            Some((last, _)) if self.may_pass_retried() => *last,
            Some(_) => return sleep_until(self.retry_at).await,
        };
        let node = Arc::clone(&self.node);
        let queue_use = node.topology().use_queue(self.list.queue).await;
        let Some(Ok(mut batch)) = handle.with(|replica| {
            replica
                .machine()
                .outgoing_batch(self.list, after, self.batch_max)
        }) else {
            drop(queue_use);
            self.report(Some(Obstacle::Unreadable));
            return sleep(RETRY_AFTER_MAX).await;
        };
        if batch.messages.is_empty() {
            drop(queue_use);
            return self.await_messages(after, is_retry).await;
        }
        let bytes = limit_size(&mut batch);
        let runs = batch
            .messages
            .iter()
            .map(|letter| PositionRun::single(letter.position));
        let is_tiered = !handle.has_on_this_node(runs);
        let memory = node.forwarding.reserve(bytes, is_tiered).await;
        let proven_id = if node.cluster.topology_group().is_up_to_date() {
            u64::MAX
        } else {
            self.proven_id
        };
        let router = BatchRouter {
            node: &node,
            handle,
            list: self.list,
            sharing: &batch.sharing,
            proven_id,
        };
        let routed = match router.route(&batch.messages).await {
            Ok(routed) => routed,
            Err(obstacle) => {
                drop((queue_use, memory));
                return self.await_routing(obstacle, last_id).await;
            }
        };
        // A report that names no source could reach the list of another partition.
        let queue_use = batch.source.is_none().then_some(queue_use);
        let attempt = Attempt {
            node: &node,
            handle,
            list: self.list,
            batch: &batch,
            retried: &self.retried,
        };
        let outcomes = attempt.run(routed, memory).await;
        drop(queue_use);
        if let Some(pause) = self.record(&batch, outcomes, (after, is_retry)) {
            sleep(pause).await;
        }
    }

    /// Waits while the list has only messages that are being retried.
    async fn await_messages(&mut self, after: u64, is_retry: bool) {
        if is_retry {
            // The others have been purged, or were the last in their turn.
            self.retried.retain(|id, _| *id <= after);
            self.retry_after_id = 0;
        } else if after > 0 {
            drop(tokio::time::timeout_at(self.retry_at, self.added.notified()).await);
        }
    }

    /// Handles a first message that cannot be routed yet.
    async fn await_routing(&mut self, obstacle: Obstacle, last_id: u64) {
        self.report(Some(obstacle));
        if obstacle != Obstacle::Topology {
            return sleep(self.lengthen_pause()).await;
        }
        // Without a quorum, one request waits for as long as the node runs. Repeating it would only fill the pipe.
        let (synchronised, ()) =
            tokio::join!(self.node.cluster.sync_topology(), sleep(SYNC_INTERVAL_MIN));
        if synchronised.is_ok() {
            self.proven_id = last_id;
        }
    }

    /// Notes the outcomes of the first messages of a batch that began after the ID `after`. Returns the pause before the next batch, if the
    /// list's one target holds it up.
    fn record(
        &mut self,
        batch: &OutgoingBatch,
        mut outcomes: Vec<MessageOutcome>,
        (after, is_retry): (u64, bool),
    ) -> Option<Duration> {
        let left_by =
            |outcome: &MessageOutcome| outcome.obstacle.filter(|_| outcome.result.is_none());
        let is_of_target = |obstacle| !matches!(obstacle, Obstacle::NoRoute | Obstacle::Unreadable);
        let held_at = outcomes.iter().position(|outcome| {
            self.has_one_target() && left_by(outcome).is_some_and(is_of_target)
        });
        // The next batch begins with that message again.
        let held_by = held_at.and_then(|at| left_by(&outcomes.split_off(at)[0]));
        let (tried, was_retrying) = (outcomes.len(), !self.retried.is_empty());
        let last = batch.messages[..tried]
            .last()
            .map_or(after, |message| message.id);
        let before = self.retried.len();
        self.retried
            .retain(|id, _| !(after + 1..=last).contains(id));
        let (mut obstacle, mut left) = (held_by, 0);
        for (message, outcome) in batch.messages.iter().zip(outcomes) {
            if let Some(why) = left_by(&outcome) {
                self.retried.insert(message.id, outcome.stored_by);
                (obstacle, left) = (obstacle.or(Some(why)), left + 1);
            }
        }
        self.batch_max = match (held_by, tried < batch.messages.len()) {
            (Some(_), _) => tried.max(1),
            (None, true) => 2 * tried.max(1),
            (None, false) => 2 * self.batch_max,
        }
        .min(BATCH_MESSAGES_MAX);
        if obstacle.is_some() || (self.retried.is_empty() && self.list.target.is_none()) {
            self.report(obstacle);
        }
        if held_by.is_some() {
            self.proven_id = 0;
            if left < tried {
                self.retry_pause = RETRY_AFTER_MIN;
            }
            return Some(self.lengthen_pause());
        }
        if left > 0 {
            // The topology may change until the retry.
            self.proven_id = 0;
        }
        if is_retry || !was_retrying {
            if !was_retrying || self.retried.len() < before {
                self.retry_pause = RETRY_AFTER_MIN;
            }
            // The replicas with an intact copy may be down for a while, and each attempt logs an error.
            let pause = if obstacle == Some(Obstacle::Unreadable) {
                RETRY_AFTER_MAX
            } else {
                self.lengthen_pause()
            };
            self.retry_at = Instant::now() + pause;
            let has_later = self
                .retried
                .last_key_value()
                .is_some_and(|(id, _)| *id > last);
            self.retry_after_id = if has_later { last } else { 0 };
        }
        None
    }
}

/// Shortens a batch to [`BATCH_BYTES_MAX`] or one message, and returns its size.
fn limit_size(batch: &mut OutgoingBatch) -> u32 {
    let mut bytes = 0_u32;
    let fitting = batch.messages.iter().take_while(|message| {
        let total = bytes
            .saturating_add(message.size)
            .saturating_add(MESSAGE_BYTES);
        let fits = bytes == 0 || total <= BATCH_BYTES_MAX;
        bytes = if fits { total } else { bytes };
        fits
    });
    let count = fitting.count();
    batch.messages.truncate(count);
    bytes
}
