//! A naive reference model of the state machine. It handles one message at a time, uses only lists, and scans everything for every query.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::Meta;
use crate::set::*;
use leveret_base::*;

mod commands;
mod dispatch;
mod enqueue;
mod fair;
mod groups;
mod holders;
mod holds;
mod keys;
mod limiter;
mod observed;
mod pair;
mod part;
mod pool;
mod prepared;
mod purge;
mod queue;
mod read_ahead;
mod sources;
mod strategies;
mod tracking;
mod transactions;
pub(super) mod transfers;

use observed::ObservedEffects;
pub(super) use observed::split_runs;
pub(super) use pair::{claim_one, received};

#[derive(Clone, Debug)]
struct Message {
    position: Position,
    group: u32,
    /// Whether it joins a lane when it becomes visible.
    is_fair: bool,
    key: Option<MessageKey>,
    /// Whether the history has had it.
    is_retained: bool,
    is_postponed: bool,
    send_state: SendState,
    is_uncounted: bool,
    size: u32,
    expires: Option<u64>,
    level: u8,
    acquired: u32,
    failed: u32,
    /// The message has been leased at least once.
    delivered: bool,
    /// In a stream: its offset and arrival time.
    offset: u64,
    since: u64,
    /// A rewind restored it, and it has not been delivered since.
    replayed: bool,
    /// Number of HTTP receives, and the time of the first.
    receives: u32,
    received: u64,
    /// Once it has returned after a receive: the number of that lease, or 0 if it has been delivered since.
    tracked: Option<u64>,
    /// Its due time, if it was picked while delayed.
    due: Option<u64>,
    /// It was purged on its way to a consumer that does not acknowledge.
    purged: bool,
    annotations: Annotations,
}

impl Message {
    fn delivery(&self, consumer: ConsumerId, first_no: u64) -> Delivery {
        Delivery {
            consumer,
            first_no,
            first: self.position,
            count: 1,
            size: self.size,
            redelivered: self.acquired > 0,
            acquired: self.acquired - u32::from(self.is_uncounted),
            failed: self.failed,
            read_ahead: false,
            offset: None,
        }
    }
}

#[derive(Debug)]
struct ModelQueue {
    sources: BTreeMap<u128, sources::ModelSource>,
    rounds: BTreeMap<SetId, u64>,
    config: QueueConfig,
    /// In delivery order within a priority level: returned messages by position, then those never delivered.
    ready: Vec<Message>,
    delayed: Vec<(u64, Message)>,
    dead: Vec<(Message, DeathReason)>,
    attached: Vec<ConsumerId>,
    ring: BTreeMap<Reverse<i32>, VecDeque<ConsumerId>>,
    active: Option<ConsumerId>,
    exclusive: Option<ConsumerId>,
    last_used: u64,
    abandoned: bool,
    /// The node with which an abandoned auto-delete queue has lost its last consumer.
    failed_node: Option<PipeId>,
    /// In a stream: the next message's offset.
    next_offset: u64,
    /// Every message that became visible, in that order, with `since` set.
    retained: Vec<Message>,
    /// The messages that were to be replayed before the last rewind.
    previous_replay: Option<Vec<Position>>,
    /// The time at which retention next runs.
    retention_check_at: Option<u64>,
    /// The deduplication window.
    deduplication_keys: BTreeMap<u128, part::ModelKey>,
    sealed: bool,
    held: bool,
    holds: holds::ModelHolds,
    never_used: bool,
    moved_in: bool,
    older: Option<(u64, u64)>,
    epoch: u64,
    /// The consumer whose messages leased ahead are awaited, and until when.
    contended: Option<(ConsumerId, u64)>,
    /// Nodes to notify when a message is ready.
    waiting_nodes: BTreeMap<NodeId, PipeId>,
    /// The group of the last message taken by the current receive.
    receiving_group: Option<u32>,
    lanes: fair::ModelLanes,
    limiter: limiter::ModelLimiter,
    /// The cache, rank, name and expiry of each key of an exchange. A full cache drops the lowest rank.
    cached: BTreeSet<(u64, u64, u128, u64)>,
    pools: Vec<pool::ModelPool>,
    waiting_get: Option<(ConsumerId, NodeId, u64)>,
    gets_shared_until: u64,
    tracking: tracking::ModelTracking,
}

