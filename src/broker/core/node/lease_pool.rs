//! A node's pool of a queue's next messages, from which its consumers and `basic.get` take one without waiting for a commit.
//!
//! A client claims a message by removing it from the pool and appending [`Command::Claim`] under the same lock, so the broker set sees the
//! claims in order. `leveret_queue::set::queue::pool` has the replicated rules, and `consume` has the connection's
//! side.
//!
//! A pool holds what the clients claim in [`buffered_work`]. Each has a task that resizes it, and closes it when nothing is claimed.
//! A closed pool is never used again, and the queue gets no new one for a while.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

use leveret_base::limits::POOLED_MESSAGES_MAX;
use leveret_base::{ConsumerId, HashMap, QueueId, SetId};
use leveret_cluster::{Event, Mailbox, Outbox};
use leveret_queue::set::{Command, Delivery, Reply};
use leveret_topology::QueueRecord;

use crate::node::Broker;

/// The ready messages that a queue needs for a pool. Consumers that keep up are better served by the broker set, in larger writes.
pub(crate) const CONSUMER_BACKLOG_MIN: u64 = 256;

pub(crate) const GET_BACKLOG_MIN: u64 = 8;

const SIZE_MIN: u32 = 4;

const INITIAL_SIZE: u32 = 64;

/// The time without a pool after one was closed by this node, and after one was recalled or refused by the broker set.
const PAUSE_AFTER_CLOSE: Duration = Duration::from_millis(50);

const PAUSE_AFTER_RECALL: Duration = Duration::from_secs(1);

/// The pools of a node, including closed ones during their pause.
#[derive(Default)]
pub(crate) struct LeasePools {
    pools: Mutex<HashMap<(SetId, QueueId), Arc<LeasePool>>>,
    opened: AtomicU64,
}

impl LeasePools {
    /// Returns the number of pools opened so far. A consumer looks for its queue's pool only when this has changed.
    pub fn opened(&self) -> u64 {
        self.opened.load(Ordering::Acquire)
    }

    pub fn find(&self, set: SetId, queue: QueueId) -> Option<Arc<LeasePool>> {
        self.pools.lock().get(&(set, queue)).cloned()
    }
}

impl Broker {
    /// Opens a pool, if the queue has none and this node's replica shows that it would be accepted, and has `backlog` ready messages.
    pub(crate) fn try_open_pool(self: &Arc<Self>, set: SetId, queue: QueueId, backlog: u64) {
        let Some(handle) = self
            .cluster
            .set(set)
            .filter(|_| !set.is_local() && self.pools.find(set, queue).is_none())
        else {
            return;
        };
        let accepts = handle.with(|replica| {
            replica
                .machine()
                .can_open_pool(queue, self.cluster.pipe(), backlog)
        });
        if accepts != Some(true) {
            return;
        }
        let mut pools = self.pools.pools.lock();
        if pools.contains_key(&(set, queue)) {
            return;
        }
        let mailbox = Arc::default();
        let pool = Arc::new(LeasePool {
            id: self.cluster.registry().register_consumer(&mailbox),
            queue,
            outbox: Arc::clone(handle.outbox()),
            mailbox,
            state: Mutex::new(PoolState {
                size: INITIAL_SIZE,
                ..PoolState::default()
            }),
        });
        pool.outbox.push(&Command::OpenPool {
            queue,
            pool: pool.id,
            size: INITIAL_SIZE,
        });
        pool.outbox.kick();
        pools.insert((set, queue), Arc::clone(&pool));
        self.pools.opened.fetch_add(1, Ordering::Release);
        let node = Arc::clone(self);
        self.supervisor.spawn_inline("lease pool", async move {
            let pause = pool.maintain().await;
            node.cluster.registry().unregister(pool.id);
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = node.supervisor.stopping() => {}
            }
            node.pools.pools.lock().remove(&(set, queue));
        });
    }
}

