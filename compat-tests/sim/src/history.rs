//! The record of what clients did and saw, and the guarantees that it must satisfy.
//!
//! Rules about a delivery are checked when it arrives. Rules about loss are checked at the end of the run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use leveret::base::QueueId;

use crate::exemptions::Exemption;
use crate::plan::{DISCONNECTED_TIMEOUT, Plan};
use crate::stall::StallWatch;

/// The broker's clock counts whole milliseconds, and simulated hosts differ by a tick.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(5);
/// The broker's tolerance when it compares two clocks, plus a round trip.
const COMPARISON_ERROR: Duration = Duration::from_millis(50);
/// The time that a broker set may need to learn that a consumer has left.
const DEPARTURE_LAG: Duration = Duration::from_secs(1);

/// Identifies a message. Its text form is the message id and the start of the body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageId {
    pub publisher: u64,
    pub queue: usize,
    /// Rises with each new message of the publisher.
    pub number: u64,
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p{}-q{}-{}", self.publisher, self.queue + 1, self.number)
    }
}

impl MessageId {
    pub fn from_body(body: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(body.split(|byte| *byte == b' ').next()?).ok()?;
        let mut words = text.split('-');
        let publisher = words.next()?.strip_prefix('p')?.parse().ok()?;
        let queue: usize = words.next()?.strip_prefix('q')?.parse().ok()?;
        Some(Self {
            publisher,
            queue: queue.checked_sub(1)?,
            number: words.next()?.parse().ok()?,
        })
    }
}

/// A message as its publisher made it. A retry sends the same message.
#[derive(Clone, Copy, Debug)]
pub struct Message {
    pub id: MessageId,
    /// 0 in a queue without message groups or fair queuing.
    pub group: u32,
    /// 0 in a queue without priorities.
    pub priority: u8,
    pub delay: Duration,
    pub size: usize,
}

impl Message {
    pub fn body(&self) -> String {
        let id = self.id.to_string();
        let padding = " ".repeat(self.size.saturating_sub(id.len()));
        id + &padding
    }
}

/// A node's view of where a single-partition queue is placed. Equal values mean that the queue did not move in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Placement {
    pub node: usize,
    /// The node's disk and incarnation.
    pub instance: (u64, u64),
    pub version: u64,
}

/// Whether a publisher's node has learned of the queue's failover.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FailoverView {
    None,
    Known,
    /// The node knows of none, but a network partition has cut it off.
    MayHaveMissed,
}

/// The circumstances of one attempt to publish a message.
pub struct Attempt {
    /// The queue that the publisher's node knew by that name. A queue that is declared again gets a higher id.
    pub queue: Option<QueueId>,
    pub placement: Option<Placement>,
    pub failover: FailoverView,
}

struct MessageRecord {
    message: Message,
    /// Time of the first attempt.
    published: Duration,
    attempts: u32,
    /// The lowest queue id of any attempt. `None` if an attempt preceded the `declare-ok`.
    queue: Option<QueueId>,
    placement: Option<Placement>,
    failover: FailoverView,
    confirmed: Option<Duration>,
    /// Time at which an SQS sender got an error or stopped waiting.
    abandoned: Option<Duration>,
    /// Time at which a client first acknowledged the message, or received it without acks.
    consumed: Option<Duration>,
    /// Deliveries that were not marked as redelivered.
    fresh: u32,
    deliveries: u32,
    /// Deliveries from its own queue to consumers without acks.
    auto_acked: u32,
}

/// A purge or a destructive get. It may remove messages that were published before `until`.
struct Removal {
    queue: usize,
    until: Duration,
    /// Whether it also removes messages that consumers hold, as `PurgeQueue` of SQS does.
    ends_leases: bool,
}

pub struct Delivery {
    pub consumer: u64,
    pub queue: usize,
    pub id: MessageId,
    pub redelivered: bool,
    /// Whether the consumer holds the message until it calls [`History::released`].
    pub held: bool,
}

/// The first deliveries that a consumer has seen of one queue, message group and priority.
#[derive(Default)]
struct Sequence {
    /// The last message number of each publisher, and the time of its delivery.
    numbers: BTreeMap<(u64, Option<Placement>), (u64, Duration)>,
    /// The latest time of publishing, and the latest on a node that cannot have missed a failover.
    newest: Duration,
    newest_informed: Duration,
}

