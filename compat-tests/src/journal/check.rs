//! The rules that a journal must satisfy. [`Rule`] lists them.
//!
//! A purge, delete or rewind *affects* every message of its queue that was first sent before the operation ended. From the start of
//! the operation on, the rules about order and duplicates do not apply to such a message, and after a removal it may be missing.
//! Two records with the same time count as having happened in the order that breaks no rule.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::{ConsumerId, Delivery, Effect, Groups, Message, MessageId, Millis, NEVER};
use super::{Operation, QueueId, Records};

/// The clocks of two nodes on one host, and the test's clock, differ by less than this.
const CLOCK_TOLERANCE: Millis = 250;
/// A message is compared with this many predecessors in its group. Publishers have fewer unconfirmed messages.
const PREDECESSORS: usize = 8;

/// A guarantee of the broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// A confirmed message is delivered. If it expires or is rejected, it is delivered from the dead-letter queue.
    NoLoss,
    /// A queue delivers only what was published to it, and dead-letters only what expired or was rejected.
    NoInvention,
    /// A message arrives without the redelivered flag at most once per send, and once in a queue with deduplication.
    NoDuplicate,
    /// A consumer gets first deliveries in the order of publishing, also across a move.
    Order,
    /// An abandoned send is not enqueued behind messages that were sent after its deadline.
    AbandonedSend,
    /// A message does not overtake an earlier one of its group.
    GroupOrder,
    /// The consumers of a single-active-consumer queue get messages in order, and two of them never hold messages at the same time.
    SingleActive,
    /// A delayed message is not delivered early.
    Delay,
    /// A rewind brings back the acknowledged messages of its time span.
    Rewind,
    /// A backup contains every message that was confirmed before it started and not consumed before it ended.
    Backup,
}

/// The result of a check.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Distinct messages that were sent.
    pub sent: usize,
    /// Messages that were confirmed.
    pub confirmed: usize,
    /// Sends that were refused.
    pub refusals: u64,
    /// Messages that were sent more than once.
    pub resent: usize,
    /// Deliveries, without those from dead-letter queues.
    pub deliveries: usize,
    /// Messages that were delivered from a dead-letter queue.
    pub dead_lettered: usize,
    /// Confirmed messages that a purge or delete removed.
    pub removed: usize,
    /// Messages that rewinds had to bring back.
    pub rewound: usize,
    /// Messages that backups had to contain.
    pub backed_up: usize,
    /// The number of violations of each rule.
    pub violations: BTreeMap<Rule, usize>,
    /// The first violation of each rule in each queue.
    examples: BTreeMap<(Rule, QueueId), String>,
}

impl Summary {
    /// The number of violations of one rule.
    #[must_use]
    pub fn count(&self, rule: Rule) -> usize {
        self.violations.get(&rule).copied().unwrap_or(0)
    }

    fn violated(&mut self, rule: Rule, queue: QueueId, describe: impl FnOnce() -> String) {
        *self.violations.entry(rule).or_default() += 1;
        self.examples.entry((rule, queue)).or_insert_with(describe);
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "sent {}, confirmed {}, refusals {}, resent {}, deliveries {}, dead-lettered {}, purged or deleted {}, rewound {}, \
             checked in backups {}; lost {}, violations {} {:?}",
            self.sent,
            self.confirmed,
            self.refusals,
            self.resent,
            self.deliveries,
            self.dead_lettered,
            self.removed,
            self.rewound,
            self.backed_up,
            self.count(Rule::NoLoss),
            self.violations.values().sum::<usize>(),
            self.violations,
        )?;
        let mut examples = self.examples.iter();
        examples.try_for_each(|((rule, _), text)| write!(f, "\n  {rule:?}: {text}"))
    }
}

/// The records, with indexes.
struct View<'a> {
    records: &'a Records,
    /// Sorted by message, then by time.
    deliveries: Vec<&'a Delivery>,
    /// By queue.
    operations: Vec<Vec<Operation>>,
}

