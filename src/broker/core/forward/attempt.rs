//! Sends a routed batch to its queues, and reports the results to the broker set that has its list.
//!
//! A dead letter that a queue does not store in time moves to the list for that queue, and so do the later ones
//! for it. Any other message that is not stored stays in its list.
//!
//! Invariant: no message is sent to a queue, or moves to its list, past an earlier one that the queue holds up. From level 9 on, each
//! publish also names its predecessor, so that the queue refuses it if it has refused that one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout, timeout_at};

use leveret_base::{Feature, Limit, QueueId, SetId, SourceSequence};
use leveret_control::SetHandle;
use leveret_queue::batch::PublishOptions;
use leveret_queue::set::{
    Command, DeadLetter, DiscardReason, ForwardReport, ForwardResult, ForwardedPublish, Forwarding,
    OutgoingBatch, OutgoingList, TargetLists, TargetName, WhenFull,
};
use leveret_topology::route::QueueTarget;
use leveret_topology::{Principal, Topology};

use super::dead_letter_rules::is_at_least_once;
use super::routing::{Routed, RoutedMessage, list_target};
use super::sender::{Sender, place};
use super::{has_failed_over, may_refuse};
use crate::node::Broker;
use crate::node::caller::Caller;
use crate::node::forwarding::Obstacle;
use crate::node::replies::ReplyMessage;
use crate::publish::confirms::PublishResult;
use crate::publish::context::ClientContext;
use crate::publish::outgoing::OwnedMessage;
use crate::publish::routes::{group_by_set, split_by};

/// The longest time for which one target holds up the messages for others, both before and after a batch is sent.
const TARGET_WAIT_MAX: Limit<Duration> =
    Limit::new(Duration::from_secs(1), Duration::from_millis(5));
/// The wait for the results of a list that has only one target. Afterwards, the task checks that its messages still need that target.
const RESULT_WAIT_MAX: Duration = Duration::from_secs(60);
/// A batch ends early once its copies for all targets have this size.
const SENT_BYTES_MAX: Limit<usize> = Limit::new(8 << 20, 1);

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
    /// The reason why it has been given up, at least for one of its queues.
    discarded: Option<DiscardReason>,
}

impl MessageOutcome {
    /// Returns the reason why it stays in its list, if later messages for the same queue must not pass it.
    pub fn target_obstacle(&self) -> Option<Obstacle> {
        let obstacle = self.obstacle.filter(|_| self.result.is_none());
        obstacle.filter(|obstacle| !matches!(obstacle, Obstacle::NoRoute | Obstacle::Unreadable))
    }

    fn hold_up(&mut self, queue: QueueId, obstacle: Obstacle) {
        self.pending.push(queue);
        self.obstacle.get_or_insert(obstacle);
    }
}

/// A publish of the message with the index `message` in the batch.
struct SentMessage {
    message: usize,
    index: usize,
    set: SetId,
    queues: Vec<QueueId>,
    when_full: WhenFull,
}

/// What the earlier messages of a batch mean for the next one.
#[derive(Default)]
struct Predecessors {
    /// The last ID that was sent to each partition.
    sent: BTreeMap<(QueueId, SetId), u64>,
    /// The queues that one of them could not be sent to.
    held_up: BTreeSet<QueueId>,
}

/// One attempt to forward a batch.
pub(super) struct Attempt<'a> {
    pub node: &'a Arc<Broker>,
    pub handle: &'a SetHandle,
    pub list: OutgoingList,
    pub batch: &'a OutgoingBatch,
    /// The name under which targets know the batch's IDs.
    pub source: u128,
    pub lists: &'a TargetLists,
    /// A message up to this ID that can be neither routed nor read gives up its place, because it would hold its targets' floor down.
    pub left_behind_id: u64,
    /// The messages that this task has tried before, each with the queues that have stored it.
    pub retried: &'a BTreeMap<u64, Vec<QueueId>>,
}