/// The messages of one queue that are reserved for this node.
#[derive(Debug)]
pub(crate) struct LeasePool {
    id: ConsumerId,
    queue: QueueId,
    outbox: Arc<Outbox<Reply>>,
    mailbox: Arc<Mailbox>,
    state: Mutex<PoolState>,
}

#[derive(Debug, Default)]
struct PoolState {
    /// Runs of messages, with their bodies if the broker set is remote.
    messages: VecDeque<(Delivery, Option<Bytes>)>,
    /// The delivery number after the last message that has arrived.
    end: u64,
    /// The connections that found the pool empty. All get [`Event::Available`] when messages arrive or the pool is closed.
    waiting: Vec<Arc<Mailbox>>,
    size: u32,
    /// The claims since the size was last checked, and those that may not have been sent to the broker set yet.
    recent_claims: u32,
    unflushed_claims: u32,
    /// Once it is closed: the time until the queue may have another.
    closed: Option<Duration>,
}

/// The result of a claim.
pub(crate) enum ClaimOutcome {
    /// A message, its body if the broker set is remote, and whether the pipe must be flushed so that the pool is refilled in time.
    Message(Delivery, Option<Bytes>, bool),
    /// No message is left. The next will have at least this delivery number.
    Empty(u64),
    Closed,
}

impl LeasePool {
    /// Locks the state, and brings it up to date with the broker set's events. A reply that a client has received is therefore never newer
    /// than the pool.
    fn lock(&self) -> MutexGuard<'_, PoolState> {
        let (mut state, mut events) = (self.state.lock(), Vec::new());
        self.mailbox.take(&mut events);
        for event in events {
            match event {
                Event::Deliver(_, delivery, body) if state.closed.is_none() => {
                    state.end = delivery.first_no + u64::from(delivery.count);
                    state.messages.push_back((delivery, body));
                    self.wake_waiting(&mut state);
                }
                Event::Lost(set) | Event::SkippedEntries(set, _) if set != self.outbox.set() => {}
                Event::Recalled(_)
                | Event::Cancelled(_)
                | Event::Lost(_)
                | Event::SkippedEntries(..) => {
                    self.close_locked(&mut state, PAUSE_AFTER_RECALL);
                }
                _ => {}
            }
        }
        state
    }

    fn wake_waiting(&self, state: &mut PoolState) {
        for mailbox in state.waiting.drain(..) {
            mailbox.post(Event::Available(self.queue));
        }
    }

    /// Returns the delivery number after the last message that has arrived.
    pub fn end(&self) -> u64 {
        self.lock().end
    }

    /// Leases the first message to `consumer`, unless its delivery number is `end` or higher.
    pub fn claim(&self, consumer: ConsumerId, end: u64) -> ClaimOutcome {
        let mut state = self.lock();
        if state.closed.is_some() {
            return ClaimOutcome::Closed;
        }
        let next = state
            .messages
            .front()
            .map_or(state.end, |(run, _)| run.first_no);
        let Some((run, body)) = (next < end).then(|| state.messages.pop_front()).flatten() else {
            return ClaimOutcome::Empty(next);
        };
        if let Some(rest) = run.from_no(run.first_no + 1) {
            state.messages.push_front((rest, body.clone()));
        }
        let (queue, no) = (self.queue, run.first_no);
        self.outbox.push_deferred(&Command::Claim {
            queue,
            consumer,
            no,
            no_ack: false,
        });
        state.recent_claims = state.recent_claims.saturating_add(1);
        state.unflushed_claims += 1;
        let needs_flush = state.unflushed_claims * 2 >= state.size || state.messages.is_empty();
        if needs_flush {
            state.unflushed_claims = 0;
        }
        ClaimOutcome::Message(
            Delivery {
                consumer,
                count: 1,
                ..run
            },
            body,
            needs_flush,
        )
    }

    /// Posts [`Event::Available`] to a connection as soon as the pool has messages or is closed.
    pub fn notify(&self, connection: &Arc<Mailbox>) {
        let mut state = self.lock();
        state.waiting.push(Arc::clone(connection));
        if state.closed.is_some() || !state.messages.is_empty() {
            self.wake_waiting(&mut state);
        }
    }

    /// Returns the unclaimed messages to the queue, ahead of any command that the caller appends next.
    pub fn close(&self) {
        self.close_locked(&mut self.lock(), PAUSE_AFTER_CLOSE);
    }

    fn close_locked(&self, state: &mut PoolState, pause: Duration) {
        if state.closed.is_none() {
            (state.closed, state.messages) = (Some(pause), VecDeque::new());
            self.resize(state, 0);
            self.wake_waiting(state);
        }
    }

    fn resize(&self, state: &mut PoolState, size: u32) {
        state.size = size;
        self.outbox.push(&Command::ResizePool {
            queue: self.queue,
            pool: self.id,
            size,
        });
        self.outbox.kick();
    }

    /// Takes in the broker set's events and adjusts the size, until the pool is closed. Returns the time until the queue may have another.
    async fn maintain(&self) -> Duration {
        let mut check = std::pin::pin!(sleep_until(Instant::now() + RECALL_AFTER));
        loop {
            tokio::select! {
                biased;
                () = &mut check => {
                    self.adjust_size(&mut self.lock());
                    check.as_mut().reset(Instant::now() + RECALL_AFTER);
                }
                () = self.mailbox.ready() => {}
            }
            if let Some(pause) = self.lock().closed {
                return pause;
            }
        }
    }

    fn adjust_size(&self, state: &mut PoolState) {
        let claims = std::mem::take(&mut state.recent_claims);
        if state.closed.is_some() {
            return;
        }
        let work = buffered_work(self.outbox.latency().last);
        let wanted = (work.div_duration_f32(RECALL_AFTER) * claims as f32) as u32;
        let wanted = wanted.clamp(SIZE_MIN, POOLED_MESSAGES_MAX);
        if claims == 0 {
            self.close_locked(state, PAUSE_AFTER_CLOSE);
        } else if wanted > state.size + state.size / 2 || wanted < state.size / 4 {
            self.resize(state, wanted);
        }
    }
}

