//! A queue's encoding, and the sections of a [snapshot](crate::set::snapshot) that later feature levels have added to it.

use std::sync::Arc;

use crate::set::backlog::Backlog;
use crate::set::deduplication::DeduplicationWindow;
use crate::set::deduplication::ForwardedMessages;
use crate::set::lease::Piece;
use crate::set::machine::SetMachine;
use crate::set::pause::PauseState;
use crate::set::queue::Queue;
use crate::set::queue::QueueTimer;
use crate::set::queue::part::PartFlags;
use crate::set::stored::{In, Out, PutLen, Stored};
use leveret_base::Millis;
use leveret_base::coding::Truncated;
use leveret_base::{ConsumerId, Position, QueueId};

/// The other fields are stored in later sections.
impl Stored for Queue {
    fn put(&self, out: &mut Out) {
        self.id.put(out);
        self.config.put(out);
        self.backlog.put_around(&self.stream, out);
        self.unsettled.put(out);
        self.delayed.put(out);
        self.dead_letters.put(out);
        self.subscribers.put(out);
        self.holders.put(out);
        self.last_used.put(out);
        self.timers.put(out);
    }

    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        let (id, config) = Stored::get(from)?;
        let (backlog, stream) = Backlog::get_around(from)?;
        Ok(Self {
            backlog,
            stream,
            unsettled: Stored::get(from)?,
            delayed: Stored::get(from)?,
            dead_letters: Stored::get(from)?,
            subscribers: Stored::get(from)?,
            holders: Stored::get(from)?,
            last_used: Stored::get(from)?,
            timers: Stored::get(from)?,
            ..Self::new(id, config, Millis(0))
        })
    }
}

/// The queue state added at feature level 2.
impl Queue {
    pub(in crate::set) fn has_second_level_state(&self) -> bool {
        let config = &self.config;
        config.retain.is_some()
            || config.deduplication.is_some()
            || self.backlog.has_discarded_history()
    }

    pub(in crate::set) fn put_second(&self, out: &mut Out) {
        self.id.put(out);
        self.config.retain.put(out);
        self.config.deduplication.put(out);
        let put_other = |out: &mut Out| {
            self.timers.due(QueueTimer::Retention).put(out);
            self.deduplication
                .as_deref()
                .unwrap_or(&DeduplicationWindow::default())
                .put(out);
        };
        self.backlog.put_histories_around(put_other, out);
    }

    pub(in crate::set) fn get_second(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        Arc::make_mut(&mut self.config).retain = Stored::get(from)?;
        Arc::make_mut(&mut self.config).deduplication = Stored::get(from)?;
        let (retention, deduplication) = self.backlog.get_histories_around(from)?;
        self.timers.restore_retention(retention);
        self.deduplication = Some(deduplication);
        Ok(())
    }
}

impl SetMachine {
    pub(in crate::set) fn share_configs(&mut self) {
        let mut before: Option<&Arc<_>> = None;
        for queue in self.queues.values_mut() {
            match before {
                Some(before) if *before == queue.config => queue.config = Arc::clone(before),
                _ => before = Some(&queue.config),
            }
        }
    }

    pub(in crate::set) fn put_readers(&self, out: &mut Out) {
        let consumers = self.context.consumers.iter();
        let marked = consumers.filter(|(_, one)| one.read_only || one.keep_leases);
        let marked: Vec<_> = marked
            .map(|(id, one)| (*id, one.read_only, one.keep_leases))
            .collect();
        marked.put(out);
        let read = self.queues.values();
        let read: Vec<_> = read.filter(|one| one.readers.ids().len() > 0).collect();
        read.len().put_len(out);
        for queue in read {
            queue.id.put(out);
            queue.readers.put(out);
        }
    }

