//! The snapshot format: the entire state of the state machine, with cold pages by ID only.
//!
//! | Field | Size | Content |
//! | --- | --- | --- |
//! | Magic `LVQM` | 4 | |
//! | Version | 1 | By feature level, from [`FIRST`] to [`EIGHTH`], and [`VERSION`] from level 9 on |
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
//! Version 9 ([`GROUPS`]) was written only by pre-release builds of level 5. Timers are not stored, but rebuilt from the `armed` fields.
//! Each type declares its own encoding. A queue's sections are in `queue::sections`, and pages in index/pages.rs.

use super::{SetMachine, SnapshotError};
use crate::set::consumers::ConsumerTable;
use crate::set::consumers::InFlightRuns;
use crate::set::deduplication::ForwardedMessages;
use crate::set::index::{IndexBudget, LiveMap, Pages, Relocation, StreamIndex, Timer};
use crate::set::model::Rules;
use crate::set::queue::{ListSection, Queue, QueueSection};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{ClusterLevel, ConsumerId, QueueId};

const MAGIC: &[u8; 4] = b"LVQM";
/// The version written from feature level 9 on.
const VERSION: u8 = 14;
/// The version written at feature level 8.
const EIGHTH: u8 = 13;
/// The version written at feature level 7.
const SEVENTH: u8 = 12;
/// The version written at feature level 6.
const SIXTH: u8 = 11;
/// The version written at feature level 5.
const FIFTH: u8 = 10;
/// The first version with message groups.
const GROUPS: u8 = 9;
/// The version written at feature level 4.
const FOURTH: u8 = 8;
/// The version written at feature level 3.
const THIRD: u8 = 7;
/// The version written at feature level 2.
const SECOND: u8 = 6;
/// The version written at feature level 1.
const FIRST: u8 = 5;

