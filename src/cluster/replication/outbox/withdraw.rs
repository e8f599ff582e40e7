//! Withdrawal of commands that their client has abandoned.
//!
//! A command can wait in an outbox for as long as its node has no quorum. If it ran when the node returns, a purge would delete
//! messages that were confirmed in the meantime, and a publish that was answered with an error would arrive out of order. So each
//! time a batch is sent, its abandoned commands are replaced by no-ops with the same sequence numbers. If the original was already
//! applied, the set ignores the copy as a repeat.
//!
//! A copy that is already on the wire cannot be changed. The set's state machine fences those: when the cluster gives a node up, the
//! epoch of its pipe advances, and batches of earlier epochs are not applied. The node then sends them
//! again in the new epoch, so the commands of clients that still wait are neither lost nor reordered.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::BytesMut;

use super::Outbox;
use leveret_base::{QueueId, SetId};
use leveret_queue::batch::{self, BatchBuilder};
use leveret_queue::set::Command;
use leveret_topology::TopologyCommand;

/// The epoch of a pipe and its abandoned commands, by sequence number. Both sets hold only commands that are not yet applied.
#[derive(Debug, Default)]
pub(super) struct Withdrawals {
    epoch: u64,
    abandoned: BTreeSet<u64>,
    /// Commands that count as abandoned only once the pipe is fenced.
    orphaned: BTreeSet<u64>,
}

impl Withdrawals {
    /// Prepares a batch of `set` for sending: removes its abandoned commands and writes the epoch.
    pub(super) fn apply(&self, set: SetId, seqs: RangeInclusive<u64>, payload: &mut BytesMut) {
        if self.abandoned.range(seqs).next().is_some() {
            let is_abandoned = |seq| self.abandoned.contains(&seq);
            match batch::withdraw(payload, is_abandoned, |builder| no_op(set, builder)) {
                Ok(without) => *payload = without,
                Err(error) => {
                    tracing::error!(%set, %error, "failed to withdraw abandoned commands")
                }
            }
        }
        batch::set_epoch(payload, self.epoch);
    }

    pub(super) fn is_abandoned(&self, seq: u64) -> bool {
        self.abandoned.contains(&seq)
    }

    /// Whether a batch that was sent before may have to change.
    pub(super) fn is_active(&self) -> bool {
        self.epoch > 0 || !self.abandoned.is_empty()
    }

    /// Forgets the commands up to `applied`, and calls `withdrawn` for each abandoned one.
    pub(super) fn forget(&mut self, applied: u64, mut withdrawn: impl FnMut(u64)) {
        while let Some(&seq) = self.abandoned.first().filter(|seq| **seq <= applied) {
            self.abandoned.pop_first();
            withdrawn(seq);
        }
        while self.orphaned.first().is_some_and(|seq| *seq <= applied) {
            self.orphaned.pop_first();
        }
    }
}

/// Appends a command that changes nothing, in any release.
fn no_op(set: SetId, builder: &mut BatchBuilder) {
    if set != SetId::TOPOLOGY {
        return builder.command(&Command::Tick);
    }
    let mut bytes = BytesMut::new();
    // No queue has the id 0.
    TopologyCommand::DeleteQueue { id: QueueId(0) }.encode(&mut bytes);
    builder.opaque(&bytes);
}

impl<R> Outbox<R> {
    /// Withdraws commands whose client has left or was sent an error. A copy that was already sent may still be applied.
    pub fn abandon(&self, seqs: impl IntoIterator<Item = u64>) {
        let withdrawals = &mut self.inner.lock().withdrawals;
        withdrawals.abandoned.extend(self.not_applied(seqs));
    }

    /// Withdraws commands only if the cluster gives this node up before they are applied.
    pub fn abandon_if_fenced(&self, seqs: impl IntoIterator<Item = u64>) {
        let withdrawals = &mut self.inner.lock().withdrawals;
        withdrawals.orphaned.extend(self.not_applied(seqs));
    }

    /// Whether a caller still waits for the reply to `seq`.
    #[must_use]
    pub fn is_awaited(&self, seq: u64) -> bool {
        let replies = &self.inner.lock().replies;
        let at = replies.binary_search_by_key(&seq, |(request_seq, _)| *request_seq);
        at.is_ok_and(|at| !replies[at].1.is_closed())
    }

    fn not_applied(&self, seqs: impl IntoIterator<Item = u64>) -> impl Iterator<Item = u64> {
        let applied = self.applied_seq();
        seqs.into_iter().filter(move |seq| *seq > applied)
    }

    /// Returns the epoch in which the pipe sends its batches.
    pub fn epoch(&self) -> u64 {
        self.inner.lock().withdrawals.epoch
    }

    /// Handles the set's refusal of a batch from before `epoch`: everything in flight is sent again in that epoch.
    pub fn fenced(&self, epoch: u64) {
        let mut inner = self.inner.lock();
        let withdrawals = &mut inner.withdrawals;
        if epoch <= withdrawals.epoch {
            return;
        }
        withdrawals.epoch = epoch;
        withdrawals.abandoned.append(&mut withdrawals.orphaned);
        let dropped = withdrawals.abandoned.len();
        drop(inner);
        if dropped > 0 {
            tracing::info!(set = %self.set, dropped, "dropping commands that clients abandoned while this node was unreachable");
        }
        self.resend();
    }
}

/// Abandons a command when it is dropped, unless the command was answered.
#[derive(Debug)]
pub struct AbandonOnDrop<R>(Option<(Arc<Outbox<R>>, u64)>);

impl<R> AbandonOnDrop<R> {
    /// Guards the command `seq` of `outbox`.
    #[must_use]
    pub fn new(outbox: &Arc<Outbox<R>>, seq: u64) -> Self {
        Self(Some((Arc::clone(outbox), seq)))
    }

    /// Disarms the guard, so that the command is not abandoned.
    pub fn disarm(mut self) {
        self.0 = None;
    }
}

impl<R> Drop for AbandonOnDrop<R> {
    fn drop(&mut self) {
        if let Some((outbox, seq)) = &self.0 {
            outbox.abandon([*seq]);
        }
    }
}
