//! The batches of an outbox, under its lock: the open one, those that are closed and wait, and those in flight.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::withdraw::Withdrawals;
use crate::latency::Latency;
use crate::mailbox::Mailbox;
use leveret_base::{Millis, PipeId, SetId};
use leveret_queue::batch::{BatchBuilder, restamp};

/// A batch of this size is always worth an entry.
const WORTHWHILE_BYTES: usize = 32 * 1024;
/// Commands that arrive this long after the last batch was sent do not wait for it.
const SLOW_COMMIT: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(super) struct Batches<R> {
    pub builder: BatchBuilder,
    /// The number of deferred commands in `builder`. They alone do not cause it to be sent.
    pub deferred: u32,
    first_seq: u64,
    pub next_seq: u64,
    pub batch: u64,
    pub contributors: Vec<Arc<Mailbox>>,
    /// Closed batches that wait to be sent. They precede `builder`.
    pub closed: VecDeque<ClosedBatch>,
    pub closed_bytes: usize,
    pub sent: VecDeque<SentBatch>,
    /// Callers that wait for a reply, by rising sequence number.
    pub replies: VecDeque<(u64, oneshot::Sender<R>)>,
    pub latency: Latency,
    pub sent_bytes: u64,
    pub withdrawals: Withdrawals,
    /// The moving average of the sent batches' sizes.
    average_bytes: usize,
}

/// A batch without a timestamp. It is stamped when it is sent, because time to live counts from then.
#[derive(Debug)]
pub(super) struct ClosedBatch {
    pub seqs: RangeInclusive<u64>,
    pub payload: BytesMut,
    pub contributors: Vec<Arc<Mailbox>>,
}

#[derive(Debug)]
pub(super) struct SentBatch {
    first_seq: u64,
    pub last_seq: u64,
    /// The time at which it was first sent.
    pub sent_at: Option<Instant>,
    pub payload: Bytes,
    pub contributors: Vec<Arc<Mailbox>>,
}

impl<R> Default for Batches<R> {
    fn default() -> Self {
        Self {
            builder: BatchBuilder::default(),
            deferred: 0,
            first_seq: 1,
            next_seq: 1,
            batch: 0,
            contributors: Vec::new(),
            closed: VecDeque::new(),
            closed_bytes: 0,
            sent: VecDeque::new(),
            replies: VecDeque::new(),
            latency: Latency::default(),
            sent_bytes: 0,
            withdrawals: Withdrawals::default(),
            average_bytes: 0,
        }
    }
}

impl<R> Batches<R> {
    /// Bytes of commands not proposed yet.
    pub fn pending_bytes(&self) -> usize {
        let open = if self.builder.commands() == 0 {
            0
        } else {
            self.builder.size()
        };
        self.closed_bytes + open
    }

    /// Closes the open batch and queues it for sending.
    pub fn close(&mut self, pipe: PipeId) {
        let payload = self.builder.close(pipe, self.first_seq);
        self.closed_bytes += payload.len();
        self.closed.push_back(ClosedBatch {
            seqs: self.first_seq..=self.next_seq - 1,
            payload,
            contributors: std::mem::take(&mut self.contributors),
        });
        self.first_seq = self.next_seq;
        self.batch += 1;
        self.deferred = 0;
    }

    /// Returns whether the pending commands should be sent now, instead of after the next batch in flight has been applied.
    ///
    /// An entry has a fixed cost that is several times that of a message. With many publishers, the first commands after a batch would each
    /// get an entry and use up the entries in flight. So a further batch must be large by recent standards, unless the disk or the
    /// network is slow.
    pub fn is_worth_sending(&self, now: Instant) -> bool {
        let Some(sent_at) = self.sent.back().and_then(|batch| batch.sent_at) else {
            return true;
        };
        let wanted = (self.average_bytes * self.sent.len()).min(WORTHWHILE_BYTES);
        self.pending_bytes() >= wanted || now - sent_at >= SLOW_COMMIT
    }

    /// Whether a closed batch waits.
    pub fn has_closed(&self) -> bool {
        !self.closed.is_empty()
    }

    /// Puts the oldest closed batch in flight and returns its payload.
    pub fn send(&mut self, set: SetId, stamp: Millis, sent_at: Option<Instant>) -> Option<Bytes> {
        let mut batch = self.closed.pop_front()?;
        self.closed_bytes -= batch.payload.len();
        self.sent_bytes += batch.payload.len() as u64;
        self.average_bytes = (self.average_bytes * 7 + batch.payload.len()) / 8;
        self.withdrawals
            .apply(set, batch.seqs.clone(), &mut batch.payload);
        let is_valid = restamp(&mut batch.payload, stamp);
        debug_assert!(is_valid, "a closed batch has a valid header");
        let payload = batch.payload.freeze();
        self.sent.push_back(SentBatch {
            first_seq: *batch.seqs.start(),
            last_seq: *batch.seqs.end(),
            sent_at,
            payload: payload.clone(),
            contributors: batch.contributors,
        });
        Some(payload)
    }

    /// Returns the payloads in flight, oldest first, as they are to be sent again.
    pub fn payloads_to_resend(&mut self, set: SetId) -> Vec<Bytes> {
        if self.withdrawals.is_active() {
            for batch in &mut self.sent {
                let mut payload = BytesMut::from(std::mem::take(&mut batch.payload));
                self.withdrawals
                    .apply(set, batch.first_seq..=batch.last_seq, &mut payload);
                batch.payload = payload.freeze();
            }
        }
        self.sent
            .iter()
            .map(|batch| batch.payload.clone())
            .collect()
    }

    /// Removes the caller that waits for the reply to `seq`.
    pub fn take_reply(&mut self, seq: u64) -> Option<oneshot::Sender<R>> {
        take_reply(&mut self.replies, seq)
    }

    /// Forgets the abandoned commands up to `applied`. A no-op has no reply, so their callers are forgotten too.
    pub fn forget_withdrawn(&mut self, applied: u64) {
        let replies = &mut self.replies;
        self.withdrawals
            .forget(applied, |seq| drop(take_reply(replies, seq)));
    }
}

fn take_reply<R>(
    replies: &mut VecDeque<(u64, oneshot::Sender<R>)>,
    seq: u64,
) -> Option<oneshot::Sender<R>> {
    let at = replies.binary_search_by_key(&seq, |(request_seq, _)| *request_seq);
    replies.remove(at.ok()?).map(|(_, caller)| caller)
}
