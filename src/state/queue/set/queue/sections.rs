//! A queue's encoding. Its first feature level's state is one value, and each later feature adds a [`QueueSection`] to the
//! [snapshot](crate::set::machine::snapshot).

use std::sync::Arc;

use super::Queue;
use super::context::QueueContext;
use super::overhead::RecentOverhead;
use super::part::PartFlags;
use super::timers::QueueTimer;
use crate::set::backlog::Backlog;
use crate::set::deduplication::DeduplicationWindow;
use crate::set::index::Piece;
use crate::set::model::{PauseState, QueueConfig};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{ConsumerId, Millis};

/// State that a snapshot stores only for the queues that have it.
#[derive(Clone, Copy)]
pub(crate) enum QueueSection {
    RetentionAndDeduplication,
    Readers,
    Received,
    Groups,
    /// The first publishes of deduplicated messages.
    Originals,
    /// The number of recalled messages.
    Unsent,
    /// The partition's flags, and the recall that the queue waits for.
    Partition,
    DeduplicationGaps,
    Pause,
    FairQueuing,
    Pool,
    PoolTerms,
    StreamTracking,
    /// The paged delayed and returned messages.
    SortedPages,
    SortedBacklog,
    DeliveryLimits,
    MessageKeys,
    ExchangeCaches,
    Abandoned,
    Overhead,
    Moved,
    Mqtt,
    Movers,
    Rescued,
}

