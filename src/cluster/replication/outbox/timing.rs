//! Decides when an outbox's pending commands become a batch.
//!
//! A log entry costs as much CPU time as several messages, and far more in a cluster. Commands are therefore held back where that
//! delays them little:
//!
//! - A small batch waits for the batches in flight, unless those are slow.
//! - More than [`ENTRIES_IN_FLIGHT_MAX`] batches are in flight only while commits take long, as they do between cities. The pipe is then
//!   bounded by [`WINDOW_BYTES`]. A set that is twice as slow as usual gets no further batches, so that they can still fail over.
//! - While tasks wait for a CPU, they run first and add their commands.
//! - A deferred command, which no client waits for, is sent with the next other command or after [`DEFERRAL_MAX`].
//!   A leader on another node then lets it [wait for an entry](crate::proposer) as long again.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until};

use leveret_base::limits::{ENTRIES_IN_FLIGHT_MAX, OUTBOX_BYTES_MAX};
use leveret_base::{Limit, Timestamp};
use leveret_queue::set::Command;
use leveret_runtime::inline::{has_queued_tasks, yield_to_others};

use super::batches::Batches;
use super::{Outbox, Pushed};

/// A batch of this size is always worth an entry.
const WORTHWHILE_BYTES: usize = 64 * 1024;
/// Commands that arrive this long after the last batch was sent do not wait for it.
const SLOW_COMMIT: Duration = Duration::from_millis(1);
/// The limits of the batches in flight, if there are more than [`ENTRIES_IN_FLIGHT_MAX`].
const WINDOW_BYTES: Limit<usize> = Limit::new(16 << 20, 1);
const WINDOW_BATCHES: Limit<usize> = Limit::new(64, 5);
/// Such a further batch must be this large, or follow the last one after this time.
const FURTHER_BATCH_BYTES: usize = OUTBOX_BYTES_MAX.usual() / 2;
const FURTHER_BATCH_INTERVAL: Duration = Duration::from_millis(10);
pub(crate) const DEFERRAL_MAX: Duration = Duration::from_millis(10);
/// The proposer stops yielding to other tasks after this many rounds or this long.
const GATHER_ROUNDS_MAX: u32 = 8;
const GATHER_TIME_MAX: Duration = Duration::from_millis(2);
/// With this many connections in an average batch, more commands are likely to wait in the sockets.
const MANY_CONNECTIONS: f32 = 4.0;
/// The proposer then yields this often: once for tokio to check the sockets, and once for the connections to read them.
const SOCKET_CHECK_ROUNDS: u32 = 2;

/// The size of some commands, and the number of the messages that they publish.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BatchSize {
    pub bytes: usize,
    pub messages: u32,
}

#[derive(Debug, Default)]
pub(super) struct SendTiming {
    /// The number of deferred commands in the open batch. They alone do not cause it to be sent.
    deferred: u32,
    deferred_until: Option<Instant>,
    /// Whether they have waited long enough.
    is_due: bool,
    is_timer_running: bool,
    /// Whether the proposer has work of its own for when no batch is in flight.
    pub wakes_when_idle: bool,
    /// The time that recent batches took to be applied.
    commit_time: Duration,
    /// Moving averages of the sent batches.
    average_bytes: usize,
    average_connections: f32,
}

impl SendTiming {
    pub fn end_deferral(&mut self) {
        (self.deferred, self.deferred_until, self.is_due) = (0, None, false);
    }

    pub fn defers_all(&self, commands: u32) -> bool {
        self.deferred >= commands
    }

    /// One slow commit at most doubles the estimate.
    pub fn record_commit(&mut self, took: Duration) {
        self.commit_time = took.min(self.commit_time * 2 + FURTHER_BATCH_INTERVAL / 2);
    }

    pub fn record_batch(&mut self, bytes: usize, connections: usize) {
        self.average_bytes = (self.average_bytes * 7 + bytes) / 8;
        self.average_connections = (self.average_connections * 7.0 + connections as f32) / 8.0;
    }
}

impl<R> Batches<R> {
    /// Returns whether a pending command is not deferred.
    pub fn has_urgent_commands(&self) -> bool {
        self.has_closed() || self.timing.is_due || !self.timing.defers_all(self.builder.commands())
    }

    fn may_send(&self) -> bool {
        self.has_urgent_commands() && self.has_window() && self.is_worth_sending()
    }

