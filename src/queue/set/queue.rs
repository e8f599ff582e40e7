//! One queue: its ready messages by level, what came back, what waits, and who consumes.
//!
//! Invariants: while a message is ready, no consumer that may have it has capacity (after every command).
//! Not here: leases (lease.rs), which of a set's structures a command touches (machine.rs).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use super::command::QueueConfig;
use super::deduplication::Known;
use super::delayed::Delayed;
use super::effect::{DeadLetter, DeathReason, Effect, Effects};
use super::groups::Groups;
use super::lease::{ChannelLimit, Consumer, Piece, Timer};
use super::level::Level;
use super::pages::NEVER;
use super::part::PartFlags;
use super::reader::Readers;
use super::ready::Store;
use super::receive::Track;
use super::stream::Stream;
use super::{Flow, LiveMap, QueueStats, Totals};
use leveret_base::{ConsumerId, Millis, NodeId, Position, QueueId, SessionId, limits};

/// What all queues of a set share.
pub(super) struct Ground {
    pub now: Millis,
    pub consumers: BTreeMap<ConsumerId, Consumer>,
    pub channels: BTreeMap<(SessionId, u16), ChannelLimit>,
    pub live: LiveMap,
    pub totals: Totals,
    pub timers: BTreeSet<(Millis, Timer)>,
    pub store: Mutex<Store>,
    /// What queues keep of the past, messages and body bytes.
    pub kept: u64,
    pub kept_bytes: u64,
    /// What was kept and is not needed any more.
    pub litter: Vec<Stream>,
    pub litter_armed: Option<Millis>,
}

impl Ground {
    /// Makes sure the timer fires at `at` or before.
    pub fn arm(
        timers: &mut BTreeSet<(Millis, Timer)>,
        armed: &mut Option<Millis>,
        at: Millis,
        timer: Timer,
    ) {
        if at == NEVER || armed.is_some_and(|old| old <= at) {
            return;
        }
        if let Some(old) = armed.replace(at) {
            timers.remove(&(old, timer));
        }
        timers.insert((at, timer));
    }

    /// A hold on entries that was no more than that ends.
    pub(super) fn let_go(&mut self, piece: &Piece) {
        let count = u64::from(piece.run.count);
        self.live.remove(piece.run.first, count);
    }

    pub(super) fn capacity(&self, consumer: &Consumer) -> u64 {
        let room = consumer.room();
        if !consumer.limited || consumer.no_ack {
            return room;
        }
        self.channels
            .get(&(consumer.session, consumer.channel))
            .map_or(room, |c| {
                room.min(u64::from(c.limit).saturating_sub(c.unsettled))
            })
    }
}