pub struct History {
    plan: Arc<Plan>,
    records: BTreeMap<MessageId, MessageRecord>,
    sequences: BTreeMap<(u64, usize, u32, u8), Sequence>,
    /// Unacknowledged deliveries of exclusive queues: consumer, message and group.
    held: Vec<(u64, MessageId, u32)>,
    /// Overlapping deliveries, by the consumer that was first. An overlap is legal if the broker had ended that consumer, so it
    /// becomes a violation when that consumer receives another message.
    overlaps: BTreeMap<u64, String>,
    /// Consumers that must keep receiving, with their nodes and queues.
    watched: BTreeMap<u64, ((usize, usize), StallWatch)>,
    removals: Vec<Removal>,
    /// For each queue, the last time at which a consumer without acks ended without having cancelled. It may have lost earlier messages.
    pub interrupted: BTreeMap<usize, Duration>,
    /// Queues for which a client has received `declare-ok`.
    pub declared: BTreeSet<QueueId>,
    /// Queues that a client has tried to delete, by index.
    pub deleted: BTreeMap<usize, QueueId>,
    /// The names of the queues that an operator has tried to rewind.
    pub rewound: BTreeSet<String>,
    /// Whether a node's clock has jumped, which can shorten a delay.
    pub clocks_jumped: bool,
    /// The first and the last time at which any node saw each transfer, by its ID.
    pub transfers: BTreeMap<u64, (Duration, Duration)>,
    /// The last time at which each queue had a lease pool on each node.
    pub pools: BTreeMap<(String, usize), Duration>,
    /// For each queue, the last time at which a consumer closed its connection without having cancelled.
    pub departures: BTreeMap<usize, Duration>,
    /// The node of each consumer.
    consumers: BTreeMap<u64, usize>,
    /// Number of deliveries whose order was checked.
    pub ordered: u64,
}

impl History {
    pub fn new(plan: Arc<Plan>) -> Self {
        Self {
            plan,
            records: BTreeMap::new(),
            sequences: BTreeMap::new(),
            held: Vec::new(),
            overlaps: BTreeMap::new(),
            watched: BTreeMap::new(),
            removals: Vec::new(),
            interrupted: BTreeMap::new(),
            declared: BTreeSet::new(),
            deleted: BTreeMap::new(),
            rewound: BTreeSet::new(),
            clocks_jumped: false,
            transfers: BTreeMap::new(),
            pools: BTreeMap::new(),
            departures: BTreeMap::new(),
            consumers: BTreeMap::new(),
            ordered: 0,
        }
    }

    pub fn published(&mut self, message: Message, attempt: &Attempt, now: Duration) {
        let queue = attempt.queue.filter(|id| self.declared.contains(id));
        let record = self.records.entry(message.id).or_insert(MessageRecord {
            message,
            published: now,
            attempts: 0,
            queue,
            placement: attempt.placement,
            failover: attempt.failover,
            confirmed: None,
            abandoned: None,
            consumed: None,
            fresh: 0,
            deliveries: 0,
            auto_acked: 0,
        });
        record.attempts += 1;
        record.queue = record.queue.min(queue);
    }

    /// Records that the node which confirms a message knows of a failover, so that it may have sent the message to the new partition.
    pub fn confirmed_after_failover(&mut self, id: MessageId) {
        if let Some(record) = self.records.get_mut(&id) {
            record.failover = FailoverView::Known;
        }
    }

    /// Records a confirm, and checks that the node which sent it also delivers, unless the queue `holds` new messages back.
    pub fn confirmed(
        &mut self,
        at: usize,
        id: MessageId,
        holds: bool,
        now: Duration,
    ) -> Result<(), String> {
        if let Some(record) = self.records.get_mut(&id) {
            record.confirmed.get_or_insert(now);
        }
        let watched = self.watched.iter_mut();
        for (consumer, (_, watch)) in watched.filter(|(_, one)| one.0 == (at, id.queue)) {
            if Exemption::SkipStallWhileHeld.applies_if(holds) {
                *watch = StallWatch::default();
            } else if watch.on_confirm(now) {
                *watch = StallWatch::default();
                return Err(format!(
                    "stall: n{} confirms {id} but delivers nothing to consumer {consumer}",
                    at + 1
                ));
            }
        }
        Ok(())
    }

