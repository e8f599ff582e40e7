//! The snapshot format: the entire state of the state machine, with cold pages by ID only.
//!
//! | Field | Size | Content |
//! | --- | --- | --- |
//! | Magic `LVQM` | 4 | |
//! | Version | 1 | By feature level: see [`version_at`] |
//! | Body | | Varints; a list is a count and its items, in the state machine's order |
//! | From version 6 | | The feature level; in-flight runs of no-ack consumers; retained messages |
//! | From version 7 | | Read-only consumers, and consumers whose leases outlive them |
//! | From version 8 | | Per queue: receive limit, waiting nodes, returned and picked messages |
//! | From version 9 | | Queues with groups and the last message of each; originals of deduplicated publishes |
//! | From version 10 | | Read-ahead of consumers; per queue, the count of recalled messages |
//! | From version 11 | | Epochs of pipes; per queue, partition flags, contention, deduplication gaps and pause state |
//! | | | Per consumer, the number of unsent messages that were purged; per queue, fair queuing and its lanes |
//! | | | Per queue, its lease pool; the numbers of recently forwarded messages |
//! | From version 12 | | The announced deliveries of no-ack consumers; recently deleted queues; the dead letters of deleted queues |
//! | | | Per queue, the conditions of its lease pools |
//! | | | Per queue, the pages of delayed and returned messages; the purged pages; the growth of the indexes; the required epoch |
//! | | | The unfinished settlements; the queues whose last consumer has just left |
//! | | | The shares of the index budget; per queue, the average overhead of a message |
//! | | | Per queue, its groups and skipped messages, its delivery limits, its message keys and the caches of its exchanges |
//! | | | The frozen and the arriving queues; per queue, the receipts from before a transfer, and the size of older partitions |
//! | | | The MQTT shards |
//! | From version 13 | | Per queue, its movers and the sources that forward to it; the sources and waiting lists of outgoing messages |
//! | | | The staged publishes of transactions |
//! | From version 14 | | Per queue, the broker sets of its sources; the set's round; the queues with committed publishes to forward |
//! | | | The prepared and the recorded transactions; per consumer, its prepared leases |
//! | Only after a [rescue](crate::set::machine::rescue) | | The last entry of its replay, and the queues that have lost messages |
//! | CRC-32 | 4 | Covers everything before it |
//!
//! Version 9 was written only by pre-release builds of level 5. Timers are not stored, but rebuilt from the `armed` fields.
//! [`SECTIONS`] has the order, and each type declares its own encoding. A queue's sections are in `queue::sections`.

use super::{SetMachine, SnapshotError};
use crate::set::consumers::ConsumerTable;
use crate::set::deduplication::ForwardedMessages;
use crate::set::index::{IndexBudget, LiveMap, Pages, Relocation, StreamIndex, Timer};
use crate::set::model::Rules;
use crate::set::queue::{ListSection, Queue, QueueSection};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{ClusterLevel, ConsumerId, QueueId};

const MAGIC: &[u8; 4] = b"LVQM";

/// Returns the version that is written at a feature level.
fn version_at(level: ClusterLevel) -> u8 {
    match level {
        ClusterLevel::FIRST => 5,
        ClusterLevel::SECOND => 6,
        ClusterLevel::THIRD => 7,
        ClusterLevel::FOURTH => 8,
        ClusterLevel::FIFTH => 10,
        ClusterLevel::SIXTH => 11,
        ClusterLevel::SEVENTH => 12,
        ClusterLevel::EIGHTH => 13,
        _ => 14,
    }
}

