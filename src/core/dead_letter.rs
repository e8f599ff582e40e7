//! The leader's side of a set's effects: dead letters are routed and published through this node's own pipes, and
//! forgotten by their queue only once they are applied where they went. At least once by construction.
//!
//! One task. Of each queue so many are under way, the rest waits in its machine; for a set that takes no more, only those
//! wait that go there. One that cannot be read is tried again. Which letters have their turn: retained.rs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::Instant;

use leveret_amqp::{ProtocolError, RawProperties};
use leveret_base::limits::RETAINED_IN_FLIGHT_MAX;
use leveret_base::{Clock, HashMap, QueueId, SetId, WallClock};
use leveret_cluster::{Event, Mailbox, ReadError, SetEffect};
use leveret_queue::batch::{self, Message, MessageFlags, MessageParts, PublishOptions};
use leveret_queue::set::{Command, DeadLetter, DeathReason};
use leveret_topology::route::{QueueTarget, RouteInput};
use leveret_topology::{QueueRecord, TopologyCommand, Traces};

use super::death::{Death, Obituary, routing_keys};
use super::node::Node;
use super::parts::drop_parts;
use super::replies::{ADDRESS_PREFIX, ReplyMessage};
use super::retained::{LetterKey, Retained};
use super::routes::{by_set, switching_version};
use super::story;
use super::wishes::group;

/// Dead letters of one queue that are under way at once.
const OF_QUEUE_MAX: usize = 512;
/// Publishes of dead letters under way to one set; what else goes there waits.
const TO_SET_MAX: usize = 1024;
/// A retained dead letter that found no queue, or one that refused it, is tried again after this long.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// One that cannot be read, for as long as the replicas that have it whole may be away.
const READ_AFTER: Duration = Duration::from_secs(15);

/// Runs until the node stops.
pub async fn run(node: Arc<Node>, effects: mpsc::Receiver<SetEffect>) {
    let worker = Worker {
        node,
        mailbox: Arc::default(),
        flights: HashMap::default(),
        waiting: BTreeMap::new(),
        retained: Retained::default(),
        ready: VecDeque::new(),
        held: BTreeMap::new(),
        paused: VecDeque::new(),
        parts_version: 0,
        events: Vec::new(),
    };
    worker.run(effects).await;
}

/// One publish of a dead letter.
#[derive(Debug)]
struct Sent {
    seq: u64,
    key: LetterKey,
    to: Vec<QueueId>,
    refused: bool,
    given_up: bool,
}

/// A dead letter under way.
#[derive(Debug)]
struct LetterUnderWay {
    letter: DeadLetter,
    retains: bool,
    left: usize,
    refused: bool,
    given_up: bool,
}

struct Worker {
    node: Arc<Node>,
    mailbox: Arc<Mailbox>,
    flights: HashMap<LetterKey, LetterUnderWay>,
    /// Per target set, in the order of the pipe.
    waiting: BTreeMap<SetId, VecDeque<Sent>>,
    retained: Retained,
    /// To be sent now.
    ready: VecDeque<(SetId, DeadLetter)>,
    /// To be sent when fewer are under way to this set.
    held: BTreeMap<SetId, VecDeque<(SetId, DeadLetter)>>,
    /// To be sent when their target queue has been switched to another set.
    paused: VecDeque<(SetId, DeadLetter)>,
    /// The version of the queues' parts by which letters are being routed.
    parts_version: u64,
    events: Vec<Event>,
}

/// What to publish.
struct Letter {
    message: Message,
    properties: RawProperties,
    exchange: Bytes,
    routing_key: Bytes,
    /// Its queue has a key of its own for it, or one before had.
    rekeyed: bool,
    sets: Vec<(SetId, Vec<QueueId>)>,
    /// The key of its message group, if a queue there needs it.
    group: u32,
    /// Whether a queue there is being switched to another set.
    switching: bool,
    /// For the trace, if it is traced.
    story: Option<story::TracedDeath>,
}

