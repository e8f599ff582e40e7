//! A naive twin of the machine: message by message, lists only, every question answered by looking at everything.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::Meta;
use crate::set::*;
use leveret_base::*;

mod ahead;
mod commands;
mod groups;
mod holders;
mod pair;
mod part;
mod queue;
mod serve;

pub(super) use pair::{claim_one, received};

#[derive(Clone, Debug)]
struct Message {
    position: Position,
    group: u32,
    size: u32,
    expires: Option<u64>,
    level: u8,
    acquired: u32,
    failed: u32,
    /// Somebody has had it, or was to.
    out: bool,
    /// In a stream: its number, and when it came.
    offset: u64,
    since: u64,
    /// A rewind brought it, and nobody has got it since.
    again: bool,
    /// How often it was received without a connection, and since when.
    receives: u32,
    received: u64,
    /// Once it came back after that: by which lease, 0 if somebody has had it since.
    tracked: Option<u64>,
    /// It was chosen before it was due then.
    due: Option<u64>,
}

#[derive(Debug)]
struct TwinQueue {
    config: QueueConfig,
    /// In the order of delivery inside a level: what came back by position, then what was never out.
    ready: Vec<Message>,
    delayed: Vec<(u64, Message)>,
    dead: Vec<(Message, DeathReason)>,
    attached: Vec<ConsumerId>,
    ring: BTreeMap<Reverse<i32>, VecDeque<ConsumerId>>,
    active: Option<ConsumerId>,
    exclusive: Option<ConsumerId>,
    last_used: u64,
    /// Of a stream: the next message's number.
    next_offset: u64,
    /// Everything that became visible, in that order, with `since`.
    kept: Vec<Message>,
    /// What a rewind had brought before the last one.
    before: Option<Vec<Position>>,
    /// When what is kept is looked at.
    look: Option<u64>,
    /// What was published when, by its key.
    known: BTreeMap<u128, part::TwinKey>,
    sealed: bool,
    held: bool,
    moved_in: bool,
    epoch: u64,
    /// The consumer whose messages leased ahead are awaited, and until when.
    contended: Option<(ConsumerId, u64)>,
    /// Who is told once something is ready.
    awaited: BTreeMap<NodeId, PipeId>,
    /// Of the last message of a receive under way, its group.
    open: Option<u32>,
}

#[derive(Debug)]
struct TwinConsumer {
    queue: QueueId,
    config: ConsumerConfig,
    attached: bool,
    getter: bool,
    next_no: u64,
    /// In a stream.
    cursor: Option<u64>,
    /// Delivered without a lease, and not said to be sent.
    on_way: Vec<Message>,
    /// Of a reader of the past: what it has read, or does not want.
    read: Option<BTreeSet<Position>>,
    /// What it may have beyond its prefetch.
    ahead: usize,
}

impl TwinConsumer {
    /// Holds what is taken one by one.
    fn getter(queue: QueueId, session: SessionId, channel: u16) -> Self {
        let config = ConsumerConfig {
            session,
            channel,
            no_ack: false,
            until_sent: false,
            outlived: false,
            reads: false,
            exclusive: false,
            priority: 0,
            credit: Credit::Prefetch(0),
            visibility: None,
            start: StreamStart::Next,
            overdue: None,
        };
        Self {
            queue,
            config,
            attached: false,
            getter: true,
            next_no: 1,
            cursor: None,
            on_way: Vec::new(),
            read: None,
            ahead: 0,
        }
    }

    /// It has a place of its own, and takes nothing from anybody.
    fn is_aside(&self) -> bool {
        self.cursor.is_some() || self.read.is_some()
    }
}

#[derive(Clone, Debug)]
struct TwinLease {
    consumer: ConsumerId,
    no: u64,
    queue: QueueId,
    message: Message,
    deadline: u64,
}

/// What a step did, without the orders nobody is promised.
#[derive(Debug, Default, PartialEq)]
struct Seen {
    deliveries: BTreeMap<ConsumerId, Vec<Delivery>>,
    replies: Vec<(Source, Reply)>,
    refused: Vec<Source>,
    cancelled: BTreeSet<ConsumerId>,
    timed_out: Vec<TimedOut>,
    redeemed: Vec<(ConsumerId, u64)>,
    recalled: BTreeSet<ConsumerId>,
    available: BTreeSet<(NodeId, u64, QueueId)>,
    dead: Vec<(QueueId, Position, u8)>,
    gone: BTreeSet<QueueId>,
}

