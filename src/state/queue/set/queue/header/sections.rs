//! The sections of a [snapshot](crate::set::machine::snapshot) that describe queues, and the header's part of each.

use std::sync::Arc;

use super::QueueHeader;
use super::overhead::RecentOverhead;
use crate::set::model::{PauseState, QueueConfig};
use leveret_base::coding::{CodecError, Reader, Stored};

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
    /// The sources that have forwarded messages to it.
    Sources,
    /// The broker sets of those sources.
    SourceOrigins,
    BacksOff,
    Rescued,
}

impl QueueHeader {
    pub fn has_section(&self, section: QueueSection) -> bool {
        let (config, window) = (&self.config, self.deduplication());
        match section {
            QueueSection::RetentionAndDeduplication => {
                config.retain.is_some() || config.deduplication.is_some()
            }
            QueueSection::Received => config.receive_limit.is_some(),
            QueueSection::Originals => window.is_some_and(|window| !window.originals().is_empty()),
            QueueSection::Partition => self.part.has_flags(),
            QueueSection::DeduplicationGaps => {
                window.is_some_and(|window| !window.gaps().is_empty())
            }
            QueueSection::Pause => config.pause != PauseState::INITIAL,
            QueueSection::Moved => self.transfer_history.is_some() || self.part.has_holds(),
            QueueSection::Abandoned => self.abandonment.is_some(),
            QueueSection::Overhead => self.overhead != RecentOverhead::default(),
            QueueSection::BacksOff => config.backs_off,
            QueueSection::Rescued => self.is_rescued,
            QueueSection::ExchangeCaches => self.exchange_caches.is_some(),
            QueueSection::Sources | QueueSection::SourceOrigins => self.sources.is_some(),
            _ => false,
        }
    }

    /// Encodes the beginning of a section that the queue has.
    pub fn put_section(&self, section: QueueSection, out: &mut Vec<u8>) {
        let (config, window) = (&self.config, self.deduplication());
        match section {
            QueueSection::RetentionAndDeduplication => {
                (config.retain, config.deduplication).put(out)
            }
            QueueSection::Received => config.receive_limit.put(out),
            QueueSection::Originals => window.iter().for_each(|window| window.originals().put(out)),
            QueueSection::Partition => self.part.put_flags(out),
            QueueSection::DeduplicationGaps => {
                window.iter().for_each(|window| window.gaps().put(out))
            }
            QueueSection::Pause => config.pause.put(out),
            QueueSection::FairQueuing => config.fair.put(out),
            QueueSection::Moved => {
                self.transfer_history.put(out);
                self.part.put_holds(out);
            }
            QueueSection::Abandoned => self.abandonment.put(out),
            QueueSection::Overhead => self.overhead.put(out),
            QueueSection::Rescued => self.is_rescued.put(out),
            QueueSection::DeliveryLimits => config.limits.put(out),
            QueueSection::MessageKeys => config.keys.put(out),
            QueueSection::ExchangeCaches => self.exchange_caches.put(out),
            QueueSection::Sources => {
                self.sources.is_some().put(out);
                self.sources.iter().for_each(|all| all.put_numbers(out));
            }
            QueueSection::SourceOrigins => self.sources.iter().for_each(|all| all.put_origins(out)),
            _ => {}
        }
    }

    /// The reverse of [`Self::put_section`].
    pub fn get_section(
        &mut self,
        section: QueueSection,
        from: &mut Reader<'_>,
    ) -> Result<(), CodecError> {
        match section {
            QueueSection::RetentionAndDeduplication => {
                let config = self.config_mut();
                (config.retain, config.deduplication) = Stored::get(from)?;
            }
            QueueSection::Received => self.config_mut().receive_limit = Stored::get(from)?,
            QueueSection::Groups => self.config_mut().groups = true,
            QueueSection::BacksOff => self.config_mut().backs_off = true,
            QueueSection::Originals => self
                .deduplication
                .get_or_insert_default()
                .get_originals(from)?,
            QueueSection::Partition => self.part.get_flags(from)?,
            QueueSection::DeduplicationGaps => {
                self.deduplication.get_or_insert_default().get_gaps(from)?
            }
            QueueSection::Pause => self.config_mut().pause = Stored::get(from)?,
            QueueSection::FairQueuing => self.config_mut().fair = Stored::get(from)?,
            QueueSection::Moved => {
                self.transfer_history = Stored::get(from)?;
                self.part.get_holds(from)?;
            }
            QueueSection::Abandoned => self.abandonment = Stored::get(from)?,
            QueueSection::Overhead => self.overhead = Stored::get(from)?,
            QueueSection::Rescued => self.is_rescued = Stored::get(from)?,
            QueueSection::DeliveryLimits => self.config_mut().limits = Stored::get(from)?,
            QueueSection::MessageKeys => self.config_mut().keys = Stored::get(from)?,
            QueueSection::ExchangeCaches => self.exchange_caches = Stored::get(from)?,
            QueueSection::Sources => {
                bool::get(from)?;
                self.sources_mut().get_numbers(from)?;
            }
            QueueSection::SourceOrigins => self.sources_mut().get_origins(from)?,
            _ => {}
        }
        Ok(())
    }

    fn config_mut(&mut self) -> &mut QueueConfig {
        Arc::make_mut(&mut self.config)
    }
}
