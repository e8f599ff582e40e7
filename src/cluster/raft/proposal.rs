//! Reports the outcome of a proposal.
//!
//! A [`Proposal`] accompanies the payload through the core and completes the [`ProposalReceipt`]. It also holds an in-flight slot, which is
//! released however the proposal ends.
//!
//! If an accepted proposal is later rejected, the tenure ends ([`GroupShared::record_rejection`]) before the receipt completes, because
//! most callers do not wait for receipts. Proposals are made with [`super::Group::propose`].

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use openraft::raft::responder::Responder;
use tokio::sync::oneshot;

use super::ProposeError;
use super::shared::GroupShared;
use super::types::RaftTypes;
use leveret_base::NodeId;

/// The position of a proposal's entry, which is committed and applied on this replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Committed {
    /// Raft index of the entry.
    pub index: u64,
    /// Term of the entry.
    pub term: u64,
}

/// A future for the outcome of one proposal. Dropping it does not cancel the proposal.
#[derive(Debug)]
pub struct ProposalReceipt(oneshot::Receiver<Result<Committed, ProposeError>>);

impl Future for ProposalReceipt {
    type Output = Result<Committed, ProposeError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0)
            .poll(context)
            .map(|sent| sent.unwrap_or(Err(ProposeError::Unknown)))
    }
}

/// One slot in the count of proposals in flight.
#[derive(Debug)]
pub(super) struct InFlight(Arc<AtomicUsize>);

impl InFlight {
    /// Takes a slot, unless `max` are in use.
    pub(super) fn take(count: &Arc<AtomicUsize>, max: usize) -> Option<Self> {
        let before = count.fetch_add(1, Ordering::Relaxed);
        let slot = Self(Arc::clone(count));
        (before < max).then_some(slot)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Converts a result of the core into a proposal's outcome.
pub trait ProposalResult {
    /// See [`ProposalReceipt`].
    fn outcome(self) -> Result<Committed, ProposeError>;
}

impl ProposalResult for ClientWriteResult<RaftTypes> {
    fn outcome(self) -> Result<Committed, ProposeError> {
        match self {
            Ok(done) => Ok(Committed {
                index: done.log_id.index,
                term: done.log_id.leader_id.term,
            }),
            Err(ClientWriteError::ForwardToLeader(forward)) => Err(ProposeError::NotLeader {
                leader: forward.leader_id.map(NodeId),
            }),
            Err(_) => Err(ProposeError::Unknown),
        }
    }
}

/// The responder for a proposal, which the core holds.
pub struct Proposal<T> {
    convert: fn(T) -> Result<Committed, ProposeError>,
    sender: oneshot::Sender<Result<Committed, ProposeError>>,
    slot: InFlight,
    shared: Arc<GroupShared>,
    term: u64,
}

impl<T: ProposalResult> Proposal<T> {
    /// Creates a proposal in `term` that holds `slot`, and its receipt.
    pub(super) fn new(
        slot: InFlight,
        shared: Arc<GroupShared>,
        term: u64,
    ) -> (Self, ProposalReceipt) {
        let (sender, receipt) = oneshot::channel();
        let proposal = Self {
            convert: T::outcome,
            sender,
            slot,
            shared,
            term,
        };
        (proposal, ProposalReceipt(receipt))
    }
}

impl<T: Send + 'static> Responder<RaftTypes, T> for Proposal<T> {
    fn on_complete(self, result: T) {
        // Release the slot first, so that the receiver of the outcome can reuse it.
        drop(self.slot);
        let outcome = (self.convert)(result);
        if outcome.is_err() {
            self.shared.record_rejection(self.term);
        }
        // The receipt may have been dropped.
        drop(self.sender.send(outcome));
    }
}
