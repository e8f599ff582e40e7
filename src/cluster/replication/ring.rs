//! Buffers a set's results for nodes that have no replica of it.
//!
//! Such a node reads its confirms, replies and deliveries from any member, and switches to another if that one fails. Every member applies
//! the same entries, so all buffer the same events, identified by entry index. At most [`EVENTS_MAX`] events are kept per node. A node that
//! falls further behind must restart its watch.
//!
//! [`super::peer`] adds the message bodies and sends the events.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use leveret_base::{ConsumerId, HashSet, NodeId, PipeId, QueueId};
use leveret_queue::set::{Delivery, OriginalPublish, Refusal, Reply, TimedOut};

/// Events kept for one node.
const EVENTS_MAX: usize = 64 * 1024;
/// A node that has had no watch for this long no longer keeps the messages of its gets in memory.
pub(crate) const UNWATCHED_MAX: Duration = Duration::from_secs(60);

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

/// The entry index, the incarnation whose command caused the event (0 for consumer events), and the event.
type BufferedEvent = (u64, u64, PipeEvent);

#[derive(Debug)]
struct NodeBuffer {
    events: VecDeque<BufferedEvent>,
    /// Events of entries up to this index may be missing.
    dropped_through: u64,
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
    /// Whether the replica has stopped.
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
        if buffer.events.len() > EVENTS_MAX
            && let Some((dropped, ..)) = buffer.events.pop_front()
        {
            buffer.dropped_through = buffer.dropped_through.max(dropped);
        }
    }

    /// Marks the entry at `index` as applied, and wakes the readers of its events.
    pub fn applied(&self, index: u64) {
        let nodes = self.nodes.lock();
        self.applied.store(index, Ordering::Relaxed);
        for buffer in nodes.values() {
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

    /// Ends all watches once they have read their events.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.announce_progress();
    }

    /// Returns whether the replica has stopped, so that no further events will follow.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Returns whether `node` has an open watch here.
    #[must_use]
    pub fn is_watched_by(&self, node: NodeId) -> bool {
        let nodes = self.nodes.lock();
        let buffer = nodes.get(&node);
        buffer.is_some_and(|buffer| buffer.last.receiver_count() > 0)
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
            buffer.events.clear();
            buffer.dropped_through = index;
            buffer.last.send_replace(index);
        }
    }

    /// Returns the events for `pipe` after entry `after`, and the index of the last entry read. Stops at the first entry boundary after
    /// `limit` events. Returns `None` if some of the events have been dropped.
    #[must_use]
    pub fn read(&self, pipe: PipeId, after: u64, limit: usize) -> Option<(Vec<PipeEvent>, u64)> {
        let mut nodes = self.nodes.lock();
        let Some(buffer) = nodes.get_mut(&pipe.node) else {
            return Some((Vec::new(), after));
        };
        buffer.sent_through = after;
        buffer.unwatched_since = None;
        if after < buffer.dropped_through {
            return None;
        }
        let done = *buffer.last.borrow();
        let from = buffer.events.partition_point(|(index, ..)| *index <= after);
        let mut end = after;
        let mut events = Vec::new();
        for (index, event_incarnation, event) in buffer.events.range(from..) {
            if *index > done {
                break;
            }
            if events.len() >= limit && *index != end {
                return Some((events, end));
            }
            end = *index;
            if *event_incarnation == 0 || *event_incarnation == pipe.incarnation {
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
            sent_through: dropped_through,
            unwatched_since: None,
            last: watch::Sender::new(dropped_through),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const PIPE: PipeId = PipeId {
        node: NodeId(9),
        incarnation: 1,
    };

    fn ring() -> EventRing {
        let ring = EventRing::new(NodeId(1));
        ring.set_remote_nodes([NodeId(9)].into_iter().collect(), 10);
        ring
    }

    #[test]
    fn events_are_buffered_only_for_nodes_without_a_replica() {
        let ring = ring();
        assert!(ring.buffers_for(NodeId(9)));
        assert!(!ring.buffers_for(NodeId(1)) && !ring.buffers_for(NodeId(2)));
        let all = EventRing::for_all(NodeId(1));
        assert!(all.buffers_for(NodeId(2)) && !all.buffers_for(NodeId(1)));
    }

    #[test]
    fn late_event_for_a_node_with_a_new_replica_is_dropped() {
        let ring = ring();
        ring.push(NodeId(9), 11, PipeEvent::Refused(1, Refusal::ByQueue));
        ring.set_remote_nodes(HashSet::default(), 11);
        ring.push(NodeId(9), 12, PipeEvent::Refused(2, Refusal::ByQueue));
        ring.applied(12);
        assert_eq!(ring.read(PIPE, 10, 9), Some((vec![], 10)));
    }

    #[test]
    fn events_are_read_per_entry_after_it_is_applied() {
        let ring = ring();
        for seq in 1..=3 {
            ring.push(NodeId(9), 11, PipeEvent::Refused(seq, Refusal::ByQueue));
        }
        assert_eq!(ring.read(PIPE, 10, 2), Some((vec![], 10)));
        ring.applied(11);
        ring.push(NodeId(9), 12, PipeEvent::Applied(4));
        ring.push(NodeId(9), 12, PipeEvent::Applied(5));
        ring.applied(12);
        let (events, end) = ring.read(PIPE, 10, 2).unwrap();
        assert_eq!((events.len(), end), (3, 11));
        assert_eq!(
            ring.read(PIPE, 11, 2),
            Some((vec![PipeEvent::Applied(5)], 12))
        );
        assert_eq!(ring.read(PIPE, 12, 2), Some((vec![], 12)));
    }

    #[test]
    fn incarnation_receives_only_its_own_command_results() {
        let ring = ring();
        let before = PipeId {
            incarnation: 7,
            ..PIPE
        };
        ring.push_for(before, 11, PipeEvent::Applied(5000));
        ring.push_for(PIPE, 11, PipeEvent::Applied(1));
        ring.push(NodeId(9), 11, PipeEvent::Cancelled(ConsumerId(1)));
        ring.applied(11);
        let expected = vec![PipeEvent::Applied(1), PipeEvent::Cancelled(ConsumerId(1))];
        assert_eq!(ring.read(PIPE, 10, 9), Some((expected, 11)));
    }

    #[test]
    fn a_watch_without_events_advances_when_progress_is_announced() {
        let ring = ring();
        ring.applied(15);
        assert_eq!(ring.read(PIPE, 10, 9), Some((vec![], 10)));
        ring.push(NodeId(9), 16, PipeEvent::Refused(1, Refusal::ByQueue));
        ring.announce_progress();
        assert_eq!(ring.read(PIPE, 10, 9), Some((vec![], 15)));
        assert!(ring.has_events_after(NodeId(9), 10) && !ring.has_events_after(NodeId(9), 9));
        assert!(!ring.has_events_after(NodeId(2), 15));
    }

    #[test]
    fn reading_dropped_events_fails() {
        let ring = ring();
        assert_eq!(ring.read(PIPE, 9, 1), None, "before keeping began");
        for index in 11..=(11 + EVENTS_MAX as u64) {
            ring.push(
                NodeId(9),
                index,
                PipeEvent::Refused(index, Refusal::ByQueue),
            );
            ring.applied(index);
        }
        assert_eq!(ring.read(PIPE, 10, 1), None);
        assert_eq!(
            ring.read(PIPE, 11, 1),
            Some((vec![PipeEvent::Refused(12, Refusal::ByQueue)], 12))
        );
    }
}
