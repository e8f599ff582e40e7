//! A node's pool of a queue's next messages, from which its consumers and `basic.get` take one without waiting for a commit.
//!
//! A client claims a message by removing it from the pool and appending [`Command::Claim`] under the same lock, so the broker set sees the
//! claims in order. `leveret_queue::set::queue::work::pool` has the replicated rules, and `consume` has the connection's
//! side.
//!
//! A pool holds what the clients claim in [`buffered_work`]. Each has a task that resizes it, and closes it when its messages wait.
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
use leveret_control::{Event, Mailbox, Outbox};
use leveret_queue::set::{Command, Delivery, Reply};
use leveret_topology::QueueRecord;

use crate::node::Broker;

/// Consumers that keep up are better served by the broker set, in larger writes. So a queue needs enough ready messages to fill all their
/// prefetches, or this many.
const BACKLOG_ENOUGH: u64 = 256;
const GET_BACKLOG_MIN: u64 = 8;

const SIZE_MIN: u32 = 4;

/// A pool is closed if it has had messages for a whole interval and none was claimed. Another node may have idle consumers.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// It is also closed if, twice in a row, its messages would last for more than this many intervals.
const SUPPLY_INTERVALS_MAX: u64 = 4;
/// An empty pool is closed after this many intervals without a claim.
const IDLE_INTERVALS_MAX: u32 = 8;