#[derive(Debug)]
struct ModelConsumer {
    queue: QueueId,
    config: ConsumerConfig,
    attached: bool,
    getter: bool,
    next_no: u64,
    /// In a stream.
    cursor: Option<u64>,
    /// Messages delivered without a lease and not yet reported as sent.
    in_flight: Vec<Message>,
    /// For a read-only consumer: the messages that it has read or that precede its start.
    read: Option<BTreeSet<Position>>,
    /// Number of leases allowed beyond its prefetch.
    ahead: usize,
    /// The highest delivery number that its node may have sent.
    announced: u64,
    pipe: Option<PipeId>,
}

impl ModelConsumer {
    /// Creates a holder for basic.get, pick or receive leases.
    fn getter(queue: QueueId, session: SessionId, channel: u16) -> Self {
        let config = ConsumerConfig {
            session,
            channel,
            no_ack: false,
            until_sent: false,
            keep_leases: false,
            is_mover: false,
            read_only: false,
            exclusive: false,
            priority: 0,
            credit: Credit::Prefetch(0),
            visibility: None,
            start: StreamStart::Next,
            timeout_action: None,
        };
        Self {
            queue,
            config,
            attached: false,
            getter: true,
            next_no: 1,
            cursor: None,
            in_flight: Vec::new(),
            read: None,
            ahead: 0,
            announced: 0,
            pipe: None,
        }
    }

    /// Whether it reads at its own position without removing messages.
    fn is_non_destructive(&self) -> bool {
        self.cursor.is_some() || self.read.is_some()
    }
}

#[derive(Clone, Debug)]
struct ModelLease {
    consumer: ConsumerId,
    no: u64,
    queue: QueueId,
    message: Message,
    deadline: u64,
    is_prepared: bool,
}

#[derive(Default)]
struct ReferenceModel {
    /// The index of the current entry.
    index: u64,
    /// The source, number and queue of every forwarded message that was stored.
    forwarded: Vec<(u128, u64, QueueId)>,
    now: u64,
    /// Feature level 2: unsent messages are requeued.
    second: bool,
    /// Feature level 3: read-only consumers, and leases that outlive their consumer.
    third: bool,
    /// Feature level 4: HTTP receives.
    fourth: bool,
    /// Feature level 5: message groups.
    fifth: bool,
    /// Feature level 6: ordered queue moves.
    sixth: bool,
    /// Feature level 7.
    seventh: bool,
    /// Feature level 8.
    eighth: bool,
    /// Set while a queue delivers to its movers.
    serves_movers: bool,
    /// The staged publishes, by node and incarnation.
    staged: BTreeMap<(NodeId, u64), Vec<(Position, crate::set::StagedPublish)>>,
    /// The number of committed publishes for each other set.
    committed: BTreeMap<SetId, u64>,
    /// Feature level 9.
    ninth: bool,
    /// The set for which each queue has committed publishes.
    committed_to: BTreeMap<QueueId, SetId>,
    prepared: BTreeMap<TransactionId, (LeaseSettlement, bool)>,
    decisions: BTreeSet<TransactionId>,
    /// The transactions that were asked for before their commit.
    asked: Vec<TransactionId>,
    round: u64,
    /// Set while a commit stores its publishes.
    is_committing: bool,
    /// The time of each consumer's timer. It fires even if its lease has been settled, which returns the consumer to its rotation.
    lease_timers: BTreeMap<ConsumerId, u64>,
    required_epoch: u64,
    /// The read-only consumers that got messages in this step.
    readers: BTreeSet<ConsumerId>,
    queues: BTreeMap<QueueId, ModelQueue>,
    consumers: BTreeMap<ConsumerId, ModelConsumer>,
    leases: Vec<ModelLease>,
    limits: BTreeMap<(SessionId, u16), u32>,
    opened: BTreeSet<(PipeId, SessionId)>,
    moved: BTreeSet<QueueId>,
    /// The queues that were deleted at feature level 7.
    deleted: BTreeSet<QueueId>,
    /// Each pending dead letter that a target has accepted: its queue, its ID and the target.
    accepted: BTreeSet<(QueueId, u64, QueueId)>,
    /// The dead letters of those queues.
    detached: BTreeMap<QueueId, Vec<(Message, DeathReason)>>,
    /// For each node, its incarnation and how often that has returned.
    returns: BTreeMap<NodeId, (u64, u64)>,
    seen: ObservedEffects,
}