impl<'a> View<'a> {
    fn new(records: &'a Records) -> Self {
        let mut deliveries: Vec<&Delivery> = records.deliveries.iter().collect();
        deliveries.sort_by_key(|delivery| delivery.message);
        let mut operations = vec![Vec::new(); records.queues.len()];
        for operation in &records.operations {
            operations[usize::from(operation.queue.0)].push(*operation);
        }
        Self {
            records,
            deliveries,
            operations,
        }
    }

    fn messages(&self) -> impl Iterator<Item = (MessageId, &'a Message)> {
        (0..).map(MessageId).zip(&self.records.messages)
    }

    fn message(&self, id: MessageId) -> &'a Message {
        &self.records.messages[id.index()]
    }

    fn deliveries_of(&self, id: MessageId) -> &[&'a Delivery] {
        let rest = &self.deliveries[self.deliveries.partition_point(|one| one.message < id)..];
        &rest[..rest.iter().take_while(|one| one.message == id).count()]
    }

    /// The operations that affect a message and had started by `at`.
    fn affecting(&self, message: &Message, at: Millis) -> impl Iterator<Item = &Operation> {
        let sent = message.first_sent;
        let operations = self.operations[usize::from(message.queue.0)].iter();
        operations.filter(move |operation| operation.start <= at && sent <= operation.end)
    }

    fn is_affected(&self, message: &Message, at: Millis) -> bool {
        self.affecting(message, at).next().is_some()
    }

    fn may_be_removed(&self, message: &Message, at: Millis) -> bool {
        let mut operations = self.affecting(message, at);
        operations.any(|operation| operation.effect == Effect::Removes)
    }

    /// The number of copies of a message that its queue may have accepted by `at`.
    fn copies(&self, message: &Message, at: Millis) -> usize {
        let window = self.records.queue(message.queue).guarantees.deduplication;
        let remembered = |window| at + CLOCK_TOLERANCE < message.first_sent.saturating_add(window);
        match window.is_some_and(remembered) {
            true => 1,
            false => usize::from(message.sends),
        }
    }

    /// All that is known of a message, for a report.
    fn describe(&self, id: MessageId) -> String {
        let message = self.message(id);
        let deliveries = self.deliveries_of(id).iter().map(|one| {
            let kind = if one.redelivered { "re" } else { "" };
            let (consumer, at, settled) = (one.consumer.0, one.at, one.settled);
            format!("; {kind}delivered to consumer {consumer} at {at}, settled at {settled:?}")
        });
        format!(
            "message {} of {} [{:?}; sent {} times from {}, confirmed at {:?}{}]",
            id.0,
            self.records.queue(message.queue).name,
            message.properties,
            message.sends,
            message.first_sent,
            message.confirmed,
            deliveries.collect::<String>(),
        )
    }

    fn overtook(&self, later: MessageId, earlier: MessageId) -> String {
        let (later, earlier) = (self.describe(later), self.describe(earlier));
        format!("{later} overtook {earlier}")
    }
}

/// Whether a queue must deliver `earlier` before `later`, which the same publisher first sent after it.
fn precedes(earlier: &Message, later: &Message) -> bool {
    // A message that was refused or had no reply may follow those that were sent before its confirm.
    let enqueued_first = |confirmed| !earlier.retried || confirmed < later.first_sent;
    earlier.properties.delay == 0 && earlier.confirmed.is_some_and(enqueued_first)
}

pub(super) fn check(records: &Records) -> Summary {
    let view = View::new(records);
    let mut summary = Summary {
        sent: records.messages.len(),
        refusals: records.refusals,
        deliveries: records.deliveries.len(),
        ..Summary::default()
    };
    for (queue, text) in &records.invented {
        summary.violated(Rule::NoInvention, *queue, || text.clone());
    }
    for (id, message) in view.messages() {
        check_arrival(&view, id, message, &mut summary);
        check_deliveries(&view, id, message, &mut summary);
        check_rewinds(&view, id, message, &mut summary);
    }
    check_consumer_order(&view, &mut summary);
    check_queue_order(&view, &mut summary);
    check_single_holder(&view, &mut summary);
    for backup in &records.backups {
        let required = required(&view, backup.start, backup.end);
        summary.backed_up += required.len();
        for id in required.difference(&backup.restored) {
            summary.violated(Rule::Backup, view.message(*id).queue, || {
                let (start, end, message) = (backup.start, backup.end, view.describe(*id));
                format!("the backup taken from {start} to {end} lacks {message}")
            });
        }
    }
    summary
}

