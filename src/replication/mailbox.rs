//! A connection's mailbox, which receives deliveries, rejections, cancellations and the progress of its pipes.
//!
//! Replicas push events under a short lock and wake the connection's task once per batch. The task takes all events at once. The connection
//! itself bounds the mailbox: credit limits the deliveries, which are positions without bodies, and its own commands limit the other
//! events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::outbox::ReroutedPublish;
use leveret_base::{ConsumerId, QueueId, SessionId, SetId};
use leveret_queue::set::{Delivery, HeldMessages, OriginalPublish, TimedOut};

/// The state after the replica skipped entries without reporting their results to this node's connections.
#[derive(Debug)]
pub struct SkippedEntries {
    /// This node's pipe is applied up to this sequence number.
    pub applied: u64,
    /// The leases of each of the node's consumers, by session. A consumer that is missing has been cancelled.
    pub held: BTreeMap<(SessionId, ConsumerId), HeldMessages>,
}

impl SkippedEntries {
    /// Returns the leases of a consumer.
    #[must_use]
    pub fn held(&self, session: SessionId, consumer: ConsumerId) -> Option<&HeldMessages> {
        self.held.get(&(session, consumer))
    }

    /// Returns the leases of each consumer of a session.
    pub fn held_by_session(
        &self,
        session: SessionId,
    ) -> impl Iterator<Item = (ConsumerId, &HeldMessages)> {
        let from = (session, ConsumerId(0))..=(session, ConsumerId(u64::MAX));
        let own = self.held.range(from);
        own.map(|((_, consumer), held)| (*consumer, held))
    }
}

/// An event for a connection. Events arrive in the order in which the replica produced them.
#[derive(Debug)]
pub enum Event {
    /// Messages were leased to one of the connection's consumers. If the set is remote or in memory, the event includes the slice of the
    /// entry that holds them.
    Deliver(SetId, Delivery, Option<Bytes>),
    /// The broker set rejected the publish with this sequence number.
    Refused(SetId, u64),
    /// The publish with this sequence number was a duplicate of the given original.
    Duplicate(SetId, u64, OriginalPublish),
    /// Every command up to this sequence number of the pipe to the set is applied.
    Applied(SetId, u64),
    /// The results of the commands up to this sequence number will never be reported. An `Applied` event follows.
    OutcomeUnknown(SetId, u64),
    /// These publishes, in sequence order, were for queues that have failed over to other broker sets. Some may be another connection's.
    Rerouted(SetId, Arc<[ReroutedPublish]>),
    /// The broker set has dropped this node's consumers.
    Lost(SetId),
    /// This node's replica skipped entries, so consumers here may have missed events.
    SkippedEntries(SetId, Arc<SkippedEntries>),
    /// A broker set cancelled this consumer.
    Cancelled(ConsumerId),
    /// A broker set cancelled this consumer because it timed out.
    TimedOut(TimedOut),
    /// The consumer's lease with this delivery number was settled by receipt.
    SettledByReceipt(ConsumerId, u64),
    /// The requested recall of the consumer's unsent leases is complete. Later deliveries are new leases.
    Recalled(ConsumerId),
    /// A queue that a long poll waits on has messages, or was deleted.
    Available(QueueId),
}

/// The queue of events from replicas to one connection.
#[derive(Debug)]
pub struct Mailbox {
    events: Mutex<Vec<Event>>,
    wake: Notify,
    /// The batch that the connection last added a command to, so that an outbox lists it only once per batch.
    pub(super) mark: AtomicU64,
    /// The broker sets whose pipes were full when the connection last appended to them.
    full: Mutex<Vec<SetId>>,
}

impl Default for Mailbox {
    fn default() -> Self {
        Self {
            events: Mutex::default(),
            wake: Notify::new(),
            mark: AtomicU64::new(u64::MAX),
            full: Mutex::default(),
        }
    }
}

impl Mailbox {
    /// Adds an event and wakes the connection.
    pub fn post(&self, event: Event) {
        self.events.lock().push(event);
        self.wake.notify_one();
    }

    /// Adds an event without waking the connection. The caller must call [`Self::wake`] afterwards.
    pub fn push(&self, event: Event) {
        self.events.lock().push(event);
    }

    /// Wakes the connection.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Moves all events to the end of `into`.
    pub fn take(&self, into: &mut Vec<Event>) {
        let mut events = self.events.lock();
        if into.is_empty() {
            std::mem::swap(&mut *events, into);
        } else {
            into.append(&mut events);
        }
    }

    /// Completes when something was posted since the last [`Self::take`] began.
    pub async fn ready(&self) {
        self.wake.notified().await;
    }

    /// Records that the connection has filled the pipe to `set`.
    pub(super) fn record_full_pipe(&self, set: SetId) {
        let mut full = self.full.lock();
        if !full.contains(&set) {
            full.push(set);
        }
    }

    /// Returns the first result of `if_full` for the pipes that the connection filled, and forgets those that have room again.
    pub fn find_full_pipe<T>(&self, if_full: impl Fn(SetId) -> Option<T>) -> Option<T> {
        let mut full = self.full.lock();
        while let Some(set) = full.last() {
            let found = if_full(*set);
            if found.is_some() {
                return found;
            }
            full.pop();
        }
        None
    }

    pub(super) fn test_and_mark(&self, batch: u64) -> bool {
        self.mark.swap(batch, Ordering::Relaxed) == batch
    }
}
