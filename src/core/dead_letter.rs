//! Runs the effects of the sets that this node leads. Dead letters are routed and published through this node's own pipes. The source queue
//! removes one only after the target has applied it, so delivery is at least once.
//!
//! One task does the work. Each queue has a bounded number of dead letters in flight, and the rest wait in its state machine. A full target
//! set delays only the dead letters bound for it. A dead letter that cannot be read is retried. `retained` decides which ones are sent
//! next.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::Instant;

use leveret_amqp::RawProperties;
use leveret_base::limits::RETAINED_IN_FLIGHT_MAX;
use leveret_base::{BrokerError, Clock, HashMap, QueueId, SetId, WallClock};
use leveret_cluster::{Event, Mailbox, ReadError, SetEffect};
use leveret_queue::batch::{self, Message, MessageFlags, MessageParts, PublishOptions};
use leveret_queue::set::{Command, DeadLetter, DeathReason};
use leveret_runtime::BoxedTask;
use leveret_topology::route::{QueueTarget, RouteInput};
use leveret_topology::{GroupUsage, QueueRecord, TopologyCommand, TraceMode};

use super::dead_letter_rules::{
    may_cycle, receive_history, retains, target_of, warn_of_missing_target,
};
use super::dead_letter_tracker::{DeadLetterKey, DeadLetterTracker};
use super::death::{DeadLetterProperties, Death, routing_keys};
use super::log_limit::LogLimit;
use super::message_trace;
use super::node::Broker;
use super::parts::drop_parts;
use super::publish_options::message_group;
use super::replies::{ADDRESS_PREFIX, ReplyMessage};
use super::routes::{group_by_set, switching_version};

/// The maximum number of dead letters of one queue in flight.
const IN_FLIGHT_PER_QUEUE_MAX: usize = 512;
/// The maximum number of dead-letter publishes in flight to one set. Further ones wait.
const IN_FLIGHT_PER_SET_MAX: usize = 1024;
/// A retained dead letter that was unroutable or rejected is retried after this delay.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// An unreadable dead letter is retried after this delay, because the replicas with an intact copy may be down for a while.
const READ_RETRY_AFTER: Duration = Duration::from_secs(15);

/// Runs until the node stops.
///
/// The future is boxed, so that this crate compiles it. The calling crate is not optimised.
#[must_use]
pub fn run(node: Arc<Broker>, effects: mpsc::Receiver<SetEffect>) -> BoxedTask {
    Box::pin(handle_effects(node, effects))
}

async fn handle_effects(node: Arc<Broker>, effects: mpsc::Receiver<SetEffect>) {
    let worker = Worker {
        node,
        mailbox: Arc::default(),
        in_flight: HashMap::default(),
        waiting: BTreeMap::new(),
        retained: DeadLetterTracker::default(),
        ready: VecDeque::new(),
        held: BTreeMap::new(),
        paused: VecDeque::new(),
        parts_version: 0,
        events: Vec::new(),
        missing_logged: LogLimit::default(),
    };
    worker.run(effects).await;
}

/// One publish of a dead letter.
#[derive(Debug)]
struct SentPublish {
    seq: u64,
    key: DeadLetterKey,
    to: Vec<QueueId>,
    refused: bool,
    outcome_unknown: bool,
}

/// A dead letter whose publishes are in flight.
#[derive(Debug)]
struct InFlightLetter {
    letter: DeadLetter,
    retains: bool,
    remaining: usize,
    refused: bool,
    outcome_unknown: bool,
}

struct Worker {
    node: Arc<Broker>,
    mailbox: Arc<Mailbox>,
    in_flight: HashMap<DeadLetterKey, InFlightLetter>,
    /// Per target set, in the order of the pipe.
    waiting: BTreeMap<SetId, VecDeque<SentPublish>>,
    retained: DeadLetterTracker,
    /// To be sent now.
    ready: VecDeque<(SetId, DeadLetter)>,
    /// Dead letters that wait for room in this target set.
    held: BTreeMap<SetId, VecDeque<(SetId, DeadLetter)>>,
    /// To be sent when their target queue has been switched to another set.
    paused: VecDeque<(SetId, DeadLetter)>,
    /// The placement version with which dead letters are being routed.
    parts_version: u64,
    events: Vec<Event>,
    missing_logged: LogLimit,
}

