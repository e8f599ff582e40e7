//! The holding queues of `x-delayed-message` exchanges, which exist from feature level 7 on.
//!
//! A holding queue stores its exchange's delayed messages. Its message TTL is 0, so each message becomes a dead letter when its delay ends,
//! and `leveret_core` then routes it. Only its exchange routes to a holding queue, and it cannot be deleted while that exchange exists.
//!
//! A broker set refuses publishes to a queue that it does not know. Routing therefore ignores a holding queue until it is *open*: the tag
//! [`OPEN_TAG`] is set once the broker set has created the queue. Until then, the exchange routes at once, as it does below level 7.

use std::collections::BTreeMap;

use super::route::{QueueTarget, Router};
use super::{Exchange, ExchangeKind, QueueRecord, Topology, UpdateQueue, Vhost, precondition};
use leveret_amqp::value::{long_string, table};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::{BrokerError, Feature, QueueId};

/// The name prefix of holding queues. Clients cannot use it.
pub(crate) const DELAYED_PREFIX: &str = "amq.delayed.";
/// The tag of an open holding queue. Its value is the name of the exchange.
const OPEN_TAG: &str = "exchange";

/// Returns the name of an exchange's holding queue.
#[must_use]
pub fn delayed_queue(exchange: &str) -> String {
    format!("{DELAYED_PREFIX}{exchange}")
}

/// Returns the arguments with which an exchange's holding queue is declared.
#[must_use]
pub fn delayed_queue_arguments(exchange: &str) -> FieldTable {
    table([
        ("x-queue-type", long_string("classic")),
        ("x-message-ttl", AMQPValue::LongLongInt(0)),
        ("x-dead-letter-exchange", long_string(exchange)),
    ])
}

impl UpdateQueue {
    /// Returns the change that opens an exchange's holding queue.
    #[must_use]
    pub fn open_delayed_queue(queue: QueueId, exchange: &str) -> Self {
        Self {
            queue,
            values: FieldTable::default(),
            tags: BTreeMap::from([(OPEN_TAG.to_owned(), Some(exchange.to_owned()))]),
        }
    }
}

impl QueueRecord {
    /// Returns the name of the exchange whose holding queue this is. The exchange may have been deleted.
    #[must_use]
    pub fn delayed_exchange(&self) -> Option<&str> {
        self.name.strip_prefix(DELAYED_PREFIX)
    }

    /// Returns whether this is the holding queue of a delayed exchange.
    #[must_use]
    pub fn is_delayed_queue(&self) -> bool {
        self.delayed_exchange().is_some()
    }

    /// Returns whether the broker created the queue for an exchange.
    #[must_use]
    pub fn belongs_to_exchange(&self) -> bool {
        self.is_history_queue() || self.is_delayed_queue()
    }

    /// Checks that clients may use the queue like one of their own.
    ///
    /// # Errors
    /// 406 for the holding queue of a delayed exchange.
    pub fn check_not_delayed_queue(&self) -> Result<(), BrokerError> {
        match self.delayed_exchange() {
            None => Ok(()),
            Some(exchange) => Err(precondition(format!(
                "{} holds the delayed messages of exchange '{exchange}', and can only be browsed or purged",
                self.title()
            ))),
        }
    }
}

impl Router<'_> {
    /// Returns the holding queue of a delayed exchange, if it is open.
    pub(crate) fn open_delayed_queue(&self, exchange: &Exchange) -> Option<QueueTarget> {
        if exchange.kind != ExchangeKind::Delayed {
            return None;
        }
        let target = self
            .vhosts()
            .get(&exchange.vhost)?
            .queue_named(delayed_queue(&exchange.name).as_bytes())?;
        self.queues()
            .get(target.queue)?
            .settings
            .tags
            .contains_key(OPEN_TAG)
            .then_some(target)
    }

    /// Returns whether the exchange needs a holding queue, and has none that is open.
    #[must_use]
    pub fn lacks_delayed_queue(&self, exchange: &Exchange) -> bool {
        self.has(Feature::DelayedQueues)
            && exchange.kind == ExchangeKind::Delayed
            && self.open_delayed_queue(exchange).is_none()
    }
}

impl Topology {
    /// Checks that no exchange needs the queue.
    ///
    /// # Errors
    /// 406 for the holding queue of a delayed exchange that exists.
    pub fn check_queue_deletable(&self, queue: &QueueRecord) -> Result<(), BrokerError> {
        let exchange = queue
            .delayed_exchange()
            .and_then(|name| self.exchange(&queue.vhost, name));
        match exchange {
            Some(exchange) if exchange.kind == ExchangeKind::Delayed => {
                queue.check_not_delayed_queue()
            }
            _ => Ok(()),
        }
    }

    /// Checks that the holding queues of deleted exchanges leave room for a new delayed exchange. Each may have messages for years, so a
    /// client could otherwise pass every limit by declaring and deleting exchanges.
    ///
    /// # Errors
    /// 406 if they alone reach the vhost's limit on queues, or `cluster_limit`.
    pub fn check_room_for_delayed_exchange(
        &self,
        vhost: &str,
        exchange: &str,
        cluster_limit: Option<u64>,
    ) -> Result<(), BrokerError> {
        let vhost_limit = self
            .vhosts
            .settings(vhost)
            .and_then(|settings| settings.max_queues);
        let vhost_limit = vhost_limit.and_then(|limit| u64::try_from(limit).ok());
        if self.queue(vhost, &delayed_queue(exchange)).is_some() {
            return Ok(());
        }
        for (scope, limit) in [(Some(vhost), vhost_limit), (None, cluster_limit)] {
            let Some(limit) = limit else { continue };
            let left = self.queues().filter(|queue| {
                queue.is_delayed_queue()
                    && scope.is_none_or(|vhost| *queue.vhost == *vhost)
                    && self.check_queue_deletable(queue).is_ok()
            });
            if left.count() as u64 >= limit.max(1) {
                return Err(precondition(format!(
                    "cannot declare exchange '{exchange}' in vhost '{vhost}': the holding queues of deleted delayed exchanges have \
                     reached the queue limit ({limit})"
                )));
            }
        }
        Ok(())
    }

    /// Returns whether a vhost, or else the cluster, has at least `limit` queues. Holding queues do not count.
    #[must_use]
    pub fn has_reached_queue_limit(&self, vhost: Option<&str>, limit: u64) -> bool {
        let all = match vhost {
            Some(name) => self.vhosts.get(name).map_or(0, Vhost::queue_count),
            None => self.queues.count(),
        };
        let counts = |queue: &&QueueRecord| {
            !queue.is_delayed_queue() && vhost.is_none_or(|name| *queue.vhost == *name)
        };
        all >= limit && self.listed_queues().filter(counts).count() as u64 >= limit
    }
}

#[cfg(test)]
mod test;
