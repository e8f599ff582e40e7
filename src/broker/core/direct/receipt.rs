//! Settles a lease by its [receipt](crate::node::receipt), for a client without a connection.

use leveret_base::{BrokerError, ConsumerId};
use leveret_queue::set::Outcome;

use crate::direct::DirectClient;
use crate::direct::receive::ReceiptResult;
use crate::node::receipt::parse_receipt;

impl DirectClient {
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
