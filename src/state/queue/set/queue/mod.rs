//! One queue: a [work queue](work), a [stream] or an [MQTT shard](shard). Each begins with the same [header].
//!
//! [`Queue`] has the operations that all kinds share. A command for one kind asks for that kind first. `tidy.rs` checks the order
//! of the modules, from the header up to the files that implement [`Queue`].

mod consume;
mod context;
mod delays;
mod header;
mod message_count;
mod pages;
mod part;
mod publish;
mod queue_index;
mod sections;
mod shard;
pub(super) mod stream;
#[cfg(test)]
mod test;
pub(super) mod work;

use std::sync::Arc;

pub(crate) use self::context::QueueContext;
pub use self::context::turn_signal;
use self::delays::Delays;
pub(crate) use self::work::outgoing::{ListSection, OutgoingMessages, reason_of};

use self::header::QueueHeader;
pub(crate) use self::header::expiry::Abandonment;
pub(crate) use self::header::sections::QueueSection;
pub(crate) use self::header::timers::QueueTimer;
pub(crate) use self::header::transfer_history::EarlierReceipt;
pub(crate) use self::queue_index::QueueIndex;
use self::shard::ShardQueue;
use self::stream::StreamQueue;
#[cfg(test)]
pub(crate) use self::stream::tracking::NAMES_MAX;
pub use self::stream::tracking::stream_publisher_source;
pub(crate) use self::work::WorkQueue;
pub(crate) use self::work::pick::Location;
pub(crate) use self::work::pool::Pool;
use crate::set::backlog::PriorityLevel;
use crate::set::index::Timer;
use crate::set::model::{Effect, Effects, OldRule, QueueConfig, QueueStats};
use crate::set::mqtt::{MqttShard, RetainedTopic};
use leveret_base::{QueueId, Timestamp};

/// The replicated state of one queue.
#[allow(
    clippy::large_enum_variant,
    reason = "most queues are work queues, and the state machine boxes each queue"
)]
pub(crate) enum Queue {
    Work(WorkQueue),
    Stream(StreamQueue),
    Shard(ShardQueue),
}

impl Queue {
    /// Creates a work queue or a stream.
    pub fn new(id: QueueId, config: Arc<QueueConfig>, now: Timestamp) -> Self {
        let header = QueueHeader::new(id, config, now);
        match header.config.stream {
            Some(_) => Self::Stream(StreamQueue::new(header)),
            None => Self::Work(WorkQueue::new(header)),
        }
    }

    /// Returns the state of a shard. The command that creates a shard is that of a work queue, so an unused one becomes a shard here.
    pub fn become_shard(&mut self) -> Option<&mut MqttShard> {
        if let Self::Work(queue) = self
            && queue.stored_count() + queue.pooled() == 0
            && queue.header.holders.is_empty()
        {
            let unused = QueueHeader::new(queue.header.id, Arc::default(), Timestamp(0));
            let header = std::mem::replace(&mut queue.header, unused);
            *self = Self::Shard(ShardQueue {
                header,
                state: MqttShard::default(),
            });
        }
        self.as_shard_mut()
    }

    #[inline]
    pub fn header(&self) -> &QueueHeader {
        match self {
            Self::Work(queue) => &queue.header,
            Self::Stream(stream) => &stream.header,
            Self::Shard(shard) => &shard.header,
        }
    }

    #[inline]
    pub fn header_mut(&mut self) -> &mut QueueHeader {
        match self {
            Self::Work(queue) => &mut queue.header,
            Self::Stream(stream) => &mut stream.header,
            Self::Shard(shard) => &mut shard.header,
        }
    }

    pub fn as_work(&self) -> Option<&WorkQueue> {
        match self {
            Self::Work(queue) => Some(queue),
            _ => None,
        }
    }

    pub fn as_work_mut(&mut self) -> Option<&mut WorkQueue> {
        match self {
            Self::Work(queue) => Some(queue),
            _ => None,
        }
    }

    pub fn as_stream(&self) -> Option<&StreamQueue> {
        match self {
            Self::Stream(stream) => Some(stream),
            _ => None,
        }
    }

    pub fn as_stream_mut(&mut self) -> Option<&mut StreamQueue> {
        match self {
            Self::Stream(stream) => Some(stream),
            _ => None,
        }
    }

    pub fn as_shard(&self) -> Option<&MqttShard> {
        match self {
            Self::Shard(shard) => Some(&shard.state),
            _ => None,
        }
    }

    pub fn as_shard_mut(&mut self) -> Option<&mut MqttShard> {
        match self {
            Self::Shard(shard) => Some(&mut shard.state),
            _ => None,
        }
    }

    pub fn id(&self) -> QueueId {
        self.header().id
    }

    pub fn config(&self) -> &QueueConfig {
        &self.header().config
    }

    /// Returns the priority levels, which only a work queue has.
    pub fn levels(&self) -> &[PriorityLevel] {
        self.as_work().map_or(&[], |queue| queue.backlog().levels())
    }

    pub fn delayed(&self) -> Option<&Delays> {
        match self {
            Self::Work(queue) => Some(queue.delayed()),
            Self::Stream(stream) => Some(&stream.delayed),
            Self::Shard(_) => None,
        }
    }