/// A dead letter that has been read and routed.
struct OutgoingLetter {
    message: Message,
    properties: RawProperties,
    exchange: Bytes,
    routing_key: Bytes,
    /// Whether this or an earlier dead-lettering replaced its routing key.
    rekeyed: bool,
    sets: Vec<(SetId, Vec<QueueId>)>,
    /// The key of its message group, if a target queue needs it, and whether it requests fair queuing.
    group: (u32, bool),
    /// Whether a target queue is being switched to another set.
    switching: bool,
    /// For the trace, if it is traced.
    trace: Option<message_trace::TracedDeath>,
}

/// The result of reading and routing a dead letter.
enum Prepared {
    /// Nothing is left to publish.
    Discard,
    /// There is no queue for it.
    Unroutable,
    /// It cannot be read now.
    Unreadable,
    OutgoingLetter(Box<OutgoingLetter>),
}

impl Worker {
    async fn run(mut self, mut effects: mpsc::Receiver<SetEffect>) {
        loop {
            let version = self.node.cluster.topology.version();
            while let Some((set, letter)) = self.next_ready() {
                self.send(set, letter).await;
            }
            let cluster = &self.node.cluster;
            let applied = |set| cluster.set(set).map_or(0, |set| set.outbox().applied_seq());
            self.retained.sweep(applied);
            let due = self.retained.next_retry();
            tokio::select! {
                effect = effects.recv() => match effect {
                    Some(SetEffect::DeadLetter(set, letter)) => self.add_letter(set, &letter),
                    Some(SetEffect::QueueGone(queue)) => self.queue_gone(queue).await,
                    None => return,
                },
                () = self.mailbox.ready() => self.handle_events(),
                () = until(due) => self.retry_due(),
                () = self.node.cluster.topology.changed_since(version), if !self.paused.is_empty() => {}
            }
            if effects.is_empty() && self.node.cluster.effects.take_missed() {
                self.recover_missed_effects();
            }
        }
    }

    /// The next letter to send. After a queue has moved, those that waited for it come first.
    fn next_ready(&mut self) -> Option<(SetId, DeadLetter)> {
        let version = self.node.cluster.topology.parts_version();
        if std::mem::replace(&mut self.parts_version, version) != version {
            self.paused.append(&mut self.ready);
            std::mem::swap(&mut self.paused, &mut self.ready);
        }
        self.ready.pop_front()
    }

    /// Reads the pending dead letters from the state machines, after some effects did not fit in the channel.
    fn recover_missed_effects(&mut self) {
        let node = Arc::clone(&self.node);
        for (set, handle) in node.cluster.sets() {
            let pending = handle.with(|replica| match replica.is_leader() {
                true => replica.machine().pending_dead_letters(),
                false => Vec::new(),
            });
            for letter in pending.unwrap_or_default() {
                self.add_letter(set, &letter);
            }
        }
    }

    fn add_letter(&mut self, set: SetId, letter: &DeadLetter) {
        self.retained.notify_pending((set, letter.queue, letter.id));
        self.begin_next(set, letter.queue);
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
        let max = match self.record(queue) {
            Some(record) if retains(&record) => RETAINED_IN_FLIGHT_MAX,
            _ => IN_FLIGHT_PER_QUEUE_MAX,
        };
        let Some((last, room)) = self.retained.next_fetch(set, queue, max) else {
            return;
        };
        // If leadership has moved, the new leader handles the rest. This node gets them again if it is re-elected.
        let next = self.node.cluster.set(set).and_then(|handle| {
            handle.with(|replica| match replica.is_leader() {
                true => replica.machine().dead_letters_after(queue, last, room),
                false => Vec::new(),
            })
        });
        let next = next.unwrap_or_default();
        let ids: Vec<u64> = next.iter().map(|letter| letter.id).collect();
        self.retained.start(set, queue, &ids, room);
        self.ready
            .extend(next.into_iter().map(|letter| (set, letter)));
    }

    fn record(&self, queue: QueueId) -> Option<QueueRecord> {
        let topology = &self.node.cluster.topology;
        topology.read(|topology| topology.queue_by_id(queue).cloned())
    }

