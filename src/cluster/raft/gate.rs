//! Passes proposals to the core, or holds them in order during a pause.
//!
//! A backup pauses proposals while it captures the log. A [quiet](super::quiet) leader pauses them because its core rejects writes until a
//! quorum has answered a Raft heartbeat again. Held proposals count towards the limit on proposals in flight.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::FutureExt;
use openraft::Raft;
use openraft::raft::ClientWriteResult;
use parking_lot::Mutex;

use super::ProposeError;
use super::applier::Applier;
use super::proposal::{InFlight, Proposal, ProposalReceipt};
use super::shared::GroupShared;
use super::types::{LeaderTerm, ProposedPayload, RaftTypes};

type WriteProposal = Proposal<ClientWriteResult<RaftTypes>>;

/// The number of pauses in force, and the proposals that wait for their end, with their terms.
#[derive(Default)]
struct Pauses {
    count: usize,
    waiting: Vec<(Bytes, WriteProposal, u64)>,
}

/// The entrance to one replica's core for proposals.
pub(super) struct ProposalGate {
    shared: Arc<GroupShared>,
    raft: Raft<RaftTypes, Applier>,
    in_flight_max: usize,
    pauses: Mutex<Pauses>,
}

/// Holds new proposals until it is dropped.
pub(super) struct ProposalPause(Arc<ProposalGate>);

impl Drop for ProposalPause {
    fn drop(&mut self) {
        let gate = &self.0;
        let mut pauses = gate.pauses.lock();
        pauses.count -= 1;
        if pauses.count > 0 {
            return;
        }
        for (payload, proposal, term) in std::mem::take(&mut pauses.waiting) {
            if gate.submit(payload, proposal, term).is_err() {
                gate.shared.record_rejection(term);
            }
        }
    }
}

impl ProposalGate {
    pub(super) fn new(
        shared: Arc<GroupShared>,
        raft: Raft<RaftTypes, Applier>,
        in_flight_max: usize,
    ) -> Arc<Self> {
        Arc::new(Self {
            shared,
            raft,
            in_flight_max,
            pauses: Mutex::default(),
        })
    }

    pub(super) fn propose(
        &self,
        term: u64,
        payload: Bytes,
    ) -> Result<ProposalReceipt, ProposeError> {
        let mut pauses = self.pauses.lock();
        let slot =
            InFlight::take(&self.shared.in_flight, self.in_flight_max).ok_or(ProposeError::Busy)?;
        let (proposal, receipt) = Proposal::new(slot, Arc::clone(&self.shared), term);
        if pauses.count > 0 {
            pauses.waiting.push((payload, proposal, term));
            self.shared.quiet.wake();
            return Ok(receipt);
        }
        drop(pauses);
        self.submit(payload, proposal, term).map(|()| receipt)
    }

    pub(super) fn pause(self: &Arc<Self>) -> ProposalPause {
        self.pauses.lock().count += 1;
        ProposalPause(Arc::clone(self))
    }

    /// Whether every accepted proposal is either applied or waiting for the end of a pause.
    pub(super) fn is_drained(&self) -> bool {
        let pauses = self.pauses.lock();
        self.shared.in_flight.load(Ordering::Relaxed) == pauses.waiting.len()
    }

    fn submit(
        &self,
        payload: Bytes,
        proposal: WriteProposal,
        term: u64,
    ) -> Result<(), ProposeError> {
        let write = self
            .raft
            .write(ProposedPayload(payload))
            .responder(proposal)
            .with_leader(LeaderTerm::new(term));
        // The channel to the core is larger than the limit on proposals in flight, so this never waits. `unconstrained` stops the calling
        // task's cooperative budget from causing a rejection.
        match tokio::task::unconstrained(write.into_future()).now_or_never() {
            Some(Ok(())) => Ok(()),
            Some(Err(_)) => {
                // The core has ended, and the task that reports this may have ended first. Mark the replica as stopped, so that callers do
                // not retry.
                self.shared.stop();
                Err(ProposeError::NotLeader { leader: None })
            }
            None => Err(ProposeError::Busy),
        }
    }
}