impl Seen {
    fn of(effects: &[Effect]) -> Self {
        let mut seen = Self::default();
        for effect in effects {
            match effect.clone() {
                Effect::Deliver(d) => {
                    for i in 0..d.count {
                        let first_no = d.first_no + u64::from(i);
                        let one = Delivery {
                            first_no,
                            first: d.first.plus(i),
                            count: 1,
                            offset: d.offset.map(|offset| offset + u64::from(i)),
                            ..d
                        };
                        seen.deliveries.entry(d.consumer).or_default().push(one);
                    }
                }
                Effect::Refused(source) => seen.refused.push(source),
                Effect::Reply(source, reply) => seen.replies.push((source, single(reply))),
                Effect::Available(pipe, queue) => {
                    let told = (pipe.node, pipe.incarnation, queue);
                    assert!(seen.available.insert(told), "{told:?} is told twice");
                }
                Effect::Repeats(..) => panic!("nobody wants to know"),
                Effect::Cancelled(id) => drop(seen.cancelled.insert(id)),
                Effect::TimedOut(late) => seen.timed_out.push(late),
                Effect::Redeemed(id, no) => seen.redeemed.push((id, no)),
                Effect::Recalled(id) => drop(seen.recalled.insert(id)),
                Effect::DeadLetter(d) => seen.dead.push((d.queue, d.position, d.reason as u8)),
                Effect::QueueGone(id) => drop(seen.gone.insert(id)),
            }
        }
        seen.tidy()
    }

    fn tidy(mut self) -> Self {
        self.dead.sort_unstable();
        for (_, reply) in &mut self.replies {
            if let Reply::Closed { deleted } = reply {
                deleted.sort_unstable();
            }
        }
        self
    }
}

/// Runs of received messages one by one.
pub(super) fn single(mut reply: Reply) -> Reply {
    if let Reply::Window(entries) = &mut reply {
        entries.iter_mut().for_each(|entry| entry.gaps.clear());
    }
    let Reply::Received { runs, at, ready } = reply else {
        return reply;
    };
    let ones = runs.into_iter().flat_map(|run| {
        (0..run.delivery.count).map(move |i| ReceivedRun {
            delivery: Delivery {
                first_no: run.delivery.first_no + u64::from(i),
                first: run.delivery.first.plus(i),
                count: 1,
                ..run.delivery
            },
            ..run
        })
    });
    let runs = ones.collect();
    Reply::Received { runs, at, ready }
}

#[derive(Default)]
struct Twin {
    now: u64,
    /// Whether what was not sent goes back.
    keeps: bool,
    /// Whether consumers can read the past, and leases outlive them.
    third: bool,
    /// Whether messages are received without a connection.
    fourth: bool,
    /// Whether there are message groups.
    fifth: bool,
    /// Whether queues move in order.
    sixth: bool,
    /// Who read the past in this step.
    readers: BTreeSet<ConsumerId>,
    queues: BTreeMap<QueueId, TwinQueue>,
    consumers: BTreeMap<ConsumerId, TwinConsumer>,
    leases: Vec<TwinLease>,
    limits: BTreeMap<(SessionId, u16), u32>,
    opened: BTreeSet<(PipeId, SessionId)>,
    moved: BTreeSet<QueueId>,
    /// Of each node, its incarnation and how often that came back.
    returns: BTreeMap<NodeId, (u64, u64)>,
    seen: Seen,
}

impl Twin {
    fn begin(&mut self, now: u64) {
        self.now = self.now.max(now);
        while let Some((at, kind, id)) = self.next_event() {
            if at > self.now {
                break;
            }
            let queue = QueueId(id);
            match kind {
                0 => {
                    let due = |l: &TwinLease| l.consumer.0 == id && l.deadline <= at;
                    let gone = self.time_out(ConsumerId(id));
                    self.end(ConsumerId(id), due, |twin, lease| {
                        twin.give_back(lease, false)
                    });
                    if let Some(gone) = gone {
                        self.delete(gone);
                        self.seen.gone.insert(gone);
                    }
                }
                1 => {
                    let Some(q) = self.queues.get_mut(&queue) else {
                        break;
                    };
                    q.delayed.sort_by_key(|(due, m)| (*due, m.position));
                    let count = q.delayed.iter().filter(|(due, _)| *due <= at).count();
                    for (_, message) in q.delayed.drain(..count).collect::<Vec<_>>() {
                        if message.acquired == 0 {
                            q.remember(&message, self.now);
                        }
                        q.show(message, self.now);
                    }
                    self.serve(queue);
                }
                5 => self.end_contention(queue),
                4 => {
                    self.queues.get_mut(&queue).unwrap().drop_past(self.now);
                    self.serve(queue);
                }
                2 if self.queues[&queue].is_stream() => {
                    let (q, now) = (self.queues.get_mut(&queue).unwrap(), self.now);
                    let age = q.max_age().unwrap();
                    q.ready.retain(|m| m.since + age > now);
                    self.serve(queue);
                }
                2 => {
                    for level in (0..=255).rev() {
                        while let Some(spot) = self.oldest(queue, level)
                            && self.queues[&queue].ready[spot]
                                .expires
                                .is_some_and(|e| e <= at)
                        {
                            let message = self.take(queue, spot);
                            self.retire(queue, message, DeathReason::Expired);
                        }
                    }
                    self.serve(queue);
                }
                _ => {
                    self.delete(queue);
                    self.seen.gone.insert(queue);
                }
            }
        }
    }