/// What is to become of a dead letter.
enum Prepared {
    /// Nothing more.
    Over,
    /// There is no queue for it.
    Nowhere,
    /// It cannot be read now.
    Unreadable,
    Letter(Box<Letter>),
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
            let due = self.retained.next();
            tokio::select! {
                effect = effects.recv() => match effect {
                    Some(SetEffect::DeadLetter(set, letter)) => self.hear(set, &letter),
                    Some(SetEffect::QueueGone(queue)) => self.queue_gone(queue).await,
                    None => return,
                },
                () = self.mailbox.ready() => self.settle(),
                () = until(due) => self.try_again(),
                () = self.node.cluster.topology.changed_since(version), if !self.paused.is_empty() => {}
            }
            if effects.is_empty() && self.node.cluster.effects.take_missed() {
                self.ask_again();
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

    /// Some effects did not fit the channel; the state has them all.
    fn ask_again(&mut self) {
        let node = Arc::clone(&self.node);
        for (set, handle) in node.cluster.sets() {
            let pending = handle.with(|replica| match replica.leads() {
                true => replica.machine().pending_dead_letters(),
                false => Vec::new(),
            });
            for letter in pending.unwrap_or_default() {
                self.hear(set, &letter);
            }
        }
    }

    fn hear(&mut self, set: SetId, letter: &DeadLetter) {
        self.retained.hear((set, letter.queue, letter.id));
        self.begin_next(set, letter.queue);
    }

    /// Takes the next letters of a queue from its machine, if it has some and there is room.
    fn begin_next(&mut self, set: SetId, queue: QueueId) {
        // The smaller of the two bounds says whether there can be room at all.
        if self.retained.wanted(set, queue, OF_QUEUE_MAX).is_none() {
            return;
        }
        let max = match self.record(queue) {
            Some(record) if record.retains_dead_letters() => RETAINED_IN_FLIGHT_MAX,
            _ => OF_QUEUE_MAX,
        };
        let Some((last, room)) = self.retained.wanted(set, queue, max) else {
            return;
        };
        // Another leader sees to what is left; if this node leads again, it is told of it again.
        let next = self.node.cluster.set(set).and_then(|handle| {
            handle.with(|replica| match replica.leads() {
                true => replica.machine().dead_letters_after(queue, last, room),
                false => Vec::new(),
            })
        });
        let next = next.unwrap_or_default();
        let ids: Vec<u64> = next.iter().map(|letter| letter.id).collect();
        self.retained.begin(set, queue, &ids, room);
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
        if let Err(error) = self.node.cluster.ask_topology(&delete).await {
            tracing::warn!(%queue, %error, "a deleted queue stays in the topology");
        }
    }

    /// Publishes a dead letter to wherever it has not gone yet.
    async fn send(&mut self, set: SetId, letter: DeadLetter) {
        let key = (set, letter.queue, letter.id);
        let record = self.record(letter.queue);
        let prepared = match &record {
            Some(record) => self.prepare(set, record, &letter).await,
            None => Prepared::Over,
        };
        let mut flight = LetterUnderWay {
            letter,
            retains: record.is_some_and(|record| record.retains_dead_letters()),
            left: 0,
            refused: false,
            given_up: false,
        };
        match prepared {
            Prepared::Over => {}
            Prepared::Nowhere => flight.refused = true,
            Prepared::Unreadable => return self.retained.again(key, Instant::now() + READ_AFTER),
            Prepared::Letter(ready) => {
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
                flight.left = self.publish(key, &ready, flight.retains);
            }
        }
        if flight.left == 0 {
            self.landed(key, &flight);
        } else {
            self.flights.insert(key, flight);
        }
    }

    /// Whether what goes there must wait. Only while something of this is under way, of whose end it will hear.
    fn is_full(&self, to: SetId) -> bool {
        let waiting = self.waiting.get(&to).map_or(0, VecDeque::len);
        let has_room = |to| {
            let handle = self.node.cluster.set(to);
            handle.is_none_or(|handle| handle.outbox().has_room())
        };
        waiting >= TO_SET_MAX || (waiting > 0 && !has_room(to))
    }

    /// Every publish of it is through.
    fn landed(&mut self, key: LetterKey, flight: &LetterUnderWay) {
        let (set, queue, id) = key;
        if flight.retains && (flight.refused || flight.given_up) {
            return self.retained.again(key, Instant::now() + RETRY_AFTER);
        }
        if flight.given_up {
            return self.ready.push_back((set, flight.letter));
        }
        let told = self.node.cluster.set(set).map_or(0, |handle| {
            let told = handle.push(&Command::DeadLettered { queue, id });
            handle.kick();
            told.seq
        });
        self.retained.end(key, told);
        self.begin_next(set, queue);
    }

    /// Tries what is due, unless it has gone; what another node sees to by now is looked at again.
    fn try_again(&mut self) {
        for key in self.retained.due(Instant::now()) {
            let (set, queue, id) = key;
            let found = self.node.cluster.set(set).and_then(|handle| {
                handle.with(|replica| {
                    let next = replica.machine().dead_letters_after(queue, id - 1, 1);
                    let letter = next.first().copied().filter(|letter| letter.id == id);
                    (letter, replica.leads())
                })
            });
            match found {
                Some((Some(letter), true)) => self.ready.push_back((set, letter)),
                Some((Some(_), false)) => {
                    self.retained.again(key, Instant::now() + RETRY_AFTER);
                }
                Some((None, _)) | None => {
                    self.retained.end(key, 0);
                    self.begin_next(set, queue);
                }
            }
        }
    }

    fn settle(&mut self) {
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
                Event::GivenUp(set, seq) => {
                    let sent = self.waiting.get_mut(&set).into_iter().flatten();
                    for sent in sent.take_while(|sent| sent.seq <= seq) {
                        sent.given_up = true;
                    }
                }
                Event::Applied(set, seq) => self.applied(set, seq),
                Event::Deliver(..)
                | Event::Lost(_)
                | Event::Skipped(..)
                | Event::Cancelled(_)
                | Event::TimedOut(_)
                | Event::Redeemed(..)
                | Event::Recalled(_)
                | Event::Available(_)
                | Event::Repeats(..) => {}
            }
        }
        self.events = events;
    }

    fn applied(&mut self, set: SetId, seq: u64) {
        while let Some(waiting) = self.waiting.get_mut(&set)
            && waiting.front().is_some_and(|sent| sent.seq <= seq)
            && let Some(sent) = waiting.pop_front()
        {
            let Some(flight) = self.flights.get_mut(&sent.key) else {
                continue;
            };
            flight.left -= 1;
            flight.refused |= sent.refused;
            flight.given_up |= sent.given_up;
            if flight.retains && !sent.refused && !sent.given_up {
                for queue in sent.to {
                    self.retained.taken(sent.key, queue);
                }
            }
            if flight.left == 0
                && let Some(flight) = self.flights.remove(&sent.key)
            {
                self.landed(sent.key, &flight);
            }
        }
        if !self.is_full(set)
            && let Some(held) = self.held.remove(&set)
        {
            // They are older than what is ready of their queues.
            let younger = std::mem::replace(&mut self.ready, held);
            self.ready.extend(younger);
        }
    }

    /// One publish per set; per queue where each queue's word counts. How many.
    fn publish(&mut self, key: LetterKey, letter: &Letter, retains: bool) -> usize {
        let parts = MessageParts {
            flags: MessageFlags {
                died: true,
                rekeyed: letter.rekeyed,
                traced: letter.message.flags.traced,
            },
            exchange: &letter.exchange,
            routing_key: &letter.routing_key,
            blind_keys: &letter.message.blind_keys,
            properties: &letter.properties.0,
            body: std::slice::from_ref(&letter.message.body),
        };
        let options = PublishOptions {
            ttl: None,
            priority: letter.properties.priority(),
            delay: None,
            key: None,
            group: letter.group,
        };
        letter.story.iter().for_each(|story| story.note(&self.node));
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
                if to.iter().all(|queue| self.retained.has_taken(key, *queue)) {
                    continue;
                }
                let pushed = handle.publish(&self.mailbox, to, options, &parts);
                count += 1;
                self.waiting.entry(*set).or_default().push_back(Sent {
                    seq: pushed.seq,
                    key,
                    to: to.to_vec(),
                    refused: false,
                    given_up: false,
                });
            }
            handle.kick();
        }
        count
    }

    /// Reads a dead letter and finds where it goes.
    async fn prepare(&self, set: SetId, record: &QueueRecord, letter: &DeadLetter) -> Prepared {
        let cluster = &self.node.cluster;
        let target = record.dead_letter_for(letter.reason).cloned();
        let (Some(target), Some(handle)) = (target, cluster.set(set)) else {
            return Prepared::Over;
        };
        let position = letter.position;
        let payload = match handle.load(position).await {
            Ok(payload) => payload,
            // Nobody has it any more.
            Err(ReadError::Gone) => return Prepared::Over,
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
        };
        let mut obituary = Obituary::write(&message, &death);
        let headers = RawProperties(message.properties.clone()).headers();
        let keys = match &target.routing_key {
            Some(key) => {
                message.flags.rekeyed = true;
                message.blind_keys.clear();
                vec![Bytes::copy_from_slice(key.as_bytes())]
            }
            None => {
                let mut keys = routing_keys(&message, headers.as_ref());
                keys.extend(message.blind_keys.iter().cloned());
                keys
            }
        };
        let exchange = target.exchange.to_string();
        let routed = self.route(record, &exchange, &keys, &obituary, letter.reason);
        let (found, sets, traces, groups) = routed.unwrap_or_default();
        let routing_key = keys.into_iter().next().unwrap_or_default();
        let exchange = Bytes::from(exchange);
        if exchange.is_empty() && routing_key.starts_with(ADDRESS_PREFIX) {
            let reply = ReplyMessage {
                address: &routing_key,
                routing_key: &routing_key,
                properties: &obituary.properties.0,
                body: std::slice::from_ref(&message.body),
            };
            let (vhost, mailbox) = (&record.vhost, &self.mailbox);
            let (_, set) = self.node.send_reply(mailbox, vhost, &reply);
            if let Some(handle) = set.and_then(|set| self.node.cluster.set(set)) {
                handle.kick();
            }
            return Prepared::Over;
        }
        let story = story::TracedDeath::new(
            &self.node,
            record,
            (&mut message.flags, &mut obituary.properties),
            traces,
            letter.reason,
            (&target.exchange, &routing_key),
            &sets,
        );
        if sets.is_empty() {
            story.iter().for_each(|story| story.note(&self.node));
            // What would only go round in a circle is dropped.
            return if found {
                Prepared::Over
            } else {
                Prepared::Nowhere
            };
        }
        let targets = sets.iter().flat_map(|(_, queues)| queues.iter().copied());
        let switching = cluster
            .topology
            .read(|topology| switching_version(topology, targets));
        Prepared::Letter(Box::new(Letter {
            switching: switching.is_some(),
            rekeyed: message.flags.rekeyed,
            group: if groups {
                group(&obituary.properties)
            } else {
                0
            },
            message,
            properties: obituary.properties,
            exchange,
            routing_key,
            sets,
            story,
        }))
    }

    fn unreadable(
        &self,
        set: SetId,
        record: &QueueRecord,
        error: &dyn std::fmt::Display,
    ) -> Prepared {
        tracing::error!(%set, queue = record.name, %error, "a dead letter cannot be read now");
        self.node.stats.unreadable.inc();
        Prepared::Unreadable
    }

    /// Whether any queue was found, and those that do not begin a cycle; and whether one needs its group.
    fn route(
        &self,
        record: &QueueRecord,
        exchange: &str,
        keys: &[Bytes],
        obituary: &Obituary,
        reason: DeathReason,
    ) -> Result<(bool, Vec<(SetId, Vec<QueueId>)>, Traces, bool), ProtocolError> {
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let mut targets: Vec<QueueTarget> = Vec::new();
        let (found, traces, groups) = self.node.cluster.topology.read(|topology| {
            let input = RouteInput {
                vhost: &record.vhost,
                exchange: exchange.as_bytes(),
                keys: &keys,
                properties: &obituary.properties,
                dice: rand::random(),
            };
            topology.route(&input, &mut targets)?;
            let found = !targets.is_empty();
            targets.retain(|target| {
                let name = topology
                    .queue_by_id(target.queue)
                    .map(|record| &*record.name);
                name.is_some_and(|name| !obituary.cycles(name, reason))
            });
            let traces = topology.traces(&record.vhost, exchange, &targets);
            let groups = topology.needs_group(&targets);
            Ok::<_, ProtocolError>((found, traces, groups))
        })?;
        Ok((found, by_set(&targets), traces, groups))
    }
}

async fn until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