/// A part of a snapshot.
enum Section {
    /// One section of each queue that has it.
    Queues(QueueSection),
    /// One section of the outgoing messages of each queue that has it.
    Lists(ListSection),
    /// Other state, with its encoder and its decoder.
    State(
        fn(&SetMachine, &mut Vec<u8>),
        fn(&mut SetMachine, &mut Reader<'_>) -> Result<(), CodecError>,
    ),
}
use Section::{Lists, Queues, State};

/// Fields of the state machine.
macro_rules! machine_fields {
    ($($($field:ident).+),+) => {
        State(
            |machine, out| { $(machine.$($field).+.put(out);)+ },
            |machine, from| {
                $(machine.$($field).+ = Stored::get(from)?;)+
                Ok(())
            },
        )
    };
}

/// Fields of those consumers that meet a condition, each after its ID.
macro_rules! consumer_fields {
    ($one:ident => $($field:expr),+; if $condition:expr) => {
        State(
            |machine, out| {
                let consumers = || machine.context.consumers.iter().filter(|(_, $one)| $condition);
                consumers().count().put(out);
                for (id, $one) in consumers() {
                    id.put(out);
                    $($field.put(out);)+
                }
            },
            |machine, from| {
                for _ in 0..from.varint()? {
                    let $one = machine.context.consumers.get_mut(&ConsumerId::get(from)?).ok_or(CodecError::Inconsistent)?;
                    $($field = Stored::get(from)?;)+
                }
                Ok(())
            },
        )
    };
}

/// The sections in their order, by the version that has added them.
#[rustfmt::skip]
const SECTIONS: &[(u8, &[Section])] = &[
    (5, &[
        machine_fields!(index, context.now, pipes, queues),
        State(put_first, get_first),
    ]),
    (6, &[
        State(
            |machine, out| machine.level().0.put(out),
            |machine, from| Stored::get(from).map(|level| machine.context.rules = Rules::at(ClusterLevel(level))),
        ),
        consumer_fields!(one => one.in_flight.0; if !one.in_flight.is_empty()),
        Queues(QueueSection::RetentionAndDeduplication),
        State(|machine, out| machine.context.garbage.put_histories(out), get_histories),
    ]),
    (7, &[
        consumer_fields!(one => one.read_only, one.keep_leases; if one.read_only || one.keep_leases),
        Queues(QueueSection::Readers),
    ]),
    (8, &[Queues(QueueSection::Received)]),
    (9, &[Queues(QueueSection::Groups), Queues(QueueSection::Originals)]),
    (10, &[
        consumer_fields!(one => one.read_ahead; if one.read_ahead > 0),
        Queues(QueueSection::Unsent),
    ]),
    (11, &[
        State(|machine, out| machine.pipes.put_epochs(out), |machine, from| machine.pipes.get_epochs(from)),
        Queues(QueueSection::Partition),
        Queues(QueueSection::DeduplicationGaps),
        Queues(QueueSection::Pause),
        consumer_fields!(one => one.purged_unsent; if one.purged_unsent > 0),
        Queues(QueueSection::FairQueuing),
        Queues(QueueSection::Pool),
        State(
            |machine, out| machine.forwarded.to_stored().put(out),
            |machine, from| Stored::get(from).map(|stored| machine.forwarded = ForwardedMessages::from_stored(stored)),
        ),
        Queues(QueueSection::StreamTracking),
        machine_fields!(context.annotations),
    ]),
    (12, &[
        consumer_fields!(one => one.announced; if one.announced > 0),
        machine_fields!(deleted, detached),
        Lists(ListSection::Details),
        Queues(QueueSection::PoolTerms),
        Queues(QueueSection::SortedPages),
        State(
            |machine, out| machine.context.garbage.purged_pages().put(out),
            |machine, from| Vec::get(from).map(|pages| machine.context.garbage.add_pages(pages)),
        ),
        State(
            |machine, out| machine.context.store.growth().put(out),
            |machine, from| Stored::get(from).map(|growth| machine.context.store.get_mut().growth = growth),
        ),
        machine_fields!(required_epoch, context.unfinished),
        Queues(QueueSection::Abandoned),
        State(
            |machine, out| machine.budget_shares.put(out),
            |machine, from| u32::get(from).map(|shares| machine.budget_shares = shares.max(IndexBudget::SHARES_MIN)),
        ),
        Queues(QueueSection::Overhead),
        Queues(QueueSection::SortedBacklog),
        Queues(QueueSection::DeliveryLimits),
        Queues(QueueSection::MessageKeys),
        Queues(QueueSection::ExchangeCaches),
        machine_fields!(transfers, context.tier),
        Queues(QueueSection::Moved),
        Queues(QueueSection::Mqtt),
    ]),
    (13, &[
        Queues(QueueSection::Movers),
        Queues(QueueSection::Sources),
        Lists(ListSection::Sources),
        machine_fields!(staged, context.tier.ownership),
    ]),
    (14, &[
        Queues(QueueSection::SourceOrigins),
        Queues(QueueSection::BacksOff),
        Lists(ListSection::Unstored),
        machine_fields!(round, committed_to, shared),
        consumer_fields!(one => one.leases.prepared; if !one.leases.prepared.is_empty()),
    ]),
];

/// The last sections, which a snapshot of any version has only after a rescue.
const RESCUE_SECTIONS: &[Section] = &[
    machine_fields!(rescued_until),
    Queues(QueueSection::Rescued),
];

fn sections_of(version: u8) -> impl Iterator<Item = &'static Section> {
    let added = SECTIONS.iter().filter(move |(since, _)| *since <= version);
    added.flat_map(|(_, sections)| *sections)
}

impl Section {
    fn put(&self, machine: &SetMachine, out: &mut Vec<u8>) {
        match *self {
            Queues(section) => {
                let queues = machine
                    .queues
                    .values()
                    .filter(|queue| queue.has_section(section));
                queues.clone().count().put(out);
                for queue in queues {
                    queue.id().put(out);
                    queue.put_section(section, out);
                }
            }
            Lists(section) => {
                let all = machine
                    .lists()
                    .all_lists()
                    .filter(|(_, lists)| lists.has_section(section));
                all.clone().count().put(out);
                for (queue, lists) in all {
                    queue.put(out);
                    lists.put_section(section, out);
                }
            }
            State(put, _) => put(machine, out),
        }
    }