    /// A consumer was too slow: it may be detached for that.
    fn time_out(&mut self, id: ConsumerId) -> Option<QueueId> {
        let consumer = self.consumers.get(&id)?;
        let config = &self.queues.get(&consumer.queue)?.config;
        let close = match consumer.config.overdue.unwrap_or(config.overdue) {
            Overdue::Close => true,
            Overdue::Cancel if consumer.getter => true,
            Overdue::Cancel if consumer.attached => false,
            Overdue::Cancel | Overdue::Nothing => return None,
        };
        let timeout = consumer.config.visibility.unwrap_or(config.visibility);
        self.seen.timed_out.push(TimedOut {
            consumer: id,
            close,
            timeout,
        });
        self.detach(id)
    }

    /// The earliest thing that happens by itself.
    fn next_event(&self) -> Option<(u64, u8, u64)> {
        let mut events: Vec<_> = self
            .leases
            .iter()
            .map(|l| (l.deadline, 0, l.consumer.0))
            .collect();
        for (id, q) in &self.queues {
            events.extend(q.contended.map(|(_, until)| (until, 5, id.0)));
            events.extend(q.look.map(|at| (at, 4, id.0)));
            events.extend(q.delayed.iter().map(|(due, _)| (*due, 1, id.0)));
            if let (Some(age), Some(oldest)) = (q.max_age(), q.ready.first()) {
                let slack = (age / 64).clamp(50, 10_000);
                events.push((oldest.since + age + slack, 2, id.0));
            }
            for level in 0..=255 {
                if let Some(spot) = self.oldest(*id, level) {
                    events.extend(q.ready[spot].expires.map(|at| (at, 2, id.0)));
                }
            }
            if let Some(expires) = q.config.expires
                && q.attached.is_empty()
            {
                events.push((q.last_used + expires.0, 3, id.0));
            }
        }
        events.into_iter().min()
    }

    fn take(&mut self, queue: QueueId, spot: usize) -> Message {
        let taken = self.queues.get_mut(&queue).unwrap().ready.remove(spot);
        Message {
            again: false,
            ..taken
        }
    }

    fn retire(&mut self, queue: QueueId, message: Message, reason: DeathReason) {
        let q = self.queues.get_mut(&queue).unwrap();
        if q.config.dead_letters && !q.is_stream() {
            self.seen.dead.push((queue, message.position, reason as u8));
            q.dead.push((message, reason));
        }
    }

    fn give_back(&mut self, lease: TwinLease, failed: bool) {
        let mut message = lease.message;
        let now = self.now;
        let Some(q) = self.queues.get_mut(&lease.queue) else {
            return;
        };
        if q.is_stream() {
            return;
        }
        message.acquired += 1;
        message.failed += u32::from(failed);
        if message.receives > 0 {
            let own = lease.consumer == receiver_of(lease.queue);
            message.tracked = match own {
                true => Some(lease.no),
                false => message.tracked.or(Some(0)),
            };
        }
        let every = q.config.count_every_return;
        let count = if every {
            message.acquired
        } else {
            message.failed
        };
        if (every || failed) && q.config.delivery_limit.is_some_and(|limit| count > limit) {
            return self.retire(lease.queue, message, DeathReason::DeliveryLimit);
        }
        if let Some(due) = message.due.take()
            && due > now
        {
            return q.delayed.push((due, message));
        }
        if let Some(retry) = q.config.delayed_retry
            && (if failed { retry.failed } else { retry.returned })
        {
            let wait = (retry.min.0 * u64::from(message.failed.max(1))).min(retry.max.0);
            if wait > 0 {
                return q.delayed.push((now + wait, message));
            }
        }
        q.show(message, now);
    }

