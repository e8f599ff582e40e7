//! Buffers a set's results for nodes that have no replica of it, or whose replica lags.
//!
//! Such a node reads its confirms, replies and deliveries from any member, and switches to another if that one fails. Every member applies
//! the same entries, so all buffer the same events, identified by entry index. [`super::peer`] adds the message bodies and sends them.
//!
//! A node [acknowledges](Acknowledger) its events through the log, so that every member learns of it. A member keeps each event until
//! then. The node's own flow control bounds the unacknowledged events,
//! as it bounds a [mailbox](super::mailbox): the node returns a consumer's credit only after it has received the deliveries, and it sends
//! only a few batches before it has received their results. A slow node therefore slows only its own deliveries.
//!
//! Credit also returns when a lease times out or is settled by its receipt, and the node controls neither. So a node that stays behind for
//! [`BEHIND_MAX`] loses its events, and must restart its watch.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::outbox::Outbox;
use leveret_base::{ConsumerId, HashSet, Limit, Millis, NodeId, PipeId, QueueId, Timestamp};
use leveret_queue::set::{Command, Delivery, OriginalPublish, Refusal, Reply, TimedOut};

/// A node's newest events, up to this number, are recent and have no time limit.
pub(crate) const RECENT_EVENTS: usize = 64 * 1024;
/// A node acknowledges its events when it has received this many. They stay in every member's memory until then.
const UNACKNOWLEDGED_MAX: Limit<usize> = Limit::new(1024, 4);
/// The size that an event has in a watch, without the bodies of its messages.
pub(crate) const EVENT_BYTES: usize = 128;
/// The longest time for which events wait for their acknowledgement after they have ceased to be recent.
pub(crate) const BEHIND_MAX: Millis = Millis(5 * 60 * 1000);
/// A node that has had no watch for this long no longer keeps the messages of its gets in memory.
pub(crate) const UNWATCHED_MAX: Duration = Duration::from_secs(60);

/// Returns [`RECENT_EVENTS`], or a number that the lighter load of a simulation exceeds.
fn recent_events() -> usize {
    match leveret_base::is_simulated() {
        true => 512,
        false => RECENT_EVENTS,
    }
}

/// A result of a set for one node's pipe or consumers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PipeEvent {
    /// The pipe is applied up to this sequence number.
    Applied(u64),
    /// Commands are missing after this sequence number, so the node must resend from there.
    Gap(u64),
    /// A batch was not applied, because it was sent before the pipe reached this epoch.
    Fenced(u64),
    /// The publish at this sequence number was refused.
    Refused(u64, Refusal),
    /// The publish with this sequence number was a duplicate of the given original.
    Duplicate(u64, OriginalPublish),
    /// The reply to the command with this sequence number.
    Reply(u64, Reply),
    /// Messages leased to a consumer of the node.
    Deliver(Delivery),
    /// The annotations of a message whose delivery follows.
    Annotations(
        QueueId,
        leveret_base::Position,
        leveret_queue::set::Annotations,
    ),
    /// A consumer was cancelled.
    Cancelled(ConsumerId),
    /// A consumer was cancelled because it timed out.
    TimedOut(TimedOut),
    /// A consumer's lease was settled by receipt.
    SettledByReceipt(ConsumerId, u64),
    /// A consumer's unsent leases were recalled.
    Recalled(ConsumerId),
    /// A queue that the node waits on has messages.
    Available(QueueId),
}

impl PipeEvent {
    /// Returns the messages that a reply hands out. A watch always sends them with the reply.
    pub(crate) fn replied_messages(&self) -> impl Iterator<Item = Delivery> {
        let (mut got, mut received, mut picked) = (None, &[][..], &[][..]);
        match self {
            Self::Reply(_, Reply::Got { delivery, .. }) => got = Some(*delivery),
            Self::Reply(_, Reply::Received { runs, .. }) => received = &runs[..],
            Self::Reply(_, Reply::Picked(runs)) => picked = &runs[..],
            _ => {}
        }
        let got = got.map(|got| Delivery { count: 1, ..got });
        let received = received.iter().map(|run| run.delivery);
        got.into_iter()
            .chain(received)
            .chain(picked.iter().copied())
    }
}

/// Counts the events that this node receives from a set, and acknowledges them.
///
/// A node with a replica acknowledges too, because the other members buffer its events while it joins or leaves the set.
#[derive(Debug, Default)]
pub(crate) struct Acknowledger {
    unacknowledged: usize,
}

