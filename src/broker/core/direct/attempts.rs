//! Repeats a receive by its attempt ID. See [`crate::node::attempts`].

use std::time::Instant;

use leveret_base::BrokerError;
use leveret_queue::set::{Command, Outcome, ReceiptClaim, Reply};
use leveret_topology::QueueRecord;

use crate::direct::DirectClient;
use crate::direct::receive::{ReceiveRequest, ReceivedMessage};
use crate::node::attempts::{ReceivedBatch, encode};

impl DirectClient {
    /// Like [`Self::receive`], but a retry with the same `attempt` ID returns the same messages if their leases are still valid.
    /// `broadcast` is called with the bytes that other nodes must pass to [`crate::ReceiveAttempts::insert_from_peer`].
    ///
    /// # Errors
    /// Returns the error to send to the client.
    pub async fn receive_with_attempt_id(
        &self,
        attempt: &str,
        queue: &QueueRecord,
        options: &ReceiveRequest,
        broadcast: impl FnOnce(Vec<u8>),
    ) -> Result<Vec<ReceivedMessage>, BrokerError> {
        let attempts = &self.0.node.attempts;
        let name = (queue.id, attempt.to_owned());
        if let Some(batch) = attempts.find(&name, Instant::now())
            && let _use = self.0.node.topology().use_queue(queue.id).await
            && self.renew(&batch, options).await?
        {
            return self.read_again(queue, &batch).await;
        }
        let (received, batch) = self.receive_batch(&queue.name, options).await?;
        if !received.is_empty() {
            broadcast(encode(&batch));
            attempts.insert(name, batch, Instant::now());
        }
        Ok(received)
    }

    /// Restarts the batch's leases. Returns whether all of them were still valid.
    async fn renew(
        &self,
        batch: &ReceivedBatch,
        options: &ReceiveRequest,
    ) -> Result<bool, BrokerError> {
        let mut pending = Vec::new();
        for (set, at, run) in batch {
            let visibility = options.visibility.unwrap_or_default();
            for slot in 0..run.delivery.count {
                let extend = Command::SettleByReceipt {
                    consumer: run.delivery.consumer,
                    no: run.delivery.first_no + u64::from(slot),
                    outcome: Outcome::Extend { visibility },
                    claim: Some(ReceiptClaim {
                        position: run.delivery.first.plus(slot),
                        at: *at,
                    }),
                };
                pending.push(self.0.set(*set)?.send_request(&extend));
            }
        }
        let mut all_renewed = true;
        for pending in pending {
            all_renewed &= pending.reply_without_retry().await? == Reply::Done;
        }
        Ok(all_renewed)
    }
}