impl SetMachine {
    /// Encodes the state. Pages are only referenced, so they must be kept for as long as the snapshot is needed.
    #[must_use]
    pub fn snapshot(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(MAGIC);
        let first = self.level() == ClusterLevel::FIRST;
        out.push(match self.level() {
            ClusterLevel::FIRST => FIRST,
            ClusterLevel::SECOND => SECOND,
            ClusterLevel::THIRD => THIRD,
            ClusterLevel::FOURTH => FOURTH,
            ClusterLevel::FIFTH => FIFTH,
            ClusterLevel::SIXTH => SIXTH,
            ClusterLevel::SEVENTH => SEVENTH,
            ClusterLevel::EIGHTH => EIGHTH,
            _ => VERSION,
        });
        let context = &self.context;
        self.index.put(&mut out);
        context.now.put(&mut out);
        self.pipes.put(&mut out);
        self.queues.put(&mut out);
        context.consumers.put_around(&self.moved, &mut out);
        context.live.buckets().put(&mut out);
        let mut totals = context.totals;
        for word in totals.words() {
            word.put(&mut out);
        }
        context.store.next_id().put(&mut out);
        if !first {
            self.level().0.put(&mut out);
            let consumers = context.consumers.iter();
            let in_flight = consumers.filter(|(_, consumer)| !consumer.in_flight.is_empty());
            let in_flight: Vec<_> = in_flight.collect();
            in_flight.len().put(&mut out);
            for (id, consumer) in in_flight {
                id.put(&mut out);
                consumer.in_flight.0.put(&mut out);
            }
            self.put_queues(QueueSection::RetentionAndDeduplication, &mut out);
            context.garbage.put_histories(&mut out);
        }
        if self.level() >= ClusterLevel::THIRD {
            self.put_readers(&mut out);
        }
        if self.level() >= ClusterLevel::FOURTH {
            self.put_queues(QueueSection::Received, &mut out);
        }
        if self.level() >= ClusterLevel::FIFTH {
            self.put_grouped(&mut out);
            self.put_read_ahead(&mut out);
        }
        if self.level() >= ClusterLevel::SIXTH {
            self.put_sixth(&mut out);
        }
        if self.level() >= ClusterLevel::SEVENTH {
            self.put_seventh(&mut out);
        }
        if self.level() >= ClusterLevel::EIGHTH {
            self.put_eighth(&mut out);
        }
        if self.level() >= ClusterLevel::NINTH {
            self.put_ninth(&mut out);
        }
        if self.rescued_until.is_some()
            || self
                .queues
                .values()
                .filter_map(|queue| queue.as_work())
                .any(|queue| queue.has_raised_limits())
        {
            self.rescued_until.put(&mut out);
            self.put_queues(QueueSection::Rescued, &mut out);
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
        if !(FIRST..=VERSION).contains(&version) {
            return Err(SnapshotError::Version { version });
        }
        let mut machine = Self::decode(&mut from, pages).map_err(|_| SnapshotError::Damaged)?;
        if version > FIRST {
            let more = machine.get_second(&mut from);
            more.map_err(|_| SnapshotError::Damaged)?;
        }
        if version > SECOND {
            let readers = machine.get_readers(&mut from);
            readers.map_err(|_| SnapshotError::Damaged)?;
        }
        if version > THIRD {
            let received = machine.get_queues(QueueSection::Received, &mut from);
            received.map_err(|_| SnapshotError::Damaged)?;
        }
        if version > FOURTH {
            let grouped = machine.get_grouped(&mut from);
            grouped.map_err(|_| SnapshotError::Damaged)?;
        }
        if version > GROUPS {
            let ahead = machine.get_read_ahead(&mut from);
            ahead.map_err(|_| SnapshotError::Damaged)?;
        }
        if version > FIFTH {
            let sixth = machine.get_sixth(&mut from);
            sixth.map_err(|_| SnapshotError::Damaged)?;
        }
        if version > SIXTH {
            let seventh = machine.get_seventh(&mut from);
            seventh.map_err(|_| SnapshotError::Damaged)?;
        }
        if version > SEVENTH {
            let eighth = machine.get_eighth(&mut from);
            eighth.map_err(|_| SnapshotError::Damaged)?;
        }
        if version > EIGHTH {
            let ninth = machine.get_ninth(&mut from);
            ninth.map_err(|_| SnapshotError::Damaged)?;
        }
        if !from.is_empty() {
            let rescued = machine.get_rescued(&mut from);
            rescued.map_err(|_| SnapshotError::Damaged)?;
        }
        machine.rearm();
        machine.share_configs();
        if from.is_empty() {
            Ok(machine)
        } else {
            Err(SnapshotError::Damaged)
        }
    }

    fn share_configs(&mut self) {
        let mut before: Option<&Queue> = None;
        for queue in self.queues.values_mut() {
            if let Some(before) = before {
                queue.header_mut().share_config_of(before.header());
            }
            before = Some(queue);
        }
    }

    fn decode(from: &mut Reader<'_>, pages: Box<dyn Pages>) -> Result<Self, CodecError> {
        let mut machine = Self::new(pages);
        machine.index = Stored::get(from)?;
        machine.context.now = Stored::get(from)?;
        machine.pipes = Stored::get(from)?;
        machine.queues = Stored::get(from)?;
        (machine.context.consumers, machine.moved) = ConsumerTable::get_around(from)?;
        machine.context.live = LiveMap::from_buckets(Stored::get(from)?);
        for word in machine.context.totals.words() {
            *word = Stored::get(from)?;
        }
        machine.context.store.get_mut().next_id = Stored::get(from)?;
        Ok(machine)
    }

    /// Decodes the section added in version 6 (feature level 2).
    fn get_second(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        self.context.rules = Rules::at(ClusterLevel(Stored::get(from)?));
        for _ in 0..from.varint()? {
            let id = ConsumerId::get(from)?;
            let consumer = self
                .context
                .consumers
                .get_mut(&id)
                .ok_or(CodecError::Inconsistent)?;
            consumer.in_flight = InFlightRuns(Stored::get(from)?);
        }
        self.get_queues(QueueSection::RetentionAndDeduplication, from)?;
        self.context.garbage.get_histories(from)?;
        let levels = self.queues.values().flat_map(|queue| queue.levels());
        let retained =
            levels.filter_map(|level| level.history.as_ref().map(|history| &history.retained));
        for (messages, bytes) in retained
            .chain(self.context.garbage.histories())
            .map(StreamIndex::size)
        {
            self.context.retained.count += messages;
            self.context.retained.bytes += bytes;
        }
        Ok(())
    }

    /// Encodes one section of each queue that has it.
    fn put_queues(&self, section: QueueSection, out: &mut Vec<u8>) {
        let queues = || {
            self.queues
                .values()
                .filter(|queue| queue.has_section(section))
        };
        queues().count().put(out);
        for queue in queues() {
            queue.id().put(out);
            queue.put_section(section, out);
        }
    }

    fn get_queues(
        &mut self,
        section: QueueSection,
        from: &mut Reader<'_>,
    ) -> Result<(), CodecError> {
        for _ in 0..from.varint()? {
            let queue = self
                .queues
                .get_mut(&QueueId::get(from)?)
                .ok_or(CodecError::Inconsistent)?;
            queue.get_section(section, &self.context, from)?;
        }
        Ok(())
    }

    fn put_readers(&self, out: &mut Vec<u8>) {
        let consumers = self.context.consumers.iter();
        let marked = consumers.filter(|(_, one)| one.read_only || one.keep_leases);
        let marked = marked.map(|(id, one)| (*id, one.read_only, one.keep_leases));
        marked.collect::<Vec<_>>().put(out);
        self.put_queues(QueueSection::Readers, out);
    }

    fn get_readers(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        let marked: Vec<(ConsumerId, bool, bool)> = Stored::get(from)?;
        for (id, read_only, keep_leases) in marked {
            let consumer = self
                .context
                .consumers
                .get_mut(&id)
                .ok_or(CodecError::Inconsistent)?;
            (consumer.read_only, consumer.keep_leases) = (read_only, keep_leases);
        }
        self.get_queues(QueueSection::Readers, from)
    }

    fn put_grouped(&self, out: &mut Vec<u8>) {
        self.put_queues(QueueSection::Groups, out);
        self.put_queues(QueueSection::Originals, out);
    }

    fn get_grouped(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        self.get_queues(QueueSection::Groups, from)?;
        self.get_queues(QueueSection::Originals, from)
    }

    fn put_read_ahead(&self, out: &mut Vec<u8>) {
        let consumers = self.context.consumers.iter();
        let ahead = consumers.map(|(id, consumer)| (*id, consumer.read_ahead));
        let ahead = ahead.filter(|(_, count)| *count > 0);
        ahead.collect::<Vec<_>>().put(out);
        self.put_queues(QueueSection::Unsent, out);
    }

    fn get_read_ahead(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        for (id, count) in Vec::<(ConsumerId, u32)>::get(from)? {
            let consumer = self
                .context
                .consumers
                .get_mut(&id)
                .ok_or(CodecError::Inconsistent)?;
            consumer.read_ahead = count;
        }
        self.get_queues(QueueSection::Unsent, from)
    }

    fn put_sixth(&self, out: &mut Vec<u8>) {
        self.pipes.put_epochs(out);
        self.put_queues(QueueSection::Partition, out);
        self.put_queues(QueueSection::DeduplicationGaps, out);
        self.put_queues(QueueSection::Pause, out);
        let consumers = self.context.consumers.iter();
        let purged = consumers.map(|(id, consumer)| (*id, consumer.purged_unsent));
        let purged = purged.filter(|(_, count)| *count > 0);
        purged.collect::<Vec<_>>().put(out);
        self.put_queues(QueueSection::FairQueuing, out);
        self.put_queues(QueueSection::Pool, out);
        self.forwarded.to_stored().put(out);
        self.put_queues(QueueSection::StreamTracking, out);
        self.context.annotations.put(out);
    }

    fn get_sixth(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        self.pipes.get_epochs(from)?;
        self.get_queues(QueueSection::Partition, from)?;
        self.get_queues(QueueSection::DeduplicationGaps, from)?;
        self.get_queues(QueueSection::Pause, from)?;
        for _ in 0..from.varint()? {
            let consumer = self.context.consumers.get_mut(&ConsumerId::get(from)?);
            consumer.ok_or(CodecError::Inconsistent)?.purged_unsent = Stored::get(from)?;
        }
        self.get_queues(QueueSection::FairQueuing, from)?;
        self.get_queues(QueueSection::Pool, from)?;
        self.forwarded = ForwardedMessages::from_stored(Stored::get(from)?);
        self.get_queues(QueueSection::StreamTracking, from)?;
        self.context.annotations = Stored::get(from)?;
        Ok(())
    }

    fn put_seventh(&self, out: &mut Vec<u8>) {
        let consumers = self.context.consumers.iter();
        let announced = consumers.map(|(id, consumer)| (*id, consumer.announced));
        let announced = announced.filter(|(_, until)| *until > 0);
        announced.collect::<Vec<_>>().put(out);
        self.deleted.put(out);
        self.detached.put(out);
        self.put_lists(ListSection::Details, out);
        self.put_queues(QueueSection::PoolTerms, out);
        self.put_queues(QueueSection::SortedPages, out);
        self.context.garbage.purged_pages().put(out);
        self.context.store.growth().put(out);
        self.required_epoch.put(out);
        self.context.unfinished.put(out);
        self.put_queues(QueueSection::Abandoned, out);
        self.budget_shares.put(out);
        self.put_queues(QueueSection::Overhead, out);
        self.put_queues(QueueSection::SortedBacklog, out);
        self.put_queues(QueueSection::DeliveryLimits, out);
        self.put_queues(QueueSection::MessageKeys, out);
        self.put_queues(QueueSection::ExchangeCaches, out);
        self.transfers.put(out);
        self.context.tier.put(out);
        self.put_queues(QueueSection::Moved, out);
        self.put_queues(QueueSection::Mqtt, out);
    }

    fn get_seventh(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        for _ in 0..from.varint()? {
            let consumer = self.context.consumers.get_mut(&ConsumerId::get(from)?);
            consumer.ok_or(CodecError::Inconsistent)?.announced = Stored::get(from)?;
        }
        self.deleted = Stored::get(from)?;
        self.detached = Stored::get(from)?;
        self.get_lists(ListSection::Details, from)?;
        self.get_queues(QueueSection::PoolTerms, from)?;
        self.get_queues(QueueSection::SortedPages, from)?;
        self.context.garbage.add_pages(Vec::get(from)?);
        self.context.store.get_mut().growth = Stored::get(from)?;
        self.required_epoch = Stored::get(from)?;
        self.context.unfinished = Stored::get(from)?;
        self.get_queues(QueueSection::Abandoned, from)?;
        self.budget_shares = u32::get(from)?.max(IndexBudget::SHARES_MIN);
        self.get_queues(QueueSection::Overhead, from)?;
        self.get_queues(QueueSection::SortedBacklog, from)?;
        self.get_queues(QueueSection::DeliveryLimits, from)?;
        self.get_queues(QueueSection::MessageKeys, from)?;
        self.get_queues(QueueSection::ExchangeCaches, from)?;
        self.transfers = Stored::get(from)?;
        self.context.tier = Stored::get(from)?;
        self.get_queues(QueueSection::Moved, from)?;
        self.get_queues(QueueSection::Mqtt, from)
    }

    fn put_eighth(&self, out: &mut Vec<u8>) {
        self.put_queues(QueueSection::Movers, out);
        self.put_queues(QueueSection::Sources, out);
        self.put_lists(ListSection::Sources, out);
        self.staged.put(out);
        self.context.tier.ownership.put(out);
    }

    fn get_eighth(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        self.get_queues(QueueSection::Movers, from)?;
        self.get_queues(QueueSection::Sources, from)?;
        self.get_lists(ListSection::Sources, from)?;
        self.staged = Stored::get(from)?;
        self.context.tier.ownership = Stored::get(from)?;
        Ok(())
    }

    fn put_ninth(&self, out: &mut Vec<u8>) {
        self.put_queues(QueueSection::SourceOrigins, out);
        self.put_queues(QueueSection::BacksOff, out);
        self.put_lists(ListSection::Unstored, out);
        self.round.put(out);
        self.committed_to.put(out);
        self.shared.put(out);
        let consumers = self.context.consumers.iter();
        let prepared = consumers.filter(|(_, one)| !one.leases.prepared.is_empty());
        let prepared: Vec<_> = prepared.collect();
        prepared.len().put(out);
        for (id, consumer) in prepared {
            id.put(out);
            consumer.leases.prepared.put(out);
        }
    }

    fn get_ninth(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        self.get_queues(QueueSection::SourceOrigins, from)?;
        self.get_queues(QueueSection::BacksOff, from)?;
        self.get_lists(ListSection::Unstored, from)?;
        (self.round, self.committed_to, self.shared) = Stored::get(from)?;
        for _ in 0..from.varint()? {
            let consumer = self.context.consumers.get_mut(&ConsumerId::get(from)?);
            consumer.ok_or(CodecError::Inconsistent)?.leases.prepared = Stored::get(from)?;
        }
        Ok(())
    }

    fn get_rescued(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        self.rescued_until = Stored::get(from)?;
        self.get_queues(QueueSection::Rescued, from)
    }

    fn rearm(&mut self) {
        let timers = &mut self.context.deadlines;
        for (id, consumer) in self.context.consumers.iter() {
            timers.extend(consumer.armed.map(|at| (at, Timer::Leases(*id))));
        }
        timers.extend(self.queues.values().flat_map(|queue| queue.deadlines()));
        timers.extend(self.context.garbage.deadline());
    }
}
