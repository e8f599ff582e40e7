//! Commits a session's transactions.
//!
//! A commit waits for the disks, and the next frame waits for the commit. A client that requests no receipts can send transactions much
//! faster than that, so those that arrive together are *gathered* into one commit. If that is refused, they are repeated one by one.

use bytes::Bytes;

use leveret_base::{BrokerError, ConsumerId, ErrorCause};
use leveret_client::Settlement;
use leveret_core::Publication;
use leveret_transport::SessionRequest;

use crate::commands::{SessionStep, StepAnswer, StompTransaction};
use crate::error::StompError;
use crate::frontend::not_confirmed;
use crate::session::{CHANNEL, StompSession};

/// The size of the transactions that are committed together.
const GATHERED_BYTES_MAX: usize = 256 * 1024;

/// A transaction whose COMMIT has arrived.
#[derive(Default)]
pub(crate) struct CommittedTransaction {
    messages: Vec<Publication>,
    settlements: Vec<Settlement>,
    /// The receipts of its SEND frames.
    receipts: Vec<Bytes>,
}

impl CommittedTransaction {
    pub fn publishes(&self) -> bool {
        !self.messages.is_empty()
    }
}

/// The transactions that the next commit takes.
#[derive(Default)]
pub(crate) struct GatheredTransactions {
    all: Vec<CommittedTransaction>,
    bytes: usize,
    /// The holder of the first lease that they settle. Only one broker set applies its settlements atomically, so a transaction with
    /// another holder is not added.
    holder: Option<ConsumerId>,
}

impl StompSession {
    /// Adds a transaction to the gathered ones, or to a commit that follows theirs.
    pub(crate) fn on_commit(&mut self, ended: StompTransaction) -> Result<(), StompError> {
        let mut new = CommittedTransaction::default();
        for step in ended.steps {
            match step {
                SessionStep::Send(mut send) => {
                    new.receipts.extend(send.receipt.take());
                    new.messages.push(self.message_of(*send));
                }
                SessionStep::Acknowledge(acknowledgement) => {
                    self.acknowledge(acknowledgement, &mut new.settlements)?
                }
                _ => {}
            }
        }
        let holder = self
            .gathered
            .holder
            .or(new.settlements.first().map(|first| first.consumer));
        let has_one_holder = new
            .settlements
            .iter()
            .all(|one| Some(one.consumer) == holder);
        if has_one_holder && self.gathered.bytes + ended.bytes <= GATHERED_BYTES_MAX {
            self.gathered.all.push(new);
            (self.gathered.bytes, self.gathered.holder) =
                (self.gathered.bytes + ended.bytes, holder);
        } else {
            self.steps.push(SessionStep::Commit(vec![new]));
        }
        Ok(())
    }

    /// Makes the commit of the gathered transactions the next step. Returns false if there are none.
    pub(crate) fn commit_gathered(&mut self) -> bool {
        let all = std::mem::take(&mut self.gathered).all;
        let has_any = !all.is_empty();
        self.steps
            .run_first(has_any.then_some(SessionStep::Commit(all)));
        has_any
    }

    pub(crate) fn request_commit(&mut self, all: Vec<CommittedTransaction>) -> SessionRequest<!> {
        let messages = all.iter().flat_map(|one| &one.messages);
        let messages = messages.map(|message| (message.clone(), false)).collect();
        let settlements = all
            .iter()
            .flat_map(|one| &one.settlements)
            .copied()
            .collect();
        self.steps.await_answer(StepAnswer::Committed(all));
        SessionRequest::Commit(CHANNEL, messages, settlements)
    }

    /// Handles the answer to a commit.
    pub(crate) fn on_committed(
        &mut self,
        all: Vec<CommittedTransaction>,
        failure: Option<BrokerError>,
    ) {
        let mut receipts = all.iter().flat_map(|one| &one.receipts);
        match failure {
            None => receipts.for_each(|receipt| self.send_receipt(receipt)),
            Some(error) if all.len() > 1 && error.cause != ErrorCause::CommitOutcomeUnknown => {
                self.steps
                    .run_first(all.into_iter().map(|one| SessionStep::Commit(vec![one])));
            }
            Some(error) => {
                self.receipt = self.receipt.take().or(receipts.next().cloned());
                self.fail(&match error.cause {
                    ErrorCause::CommitRefused | ErrorCause::CommitOutcomeUnknown => not_confirmed(),
                    _ => StompError::from(error).fatal(),
                });
            }
        }
    }
}