/// See the module.
pub(super) struct Queue {
    pub id: QueueId,
    /// Mostly that of the queue before it too.
    pub config: Arc<QueueConfig>,
    pub levels: Vec<Level>,
    /// What it holds instead of levels, if it is a stream.
    pub stream: Option<Box<Stream>>,
    pub ready: u64,
    pub ready_bytes: u64,
    pub unsettled: u64,
    pub unsettled_bytes: u64,
    pub delayed: Delayed,
    pub delayed_count: u64,
    pub delayed_bytes: u64,
    /// Dead letters that have not gone yet, each with its body bytes.
    pub outbox: BTreeMap<u64, (Position, DeathReason, u32)>,
    pub outbox_bytes: u64,
    pub next_dead: u64,
    /// In order of arrival.
    pub attached: Vec<ConsumerId>,
    pub rotation: BTreeMap<Reverse<i32>, VecDeque<ConsumerId>>,
    pub active: Option<ConsumerId>,
    /// Who is to be the single active consumer, where priority decides.
    pub heir: Option<ConsumerId>,
    pub exclusive: Option<ConsumerId>,
    /// Whoever may hold leases of this queue.
    pub holders: BTreeSet<ConsumerId>,
    pub last_used: Millis,
    pub flow: Flow,
    pub heads_armed: Option<Millis>,
    pub delayed_armed: Option<Millis>,
    pub expires_armed: Option<Millis>,
    /// Ready messages that a rewind brought again, and their body bytes.
    pub again: u64,
    pub again_bytes: u64,
    /// The last place that was used in what it kept before.
    pub places: u64,
    pub past_armed: Option<Millis>,
    pub known: Option<Box<Known>>,
    pub readers: Readers,
    /// Nodes that are told when a message is ready, with their incarnation.
    pub awaited: BTreeMap<NodeId, u64>,
    /// Messages that were received and came back ([`super::receive`]).
    pub tracked: BTreeMap<Position, Track>,
    /// Delayed messages that somebody chose ([`super::pick`]), and when they are due if they come back.
    pub early: BTreeMap<Position, Millis>,
    /// Who waits for whom, if it has message groups.
    pub groups: Option<Box<Groups>>,
    /// Messages that were counted as delivered and came back unsent.
    pub unsent: u64,
    /// Whether a move has sealed or is holding this part of the queue.
    pub part: PartFlags,
    /// The consumer that had messages leased ahead when a competitor arrived, and the end of the wait for them ([`super::ahead`]).
    pub contended: Option<(ConsumerId, Millis)>,
}

impl Queue {
    pub fn new(id: QueueId, config: Arc<QueueConfig>, now: Millis) -> Self {
        Self {
            id,
            levels: Vec::new(),
            stream: config.stream.map(|_| Box::default()),
            groups: config.groups.then(Box::default),
            config,
            ready: 0,
            ready_bytes: 0,
            unsettled: 0,
            unsettled_bytes: 0,
            delayed: Delayed::default(),
            delayed_count: 0,
            delayed_bytes: 0,
            outbox: BTreeMap::new(),
            outbox_bytes: 0,
            next_dead: 1,
            attached: Vec::new(),
            rotation: BTreeMap::new(),
            active: None,
            heir: None,
            exclusive: None,
            holders: BTreeSet::new(),
            last_used: now,
            flow: Flow::default(),
            heads_armed: None,
            delayed_armed: None,
            expires_armed: None,
            again: 0,
            again_bytes: 0,
            places: 0,
            past_armed: None,
            known: None,
            readers: Readers::default(),
            awaited: BTreeMap::new(),
            tracked: BTreeMap::new(),
            early: BTreeMap::new(),
            unsent: 0,
            part: PartFlags::default(),
            contended: None,
        }
    }

    pub fn stats(&self) -> QueueStats {
        QueueStats {
            ready: self.ready,
            ready_bytes: self.ready_bytes,
            unsettled: self.unsettled,
            unsettled_bytes: self.unsettled_bytes,
            delayed: self.delayed_count,
            dead_letters: self.outbox.len() as u64,
            consumers: u32::try_from(self.attached.len()).unwrap_or(u32::MAX),
            active: self.active,
            kept: self.kept(),
            again: self.again,
        }
    }

    /// The entry of the ready message that has waited longest.
    pub fn oldest(&self) -> Option<u64> {
        let levels = self.levels.iter().flat_map(|level| {
            let returned = level.returned.keys().next().map(|at| at.index());
            returned.into_iter().chain(level.ready.oldest())
        });
        levels.min()
    }

    pub(super) fn level(&mut self, level: u8) -> &mut Level {
        let at = usize::from(level);
        if self.levels.len() <= at {
            self.levels.resize_with(at + 1, Level::default);
        }
        &mut self.levels[at]
    }

    pub(super) fn top(&self) -> Option<u8> {
        self.levels
            .iter()
            .rposition(|level| !level.is_empty())
            .map(|at| at as u8)
    }

    pub(super) fn grow(&mut self, piece: &Piece, ground: &mut Ground) {
        let count = u64::from(piece.run.count);
        self.ready += count;
        self.ready_bytes += piece.run.bytes();
        ground.totals.ready += count;
        ground.totals.ready_bytes += piece.run.bytes();
    }

