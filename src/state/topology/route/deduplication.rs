//! The exchange type of RabbitMQ's deduplication plugin, `x-message-deduplication`. It routes like a fanout exchange, and each queue behind
//! it keeps a copy of its cache.

use super::{QueueTarget, Router};
use crate::queue::table::QueueFeature;
use crate::table::{integer, lookup, text};
use crate::{Exchange, ExchangeKind, precondition};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::limits::TTL_MS_MAX;
use leveret_base::{BrokerError, Feature, Millis};
use leveret_queue::set::ExchangeCache;

/// The plugin also accepts a number in a string.
fn positive(value: &AMQPValue) -> Option<u64> {
    let number = integer(value).or_else(|| std::str::from_utf8(text(value)?).ok()?.parse().ok())?;
    u64::try_from(number).ok().filter(|number| *number > 0)
}

/// Parses the argument or header `x-cache-ttl`.
#[must_use]
pub fn cache_ttl(value: &AMQPValue) -> Option<Millis> {
    positive(value).map(|ttl| Millis(ttl.min(TTL_MS_MAX)))
}

/// Checks the arguments of a new exchange, with the plugin's error texts.
pub(crate) fn check_arguments(arguments: &FieldTable) -> Result<(), BrokerError> {
    let reason = if lookup(arguments, "x-cache-size")
        .and_then(positive)
        .is_none()
    {
        "Missing or invalid argument, 'x-cache-size' must be an integer greater than 0"
    } else if lookup(arguments, "x-cache-ttl").is_some_and(|ttl| positive(ttl).is_none()) {
        "Invalid argument, 'x-cache-ttl' must be an integer greater than 0"
    } else if lookup(arguments, "x-cache-persistence")
        .is_some_and(|place| !matches!(text(place), Some(b"disk" | b"memory")))
    {
        "Invalid argument, 'x-cache-persistence' must be either 'disk' or 'memory'"
    } else {
        return Ok(());
    };
    Err(precondition(reason.to_owned()))
}

impl Exchange {
    pub(crate) fn deduplicates(&self) -> bool {
        self.routes_as() == ExchangeKind::Deduplication
    }

    /// As in the plugin, a policy overrides an argument.
    pub(crate) fn cache(&self) -> Option<ExchangeCache> {
        let setting = |key| {
            let policy = self
                .effective
                .as_ref()
                .and_then(|effective| lookup(&effective.definition, key));
            policy.or_else(|| lookup(&self.arguments, key))
        };
        let size = positive(self.deduplicates().then(|| setting("x-cache-size"))??)?;
        Some(ExchangeCache {
            id: self.cache_id,
            size: u32::try_from(size).unwrap_or(u32::MAX),
            ttl: setting("x-cache-ttl")
                .and_then(cache_ttl)
                .unwrap_or(Millis(TTL_MS_MAX)),
        })
    }
}

impl Router<'_> {
    /// Returns whether any of these queues uses the key of a message.
    #[must_use]
    pub fn uses_message_keys(&self, targets: &[QueueTarget]) -> bool {
        self.has(Feature::LimitsAndKeys)
            && self.queues().any_has(QueueFeature::MessageKeys, targets)
    }
}
