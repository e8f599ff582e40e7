//! The node's pipe to one set: commands wait here, bounded in bytes, until the proposer takes them as one batch, and
//! batches stay here until this node's own replica has applied them.
//!
//! Every command has a sequence number in the pipe. A confirm is no message: the replica tells how far the pipe has
//! been applied, and the connections that put something into the batch are woken, once each.
//!
//! Invariants
//!   applied < first of `sent` ≤ … < first of `builder` ≤ next
//!   the machine ignores a repeat, so a batch may be proposed again whenever its fate is unknown

mod batches;
mod withdraw;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use leveret_base::limits;
use leveret_base::{Millis, PipeId, QueueId, SetId};
use leveret_queue::batch::{BatchBuilder, MessageParts, PublishOptions, restamped};
use leveret_queue::set::{Command, First};

use self::batches::{Batches, SentBatch};
pub use self::withdraw::AbandonOnDrop;
use super::latency::Latency;
use super::mailbox::{Event, Mailbox};

/// Where a command ended up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pushed {
    /// Its sequence number in the pipe.
    pub seq: u64,
    /// The batch it travels in; a batch is applied as a whole.
    pub batch: u64,
}

/// The set cannot be reached, or the node stops: the answer will never come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the broker set gives no answer")]
pub struct Refusal;

