//! Runs the effects of the sets that this node leads. Dead letters are routed and published through this node's own pipes. The source queue
//! removes one only after the target has applied it, so delivery is at least once.
//!
//! One task does the work. Each queue has a bounded number of dead letters in flight, and the rest wait in its state machine. A full target
//! set delays only the dead letters bound for it. A dead letter that cannot be read is retried. `retained` decides which ones are sent
//! next.

pub(crate) mod dead_letter_proof;
pub(crate) mod dead_letter_routing;
pub(crate) mod dead_letter_rules;
pub(crate) mod dead_letter_tracker;
pub(crate) mod delayed_routing;
mod letter_route;
mod publishing;
mod target_check;
mod tiered_letters;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;

use leveret_base::limits::RETAINED_IN_FLIGHT_MAX;
use leveret_base::{Feature, HashMap, QueueId, SetId};
use leveret_cluster::{Event, LeaseStatus, SetEffect};
use leveret_queue::set::{Command, DeadLetter};
use leveret_runtime::BoxedTask;
use leveret_topology::{Principal, QueueRecord};

use crate::dead_letter::dead_letter_proof::TopologyProof;
use crate::dead_letter::dead_letter_routing::{LetterRouter, Prepared};
use crate::dead_letter::dead_letter_rules::{retains, warn_of_missing_target};
use crate::dead_letter::dead_letter_tracker::{DeadLetterKey, DeadLetterTracker, FETCH};
use crate::dead_letter::delayed_routing::DelayedRouter;
use crate::dead_letter::letter_route::{LetterRoute, UnfinishedRoutes};
use crate::dead_letter::publishing::SentPublish;
use crate::definitions::delayed_queues::maintain_delayed_queues;
use crate::node::Broker;
use crate::node::caller::Caller;
use crate::observe::log_limit::LogLimit;
use crate::publish::confirms::PublishResult;
use crate::publish::context::ClientContext;

/// The maximum number of dead letters of one queue in flight.
const IN_FLIGHT_PER_QUEUE_MAX: usize = 512;

/// The maximum number of dead-letter publishes in flight to one set. Further ones wait.
const IN_FLIGHT_PER_SET_MAX: usize = 1024;

/// The delay before the first retry of a dead letter that was misrouted. It doubles up to [`RETRY_AFTER`].
const MISROUTED_RETRY_AFTER: Duration = Duration::from_millis(20);

/// The delay before the retry of a retained dead letter that was unroutable or rejected.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// An unreadable dead letter is retried after this delay, because the replicas with an intact copy may be down for a while.
const READ_RETRY_AFTER: Duration = Duration::from_secs(15);

/// Runs until the node stops.
///
/// The future is boxed, so that this crate compiles it at its own optimisation level.
#[must_use]
pub fn run(node: Arc<Broker>, effects: mpsc::Receiver<SetEffect>) -> BoxedTask {
    Box::pin(async move {
        tokio::select! {
            () = handle_effects(Arc::clone(&node), effects) => {}
            () = maintain_delayed_queues(node) => {}
        }
    })
}

async fn handle_effects(node: Arc<Broker>, effects: mpsc::Receiver<SetEffect>) {
    let mut worker = Worker {
        context: ClientContext::new(Caller::new(&node, Principal::operator(), ""), None),
        node,
        in_flight: HashMap::default(),
        sent: HashMap::default(),
        last_number: 0,
        sent_per_set: BTreeMap::new(),
        retained: DeadLetterTracker::default(),
        ready: VecDeque::new(),
        held: BTreeMap::new(),
        paused: VecDeque::new(),
        unfinished: UnfinishedRoutes::new(),
        proof: TopologyProof::default(),
        tiered: tiered_letters::TieredLetters::default(),
        version: 0,
        parts_version: 0,
        events: Vec::new(),
        missing_logged: LogLimit::default(),
        delayed: DelayedRouter::default(),
    };
    worker.context.publisher.require_queue(true);
    worker.run(effects).await;
}

/// A dead letter whose publishes are in flight.
#[derive(Debug)]
struct InFlightLetter {
    letter: DeadLetter,
    retains: bool,
    remaining: usize,
    /// The worst result so far.
    result: PublishResult,
    _use: leveret_cluster::QueueUse,
}

