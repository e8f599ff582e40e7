//! Recognises a queue in which messages wait until their own TTLs dead-letter them. Moving such a message would restart its delay.

use leveret_base::{Clock, WallClock};
use leveret_core::QueueDemand;
use leveret_endpoint::{Delivery, EndpointError, Relay};

use super::{Bridge, BridgeProgress};

impl BridgeProgress {
    pub fn is_delay_queue(&self) -> bool {
        self.expires_by.is_some_and(|end| WallClock.now().0 <= end)
    }
}

/// Returns `None` if one of the messages has no TTL.
fn longest_ttl_ms<'a>(mut deliveries: impl Iterator<Item = &'a Delivery>) -> Option<u64> {
    deliveries.try_fold(0, |longest: u64, delivery| {
        let ttl = delivery.message.properties.expiration()?;
        Some(longest.max(std::str::from_utf8(&ttl).ok()?.parse().ok()?))
    })
}

impl Bridge {
    /// Requeues the fetched messages if all have a TTL and nothing else has been in their queue. Returns whether it did. The bridge looks
    /// again when they have expired, so no message is requeued twice.
    pub(super) async fn leave_to_expire(
        &self,
        relay: &mut Relay,
        batch: &[Delivery],
        demand: QueueDemand,
    ) -> Result<bool, EndpointError> {
        let is_known =
            |progress: &BridgeProgress| progress.is_ordinary || progress.is_delay_queue();
        if batch.is_empty()
            || !self.plan.has_dead_letter_exchange
            || demand.wants_messages
            || is_known(&self.progress.lock())
        {
            return Ok(false);
        }
        if longest_ttl_ms(batch.iter()).is_some() {
            // This lets the rest of the prefetch arrive.
            self.cancel(relay).await?;
        }
        let Some(ttl_ms) = longest_ttl_ms(batch.iter().chain(relay.from.arrived())) else {
            self.update(|progress| progress.is_ordinary = true);
            return Ok(false);
        };
        let moved = relay.pause().await?;
        self.update(|progress| {
            progress.moved += moved;
            progress.expires_by = Some(WallClock.now().0.saturating_add(ttl_ms));
        });
        Ok(true)
    }
}
