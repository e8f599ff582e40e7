//! Settles a lease by its [receipt](crate::node::receipt), for a client without a connection.

use std::sync::Arc;

use tokio::sync::oneshot;

use leveret_base::{BrokerError, ConsumerId};
use leveret_control::{SetHandle, SetUnavailable};
use leveret_queue::set::{Outcome, Reply};
use leveret_topology::Permission;

use crate::direct::DirectClient;
use crate::direct::receive::ReceiptResult;
use crate::node::Broker;
use crate::node::receipt::{Receipt, check_receipt, parse_receipt};

/// A settlement on its way to a broker set.
enum SentSettlement {
    Sent(oneshot::Receiver<Reply>),
    /// It waits for the end of its queue's handover.
    Waiting(Receipt, Outcome),
    NoQueue,
}

impl SentSettlement {
    async fn result(self, node: &Broker) -> Result<ReceiptResult, BrokerError> {
        let reply = match self {
            Self::NoQueue => return Ok(ReceiptResult::MessageGone),
            Self::Sent(reply) => reply.await.map_err(|_| SetUnavailable)?,
            Self::Waiting(receipt, outcome) => {
                let _use = node.topology().use_queue(receipt.queue).await;
                let (set, command) = receipt.command(node, outcome);
                node.cluster
                    .set(set)
                    .ok_or(SetUnavailable)?
                    .send_request(&command)
                    .reply_without_retry()
                    .await?
            }
        };
        Ok(ReceiptResult::from_reply(&reply))
    }
}

impl DirectClient {
    /// Settles or extends several leases by their receipts, and returns the results in the same order. If `queue` is set, a receipt for
    /// another queue is refused. The commands have already been sent when this function returns, unless their queue is in a handover.
    pub fn settle_by_receipts(
        &self,
        queue: Option<&str>,
        receipts: &[(&str, Outcome)],
    ) -> impl Future<Output = Vec<Result<ReceiptResult, BrokerError>>> + use<> {
        let expected_queue = queue
            .map(|queue| {
                self.0
                    .find_queue(queue, Permission::Read)
                    .map(|record| record.id)
            })
            .transpose();
        let (caller, node, mut sets) = (&self.0, Arc::clone(&self.0.node), Vec::new());
        let mut submit = |receipt: &str, outcome| -> Result<_, BrokerError> {
            let Some(receipt) = check_receipt(
                &node,
                &caller.user,
                receipt.as_bytes(),
                expected_queue.clone()?,
            )?
            else {
                return Ok(SentSettlement::NoQueue);
            };
            let Some(_use) = node.topology().try_use(receipt.queue) else {
                return Ok(SentSettlement::Waiting(receipt, outcome));
            };
            let (set, command) = receipt.command(&node, outcome);
            if !sets.contains(&set) {
                sets.push(set);
            }
            Ok(SentSettlement::Sent(
                caller.set(set)?.outbox().enqueue_request(&command),
            ))
        };
        let pending: Vec<_> = receipts
            .iter()
            .map(|(receipt, outcome)| submit(receipt, *outcome))
            .collect();
        sets.into_iter()
            .flat_map(|set| caller.set(set))
            .for_each(SetHandle::kick);
        async move {
            let mut results = Vec::with_capacity(pending.len());
            // Await the last reply first. The earlier ones have arrived by then, so the task wakes only once.
            for pending in pending.into_iter().rev() {
                results.push(async { pending?.result(&node).await }.await);
            }
            results.reverse();
            results
        }
    }

    /// Returns the consumer and delivery number of a receipt's lease.
    ///
    /// # Errors
    /// The receipt is invalid.
    pub fn lease_of(&self, receipt: &str) -> Result<(ConsumerId, u64), BrokerError> {
        let lease = parse_receipt(&self.0.node, receipt.as_bytes())?.lease;
        Ok((lease.consumer, lease.no))
    }

    /// Settles or extends a lease by its receipt. Returns false if the lease had already ended.
    ///
    /// # Errors
    /// As for an AMQP client: the receipt is invalid, or the user may not read the queue.
    pub async fn settle_by_receipt(
        &self,
        receipt: &str,
        outcome: Outcome,
    ) -> Result<bool, BrokerError> {
        let receipts = [(receipt, outcome)];
        let results = self.settle_by_receipts(None, &receipts).await;
        let results = results.into_iter().next().transpose()?;
        Ok(results == Some(ReceiptResult::Done))
    }
}
