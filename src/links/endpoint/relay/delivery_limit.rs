//! Protects the messages that a link has fetched from their source's delivery limit.
//!
//! Before RabbitMQ 4.3, a quorum queue counts every requeue, and drops a message after 20 by default. Any quorum queue counts a delivery
//! whose connection is lost. A link's own failures must therefore cause as few redeliveries as possible.

use std::time::Duration;

use crate::{Delivery, Relay, Settle};

const ABANDON_TIMEOUT: Duration = Duration::from_secs(2);

/// Spaces out the attempts of a link that each use up a delivery of the same messages.
///
/// The pause triples from one second on, so the default limit of 20 deliveries lasts for years.
#[derive(Debug, Default)]
pub(crate) struct RedeliveryBackoff {
    /// The consecutive attempts that received a counted redelivery and acknowledged nothing.
    wasted_attempts: u32,
    pause: Duration,
}

impl RedeliveryBackoff {
    fn record(&mut self, is_wasted: bool) {
        if is_wasted {
            self.pause = Duration::from_secs(3_u32.saturating_pow(self.wasted_attempts).into());
            self.wasted_attempts += 1;
        } else {
            *self = Self::default();
        }
    }

    /// Returns the pause before the next attempt, which is at least `usual`.
    pub fn take_pause(&mut self, usual: Duration) -> Duration {
        std::mem::take(&mut self.pause).max(usual)
    }
}

impl Delivery {
    /// Returns whether requeueing the message would count towards a delivery limit. If the destination refuses such a message, a link
    /// publishes it again from a copy instead.
    ///
    /// Only a redelivery shows this. A quorum queue that tells requeues from failed deliveries sends `x-acquired-count` too.
    #[must_use]
    pub fn counts_requeues(&self) -> bool {
        let has = |name: &[u8]| self.message.properties.header(name).is_some();
        self.may_count_requeues
            || (self.redelivered && has(b"x-delivery-count") && !has(b"x-acquired-count"))
    }
}

impl Relay {
    /// Requeues the unsettled deliveries after the destination has failed, and closes the connection. Unlike a dropped connection, this
    /// does not count as a failed delivery.
    pub(crate) async fn abandon(self, backoff: &mut RedeliveryBackoff) {
        if self.only_reads {
            return;
        }
        let mut from = self.from;
        if from.inbox().has_counted_redelivery || from.has_acknowledged {
            backoff.record(!from.has_acknowledged);
        }
        let requeue = async {
            from.cancel().await?;
            from.settle(Settle::RequeueAll);
            from.close().await
        };
        // If the source has failed too, it requeues the messages when it notices that the connection has ended.
        drop(tokio::time::timeout(ABANDON_TIMEOUT, requeue).await);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn pause_triples_until_a_message_is_forwarded() {
        let mut backoff = RedeliveryBackoff::default();
        let pauses = [true, true, true, true, false, true].map(|is_wasted| {
            backoff.record(is_wasted);
            backoff.take_pause(Duration::from_secs(2)).as_secs()
        });
        assert_eq!(pauses, [2, 3, 9, 27, 2, 2]);
    }
}