    pub(super) fn shrink(&mut self, piece: &Piece, ground: &mut Ground) {
        let count = u64::from(piece.run.count);
        assert!(self.ready >= count, "{} ready, {count} taken", self.ready);
        self.ready -= count;
        self.ready_bytes -= piece.run.bytes();
        ground.totals.ready -= count;
        ground.totals.ready_bytes -= piece.run.bytes();
    }

    /// Shows a run for the first time, at the end of its level.
    fn show(&mut self, mut piece: Piece, ground: &mut Ground) {
        self.remember(&mut piece, ground);
        self.push(piece, ground);
    }

    /// Puts a fresh run at the end of its level, or of the stream.
    pub fn push(&mut self, piece: Piece, ground: &mut Ground) {
        self.grow(&piece, ground);
        if self.is_stream() {
            self.append(piece.run, ground);
            return;
        }
        if !self.is_last(&piece.run) {
            self.stand_back(piece);
            return;
        }
        let store = ground.store.get_mut();
        self.level(piece.level).ready.push(piece.run, store);
    }

    /// Puts a run that had been handed out back at its place.
    pub fn put_back(&mut self, piece: Piece, ground: &mut Ground) {
        self.track_waiting(&piece, Millis(0));
        self.grow(&piece, ground);
        if !self.stand_back(piece) {
            self.level(piece.level).give_back(piece);
        }
    }

    /// Takes up to `max` messages from the head of `level`.
    pub(super) fn take(&mut self, level: u8, max: u64, ground: &mut Ground) -> Option<Piece> {
        if self.groups.is_some() {
            let piece = self.head(level, ground.store.get_mut())?;
            return Some(self.take_piece(piece, max, ground));
        }
        let slot = self.levels.get_mut(usize::from(level))?;
        let mut piece = slot.head(level, ground.store.get_mut())?;
        piece.run.count = u64::from(piece.run.count).min(max) as u32;
        let count = u64::from(piece.run.count);
        if slot.advance(&piece) {
            ground.live.add(piece.run.first, count);
            self.again -= count;
            self.again_bytes -= piece.run.bytes();
        }
        slot.trim(ground.store.get_mut());
        self.shrink(&piece, ground);
        Some(piece)
    }

    /// As [`Self::take`], but nothing that a rewind brought again.
    pub(super) fn take_own(&mut self, level: u8, max: u64, ground: &mut Ground) -> Option<Piece> {
        if self.groups.is_some() {
            let piece = self.own_head(level, ground.store.get_mut())?;
            return Some(self.take_piece(piece, max, ground));
        }
        let slot = self.levels.get_mut(usize::from(level))?;
        let mut piece = slot.own_head(level, ground.store.get_mut())?;
        piece.run.count = u64::from(piece.run.count).min(max) as u32;
        slot.own_advance(piece.run.count);
        slot.trim(ground.store.get_mut());
        self.shrink(&piece, ground);
        Some(piece)
    }

    /// Drops heads of all levels that expired at or before `at`, at most `budget` runs.
    pub fn drop_expired(
        &mut self,
        at: Millis,
        budget: &mut usize,
        ground: &mut Ground,
        effects: &mut Effects,
    ) {
        for level in (0..self.levels.len()).rev() {
            while *budget > 0 {
                let head = self.head(level as u8, ground.store.get_mut());
                if head.is_none_or(|piece| piece.run.expires_at > at) {
                    break;
                }
                *budget -= 1;
                if let Some(piece) = self.take(level as u8, u64::MAX, ground) {
                    self.retire(piece, DeathReason::Expired, ground, effects);
                }
            }
        }
    }