impl Acknowledger {
    /// Counts events. A count that is too high does no harm.
    #[inline]
    pub fn count(&mut self, events: usize) {
        self.unacknowledged += events;
    }

    /// Acknowledges the events of all entries up to `index`, if enough have been counted. Those that remain unacknowledged when a burst
    /// ends are few enough to have no time limit.
    #[inline]
    pub fn acknowledge_if_due(&mut self, outbox: &Outbox<Reply>, index: u64) {
        if self.unacknowledged >= (recent_events() / 4).min(UNACKNOWLEDGED_MAX.get()) {
            self.unacknowledged = 0;
            outbox.push(&Command::AcknowledgeResults { index });
            outbox.kick();
        }
    }
}

/// The entry index, the incarnation whose command caused the event (0 for consumer events), and the event.
type BufferedEvent = (u64, u64, PipeEvent);

#[derive(Debug)]
struct NodeBuffer {
    events: VecDeque<BufferedEvent>,
    /// Events of entries up to this index may be missing.
    dropped_through: u64,
    /// The node needs no event of the entries up to this index.
    acknowledged: u64,
    /// The latest incarnation of the node that has read events here.
    reader: u64,
    /// An entry that the node must acknowledge within [`BEHIND_MAX`] of this time.
    awaited: Option<(u64, Timestamp)>,
    /// The node's watch has passed the events of entries up to this index to the transport.
    sent_through: u64,
    /// The time at which the node was first found to have no watch.
    unwatched_since: Option<Instant>,
    /// The index up to which the node may read: the last applied entry that produced an event or was announced.
    last: watch::Sender<u64>,
}

/// The nodes for which events are buffered.
#[derive(Debug)]
enum RemoteNodes {
    All,
    Only(HashSet<NodeId>),
}

/// The event buffers of one set, one for each node without a replica.
#[derive(Debug)]
pub struct EventRing {
    own: NodeId,
    remote_nodes: ArcSwap<RemoteNodes>,
    /// Whether this node's events are buffered too, because it still gets them from a watch.
    buffers_own: AtomicBool,
    /// The last applied entry. It is changed under the lock of `nodes`.
    applied: AtomicU64,
    /// The feature level after that entry.
    /// Whether the replica has stopped or lags.
    is_closed: AtomicBool,
    nodes: Mutex<BTreeMap<NodeId, NodeBuffer>>,
}

impl EventRing {
    /// Creates a ring that buffers nothing. Every node is assumed to have a replica until [`Self::set_remote_nodes`] is called.
    #[must_use]
    pub fn new(own: NodeId) -> Self {
        Self {
            own,
            buffers_own: AtomicBool::new(false),
            applied: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
            remote_nodes: ArcSwap::from_pointee(RemoteNodes::Only(HashSet::default())),
            nodes: Mutex::default(),
        }
    }

    /// Creates a ring that buffers events for every other node.
    #[must_use]
    pub fn for_all(own: NodeId) -> Self {
        let ring = Self::new(own);
        ring.remote_nodes.store(Arc::new(RemoteNodes::All));
        ring
    }

    /// Starts or stops buffering this node's own events.
    pub fn set_buffer_own(&self, keep: bool) {
        self.buffers_own.store(keep, Ordering::Release);
        if keep {
            let mut nodes = self.nodes.lock();
            nodes.entry(self.own).or_insert_with(|| NodeBuffer::new(0));
        } else {
            self.nodes.lock().remove(&self.own);
        }
    }

    /// Returns whether events are buffered for exactly these other nodes.
    #[must_use]
    pub fn has_remote_nodes(&self, nodes: &HashSet<NodeId>) -> bool {
        matches!(&**self.remote_nodes.load(), RemoteNodes::Only(current) if current == nodes)
    }

    /// Sets the nodes that get their results from a watch. `applied` is the last entry applied here. The caller must hold the state
    /// machine's lock, or a new buffer could lack events of later entries.
    pub fn set_remote_nodes(&self, nodes: HashSet<NodeId>, applied: u64) {
        let mut buffers = self.nodes.lock();
        buffers.retain(|node, _| nodes.contains(node) || *node == self.own);
        for node in &nodes {
            buffers
                .entry(*node)
                .or_insert_with(|| NodeBuffer::new(applied));
        }
        self.remote_nodes.store(Arc::new(RemoteNodes::Only(nodes)));
    }

    /// Returns whether events for `node` are buffered.
    #[must_use]
    pub fn buffers_for(&self, node: NodeId) -> bool {
        if node == self.own {
            return self.buffers_own.load(Ordering::Acquire);
        }
        match &**self.remote_nodes.load() {
            RemoteNodes::All => true,
            RemoteNodes::Only(nodes) => nodes.contains(&node),
        }
    }

