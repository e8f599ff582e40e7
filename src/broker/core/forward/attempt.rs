//! Sends a routed batch to its queues, and reports the results to the broker set that has its list.
//!
//! From feature level 8 on, a dead letter that a queue does not store in time moves to the list for that queue, and so do the later ones
//! for it. Any other message that is not stored stays in its list.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout, timeout_at};

use leveret_base::{Feature, QueueId, SetId, SourceSequence};
use leveret_cluster::SetHandle;
use leveret_queue::set::{
    Command, DeadLetter, ForwardReport, ForwardResult, Forwarding, OutgoingBatch, OutgoingList,
    TargetName,
};
use leveret_topology::route::QueueTarget;
use leveret_topology::{Principal, Topology};

use super::dead_letter_rules::is_at_least_once;
use super::may_refuse;
use super::routing::{Routed, RoutedMessage, list_target};
use super::sender::{Sender, place};
use crate::node::Broker;
use crate::node::caller::Caller;
use crate::node::forwarding::Obstacle;
use crate::node::replies::ReplyMessage;
use crate::publish::confirms::PublishResult;
use crate::publish::context::ClientContext;
use crate::publish::outgoing::OwnedMessage;
use crate::publish::routes::{group_by_set, split_by};

/// The longest time for which one target holds up the messages for others, both before and after a batch is sent.
const TARGET_WAIT_MAX: Duration = Duration::from_secs(1);
/// The wait for the results of a list that has only one target. Afterwards, the task checks that its messages still need that target.
const RESULT_WAIT_MAX: Duration = Duration::from_secs(60);
/// A batch ends early once its copies for all targets have this size.
const SENT_BYTES_MAX: usize = 8 << 20;

/// The outcome of one message.
#[derive(Default)]
pub(super) struct MessageOutcome {
    /// The result for its set. Without one, the message stays in its list.
    pub result: Option<ForwardResult>,
    /// The first reason why a queue has not stored it.
    pub obstacle: Option<Obstacle>,
    /// The queues that need it no more.
    pub stored_by: Vec<QueueId>,
    /// The queues that still need it.
    pending: Vec<QueueId>,
}

impl MessageOutcome {
    fn hold_up(&mut self, queue: QueueId, obstacle: Obstacle) {
        self.pending.push(queue);
        self.obstacle.get_or_insert(obstacle);
    }
}

/// A publish of the message with the index `message` in the batch.
struct SentMessage {
    message: usize,
    index: usize,
    queues: Vec<QueueId>,
    retains: bool,
}

/// One attempt to forward a batch.
pub(super) struct Attempt<'a> {
    pub node: &'a Arc<Broker>,
    pub handle: &'a SetHandle,
    pub list: OutgoingList,
    pub batch: &'a OutgoingBatch,
    /// The messages that this task has tried before, each with the queues that have stored it.
    pub retried: &'a BTreeMap<u64, Vec<QueueId>>,
}

