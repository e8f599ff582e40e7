//! A queue's encoding. Its first feature level's state is one value, and each later feature adds a [`QueueSection`] to the
//! [snapshot](crate::set::machine::snapshot).
//!
//! All kinds have the layout of a work queue. Where a section has a work queue's fields, the other kinds store those of an empty one.

use std::sync::Arc;

use super::Queue;
use super::context::QueueContext;
use super::delays::Delays;
use super::header::QueueHeader;
use super::header::sections::QueueSection;
use super::message_count::MessageCount;
use super::stream::StreamQueue;
use super::work::WorkQueue;
use super::work::outgoing::OutgoingMessages;
use crate::set::backlog::{Backlog, PriorityLevel};
use crate::set::deduplication::DeduplicationWindow;
use crate::set::index::StreamIndex;
use crate::set::mqtt::MqttShard;
use leveret_base::Timestamp;
use leveret_base::coding::{CodecError, Reader, Stored};

/// The other fields are stored in later sections.
impl Stored for Queue {
    fn put(&self, out: &mut Vec<u8>) {
        let header = self.header();
        header.id.put(out);
        header.config.put(out);
        let levels = self.levels();
        levels.len().put(out);
        levels.iter().for_each(|level| level.put(out));
        self.as_stream().is_some().put(out);
        match self {
            Self::Work(queue) => (queue.backlog().len(), queue.backlog().bytes()).put(out),
            Self::Stream(stream) => {
                stream.index.put(out);
                stream.stored.put(out);
            }
            Self::Shard(_) => MessageCount::default().put(out),
        }
        header.unsettled.put(out);
        self.delayed().unwrap_or(&Delays::default()).put(out);
        self.dead_letters()
            .unwrap_or(&OutgoingMessages::default())
            .put(out);
        header.subscribers.put(out);
        header.holders.put(out);
        header.last_used.put(out);
        header.timers.put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let (id, config) = Stored::get(from)?;
        let (levels, index, stored): (Vec<PriorityLevel>, Option<StreamIndex>, MessageCount) =
            Stored::get(from)?;
        let (unsettled, delayed, dead_letters): (_, _, OutgoingMessages) = Stored::get(from)?;
        let header = QueueHeader {
            unsettled,
            subscribers: Stored::get(from)?,
            holders: Stored::get(from)?,
            last_used: Stored::get(from)?,
            timers: Stored::get(from)?,
            ..QueueHeader::new(id, config, Timestamp(0))
        };
        match (index, header.config.stream) {
            (None, None) => {
                let backlog = Backlog::from_stored(levels, stored.count(), stored.bytes());
                Ok(Self::Work(WorkQueue::from_stored(
                    header,
                    backlog,
                    delayed,
                    dead_letters,
                )))
            }
            (Some(index), Some(_)) if levels.is_empty() && dead_letters.is_empty() => {
                Ok(Self::Stream(StreamQueue {
                    index,
                    stored,
                    delayed,
                    ..StreamQueue::new(header)
                }))
            }
            _ => Err(CodecError::Inconsistent),
        }
    }
}

impl Queue {
    pub fn has_section(&self, section: QueueSection) -> bool {
        self.header().has_section(section)
            || match (self, section) {
                (Self::Work(queue), _) => queue.has_section(section),
                (Self::Stream(stream), QueueSection::StreamTracking) => stream.tracking.is_some(),
                (Self::Stream(stream), QueueSection::SortedPages) => {
                    stream.delayed.runs().pages().next().is_some()
                }
                (Self::Shard(_), QueueSection::Mqtt) => true,
                _ => false,
            }
    }

    /// Encodes a section that the queue has.
    pub fn put_section(&self, section: QueueSection, out: &mut Vec<u8>) {
        self.header().put_section(section, out);
        if let (Some(delayed), QueueSection::SortedPages) = (self.delayed(), section) {
            delayed.runs().put_later(out);
        }
        let no_window = DeduplicationWindow::default();
        let window = self.header().deduplication().unwrap_or(&no_window);
        match (self, section) {
            (Self::Work(queue), _) => queue.put_section(section, window, out),
            (Self::Stream(stream), QueueSection::StreamTracking) => stream.tracking.put(out),
            (Self::Shard(shard), QueueSection::Mqtt) => {
                true.put(out);
                shard.state.put(out);
            }
            _ => self.empty_work_queue().put_section(section, window, out),
        }
    }

    pub fn get_section(
        &mut self,
        section: QueueSection,
        context: &QueueContext,
        from: &mut Reader<'_>,
    ) -> Result<(), CodecError> {
        self.header_mut().get_section(section, from)?;
        if let (Some(delayed), QueueSection::SortedPages) = (self.delayed_mut(), section) {
            delayed.runs_mut().get_later(from)?;
        }
        match (&mut *self, section) {
            (Self::Stream(stream), QueueSection::StreamTracking) => {
                stream.tracking = Stored::get(from)?
            }
            (_, QueueSection::StreamTracking) => return Err(CodecError::Inconsistent),
            (_, QueueSection::Mqtt) => {
                let state: Option<MqttShard> = Stored::get(from)?;
                let (shard, state) = self
                    .become_shard()
                    .zip(state)
                    .ok_or(CodecError::Inconsistent)?;
                *shard = state;
            }
            (Self::Work(queue), _) => queue.get_section(section, context, from)?,
            _ => {
                let mut empty = self.empty_work_queue();
                empty.get_section(section, context, from)?;
                if empty.has_section(section) {
                    return Err(CodecError::Inconsistent);
                }
                if let Some(window) = empty.header.deduplication {
                    self.header_mut().deduplication = Some(window);
                }
            }
        }
        Ok(())
    }

    fn empty_work_queue(&self) -> WorkQueue {
        WorkQueue::new(QueueHeader::new(self.id(), Arc::default(), Timestamp(0)))
    }
}
