//! The batches of an outbox, under its lock: the open one, those that are closed and wait, and those in flight.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use bytes::{Bytes, BytesMut};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::contributors::Contributors;
use super::timing::SendTiming;
use super::withdraw::Withdrawals;
use crate::latency::Latency;
use leveret_base::{PipeId, SetId, Timestamp};
use leveret_queue::batch::{BatchBuilder, is_deferrable, mark_deferrable, restamp};

#[derive(Debug)]
pub(super) struct Batches<R> {
    pub builder: BatchBuilder,
    first_seq: u64,
    pub next_seq: u64,
    pub batch: u64,
    pub contributors: Contributors,
    /// Closed batches that wait to be sent. They precede `builder`.
    pub closed: VecDeque<ClosedBatch>,
    pub closed_bytes: usize,
    pub sent: VecDeque<SentBatch>,
    /// Callers that wait for a reply, by rising sequence number.
    pub replies: VecDeque<(u64, oneshot::Sender<R>)>,
    pub latency: Latency,
    pub sent_bytes: u64,
    pub withdrawals: Withdrawals,
    pub timing: SendTiming,
}

/// A batch without a timestamp. It is stamped when it is sent, because time to live counts from then.
#[derive(Debug)]
pub(super) struct ClosedBatch {
    pub seqs: RangeInclusive<u64>,
    pub payload: BytesMut,
    pub contributors: Contributors,
}

#[derive(Debug)]
pub(super) struct SentBatch {
    first_seq: u64,
    pub last_seq: u64,
    /// The time at which it was first sent, unless its leader may hold it back.
    pub sent_at: Option<Instant>,
    pub payload: Bytes,
    pub contributors: Contributors,
}

impl<R> Default for Batches<R> {
    fn default() -> Self {
        Self {
            builder: BatchBuilder::default(),
            first_seq: 1,
            next_seq: 1,
            batch: 0,
            contributors: Contributors::default(),
            closed: VecDeque::new(),
            closed_bytes: 0,
            sent: VecDeque::new(),
            replies: VecDeque::new(),
            latency: Latency::default(),
            sent_bytes: 0,
            withdrawals: Withdrawals::default(),
            timing: SendTiming::default(),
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
        let is_deferred = self.timing.defers_all(self.builder.commands());
        let mut payload = self.builder.close(pipe, self.first_seq);
        if is_deferred {
            mark_deferrable(&mut payload);
        }
        self.closed_bytes += payload.len();
        self.closed.push_back(ClosedBatch {
            seqs: self.first_seq..=self.next_seq - 1,
            payload,
            contributors: std::mem::take(&mut self.contributors),
        });
        self.first_seq = self.next_seq;
        self.batch += 1;
        self.timing.end_deferral();
    }

    /// Whether a closed batch waits.
    pub fn has_closed(&self) -> bool {
        !self.closed.is_empty()
    }

    /// Puts the oldest closed batch in flight and returns its payload.
    pub fn send(
        &mut self,
        set: SetId,
        stamp: Timestamp,
        sent_at: Option<Instant>,
    ) -> Option<Bytes> {
        let mut batch = self.closed.pop_front()?;
        self.closed_bytes -= batch.payload.len();
        self.sent_bytes += batch.payload.len() as u64;
        self.timing
            .record_batch(batch.payload.len(), batch.contributors.iter().count());
        self.withdrawals
            .apply(set, batch.seqs.clone(), &mut batch.payload);
        let is_valid = restamp(&mut batch.payload, stamp);
        debug_assert!(is_valid, "a closed batch has a valid header");
        let payload = batch.payload.freeze();
        self.sent.push_back(SentBatch {
            first_seq: *batch.seqs.start(),
            last_seq: *batch.seqs.end(),
            sent_at: sent_at.filter(|_| !is_deferrable(&payload)),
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