    pub fn consumer_starts(&mut self, consumer: u64, at: usize, queue: usize) {
        self.consumers.insert(consumer, at);
        let must_receive = self.plan.only_outage && self.plan.queues[queue].serves_all();
        if !Exemption::SkipStallOfConsumer.applies_if(!must_receive) {
            self.watched
                .insert(consumer, ((at, queue), StallWatch::default()));
        }
    }

    pub fn consumer_ends(&mut self, consumer: u64) {
        self.watched.remove(&consumer);
        Exemption::OverlapWithEndedConsumer.applies_if(self.overlaps.contains_key(&consumer));
        self.held.retain(|held| held.0 != consumer);
    }

    pub fn abandoned(&mut self, id: MessageId, now: Duration) {
        if let Some(record) = self.records.get_mut(&id) {
            record.abandoned = Some(now);
        }
    }

    pub fn consumed(&mut self, id: MessageId, at: Duration) {
        if let Some(record) = self.records.get_mut(&id) {
            record.consumed = Some(record.consumed.map_or(at, |before| before.min(at)));
        }
    }

    /// Records that a consumer has settled a message.
    pub fn released(&mut self, consumer: u64, id: MessageId) {
        self.held.retain(|held| (held.0, held.1) != (consumer, id));
    }

    /// Records the start of a purge or a destructive get, and returns its number for [`Self::removal_ends`].
    pub fn removal_begins(&mut self, queue: usize) -> usize {
        let until = Duration::MAX;
        self.removals.push(Removal {
            queue,
            until,
            ends_leases: false,
        });
        self.removals.len() - 1
    }

    pub fn removal_ends_leases(&mut self, removal: usize) {
        self.removals[removal].ends_leases = true;
    }

    pub fn removal_ends(&mut self, removal: usize, until: Duration) {
        self.removals[removal].until = until;
    }

    /// Returns the placement of a message's queue when the message was first published.
    pub fn placement(&self, id: MessageId) -> Option<Placement> {
        self.records.get(&id)?.placement
    }

    pub fn priority(&self, id: MessageId) -> u8 {
        self.records
            .get(&id)
            .map_or(0, |record| record.message.priority)
    }

    /// Records a delivery without acknowledgement, and checks that each copy of the message has at most one.
    pub fn auto_acked(&mut self, id: MessageId, queue: usize) -> Result<(), String> {
        let Some(record) = self.records.get_mut(&id).filter(|_| queue == id.queue) else {
            return Ok(());
        };
        record.auto_acked += 1;
        // After a rewind, such a message may come again.
        if record.auto_acked > record.attempts
            && !Exemption::RepeatAfterRewind
                .applies_if(self.rewound.contains(&self.plan.queues[queue].name))
        {
            return Err(format!(
                "at most once: {id} came again after a delivery without acks"
            ));
        }
        Ok(())
    }

    /// Records and checks a delivery. `moved` says whether the queue may have moved since the message was published.
    pub fn delivered(
        &mut self,
        delivery: &Delivery,
        moved: bool,
        now: Duration,
    ) -> Result<(), String> {
        let (id, plan) = (delivery.id, Arc::clone(&self.plan));
        let Some(record) = self.records.get_mut(&id) else {
            return Err(format!("{id} was delivered but never published"));
        };
        record.deliveries += 1;
        if let Some((_, watch)) = self.watched.get_mut(&delivery.consumer) {
            *watch = StallWatch::default();
        }
        let queue = &plan.queues[id.queue];
        if delivery.queue != id.queue {
            // Their target may be spread or fail over, so only the pipeline checks the copies and the order of dead letters.
            let is_dead_letter = delivery.queue == plan.dead_letter_queue() && queue.dead_letters();
            return match Exemption::SkipDeadLetter.applies_if(is_dead_letter) {
                true => Ok(()),
                false => Err(format!(
                    "{id} came from {}",
                    plan.queues[delivery.queue].name
                )),
            };
        }
        let fresh = !delivery.redelivered;
        record.fresh += u32::from(fresh);
        if fresh {
            self.check_copies(id)?;
            self.check_delay(id, now)?;
            self.check_order(delivery, moved, now)?;
        }
        self.check_exclusive(delivery)
    }