    /// Buffers an event of the entry at `index` for a consumer on `node`.
    pub fn push(&self, node: NodeId, index: u64, event: PipeEvent) {
        let incarnation = 0;
        self.push_for(PipeId { node, incarnation }, index, event);
    }

    /// Like [`Self::push`], for the result of a command. Only the pipe's incarnation receives it, because other incarnations reuse the
    /// sequence numbers.
    pub fn push_for(&self, pipe: PipeId, index: u64, event: PipeEvent) {
        let (node, event_incarnation) = (pipe.node, pipe.incarnation);
        let mut nodes = self.nodes.lock();
        // The node may have gained a replica since the caller checked.
        if !self.buffers_for(node) {
            return;
        }
        let buffer = nodes.entry(node).or_insert_with(|| NodeBuffer::new(0));
        // Merge consecutive `Applied` events of one entry.
        if let (PipeEvent::Applied(seq), Some((at, last_incarnation, PipeEvent::Applied(last)))) =
            (&event, buffer.events.back_mut())
            && (*at, *last_incarnation) == (index, event_incarnation)
        {
            *last = *seq;
            return;
        }
        buffer.events.push_back((index, event_incarnation, event));
    }

    /// Records that a pipe's node has received the events of all entries up to `index`. A replica that is catching up may apply this after
    /// the node's next incarnation has begun to watch it from an earlier entry.
    pub fn acknowledge(&self, pipe: PipeId, index: u64) {
        if let Some(buffer) = self.nodes.lock().get_mut(&pipe.node)
            && buffer.reader <= pipe.incarnation
        {
            buffer.acknowledged = index;
        }
    }

    /// Marks the entry at `index` as applied, wakes the readers of its events, and drops the events that are no longer needed. `now` is
    /// the time of the state machine.
    pub fn applied(&self, index: u64, now: Timestamp) {
        let mut nodes = self.nodes.lock();
        self.applied.store(index, Ordering::Relaxed);
        for buffer in nodes.values_mut() {
            buffer.drop_acknowledged(index, now);
            if buffer.events.back().is_some_and(|(at, ..)| *at == index) {
                buffer.last.send_replace(index);
            }
        }
    }

    /// Advances all watches to the last applied entry, including those without events. A watch can then resume at a new member, which has
    /// no events from before it joined.
    pub fn announce_progress(&self) {
        let nodes = self.nodes.lock();
        let applied = self.applied.load(Ordering::Relaxed);
        for buffer in nodes.values() {
            buffer.last.send_modify(|last| *last = applied.max(*last));
        }
    }

    /// Ends all watches once they have read their events and refuses new ones, or allows them again.
    pub fn set_closed(&self, is_closed: bool) {
        if self.is_closed.swap(is_closed, Ordering::AcqRel) != is_closed {
            self.announce_progress();
        }
    }

    /// Returns whether the replica has stopped or lags, so that watchers should use another member.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Returns whether all events for `node` after entry `index` are buffered, or will be.
    #[must_use]
    pub fn has_events_after(&self, node: NodeId, index: u64) -> bool {
        let nodes = self.nodes.lock();
        let buffer = nodes.get(&node);
        buffer.is_some_and(|buffer| buffer.dropped_through <= index)
    }

    /// Drops the buffers of all nodes except those for which `keep` is true.
    pub fn retain(&self, keep: impl Fn(NodeId) -> bool) {
        self.nodes.lock().retain(|node, _| keep(*node));
    }

    /// Drops all events after the state machine was restored from a snapshot at `index`.
    pub fn reset(&self, index: u64) {
        let mut nodes = self.nodes.lock();
        self.applied.store(index, Ordering::Relaxed);
        for buffer in nodes.values_mut() {
            (buffer.events, buffer.awaited) = (VecDeque::new(), None);
            (buffer.dropped_through, buffer.acknowledged) = (index, index);
            buffer.last.send_replace(index);
        }
    }