    /// The level to serve next; none if all are empty, or if more has expired than one step may drop.
    pub(super) fn serving(&mut self, ground: &mut Ground, effects: &mut Effects) -> Option<u8> {
        let mut budget = limits::DEADLINES_PER_APPLY_MAX;
        loop {
            let level = self.top()?;
            let head = self.head(level, ground.store.get_mut())?;
            if head.run.expires_at > ground.now {
                return Some(level);
            }
            if budget == 0 {
                return None;
            }
            budget -= 1;
            let piece = self.take(level, u64::MAX, ground)?;
            self.retire(piece, DeathReason::Expired, ground, effects);
        }
    }

    /// The end of a run in this queue: to the outbox, or nowhere. A stream's lease ends and the message stays.
    pub fn retire(
        &mut self,
        piece: Piece,
        reason: DeathReason,
        ground: &mut Ground,
        effects: &mut Effects,
    ) {
        let count = u64::from(piece.run.count);
        if self.is_stream() {
            ground.live.remove(piece.run.first, count);
            return;
        }
        self.track_gone(&piece);
        *match reason {
            DeathReason::Rejected => &mut ground.totals.died_rejected,
            DeathReason::Expired => &mut ground.totals.died_expired,
            DeathReason::MaxLen => &mut ground.totals.died_max_len,
            DeathReason::DeliveryLimit => &mut ground.totals.died_delivery_limit,
        } += count;
        if !self.config.dead_letters {
            ground.live.remove(piece.run.first, count);
            return;
        }
        for slot in 0..piece.run.count {
            let position = piece.run.first.plus(slot);
            let id = self.next_dead;
            self.next_dead += 1;
            self.outbox.insert(id, (position, reason, piece.run.size));
            self.outbox_bytes += u64::from(piece.run.size);
            effects.push(Effect::DeadLetter(DeadLetter {
                queue: self.id,
                id,
                position,
                reason,
            }));
        }
    }

    /// Ends a stay with a consumer that did not settle it: visible again, delayed, or dead.
    pub fn give_back(
        &mut self,
        mut piece: Piece,
        failed: bool,
        ground: &mut Ground,
        effects: &mut Effects,
    ) {
        if self.is_stream() {
            // The message is where it was; only the lease's own hold on it ends.
            ground
                .live
                .remove(piece.run.first, u64::from(piece.run.count));
            return;
        }
        piece.acquired = piece.acquired.saturating_add(1);
        piece.failed = piece.failed.saturating_add(u32::from(failed));
        let counted = if self.config.count_every_return {
            piece.acquired
        } else {
            piece.failed
        };
        let limit = self.config.delivery_limit;
        if (failed || self.config.count_every_return) && limit.is_some_and(|limit| counted > limit)
        {
            self.retire(piece, DeathReason::DeliveryLimit, ground, effects);
            return;
        }
        while !self.early.is_empty() && piece.run.count > 1 {
            let one = piece.split(1);
            self.come_back(one, failed, ground);
        }
        self.come_back(piece, failed, ground);
    }

    /// See [`Self::give_back`]. What was chosen before it was due waits on.
    fn come_back(&mut self, piece: Piece, failed: bool, ground: &mut Ground) {
        if let Some(due) = self.early.remove(&piece.run.first)
            && due > ground.now
        {
            self.delay(piece, due, ground);
            return;
        }
        let retry = self
            .config
            .delayed_retry
            .filter(|r| if failed { r.failed } else { r.returned });
        if let Some(retry) = retry {
            let span = retry
                .min
                .0
                .saturating_mul(u64::from(piece.failed.max(1)))
                .min(retry.max.0);
            if span > 0 {
                self.delay(piece, ground.now.plus(Millis(span)), ground);
                return;
            }
        }
        self.put_back(piece, ground);
    }

    pub fn delay(&mut self, piece: Piece, due: Millis, ground: &mut Ground) {
        self.track_waiting(&piece, due);
        if piece.acquired > 0 {
            self.go_out(&piece);
        }
        self.delayed_count += u64::from(piece.run.count);
        self.delayed_bytes += piece.run.bytes();
        self.delayed.insert(due, piece);
        Ground::arm(
            &mut ground.timers,
            &mut self.delayed_armed,
            due,
            Timer::Delayed(self.id),
        );
    }