    fn check_copies(&self, id: MessageId) -> Result<(), String> {
        let record = &self.records[&id];
        // `PurgeQueue` clears the deduplication IDs, so a retry after it is a new message.
        let is_duplicate = || {
            self.plan.queues[id.queue].deduplication
                && record.fresh > 1
                && !Exemption::RepeatInMissingQueue.applies_if(self.queue_was_missing(record))
                && !Exemption::RepeatAfterPurge
                    .applies_if(record.fresh as usize <= 1 + self.sqs_purges_of(id))
        };
        match record.fresh > record.attempts || is_duplicate() {
            true => Err(format!(
                "duplicate: {id} was published {} times and delivered {} times as a new message",
                record.attempts, record.fresh
            )),
            false => Ok(()),
        }
    }

    fn check_delay(&self, id: MessageId, now: Duration) -> Result<(), String> {
        let record = &self.records[&id];
        // The leader's clock measures the delay.
        let drift = self.plan.drift.iter().max().copied().unwrap_or(0);
        let due = record.published + record.message.delay * 100 / (100 + drift);
        // A transfer compares the two sets' clocks at its start, and they keep drifting until its end.
        let transfers = self
            .transfers
            .values()
            .filter(|(_, end)| drift > 0 && *end >= record.published);
        let skew: Duration = transfers
            .map(|(start, end)| COMPARISON_ERROR + (*end - *start) * drift / 100)
            .sum();
        let is_early = now + CLOCK_TOLERANCE < due
            && !Exemption::EarlyAfterTransfer.applies_if(now + CLOCK_TOLERANCE + skew >= due)
            && !Exemption::EarlyAfterClockJump.applies_if(self.clocks_jumped);
        match is_early {
            true => Err(format!("delay: {id} arrived {:?} early", due - now)),
            false => Ok(()),
        }
    }

    /// Checks that a consumer sees each publisher's messages in order, and no abandoned message behind much later ones.
    fn check_order(
        &mut self,
        delivery: &Delivery,
        moved: bool,
        now: Duration,
    ) -> Result<(), String> {
        let (id, record) = (delivery.id, &self.records[&delivery.id]);
        let queue = &self.plan.queues[id.queue];
        // A queue that may be spread keeps its order only while it stays in one set.
        if Exemption::SkipOrderOfMoved.applies_if(queue.may_lose_order() && moved)
            || Exemption::SkipOrderOfRetried.applies_if(record.attempts > 1)
            || Exemption::SkipOrderOfDelayed.applies_if(!record.message.delay.is_zero())
        {
            return Ok(());
        }
        self.ordered += 1;
        let Message {
            group, priority, ..
        } = record.message;
        let key = (delivery.consumer, id.queue, group, priority);
        let sequence = self.sequences.entry(key).or_default();
        sequence.newest = sequence.newest.max(record.published);
        if record.failover != FailoverView::MayHaveMissed {
            sequence.newest_informed = sequence.newest_informed.max(record.published);
        }
        if let Some(abandoned) = record.abandoned {
            // The old partition delivers first, with what the other side of a network partition has published to it since.
            let is_only_overtaken = record.failover == FailoverView::Known
                && sequence.newest_informed <= abandoned + DISCONNECTED_TIMEOUT;
            let later = sequence.newest.saturating_sub(abandoned);
            Exemption::SkipOrderOfAbandonedSend.count();
            let is_late = later > DISCONNECTED_TIMEOUT
                && !Exemption::OrderAcrossPartition.applies_if(is_only_overtaken)
                && !Exemption::OrderOfLateAbandonedSend.applies_if(queue.may_lose_order());
            return match is_late {
                true => Err(format!(
                    "abandoned send: {id} arrived behind a message published {later:?} after its sender gave up"
                )),
                false => Ok(()),
            };
        }
        let publisher = (
            id.publisher,
            record.placement.filter(|_| queue.may_lose_order()),
        );
        // The documented exception: a client that publishes on both sides of a network partition during a failover.
        let may_overtake = |number| {
            let later = &self.records[&MessageId { number, ..id }];
            record.failover == FailoverView::Known && later.failover == FailoverView::MayHaveMissed
        };
        // The other one: a message returns from another node's lease pool.
        let was_pooled_elsewhere = || {
            let own = self.consumers.get(&delivery.consumer);
            !queue.exclusive()
                && self.pools.iter().any(|((name, at), last)| {
                    *name == queue.name && Some(at) != own && *last >= record.published
                })
        };
        // What the broker had not yet read for a consumer that left returns without the flag `redelivered`.
        let may_have_returned = |overtaken: Duration| {
            let left = self.departures.get(&id.queue);
            !queue.exclusive() && left.is_some_and(|left| *left + DEPARTURE_LAG >= overtaken)
        };
        match sequence.numbers.insert(publisher, (id.number, now)) {
            Some((before, at))
                if before >= id.number
                    && !Exemption::OrderAcrossPartition.applies_if(may_overtake(before))
                    && !Exemption::OrderFromLeasePool.applies_if(was_pooled_elsewhere())
                    && !Exemption::OrderAfterDeparture.applies_if(may_have_returned(at)) =>
            {
                Err(format!(
                    "order: consumer {} received {id} after number {before}",
                    delivery.consumer
                ))
            }
            _ => Ok(()),
        }
    }