fn check_arrival(view: &View<'_>, id: MessageId, message: &Message, summary: &mut Summary) {
    summary.confirmed += usize::from(message.confirmed.is_some());
    summary.resent += usize::from(message.sends > 1);
    summary.dead_lettered += usize::from(message.dead_lettered.is_some());
    if message.dead_lettered.is_some() && !message.properties.expect_dead_letter {
        let describe = || format!("{} was dead-lettered", view.describe(id));
        summary.violated(Rule::NoInvention, message.queue, describe);
    }
    let arrived = match message.properties.expect_dead_letter {
        true => message.dead_lettered.is_some(),
        false => !view.deliveries_of(id).is_empty(),
    };
    if arrived || message.confirmed.is_none() {
        return;
    }
    if view.may_be_removed(message, NEVER) {
        summary.removed += 1;
    } else {
        summary.violated(Rule::NoLoss, message.queue, || view.describe(id));
    }
}

fn check_deliveries(view: &View<'_>, id: MessageId, message: &Message, summary: &mut Summary) {
    let deliveries = view.deliveries_of(id);
    let due = message.first_sent + Millis::from(message.properties.delay);
    let early = |first: &&Delivery| first.at + CLOCK_TOLERANCE < due;
    if deliveries.first().is_some_and(early) {
        summary.violated(Rule::Delay, message.queue, || view.describe(id));
    }
    let unflagged = deliveries.iter().filter(|one| !one.redelivered);
    let surplus = |(count, one): (usize, &&Delivery)| {
        count > view.copies(message, one.at) && !view.is_affected(message, one.at)
    };
    if (1..).zip(unflagged).any(surplus) {
        summary.violated(Rule::NoDuplicate, message.queue, || view.describe(id));
    }
}

fn check_rewinds(view: &View<'_>, id: MessageId, message: &Message, summary: &mut Summary) {
    for rewind in view.affecting(message, NEVER) {
        let Effect::Rewinds(from) = rewind.effect else {
            continue;
        };
        let in_span = message.first_sent >= from.saturating_add(CLOCK_TOLERANCE);
        if !in_span || view.may_be_removed(message, NEVER) {
            continue;
        }
        let deliveries = view.deliveries_of(id);
        let (before, after) =
            deliveries.split_at(deliveries.partition_point(|one| one.at < rewind.start));
        // A rewind leaves out what a consumer holds.
        let released = |one: &&Delivery| one.committed.is_some_and(|at| at < rewind.start);
        if before.is_empty() || !before.iter().all(released) {
            continue;
        }
        summary.rewound += 1;
        if after.is_empty() {
            summary.violated(Rule::Rewind, message.queue, || {
                let (at, message) = (rewind.start, view.describe(id));
                format!("the rewind at {at} did not bring back {message}")
            });
        }
    }
}

/// Checks the order in which each consumer gets messages that are not flagged as redelivered.
fn check_consumer_order(view: &View<'_>, summary: &mut Summary) {
    let mut newest: BTreeMap<ConsumerId, MessageId> = BTreeMap::new();
    for delivery in &view.records.deliveries {
        let (id, message) = (delivery.message, view.message(delivery.message));
        if delivery.redelivered || !view.records.queue(message.queue).guarantees.ordered {
            continue;
        }
        let newest = newest.entry(delivery.consumer).or_insert(id);
        if id >= *newest {
            *newest = id;
            continue;
        }
        let later = view.message(*newest);
        let expired = |deadline| deadline < later.first_sent;
        let comparable =
            view.copies(message, delivery.at) == 1 && !view.is_affected(message, delivery.at);
        if message.deadline.is_some_and(expired) {
            summary.violated(Rule::AbandonedSend, message.queue, || {
                view.overtook(*newest, id)
            });
        } else if comparable && precedes(message, later) {
            summary.violated(Rule::Order, message.queue, || view.overtook(*newest, id));
        }
    }
}

