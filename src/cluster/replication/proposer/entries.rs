//! Decides when a leader turns the batches of all nodes into an entry. This module does no I/O.
//!
//! An entry costs every replica a durable write, and a disk does one at a time. So a batch that arrives during a commit loses little by
//! waiting for its end, and all that have waited become one entry. A deferrable batch waits for any other, so that no publish queues behind
//! the write of an acknowledgement. On a busy node, batches also [wait for the publishers](super::pacing) that a commit has confirmed.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::pacing::{ExpectedMessages, PacedCommit, SetTurns};
use crate::outbox::{BatchSize, DEFERRAL_MAX};
use leveret_base::{Limit, Timestamp};
use leveret_queue::batch::{is_deferrable, merge, message_count, restamp};

/// Batches of this size do not wait, because their entry costs little compared to its contents.
const WORTHWHILE_BYTES: usize = 256 * 1024;
const MERGED_BYTES_MAX: Limit<u32> = Limit::new(2 * WORTHWHILE_BYTES as u32, 512);
/// No batch waits longer, although a commit may be slow because the replicas are far apart.
const COMMIT_WAIT_MAX: Duration = Duration::from_millis(10);
const SHARED_FOR: Duration = Duration::from_millis(50);

/// The batches that a leader has not proposed yet, in the order of their arrival.
#[derive(Default)]
pub(super) struct WaitingBatches {
    batches: VecDeque<Vec<u8>>,
    size: BatchSize,
    is_urgent: bool,
    deadline: Option<Instant>,
    /// Until this time, other nodes are expected to send batches. Otherwise the outbox alone decides, and no batch waits twice.
    shared_until: Option<Instant>,
    expected: Option<ExpectedMessages>,
}

impl WaitingBatches {
    pub fn push(&mut self, batch: Vec<u8>, now: Instant) {
        if is_deferrable(&batch) {
            self.deadline.get_or_insert(now + DEFERRAL_MAX);
        } else {
            self.mark_urgent(now);
        }
        self.shared_until = Some(now + SHARED_FOR);
        self.size.bytes += batch.len();
        self.size.messages += message_count(&batch);
        self.batches.push_back(batch);
    }

    /// Notes that a client waits for the next entry.
    pub fn mark_urgent(&mut self, now: Instant) {
        self.is_urgent = true;
        self.deadline.get_or_insert(now + COMMIT_WAIT_MAX);
    }

    pub fn is_full(&self) -> bool {
        self.size.bytes >= WORTHWHILE_BYTES
    }

    pub fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    pub fn on_committed(&mut self, commit: PacedCommit, turns: &SetTurns, now: Instant) {
        self.expected = commit.end(self.size.messages, turns, now);
    }