    fn get(&self, machine: &mut SetMachine, from: &mut Reader<'_>) -> Result<(), CodecError> {
        match *self {
            Queues(section) => (0..from.varint()?).try_for_each(|_| {
                let queue = machine.queues.get_mut(&QueueId::get(from)?);
                queue
                    .ok_or(CodecError::Inconsistent)?
                    .get_section(section, &machine.context, from)
            }),
            Lists(section) => (0..from.varint()?).try_for_each(|_| {
                machine
                    .change_lists()
                    .lists_mut(QueueId::get(from)?)
                    .ok_or(CodecError::Inconsistent)?
                    .0
                    .get_section(section, from)
            }),
            State(_, get) => get(machine, from),
        }
    }
}

fn put_first(machine: &SetMachine, out: &mut Vec<u8>) {
    let (context, mut totals) = (&machine.context, machine.context.totals);
    context.consumers.put_around(&machine.moved, out);
    context.live.buckets().put(out);
    for word in totals.words() {
        word.put(out);
    }
    context.store.next_id().put(out);
}

fn get_first(machine: &mut SetMachine, from: &mut Reader<'_>) -> Result<(), CodecError> {
    let context = &mut machine.context;
    (context.consumers, machine.moved) = ConsumerTable::get_around(from)?;
    context.live = LiveMap::from_buckets(Stored::get(from)?);
    for word in context.totals.words() {
        *word = Stored::get(from)?;
    }
    context.store.get_mut().next_id = Stored::get(from)?;
    Ok(())
}

/// Decodes the retained messages of deleted queues, and counts all retained messages.
fn get_histories(machine: &mut SetMachine, from: &mut Reader<'_>) -> Result<(), CodecError> {
    let context = &mut machine.context;
    context.garbage.get_histories(from)?;
    let levels = machine.queues.values().flat_map(|queue| queue.levels());
    let retained = levels.filter_map(|level| Some(&level.history.as_ref()?.retained));
    let all = retained.chain(context.garbage.histories());
    for (messages, bytes) in all.map(StreamIndex::size) {
        context.retained.count += messages;
        context.retained.bytes += bytes;
    }
    Ok(())
}

impl SetMachine {
    /// Encodes the state. Pages are only referenced, so they must be kept for as long as the snapshot is needed.
    #[must_use]
    pub fn snapshot(&self) -> Vec<u8> {
        let version = version_at(self.level());
        let mut out = [&MAGIC[..], &[version]].concat();
        let mut work_queues = self.queues.values().filter_map(|queue| queue.as_work());
        let is_rescued =
            self.rescued_until.is_some() || work_queues.any(|queue| queue.has_raised_limits());
        let rescue = RESCUE_SECTIONS.iter().filter(|_| is_rescued);
        for section in sections_of(version).chain(rescue) {
            section.put(self, &mut out);
        }
        let crc = crc32fast::hash(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    /// Restores a state machine from a snapshot.
    ///
    /// # Errors
    /// [`SnapshotError::Version`] for an unknown version, and [`SnapshotError::Damaged`] for anything else.
    pub fn restore(bytes: &[u8], pages: Box<dyn Pages>) -> Result<Self, SnapshotError> {
        Self::restore_relocated(bytes, pages, None)
    }

    pub(super) fn restore_relocated(
        bytes: &[u8],
        pages: Box<dyn Pages>,
        relocation: Option<&Relocation>,
    ) -> Result<Self, SnapshotError> {
        let (body, crc) = bytes
            .split_last_chunk::<4>()
            .ok_or(SnapshotError::Damaged)?;
        if !body.starts_with(MAGIC) || crc32fast::hash(body) != u32::from_le_bytes(*crc) {
            return Err(SnapshotError::Damaged);
        }
        let mut from = Reader::new(&body[MAGIC.len()..]).translating(relocation);
        let version = from.u8().map_err(|_| SnapshotError::Damaged)?;
        if !(version_at(ClusterLevel::FIRST)..=version_at(ClusterLevel::NEWEST)).contains(&version)
        {
            return Err(SnapshotError::Version { version });
        }
        decode(version, &mut from, pages).map_err(|_| SnapshotError::Damaged)
    }
}

fn decode(
    version: u8,
    from: &mut Reader<'_>,
    pages: Box<dyn Pages>,
) -> Result<SetMachine, CodecError> {
    let mut machine = SetMachine::new(pages);
    sections_of(version).try_for_each(|section| section.get(&mut machine, from))?;
    if !from.is_empty() {
        RESCUE_SECTIONS
            .iter()
            .try_for_each(|section| section.get(&mut machine, from))?;
    }
    if !from.is_empty() {
        return Err(CodecError::Inconsistent);
    }
    let timers = &mut machine.context.deadlines;
    for (id, consumer) in machine.context.consumers.iter() {
        timers.extend(consumer.armed.map(|at| (at, Timer::Leases(*id))));
    }
    timers.extend(machine.queues.values().flat_map(|queue| queue.deadlines()));
    timers.extend(machine.context.garbage.deadline());
    let mut before: Option<&Queue> = None;
    for queue in machine.queues.values_mut() {
        if let Some(before) = before {
            queue.header_mut().share_config_of(before.header());
        }
        before = Some(queue);
    }
    Ok(machine)
}