impl Attempt<'_> {
    /// Returns the outcomes of the batch's first messages, and sends them to their set. `memory` is held until they have been sent.
    pub async fn run(
        &self,
        routed: Vec<Routed>,
        memory: Option<SemaphorePermit<'_>>,
    ) -> Vec<MessageOutcome> {
        let congested = self.await_targets(&routed).await;
        let mut sender = Sender::new(self.node, !self.list.is_committed());
        let (mut outcomes, sent) = self.send_all(&mut sender, routed, &congested);
        drop(memory);
        self.await_results(&mut sender, &sent).await;
        for publish in sent {
            let outcome = &mut outcomes[publish.message];
            let result = sender.result(publish.index);
            if matches!(result, PublishResult::Refused(_)) && publish.when_full == WhenFull::Drop {
                outcome.discarded = Some(DiscardReason::TargetFull);
            }
            match self.obstacle_after(result, &publish) {
                Some(obstacle) => publish
                    .queues
                    .iter()
                    .for_each(|queue| outcome.hold_up(*queue, obstacle)),
                None => outcome.stored_by.extend(publish.queues),
            }
        }
        let mut may_move = true;
        for (letter, outcome) in self.batch.messages.iter().zip(&mut outcomes) {
            self.choose_result(letter, outcome, may_move);
            outcome
                .discarded
                .inspect(|reason| self.log_discarded(*reason));
            may_move &= outcome.target_obstacle().is_none();
        }
        self.report(&outcomes);
        outcomes
    }

    /// Whether a message can move to the list of a target.
    fn may_set_aside(&self) -> bool {
        self.list.target.is_none() && !self.list.is_committed()
    }

    /// Whether earlier messages wait for this queue, so that a new one must follow them.
    fn has_waiting(&self, queue: QueueId) -> bool {
        self.may_set_aside() && self.lists.waiting.contains_key(&queue)
    }

    /// Waits briefly for the end of the targets' switches, and for room in their outboxes. Returns the sets that have had no room.
    async fn await_targets(&self, routed: &[Routed]) -> BTreeSet<SetId> {
        let (topology, deadline) = (self.node.topology(), Instant::now() + TARGET_WAIT_MAX.get());
        let mut queues: BTreeSet<QueueId> =
            routed.iter().flat_map(Routed::queues).copied().collect();
        queues.retain(|queue| !self.has_waiting(*queue));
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
        let (mut before, is_at_least_once) = (
            Predecessors::default(),
            is_at_least_once(self.handle, self.list.queue),
        );
        for (letter, routed) in self.batch.messages.iter().zip(routed) {
            let mut outcome = MessageOutcome {
                stored_by: self.stored_by(letter),
                ..MessageOutcome::default()
            };
            match routed {
                Routed::Discard(reason) => outcome.discarded = Some(reason),
                Routed::Retry(obstacle) | Routed::Wait(obstacle) => {
                    outcome.obstacle = Some(obstacle)
                }
                Routed::Reply(vhost, message) => self.send_reply(&vhost, &message),
                Routed::Unrouted => {
                    self.log_unrouted();
                    outcome.result = Some(ForwardResult::Unrouted);
                }
                Routed::Queues(routed) => {
                    let targets = self.open_targets(
                        letter,
                        &routed,
                        (congested, &before.held_up),
                        &mut outcome,
                    );
                    before.held_up.extend(&outcome.pending);
                    let when_full = match routed.preferred_set {
                        Some(_) => WhenFull::Store,
                        None if routed.retains || is_at_least_once => WhenFull::Wait,
                        None => WhenFull::Drop,
                    };
                    routed
                        .trace
                        .iter()
                        .filter(|_| !targets.is_empty())
                        .for_each(|trace| trace.record(self.node));
                    for (set, queues) in self.group(&routed, &targets) {
                        let mut publish = SentMessage {
                            message: outcomes.len(),
                            index: 0,
                            set,
                            queues,
                            when_full,
                        };
                        publish.index =
                            self.send(sender, (letter.id, &routed), &publish, &mut before);
                        sent.push(publish);
                        bytes += routed.message.body_size() + routed.message.properties.0.len();
                    }
                }
            }
            outcomes.push(outcome);
            if bytes >= SENT_BYTES_MAX.get() {
                break;
            }
        }
        sender.flush();
        (outcomes, sent)
    }

    /// Returns the queues that an earlier attempt has reached.
    fn stored_by(&self, letter: &DeadLetter) -> Vec<QueueId> {
        if self.list.target.is_some() {
            return Vec::new();
        }
        let recorded = || {
            self.handle
                .with(|replica| replica.machine().lists().dead_letter_accepted_by(letter))
        };
        self.retried
            .get(&letter.id)
            .cloned()
            .or_else(recorded)
            .unwrap_or_default()
    }

    /// Appends one publish in the form of the cluster's feature level, and returns its index.
    fn send(
        &self,
        sender: &mut Sender<'_>,
        (number, routed): (u64, &RoutedMessage),
        &SentMessage {
            set,
            ref queues,
            when_full,
            ..
        }: &SentMessage,
        before: &mut Predecessors,
    ) -> usize {
        let (mut options, message) = (routed.options, &routed.message);
        if !routed.keys.caches.is_empty() {
            routed
                .keys
                .select_cache(&mut options.identity, &message.properties, queues);
        }
        let source = self.source;
        let (sequence, floor) = (SourceSequence { source, number }, self.lists.floor(queues));
        if !self.node.has(Feature::OrderedForwarding) {
            let is_committed = when_full == WhenFull::Store;
            options.identity.sequence = Some(sequence);
            options.identity.forwarding = Some(Forwarding {
                floor,
                is_committed,
            });
            return sender.send(set, queues, options, &message.parts());
        }
        options.identity.sequence = None;
        let with_predecessor =
            |&queue| (queue, before.sent.insert((queue, set), number).unwrap_or(0));
        let publish = ForwardedPublish {
            sequence,
            floor,
            origin: self.handle.outbox().set(),
            round: self.lists.round,
            queues: queues.iter().map(with_predecessor).collect(),
            when_full,
            options: (options != PublishOptions::default()).then(|| Box::new(options)),
            size: u32::try_from(message.body_size()).unwrap_or(u32::MAX),
            slot: 0,
            whole_size: 0,
        };
        sender.forward(set, publish, &message.parts())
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
        (congested, held_up): (&BTreeSet<SetId>, &BTreeSet<QueueId>),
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
                    || self.has_waiting(queue)
                {
                    Obstacle::Paused(queue)
                } else if full_sets.contains(&set)
                    || self.node.alarms.are_all_disks_full()
                    || (set == self.node.cluster.local() && self.node.alarms.own().disk)
                {
                    Obstacle::DiskAlarm(queue)
                } else if congested.contains(&set) {
                    Obstacle::Unresponsive(queue)
                } else if held_up.contains(&queue) {
                    Obstacle::Paused(queue)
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
        let is_alone = |queue| is_retried && may_refuse(self.node, queue);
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
        if timeout(TARGET_WAIT_MAX.get(), sender.await_results())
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
            let has_moved = |topology: &Topology| {
                sent.iter()
                    .any(|publish| has_failed_over(topology, publish.set, &publish.queues))
            };
            tokio::select! {
                _ = timeout(RESULT_WAIT_MAX, sender.await_results()) => {}
                () = self.node.topology().until(has_moved) => {}
            }
        }
        sender.give_up();
    }

    /// Returns the reason why the queues of a publish may still need its message.
    fn obstacle_after(&self, result: PublishResult, publish: &SentMessage) -> Option<Obstacle> {
        let queue = publish.queues[0];
        match result {
            PublishResult::Stored | PublishResult::Duplicate => None,
            // Only a queue's own refusal proves that a dead letter cannot be delivered.
            PublishResult::Refused(_) if publish.when_full == WhenFull::Drop => None,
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
    fn choose_result(&self, letter: &DeadLetter, outcome: &mut MessageOutcome, may_move: bool) {
        let is_left_behind =
            letter.id <= self.left_behind_id && outcome.target_obstacle().is_none();
        if outcome.obstacle.is_none() {
            let discarded = outcome
                .discarded
                .filter(|_| self.node.has(Feature::FailedMessagesStay));
            outcome
                .result
                .get_or_insert(discarded.map_or(ForwardResult::Finished, ForwardResult::Discarded));
        } else if is_left_behind {
            outcome.result = match self.list.target {
                None => Some(ForwardResult::Waits {
                    targets: vec![(TargetName::UNKNOWN, TargetName::UNKNOWN)],
                    is_stored_elsewhere: false,
                }),
                Some(TargetName::UNKNOWN) => None,
                Some(_) => Some(ForwardResult::Unrouted),
            };
        } else if may_move
            && self.may_set_aside()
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

    /// Sends the outcomes to the list's set. No client waits for those of a transaction.
    fn report(&self, outcomes: &[MessageOutcome]) {
        let ids = self.batch.messages.iter().map(|letter| letter.id);
        let all = Vec::from_iter(ids.zip(outcomes));
        let mut commands = Vec::new();
        for run in
            all.chunk_by(|(id, one), (next, other)| id + 1 == *next && one.result == other.result)
        {
            if let Some(result) = run[0].1.result.clone() {
                let report = ForwardReport {
                    list: self.list,
                    source: self.source,
                    first: run[0].0,
                    count: run.len() as u16,
                    result,
                };
                commands.push(Command::Forwarded(Box::new(report)));
            }
        }
        let (outbox, is_committed) = (self.handle.outbox(), self.list.is_committed());
        for command in &commands {
            match is_committed {
                true => outbox.push_deferred(command),
                false => outbox.push(command),
            };
        }
        if !is_committed || outbox.set().is_local() {
            self.handle.kick();
        }
    }
}
