//! A work queue's parts of the [sections](crate::set::queue::sections) of a snapshot.

use super::WorkQueue;
use super::outgoing::OutgoingMessages;
use crate::set::backlog::Backlog;
use crate::set::deduplication::DeduplicationWindow;
use crate::set::queue::context::QueueContext;
use crate::set::queue::delays::Delays;
use crate::set::queue::header::QueueHeader;
use crate::set::queue::header::sections::QueueSection;
use crate::set::queue::header::timers::QueueTimer;
use leveret_base::coding::{CodecError, Reader, Stored};

impl WorkQueue {
    pub fn from_stored(
        header: QueueHeader,
        backlog: Backlog,
        delayed: Delays,
        dead_letters: OutgoingMessages,
    ) -> Self {
        Self {
            backlog,
            delayed,
            dead_letters,
            ..Self::new(header)
        }
    }

    pub fn has_section(&self, section: QueueSection) -> bool {
        match section {
            QueueSection::RetentionAndDeduplication => self.backlog.has_discarded_history(),
            QueueSection::Readers => self.readers.ids().next().is_some(),
            QueueSection::Received => {
                self.backlog.tombstone_count() > 0
                    || !(self.waiting_nodes.is_empty() && self.tracked.is_empty())
            }
            QueueSection::Groups => self.backlog.last_grouped().is_some(),
            QueueSection::Unsent => self.recalls.unsent() > 0,
            QueueSection::Partition => self.recalls.awaited().is_some(),
            QueueSection::FairQueuing => self.header.config.fair || self.backlog.has_lanes(),
            QueueSection::Pool => !self.pools.is_empty(),
            QueueSection::PoolTerms => self.pools.has_conditions(),
            QueueSection::Rescued => self.has_raised_limits(),
            QueueSection::Movers => self.movers.is_some(),
            QueueSection::SortedBacklog => self.backlog.is_sorted(),
            QueueSection::DeliveryLimits => {
                self.limiter.is_some() || self.header.timers.due(QueueTimer::Limits).is_some()
            }
            QueueSection::MessageKeys => self.header.config.keys.is_some(),
            QueueSection::SortedPages => {
                self.sorted_runs().any(|runs| runs.pages().next().is_some())
            }
            _ => false,
        }
    }

    /// Encodes the part of a section that follows the header's. The section of retention has the header's `window` in its middle.
    pub fn put_section(
        &self,
        section: QueueSection,
        window: &DeduplicationWindow,
        out: &mut Vec<u8>,
    ) {
        match section {
            QueueSection::RetentionAndDeduplication => {
                let put_other = |out: &mut Vec<u8>| {
                    self.header.timers.due(QueueTimer::Retention).put(out);
                    window.put(out);
                };
                self.backlog.put_histories_around(put_other, out);
            }
            QueueSection::Readers => self.readers.put(out),
            QueueSection::Received => {
                self.waiting_nodes.put(out);
                self.tracked.put(out);
                self.backlog.put_tombstones(out);
            }
            QueueSection::Groups => self.backlog.last_grouped().unwrap_or_default().put(out),
            QueueSection::Unsent => self.recalls.unsent().put(out),
            QueueSection::Partition => self.recalls.awaited().put(out),
            QueueSection::FairQueuing => self.backlog.put_lanes(out),
            QueueSection::Pool => self.pools.put(out),
            QueueSection::PoolTerms => self.pools.put_conditions(out),
            QueueSection::Rescued => self.rescued_size.put(out),
            QueueSection::Movers => self.movers.put(out),
            QueueSection::SortedBacklog => self.backlog.put_sorted(out),
            QueueSection::DeliveryLimits => {
                self.limiter.put(out);
                self.header.timers.due(QueueTimer::Limits).put(out);
            }
            QueueSection::MessageKeys => self.keys.put(out),
            QueueSection::SortedPages => self.backlog.put_paged_returned(out),
            _ => {}
        }
    }

    /// The reverse of [`Self::put_section`].
    pub fn get_section(
        &mut self,
        section: QueueSection,
        context: &QueueContext,
        from: &mut Reader<'_>,
    ) -> Result<(), CodecError> {
        match section {
            QueueSection::RetentionAndDeduplication => {
                let (retention, window) = self.backlog.get_histories_around(from)?;
                self.header.timers.restore(QueueTimer::Retention, retention);
                self.header.deduplication = Some(window);
            }
            QueueSection::Readers => self.readers = Stored::get(from)?,
            QueueSection::Received => {
                (self.waiting_nodes, self.tracked) = Stored::get(from)?;
                self.backlog.get_tombstones(from)?;
            }
            QueueSection::Groups => {
                let delayed = self.delayed.runs().in_memory().map(|(_, piece)| piece);
                let mut locking = self.leased_runs(context);
                locking.extend(delayed.filter(|piece| piece.acquired > 0));
                self.backlog.rebuild_groups(Stored::get(from)?, &locking);
            }
            QueueSection::Unsent => self.recalls.add_unsent(Stored::get(from)?),
            QueueSection::Partition => {
                if let Some((consumer, until)) = Stored::get(from)? {
                    self.recalls.wait_for(consumer, until);
                }
            }
            QueueSection::FairQueuing => self.backlog.get_lanes(from)?,
            QueueSection::Pool => self.pools = Stored::get(from)?,
            QueueSection::PoolTerms => self.pools.get_conditions(from)?,
            QueueSection::Moved if self.header.part.awaited_groups().is_some() => {
                self.follow_awaited_groups()
            }
            QueueSection::Rescued => self.rescued_size = Stored::get(from)?,
            QueueSection::Movers => {
                self.movers = Stored::get(from)?;
                self.reset_lease_times(context);
            }
            QueueSection::SortedBacklog => self.backlog.get_sorted(from)?,
            QueueSection::DeliveryLimits => {
                self.limiter = Stored::get(from)?;
                self.header
                    .timers
                    .restore(QueueTimer::Limits, Stored::get(from)?);
                self.reset_lease_times(context);
            }
            QueueSection::MessageKeys => self.keys = Stored::get(from)?,
            QueueSection::SortedPages => self.backlog.get_paged_returned(from)?,
            _ => {}
        }
        Ok(())
    }

    pub fn delayed_mut(&mut self) -> &mut Delays {
        &mut self.delayed
    }
}