    /// Returns the events for `pipe` after entry `after`, and the index of the last entry read. Stops at the first entry boundary after
    /// `limit` events, where the messages of replies count as events of their size. Returns `None` if
    /// some of the events have been dropped.
    #[must_use]
    pub fn read(&self, pipe: PipeId, after: u64, limit: usize) -> Option<(Vec<PipeEvent>, u64)> {
        let mut nodes = self.nodes.lock();
        let Some(buffer) = nodes.get_mut(&pipe.node) else {
            return Some((Vec::new(), after));
        };
        buffer.reader = buffer.reader.max(pipe.incarnation);
        buffer.sent_through = after;
        buffer.unwatched_since = None;
        if after < buffer.dropped_through {
            return None;
        }
        let done = *buffer.last.borrow();
        let from = buffer.events.partition_point(|(index, ..)| *index <= after);
        let mut end = after;
        let (mut events, mut counted) = (Vec::new(), 0);
        for (index, event_incarnation, event) in buffer.events.range(from..) {
            if *index > done {
                break;
            }
            if counted >= limit && *index != end {
                return Some((events, end));
            }
            end = *index;
            if *event_incarnation == 0 || *event_incarnation == pipe.incarnation {
                let replied: usize = event
                    .replied_messages()
                    .map(|delivery| delivery.body_bytes())
                    .sum();
                counted += 1 + replied / EVENT_BYTES;
                events.push(event.clone());
            }
        }
        Some((events, end.max(done)))
    }

    /// Returns the entries with the messages of gets whose replies have not been sent. A get without acknowledgement leaves its message
    /// dead.
    #[must_use]
    pub fn entries_of_unsent_gets(&self) -> BTreeSet<u64> {
        let mut entries = BTreeSet::new();
        for buffer in self.nodes.lock().values_mut() {
            let is_given_up = if buffer.last.receiver_count() > 0 {
                buffer.unwatched_since = None;
                false
            } else {
                buffer
                    .unwatched_since
                    .get_or_insert_with(Instant::now)
                    .elapsed()
                    > UNWATCHED_MAX
            };
            let unsent = buffer
                .events
                .iter()
                .rev()
                .take_while(|(index, ..)| *index > buffer.sent_through);
            let mut gets = unsent.filter_map(|(index, _, event)| match event {
                PipeEvent::Reply(_, Reply::Got { delivery, .. }) => {
                    Some((*index, delivery.first.index()))
                }
                _ => None,
            });
            if !is_given_up {
                entries.extend(gets.map(|(_, entry)| entry));
            } else if let Some((last, _)) = gets.next() {
                // These replies can no longer be sent with their messages, so the watch must not resume before them.
                buffer.dropped_through = buffer.dropped_through.max(last);
            }
        }
        entries
    }

    /// Returns a receiver that is notified of new events for `node`.
    #[must_use]
    pub fn watch(&self, node: NodeId) -> watch::Receiver<u64> {
        let mut nodes = self.nodes.lock();
        let buffer = nodes.entry(node).or_insert_with(|| NodeBuffer::new(0));
        buffer.last.subscribe()
    }
}

impl NodeBuffer {
    fn new(dropped_through: u64) -> Self {
        Self {
            events: VecDeque::new(),
            dropped_through,
            acknowledged: dropped_through,
            reader: 0,
            awaited: None,
            sent_through: dropped_through,
            unwatched_since: None,
            last: watch::Sender::new(dropped_through),
        }
    }

    /// Returns the number of events that are not recent.
    fn older_count(&self) -> usize {
        self.events.len().saturating_sub(recent_events())
    }

    /// Drops the events that the node has acknowledged, or has left unacknowledged for too long, after the entry at `index`.
    fn drop_acknowledged(&mut self, index: u64, now: Timestamp) {
        let count_through =
            |events: &VecDeque<BufferedEvent>, last| events.partition_point(|(at, ..)| *at <= last);
        if self
            .events
            .front()
            .is_some_and(|(at, ..)| *at <= self.acknowledged)
        {
            self.drop_oldest(count_through(&self.events, self.acknowledged));
        }
        if self.older_count() == 0 {
            self.awaited = None;
            return;
        }
        let (awaited, since) = *self.awaited.get_or_insert((index, now));
        if self.acknowledged >= awaited || now.since(since) > BEHIND_MAX {
            self.awaited = Some((index, now));
            self.drop_oldest(self.older_count().min(count_through(&self.events, awaited)));
        }
    }

    fn drop_oldest(&mut self, count: usize) {
        if let Some((last, ..)) = self.events.drain(..count).next_back() {
            self.dropped_through = self.dropped_through.max(last);
        }
        if self.events.capacity() > 4 * self.events.len().max(UNACKNOWLEDGED_MAX.get()) {
            self.events
                .shrink_to(2 * self.events.len().max(UNACKNOWLEDGED_MAX.get()));
        }
    }
}

#[cfg(test)]
mod test;