/// The most processing time that is buffered for a client, because another consumer may arrive in the meantime.
pub(crate) const WORK_MAX: Duration = Duration::from_millis(20);

/// The least processing time that is buffered. A commit costs as much as several deliveries, however fast the disk is.
pub(crate) const WORK_MIN: Duration = Duration::from_millis(4);

/// Buffered messages are recalled if the client has settled nothing for this long.
pub(crate) const RECALL_AFTER: Duration = WORK_MAX;

/// Returns the processing time for which messages are buffered on a node: that of four commits, within limits.
pub(crate) fn buffered_work(commit_latency: Duration) -> Duration {
    (commit_latency * 4).clamp(WORK_MIN, WORK_MAX)
}

/// A get waits this long for a message that its queue withholds to preserve order. This covers the longest time that a queue move waits for
/// leases in the old partition, and that a queue waits for messages leased ahead.
const WITHHELD_TIMEOUT: Duration = Duration::from_secs(7);

const WITHHELD_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The retries of a get that was answered with [`Reply::Late`].
#[derive(Default)]
pub(crate) struct WithheldRetry(Option<Instant>);

impl WithheldRetry {
    /// Pauses before the next attempt. Returns false if the queue counts as empty: the time is up, or it waits for an unavailable set.
    pub async fn retry(&mut self, node: &Broker, queue: QueueId) -> bool {
        let has_failed_over = node.topology().read(|topology| {
            let mut sets = topology
                .queue_by_id(queue)
                .into_iter()
                .flat_map(QueueRecord::sets);
            sets.any(|set| topology.scheduling().is_unavailable(set))
        });
        if has_failed_over {
            return false;
        }
        let since = *self.0.get_or_insert_with(Instant::now);
        tokio::time::sleep(WITHHELD_RETRY_INTERVAL).await;
        since.elapsed() < WITHHELD_TIMEOUT
    }
}