struct Worker {
    node: Arc<Broker>,
    context: ClientContext,
    in_flight: HashMap<DeadLetterKey, InFlightLetter>,
    /// The publishes in flight, by the numbers of their tickets.
    sent: HashMap<u64, SentPublish>,
    last_number: u64,
    /// How many of them were sent to each set.
    sent_per_set: BTreeMap<SetId, usize>,
    retained: DeadLetterTracker,
    /// To be sent now, if `proof` admits them.
    ready: VecDeque<(SetId, DeadLetter)>,
    /// Dead letters that wait for room in this target set. Later ones wait behind them.
    held: BTreeMap<SetId, VecDeque<(SetId, DeadLetter)>>,
    /// To be sent when their source or target queue has been switched to another set.
    paused: VecDeque<(SetId, DeadLetter)>,
    /// Those whose routing needs more slices. They count as in flight.
    unfinished: UnfinishedRoutes<(SetId, DeadLetter)>,
    proof: TopologyProof,
    tiered: tiered_letters::TieredLetters,
    /// The topology's version when the last dead letter was routed.
    version: u64,
    /// The placement version with which dead letters are being routed.
    parts_version: u64,
    events: Vec<Event>,
    missing_logged: LogLimit,
    delayed: DelayedRouter,
}

impl Worker {
    async fn run(mut self, mut effects: mpsc::Receiver<SetEffect>) {
        loop {
            let mut lease = self.node.lease_status();
            while lease.allows_service()
                && let Some((set, letter)) = self.next_ready()
            {
                self.admit(set, letter).await;
                lease = self.node.lease_status();
            }
            if let Some(((set, letter), route)) = self.unfinished.pop() {
                self.send(set, letter, route).await;
            }
            let cluster = &self.node.cluster;
            let applied = |set| cluster.set(set).map_or(0, |set| set.outbox().applied_seq());
            for (set, queue) in self.retained.sweep(applied) {
                self.add_letters((set, queue, u64::MAX));
            }
            let has_work =
                !self.unfinished.is_empty() || (lease.allows_service() && !self.ready.is_empty());
            let cluster = &self.node.cluster;
            let due = self.retained.next_retry();
            let in_progress = |set, queue| self.retained.is_in_progress(set, queue);
            tokio::select! {
                effect = effects.recv() => match effect {
                    Some(SetEffect::DeadLetters(set, queue, id)) => self.add_letters((set, queue, id)),
                    Some(SetEffect::QueueGone(set, queue)) => self.queue_gone(set, queue),
                    None => return,
                },
                () = self.context.mailbox.ready() => self.handle_events(),
                () = tokio::task::yield_now(), if has_work => {}
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => self.retry_due(),
                waited = self.proof.renew(&self.node, in_progress), if self.proof.has_waiting() => self.resume_first(waited),
                Some(fetched) = self.tiered.next() => self.resume_first(fetched),
                () = self.node.cluster.topology().changed_since(self.version), if lease.allows_service() && !self.paused.is_empty() => {}
                _ = cluster.topology_lease().wait_for(LeaseStatus::allows_service), if !lease.allows_service() => {}
            }
            if effects.is_empty() && self.node.cluster.effects().take_missed() {
                self.recover_missed_effects();
            }
        }
    }

    /// Sends a dead letter, unless it must wait for a [`TopologyProof`].
    async fn admit(&mut self, set: SetId, letter: DeadLetter) {
        let key = (set, letter.queue, letter.id);
        let has_proof =
            self.proof.covers(key) || self.node.cluster.topology_group().is_up_to_date();
        if self
            .proof
            .admit(key, has_proof || self.node.has(Feature::TopologyLeases))
        {
            self.send(set, letter, LetterRoute::new(has_proof)).await;
        }
    }

    /// The next letter to send. After a change of placement, those that waited for one come first.
    fn next_ready(&mut self) -> Option<(SetId, DeadLetter)> {
        self.version = self.node.cluster.topology().version();
        let version = self.node.cluster.topology().parts_version();
        if std::mem::replace(&mut self.parts_version, version) != version {
            self.paused.append(&mut self.ready);
            std::mem::swap(&mut self.paused, &mut self.ready);
            // A queue that has moved numbers its dead letters from the start again.
            self.proof.reset();
        }
        self.ready.pop_front()
    }

