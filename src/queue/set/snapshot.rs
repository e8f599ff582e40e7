//! The bytes of a snapshot: all state of the machine, cold pages by id only.
//!
//! | field | size | why |
//! | --- | --- | --- |
//! | magic `LVQM` | 4 | |
//! | version | 1 | [`FIRST`] at level 1, [`SECOND`] at level 2, [`THIRD`] at level 3, [`FOURTH`] at level 4, [`FIFTH`] at
//! level 5 ([`GROUPS`] by builds before its release), [`VERSION`] from level 6 on |
//! | body | | varints; lists are a count and their items, in the machine's own order |
//! | more, from version 6 on | | the level; of consumers without acks, the runs on their way to them; what queues keep |
//! | more, from version 7 on | | who reads the past, and whose leases outlive them |
//! | more, from version 8 on | | of queues: the limit of receives, who waits, what came back, what was chosen |
//! | more, from version 9 on | | queues with message groups, the last message of each; what who repeats a publish is told |
//! | more, from version 10 on | | who may be leased messages ahead; of queues, what came back unsent |
//! | more, from version 11 on | | the epochs of pipes; of queues, their part flags, contention and deduplication gaps |
//! | crc32 | 4 | of all before it |
//!
//! Timers are not stored: they follow from what is armed. Not here: each value's own bytes (stored.rs), the contents of pages
//! (pages.rs).

use std::sync::Arc;

use super::LiveMap;
use super::deduplication::Known;
use super::lease::{OnWay, Piece, Timer};
use super::machine::{SetMachine, SnapshotError};
use super::pages::Pages;
use super::part::PartFlags;
use super::queue::Queue;
use super::stored::{In, Out, PutLen, Stored};
use super::stream::Stream;
use leveret_base::coding::{Reader, Truncated};
use leveret_base::{ClusterLevel, ConsumerId, Position, QueueId};

const MAGIC: &[u8; 4] = b"LVQM";
/// The version written.
const VERSION: u8 = 11;
/// Written at the fifth level.
const FIFTH: u8 = 10;
/// The first version with message groups.
const GROUPS: u8 = 9;
/// Written at the fourth level.
const FOURTH: u8 = 8;
/// Written at the third level.
const THIRD: u8 = 7;
/// Written at the second level.
const SECOND: u8 = 6;
/// The version of the first release, written at its level.
const FIRST: u8 = 5;