    /// Returns the next time at which an entry may become due.
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        let pause_end = self.expected.map(|expected| expected.until);
        let pause_end = pause_end.filter(|end| self.is_urgent && now < *end);
        self.deadline.into_iter().chain(pause_end).min()
    }

    /// Returns whether the next entry must be proposed now. `own` is what the leader's node would add.
    pub fn is_due(&self, is_committing: bool, own: BatchSize, now: Instant) -> bool {
        let messages = self.size.messages + own.messages;
        let expects_more = self
            .expected
            .is_some_and(|expected| messages < expected.count && now < expected.until);
        let may_wait =
            (is_committing || expects_more) && self.shared_until.is_some_and(|until| now < until);
        (self.is_urgent && !may_wait)
            || self.size.bytes + own.bytes >= WORTHWHILE_BYTES
            || self.deadline.is_some_and(|at| at <= now)
    }

    /// Returns the entries for all batches, with `None` in place of a malformed one. `own` comes last, and has its stamp already.
    pub fn take_entries(
        &mut self,
        mut own: Option<Bytes>,
        may_merge: bool,
        stamp: Timestamp,
    ) -> impl Iterator<Item = Option<Bytes>> + use<> {
        let Self {
            mut batches,
            shared_until,
            ..
        } = std::mem::take(self);
        self.shared_until = shared_until;
        std::iter::from_fn(move || {
            let all = batches.iter().map(Vec::as_slice).chain(own.as_deref());
            let mut entry = if may_merge
                && !batches.is_empty()
                && let Some((merged, count)) = merge(all, MERGED_BYTES_MAX.get())
            {
                own.take_if(|_| count > batches.len());
                batches.drain(..count.min(batches.len()));
                merged
            } else if let Some(batch) = batches.pop_front() {
                batch
            } else {
                return own.take().map(Some);
            };
            Some(restamp(&mut entry, stamp).then(|| entry.into()))
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::{NodeId, PipeId};
    use leveret_queue::batch::{Batch, BatchBuilder, mark_deferrable};
    use leveret_queue::set::Command;

    fn batch(node: u64) -> Vec<u8> {
        let mut builder = BatchBuilder::default();
        builder.command(&Command::Tick);
        builder
            .close(
                PipeId {
                    node: NodeId(node),
                    incarnation: 1,
                },
                1,
            )
            .to_vec()
    }

    fn own(bytes: usize, messages: u32) -> BatchSize {
        BatchSize { bytes, messages }
    }

    #[test]
    fn paced_entry_waits_until_its_messages_have_come_or_the_pause_has_ended() {
        let (mut waiting, now) = (WaitingBatches::default(), Instant::now());
        let until = now + Duration::from_millis(2);
        waiting.expected = Some(ExpectedMessages { count: 5, until });
        assert_eq!(waiting.deadline(now), None, "no batch waits");
        waiting.push(batch(1), now);
        assert!(!waiting.is_due(false, own(1, 4), now) && waiting.is_due(false, own(1, 5), now));
        assert_eq!(waiting.deadline(now), Some(until));
        assert!(waiting.is_due(false, own(0, 0), until));
        assert_eq!(waiting.take_entries(None, true, Timestamp(0)).count(), 1);
        waiting.push(batch(1), now);
        assert!(
            waiting.is_due(false, own(0, 0), now),
            "only one entry waits"
        );
    }

    #[test]
    fn batches_are_merged_in_order_only_if_the_set_allows_it() {
        for (may_merge, expected) in [
            (true, vec![vec![1, 2, 3]]),
            (false, vec![vec![1], vec![2], vec![3]]),
        ] {
            let mut waiting = WaitingBatches::default();
            (1..3).for_each(|node| waiting.push(batch(node), Instant::now()));
            let senders = waiting
                .take_entries(Some(batch(3).into()), may_merge, Timestamp(7))
                .map(|entry| {
                    let mut batch = Batch::new(entry.as_ref().unwrap()).unwrap();
                    Vec::from_iter(std::iter::from_fn(|| {
                        Some(batch.next_chunk().unwrap()?.0.pipe.node.0)
                    }))
                });
            assert_eq!(Vec::from_iter(senders), expected);
        }
    }

    #[test]
    fn own_batch_waits_for_a_commit_only_while_other_nodes_send() {
        for (pause, waits) in [(Duration::ZERO, true), (SHARED_FOR, false)] {
            let (mut waiting, now) = (WaitingBatches::default(), Instant::now());
            waiting.push(batch(1), now);
            assert_eq!(waiting.take_entries(None, true, Timestamp(0)).count(), 1);
            waiting.mark_urgent(now + pause);
            assert_eq!(waiting.is_due(true, own(1, 0), now + pause), !waits);
        }
    }

    #[test]
    fn deferrable_batch_waits_for_another_and_that_waits_only_for_a_commit() {
        let (mut waiting, now, mut deferrable) =
            (WaitingBatches::default(), Instant::now(), batch(1));
        mark_deferrable(&mut deferrable);
        waiting.push(deferrable, now);
        assert!(
            !waiting.is_due(false, own(0, 0), now)
                && waiting.is_due(false, own(0, 0), now + DEFERRAL_MAX)
        );
        waiting.push(batch(2), now);
        assert!(waiting.is_due(false, own(0, 0), now) && !waiting.is_due(true, own(0, 0), now));
        assert!(
            waiting.is_due(true, own(WORTHWHILE_BYTES, 0), now)
                && waiting.is_due(true, own(0, 0), now + COMMIT_WAIT_MAX)
        );
    }
}
