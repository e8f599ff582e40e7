//! Proposes the batches of all nodes during one tenure of a leader.
//!
//! Invariant: each pipe's batches are proposed in the order of their arrival. The first failure ends all pipes, so that their nodes resend
//! the unapplied batches before any later ones.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::entries::WaitingBatches;
use super::pacing::{PacedCommit, SetTurns};
use crate::outbox::Outbox;
use crate::peer::ForwardedBatches;
use leveret_base::{Limit, Timestamp};
use leveret_queue::batch::message_count;
use leveret_raft::{Group, ProposalReceipt};

/// With this many entries in flight, further batches stay in their pipes. Raft accepts more, so a proposal is not refused for that.
const IN_FLIGHT_MAX: Limit<usize> = Limit::new(256, 2);

/// The batches and the entries of one tenure. Dropping it ends the pipes of other nodes.
pub(super) struct TenureProposals<'a> {
    /// In a later term, a batch could be committed without an earlier one that was lost with this term.
    term: u64,
    incoming: mpsc::Receiver<Vec<u8>>,
    waiting: WaitingBatches,
    in_flight: VecDeque<(ProposalReceipt, Option<PacedCommit>)>,
    turns: &'a SetTurns,
}

impl<'a> TenureProposals<'a> {
    pub fn begin(term: u64, forwarded: &ForwardedBatches, turns: &'a SetTurns) -> Self {
        Self {
            term,
            incoming: forwarded.open(),
            waiting: WaitingBatches::default(),
            in_flight: VecDeque::new(),
            turns,
        }
    }

    fn is_saturated(&self) -> bool {
        self.in_flight.len() >= IN_FLIGHT_MAX.get()
    }

    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        self.waiting.deadline(now).filter(|_| !self.is_saturated())
    }

    /// Proposes the entries that are due. Returns `None` after a failure. A later rejection ends the tenure by itself.
    pub fn propose<R>(
        &mut self,
        group: &Group,
        outbox: &Outbox<R>,
        may_merge: bool,
        (stamp, now): (Timestamp, Instant),
    ) -> Option<()> {
        while self
            .in_flight
            .front_mut()
            .is_some_and(|(receipt, _)| receipt.now_or_never().is_some())
        {
            self.end_commit(now);
        }
        if outbox.take_resend() {
            outbox
                .unapplied_at(stamp)
                .into_iter()
                .try_for_each(|entry| self.submit(group, entry, now))?;
        }
        while !self.is_saturated() {
            for _ in 0..IN_FLIGHT_MAX.get() {
                let Some(batch) = (!self.waiting.is_full())
                    .then(|| self.incoming.try_recv().ok())
                    .flatten()
                else {
                    break;
                };
                self.waiting.push(batch, now);
            }
            let own = outbox.sendable();
            if own.is_some() {
                self.waiting.mark_urgent(now);
            }
            if !self.waiting.is_due(
                may_merge && !self.in_flight.is_empty(),
                own.unwrap_or_default(),
                now,
            ) {
                break;
            }
            for entry in self
                .waiting
                .take_entries(outbox.seal_early(stamp), may_merge, stamp)
            {
                self.submit(group, entry?, now)?;
            }
        }
        Some(())
    }

    fn end_commit(&mut self, now: Instant) {
        if let Some((_, Some(commit))) = self.in_flight.pop_front() {
            self.waiting.on_committed(commit, self.turns, now);
        }
    }

    fn submit(&mut self, group: &Group, entry: Bytes, now: Instant) -> Option<()> {
        let paced = PacedCommit::begin(message_count(&entry), self.turns, now);
        let receipt = group.propose_in(self.term, entry).ok()?;
        self.in_flight.push_back((receipt, paced));
        Some(())
    }

    /// Completes when a batch has arrived, or a commit has ended that batches wait for or that is paced.
    pub async fn changed(&mut self) {
        poll_fn(|context| {
            let is_awaited = self.waiting.is_urgent()
                || self.is_saturated()
                || self.in_flight.iter().any(|(_, paced)| paced.is_some());
            if is_awaited
                && let Some((receipt, _)) = self.in_flight.front_mut()
                && receipt.poll_unpin(context).is_ready()
            {
                self.end_commit(Instant::now());
            } else if !self.is_saturated()
                && let Poll::Ready(Some(batch)) = self.incoming.poll_recv(context)
            {
                self.waiting.push(batch, Instant::now());
            } else {
                return Poll::Pending;
            }
            Poll::Ready(())
        })
        .await;
    }
}