/// The other fields are stored in later sections.
impl Stored for Queue {
    fn put(&self, out: &mut Vec<u8>) {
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

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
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

impl Queue {
    pub fn has_section(&self, section: QueueSection) -> bool {
        let (config, window) = (&self.config, self.deduplication());
        match section {
            QueueSection::RetentionAndDeduplication => {
                config.retain.is_some()
                    || config.deduplication.is_some()
                    || self.backlog.has_discarded_history()
            }
            QueueSection::Readers => self.readers.ids().next().is_some(),
            QueueSection::Received => {
                config.receive_limit.is_some()
                    || self.backlog.tombstone_count() > 0
                    || !(self.waiting_nodes.is_empty() && self.tracked.is_empty())
            }
            QueueSection::Groups => self.backlog.last_grouped().is_some(),
            QueueSection::Originals => window.is_some_and(|window| !window.originals().is_empty()),
            QueueSection::Unsent => self.recalls.unsent() > 0,
            QueueSection::Partition => {
                self.part != PartFlags::default() || self.recalls.awaited().is_some()
            }
            QueueSection::DeduplicationGaps => {
                window.is_some_and(|window| !window.gaps().is_empty())
            }
            QueueSection::Pause => config.pause != PauseState::INITIAL,
            QueueSection::FairQueuing => config.fair || self.backlog.has_lanes(),
            QueueSection::Pool => !self.pools.is_empty(),
            QueueSection::PoolTerms => self.pools.has_conditions(),
            QueueSection::Moved => {
                self.transfer_history.is_some()
                    || self.others_size.is_some()
                    || self.holds.is_some()
            }
            QueueSection::Abandoned => self.abandonment.is_some(),
            QueueSection::Overhead => self.overhead != RecentOverhead::default(),
            QueueSection::Rescued => self.is_rescued || self.has_raised_limits(),
            QueueSection::StreamTracking => self.tracking.is_some(),
            QueueSection::Mqtt => self.mqtt.is_some(),
            QueueSection::Movers => self.movers.is_some(),
            QueueSection::SortedBacklog => self.backlog.is_sorted(),
            QueueSection::DeliveryLimits => {
                self.limiter.is_some() || self.timers.due(QueueTimer::Limits).is_some()
            }
            QueueSection::MessageKeys => config.keys.is_some(),
            QueueSection::ExchangeCaches => self.exchange_caches.is_some(),
            QueueSection::SortedPages => {
                self.sorted_runs().any(|runs| runs.pages().next().is_some())
            }
        }
    }

    /// Encodes a section that the queue has.
    pub fn put_section(&self, section: QueueSection, out: &mut Vec<u8>) {
        let no_window = DeduplicationWindow::default();
        let window = self.deduplication().unwrap_or(&no_window);
        match section {
            QueueSection::RetentionAndDeduplication => {
                self.config.retain.put(out);
                self.config.deduplication.put(out);
                let put_other = |out: &mut Vec<u8>| {
                    self.timers.due(QueueTimer::Retention).put(out);
                    window.put(out);
                };
                self.backlog.put_histories_around(put_other, out);
            }
            QueueSection::Readers => self.readers.put(out),
            QueueSection::Received => {
                self.config.receive_limit.put(out);
                self.waiting_nodes.put(out);
                self.tracked.put(out);
                self.backlog.put_tombstones(out);
            }
            QueueSection::Groups => self.backlog.last_grouped().unwrap_or_default().put(out),
            QueueSection::Originals => window.originals().put(out),
            QueueSection::Unsent => self.recalls.unsent().put(out),
            QueueSection::Partition => (self.part, self.recalls.awaited()).put(out),
            QueueSection::DeduplicationGaps => window.gaps().put(out),
            QueueSection::Pause => self.config.pause.put(out),
            QueueSection::FairQueuing => {
                self.config.fair.put(out);
                self.backlog.put_lanes(out);
            }
            QueueSection::Pool => self.pools.put(out),
            QueueSection::PoolTerms => self.pools.put_conditions(out),
            QueueSection::Moved => {
                self.transfer_history.put(out);
                self.others_size.put(out);
                self.holds.put(out);
            }
            QueueSection::Abandoned => self.abandonment.put(out),
            QueueSection::Overhead => self.overhead.put(out),
            QueueSection::Rescued => (self.is_rescued, self.rescued_size).put(out),
            QueueSection::StreamTracking => self.tracking.put(out),
            QueueSection::Mqtt => self.mqtt.put(out),
            QueueSection::Movers => self.movers.put(out),
            QueueSection::SortedBacklog => self.backlog.put_sorted(out),
            QueueSection::DeliveryLimits => {
                self.config.limits.put(out);
                self.limiter.put(out);
                self.timers.due(QueueTimer::Limits).put(out);
            }
            QueueSection::MessageKeys => {
                self.config.keys.put(out);
                self.keys.put(out);
            }
            QueueSection::ExchangeCaches => self.exchange_caches.put(out),
            QueueSection::SortedPages => {
                self.delayed.runs().put_later(out);
                self.backlog.put_paged_returned(out);
            }
        }
    }

    pub fn get_section(
        &mut self,
        section: QueueSection,
        context: &QueueContext,
        from: &mut Reader<'_>,
    ) -> Result<(), CodecError> {
        match section {
            QueueSection::RetentionAndDeduplication => {
                self.config_mut().retain = Stored::get(from)?;
                self.config_mut().deduplication = Stored::get(from)?;
                let (retention, deduplication) = self.backlog.get_histories_around(from)?;
                self.timers.restore(QueueTimer::Retention, retention);
                self.deduplication = Some(deduplication);
            }
            QueueSection::Readers => self.readers = Stored::get(from)?,
            QueueSection::Received => {
                self.config_mut().receive_limit = Stored::get(from)?;
                self.waiting_nodes = Stored::get(from)?;
                self.tracked = Stored::get(from)?;
                self.backlog.get_tombstones(from)?;
            }
            QueueSection::Groups => {
                self.config_mut().groups = true;
                let delayed = self.delayed.runs().in_memory().map(|(_, piece)| piece);
                let mut locking = self.leased_runs(context);
                locking.extend(delayed.filter(|piece| piece.acquired > 0));
                self.backlog.rebuild_groups(Stored::get(from)?, &locking);
            }
            QueueSection::Originals => self
                .deduplication
                .get_or_insert_default()
                .get_originals(from)?,
            QueueSection::Unsent => self.recalls.add_unsent(Stored::get(from)?),
            QueueSection::Partition => {
                self.part = Stored::get(from)?;
                if let Some((consumer, until)) = Stored::get(from)? {
                    self.recalls.wait_for(consumer, until);
                }
            }
            QueueSection::DeduplicationGaps => {
                self.deduplication.get_or_insert_default().get_gaps(from)?
            }
            QueueSection::Pause => self.config_mut().pause = Stored::get(from)?,
            QueueSection::FairQueuing => {
                self.config_mut().fair = Stored::get(from)?;
                self.backlog.get_lanes(from)?;
            }
            QueueSection::Pool => self.pools = Stored::get(from)?,
            QueueSection::PoolTerms => self.pools.get_conditions(from)?,
            QueueSection::Moved => {
                (self.transfer_history, self.others_size) = Stored::get(from)?;
                self.get_holds(from)?;
            }
            QueueSection::Abandoned => self.abandonment = Stored::get(from)?,
            QueueSection::Overhead => self.overhead = Stored::get(from)?,
            QueueSection::Rescued => (self.is_rescued, self.rescued_size) = Stored::get(from)?,
            QueueSection::StreamTracking => self.tracking = Stored::get(from)?,
            QueueSection::Mqtt => self.mqtt = Stored::get(from)?,
            QueueSection::Movers => {
                self.movers = Stored::get(from)?;
                self.reset_lease_times(context);
            }
            QueueSection::SortedBacklog => self.backlog.get_sorted(from)?,
            QueueSection::DeliveryLimits => {
                (self.config_mut().limits, self.limiter) = Stored::get(from)?;
                self.timers.restore(QueueTimer::Limits, Stored::get(from)?);
                self.reset_lease_times(context);
            }
            QueueSection::MessageKeys => (self.config_mut().keys, self.keys) = Stored::get(from)?,
            QueueSection::ExchangeCaches => self.exchange_caches = Stored::get(from)?,
            QueueSection::SortedPages => {
                self.delayed.runs_mut().get_later(from)?;
                self.backlog.get_paged_returned(from)?;
            }
        }
        Ok(())
    }

    fn config_mut(&mut self) -> &mut QueueConfig {
        Arc::make_mut(&mut self.config)
    }

    pub(super) fn leased_runs(&self, context: &QueueContext) -> Vec<Piece> {
        self.runs_leased_to(|_| true, context)
    }

    pub(super) fn runs_leased_to(
        &self,
        is_wanted: impl Fn(ConsumerId) -> bool,
        context: &QueueContext,
    ) -> Vec<Piece> {
        let holders = self
            .holders
            .iter()
            .filter(|id| is_wanted(**id))
            .filter_map(|id| context.consumers.get(id));
        let leases = holders
            .filter(|one| !one.read_only)
            .flat_map(|one| one.leases.all());
        let leases = leases.filter(|(_, lease)| lease.queue == self.id);
        leases.map(|(_, lease)| lease.piece).collect()
    }

    /// Saves memory by sharing the other queue's configuration, if that is equal.
    pub fn share_config_of(&mut self, other: &Self) {
        if self.config == other.config {
            self.config = Arc::clone(&other.config);
        }
    }
}
