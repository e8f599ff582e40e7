//! Reads a stream from any replica without changing it, so that consuming needs no log entries.

use std::collections::BTreeSet;

use super::SetMachine;
use crate::set::index::{PageContext, PageError};
use crate::set::machine::parts::{Deliveries, QueueView};
use crate::set::model::{Reply, StreamStart, TrackingAction};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{ConsumerId, Limit, Millis, Position, QueueId, Timestamp, fields};

/// The bounds of one read. A run is never split.
const RUNS_MAX: Limit<usize> = Limit::new(256, 1);
const MESSAGES_MAX: Limit<u64> = Limit::new(32 * 1024, 1);

/// The place from which a stream is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadFrom {
    /// The offset that was chosen when this consumer was attached.
    Subscription(ConsumerId),
    /// An offset that an earlier read has returned.
    Offset(u64),
    /// A position that a client has asked for. An offset beyond the end is the end.
    Start(StreamStart),
}

/// A question about a stream. Its offsets are always answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamQuery {
    /// The stream.
    pub queue: QueueId,
    /// Asks for [`StreamView::runs`].
    pub from: Option<ReadFrom>,
    /// Asks for the turn of a group's member.
    pub member: Option<(String, ConsumerId)>,
    /// Asks for the stored offsets, the publishers and the groups.
    pub lists_tracking: bool,
}

/// Messages in consecutive slots of one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamRun {
    /// The first one's offset.
    pub offset: u64,
    /// Its position in the log.
    pub first: Position,
    /// The number of messages.
    pub count: u32,
}

/// The answer to a [`StreamQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamView {
    /// The offset of the oldest message.
    pub first: u64,
    /// The offset at which a consumer of `last` would begin: the first message of the last log entry.
    pub last_run: u64,
    /// The offset of the next message to arrive.
    pub end: u64,
    /// The next messages. There are none while the stream is paused.
    pub runs: Vec<StreamRun>,
    /// The offset from which the next read continues.
    pub next: u64,
    /// Whether it is the member's turn.
    pub is_chosen: bool,
    /// Whether it could become active now.
    pub may_activate: bool,
    /// The stored offsets, by name.
    pub offsets: Vec<(String, u64)>,
    /// The highest stored ID of each named publisher.
    pub publishers: Vec<(String, u64)>,
    /// The name, the partition index and the number of members of each group.
    pub groups: Vec<(String, u32, u64)>,
}

impl StreamQuery {
    /// Asks only for the stream's offsets.
    #[must_use]
    pub fn new(queue: QueueId) -> Self {
        Self {
            queue,
            from: None,
            member: None,
            lists_tracking: false,
        }
    }
}