    /// Checks that only one consumer is active, and that only one message of a group is unacknowledged.
    fn check_exclusive(&mut self, delivery: &Delivery) -> Result<(), String> {
        let (id, consumer) = (delivery.id, delivery.consumer);
        let queue = &self.plan.queues[id.queue];
        // Consumers of a deleted queue and of its successor may overlap.
        if !queue.exclusive()
            || Exemption::SkipOverlapInDeletedQueue.applies_if(queue.deletes)
            || Exemption::SkipOverlapOfUnheld.applies_if(!delivery.held)
        {
            return Ok(());
        }
        let group = self.records[&id].message.group;
        // A purge also ends the lease of a message that is still on its way to its consumer.
        let is_purged = self.sqs_purges_of(id) > 0;
        for (holder, held, held_group) in self.held.iter().filter(|held| held.1.queue == id.queue) {
            let rule = if queue.single_active && *holder != consumer {
                "single active consumer"
            } else if queue.groups
                && *held_group == group
                && !Exemption::OverlapAfterPurge
                    .applies_if(is_purged || self.sqs_purges_of(*held) > 0)
            {
                "message group"
            } else {
                continue;
            };
            self.overlaps.entry(*holder).or_insert_with(|| {
                format!(
                    "{rule}: consumer {consumer} received {id} while consumer {holder} held {held}"
                )
            });
        }
        self.held.push((consumer, id, group));
        self.overlaps.remove(&consumer).map_or(Ok(()), Err)
    }

    /// Counts the `PurgeQueue` requests that may have taken effect after the message was first published.
    fn sqs_purges_of(&self, id: MessageId) -> usize {
        let published = self.records[&id].published;
        let purges = self.removals.iter().filter(|one| one.ends_leases);
        purges
            .filter(|one| one.queue == id.queue && published <= one.until)
            .count()
    }

    /// Whether the message may have gone to a queue that was not declared yet, or that a client then deleted.
    fn queue_was_missing(&self, record: &MessageRecord) -> bool {
        record.queue <= self.deleted.get(&record.message.id.queue).copied()
    }

    /// Messages that were confirmed before `confirmed_by`, not consumed until `consumed_by`, and may not be lost.
    pub fn outstanding(&self, confirmed_by: Duration, consumed_by: Duration) -> Vec<MessageId> {
        let all = self.unconsumed(confirmed_by, consumed_by);
        all.filter_map(|(id, excuse)| excuse.is_none().then_some(id))
            .collect()
    }

    /// Like [`Self::outstanding`], with the messages that may be lost, and the reason for that.
    pub fn unconsumed(
        &self,
        confirmed_by: Duration,
        consumed_by: Duration,
    ) -> impl Iterator<Item = (MessageId, Option<Exemption>)> {
        let unconsumed = self.records.values().filter(move |record| {
            record.confirmed.is_some_and(|at| at < confirmed_by)
                && record.consumed.is_none_or(|at| at > consumed_by)
        });
        let is_backup = consumed_by < Duration::MAX;
        unconsumed.map(move |record| (record.message.id, self.excuse_for_loss(record, is_backup)))
    }

    fn excuse_for_loss(&self, record: &MessageRecord, is_backup: bool) -> Option<Exemption> {
        let queue = record.message.id.queue;
        let removes = |one: &Removal| one.queue == queue && record.published <= one.until;
        // A consumer without acks loses the messages that its node was about to send when it failed. A restore interrupts every consumer.
        let is_interrupted = (self.plan.queues[queue].auto_ack && is_backup)
            || self.interrupted.get(&queue) >= Some(&record.published);
        if self.queue_was_missing(record) {
            Some(Exemption::LossInMissingQueue)
        } else if self.removals.iter().any(removes) {
            Some(Exemption::LossInPurge)
        } else {
            is_interrupted.then_some(Exemption::LossWithoutAcks)
        }
    }
}
