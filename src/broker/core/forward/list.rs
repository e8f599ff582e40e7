//! The task of one list. It forwards one batch at a time, and reads the next when the targets have answered.
//!
//! Nothing here needs to survive the task, because a new leader starts from the list's first message.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use leveret_base::{Feature, Limit, PositionRun, QueueId, SetId};
use leveret_control::{LeaseStatus, SetHandle};
use leveret_queue::set::{Command, DeadLetter, ForwardResult, OutgoingBatch, OutgoingList};
use leveret_runtime::Backoff;

use super::attempt::{Attempt, MessageOutcome};
use super::routing::{BatchRouter, Routed};
use crate::node::Broker;
use crate::node::forwarding::{Obstacle, ReadKind};

/// The most messages and bytes in a batch. Each message counts [`MESSAGE_BYTES`] more than its body.
const BATCH_MESSAGES_MAX: Limit<usize> = Limit::new(1024, 2);
const BATCH_BYTES_MAX: Limit<u32> = Limit::new(4 << 20, 1);
const MESSAGE_BYTES: u32 = 1024;
/// A batch begins at most this many IDs behind the first message of its list. That bounds the numbers that a target must remember.
const WINDOW_IDS: Limit<u64> = Limit::new(4096, 1);
/// The time for which an idle list waits for its set to apply the last results, before it asks.
const REPORT_WAIT: Duration = Duration::from_millis(100);

/// While this many of a queue's dead letters are being retried, its later ones wait. RabbitMQ's `at-least-once` has the same limit.
const RETRIED_MAX: Limit<usize> = Limit::new(32, 1);