    fn enqueue(&mut self, source: Source, run: Enqueue) {
        for slot in 0..run.count {
            let sealed = self.queues.get(&run.queue).is_some_and(|q| q.sealed);
            let Some(q) = self.queues.get_mut(&run.queue).filter(|_| !sealed) else {
                if sealed || self.moved.contains(&run.queue) {
                    let seq = source.seq + u64::from(slot);
                    self.seen.refused.push(Source { seq, ..source });
                }
                continue;
            };
            let ttl = q.config.message_ttl.into_iter().chain(run.ttl).min();
            let ttl = ttl.filter(|_| !q.is_stream());
            let delay = run.delay.map_or(0, |d| d.0);
            let level = run.priority.unwrap_or(q.config.default_priority);
            let message = Message {
                position: run.first.plus(slot),
                group: if q.config.groups { run.group } else { 0 },
                size: run.size,
                expires: ttl.map(|ttl| self.now + delay + ttl.0),
                level: level.min(q.config.max_priority.unwrap_or(0)),
                acquired: 0,
                failed: 0,
                out: false,
                offset: 0,
                since: 0,
                again: false,
                receives: 0,
                received: 0,
                tracked: None,
                due: None,
            };
            let refuses = q.config.overflow != Overflow::DropHead && !q.is_stream();
            if refuses && q.refuses(run.size) {
                let dlx = q.config.overflow == Overflow::RejectPublishDlx;
                self.seen.refused.push(Source {
                    seq: source.seq + u64::from(slot),
                    ..source
                });
                if dlx {
                    self.retire(run.queue, message, DeathReason::MaxLen);
                }
                continue;
            }
            let alone = q.ready.is_empty();
            if delay == 0 {
                q.remember(&message, self.now);
            }
            if delay > 0 {
                q.delayed.push((self.now + delay, message));
            } else if alone
                && !q.is_stream()
                && let Some(id) = self.pick(run.queue)
                && !self.is_out(run.queue, message.group)
            {
                self.hand(run.queue, id, message);
            } else if alone && ttl == Some(Millis(0)) {
                self.retire(run.queue, message, DeathReason::Expired);
            } else {
                let now = self.now;
                self.queues.get_mut(&run.queue).unwrap().show(message, now);
            }
            self.serve(run.queue);
        }
    }

    fn delete(&mut self, queue: QueueId) -> u64 {
        let Some(q) = self.queues.remove(&queue) else {
            return 0;
        };
        self.seen.cancelled.extend(&q.attached);
        let told = q.awaited.values();
        let told = told.map(|pipe| (pipe.node, pipe.incarnation, queue));
        self.seen.available.extend(told);
        let mut touched = Vec::new();
        let ids: Vec<_> = self.consumers.keys().copied().collect();
        for id in ids {
            let before = self.leases.len();
            self.leases.retain(|l| l.queue != queue || l.consumer != id);
            let some = self.leases.len() < before;
            let consumer = self.consumers.get_mut(&id).unwrap();
            if consumer.queue == queue && consumer.read.is_some() && consumer.attached {
                self.seen.cancelled.insert(id);
            }
            if consumer.queue == queue && !consumer.getter {
                consumer.attached = false;
                consumer.on_way.clear();
            }
            if some {
                self.freed(id, some, &mut touched);
            }
        }
        self.consumers.remove(&receiver_of(queue));
        self.forget_idle();
        touched.retain(|other| *other != queue);
        self.serve_all(touched);
        q.ready.len() as u64
    }

    fn stats(&self) -> Vec<(QueueId, QueueStats)> {
        let bytes =
            |list: &mut dyn Iterator<Item = &Message>| list.map(|m| u64::from(m.size)).sum();
        let one = |(id, q): (&QueueId, &TwinQueue)| {
            let out: Vec<_> = self.taken(*id).map(|l| &l.message).collect();
            let stats = QueueStats {
                ready: q.ready.len() as u64,
                ready_bytes: bytes(&mut q.ready.iter()),
                unsettled: out.len() as u64,
                unsettled_bytes: bytes(&mut out.into_iter()),
                delayed: q.delayed.len() as u64,
                dead_letters: q.dead.len() as u64,
                consumers: q.attached.len() as u32,
                active: q.active,
                kept: q.kept.len() as u64,
                again: q.comes_again().len() as u64,
            };
            (*id, stats)
        };
        self.queues.iter().map(one).collect()
    }
}

/// How long after it became visible a message may come again, and is looked at.
fn past_slack(rewind: u64) -> u64 {
    rewind + (rewind / 64).clamp(50, 10_000)
}

/// What a set of the first level does with the rules of a later one.
fn known_rules(mut config: QueueConfig, [second, fourth, fifth]: [bool; 3]) -> QueueConfig {
    if !second {
        (config.keeps, config.once) = (None, None);
    }
    config.receive_limit = config.receive_limit.filter(|_| fourth);
    config.groups &= fifth && config.stream.is_none();
    if config.groups {
        (config.max_priority, config.keeps) = (None, None);
    }
    config
}
