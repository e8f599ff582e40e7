//! The node's pipe to one broker set. Commands wait here, bounded in bytes, until the proposer takes them as a batch. A batch stays here
//! until this node sees it applied.
//!
//! Every command has a sequence number in the pipe. There is no confirm message per command: the replica reports how far the pipe has been
//! applied, and each connection that contributed to the batch is woken once.
//!
//! Invariants:
//! - applied < first of `sent` ≤ … < first of `builder` ≤ next
//! - The state machine ignores duplicates, so a batch may be proposed again whenever its outcome is unknown.

mod batches;
mod contributors;
mod reopen;
mod reroute;
mod timing;
mod withdraw;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use leveret_base::limits;
use leveret_base::{PipeId, QueueId, SetId, Timestamp};
use leveret_queue::batch::{BatchBuilder, MessageParts, PublishOptions, restamped};
use leveret_queue::set::{Command, OriginalPublish, Refusal};

use self::batches::Batches;
pub use self::reroute::ReroutedPublish;
pub use self::reroute::Reroutes;
pub(crate) use self::timing::{BatchSize, DEFERRAL_MAX};
pub use self::withdraw::AbandonOnDrop;
use super::latency::Latency;
use super::mailbox::{Event, Mailbox};

/// The position of an appended command in the pipe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pushed {
    /// Its sequence number in the pipe.
    pub seq: u64,
    /// The number of its batch. A batch is applied atomically.
    pub batch: u64,
}

/// No reply will arrive, because the broker set is unreachable or the node is shutting down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("broker set is unreachable or the node is shutting down")]
pub struct SetUnavailable;

impl From<SetUnavailable> for leveret_base::BrokerError {
    fn from(_: SetUnavailable) -> Self {
        Self::shutdown()
    }
}

/// The commands of this node's pipe to one broker set that are not yet applied. `R` is the state machine's reply type.
#[derive(Debug)]
pub struct Outbox<R> {
    set: SetId,
    pipe: PipeId,
    inner: Mutex<Batches<R>>,
    waiting_bytes: AtomicUsize,
    /// Whether publishers must wait although the set applies their commands.
    is_congested: AtomicBool,
    applied: AtomicU64,
    /// The applied sequence number at the last resend that a gap caused.
    gap: AtomicU64,
    /// The sequence number of the command that last reopened the pipe.
    reopened_seq: AtomicU64,
    in_flight: AtomicUsize,
    resend: AtomicBool,
    /// The number of presence lapses that have been checked with the broker set, and the number for which a check is in progress. See
    /// `leveret_control::presence`.
    lapses: AtomicU64,
    lapses_checking: AtomicU64,
    /// Notified when commands are pending, a batch was applied, or leadership changed.
    pub(super) kick: Notify,
    /// Notified when the last batch in flight has been applied.
    pub(super) idle: Notify,
    room: Notify,
    /// Notified when a command is deferred while no timer runs for such commands.
    deferred: Notify,
    /// The progress of what the batches in flight wait for, as the leader reports it or the watch sees it.
    pub(super) transit: leveret_raft::TransitProgress,
}

/// An outbox that one connection has locked.
pub struct LockedOutbox<'a, R> {
    outbox: &'a Outbox<R>,
    inner: MutexGuard<'a, Batches<R>>,
    from: &'a Arc<Mailbox>,
}

impl<R> LockedOutbox<'_, R> {
    /// See [`Outbox::publish`].
    #[inline]
    pub fn publish(
        &mut self,
        queues: &[QueueId],
        options: PublishOptions,
        parts: &MessageParts<'_, impl AsRef<[u8]>>,
    ) -> Pushed {
        if self.inner.builder.should_close_before(parts) {
            self.inner.close(self.outbox.pipe);
        }
        self.inner.builder.publish(queues, options, parts);
        self.outbox.pushed(&mut self.inner, Some(self.from))
    }

    /// Appends a command that carries a message.
    pub fn push_with_message(&mut self, command: &Command, parts: &MessageParts<'_>) -> Pushed {
        if self.inner.builder.should_close_before(parts) {
            self.inner.close(self.outbox.pipe);
        }
        self.inner.builder.command_with_message(command, parts);
        self.outbox.pushed(&mut self.inner, Some(self.from))
    }

    /// See [`Outbox::enqueue_request_with_seq`].
    pub fn request(&mut self, command: &Command) -> (u64, oneshot::Receiver<R>) {
        self.inner.builder.command(command);
        self.outbox.await_reply(&mut self.inner)
    }
}