impl SetMachine {
    /// The state as bytes. Pages are named, not contained: keep them for as long as the snapshot is needed.
    pub fn snapshot(&mut self) -> Vec<u8> {
        self.encode()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(MAGIC);
        let first = self.level == ClusterLevel::FIRST;
        out.push(match self.level {
            ClusterLevel::FIRST => FIRST,
            ClusterLevel::SECOND => SECOND,
            ClusterLevel::THIRD => THIRD,
            ClusterLevel::FOURTH => FOURTH,
            ClusterLevel::FIFTH => FIFTH,
            _ => VERSION,
        });
        let ground = &self.ground;
        self.index.put(&mut out);
        ground.now.put(&mut out);
        self.pipes.put(&mut out);
        self.queues.put(&mut out);
        self.members.put(&mut out);
        self.opened.put(&mut out);
        self.moved.put(&mut out);
        ground.consumers.put(&mut out);
        ground.channels.put(&mut out);
        ground.live.buckets().put(&mut out);
        let mut totals = ground.totals;
        for word in totals.words() {
            word.put(&mut out);
        }
        ground.store.lock().next_id.put(&mut out);
        if !first {
            self.level.0.put(&mut out);
            let consumers = ground.consumers.iter();
            let on_way = consumers.filter(|(_, consumer)| !consumer.on_way.is_empty());
            let on_way: Vec<_> = on_way.collect();
            on_way.len().put_len(&mut out);
            for (id, consumer) in on_way {
                id.put(&mut out);
                consumer.on_way.0.put(&mut out);
            }
            let queues = self.queues.values().filter(|queue| queue.has_more());
            let queues: Vec<_> = queues.collect();
            queues.len().put_len(&mut out);
            queues
                .into_iter()
                .for_each(|queue| queue.put_more(&mut out));
            ground.litter.put(&mut out);
            ground.litter_armed.put(&mut out);
        }
        if self.level >= ClusterLevel::THIRD {
            self.put_readers(&mut out);
        }
        if self.level >= ClusterLevel::FOURTH {
            self.put_received(&mut out);
        }
        if self.level >= ClusterLevel::FIFTH {
            self.put_grouped(&mut out);
            self.put_ahead(&mut out);
        }
        if self.level >= ClusterLevel::SIXTH {
            self.put_sixth(&mut out);
        }
        let crc = crc32fast::hash(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    /// The machine a snapshot was made of.
    ///
    /// # Errors
    /// [`SnapshotError::Version`] for a version it does not know, [`SnapshotError::Damaged`] for anything else.
    pub fn restore(bytes: &[u8], pages: Box<dyn Pages>) -> Result<Self, SnapshotError> {
        let (body, crc) = bytes
            .split_last_chunk::<4>()
            .ok_or(SnapshotError::Damaged)?;
        if !body.starts_with(MAGIC) || crc32fast::hash(body) != u32::from_le_bytes(*crc) {
            return Err(SnapshotError::Damaged);
        }
        let mut from = Reader::new(&body[MAGIC.len()..]);
        let version = from.u8().map_err(|_| SnapshotError::Damaged)?;
        if !(FIRST..=VERSION).contains(&version) {
            return Err(SnapshotError::Version { version });
        }
        let mut machine = Self::decode(&mut from, pages).map_err(|_| SnapshotError::Damaged)?;
        if version > FIRST {
            let more = machine.decode_more(&mut from);
            more.map_err(|_| SnapshotError::Damaged)?;
        }
        if version > SECOND {
            let readers = machine.get_readers(&mut from);
            readers.map_err(|_| SnapshotError::Damaged)?;
        }
        if version > THIRD {
            let received = machine.get_received(&mut from);
            received.map_err(|_| SnapshotError::Damaged)?;
        }
        if version > FOURTH {
            let grouped = machine.get_grouped(&mut from);
            grouped.map_err(|_| SnapshotError::Damaged)?;
        }
        if version > GROUPS {
            let ahead = machine.get_ahead(&mut from);
            ahead.map_err(|_| SnapshotError::Damaged)?;
        }
        if version > FIFTH {
            let sixth = machine.get_sixth(&mut from);
            sixth.map_err(|_| SnapshotError::Damaged)?;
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
        let mut before: Option<&Arc<_>> = None;
        for queue in self.queues.values_mut() {
            match before {
                Some(before) if *before == queue.config => queue.config = Arc::clone(before),
                _ => before = Some(&queue.config),
            }
        }
    }

    fn decode(from: In<'_, '_>, pages: Box<dyn Pages>) -> Result<Self, Truncated> {
        let mut machine = Self::new(pages);
        machine.index = Stored::get(from)?;
        machine.ground.now = Stored::get(from)?;
        machine.pipes = Stored::get(from)?;
        machine.queues = Stored::get(from)?;
        machine.members = Stored::get(from)?;
        machine.opened = Stored::get(from)?;
        machine.moved = Stored::get(from)?;
        machine.ground.consumers = Stored::get(from)?;
        machine.ground.channels = Stored::get(from)?;
        machine.ground.live = LiveMap::from_buckets(Stored::get(from)?);
        for word in machine.ground.totals.words() {
            *word = Stored::get(from)?;
        }
        machine.ground.store.get_mut().next_id = Stored::get(from)?;
        Ok(machine)
    }

    /// What version 6 has behind the first one's.
    fn decode_more(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        self.level = ClusterLevel(Stored::get(from)?);
        for _ in 0..from.varint()? {
            let id = ConsumerId::get(from)?;
            let consumer = self.ground.consumers.get_mut(&id).ok_or(Truncated)?;
            consumer.on_way = OnWay(Stored::get(from)?);
        }
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?);
            queue.ok_or(Truncated)?.get_more(from)?;
        }
        self.ground.litter = Stored::get(from)?;
        self.ground.litter_armed = Stored::get(from)?;
        let levels = self.queues.values().flat_map(|queue| &queue.levels);
        let kept = levels.filter_map(|level| level.past.as_ref().map(|past| &past.kept));
        for (messages, bytes) in kept.chain(&self.ground.litter).map(Stream::size) {
            self.ground.kept += messages;
            self.ground.kept_bytes += bytes;
        }
        Ok(())
    }

    fn put_readers(&self, out: &mut Out) {
        let consumers = self.ground.consumers.iter();
        let marked = consumers.filter(|(_, one)| one.reads || one.outlived);
        let marked: Vec<_> = marked
            .map(|(id, one)| (*id, one.reads, one.outlived))
            .collect();
        marked.put(out);
        let read = self.queues.values();
        let read: Vec<_> = read.filter(|one| !one.readers.places.is_empty()).collect();
        read.len().put_len(out);
        for queue in read {
            queue.id.put(out);
            queue.readers.put(out);
        }
    }

    fn get_readers(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        let marked: Vec<(ConsumerId, bool, bool)> = Stored::get(from)?;
        for (id, reads, outlived) in marked {
            let consumer = self.ground.consumers.get_mut(&id).ok_or(Truncated)?;
            (consumer.reads, consumer.outlived) = (reads, outlived);
        }
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?);
            queue.ok_or(Truncated)?.readers = Stored::get(from)?;
        }
        Ok(())
    }

    fn put_received(&self, out: &mut Out) {
        let more = |queue: &&Queue| {
            let notes = queue.awaited.len() + queue.tracked.len() + queue.early.len();
            queue.config.receive_limit.is_some() || notes + queue.struck() > 0
        };
        let queues: Vec<_> = self.queues.values().map(Box::as_ref).filter(more).collect();
        queues.len().put_len(out);
        for queue in queues {
            queue.id.put(out);
            queue.config.receive_limit.put(out);
            queue.awaited.put(out);
            queue.tracked.put(out);
            queue.early.put(out);
            for level in &queue.levels {
                level.ready.struck.put(out);
            }
        }
    }

    fn get_received(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?);
            let queue = queue.ok_or(Truncated)?;
            Arc::make_mut(&mut queue.config).receive_limit = Stored::get(from)?;
            queue.awaited = Stored::get(from)?;
            queue.tracked = Stored::get(from)?;
            queue.early = Stored::get(from)?;
            for level in &mut queue.levels {
                level.ready.struck = Stored::get(from)?;
            }
        }
        Ok(())
    }

    fn put_grouped(&self, out: &mut Out) {
        let last = |queue: &Queue| Some((queue.id, queue.groups.as_ref()?.last));
        let grouped: Vec<_> = self
            .queues
            .values()
            .map(Box::as_ref)
            .filter_map(last)
            .collect();
        grouped.put(out);
        let known = self
            .queues
            .values()
            .filter_map(|queue| Some((queue.id, &queue.known.as_ref()?.firsts)));
        let known: Vec<_> = known.filter(|(_, firsts)| !firsts.is_empty()).collect();
        known.len().put_len(out);
        for (queue, firsts) in known {
            queue.put(out);
            firsts.put(out);
        }
    }

    fn get_grouped(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        let grouped: Vec<(QueueId, Position)> = Stored::get(from)?;
        for (id, last) in grouped {
            let queue = self.queues.get_mut(&id).ok_or(Truncated)?;
            Arc::make_mut(&mut queue.config).groups = true;
            let holders = queue.holders.iter();
            let holders = holders.filter_map(|id| self.ground.consumers.get(id));
            let leases = holders
                .filter(|one| !one.reads)
                .flat_map(|one| one.leases.all());
            let leases = leases.filter(|(_, lease)| lease.queue == id);
            let out: Vec<Piece> = leases.map(|(_, lease)| lease.piece).collect();
            queue.regroup(last, &out);
        }
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?);
            queue.ok_or(Truncated)?.known.get_or_insert_default().firsts = Stored::get(from)?;
        }
        Ok(())
    }

    fn put_ahead(&self, out: &mut Out) {
        let consumers = self.ground.consumers.iter();
        let quick = consumers.filter(|(_, one)| one.ahead > 0);
        let quick: Vec<_> = quick.map(|(id, one)| (*id, one.ahead)).collect();
        quick.put(out);
        let queues = self.queues.values().filter(|queue| queue.unsent > 0);
        let unsent: Vec<_> = queues.map(|queue| (queue.id, queue.unsent)).collect();
        unsent.put(out);
    }

    fn get_ahead(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        let quick: Vec<(ConsumerId, u32)> = Stored::get(from)?;
        for (id, ahead) in quick {
            let consumer = self.ground.consumers.get_mut(&id).ok_or(Truncated)?;
            consumer.ahead = ahead;
        }
        let unsent: Vec<(QueueId, u64)> = Stored::get(from)?;
        for (id, count) in unsent {
            self.queues.get_mut(&id).ok_or(Truncated)?.unsent = count;
        }
        Ok(())
    }

    fn put_sixth(&self, out: &mut Out) {
        self.epochs.put(out);
        let flagged = self
            .queues
            .values()
            .map(|queue| (queue.id, queue.part, queue.contended));
        let flagged = flagged
            .filter(|(_, part, contended)| *part != PartFlags::default() || contended.is_some());
        flagged.collect::<Vec<_>>().put(out);
        let gaps = self
            .queues
            .values()
            .filter_map(|queue| Some((queue.id, &queue.known.as_ref()?.gaps)));
        let gaps: Vec<_> = gaps.filter(|(_, gaps)| !gaps.is_empty()).collect();
        gaps.len().put_len(out);
        for (queue, gaps) in gaps {
            queue.put(out);
            gaps.put(out);
        }
    }

    fn get_sixth(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        self.epochs = Stored::get(from)?;
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?).ok_or(Truncated)?;
            (queue.part, queue.contended) = Stored::get(from)?;
        }
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?).ok_or(Truncated)?;
            queue.known.get_or_insert_default().gaps = Stored::get(from)?;
        }
        Ok(())
    }

    fn rearm(&mut self) {
        let timers = &mut self.ground.timers;
        for (id, consumer) in &self.ground.consumers {
            timers.extend(consumer.armed.map(|at| (at, Timer::Leases(*id))));
        }
        for (id, queue) in &self.queues {
            timers.extend(queue.heads_armed.map(|at| (at, Timer::Heads(*id))));
            timers.extend(queue.delayed_armed.map(|at| (at, Timer::Delayed(*id))));
            timers.extend(queue.expires_armed.map(|at| (at, Timer::Expires(*id))));
            timers.extend(queue.past_armed.map(|at| (at, Timer::Past(*id))));
            timers.extend(queue.contended.map(|(_, at)| (at, Timer::Recall(*id))));
        }
        timers.extend(self.ground.litter_armed.map(|at| (at, Timer::Litter)));
    }
}

/// What a queue has that the first release did not know.
impl Queue {
    fn has_more(&self) -> bool {
        let config = &self.config;
        config.keeps.is_some() || config.once.is_some() || self.places > 0
    }

    fn put_more(&self, out: &mut Out) {
        self.id.put(out);
        self.config.keeps.put(out);
        self.config.once.put(out);
        self.places.put(out);
        self.past_armed.put(out);
        self.known.as_deref().unwrap_or(&Known::default()).put(out);
        for level in &self.levels {
            level.past.put(out);
        }
    }

    fn get_more(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        Arc::make_mut(&mut self.config).keeps = Stored::get(from)?;
        Arc::make_mut(&mut self.config).once = Stored::get(from)?;
        self.places = Stored::get(from)?;
        self.past_armed = Stored::get(from)?;
        self.known = Some(Stored::get(from)?);
        for level in &mut self.levels {
            level.past = Stored::get(from)?;
            let again = level.past.as_ref().and_then(|past| past.again.as_ref());
            self.again += again.map_or(0, |again| again.left);
            self.again_bytes += again.map_or(0, |again| again.left_bytes);
        }
        Ok(())
    }
}