impl ReferenceModel {
    fn resume(&mut self, now: u64) {
        if self.seventh {
            self.now = self.now.max(now);
            for q in self.queues.values_mut() {
                q.last_used = self.now;
                q.abandoned &= q.failed_node.is_none();
            }
        }
    }

    fn begin(&mut self, now: u64) {
        self.refill(now.saturating_sub(self.now));
        while let Some((at, kind, id)) = self.next_event() {
            if at > self.now {
                break;
            }
            let queue = QueueId(id);
            match kind {
                0 => {
                    let due = |l: &ModelLease| l.consumer.0 == id && l.deadline <= at;
                    self.lease_timers.remove(&ConsumerId(id));
                    let has_expired = self.leases.iter().any(|l| !l.is_prepared && due(l));
                    let deleted = has_expired.then(|| self.time_out(ConsumerId(id))).flatten();
                    self.end(ConsumerId(id), due, |model, lease| {
                        model.requeue(lease, false)
                    });
                    if let Some(deleted) = deleted {
                        self.delete(deleted);
                        self.seen.deleted.insert(deleted);
                    }
                }
                1 => {
                    let Some(q) = self.queues.get_mut(&queue) else {
                        break;
                    };
                    q.delayed.sort_by_key(|(due, m)| (*due, m.position));
                    let count = q.delayed.iter().filter(|(due, _)| *due <= at).count();
                    for (_, mut message) in q.delayed.drain(..count).collect::<Vec<_>>() {
                        if message.acquired == 0 && !message.is_retained {
                            q.assign_lane(&mut message, self.seventh);
                            q.retain_message(&mut message, self.now);
                        }
                        q.make_visible(message, self.now);
                    }
                    self.dispatch(queue);
                }
                5 => self.end_contention(queue),
                6 => self.end_pool_recall(queue, at),
                4 => {
                    self.queues
                        .get_mut(&queue)
                        .unwrap()
                        .expire_history(self.now);
                    self.dispatch(queue);
                }
                2 if self.queues[&queue].is_stream() => {
                    let (q, now) = (self.queues.get_mut(&queue).unwrap(), self.now);
                    let age = q.max_age().unwrap();
                    q.ready.retain(|m| m.since + age > now);
                    self.dispatch(queue);
                }
                2 => {
                    for level in (0..=255).rev() {
                        while let Some(index) = self.expiring(queue, level)
                            && self.queues[&queue].ready[index]
                                .expires
                                .is_some_and(|e| e <= at)
                        {
                            let message = self.take(queue, index);
                            self.dead_letter(queue, message, DeathReason::Expired);
                        }
                    }
                    self.dispatch(queue);
                }
                _ => {
                    self.delete(queue);
                    self.seen.deleted.insert(queue);
                }
            }
        }
    }

    /// Applies the timeout action of a consumer whose lease timed out.
    fn time_out(&mut self, id: ConsumerId) -> Option<QueueId> {
        let consumer = self.consumers.get(&id)?;
        let config = &self.queues.get(&consumer.queue)?.config;
        let close = match consumer
            .config
            .timeout_action
            .unwrap_or(config.timeout_action)
        {
            TimeoutAction::Close => true,
            TimeoutAction::Cancel if consumer.getter => true,
            TimeoutAction::Cancel if consumer.attached => false,
            TimeoutAction::Cancel | TimeoutAction::Nothing => return None,
        };
        let timeout = consumer.config.visibility.unwrap_or(config.visibility);
        self.seen.timed_out.push(TimedOut {
            consumer: id,
            close,
            timeout: Some(timeout),
        });
        if self.seventh && config.auto_delete && self.queues[&consumer.queue].attached == [id] {
            return None;
        }
        let auto_delete = self.queues[&consumer.queue].config.auto_delete;
        self.detach(id).filter(|_| auto_delete)
    }