impl<R> Outbox<R> {
    /// An empty pipe; its first command has sequence number 1.
    #[must_use]
    pub fn new(set: SetId, pipe: PipeId) -> Self {
        Self {
            set,
            pipe,
            inner: Mutex::default(),
            waiting_bytes: AtomicUsize::new(0),
            is_congested: AtomicBool::new(false),
            applied: AtomicU64::new(0),
            gap: AtomicU64::new(u64::MAX),
            reopened_seq: AtomicU64::new(0),
            in_flight: AtomicUsize::new(0),
            resend: AtomicBool::new(false),
            lapses: AtomicU64::new(0),
            lapses_checking: AtomicU64::new(0),
            kick: Notify::new(),
            idle: Notify::new(),
            room: Notify::new(),
            deferred: Notify::new(),
            transit: leveret_raft::TransitProgress::default(),
        }
    }

    /// Returns the number of this node's presence lapses that have been checked with the broker set.
    #[must_use]
    pub fn checked_lapses(&self) -> u64 {
        self.lapses.load(Ordering::Acquire)
    }

    /// Records that the broker set was checked, or the pipe was opened, after this many lapses.
    pub fn mark_lapses_checked(&self, lapses: u64) {
        self.lapses.fetch_max(lapses, Ordering::AcqRel);
        self.lapses_checking.fetch_max(lapses, Ordering::AcqRel);
    }

    /// Marks a check for this many lapses as in progress. Returns false if it already was.
    pub fn begin_lapse_check(&self, lapses: u64) -> bool {
        self.lapses_checking.swap(lapses, Ordering::AcqRel) != lapses
    }

    /// Records that the check in progress got no reply, so that it can be retried.
    pub fn lapse_check_failed(&self) {
        let known = self.lapses.load(Ordering::Acquire);
        self.lapses_checking.store(known, Ordering::Release);
    }

    /// Returns the broker set that the pipe leads to.
    #[must_use]
    pub fn set(&self) -> SetId {
        self.set
    }

    /// The pipe.
    #[must_use]
    pub fn pipe(&self) -> PipeId {
        self.pipe
    }

    /// Appends a publish from a connection. The caller must wake the proposer with [`Self::kick`].
    #[inline]
    pub fn publish(
        &self,
        from: &Arc<Mailbox>,
        queues: &[QueueId],
        options: PublishOptions,
        parts: &MessageParts<'_, impl AsRef<[u8]>>,
    ) -> Pushed {
        self.lock_for(from).publish(queues, options, parts)
    }

    /// Locks the pipe, so that a connection can append many publishes.
    #[inline]
    pub fn lock_for<'a>(&'a self, from: &'a Arc<Mailbox>) -> LockedOutbox<'a, R> {
        LockedOutbox {
            outbox: self,
            inner: self.inner.lock(),
            from,
        }
    }

    /// Appends a command that needs no reply, without waking the proposer.
    #[inline]
    pub fn push(&self, command: &Command) -> Pushed {
        let mut inner = self.inner.lock();
        inner.builder.command(command);
        self.pushed(&mut inner, None)
    }

    /// Like [`Self::push`], but notifies the connection when the command is applied or rejected.
    pub fn push_from(&self, from: &Arc<Mailbox>, command: &Command) -> Pushed {
        let mut inner = self.inner.lock();
        inner.builder.command(command);
        self.pushed(&mut inner, Some(from))
    }

    /// Appends a command and wakes the proposer. The reply arrives when this node's replica has applied the command.
    pub fn request(&self, command: &Command) -> oneshot::Receiver<R> {
        let reply = self.enqueue_request(command);
        self.kick();
        reply
    }

    /// Like [`Self::request`], but the caller must call [`Self::kick`] afterwards.
    pub fn enqueue_request(&self, command: &Command) -> oneshot::Receiver<R> {
        self.enqueue_request_with_seq(command).1
    }

    /// Like [`Self::enqueue_request`], but also returns the command's sequence number.
    pub fn enqueue_request_with_seq(&self, command: &Command) -> (u64, oneshot::Receiver<R>) {
        self.enqueue_request_with(|builder| builder.command(command))
    }

    /// Like [`Self::request`], for an encoded command of another state machine. The command is withdrawn if the future is dropped before
    /// the reply.
    pub fn request_opaque(
        self: &Arc<Self>,
        bytes: &[u8],
    ) -> impl Future<Output = Result<R, SetUnavailable>> + use<R> {
        let (seq, reply) = self.enqueue_request_with(|builder| builder.opaque(bytes));
        let guard = AbandonOnDrop::new(self, seq);
        self.kick();
        async move {
            let reply = reply.await;
            guard.disarm();
            reply.map_err(|_| SetUnavailable)
        }
    }

    pub(crate) fn enqueue_request_with(
        &self,
        write: impl FnOnce(&mut BatchBuilder),
    ) -> (u64, oneshot::Receiver<R>) {
        let mut inner = self.inner.lock();
        write(&mut inner.builder);
        self.await_reply(&mut inner)
    }