    fn delayed_mut(&mut self) -> Option<&mut Delays> {
        match self {
            Self::Work(queue) => Some(queue.delayed_mut()),
            Self::Stream(stream) => Some(&mut stream.delayed),
            Self::Shard(_) => None,
        }
    }

    pub fn dead_letters(&self) -> Option<&OutgoingMessages> {
        self.as_work().map(WorkQueue::dead_letters)
    }

    pub fn dead_letters_mut(&mut self) -> Option<&mut OutgoingMessages> {
        self.as_work_mut().map(WorkQueue::dead_letters_mut)
    }

    pub fn retained_topics(&self) -> impl Iterator<Item = RetainedTopic> {
        self.as_shard().into_iter().flat_map(MqttShard::retained)
    }

    /// The counts of messages and consumers. The broker set adds the state of the delivery limits, which costs more.
    pub fn stats(&self) -> QueueStats {
        match self {
            Self::Work(queue) => queue.stats(),
            Self::Stream(stream) => stream.stats(),
            Self::Shard(shard) => shard.header.stats(),
        }
    }

    /// Estimates the uncompressed size of the messages in all states.
    pub fn stored_bytes(&self) -> u64 {
        let size = |stored: u64, (count, bytes): (u64, u64)| {
            bytes + count * self.header().overhead.average(stored)
        };
        match self {
            Self::Work(queue) => queue.stored_bytes(),
            Self::Stream(stream) => size(stream.stored_count(), stream.waiting_size()),
            Self::Shard(shard) => size(0, shard.state.retained_size().into()),
        }
    }

    /// Returns the armed timers.
    pub fn deadlines(&self) -> impl Iterator<Item = (Timestamp, Timer)> {
        let recalls = self
            .as_work()
            .into_iter()
            .flat_map(WorkQueue::recall_deadlines);
        self.header().timers.deadlines(self.id()).chain(recalls)
    }

    /// Handles a timer that was due at `at`, other than that of `x-expires`. It changes at most `budget` runs.
    pub fn on_timer(
        &mut self,
        timer: QueueTimer,
        at: Timestamp,
        budget: &mut usize,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        self.header_mut().timers.fired(timer);
        match (&mut *self, timer) {
            (Self::Work(queue), QueueTimer::MessageExpiry) => {
                queue.drop_expired(at, budget, context, effects)
            }
            (Self::Work(queue), QueueTimer::Delayed) => queue.release_due(at, budget, context),
            (Self::Work(queue), QueueTimer::Retention) => queue.expire_history(budget, context),
            (Self::Stream(stream), QueueTimer::MessageExpiry) => {
                stream.drop_aged(at, budget, context)
            }
            (Self::Stream(stream), QueueTimer::Delayed) => stream.release_due(at, budget, context),
            _ => {}
        }
        self.dispatch(context, effects);
    }

    pub fn configure(
        &mut self,
        config: Arc<QueueConfig>,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        let old = std::mem::replace(&mut self.header_mut().config, config);
        if let Self::Work(queue) = self {
            queue.follow_config(&old, context);
        }
        let header = self.header_mut();
        if header.config.deduplication.is_none() {
            header.forget_deduplication_keys();
        }
        header.elect_active(context);
        header.restart_expiry(context);
        self.dispatch(context, effects);
    }

    /// Returns whether `x-expires` has passed, and the queue may be deleted.
    pub fn may_expire(&self, context: &QueueContext) -> bool {
        // The dead letters of a deleted queue do not wait for a missing or full target.
        let must_stay = (self.config().at_least_once
            || !context
                .rules
                .include(OldRule::ExpiryEndsTheWaitOfDeadLetters))
            && self
                .dead_letters()
                .is_some_and(|letters| !letters.is_empty())
            && !context.rules.include(OldRule::DeadLettersGoWithTheirQueue);
        !must_stay && self.header().has_expired(context.now)
    }

    /// Drops the waiting messages and the timers, and cancels the consumers. Returns the number of ready messages.
    pub fn close(&mut self, context: &mut QueueContext, effects: &mut Effects) -> u64 {
        let count = match self {
            Self::Work(queue) => queue.drop_messages(context, effects),
            Self::Stream(stream) => stream.drop_messages(context),
            Self::Shard(shard) => {
                shard
                    .state
                    .retained()
                    .for_each(|topic| context.live.remove(topic.position, 1));
                0
            }
        };
        for (at, timer) in self.deadlines() {
            context.deadlines.remove(at, timer);
        }
        let header = self.header_mut();
        for mut cache in header
            .exchange_caches
            .take()
            .into_iter()
            .flat_map(|caches| caches.by_id.into_values())
        {
            cache.clear(context.store.get_mut());
        }
        let attached = header.subscribers.attached();
        context.totals.queues -= 1;
        context.totals.consumers -= attached.len() as u64;
        header
            .unsettled
            .remove(header.unsettled, context.totals.of_unsettled());
        effects.extend(attached.iter().map(|id| Effect::Cancelled(*id)));
        if let Self::Work(queue) = self {
            queue.cancel_readers(effects);
        }
        count
    }
}