    fn has_window(&self) -> bool {
        if self.sent.len() < ENTRIES_IN_FLIGHT_MAX.get() {
            return true;
        }
        let mut ages = self
            .sent
            .iter()
            .filter_map(|batch| batch.sent_at)
            .map(|at| at.elapsed());
        let oldest = ages.next().unwrap_or_default();
        let newest = ages.next_back().unwrap_or(oldest);
        self.timing.commit_time >= FURTHER_BATCH_INTERVAL
            && oldest < self.timing.commit_time * 2
            && (self.pending_bytes() >= FURTHER_BATCH_BYTES || newest >= FURTHER_BATCH_INTERVAL)
            && self.sent.len() < WINDOW_BATCHES.get()
            && self.bytes_in_flight() < WINDOW_BYTES.get()
    }

    pub(super) fn bytes_in_flight(&self) -> usize {
        self.sent.iter().map(|batch| batch.payload.len()).sum()
    }

    /// With many publishers, the first commands after a batch would each get an entry and use up the entries in flight. So a further batch
    /// must be large by recent standards, unless the disk or the network is slow.
    fn is_worth_sending(&self) -> bool {
        let Some(sent_at) = self.sent.back().and_then(|batch| batch.sent_at) else {
            return true;
        };
        let wanted = (self.timing.average_bytes * self.sent.len()).min(WORTHWHILE_BYTES);
        self.pending_bytes() >= wanted || sent_at.elapsed() >= SLOW_COMMIT
    }
}

impl<R> Outbox<R> {
    /// Like [`Self::push`], for a command that no client waits for.
    pub fn push_deferred(&self, command: &Command) -> Pushed {
        let mut inner = self.inner.lock();
        inner.builder.command(command);
        let timing = &mut inner.timing;
        timing.deferred += 1;
        timing
            .deferred_until
            .get_or_insert_with(|| Instant::now() + DEFERRAL_MAX);
        if !std::mem::replace(&mut timing.is_timer_running, true) {
            self.deferred.notify_one();
        }
        self.pushed(&mut inner, None)
    }

    /// Has the proposer send all pending commands, including deferred ones.
    pub fn kick(&self) {
        let mut inner = self.inner.lock();
        inner.timing.end_deferral();
        if inner.may_send() {
            drop(inner);
            self.kick.notify_one();
        }
    }

    /// Seals the pending commands, including deferred ones, for an entry that is written anyway.
    pub(crate) fn seal_early(&self, stamp: Timestamp) -> Option<Bytes> {
        let mut inner = self.inner.lock();
        inner.timing.end_deferral();
        let has_window = inner.has_window();
        drop(inner);
        has_window.then(|| self.seal(stamp))?
    }

    /// Returns whether the proposer should seal a batch now. If commands have to wait, it is woken when a batch has been applied.
    #[must_use]
    pub fn may_send(&self) -> bool {
        self.inner.lock().may_send()
    }

    /// Returns the size of the pending commands, if the proposer should seal them now.
    pub(crate) fn sendable(&self) -> Option<BatchSize> {
        let inner = self.inner.lock();
        inner.may_send().then(|| BatchSize {
            bytes: inner.pending_bytes(),
            messages: inner.builder.messages(),
        })
    }

    /// Has the proposer woken when the last batch in flight has been applied, even if no command is pending.
    pub(crate) fn wake_when_idle(&self) {
        self.inner.lock().timing.wakes_when_idle = true;
    }

    /// Sends deferred commands that have waited long enough. One timer serves all connections.
    pub(crate) async fn run_deferral_timer(&self) -> ! {
        loop {
            let until = {
                let mut inner = self.inner.lock();
                let timing = &mut inner.timing;
                timing.is_due |= timing
                    .deferred_until
                    .take_if(|until| *until <= Instant::now())
                    .is_some();
                // A deferred command can also have filled its batch, which closes it.
                if inner.may_send() {
                    self.kick.notify_one();
                }
                inner.timing.is_timer_running = inner.timing.deferred_until.is_some();
                inner.timing.deferred_until
            };
            match until {
                None => self.deferred.notified().await,
                Some(until) => sleep_until(until).await,
            }
        }
    }

    /// Lets the tasks that are ready add their commands to a small batch. It never waits for a timer.
    pub(crate) async fn gather_commands(&self) {
        let mut started = None;
        for round in 0..GATHER_ROUNDS_MAX {
            let (bytes, connections) = {
                let inner = self.inner.lock();
                if !inner.may_send() {
                    return;
                }
                (inner.pending_bytes(), inner.timing.average_connections)
            };
            let expects_more = has_queued_tasks()
                || (round < SOCKET_CHECK_ROUNDS && connections >= MANY_CONNECTIONS);
            if !expects_more
                || bytes >= WORTHWHILE_BYTES
                || started.get_or_insert_with(Instant::now).elapsed() >= GATHER_TIME_MAX
            {
                return;
            }
            yield_to_others().await;
        }
    }
}