    /// The earliest timer event.
    fn arm_lease_timers(&mut self) {
        self.lease_timers
            .retain(|id, _| self.consumers.contains_key(id));
        for lease in self.leases.iter().filter(|l| !l.is_prepared) {
            let at = self.lease_timers.entry(lease.consumer).or_insert(u64::MAX);
            *at = lease.deadline.min(*at);
        }
    }

    fn next_event(&mut self) -> Option<(u64, u8, u64)> {
        self.arm_lease_timers();
        let timers = self.lease_timers.iter();
        let mut events: Vec<_> = timers.map(|(id, at)| (*at, 0, id.0)).collect();
        for (id, q) in &self.queues {
            events.extend(q.contended.map(|(_, until)| (until, 5, id.0)));
            events.extend(
                q.pools
                    .iter()
                    .filter_map(|pool| Some((pool.recalled?, 6, id.0))),
            );
            events.extend(q.retention_check_at.map(|at| (at, 4, id.0)));
            events.extend(q.delayed.iter().map(|(due, _)| (*due, 1, id.0)));
            if let (Some(age), Some(oldest)) = (q.max_age(), q.ready.first()) {
                let slack = (age / 64).clamp(50, 10_000);
                events.push((oldest.since + age + slack, 2, id.0));
            }
            for level in 0..=255 {
                if let Some(index) = self.expiring(*id, level) {
                    events.extend(q.ready[index].expires.map(|at| (at, 2, id.0)));
                }
            }
            if let Some(expires) = q.config.expires
                && q.attached.is_empty()
                && !self.seventh
            {
                events.push((q.last_used + expires.0, 3, id.0));
            }
        }
        events.into_iter().min()
    }

    fn take(&mut self, queue: QueueId, index: usize) -> Message {
        let taken = self.queues.get_mut(&queue).unwrap().ready.remove(index);
        Message {
            replayed: false,
            ..taken
        }
    }

    fn dead_letter(&mut self, queue: QueueId, message: Message, reason: DeathReason) {
        let q = self.queues.get_mut(&queue).unwrap();
        if q.config.dead_letters && !q.is_stream() {
            self.seen.dead.push((queue, message.position, reason as u8));
            q.dead.push((message, reason));
        }
    }

    fn requeue(&mut self, lease: ModelLease, failed: bool) {
        let mut message = lease.message;
        let now = self.now;
        let Some(q) = self.queues.get_mut(&lease.queue) else {
            return;
        };
        if q.is_stream() {
            return;
        }

        if message.receives > 0 {
            let own = lease.consumer == receiver_of(lease.queue);
            message.tracked = match own {
                true => Some(lease.no),
                false => message.tracked.or(Some(0)),
            };
        }
        let state = std::mem::take(&mut message.send_state);
        if state != SendState::Sent {
            let competes = !q.config.single_active && !q.attached.is_empty();
            if message.acquired == 0 && (competes || state == SendState::Uncertain) {
                (message.acquired, message.is_uncounted) = (1, true);
            }
            return q.make_visible(message, now);
        }
        message.acquired += u32::from(!std::mem::take(&mut message.is_uncounted));
        message.failed += u32::from(failed);
        let every = q.config.count_every_return;
        let count = if every {
            message.acquired
        } else {
            message.failed
        };
        let limit = q
            .config
            .delivery_limit
            .filter(|limit| (every || failed) && count > *limit);
        let backoff = limit.map_or(0, |limit| (500 << (count - limit).min(20)).min(3_600_000));
        if limit.is_some() && !q.config.backs_off {
            return self.dead_letter(lease.queue, message, DeathReason::DeliveryLimit);
        }
        message.is_postponed = message.due.is_some_and(|due| due > now);
        if let Some(due) = message.due.take()
            && due > now
        {
            return q.delayed.push((due, message));
        }
        let retry = (q.config.delayed_retry)
            .filter(|retry| if failed { retry.failed } else { retry.returned });
        let wait = retry.map_or(0, |retry| {
            (retry.min.0 * u64::from(message.failed.max(1))).min(retry.max.0)
        });
        if wait.max(backoff) > 0 {
            return q.delayed.push((now + wait.max(backoff), message));
        }
        q.make_visible(message, now);
    }

