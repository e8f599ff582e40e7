//! A connection's mailbox, which receives deliveries, rejections, cancellations and the progress of its pipes.
//!
//! Replicas push events under a short lock and wake the connection's task once per batch. The task takes all events at once. The connection
//! itself bounds the mailbox: credit limits the deliveries, which are positions without bodies, and its own commands limit the other
//! events.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::outbox::ReroutedPublish;
use super::remote::held_bodies::HeldBodies;
use leveret_base::{ConsumerId, QueueId, SessionId, SetId};
use leveret_queue::set::{Delivery, HeldMessages, OriginalPublish, Refusal, TimedOut};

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
    /// Messages were leased to one of the connection's consumers. If the set is remote or in memory, the event may include the slice of the
    /// entry that holds them.
    Deliver(SetId, Delivery, Option<Bytes>),
    /// The broker set rejected the publish with this sequence number.
    Refused(SetId, u64, Refusal),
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
    /// A queue that a long poll waits on, or a lease pool that a connection waits on, has messages or is gone.
    Available(QueueId),
}

/// The queue of events from replicas to one connection. As a [`Waker`], it signals that one of the connection's other sources has an event.
#[derive(Debug)]
pub struct Mailbox {
    inbox: Mutex<Inbox>,
    /// Wakes one of several waiting tasks, in a [shared](Self::shared) mailbox.
    waiters: Option<Notify>,
    /// The batch that the connection last added a command to, so that an outbox lists it only once per batch.
    pub(super) mark: AtomicU64,
    /// The broker sets whose pipes were full when the connection last appended to them.
    full: Mutex<Vec<SetId>>,
    pub(super) bodies: HeldBodies,
}

#[derive(Debug, Default)]
struct Inbox {
    events: Vec<Event>,
    is_woken: bool,
    is_signalled: bool,
    task: Option<Waker>,
}

impl Default for Mailbox {
    fn default() -> Self {
        Self {
            inbox: Mutex::default(),
            waiters: None,
            mark: AtomicU64::new(u64::MAX),
            full: Mutex::default(),
            bodies: HeldBodies::default(),
        }
    }
}

impl Wake for Mailbox {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.change_and_wake(|inbox| inbox.is_signalled = true);
    }
}

impl Mailbox {
    /// Creates a mailbox on which several tasks may wait. Each wake-up goes to one of them.
    #[must_use]
    pub fn shared() -> Self {
        Self {
            waiters: Some(Notify::new()),
            ..Self::default()
        }
    }

    fn change_and_wake(&self, change: impl FnOnce(&mut Inbox)) {
        let mut inbox = self.inbox.lock();
        change(&mut inbox);
        inbox.is_woken = true;
        let task = inbox.task.take();
        drop(inbox);
        task.into_iter().for_each(Waker::wake);
        self.waiters.iter().for_each(Notify::notify_one);
    }

    /// Adds an event and wakes the connection.
    pub fn post(&self, event: Event) {
        self.change_and_wake(|inbox| inbox.events.push(event));
    }

    /// Adds an event without waking the connection. The caller must call [`Self::notify`] afterwards.
    pub fn push(&self, event: Event) {
        self.inbox.lock().events.push(event);
    }

    /// Wakes the connection.
    pub fn notify(&self) {
        self.change_and_wake(|_| {});
    }

    /// Moves all events to the end of `into`.
    pub fn take(&self, into: &mut Vec<Event>) {
        let events = &mut self.inbox.lock().events;
        if into.is_empty() {
            std::mem::swap(events, into);
        } else {
            into.append(events);
        }
    }

    /// Completes when the mailbox was woken since this last completed.
    pub async fn ready(&self) {
        match &self.waiters {
            Some(waiters) => waiters.notified().await,
            None => drop(poll_fn(|context| self.poll_ready(context)).await),
        }
    }

    /// Like [`Self::ready`], for a mailbox that is not shared. Also returns whether the mailbox was signalled as a [`Waker`].
    pub fn poll_ready(&self, context: &mut Context<'_>) -> Poll<bool> {
        let mut inbox = self.inbox.lock();
        if std::mem::take(&mut inbox.is_woken) {
            return Poll::Ready(std::mem::take(&mut inbox.is_signalled));
        }
        if !inbox
            .task
            .as_ref()
            .is_some_and(|task| task.will_wake(context.waker()))
        {
            inbox.task = Some(context.waker().clone());
        }
        Poll::Pending
    }

    /// Records that the connection has filled the pipe to `set`.
    pub(super) fn record_full_pipe(&self, set: SetId) {
        let mut full = self.full.lock();
        if !full.contains(&set) {
            full.push(set);
        }
    }

    /// Lets the connection read again although this pipe is full, because none of its publishes waits there any more.
    pub(super) fn forget_full_pipe(self: &Arc<Self>, set: SetId) {
        self.full.lock().retain(|other| *other != set);
        self.wake_by_ref();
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