/// See the module's head. `R` is the answer of the set's machine.
#[derive(Debug)]
pub struct Outbox<R> {
    set: SetId,
    pipe: PipeId,
    inner: Mutex<Batches<R>>,
    waiting_bytes: AtomicUsize,
    applied: AtomicU64,
    /// How far the pipe was applied when all last went again for a gap.
    gap: AtomicU64,
    /// The command with which the pipe last began anew.
    begun: AtomicU64,
    in_flight: AtomicUsize,
    resend: AtomicBool,
    /// See [`crate::run::presence`]: lapses the set has been asked about, and those a question is under way about.
    lapses: AtomicU64,
    lapses_asked: AtomicU64,
    /// Something waits, or a batch was applied, or leadership changed.
    pub(super) kick: Notify,
    /// A batch was applied and none is left in flight.
    pub(super) quiet: Notify,
    room: Notify,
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
            applied: AtomicU64::new(0),
            gap: AtomicU64::new(u64::MAX),
            begun: AtomicU64::new(0),
            in_flight: AtomicUsize::new(0),
            resend: AtomicBool::new(false),
            lapses: AtomicU64::new(0),
            lapses_asked: AtomicU64::new(0),
            kick: Notify::new(),
            quiet: Notify::new(),
            room: Notify::new(),
        }
    }

    /// Lapses of the node's presence after which the set has been asked.
    #[must_use]
    pub fn known_lapses(&self) -> u64 {
        self.lapses.load(Ordering::Acquire)
    }

    /// The set has been asked after this many lapses, or its pipe began after them.
    pub fn knows_lapses(&self, lapses: u64) {
        self.lapses.fetch_max(lapses, Ordering::AcqRel);
        self.lapses_asked.fetch_max(lapses, Ordering::AcqRel);
    }

    /// Whether a question after this many lapses is not under way yet; it is from now on.
    pub(crate) fn ask_begins(&self, lapses: u64) -> bool {
        self.lapses_asked.swap(lapses, Ordering::AcqRel) != lapses
    }

    /// The question under way got no answer.
    pub(crate) fn ask_failed(&self) {
        let known = self.lapses.load(Ordering::Acquire);
        self.lapses_asked.store(known, Ordering::Release);
    }

    /// The set at its end.
    #[must_use]
    pub fn set(&self) -> SetId {
        self.set
    }

    /// The pipe.
    #[must_use]
    pub fn pipe(&self) -> PipeId {
        self.pipe
    }

    /// Appends a publish for a connection. The proposer is not woken: [`Self::kick`] follows.
    pub fn publish(
        &self,
        from: &Arc<Mailbox>,
        queues: &[QueueId],
        options: PublishOptions,
        parts: &MessageParts<'_, impl AsRef<[u8]>>,
    ) -> Pushed {
        self.publishing(from)(queues, options, parts)
    }

    /// As [`Self::publish`], for many. The pipe is locked until this is dropped.
    pub fn publishing<Part: AsRef<[u8]>>(
        &self,
        from: &Arc<Mailbox>,
    ) -> impl FnMut(&[QueueId], PublishOptions, &MessageParts<'_, Part>) -> Pushed {
        let mut inner = self.inner.lock();
        move |queues, options, parts| {
            if inner.builder.ends_before(parts) {
                inner.close(self.pipe);
            }
            inner.builder.publish(queues, options, parts);
            self.pushed(&mut inner, Some(from))
        }
    }

    /// Appends a command nobody waits for. The proposer is not woken.
    pub fn push(&self, command: &Command) -> Pushed {
        let mut inner = self.inner.lock();
        inner.builder.command(command);
        self.pushed(&mut inner, None)
    }

    /// As [`Self::push`]; it stays until another command comes, or [`Self::kick`].
    pub fn push_unhurried(&self, command: &Command) -> Pushed {
        let mut inner = self.inner.lock();
        inner.builder.command(command);
        inner.unhurried += 1;
        self.pushed(&mut inner, None)
    }

    /// As [`Self::push`], for a connection that hears how far the pipe is applied, and whether the command was refused.
    pub fn push_from(&self, from: &Arc<Mailbox>, command: &Command) -> Pushed {
        let mut inner = self.inner.lock();
        inner.builder.command(command);
        self.pushed(&mut inner, Some(from))
    }

    /// Appends a command and wakes the proposer; the answer comes when this node's replica has applied it.
    pub fn ask(&self, command: &Command) -> oneshot::Receiver<R> {
        let answer = self.ask_later(command);
        self.kick();
        answer
    }

    /// As [`Self::ask`]; [`Self::kick`] follows.
    pub fn ask_later(&self, command: &Command) -> oneshot::Receiver<R> {
        self.ask_numbered(command).1
    }

    /// As [`Self::ask_later`]; also returns the command's sequence number.
    pub fn ask_numbered(&self, command: &Command) -> (u64, oneshot::Receiver<R>) {
        self.ask_with(|builder| builder.command(command))
    }

    /// As [`Self::ask`], for another machine's command. The command is withdrawn if the future is dropped before the reply.
    pub fn ask_opaque(
        self: &Arc<Self>,
        bytes: &[u8],
    ) -> impl Future<Output = Result<R, Refusal>> + use<R> {
        let (seq, answer) = self.ask_with(|builder| builder.opaque(bytes));
        let guard = AbandonOnDrop::new(self, seq);
        self.kick();
        async move {
            let answer = answer.await;
            guard.disarm();
            answer.map_err(|_| Refusal)
        }
    }

    fn ask_with(&self, write: impl FnOnce(&mut BatchBuilder)) -> (u64, oneshot::Receiver<R>) {
        let (tx, rx) = oneshot::channel();
        let mut inner = self.inner.lock();
        write(&mut inner.builder);
        let pushed = self.pushed(&mut inner, None);
        inner.replies.push_back((pushed.seq, tx));
        (pushed.seq, rx)
    }

    fn pushed(&self, inner: &mut Batches<R>, from: Option<&Arc<Mailbox>>) -> Pushed {
        let seq = inner.next_seq;
        inner.next_seq += 1;
        if let Some(from) = from {
            let last = inner
                .contributors
                .last()
                .is_some_and(|last| Arc::ptr_eq(last, from));
            // The mark tells batches of different sets apart by their id, which is never 0 in its high half.
            let id = u64::from(self.set.0) << 40 ^ inner.batch;
            if !last && !from.marked(id) {
                inner.contributors.push(Arc::clone(from));
            }
        }
        let pushed = Pushed {
            seq,
            batch: inner.batch,
        };
        if inner.builder.size() >= limits::BATCH_SPLIT_BYTES
            || inner.builder.commands() as usize >= limits::ENTRY_COMMANDS_MAX
        {
            inner.close(self.pipe);
        }
        self.waiting_bytes.store(inner.waiting(), Ordering::Relaxed);
        if let Some(from) = from.filter(|_| !self.has_room()) {
            from.fills(self.set);
            self.kick.notify_one();
        }
        pushed
    }

    /// Wakes the proposer if something waits.
    pub fn kick(&self) {
        self.inner.lock().unhurried = 0;
        self.kick.notify_one();
    }

    /// Whether a socket that feeds this pipe should be read.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.waiting_bytes.load(Ordering::Relaxed) < limits::OUTBOX_BYTES_MAX
    }

    /// Completes once there may be room again.
    pub async fn room(&self) {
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

    /// Seals what waits into a payload, which counts as in flight from here on. `None` if nothing waits.
    pub fn seal(&self, stamp: Millis) -> Option<Bytes> {
        let mut inner = self.inner.lock();
        if !inner.has_closed() && inner.builder.commands() > inner.unhurried {
            inner.close(self.pipe);
        }
        let payload = inner.send(self.set, stamp, Some(Instant::now()))?;
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        self.waiting_bytes.store(inner.waiting(), Ordering::Relaxed);
        drop(inner);
        self.room.notify_waiters();
        Some(payload)
    }

    /// Payloads in flight, oldest first, to be proposed again by this node at `stamp`. What they had as their time was that of an
    /// earlier leader, or none.
    #[must_use]
    pub fn unapplied_at(&self, stamp: Millis) -> Vec<Bytes> {
        let payloads = self.unapplied().into_iter();
        payloads.map(|payload| restamped(&payload, stamp)).collect()
    }

    /// Payloads in flight, oldest first, to be sent again after a leader change.
    #[must_use]
    pub fn unapplied(&self) -> Vec<Bytes> {
        self.inner.lock().send_again(self.set)
    }

    /// Asks the proposer to propose everything in flight again.
    pub fn resend(&self) {
        self.resend.store(true, Ordering::Release);
        self.kick.notify_one();
    }

    pub(super) fn take_resend(&self) -> bool {
        self.resend.swap(false, Ordering::AcqRel)
    }

    /// The answer to the command `seq`, from this node's replica.
    pub fn reply(&self, seq: u64, reply: R) {
        let waiting = self.inner.lock().take_reply(seq);
        if let Some(tx) = waiting {
            // The caller may have stopped waiting.
            drop(tx.send(reply));
        }
    }

    /// This node's replica refused the publish `seq`: every connection of its batch is told.
    pub fn refused(&self, seq: u64) {
        self.tell(seq, || Event::Refused(self.set, seq));
    }

    /// The publish `seq` was a repeat.
    pub fn repeats(&self, seq: u64, first: First) {
        self.tell(seq, || Event::Repeats(self.set, seq, first));
    }

    fn tell(&self, seq: u64, event: impl Fn() -> Event) {
        let inner = self.inner.lock();
        if let Some(batch) = inner.sent.iter().find(|batch| seq <= batch.last_seq) {
            for mailbox in &batch.contributors {
                mailbox.push(event());
            }
        }
    }

    /// This node's replica has applied the pipe up to `seq`.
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
                if let Some(since) = batch.since {
                    inner.latency.took(since.elapsed());
                }
                for mailbox in batch.contributors {
                    mailbox.post(Event::Applied(self.set, batch.last_seq));
                }
                done += 1;
            }
        }
        inner.forget_withdrawn(seq);
        drop(inner);
        if done > 0 {
            if self.in_flight.fetch_sub(done, Ordering::AcqRel) == done {
                self.quiet.notify_one();
            }
            self.kick.notify_one();
        }
    }

    /// This node's replica was given the pipe's commands up to `sent`, and has applied them up to `applied`. If that is
    /// less, an earlier batch is missing: [`Self::gap`]. Whether the pipe can go on.
    #[must_use]
    pub fn settled(&self, applied: u64, sent: u64) -> bool {
        if applied >= sent {
            self.applied(sent);
            return true;
        }
        self.gap(applied)
    }

    /// The set was given commands of this pipe and refused them, as it has applied no more than those up to `applied`: all in
    /// flight goes again, once for each place where something is missing. If that does not help, the proposer's patience ends.
    /// False if the set had applied more, and has lost it: nothing that is here can follow.
    #[must_use]
    pub fn gap(&self, applied: u64) -> bool {
        if self.is_forgotten(applied) {
            let (set, known) = (self.set, self.applied_seq());
            tracing::warn!(%set, applied, known, "the set has lost commands that it had applied: what is under way is given up");
            return false;
        }
        self.applied(applied);
        if self.gap.swap(applied, Ordering::AcqRel) != applied {
            self.resend();
        }
        true
    }

    /// Whether a set that has applied the pipe up to `applied` had applied more. While a pipe begins anew, the set does not know
    /// of it yet.
    #[must_use]
    pub fn is_forgotten(&self, applied: u64) -> bool {
        let known = self.applied_seq();
        applied < known && known >= self.begun.load(Ordering::Acquire)
    }

    /// Nothing will be heard of commands up to `seq`: publishes count as refused, answers never come. What was sent later
    /// goes again.
    pub fn give_up(&self, seq: u64) {
        self.give_up_in(self.inner.lock(), seq);
    }

    /// Nothing of all that was appended so far will ever be applied. The pipe begins anew, with what comes from now on.
    pub fn begin_anew(&self) {
        let mut inner = self.inner.lock();
        if inner.builder.commands() > 0 {
            inner.close(self.pipe);
        }
        while inner.send(self.set, Millis(0), None).is_some() {
            self.in_flight.fetch_add(1, Ordering::AcqRel);
        }
        let last = inner.next_seq - 1;
        inner.builder.command(&Command::OpenPipe);
        let pushed = self.pushed(&mut inner, None);
        self.begun.store(pushed.seq, Ordering::Release);
        self.give_up_in(inner, last);
    }

    fn give_up_in(&self, mut inner: MutexGuard<'_, Batches<R>>, seq: u64) {
        inner.replies.retain(|(asked, _)| *asked > seq);
        let gone = |batch: &SentBatch| batch.last_seq <= seq;
        let last = inner.sent.iter().rfind(|batch| gone(batch));
        let last = last.map_or(0, |batch| batch.last_seq);
        for batch in inner.sent.iter().filter(|batch| gone(batch)) {
            for mailbox in &batch.contributors {
                mailbox.push(Event::GivenUp(self.set, batch.last_seq));
            }
        }
        self.waiting_bytes.store(inner.waiting(), Ordering::Relaxed);
        drop(inner);
        self.applied(last);
        self.room.notify_waiters();
        self.resend();
    }

    /// Whether anything waits or is under way.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.in_flight() > 0 || self.depth().0 > 0
    }

    /// How long batches took, for metrics.
    #[must_use]
    pub fn latency(&self) -> Latency {
        self.inner.lock().latency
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