/// The pause before a retry doubles within this range.
const RETRY_AFTER_MIN: Duration = Duration::from_millis(20);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(5);
/// The longest pause while the target of a transaction holds it up, because a client waits.
const COMMITTED_RETRY_AFTER_MAX: Duration = Duration::from_millis(200);
/// The minimum interval between a list's synchronisations with the topology's leader, each of which is a log entry.
const SYNC_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// At feature level 8, a transaction's publishes are left to their client's node, until their list has made no progress for this long.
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
    /// The source and the last ID of the messages that are finished, while the set may not have applied that yet.
    finished: Option<(u128, u64)>,
    /// The message that the list's target refused in the last attempt, because it was full.
    refused_id: Option<u64>,
    /// The highest ID that has left the list.
    passed_id: u64,
    /// The version of the topology in which a retried message had no route.
    unroutable_in: Option<u64>,
    /// The next retry begins after this ID, so that they take turns.
    retry_after_id: u64,
    retry_at: Instant,
    backoff: Backoff,
    /// The size of the next batch. It shrinks while a target takes few messages, because even a refused one is written to its log.
    /// A waiting list begins with one, because its target has held messages up.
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
            finished: None,
            refused_id: None,
            passed_id: 0,
            unroutable_in: None,
            retry_after_id: 0,
            retry_at: Instant::now(),
            backoff: Backoff::new(RETRY_AFTER_MIN, RETRY_AFTER_MAX),
            batch_max: list.target.map_or(BATCH_MESSAGES_MAX.get(), |_| 1),
            proven_id: 0,
            overdue_id: 0,
        }
    }

    fn report(&self, obstacle: Option<Obstacle>) {
        self.node.forwarding.report((self.set, self.list), obstacle);
    }

    /// Runs until the list is empty, or this node no longer leads its set.
    pub async fn run(mut self) {
        let node = Arc::clone(&self.node);
        let Some(handle) = node.cluster.set(self.set) else {
            return;
        };
        while let Some((first, last)) = led_ids(handle, self.list) {
            if self.list.is_committed()
                && first > self.overdue_id
                && !node.has(Feature::OrderedForwarding)
            {
                sleep(COMMITTED_GRACE).await;
                if led_ids(handle, self.list).is_some_and(|(still, _)| still == first) {
                    self.overdue_id = last;
                }
            } else if !node.lease_status().allows_service() {
                self.report(Some(Obstacle::Topology));
                node.cluster
                    .topology_lease()
                    .wait_for(LeaseStatus::allows_service)
                    .await;
            } else if self
                .finished
                .is_some_and(|(_, id)| id >= first + WINDOW_IDS.get())
            {
                self.await_reports(handle).await;
            } else {
                self.forward_next(handle, last).await;
            }
        }
    }

    /// Waits until the set has applied the results so far. If they are lost, the next batch repeats their messages.
    async fn await_reports(&mut self, handle: &SetHandle) {
        drop(handle.request(&Command::BARRIER).await);
        self.finished = None;
    }

    /// Returns the ID up to which retried messages have fallen too far behind.
    fn left_behind_id(&self) -> u64 {
        self.passed_id.saturating_sub(WINDOW_IDS.get())
    }

    /// Returns the ID after which the next batch begins, and whether it is a retry. Returns `None` if the list must wait for a retry.
    fn next_start(&mut self, version: u64) -> Option<(u64, bool)> {
        // A later message must not take a new route before the earlier ones.
        if self
            .unroutable_in
            .take_if(|then| *then != version)
            .is_some()
        {
            (self.retry_at, self.retry_after_id) = (Instant::now(), 0);
        }
        let is_retry = !self.retried.is_empty() && self.retry_at <= Instant::now();
        let after = match self.retried.last_key_value() {
            None => self.finished.map_or(0, |(_, id)| id),
            Some(_) if is_retry => self.retry_after_id,
            Some((last, _)) if self.retried.len() < RETRIED_MAX.get() => *last,
            Some(_) => return None,
        };
        Some((after, is_retry))
    }

    /// Forwards one batch, or waits for the reason why there is none.
    async fn forward_next(&mut self, handle: &SetHandle, last_id: u64) {
        let version = self.node.topology().version();
        let Some((after, is_retry)) = self.next_start(version) else {
            return sleep_until(self.retry_at).await;
        };
        let node = Arc::clone(&self.node);
        let queue_use = node.topology().use_queue(self.list.queue).await;
        let Some(Ok(mut batch)) = handle.with(|replica| {
            replica
                .machine()
                .lists()
                .outgoing_batch(self.list, after, self.batch_max)
        }) else {
            drop(queue_use);
            self.report(Some(Obstacle::Unreadable));
            return sleep(RETRY_AFTER_MAX).await;
        };
        if self
            .finished
            .is_some_and(|(source, _)| batch.source != Some(source))
        {
            drop(queue_use);
            return self.await_finished(handle, batch.messages.is_empty()).await;
        }
        if batch.messages.is_empty() {
            drop(queue_use);
            return self.await_messages(after, is_retry).await;
        }
        // The set has yet to apply the conversion of its data, which precedes the barrier in this node's pipe.
        let Some(source) = batch.source else {
            drop(queue_use);
            return self.await_reports(handle).await;
        };
        let bytes = limit_size(&mut batch);
        let memory = node
            .forwarding
            .reserve(bytes, self.read_kind(handle, &batch))
            .await;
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
            awaited: OnceLock::new(),
        };
        let routed = match router.route(&batch.messages).await {
            Ok(routed) => routed,
            Err(obstacle) => {
                drop((queue_use, memory));
                return self.await_routing(obstacle, last_id).await;
            }
        };
        if self.is_still_refused(&batch.messages[0], &routed[0]) {
            drop((queue_use, memory, routed));
            return self.backoff.sleep().await;
        }
        let Some(lists) = router.target_lists(&batch, &routed) else {
            return;
        };
        drop(queue_use);
        let attempt = Attempt {
            node: &node,
            handle,
            list: self.list,
            batch: &batch,
            source,
            lists: &lists,
            left_behind_id: self.left_behind_id(),
            retried: &self.retried,
        };
        let outcomes = attempt.run(routed, memory).await;
        if !self.runs_ahead(&batch, &outcomes) {
            self.await_reports(handle).await;
        }
        if let Some(pause) = self.record(&batch, outcomes, (after, is_retry), version) {
            sleep(pause).await;
        }
    }

    /// Returns whether this node's replicas show that a retry would only write the message to its target's log in vain.
    fn is_still_refused(&self, letter: &DeadLetter, routed: &Routed) -> bool {
        let must_wait = matches!(routed, Routed::Queues(message) if message.retains);
        let (&[queue], true) = (
            routed.queues(),
            must_wait && self.refused_id == Some(letter.id),
        ) else {
            return false;
        };
        let is_full_in = |set| {
            let handle = self.node.cluster.set(set)?;
            handle.with(|replica| replica.machine().view().is_full_for(queue, letter.size))
        };
        (self.node.record_of(queue)).is_some_and(|record| {
            record
                .active_sets()
                .all(|set| is_full_in(set) == Some(true))
        })
    }

    fn read_kind(&self, handle: &SetHandle, batch: &OutgoingBatch) -> ReadKind {
        let positions = batch.messages.iter().map(|letter| letter.position);
        match handle.has_on_this_node(positions.map(PositionRun::single)) {
            false => ReadKind::Tiered,
            true if self.list.is_committed() => ReadKind::Committed,
            true => ReadKind::DeadLetters,
        }
    }

    /// Notes a finished batch. Returns whether the next one can be read before the set has applied these outcomes.
    fn runs_ahead(&mut self, batch: &OutgoingBatch, outcomes: &[MessageOutcome]) -> bool {
        let results = || outcomes.iter().map(|outcome| &outcome.result);
        let is_finished = |result: &Option<_>| {
            matches!(
                result,
                Some(ForwardResult::Finished | ForwardResult::Discarded(_))
            )
        };
        match batch.source.zip(batch.messages[..outcomes.len()].last()) {
            Some((source, last)) if self.retried.is_empty() && results().all(is_finished) => {
                self.finished = Some((source, last.id));
                true
            }
            _ => self.finished.is_none() && results().all(Option::is_none),
        }
    }

    /// Waits when the finished messages are the last of their source. An idle list may get further ones first.
    async fn await_finished(&mut self, handle: &SetHandle, is_idle: bool) {
        let has_grown = is_idle && timeout(REPORT_WAIT, self.added.notified()).await.is_ok();
        if !has_grown && led_ids(handle, self.list).is_some() {
            self.await_reports(handle).await;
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
            return self.backoff.sleep().await;
        }
        // Without a quorum, one request waits for as long as the node runs. Repeating it would only fill the pipe.
        let (synchronised, ()) =
            tokio::join!(self.node.cluster.sync_topology(), sleep(SYNC_INTERVAL_MIN));
        if synchronised.is_ok() {
            self.proven_id = last_id;
        }
    }

    /// Notes the outcomes of the first messages of a batch that began after the ID `after`, and was routed in this version of the topology.
    /// Returns the pause before the next batch, if a target holds the list up.
    fn record(
        &mut self,
        batch: &OutgoingBatch,
        mut outcomes: Vec<MessageOutcome>,
        (after, is_retry): (u64, bool),
        version: u64,
    ) -> Option<Duration> {
        let left_by =
            |outcome: &MessageOutcome| outcome.obstacle.filter(|_| outcome.result.is_none());
        let held_at = outcomes
            .iter()
            .position(|outcome| outcome.target_obstacle().is_some());
        // The next batch begins with that message again.
        let held_by = held_at.and_then(|at| left_by(&outcomes.split_off(at)[0]));
        let is_full = matches!(held_by, Some(Obstacle::Full(_))) && self.list.target.is_some();
        self.refused_id = held_at.filter(|_| is_full).map(|at| batch.messages[at].id);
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
                self.unroutable_in = self
                    .unroutable_in
                    .or((why == Obstacle::NoRoute).then_some(version));
            } else {
                self.passed_id = self.passed_id.max(message.id);
            }
        }
        self.batch_max = match (held_by, tried < batch.messages.len()) {
            (Some(_), _) => tried.max(1),
            (None, true) => 2 * tried.max(1),
            (None, false) => 2 * self.batch_max,
        }
        .min(BATCH_MESSAGES_MAX.get());
        if obstacle.is_some() || (self.retried.is_empty() && self.list.target.is_none()) {
            self.report(obstacle);
        }
        if held_by.is_some() {
            self.proven_id = 0;
            if left < tried {
                self.backoff.reset();
            }
            let pause = self.backoff.next_pause();
            return Some(match self.list.is_committed() {
                true => pause.min(COMMITTED_RETRY_AFTER_MAX),
                false => pause,
            });
        }
        if left > 0 {
            // The topology may change until the retry.
            self.proven_id = 0;
        }
        if is_retry || !was_retrying {
            if !was_retrying || self.retried.len() < before {
                self.backoff.reset();
            }
            // The replicas with an intact copy may be down for a while, and each attempt logs an error.
            let pause = if obstacle == Some(Obstacle::Unreadable) {
                RETRY_AFTER_MAX
            } else {
                self.backoff.next_pause()
            };
            self.retry_at = Instant::now() + pause;
            let has_later = self
                .retried
                .last_key_value()
                .is_some_and(|(id, _)| *id > last);
            self.retry_after_id = if has_later { last } else { 0 };
        }
        let is_left_behind = self
            .retried
            .first_key_value()
            .is_some_and(|(id, _)| *id <= self.left_behind_id());
        if is_left_behind && !is_retry {
            (self.retry_at, self.retry_after_id) = (Instant::now(), 0);
        }
        None
    }
}

/// Returns the first ID of a list that has messages and an ID that none of them exceeds, if this node leads its set.
pub(super) fn led_ids(handle: &SetHandle, list: OutgoingList) -> Option<(u64, u64)> {
    handle.with(|replica| {
        replica
            .machine()
            .lists()
            .outgoing_ids(list)
            .filter(|_| replica.is_leader())
    })?
}

/// Shortens a batch to [`BATCH_BYTES_MAX`] or one message, and returns its size.
fn limit_size(batch: &mut OutgoingBatch) -> u32 {
    let mut bytes = 0_u32;
    let fitting = batch.messages.iter().take_while(|message| {
        let total = bytes
            .saturating_add(message.size)
            .saturating_add(MESSAGE_BYTES);
        let fits = bytes == 0 || total <= BATCH_BYTES_MAX.get();
        bytes = if fits { total } else { bytes };
        fits
    });
    let count = fitting.count();
    batch.messages.truncate(count);
    bytes
}