    pub(in crate::set) fn get_readers(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        let marked: Vec<(ConsumerId, bool, bool)> = Stored::get(from)?;
        for (id, read_only, keep_leases) in marked {
            let consumer = self.context.consumers.get_mut(&id).ok_or(Truncated)?;
            (consumer.read_only, consumer.keep_leases) = (read_only, keep_leases);
        }
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?);
            queue.ok_or(Truncated)?.readers = Stored::get(from)?;
        }
        Ok(())
    }

    pub(in crate::set) fn put_received(&self, out: &mut Out) {
        let more = |queue: &&Queue| {
            queue.config.receive_limit.is_some()
                || queue.backlog.tombstone_count() > 0
                || !(queue.waiting_nodes.is_empty() && queue.tracked.is_empty())
        };
        let queues: Vec<_> = self.queues.values().map(Box::as_ref).filter(more).collect();
        queues.len().put_len(out);
        for queue in queues {
            queue.id.put(out);
            queue.config.receive_limit.put(out);
            queue.waiting_nodes.put(out);
            queue.tracked.put(out);
            queue.backlog.put_tombstones(out);
        }
    }

    pub(in crate::set) fn get_received(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?);
            let queue = queue.ok_or(Truncated)?;
            Arc::make_mut(&mut queue.config).receive_limit = Stored::get(from)?;
            queue.waiting_nodes = Stored::get(from)?;
            queue.tracked = Stored::get(from)?;
            queue.backlog.get_tombstones(from)?;
        }
        Ok(())
    }

    pub(in crate::set) fn put_grouped(&self, out: &mut Out) {
        let last = |queue: &Queue| Some((queue.id, queue.backlog.last_grouped()?));
        let grouped: Vec<_> = self
            .queues
            .values()
            .map(Box::as_ref)
            .filter_map(last)
            .collect();
        grouped.put(out);
        let windows = self
            .queues
            .values()
            .filter_map(|queue| Some((queue.id, queue.deduplication.as_ref()?.originals())));
        let windows: Vec<_> = windows
            .filter(|(_, originals)| !originals.is_empty())
            .collect();
        windows.len().put_len(out);
        for (queue, originals) in windows {
            queue.put(out);
            originals.put(out);
        }
    }

    pub(in crate::set) fn get_grouped(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        let grouped: Vec<(QueueId, Position)> = Stored::get(from)?;
        for (id, last) in grouped {
            let queue = self.queues.get_mut(&id).ok_or(Truncated)?;
            Arc::make_mut(&mut queue.config).groups = true;
            let holders = queue.holders.iter();
            let holders = holders.filter_map(|id| self.context.consumers.get(id));
            let leases = holders
                .filter(|one| !one.read_only)
                .flat_map(|one| one.leases.all());
            let leases = leases.filter(|(_, lease)| lease.queue == id);
            let leased = leases.map(|(_, lease)| &lease.piece);
            let locked: Vec<Piece> = leased.chain(queue.retries()).copied().collect();
            queue.backlog.rebuild_groups(last, &locked);
        }
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?);
            queue
                .ok_or(Truncated)?
                .deduplication
                .get_or_insert_default()
                .get_originals(from)?;
        }
        Ok(())
    }

    pub(in crate::set) fn put_read_ahead(&self, out: &mut Out) {
        let consumers = self.context.consumers.iter();
        let read_ahead_consumers = consumers.filter(|(_, one)| one.read_ahead > 0);
        let read_ahead_consumers: Vec<_> = read_ahead_consumers
            .map(|(id, one)| (*id, one.read_ahead))
            .collect();
        read_ahead_consumers.put(out);
        let queues = self
            .queues
            .values()
            .filter(|queue| queue.recalls.unsent() > 0);
        let unsent: Vec<_> = queues
            .map(|queue| (queue.id, queue.recalls.unsent()))
            .collect();
        unsent.put(out);
    }

    pub(in crate::set) fn get_read_ahead(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        let read_ahead_consumers: Vec<(ConsumerId, u32)> = Stored::get(from)?;
        for (id, ahead) in read_ahead_consumers {
            let consumer = self.context.consumers.get_mut(&id).ok_or(Truncated)?;
            consumer.read_ahead = ahead;
        }
        let unsent: Vec<(QueueId, u64)> = Stored::get(from)?;
        for (id, count) in unsent {
            self.queues
                .get_mut(&id)
                .ok_or(Truncated)?
                .recalls
                .add_unsent(count);
        }
        Ok(())
    }

    pub(in crate::set) fn put_sixth(&self, out: &mut Out) {
        self.epochs.put(out);
        let flagged = self
            .queues
            .values()
            .map(|queue| (queue.id, queue.part, queue.recalls.awaited()));
        let flagged = flagged
            .filter(|(_, part, contended)| *part != PartFlags::default() || contended.is_some());
        flagged.collect::<Vec<_>>().put(out);
        let gaps = self
            .queues
            .values()
            .filter_map(|queue| Some((queue.id, queue.deduplication.as_ref()?.gaps())));
        let gaps: Vec<_> = gaps.filter(|(_, gaps)| !gaps.is_empty()).collect();
        gaps.len().put_len(out);
        for (queue, gaps) in gaps {
            queue.put(out);
            gaps.put(out);
        }
        let pauses = self
            .queues
            .values()
            .map(|queue| (queue.id, queue.config.pause));
        let pauses = pauses.filter(|(_, pause)| *pause != PauseState::INITIAL);
        pauses.collect::<Vec<_>>().put(out);
        let consumers = self.context.consumers.iter();
        let purged = consumers.map(|(id, consumer)| (*id, consumer.purged_unsent));
        let purged = purged.filter(|(_, count)| *count > 0);
        purged.collect::<Vec<_>>().put(out);
        let fair = self.queues.values();
        let fair: Vec<_> = fair
            .filter(|queue| queue.config.fair || queue.backlog.has_lanes())
            .collect();
        fair.len().put_len(out);
        for queue in fair {
            queue.id.put(out);
            queue.config.fair.put(out);
            queue.backlog.put_lanes(out);
        }
        let pools = self.queues.values().filter(|queue| queue.pool.is_some());
        let pools: Vec<_> = pools.map(|queue| (queue.id, queue.pool.clone())).collect();
        pools.put(out);
        self.forwarded.to_stored().put(out);
        let tracked: Vec<_> = self
            .queues
            .values()
            .filter(|queue| queue.tracking.is_some())
            .collect();
        tracked.len().put_len(out);
        for queue in tracked {
            queue.id.put(out);
            queue.tracking.put(out);
        }
        self.context.annotations.put(out);
    }

    pub(in crate::set) fn get_sixth(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        self.epochs = Stored::get(from)?;
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?).ok_or(Truncated)?;
            queue.part = Stored::get(from)?;
            if let Some((consumer, until)) = Stored::get(from)? {
                queue.recalls.wait_for(consumer, until);
            }
        }
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?).ok_or(Truncated)?;
            queue.deduplication.get_or_insert_default().get_gaps(from)?;
        }
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?).ok_or(Truncated)?;
            Arc::make_mut(&mut queue.config).pause = Stored::get(from)?;
        }
        for _ in 0..from.varint()? {
            let consumer = self.context.consumers.get_mut(&ConsumerId::get(from)?);
            consumer.ok_or(Truncated)?.purged_unsent = Stored::get(from)?;
        }
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?).ok_or(Truncated)?;
            Arc::make_mut(&mut queue.config).fair = Stored::get(from)?;
            queue.backlog.get_lanes(from)?;
        }
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?).ok_or(Truncated)?;
            queue.pool = Stored::get(from)?;
        }
        self.forwarded = ForwardedMessages::from_stored(Stored::get(from)?);
        for _ in 0..from.varint()? {
            let queue = self.queues.get_mut(&QueueId::get(from)?).ok_or(Truncated)?;
            queue.tracking = Stored::get(from)?;
        }
        self.context.annotations = Stored::get(from)?;
        Ok(())
    }
}