    /// Numbers the command that was just written, and returns the receiver of its reply.
    fn await_reply(&self, inner: &mut Batches<R>) -> (u64, oneshot::Receiver<R>) {
        let (tx, rx) = oneshot::channel();
        let pushed = self.pushed(inner, None);
        inner.replies.push_back((pushed.seq, tx));
        (pushed.seq, rx)
    }

    fn pushed(&self, inner: &mut Batches<R>, from: Option<&Arc<Mailbox>>) -> Pushed {
        let seq = inner.next_seq;
        inner.next_seq += 1;
        if let Some(from) = from {
            // The mark includes the set ID in its high bits, to distinguish batches of different broker sets.
            let id = u64::from(self.set.0) << 40 ^ inner.batch;
            inner.contributors.add(seq, from, id);
        }
        let pushed = Pushed {
            seq,
            batch: inner.batch,
        };
        if inner.builder.size() >= limits::BATCH_SPLIT_BYTES.get()
            || inner.builder.commands() as usize >= limits::ENTRY_COMMANDS_MAX.get()
        {
            inner.close(self.pipe);
        }
        self.waiting_bytes
            .store(inner.pending_bytes(), Ordering::Relaxed);
        if let Some(from) = from.filter(|_| !self.has_room()) {
            from.record_full_pipe(self.set);
            self.kick.notify_one();
        }
        pushed
    }

    /// Returns the number of the open batch. Commands of earlier batches are sent without a [`Self::kick`].
    #[must_use]
    pub fn open_batch(&self) -> u64 {
        self.inner.lock().batch
    }

    /// Whether a socket that feeds this pipe should be read.
    #[must_use]
    #[inline]
    pub fn has_room(&self) -> bool {
        self.waiting_bytes.load(Ordering::Relaxed) < limits::OUTBOX_BYTES_MAX.get()
            && !self.is_congested.load(Ordering::Relaxed)
    }

    /// Makes publishers wait as if the pipe were full, or lets them continue.
    pub(crate) fn set_congested(&self, is_congested: bool) {
        if self.is_congested.swap(is_congested, Ordering::AcqRel) && !is_congested {
            self.room.notify_waiters();
        }
    }

    /// Completes once there may be room again.
    pub async fn wait_for_room(&self) {
        let mut waiting = std::pin::pin!(self.room.notified());
        loop {
            waiting.as_mut().enable();
            if self.has_room() {
                return;
            }
            waiting.as_mut().await;
            waiting.set(self.room.notified());
        }
    }

    /// How far the pipe is known to be applied.
    #[must_use]
    pub fn applied_seq(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// Batches proposed and not applied.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Acquire)
    }

    /// Seals the next pending batch and marks it as in flight. Returns `None` if there is nothing to send.
    pub fn seal(&self, stamp: Timestamp) -> Option<Bytes> {
        let mut inner = self.inner.lock();
        if !inner.has_closed() && inner.has_urgent_commands() {
            inner.close(self.pipe);
        }
        let payload = inner.send(self.set, stamp, Some(Instant::now()))?;
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        self.waiting_bytes
            .store(inner.pending_bytes(), Ordering::Release);
        drop(inner);
        self.room.notify_waiters();
        Some(payload)
    }

    /// Returns the payloads in flight, oldest first, for this node to propose again. They get the timestamp `stamp`, because they had an
    /// earlier leader's or none.
    #[must_use]
    pub fn unapplied_at(&self, stamp: Timestamp) -> Vec<Bytes> {
        let payloads = self.unapplied().into_iter();
        payloads.map(|payload| restamped(&payload, stamp)).collect()
    }

    /// Payloads in flight, oldest first, to be sent again after a leader change.
    #[must_use]
    pub fn unapplied(&self) -> Vec<Bytes> {
        self.inner.lock().payloads_to_resend(self.set)
    }

    /// Returns the size of the payloads in flight.
    pub(super) fn bytes_in_flight(&self) -> usize {
        self.inner.lock().bytes_in_flight()
    }

    /// Asks the proposer to propose everything in flight again.
    pub fn resend(&self) {
        self.resend.store(true, Ordering::Release);
        self.kick.notify_one();
    }

    pub(super) fn take_resend(&self) -> bool {
        self.resend.swap(false, Ordering::AcqRel)
    }

    /// Passes the replica's reply to the caller that waits for command `seq`.
    pub fn reply(&self, seq: u64, reply: R) {
        let waiting = self.inner.lock().take_reply(seq);
        if let Some(tx) = waiting {
            // The caller may have stopped waiting.
            drop(tx.send(reply));
        }
    }