    fn delete(&mut self, queue: QueueId) -> u64 {
        let pooled = self.purge_pools(queue, true);
        self.deleted.extend([queue]);
        let Some(q) = self.queues.remove(&queue) else {
            return 0;
        };
        if self.seventh {
            self.detached.insert(queue, q.dead);
        }
        self.seen.cancelled.extend(&q.attached);
        let notified = q.waiting_nodes.values();
        let notified = notified.map(|pipe| (pipe.node, pipe.incarnation, queue));
        self.seen.available.extend(notified);
        let mut touched = Vec::new();
        let ids: Vec<_> = self.consumers.keys().copied().collect();
        for id in ids {
            let count_before = self.leases.len();
            self.leases.retain(|l| l.queue != queue || l.consumer != id);
            let any_ended = self.leases.len() < count_before;
            let consumer = self.consumers.get_mut(&id).unwrap();
            if consumer.queue == queue && consumer.read.is_some() && consumer.attached {
                self.seen.cancelled.insert(id);
            }
            if consumer.queue == queue {
                consumer.attached &= consumer.getter;
                consumer.in_flight.clear();
            }
            if any_ended {
                self.return_credit(id, any_ended, &mut touched);
            }
        }
        self.consumers.remove(&receiver_of(queue));
        self.remove_idle_consumers();
        touched.retain(|other| *other != queue);
        self.dispatch_all(touched);
        pooled + q.ready.len() as u64
    }

    fn stats(&self) -> Vec<(QueueId, QueueStats)> {
        let bytes =
            |list: &mut dyn Iterator<Item = &Message>| list.map(|m| u64::from(m.size)).sum();
        let one = |(id, q): (&QueueId, &ModelQueue)| {
            let leased: Vec<_> = self.leases_of(*id).map(|l| &l.message).collect();
            let stats = QueueStats {
                ready: q.ready_count(),
                ready_bytes: bytes(&mut q.ready.iter().chain(q.pooled())),
                unsettled: leased.len() as u64,
                unsettled_bytes: bytes(&mut leased.into_iter()),
                delayed: q.delayed.len() as u64,
                dead_letters: q.dead.len() as u64,
                dead_letter_bytes: bytes(&mut q.dead.iter().map(|(message, _)| message)),
                consumers: q.attached.len() as u32,
                active: q.active,
                retained: q.retained.len() as u64,
                replayed: q.replayed_positions().len() as u64,
                reached_limit: None,
                limit_filled_at: None,
            };
            (*id, stats)
        };
        self.queues.iter().map(one).collect()
    }
}

/// Time from when a message becomes visible until retention checks it.
fn retention_delay(rewind: u64) -> u64 {
    rewind + (rewind / 64).clamp(50, 10_000)
}

/// Removes the settings that need a higher feature level.
fn supported_config(
    mut config: QueueConfig,
    [second, fourth, fifth, sixth, seventh, eighth]: [bool; 6],
) -> QueueConfig {
    if !eighth && config.keys == Some(KeyMode::RefuseDuplicates) {
        config.keys = Some(KeyMode::KeepFirst);
    }
    if !seventh || config.stream.is_some() {
        (config.limits, config.keys) = Default::default();
    }
    config.pause.0 *= u64::from(sixth);
    if !second {
        (config.retain, config.deduplication) = (None, None);
    }
    config.receive_limit = config.receive_limit.filter(|_| fourth);
    config.groups &= fifth && config.stream.is_none();
    config.fair &= sixth && !config.groups && config.stream.is_none();
    if config.groups {
        (config.max_priority, config.retain) = (None, None);
    }
    config
}