    async fn queue_gone(&mut self, queue: QueueId) {
        self.node.stats.queues_deleted.inc();
        drop_parts(&self.node.cluster, queue);
        let delete = TopologyCommand::DeleteQueue { id: queue };
        if let Err(error) = self.node.cluster.submit_topology_command(&delete).await {
            tracing::warn!(%queue, %error, "failed to remove a deleted queue from the topology");
        }
    }

    /// Publishes a dead letter to the target queues that have not accepted it yet.
    async fn send(&mut self, set: SetId, letter: DeadLetter) {
        let key = (set, letter.queue, letter.id);
        let record = self.record(letter.queue);
        let prepared = match &record {
            Some(record) => self.prepare(set, record, &letter).await,
            None => Prepared::Discard,
        };
        let mut flight = InFlightLetter {
            letter,
            retains: record.as_ref().is_some_and(retains),
            remaining: 0,
            refused: false,
            outcome_unknown: false,
        };
        match prepared {
            Prepared::Discard => {}
            Prepared::Unroutable => {
                flight.refused = true;
                if let Some(record) = record.filter(|_| flight.retains) {
                    warn_of_missing_target(&self.missing_logged, &record);
                }
            }
            Prepared::Unreadable => {
                return self
                    .retained
                    .retry_at(key, Instant::now() + READ_RETRY_AFTER);
            }
            Prepared::OutgoingLetter(ready) => {
                let topology = Arc::clone(&self.node.cluster.topology);
                let _publishing = topology.publishing();
                if ready.switching || topology.parts_version() != self.parts_version {
                    return self.paused.push_back((set, letter));
                }
                let full = ready.sets.iter().map(|(to, _)| *to);
                if let Some(to) = full.into_iter().find(|to| self.is_full(*to)) {
                    self.held.entry(to).or_default().push_back((set, letter));
                    return;
                }
                flight.remaining = self.publish(key, &ready, flight.retains);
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
        let waiting = self.waiting.get(&to).map_or(0, VecDeque::len);
        let has_room = |to| {
            let handle = self.node.cluster.set(to);
            handle.is_none_or(|handle| handle.outbox().has_room())
        };
        waiting >= IN_FLIGHT_PER_SET_MAX || (waiting > 0 && !has_room(to))
    }

    /// Retries or completes a dead letter once all its publishes have a result.
    fn finish_letter(&mut self, key: DeadLetterKey, flight: &InFlightLetter) {
        let (set, queue, id) = key;
        if flight.retains && (flight.refused || flight.outcome_unknown) {
            return self.retained.retry_at(key, Instant::now() + RETRY_AFTER);
        }
        if flight.outcome_unknown {
            return self.ready.push_back((set, flight.letter));
        }
        let command = self.node.cluster.set(set).map_or(0, |handle| {
            let command = handle.push(&Command::DeadLettered { queue, id });
            handle.kick();
            command.seq
        });
        self.retained.finish(key, command);
        self.begin_next(set, queue);
    }

    /// Retries the dead letters that are due and still exist. If another node leads their set now, they are checked again later.
    fn retry_due(&mut self) {
        for key in self.retained.take_due(Instant::now()) {
            let (set, queue, id) = key;
            let found = self.node.cluster.set(set).and_then(|handle| {
                handle.with(|replica| {
                    let next = replica.machine().dead_letters_after(queue, id - 1, 1);
                    let letter = next.first().copied().filter(|letter| letter.id == id);
                    (letter, replica.is_leader())
                })
            });
            match found {
                Some((Some(letter), true)) => self.ready.push_back((set, letter)),
                Some((Some(_), false)) => {
                    self.retained.retry_at(key, Instant::now() + RETRY_AFTER);
                }
                Some((None, _)) | None => {
                    self.retained.finish(key, 0);
                    self.begin_next(set, queue);
                }
            }
        }
    }

    fn handle_events(&mut self) {
        let mut events = std::mem::take(&mut self.events);
        self.mailbox.take(&mut events);
        for event in events.drain(..) {
            match event {
                Event::Refused(set, seq) => {
                    let sent = self.waiting.get_mut(&set);
                    let at = sent.and_then(|sent| {
                        let at = sent.binary_search_by_key(&seq, |sent| sent.seq).ok()?;
                        sent.get_mut(at)
                    });
                    if let Some(sent) = at {
                        sent.refused = true;
                    }
                }
                Event::OutcomeUnknown(set, seq) => {
                    let sent = self.waiting.get_mut(&set).into_iter().flatten();
                    for sent in sent.take_while(|sent| sent.seq <= seq) {
                        sent.outcome_unknown = true;
                    }
                }
                Event::Applied(set, seq) => self.applied(set, seq),
                Event::Deliver(..)
                | Event::Lost(_)
                | Event::SkippedEntries(..)
                | Event::Cancelled(_)
                | Event::TimedOut(_)
                | Event::SettledByReceipt(..)
                | Event::Recalled(_)
                | Event::Available(_)
                | Event::Duplicate(..) => {}
            }
        }
        self.events = events;
    }

    fn applied(&mut self, set: SetId, seq: u64) {
        while let Some(waiting) = self.waiting.get_mut(&set)
            && waiting.front().is_some_and(|sent| sent.seq <= seq)
            && let Some(sent) = waiting.pop_front()
        {
            let Some(flight) = self.in_flight.get_mut(&sent.key) else {
                continue;
            };
            flight.remaining -= 1;
            flight.refused |= sent.refused;
            flight.outcome_unknown |= sent.outcome_unknown;
            if flight.retains && !sent.refused && !sent.outcome_unknown {
                for queue in sent.to {
                    self.retained.mark_accepted(sent.key, queue);
                }
            }
            if flight.remaining == 0
                && let Some(flight) = self.in_flight.remove(&sent.key)
            {
                self.finish_letter(sent.key, &flight);
            }
        }
        if !self.is_full(set)
            && let Some(held) = self.held.remove(&set)
        {
            // The held dead letters are older than the ready ones of the same queues.
            let newer = std::mem::replace(&mut self.ready, held);
            self.ready.extend(newer);
        }
    }

    /// Publishes once per set, or once per queue if each queue's result matters. Returns the number of publishes.
    fn publish(&mut self, key: DeadLetterKey, letter: &OutgoingLetter, retains: bool) -> usize {
        let parts = MessageParts {
            flags: MessageFlags {
                dead_lettered: true,
                rekeyed: letter.rekeyed,
                traced: letter.message.flags.traced,
            },
            exchange: &letter.exchange,
            routing_key: &letter.routing_key,
            bcc_keys: &letter.message.bcc_keys,
            properties: &letter.properties.0,
            body: std::slice::from_ref(&letter.message.body),
        };
        let options = PublishOptions {
            ttl: None,
            priority: letter.properties.priority(),
            delay: None,
            key: None,
            group: letter.group.0,
            fair: letter.group.1,
        };
        letter
            .trace
            .iter()
            .for_each(|trace| trace.record(&self.node));
        let mut count = 0;
        for (set, queues) in &letter.sets {
            let Some(handle) = self.node.cluster.set(*set) else {
                continue;
            };
            let each: Vec<&[QueueId]> = if retains {
                queues.chunks(1).collect()
            } else {
                vec![queues]
            };
            for to in each {
                if to
                    .iter()
                    .all(|queue| self.retained.was_accepted_by(key, *queue))
                {
                    continue;
                }
                let pushed = handle.publish(&self.mailbox, to, options, &parts);
                count += 1;
                self.waiting
                    .entry(*set)
                    .or_default()
                    .push_back(SentPublish {
                        seq: pushed.seq,
                        key,
                        to: to.to_vec(),
                        refused: false,
                        outcome_unknown: false,
                    });
            }
            handle.kick();
        }
        count
    }

    /// Reads a dead letter and routes it.
    async fn prepare(&self, set: SetId, record: &QueueRecord, letter: &DeadLetter) -> Prepared {
        let cluster = &self.node.cluster;
        let target = target_of(record, letter.reason);
        let (Some(target), Some(handle)) = (target, cluster.set(set)) else {
            return Prepared::Discard;
        };
        let position = letter.position;
        let payload = match handle.load(position).await {
            Ok(payload) => payload,
            // No copy of the message exists any more.
            Err(ReadError::Gone) => return Prepared::Discard,
            Err(error) => return self.unreadable(set, record, &error),
        };
        let mut message = match batch::message(&payload, position.slot()) {
            Ok(message) => message,
            Err(error) => return self.unreadable(set, record, &error),
        };
        let now = WallClock.now();
        let death = Death {
            queue: &record.name,
            reason: letter.reason,
            now,
            receives: receive_history(record, letter.reason, &payload),
        };
        let mut death_headers = DeadLetterProperties::record_death(&message, &death);
        let headers = RawProperties(message.properties.clone()).headers();
        let keys = match &target.routing_key {
            Some(key) => {
                message.flags.rekeyed = true;
                message.bcc_keys.clear();
                vec![Bytes::copy_from_slice(key.as_bytes())]
            }
            None => {
                let mut keys = routing_keys(&message, headers.as_ref());
                keys.extend(message.bcc_keys.iter().cloned());
                keys
            }
        };
        let exchange = target.exchange.to_string();
        let routed = self.route(record, &exchange, &keys, &death_headers, letter.reason);
        let (found, sets, traces, groups) = routed.unwrap_or_default();
        let routing_key = keys.into_iter().next().unwrap_or_default();
        let exchange = Bytes::from(exchange);
        if exchange.is_empty() && routing_key.starts_with(ADDRESS_PREFIX) {
            let reply = ReplyMessage {
                address: &routing_key,
                routing_key: &routing_key,
                properties: &death_headers.properties.0,
                body: &[&message.body],
            };
            let (vhost, mailbox) = (&record.vhost, &self.mailbox);
            let (_, set) = self.node.send_reply(mailbox, vhost, &reply);
            if let Some(handle) = set.and_then(|set| self.node.cluster.set(set)) {
                handle.kick();
            }
            return Prepared::Discard;
        }
        let trace = message_trace::TracedDeath::new(
            &self.node,
            record,
            (&mut message.flags, &mut death_headers.properties),
            traces,
            letter.reason,
            (&target.exchange, &routing_key),
            &sets,
        );
        if sets.is_empty() {
            trace.iter().for_each(|trace| trace.record(&self.node));
            // A dead letter that would only cycle is dropped.
            return if found {
                Prepared::Discard
            } else {
                Prepared::Unroutable
            };
        }
        let targets = sets.iter().flat_map(|(_, queues)| queues.iter().copied());
        let switching = cluster
            .topology
            .read(|topology| switching_version(topology, targets));
        Prepared::OutgoingLetter(Box::new(OutgoingLetter {
            switching: switching.is_some(),
            rekeyed: message.flags.rekeyed,
            group: message_group(&death_headers.properties, groups),
            message,
            properties: death_headers.properties,
            exchange,
            routing_key,
            sets,
            trace,
        }))
    }

    fn unreadable(
        &self,
        set: SetId,
        record: &QueueRecord,
        error: &dyn std::fmt::Display,
    ) -> Prepared {
        tracing::error!(%set, queue = record.name, %error, "failed to read a dead letter; it will be retried");
        self.node.stats.unreadable.inc();
        Prepared::Unreadable
    }

    /// Routes a dead letter. Returns whether any queue matched, the targets that do not form a cycle, the trace mode, and how the targets
    /// use the message group.
    fn route(
        &self,
        record: &QueueRecord,
        exchange: &str,
        keys: &[Bytes],
        death_headers: &DeadLetterProperties,
        reason: DeathReason,
    ) -> Result<(bool, Vec<(SetId, Vec<QueueId>)>, TraceMode, GroupUsage), BrokerError> {
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let mut targets: Vec<QueueTarget> = Vec::new();
        let (found, traces, groups) = self.node.cluster.topology.read(|topology| {
            let input = RouteInput {
                vhost: &record.vhost,
                exchange: exchange.as_bytes(),
                keys: &keys,
                properties: &death_headers.properties,
                random: rand::random(),
            };
            topology.route(&input, &mut targets)?;
            let found = !targets.is_empty();
            targets.retain(|target| {
                let name = topology
                    .queue_by_id(target.queue)
                    .map(|record| &*record.name);
                name.is_some_and(|name| {
                    may_cycle(record, reason) || !death_headers.would_cycle(name, reason)
                })
            });
            let traces = topology.trace_mode(&record.vhost, exchange, &targets);
            let groups = topology.group_usage(&targets);
            Ok::<_, BrokerError>((found, traces, groups))
        })?;
        Ok((found, group_by_set(&targets), traces, groups))
    }
}

async fn until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