impl QueueView<'_> {
    /// Answers a query. Returns `None` if this replica does not know the stream or the subscription, or not yet.
    ///
    /// # Errors
    /// [`PageError`] if a page cannot be read.
    pub fn view_stream(self, query: &StreamQuery) -> Result<Option<StreamView>, PageError> {
        let view = |store: &mut _| self.read_stream(query, store);
        self.context.store.query(view)
    }

    fn read_stream(self, query: &StreamQuery, store: &mut PageContext) -> Option<StreamView> {
        let (queue, context) = (self.queues.get(&query.queue)?, self.context);
        let (stream, tracking) = queue
            .as_stream()
            .map(|stream| (stream.index(), stream.tracking()))?;
        let mut last_run = stream.seek(StreamStart::Last, context.now, store);
        // Messages that arrived together are in separate runs if their sizes differ.
        if query.from.map_or(query.member.is_none(), |from| {
            from == ReadFrom::Start(StreamStart::Last)
        }) {
            let entry = stream
                .find(last_run, store)
                .map(|span| (span.run.first.index(), span.since()));
            while last_run > stream.first()
                && let Some(span) = stream
                    .find(last_run - 1, store)
                    .filter(|span| Some((span.run.first.index(), span.since())) == entry)
            {
                last_run = span.offset;
            }
        }
        let mut view = StreamView {
            first: stream.first(),
            last_run,
            end: stream.next_offset(),
            ..StreamView::default()
        };
        if let Some(from) = query.from {
            let start = match from {
                ReadFrom::Subscription(consumer) => context.consumers.get(&consumer)?.cursor?,
                ReadFrom::Offset(offset) => offset,
                ReadFrom::Start(StreamStart::Last) => last_run,
                ReadFrom::Start(start) => stream
                    .seek(start, context.now, store)
                    .min(stream.next_offset()),
            };
            let start = stream.skip_removed(start);
            view.next = start;
            while view.runs.len() < RUNS_MAX.get()
                && view.next - start < MESSAGES_MAX.get()
                && !queue.config().pause.is_paused()
            {
                let Some(span) = stream.find(view.next, store) else {
                    break;
                };
                let skipped = (view.next - span.offset) as u32;
                let (first, count) = (span.run.first.plus(skipped), span.run.count - skipped);
                match view.runs.last_mut() {
                    // The index divides an entry wherever the size changes, which does not matter to a reader.
                    Some(last)
                        if last.first.index() == first.index()
                            && last.first.plus(last.count) == first =>
                    {
                        last.count += count
                    }
                    _ => view.runs.push(StreamRun {
                        offset: view.next,
                        first,
                        count,
                    }),
                }
                view.next = span.end();
            }
        }
        let Some(tracking) = tracking else {
            return Some(view);
        };
        if let Some((group, member)) = query
            .member
            .as_ref()
            .and_then(|(name, member)| Some((tracking.groups.get(name)?, *member)))
        {
            (view.is_chosen, view.may_activate) = (
                group.chosen(context) == Some(member),
                group.may_activate(member, context),
            );
        }
        if query.lists_tracking {
            view.offsets = tracking
                .offsets
                .iter()
                .map(|(name, (offset, _))| (name.clone(), *offset))
                .collect();
            view.publishers = tracking
                .publishers
                .values()
                .filter_map(|one| Some((one.name.clone(), one.complete?)))
                .collect();
            let groups = tracking.groups.iter().map(|(name, group)| {
                (
                    name.clone(),
                    group.partition,
                    group.present(context).count() as u64,
                )
            });
            view.groups = groups.filter(|(.., members)| *members > 0).collect();
        }
        Some(view)
    }
}

impl SetMachine {
    /// Returns the streams that have received messages since the last call. This is not replicated state.
    pub fn take_appended_streams(&mut self) -> BTreeSet<QueueId> {
        std::mem::take(&mut self.context.appended_streams)
    }
}

impl Stored for ReadFrom {
    fn put(&self, out: &mut Vec<u8>) {
        let pair: (u8, u64) = match *self {
            Self::Subscription(consumer) => (0, consumer.0),
            Self::Offset(offset) => (1, offset),
            Self::Start(StreamStart::First) => (2, 0),
            Self::Start(StreamStart::Last) => (3, 0),
            Self::Start(StreamStart::Next) => (2, u64::MAX),
            Self::Start(StreamStart::Offset(offset)) => (2, offset),
            Self::Start(StreamStart::Time(at)) => (4, at.0),
            Self::Start(StreamStart::Ago(span)) => (5, span.0),
        };
        pair.put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match <(u8, u64)>::get(from)? {
            (0, consumer) => Self::Subscription(ConsumerId(consumer)),
            (1, offset) => Self::Offset(offset),
            (2, offset) => Self::Start(StreamStart::Offset(offset)),
            (3, _) => Self::Start(StreamStart::Last),
            (4, at) => Self::Start(StreamStart::Time(Timestamp(at))),
            (5, span) => Self::Start(StreamStart::Ago(Millis(span))),
            _ => return Err(CodecError::Inconsistent),
        })
    }
}

fields!(StreamQuery {
    queue,
    from,
    member,
    lists_tracking
});
fields!(StreamRun {
    offset,
    first,
    count
});
fields!(StreamView {
    first,
    last_run,
    end,
    runs,
    next,
    is_chosen,
    may_activate,
    offsets,
    publishers,
    groups
});

impl Deliveries<'_> {
    pub(super) fn track_stream(
        &mut self,
        queue: QueueId,
        name: String,
        action: TrackingAction,
    ) -> Reply {
        if matches!(action, TrackingAction::Join(..) | TrackingAction::Resign(_)) {
            self.context.signal_turn(queue);
        }
        match self
            .queues
            .get_mut(&queue)
            .and_then(|queue| queue.as_stream_mut())
        {
            Some(queue) => queue
                .tracking_or_default()
                .apply(name, action, self.context),
            None => Reply::NoQueue,
        }
    }
}