    /// Reads the pending dead letters from the state machines, and removes the deleted queues, after the channel was full.
    fn recover_missed_effects(&mut self) {
        let node = Arc::clone(&self.node);
        for (set, queue) in node.cluster.effects().take_gone_queues() {
            self.queue_gone(set, queue);
        }
        for (set, handle) in node.cluster.sets() {
            let pending = handle.with(|replica| match replica.is_leader() {
                true => replica.machine().queues_with_dead_letters().collect(),
                false => Vec::new(),
            });
            for (queue, id) in pending.unwrap_or_default() {
                self.add_letters((set, queue, id));
            }
        }
    }

    fn add_letters(&mut self, last @ (set, queue, _): DeadLetterKey) {
        self.retained.notify_pending(last);
        self.begin_next(set, queue);
    }

    /// Takes a queue's next dead letters from its state machine, if there is room.
    fn begin_next(&mut self, set: SetId, queue: QueueId) {
        // Check against the in-flight limit first, to avoid reading the record when there is no room.
        if self
            .retained
            .next_fetch(set, queue, IN_FLIGHT_PER_QUEUE_MAX)
            .is_none()
        {
            return;
        }
        let max = match self.node.record_of(queue) {
            Some(record) if retains(&record) && !record.is_delayed_queue() => {
                RETAINED_IN_FLIGHT_MAX
            }
            _ => IN_FLIGHT_PER_QUEUE_MAX,
        };
        let Some((last, room)) = self.retained.next_fetch(set, queue, max) else {
            return;
        };
        // If leadership has moved, the new leader handles the rest. This node gets them again if it is re-elected.
        let next = self.node.cluster.set(set).and_then(|handle| {
            handle.with(|replica| match replica.is_leader() {
                true => replica.machine().dead_letters_after(queue, last, room),
                false => Ok(Vec::new()),
            })
        });
        let Ok(next) = next.unwrap_or(Ok(Vec::new())) else {
            return self
                .retained
                .postpone_fetch(set, queue, Instant::now() + RETRY_AFTER);
        };
        let ids: Vec<u64> = next.iter().map(|letter| letter.id).collect();
        self.retained.start(set, queue, &ids, room);
        self.ready
            .extend(next.into_iter().map(|letter| (set, letter)));
    }

    fn queue_gone(&self, set: SetId, queue: QueueId) {
        // An interrupted move or a recovery may have left a partition behind. Its expiry says nothing about the queue.
        let record = self.node.record_of(queue);
        if record.is_some_and(|record| {
            !record.has_part_in(set)
                || (self.node.has(Feature::HomeSetDeletesQueue) && record.home != set)
        }) {
            return;
        }
        // This needs the topology's quorum, which the dead letters do not wait for.
        let caller = self.context.caller.clone();
        self.node
            .supervisor
            .spawn_cancellable("forget queue", async move {
                caller.forget_queues([queue]).await
            });
    }