/// The time without a pool after one that was used, and after one that was refused or unused.
const PAUSE_AFTER_USE: Duration = Duration::from_millis(20);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);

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
    /// Returns the queues for which this node has a lease pool, or has just closed one.
    pub fn queues_with_pools(&self) -> Vec<QueueId> {
        self.pools
            .pools
            .lock()
            .keys()
            .map(|(_, queue)| *queue)
            .collect()
    }

    /// Opens a pool if commits hold back a client that needs `message_time` for each message. A client without a `prefetch` polls.
    pub(crate) fn try_open_pool(
        self: &Arc<Self>,
        (set, queue): (SetId, QueueId),
        prefetch: Option<u32>,
        message_time: Duration,
    ) {
        let Some(handle) = self.cluster.set(set).filter(|_| !set.is_local()) else {
            return;
        };
        let wanted =
            buffered_work(handle.outbox().latency().last).div_duration_f32(message_time) as u32;
        if wanted <= prefetch.unwrap_or(0) / 2 || self.pools.find(set, queue).is_some() {
            return;
        }
        let backlog_for = |consumers: u64| {
            prefetch.map_or(GET_BACKLOG_MIN, |each| {
                (u64::from(each) * consumers).min(BACKLOG_ENOUGH)
            })
        };
        let accepts = handle.with(|replica| {
            replica
                .machine()
                .view()
                .can_open_pool(queue, self.cluster.pipe(), backlog_for)
        });
        // A node without a replica can only try.
        if !accepts.unwrap_or(prefetch.is_some()) {
            return;
        }
        let size = wanted.clamp(SIZE_MIN, POOLED_MESSAGES_MAX.get());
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
                size,
                checked_at: Some(Instant::now()),
                ..PoolState::default()
            }),
        });
        pool.outbox.push(&Command::OpenPool {
            queue,
            pool: pool.id,
            size,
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
    /// The number of its messages at the last check, and whether they were too many.
    supply: u64,
    was_oversupplied: bool,
    idle_intervals: u32,
    checked_at: Option<Instant>,
    was_used: bool,
    is_closed: bool,
}

impl PoolState {
    fn next_no(&self) -> u64 {
        self.messages
            .front()
            .map_or(self.end, |(run, _)| run.first_no)
    }

    /// Returns whether this process was suspended. The messages may have expired or been purged meanwhile.
    fn has_missed_checks(&self) -> bool {
        self.checked_at
            .is_some_and(|at| at.elapsed() > CHECK_INTERVAL * IDLE_INTERVALS_MAX)
    }

    /// Ends an interval. Returns the size that covers `work` of the clients' time, or `None` if the pool must be closed.
    fn check(&mut self, work: Duration) -> Option<u32> {
        if self.has_missed_checks() {
            return None;
        }
        self.checked_at = Some(Instant::now());
        let claims = std::mem::take(&mut self.recent_claims);
        let supply = self.end - self.next_no();
        let is_oversupplied =
            std::mem::replace(&mut self.supply, supply) > u64::from(claims) * SUPPLY_INTERVALS_MAX;
        let was_oversupplied = std::mem::replace(&mut self.was_oversupplied, is_oversupplied);
        self.idle_intervals = if claims == 0 {
            self.idle_intervals + 1
        } else {
            0
        };
        if (is_oversupplied && (was_oversupplied || claims == 0))
            || self.idle_intervals >= IDLE_INTERVALS_MAX
        {
            return None;
        }
        let wanted = ((work.div_duration_f32(CHECK_INTERVAL) * claims as f32) as u32)
            .clamp(SIZE_MIN, POOLED_MESSAGES_MAX.get());
        // The clients of an empty pool could have claimed more.
        let changes = wanted > self.size + self.size / 4
            || (wanted < self.size * 2 / 3 && supply > 0 && claims > 0);
        Some(if changes {
            wanted.max(self.size / 2)
        } else {
            self.size
        })
    }
}

/// The result of a claim.
pub(crate) enum ClaimOutcome {
    /// A run of messages, its body if the broker set is remote, and whether the pipe must be flushed so that the pool is refilled in time.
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
                Event::Deliver(_, delivery, body) if !state.is_closed => {
                    state.end = delivery.first_no + u64::from(delivery.count);
                    state.messages.push_back((delivery, body));
                    self.wake_waiting(&mut state);
                }
                Event::Lost(set) | Event::SkippedEntries(set, _) if set != self.outbox.set() => {}
                Event::Recalled(_)
                | Event::Cancelled(_)
                | Event::Lost(_)
                | Event::SkippedEntries(..) => {
                    self.close_locked(&mut state);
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

    pub fn runs(&self) -> Vec<Delivery> {
        self.lock().messages.iter().map(|(run, _)| *run).collect()
    }

    /// Leases up to `max` messages of the first run to `consumer`, unless its delivery number is `end` or higher.
    pub fn claim(&self, consumer: ConsumerId, max: u64, end: u64) -> ClaimOutcome {
        let mut state = self.lock();
        if state.has_missed_checks() {
            self.close_locked(&mut state);
        }
        if state.is_closed {
            return ClaimOutcome::Closed;
        }
        let next = state.next_no();
        let Some((run, body)) = (next < end).then(|| state.messages.pop_front()).flatten() else {
            return ClaimOutcome::Empty(next);
        };
        let count = max.min(run.count.into()) as u32;
        if let Some(rest) = run.from_no(run.first_no + u64::from(count)) {
            state.messages.push_front((rest, body.clone()));
        }
        let (queue, no) = (self.queue, run.first_no);
        self.outbox.push_deferred(&Command::Claim {
            queue,
            consumer,
            no,
            count,
            no_ack: false,
        });
        state.recent_claims = state.recent_claims.saturating_add(count);
        state.was_used = true;
        state.unflushed_claims += count;
        let needs_flush = state.unflushed_claims * 2 >= state.size || state.messages.is_empty();
        if needs_flush {
            state.unflushed_claims = 0;
        }
        ClaimOutcome::Message(
            Delivery {
                consumer,
                count,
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
        if state.is_closed || !state.messages.is_empty() {
            self.wake_waiting(&mut state);
        }
    }

    /// Returns the unclaimed messages to the queue, ahead of any command that the caller appends next.
    pub fn close(&self) {
        self.close_locked(&mut self.lock());
    }

    fn close_locked(&self, state: &mut PoolState) {
        if !state.is_closed {
            state.is_closed = true;
            state.messages = VecDeque::new();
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
        let mut check = std::pin::pin!(sleep_until(Instant::now() + CHECK_INTERVAL));
        loop {
            tokio::select! {
                biased;
                () = &mut check => {
                    self.adjust_size(&mut self.lock());
                    check.as_mut().reset(Instant::now() + CHECK_INTERVAL);
                }
                () = self.mailbox.ready() => {}
            }
            let state = self.lock();
            if state.is_closed {
                return if state.was_used {
                    PAUSE_AFTER_USE
                } else {
                    PAUSE_AFTER_FAILURE
                };
            }
        }
    }

    fn adjust_size(&self, state: &mut PoolState) {
        match state.check(buffered_work(self.outbox.latency().last)) {
            None => self.close_locked(state),
            Some(size) if size != state.size && !state.is_closed => self.resize(state, size),
            Some(_) => {}
        }
    }
}

/// The most processing time that is buffered on a node, because a consumer on another may become idle in the meantime.
const WORK_MAX: Duration = Duration::from_millis(40);
/// The least processing time that is buffered. A commit costs as much as several deliveries, however fast the disk is.
const WORK_MIN: Duration = Duration::from_millis(8);

/// Returns the processing time for which messages are buffered on a node: that of four commits, within limits.
fn buffered_work(commit_latency: Duration) -> Duration {
    (commit_latency * 4).clamp(WORK_MIN, WORK_MAX)
}

/// A get waits this long for a message that its queue withholds to preserve order. This covers the longest time that a queue move waits for
/// leases in the old partition, and that a queue waits for a recalled pool.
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
        tokio::time::sleep(
            since
                .elapsed()
                .clamp(Duration::from_millis(1), WITHHELD_RETRY_INTERVAL),
        )
        .await;
        since.elapsed() < WITHHELD_TIMEOUT
    }
}

#[cfg(test)]
mod test {
    use super::*;

    /// Claims messages in each interval from a pool of 100 that is refilled at once. Returns the results of the checks until it closes.
    fn sizes(claims: impl IntoIterator<Item = u32>) -> Vec<u32> {
        let (mut state, mut first_no) = (
            PoolState {
                size: 100,
                ..PoolState::default()
            },
            1,
        );
        let sizes = claims.into_iter().map_while(|claims| {
            first_no += u64::from(claims);
            state.end = state.end.max(first_no + u64::from(state.size));
            state.messages = [(crate::work::test::delivery(1, first_no, state.size), None)].into();
            state.recent_claims = claims;
            state.size = state.check(CHECK_INTERVAL)?;
            Some(state.size)
        });
        sizes.collect()
    }

    #[tokio::test(start_paused = true)]
    async fn size_follows_the_claims() {
        assert_eq!(
            sizes([90, 400, 300, 20, 5000]),
            [100, 400, 400, 200, POOLED_MESSAGES_MAX.get()]
        );
        assert_eq!(sizes([100; 50]).len(), 50);
    }

    #[tokio::test(start_paused = true)]
    async fn pool_closes_when_its_messages_wait() {
        assert_eq!(sizes([100, 0, 100]).len(), 1);
        assert_eq!(sizes([1; 50]).len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn pool_closes_after_a_suspension() {
        let mut state = PoolState::default();
        assert!(state.check(WORK_MAX).is_some());
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(state.check(WORK_MAX).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn empty_pool_outlasts_a_slow_commit() {
        let mut state = PoolState::default();
        assert_eq!(
            std::iter::from_fn(|| state.check(WORK_MAX)).count() as u32,
            IDLE_INTERVALS_MAX - 1
        );
    }
}