    /// Makes visible what was due at or before `at`, at most `budget` runs.
    pub fn wake(&mut self, at: Millis, budget: &mut usize, ground: &mut Ground) {
        while let Some((due, piece)) = self.delayed.first() {
            if due > at || *budget == 0 {
                Ground::arm(
                    &mut ground.timers,
                    &mut self.delayed_armed,
                    due,
                    Timer::Delayed(self.id),
                );
                return;
            }
            *budget -= 1;
            self.delayed.pop_first();
            self.delayed_count -= u64::from(piece.run.count);
            self.delayed_bytes -= piece.run.bytes();
            if piece.acquired == 0 {
                self.show(piece, ground);
            } else {
                self.come_in(&piece);
                self.put_back(piece, ground);
            }
        }
    }

    /// Messages of `size` bytes a refusing queue still takes.
    pub fn room(&self, size: u32) -> u64 {
        let mut length = self.ready - self.again + self.delayed_count;
        let mut bytes = self.ready_bytes - self.again_bytes + self.delayed_bytes;
        if self.config.at_least_once {
            length += self.outbox.len() as u64;
            bytes += self.outbox_bytes;
        }
        let count = self
            .config
            .max_length
            .map_or(u64::MAX, |max| max.saturating_sub(length));
        let by_bytes = self.config.max_length_bytes.map_or(u64::MAX, |max| {
            if size == 0 && bytes <= max {
                u64::MAX
            } else {
                max.saturating_sub(bytes) / u64::from(size.max(1))
            }
        });
        count.min(by_bytes)
    }

    /// Starts the countdown of `x-expires` if nobody consumes.
    pub fn touch(&mut self, ground: &mut Ground) {
        self.last_used = ground.now;
        if let Some(expires) = self.config.expires
            && self.attached.is_empty()
        {
            let at = ground.now.plus(expires);
            Ground::arm(
                &mut ground.timers,
                &mut self.expires_armed,
                at,
                Timer::Expires(self.id),
            );
        }
    }

    /// Removes all ready messages. Reads every cold page.
    pub fn purge(&mut self, ground: &mut Ground) -> u64 {
        let count = self.ready;
        self.stop_again(ground);
        if let Some(stream) = &mut self.stream {
            let live = &mut ground.live;
            stream.drain(ground.store.get_mut(), |run| {
                live.remove(run.first, u64::from(run.count))
            });
        }
        self.stand_empty();
        for at in 0..self.levels.len() {
            for piece in std::mem::take(&mut self.levels[at].returned).into_values() {
                self.track_gone(&piece);
                ground
                    .live
                    .remove(piece.run.first, u64::from(piece.run.count));
            }
            let level = &mut self.levels[at];
            let live = &mut ground.live;
            level.ready.drain(ground.store.get_mut(), |run| {
                live.remove(run.first, u64::from(run.count))
            });
            if let Some(past) = &mut level.past {
                past.fresh = past.kept.next;
            }
        }
        ground.totals.ready -= self.ready;
        ground.totals.ready_bytes -= self.ready_bytes;
        self.ready = 0;
        self.ready_bytes = 0;
        count
    }

    /// Takes a consumer out. Its leases stay.
    pub fn detach(&mut self, id: ConsumerId, ground: &mut Ground) {
        self.attached.retain(|other| *other != id);
        self.rotation.retain(|_, ring| {
            ring.retain(|other| *other != id);
            !ring.is_empty()
        });
        if let Some(stream) = &mut self.stream {
            stream.waiting.remove(&id);
        }
        if self.active == Some(id) {
            self.active = None;
        }
        self.elect(ground);
        if self.exclusive == Some(id) {
            self.exclusive = None;
        }
        ground.totals.consumers -= 1;
        self.touch(ground);
    }
}