    /// Publishes a dead letter to the target queues that have not accepted it yet.
    async fn send(&mut self, set: SetId, letter: DeadLetter, mut route: LetterRoute) {
        let key = (set, letter.queue, letter.id);
        if self.tiered.join(key) {
            return;
        }
        let Some(source_use) = self.node.topology().try_use(letter.queue) else {
            return self.paused.push_back((set, letter));
        };
        let accepted_by = self.node.cluster.set(set).and_then(|handle| {
            handle.with(|replica| {
                let machine = replica.machine();
                (!machine.has_moved(&letter)).then(|| machine.dead_letter_accepted_by(&letter))
            })?
        });
        let Some(accepted_by) = accepted_by else {
            return self
                .retained
                .retry_at(key, Instant::now() + MISROUTED_RETRY_AFTER);
        };
        self.retained
            .inherit_accepted(key, letter.position, accepted_by);
        let (record, retains) = self.node.topology().read(|topology| {
            match topology.queue_table().governing_queue(letter.queue) {
                Some(record) => (Some(record.clone()), retains(record)),
                // Nobody could purge the dead letters of a deleted queue, so they do not wait for a missing or full target.
                None => {
                    let deleted =
                        topology
                            .deleted_queues()
                            .source_of(letter.queue, set, letter.expired_at);
                    (deleted.cloned(), false)
                }
            }
        });
        let prepared = match &record {
            Some(record) => {
                let mut router = LetterRouter {
                    node: &self.node,
                    route: &mut route,
                    delayed: &self.delayed,
                };
                router
                    .prepare(&mut self.context, set, record, &letter)
                    .await
            }
            None if route.may_drop => Prepared::Discard,
            None => Prepared::NeedsProof,
        };
        let mut flight = InFlightLetter {
            letter,
            retains,
            remaining: 0,
            result: PublishResult::Stored,
            _use: source_use,
        };
        match prepared {
            Prepared::Discard => {}
            Prepared::Unroutable => {
                flight.result = PublishResult::Refused(None);
                if let Some(record) = record.filter(|_| flight.retains) {
                    warn_of_missing_target(&self.missing_logged, &record);
                }
            }
            Prepared::NeedsProof => return self.proof.postpone(key),
            Prepared::Postponed => return self.set_aside(key),
            Prepared::Unfinished => {
                let vhost = record.map(|record| record.vhost).unwrap_or_default();
                return self
                    .unfinished
                    .push(&vhost, letter.queue, (set, letter), route);
            }
            Prepared::Tiered(handle) => {
                return self.tiered.await_fetch(key, *handle, letter.position);
            }
            Prepared::Unreadable => {
                return self
                    .retained
                    .retry_at(key, Instant::now() + READ_RETRY_AFTER);
            }
            Prepared::Routed(ready) => {
                let targets = ready.sets.iter().flat_map(|(_, queues)| queues).copied();
                if self.node.may_have_ended(self.node.lease_status(), targets) {
                    return self.proof.postpone(key);
                }
                let topology = Arc::clone(self.node.cluster.topology());
                let _publishing = topology.publishing();
                if ready.switching || topology.parts_version() != self.parts_version {
                    return self.paused.push_back((set, letter));
                }
                self.node.cluster.reroute_publishes();
                let full = ready.sets.iter().map(|(to, _)| *to);
                if let Some(to) = full
                    .into_iter()
                    .find(|to| self.held.contains_key(to) || self.is_full(*to))
                {
                    self.held.entry(to).or_default().push_back((set, letter));
                    return;
                }
                if ready
                    .sets
                    .iter()
                    .any(|(to, _)| self.node.cluster.set(*to).is_none())
                {
                    return self.retained.retry_at(key, Instant::now() + RETRY_AFTER);
                }
                flight.remaining = self.publish(key, &ready, flight.retains);
                let mut targets = ready.sets.iter().flat_map(|(_, queues)| queues);
                if flight.remaining > 0
                    && !targets.any(|queue| self.retained.was_accepted_by(key, *queue))
                {
                    flight.result = PublishResult::Dropped;
                }
            }
        }
        if flight.remaining == 0 {
            self.finish_letter(key, &flight);
        } else {
            self.in_flight.insert(key, flight);
        }
    }

    /// Returns whether publishes to the set must wait. That is only so while this worker has one in flight there, whose completion will
    /// wake it.
    fn is_full(&self, to: SetId) -> bool {
        let waiting = self.sent_per_set.get(&to).copied().unwrap_or(0);
        let has_room = |to| {
            let handle = self.node.cluster.set(to);
            handle.is_none_or(|handle| handle.outbox().has_room())
        };
        waiting >= IN_FLIGHT_PER_SET_MAX || (waiting > 0 && !has_room(to))
    }

    /// Returns whether a dead letter is retried after a queue has refused it. The state machine may have a newer policy than the copy of
    /// the topology by which it was `retained`.
    fn keeps_refused(&self, (set, queue, _): DeadLetterKey, retained: bool) -> bool {
        let found = || {
            let handle = self.node.cluster.set(set)?;
            handle.with(|replica| Some(replica.machine().queue_config(queue)?.at_least_once))?
        };
        retained || found() == Some(true)
    }