    /// Notifies its connection that the publish `seq` was rejected.
    pub fn report_rejected(&self, seq: u64, why: Refusal) {
        self.notify_sender(seq, Event::Refused(self.set, seq, why));
    }

    /// Notifies its connection that the publish `seq` was a duplicate.
    pub fn report_duplicate(&self, seq: u64, original: OriginalPublish) {
        self.notify_sender(seq, Event::Duplicate(self.set, seq, original));
    }

    fn notify_sender(&self, seq: u64, event: Event) {
        let inner = self.inner.lock();
        let batch = inner.sent.iter().find(|batch| seq <= batch.last_seq);
        if let Some(mailbox) = batch.and_then(|batch| batch.contributors.sender_of(seq)) {
            mailbox.push(event);
        }
    }

    /// Records that the pipe is applied up to `seq`, and notifies the connections of the completed batches.
    pub fn applied(&self, seq: u64) {
        self.applied.fetch_max(seq, Ordering::AcqRel);
        let mut done = 0;
        let mut inner = self.inner.lock();
        while inner
            .sent
            .front()
            .is_some_and(|batch| batch.last_seq <= seq)
        {
            if let Some(batch) = inner.sent.pop_front() {
                if let Some(since) = batch.sent_at {
                    let took = since.elapsed();
                    inner.latency.record(took);
                    inner.timing.record_commit(took);
                }
                for mailbox in batch.contributors.iter() {
                    mailbox.post(Event::Applied(self.set, batch.last_seq));
                }
                done += 1;
            }
        }
        inner.forget_withdrawn(seq);
        if done == 0 {
            return;
        }
        let is_idle = self.in_flight.fetch_sub(done, Ordering::AcqRel) == done;
        let has_work = !is_idle
            || inner.has_urgent_commands()
            || std::mem::take(&mut inner.timing.wakes_when_idle);
        drop(inner);
        if is_idle {
            self.idle.notify_one();
        }
        if has_work {
            self.kick.notify_one();
        }
    }

    /// Records that the replica received the pipe's commands up to `sent` and applied them up to `applied`. If `applied` is lower, an
    /// earlier batch is missing: see [`Self::handle_gap`]. Returns whether the pipe can continue.
    #[must_use]
    pub fn report_progress(&self, applied: u64, sent: u64) -> bool {
        if applied >= sent {
            self.applied(sent);
            return true;
        }
        self.handle_gap(applied)
    }

    /// Handles a batch that the broker set rejected because it has only applied the pipe up to `applied`. Everything in flight is resent,
    /// once per gap. If that does not help, the proposer times out.
    ///
    /// Returns false if the broker set has lost commands that it had applied, in which case no pending command can be applied.
    #[must_use]
    pub fn handle_gap(&self, applied: u64) -> bool {
        if self.has_lost_commands(applied) {
            let (set, known) = (self.set, self.applied_seq());
            tracing::warn!(%set, applied, known, "broker set lost commands that it had applied; failing the commands in flight");
            return false;
        }
        self.applied(applied);
        if self.gap.swap(applied, Ordering::AcqRel) != applied {
            self.resend();
        }
        true
    }

    /// Returns whether a broker set that reports `applied` had previously applied more. Always false while the pipe is being reopened,
    /// because the set has not seen the reopening yet.
    #[must_use]
    pub fn has_lost_commands(&self, applied: u64) -> bool {
        let known = self.applied_seq();
        applied < known && known >= self.reopened_seq.load(Ordering::Acquire)
    }

    /// Returns whether any command is pending or in flight.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        // A batch that is being sealed counts as in flight before it stops counting as waiting.
        self.waiting_bytes.load(Ordering::Acquire) > 0 || self.in_flight() > 0
    }

    /// Returns the sequence number of the last command.
    #[must_use]
    pub fn last_seq(&self) -> u64 {
        self.inner.lock().next_seq - 1
    }

    /// Returns whether the command with this number has neither been applied nor failed.
    #[must_use]
    pub fn is_pending(&self, seq: u64) -> bool {
        self.applied_seq() < seq && self.is_busy()
    }

    /// Returns a test for whether the commands that are pending now have been applied or have failed.
    pub fn watch_pending(&self) -> impl Fn() -> bool {
        let last = self.last_seq();
        move || !self.is_pending(last)
    }

    /// How long batches took, for metrics.
    #[must_use]
    pub fn latency(&self) -> Latency {
        self.inner.lock().latency
    }

    /// Returns the total size of the batches sent, not counting resends.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.inner.lock().sent_bytes
    }

    /// Bytes waiting and batches in flight, for metrics.
    #[must_use]
    pub fn depth(&self) -> (usize, usize) {
        (self.waiting_bytes.load(Ordering::Relaxed), self.in_flight())
    }
}

#[cfg(test)]
#[path = "outbox_test.rs"]
mod test;
