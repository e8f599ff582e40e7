//! Ends the commands whose results a broker set will never report.

use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;

use super::Outbox;
use super::batches::{Batches, SentBatch};
use crate::mailbox::Event;
use leveret_base::Timestamp;
use leveret_queue::set::Command;

impl<R> Outbox<R> {
    /// Fails the commands up to `seq`, whose results will never be reported: publishes count as rejected and requests get no reply. Later
    /// commands are resent.
    pub fn fail_up_to(&self, seq: u64) {
        self.end_up_to(self.inner.lock(), seq, 0);
    }

    /// Fails all commands appended so far, because they can never be applied, and reopens the pipe for later ones.
    pub fn reopen(&self) {
        self.reopen_locked(self.inner.lock(), 0);
    }

    /// Like [`Self::reopen`], but the commands up to `answered` succeed: publishes are confirmed, and requests get `reply`. The number
    /// must come from [`Self::close_batch`].
    pub(crate) fn reopen_answering(&self, answered: u64, reply: impl Fn() -> R) {
        let mut inner = self.inner.lock();
        let count = inner.replies.partition_point(|(seq, _)| *seq <= answered);
        for (_, caller) in inner.replies.drain(..count) {
            // The caller may have stopped waiting.
            drop(caller.send(reply()));
        }
        self.reopen_locked(inner, answered);
    }

    /// Makes later commands begin a new batch, and returns the sequence number of the last command.
    pub(crate) fn close_batch(&self) -> u64 {
        self.close_batch_locked(&mut self.inner.lock())
    }

    pub(crate) fn has_commands_since_reopening(&self) -> bool {
        self.inner.lock().next_seq - 1 > self.reopened_seq.load(Ordering::Acquire)
    }

    fn close_batch_locked(&self, inner: &mut Batches<R>) -> u64 {
        if inner.builder.commands() > 0 {
            inner.close(self.pipe);
        }
        inner.next_seq - 1
    }

    fn reopen_locked(&self, mut inner: MutexGuard<'_, Batches<R>>, answered: u64) {
        let last = self.close_batch_locked(&mut inner);
        while inner.send(self.set, Timestamp(0), None).is_some() {
            self.in_flight.fetch_add(1, Ordering::AcqRel);
        }
        inner.builder.command(&Command::OpenPipe);
        let pushed = self.pushed(&mut inner, None);
        self.reopened_seq.store(pushed.seq, Ordering::Release);
        self.end_up_to(inner, last, answered);
    }

    /// Ends the commands up to `seq`. Those after `answered` fail.
    fn end_up_to(&self, mut inner: MutexGuard<'_, Batches<R>>, seq: u64, answered: u64) {
        inner.replies.retain(|(request_seq, _)| *request_seq > seq);
        let mut last = 0;
        for SentBatch {
            last_seq,
            contributors,
            ..
        } in inner.sent.iter().take_while(|batch| batch.last_seq <= seq)
        {
            last = *last_seq;
            for mailbox in contributors.iter() {
                mailbox.push(if last <= answered {
                    Event::Applied(self.set, last)
                } else {
                    Event::OutcomeUnknown(self.set, last)
                });
            }
        }
        self.waiting_bytes
            .store(inner.pending_bytes(), Ordering::Relaxed);
        drop(inner);
        self.applied(last);
        self.room.notify_waiters();
        self.resend();
    }
}
