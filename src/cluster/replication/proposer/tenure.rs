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
use crate::outbox::Outbox;
use crate::peer::ForwardedBatches;
use leveret_base::Timestamp;
use leveret_raft::{Group, ProposalReceipt};

/// With this many entries in flight, further batches stay in their pipes. Raft accepts more, so a proposal is not refused for that.
const IN_FLIGHT_MAX: usize = 256;

/// The batches and the entries of one tenure. Dropping it ends the pipes of other nodes.
pub(super) struct TenureProposals {
    /// In a later term, a batch could be committed without an earlier one that was lost with this term.
    term: u64,
    incoming: mpsc::Receiver<Vec<u8>>,
    waiting: WaitingBatches,
    in_flight: VecDeque<ProposalReceipt>,
}

impl TenureProposals {
    pub fn begin(term: u64, forwarded: &ForwardedBatches) -> Self {
        Self {
            term,
            incoming: forwarded.open(),
            waiting: WaitingBatches::default(),
            in_flight: VecDeque::new(),
        }
    }

    fn is_saturated(&self) -> bool {
        self.in_flight.len() >= IN_FLIGHT_MAX
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.waiting.deadline().filter(|_| !self.is_saturated())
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
            .is_some_and(|receipt| receipt.now_or_never().is_some())
        {
            self.in_flight.pop_front();
        }
        if outbox.take_resend() {
            outbox
                .unapplied_at(stamp)
                .into_iter()
                .try_for_each(|entry| self.submit(group, entry))?;
        }
        while !self.is_saturated() {
            for _ in 0..IN_FLIGHT_MAX {
                let Some(batch) = (!self.waiting.is_full())
                    .then(|| self.incoming.try_recv().ok())
                    .flatten()
                else {
                    break;
                };
                self.waiting.push(batch, now);
            }
            let mut own_bytes = 0;
            if outbox.may_send() {
                own_bytes = outbox.depth().0;
                self.waiting.mark_urgent(now);
            }
            if !self
                .waiting
                .is_due(may_merge && !self.in_flight.is_empty(), own_bytes, now)
            {
                break;
            }
            for entry in self
                .waiting
                .take_entries(outbox.seal_early(stamp), may_merge, stamp)
            {
                self.submit(group, entry?)?;
            }
        }
        Some(())
    }

    fn submit(&mut self, group: &Group, entry: Bytes) -> Option<()> {
        self.in_flight
            .push_back(group.propose_in(self.term, entry).ok()?);
        Some(())
    }

    /// Completes when a batch has arrived, or a commit for which batches wait has ended.
    pub async fn changed(&mut self) {
        poll_fn(|context| {
            if (self.waiting.is_urgent() || self.is_saturated())
                && self
                    .in_flight
                    .front_mut()
                    .is_some_and(|receipt| receipt.poll_unpin(context).is_ready())
            {
                self.in_flight.pop_front();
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