    /// Retries or completes a dead letter once all its publishes have a result.
    fn finish_letter(&mut self, key: DeadLetterKey, flight: &InFlightLetter) {
        let (set, queue, _) = key;
        let is_delayed = |record: QueueRecord| record.is_delayed_queue();
        let retains = || self.keeps_refused(key, flight.retains);
        match flight.result {
            PublishResult::Stored | PublishResult::Duplicate => {}
            PublishResult::Refused(_) | PublishResult::Misrouted | PublishResult::Dropped
                if self.node.record_of(queue).is_some_and(is_delayed) =>
            {
                return self.set_aside(key);
            }
            // Only a queue's own refusal proves that the dead letter cannot be delivered.
            PublishResult::Refused(_) if !retains() => {}
            PublishResult::Unknown if !retains() => {
                return self.ready.push_back((set, flight.letter));
            }
            PublishResult::Misrouted | PublishResult::Dropped => {
                // The topology usually shows the target's creation, move or deletion at once.
                let delay = MISROUTED_RETRY_AFTER * (1 << self.retained.failures(key).min(8));
                return self
                    .retained
                    .retry_at(key, Instant::now() + delay.min(RETRY_AFTER));
            }
            PublishResult::Refused(_) | PublishResult::Unknown => {
                return self.retained.retry_at(key, Instant::now() + RETRY_AFTER);
            }
        }
        self.release(key);
    }

    /// Removes a dead letter that was stored or cannot be delivered from its source queue.
    fn release(&mut self, key: DeadLetterKey) {
        let (set, queue, id) = key;
        let command = self.node.cluster.set(set).map_or(0, |handle| {
            let command = handle.push(&Command::DeadLettered { queue, id });
            handle.kick();
            command.seq
        });
        self.retained.finish(key, command);
        self.begin_next(set, queue);
    }

    /// Retries a delayed message later. The exchange's other messages go ahead, because they may be for other queues.
    fn set_aside(&mut self, key: DeadLetterKey) {
        self.retained.set_aside(key, Instant::now() + RETRY_AFTER);
        self.begin_next(key.0, key.1);
    }

    fn retry_due(&mut self) {
        for key in self.retained.take_due(Instant::now()) {
            self.proof.expire(key.0, key.1);
            if key.2 == FETCH || !self.resume(key) {
                self.begin_next(key.0, key.1);
            }
        }
    }

    /// Resumes dead letters before the ready ones, which are newer.
    fn resume_first(&mut self, keys: Vec<DeadLetterKey>) {
        let newer = std::mem::take(&mut self.ready);
        let gone: Vec<_> = keys.into_iter().filter(|key| !self.resume(*key)).collect();
        self.ready.extend(newer);
        for (set, queue, _) in gone {
            self.begin_next(set, queue);
        }
    }

    /// Makes a dead letter ready again after a wait, and returns whether it still exists. If another node leads its set now, or its page
    /// cannot be read, it is checked again later.
    fn resume(&mut self, key: DeadLetterKey) -> bool {
        let (set, queue, id) = key;
        let found = self.node.cluster.set(set).and_then(|handle| {
            handle.with(|replica| {
                let next = replica.machine().dead_letters_after(queue, id - 1, 1);
                (
                    next.map(|next| next.into_iter().find(|letter| letter.id == id)),
                    replica.is_leader(),
                )
            })
        });
        match found {
            Some((Ok(Some(letter)), true)) => self.ready.push_back((set, letter)),
            Some((Ok(Some(_)) | Err(_), _)) => {
                self.retained.retry_at(key, Instant::now() + RETRY_AFTER)
            }
            Some((Ok(None), _)) | None => {
                self.retained.finish_missing(key);
                return false;
            }
        }
        true
    }

    fn handle_events(&mut self) {
        let (mut events, mut outcomes) = (std::mem::take(&mut self.events), Vec::new());
        self.context.mailbox.take(&mut events);
        for event in events.drain(..) {
            self.context
                .publisher
                .handle(&self.node.cluster, &event, |outcome| outcomes.push(outcome));
            if let Event::Rerouted(set, _) = event {
                // The dead letters that waited for room in the set have other targets now.
                self.release_held(set);
            }
        }
        self.events = events;
        for outcome in outcomes {
            for number in outcome.numbers {
                self.finish_publish(number, outcome.result);
            }
        }
        let with_room: Vec<SetId> = self
            .held
            .keys()
            .copied()
            .filter(|set| !self.is_full(*set))
            .collect();
        for set in with_room {
            self.release_held(set);
        }
    }

    fn release_held(&mut self, set: SetId) {
        if let Some(held) = self.held.remove(&set) {
            // The held dead letters are older than the ready ones of the same queues.
            let newer = std::mem::replace(&mut self.ready, held);
            self.ready.extend(newer);
        }
    }
}
