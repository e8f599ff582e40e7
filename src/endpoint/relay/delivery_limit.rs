//! Protects the messages that a link has fetched from their source's delivery limit.
//!
//! Before RabbitMQ 4.3, a quorum queue counts every requeue, and drops a message after 20 by default. Any quorum queue counts a delivery
//! whose connection is lost. A link's own failures must therefore cause as few redeliveries as possible.

use std::time::Duration;

use crate::{Delivery, Endpoint, Settle};

const ABANDON_TIMEOUT: Duration = Duration::from_secs(2);

impl Delivery {
    /// Returns whether requeueing the message would count towards a delivery limit. If the destination refuses such a message, a link
    /// publishes it again from a copy instead.
    ///
    /// Only a redelivery shows this. A quorum queue that tells requeues from failed deliveries sends `x-acquired-count` too.
    #[must_use]
    pub fn counts_requeues(&self) -> bool {
        let has = |name: &[u8]| self.message.properties.header(name).is_some();
        self.redelivered && has(b"x-delivery-count") && !has(b"x-acquired-count")
    }
}

impl Endpoint {
    /// Requeues the unsettled deliveries after the destination has failed, and closes the connection. Unlike a dropped connection, this
    /// does not count as a failed delivery.
    pub async fn abandon(mut self) {
        let requeue = async {
            self.cancel().await?;
            self.settle(Settle::RequeueAll);
            self.close().await
        };
        // If the source has failed too, it requeues the messages when it notices that the connection has ended.
        drop(tokio::time::timeout(ABANDON_TIMEOUT, requeue).await);
    }
}