/// Checks the order across all consumers: within each message group, and within a single-active-consumer queue without groups.
fn check_queue_order(view: &View<'_>, summary: &mut Summary) {
    let mut sequences: BTreeMap<(QueueId, u8), Vec<MessageId>> = BTreeMap::new();
    for (id, message) in view.messages() {
        let guarantees = view.records.queue(message.queue).guarantees;
        let (rule, group) = match guarantees.groups {
            Some(_) => (Rule::GroupOrder, message.properties.group),
            None if guarantees.single_active => (Rule::SingleActive, 0),
            None => continue,
        };
        let Some(first) = view.deliveries_of(id).first() else {
            continue;
        };
        let unblocks = |one: &&Delivery| match guarantees.groups {
            Some(Groups::OneAtATime) => one.settled.is_some_and(|at| at <= first.at),
            _ => one.at <= first.at,
        };
        let overtaken = |other: &&MessageId| {
            let earlier = view.message(**other);
            precedes(earlier, message)
                && !view.deliveries_of(**other).iter().any(unblocks)
                && !view.is_affected(earlier, first.at)
        };
        let sequence = sequences.entry((message.queue, group)).or_default();
        if let Some(other) = sequence.iter().rev().take(PREDECESSORS).find(overtaken) {
            summary.violated(rule, message.queue, || view.overtook(id, *other));
        }
        sequence.push(id);
    }
}

/// Checks that two consumers of a single-active-consumer queue never hold messages at the same time.
///
/// A consumer whose node was declared lost holds messages whose leases were revoked. The queue redelivers those before any that are sent
/// later. The check therefore considers only messages that were delivered once, in a queue that has delivered later ones.
fn check_single_holder(view: &View<'_>, summary: &mut Summary) {
    // For each queue, the delivery with the latest settlement so far.
    let mut holders: BTreeMap<QueueId, &Delivery> = BTreeMap::new();
    for delivery in &view.records.deliveries {
        let message = view.message(delivery.message);
        let queue = view.records.queue(message.queue);
        let valid = queue.guarantees.single_active
            && delivery.committed.is_some()
            && delivery.committed < queue.newest_delivered
            && view.deliveries_of(delivery.message).len() == 1
            && !view.is_affected(message, NEVER);
        if !valid {
            continue;
        }
        let holder = holders.entry(message.queue).or_insert(delivery);
        if holder.consumer != delivery.consumer && holder.settled > Some(delivery.at) {
            summary.violated(Rule::SingleActive, message.queue, || {
                let [one, other] = [holder.message, delivery.message].map(|id| view.describe(id));
                format!("two consumers held {one} and {other}")
            });
        }
        if delivery.settled > holder.settled {
            *holder = delivery;
        }
    }
}

pub(super) fn required_in_backup(
    records: &Records,
    start: Millis,
    end: Millis,
) -> BTreeSet<MessageId> {
    required(&View::new(records), start, end)
}

fn required(view: &View<'_>, start: Millis, end: Millis) -> BTreeSet<MessageId> {
    let by_the_end = |at: Option<Millis>| at.is_some_and(|at| at <= end);
    let consumed = |id, message: &Message| match message.properties.expect_dead_letter {
        true => by_the_end(message.dead_lettered),
        false => view
            .deliveries_of(id)
            .iter()
            .any(|one| by_the_end(one.settled)),
    };
    let required = view.messages().filter(|(id, message)| {
        message.confirmed.is_some_and(|at| at < start)
            && !consumed(*id, message)
            && !view.may_be_removed(message, end)
    });
    required.map(|(id, _)| id).collect()
}