impl Attempt<'_> {
    /// Returns the outcomes of the batch's first messages, once their set has applied them. `memory` is held until they have been sent.
    pub async fn run(
        &self,
        routed: Vec<Routed>,
        memory: Option<SemaphorePermit<'_>>,
    ) -> Vec<MessageOutcome> {
        let congested = self.await_targets(&routed).await;
        let mut sender = Sender::new(self.node, self.list.queue.committed_target().is_none());
        let (mut outcomes, sent) = self.send_all(&mut sender, routed, &congested);
        drop(memory);
        self.await_results(&mut sender, &sent).await;
        for publish in sent {
            let outcome = &mut outcomes[publish.message];
            match self.obstacle_after(sender.result(publish.index), &publish) {
                Some(obstacle) => publish
                    .queues
                    .iter()
                    .for_each(|queue| outcome.hold_up(*queue, obstacle)),
                None => outcome.stored_by.extend(publish.queues),
            }
        }
        outcomes
            .iter_mut()
            .for_each(|outcome| self.choose_result(outcome));
        self.report(&outcomes).await;
        outcomes
    }

    /// Whether a message can move to the list of a target.
    fn may_set_aside(&self) -> bool {
        self.batch.source.is_some()
            && self.list.target.is_none()
            && self.list.queue.committed_target().is_none()
    }

    /// Whether earlier messages wait for this queue, so that a new one must follow them.
    fn has_waiting(&self, topology: &Topology, queue: QueueId) -> bool {
        self.may_set_aside()
            && self.batch.heads.len() > 1
            && list_target(topology, queue)
                .is_some_and(|target| self.batch.head(Some(target)).is_some())
    }

    /// Waits briefly for the end of the targets' switches, and for room in their outboxes. Returns the sets that have had no room.
    async fn await_targets(&self, routed: &[Routed]) -> BTreeSet<SetId> {
        let (topology, deadline) = (self.node.topology(), Instant::now() + TARGET_WAIT_MAX);
        let queues = routed.iter().flat_map(|routed| match routed {
            Routed::Queues(routed) => &routed.queues[..],
            _ => &[],
        });
        let mut queues: BTreeSet<QueueId> = queues.copied().collect();
        topology.read(|topology| queues.retain(|queue| !self.has_waiting(topology, *queue)));
        let switched = topology.until(|topology| {
            !queues
                .iter()
                .any(|queue| topology.queue_table().is_switching(*queue))
        });
        drop(timeout_at(deadline, switched).await);
        let sets: BTreeSet<SetId> = topology.read(|topology| {
            let records = queues
                .iter()
                .filter_map(|queue| topology.queue_by_id(*queue));
            records.flat_map(|record| record.active_sets()).collect()
        });
        let mut congested = BTreeSet::new();
        for handle in sets
            .into_iter()
            .filter_map(|set| self.node.cluster.set(set))
        {
            if self.node.forwarding.is_stalled(handle)
                || timeout_at(deadline, handle.outbox().wait_for_room())
                    .await
                    .is_err()
            {
                self.node.forwarding.mark_slow(handle);
                congested.insert(handle.outbox().set());
            }
        }
        congested
    }

    fn send_all(
        &self,
        sender: &mut Sender<'_>,
        routed: Vec<Routed>,
        congested: &BTreeSet<SetId>,
    ) -> (Vec<MessageOutcome>, Vec<SentMessage>) {
        let _publishing = self.node.topology().publishing();
        self.node.cluster.reroute_publishes();
        let (mut outcomes, mut sent, mut bytes) = (Vec::new(), Vec::new(), 0);
        for (letter, routed) in self.batch.messages.iter().zip(routed) {
            let mut outcome = MessageOutcome {
                stored_by: self.stored_by(letter),
                ..MessageOutcome::default()
            };
            match routed {
                Routed::Discard => {}
                Routed::Retry(obstacle) | Routed::Wait(obstacle) => {
                    outcome.obstacle = Some(obstacle)
                }
                Routed::Reply(vhost, message) => self.send_reply(&vhost, &message),
                Routed::Unrouted => {
                    self.log_unrouted();
                    outcome.result = Some(ForwardResult::Unrouted);
                }
                Routed::Queues(mut routed) => {
                    self.add_number(letter, &mut routed);
                    let targets = self.open_targets(letter, &routed, congested, &mut outcome);
                    routed
                        .trace
                        .iter()
                        .filter(|_| !targets.is_empty())
                        .for_each(|trace| trace.record(self.node));
                    for (set, queues) in self.group(&routed, &targets) {
                        let mut options = routed.options;
                        if !routed.keys.caches.is_empty() {
                            routed.keys.select_cache(
                                &mut options.identity,
                                &routed.message.properties,
                                &queues,
                            );
                        }
                        options
                            .identity
                            .forwarding
                            .iter_mut()
                            .for_each(|forwarding| forwarding.floor = self.floor(&queues));
                        let index = sender.send(set, &queues, options, &routed.message.parts());
                        sent.push(SentMessage {
                            message: outcomes.len(),
                            index,
                            queues,
                            retains: routed.retains,
                        });
                        bytes += routed.message.body_size() + routed.message.properties.0.len();
                    }
                }
            }
            outcomes.push(outcome);
            if bytes >= SENT_BYTES_MAX {
                break;
            }
        }
        sender.flush();
        (outcomes, sent)
    }

    fn log_unrouted(&self) {
        if let Some(messages) = self.node.forwarding.unrouted_logged.count(Instant::now()) {
            let source = self
                .node
                .record_of(self.list.queue)
                .map(|record| record.title());
            tracing::warn!(
                source,
                messages,
                "a queue was deleted or unbound while messages waited for it; those that another queue has received are not routed again"
            );
        }
    }

    /// Returns the queues that an earlier attempt has reached. Below feature level 8, they could not recognise a repeat.
    fn stored_by(&self, letter: &DeadLetter) -> Vec<QueueId> {
        if self.list.target.is_some() {
            return Vec::new();
        }
        let recorded = || {
            self.handle
                .with(|replica| replica.machine().dead_letter_accepted_by(letter))
        };
        self.retried
            .get(&letter.id)
            .cloned()
            .or_else(recorded)
            .unwrap_or_default()
    }

    fn add_number(&self, letter: &DeadLetter, routed: &mut RoutedMessage) {
        if let Some(source) = self.batch.source {
            let (identity, is_committed) =
                (&mut routed.options.identity, routed.preferred_set.is_some());
            identity.sequence = Some(SourceSequence {
                source,
                number: letter.id,
            });
            identity.forwarding = Some(Forwarding {
                floor: 0,
                is_committed,
            });
        }
    }

    fn floor(&self, queues: &[QueueId]) -> u64 {
        if self.list.target.is_none() && self.batch.heads.len() == 1 {
            return self.batch.floor(&[]);
        }
        let targets: Option<Vec<_>> = self.node.topology().read(|topology| {
            queues
                .iter()
                .map(|queue| list_target(topology, *queue))
                .collect()
        });
        targets.map_or(0, |targets| self.batch.floor(&targets))
    }

    /// Pairs each of these queues with the one whose list it shares, unless one has been deleted. The queues of a broker set stall and
    /// recover together, and separate lists would write a message once for each. Only a queue that may be full needs its own list.
    fn propose_lists(&self, queues: &[QueueId]) -> Option<Vec<(TargetName, TargetName)>> {
        let mut shared = BTreeMap::new();
        let lists = queues.iter().map(|&queue| {
            let (name, set) = self.node.topology().read(|topology| {
                Some((
                    list_target(topology, queue)?,
                    topology.queue_by_id(queue)?.home,
                ))
            })?;
            let list = if may_refuse(self.node, queue) {
                name
            } else {
                *shared.entry(set).or_insert(name)
            };
            Some((name, list))
        });
        lists.collect()
    }

    /// Returns the partitions that a message can be sent to now, and notes the queues that hold it up.
    fn open_targets(
        &self,
        letter: &DeadLetter,
        routed: &RoutedMessage,
        congested: &BTreeSet<SetId>,
        outcome: &mut MessageOutcome,
    ) -> Vec<QueueTarget> {
        let full_sets = self.node.alarms.full_sets();
        self.node.topology().read(|topology| {
            let queues = routed
                .queues
                .iter()
                .copied()
                .filter(|queue| !outcome.stored_by.contains(queue));
            let (queues, deleted): (Vec<_>, Vec<_>) =
                queues.partition(|queue| topology.queue_by_id(*queue).is_some());
            // The next attempt routes the message again.
            deleted
                .into_iter()
                .for_each(|queue| outcome.hold_up(queue, Obstacle::Paused(queue)));
            let mut targets = place(
                self.node,
                topology,
                queues.into_iter(),
                routed.preferred_set,
                (letter.id, &routed.options),
            );
            targets.retain(|&QueueTarget { queue, set }| {
                let obstacle = if routed.is_postponed
                    || topology.queue_table().is_switching(queue)
                    || self.has_waiting(topology, queue)
                {
                    Obstacle::Paused(queue)
                } else if full_sets.contains(&set)
                    || self.node.alarms.are_all_disks_full()
                    || (set == self.node.cluster.local() && self.node.alarms.own().disk)
                {
                    Obstacle::DiskAlarm(queue)
                } else if congested.contains(&set) {
                    Obstacle::Unresponsive(queue)
                } else {
                    return true;
                };
                outcome.hold_up(queue, obstacle);
                false
            });
            targets
        })
    }

    /// Returns the queues of each publish. A queue whose refusal matters gets a publish of its own, so that it holds up no others.
    fn group(&self, routed: &RoutedMessage, targets: &[QueueTarget]) -> Vec<(SetId, Vec<QueueId>)> {
        let sets = group_by_set(targets);
        if targets.len() == 1 {
            return sets;
        }
        let is_retried = routed.retains && routed.preferred_set.is_none();
        let is_alone = |queue| {
            !self.node.has(Feature::ReportsOfMissedQueues)
                || (is_retried && may_refuse(self.node, queue))
        };
        split_by(&sets, |queue| {
            (
                routed.keys.caches.get(queue),
                Some(*queue).filter(|queue| is_alone(*queue)),
            )
        })
    }

    fn send_reply(&self, vhost: &str, message: &OwnedMessage) {
        let (address, body) = (
            &message.routing_key,
            Vec::from_iter(message.body.iter().map(|part| &part[..])),
        );
        let mut context =
            ClientContext::new(Caller::new(self.node, Principal::operator(), ""), None);
        context.send_reply(
            vhost,
            &ReplyMessage {
                address,
                routing_key: address,
                properties: &message.properties.0,
                body: &body,
            },
        );
        context.flush_commands();
    }

    async fn await_results(&self, sender: &mut Sender<'_>, sent: &[SentMessage]) {
        if timeout(TARGET_WAIT_MAX, sender.await_results())
            .await
            .is_ok()
        {
            return;
        }
        if !self.may_set_aside() {
            let unanswered = sent
                .iter()
                .find(|publish| sender.result(publish.index) == PublishResult::Unknown);
            let obstacle = unanswered.map(|publish| Obstacle::Unresponsive(publish.queues[0]));
            self.node
                .forwarding
                .report((self.handle.outbox().set(), self.list), obstacle);
            if self.batch.source.is_none() {
                // The target could not recognise a repeat.
                return sender.await_results().await;
            }
            drop(timeout(RESULT_WAIT_MAX, sender.await_results()).await);
        }
        sender.give_up();
    }

    /// Returns the reason why the queues of a publish may still need its message.
    fn obstacle_after(&self, result: PublishResult, publish: &SentMessage) -> Option<Obstacle> {
        let queue = publish.queues[0];
        match result {
            PublishResult::Stored | PublishResult::Duplicate => None,
            // Only a queue's own refusal proves that a dead letter cannot be delivered.
            PublishResult::Refused(_)
                if !publish.retains && !is_at_least_once(self.handle, self.list.queue) =>
            {
                None
            }
            PublishResult::Refused(full) => {
                let record = self.node.record_of(full.unwrap_or(queue));
                // The queue has dead-lettered the message, and would do so again at every retry.
                if publish.queues.len() == 1
                    && record
                        .as_ref()
                        .is_some_and(|record| self.node.queue_config(record).dead_letters_refused())
                {
                    return None;
                }
                if let Some((record, refusals)) =
                    record.zip(self.node.forwarding.refused_logged.count(Instant::now()))
                {
                    let (vhost, queue) = (&*record.vhost, &*record.name);
                    tracing::warn!(
                        vhost,
                        queue,
                        refusals,
                        "a queue refused a dead letter or a delayed message; it will be retried"
                    );
                }
                Some(Obstacle::Full(full.unwrap_or(queue)))
            }
            PublishResult::Misrouted | PublishResult::Dropped => Some(Obstacle::Paused(queue)),
            PublishResult::Unknown => Some(Obstacle::Unresponsive(queue)),
        }
    }

    /// Finishes a message, or moves it to the lists of the queues that hold it up. New lists need new pages, so they wait for disk space.
    fn choose_result(&self, outcome: &mut MessageOutcome) {
        if outcome.obstacle.is_none() {
            outcome.result.get_or_insert(ForwardResult::Finished);
        } else if self.may_set_aside()
            && !outcome.pending.is_empty()
            && !self.node.alarms.are_all_disks_full()
            && let Some(targets) = self.propose_lists(&outcome.pending)
        {
            outcome.result = Some(ForwardResult::Waits {
                targets,
                is_stored_elsewhere: !outcome.stored_by.is_empty(),
            });
        }
    }

    /// Sends the outcomes to the list's set, and waits until it has applied them.
    async fn report(&self, outcomes: &[MessageOutcome]) {
        let (all, queue): (Vec<_>, _) = (
            self.batch
                .messages
                .iter()
                .map(|letter| letter.id)
                .zip(outcomes)
                .collect(),
            self.list.queue,
        );
        let mut commands = Vec::new();
        for run in
            all.chunk_by(|(id, one), (next, other)| id + 1 == *next && one.result == other.result)
        {
            match (self.batch.source, run[0].1.result.clone()) {
                (Some(source), Some(result)) => {
                    let report = ForwardReport {
                        list: self.list,
                        source,
                        first: run[0].0,
                        count: run.len() as u16,
                        result,
                    };
                    commands.push(Command::Forwarded(Box::new(report)));
                }
                (None, Some(_)) => commands.extend(
                    run.iter()
                        .map(|&(id, _)| Command::DeadLettered { queue, id }),
                ),
                // Another leader or broker set may retry the message.
                (None, None) if self.node.has(Feature::DeadLetterAcceptances) => {
                    commands.extend(run.iter().flat_map(|&(id, outcome)| {
                        let known = self.retried.get(&id).map_or(0, Vec::len);
                        outcome.stored_by[known..]
                            .iter()
                            .map(move |&target| Command::DeadLetterAccepted { queue, id, target })
                    }))
                }
                (_, None) => {}
            }
        }
        if !commands.is_empty() {
            commands
                .iter()
                .for_each(|command| _ = self.handle.push(command));
            // If the reply is lost, the next batch may repeat these messages.
            drop(self.handle.request(&Command::BARRIER).await);
        }
    }
}
