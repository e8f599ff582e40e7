//! The keys of a message for queues with `x-message-keys`, and for `x-message-deduplication` exchanges.

use std::collections::BTreeMap;

use leveret_amqp::headers::{MESSAGE_KEY, PLUGIN_KEY};
use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::QueueId;
use leveret_queue::set::{CachedKey, ExchangeCache, KeyRole, MessageKey, PublishIdentity};
use leveret_topology::Topology;
use leveret_topology::route::{QueueTarget, RouteInput, cache_ttl};

use crate::publish::publish_options::digest;

/// The exchange to which clients publish their requests to cancel or reschedule messages.
pub(crate) const KEYS_EXCHANGE: &str = "amq.message-keys";
const PLUGIN_HEADER: &[u8] = PLUGIN_KEY.as_bytes();

/// How the queues of a route use the keys of a message.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyUsage {
    pub has_keyed_queue: bool,
    pub caches: BTreeMap<QueueId, ExchangeCache>,
}

pub(crate) fn key_digest(key: &[u8]) -> u128 {
    digest(b"key", key)
}

/// An integer is the same key as its decimal text, because the HTTP API and the command line have only texts.
fn header_digest(properties: &RawProperties, header: &[u8]) -> Option<u128> {
    Some(match properties.header(header)? {
        AMQPValue::Void => return None,
        AMQPValue::LongString(text) => key_digest(text.as_bytes()),
        AMQPValue::ByteArray(bytes) => key_digest(bytes.as_slice()),
        other => match as_int(&other) {
            Some(number) => key_digest(number.to_string().as_bytes()),
            None => digest(
                b"typed key",
                &RawProperties::default().with_headers_set(&[("", other)]).0,
            ),
        },
    })
}

/// Returns the key in a message's headers.
#[must_use]
pub fn message_key(properties: &RawProperties) -> Option<MessageKey> {
    header_digest(properties, MESSAGE_KEY.as_bytes())
        .or_else(|| header_digest(properties, PLUGIN_HEADER))
        .map(MessageKey::new)
}

impl KeyUsage {
    /// For a message that the broker routes itself.
    pub fn of(topology: &Topology, input: &RouteInput<'_>, targets: &[QueueTarget]) -> Self {
        let caches = input
            .properties
            .header(PLUGIN_HEADER)
            .map(|_| topology.router().exchange_caches(input, false));
        Self {
            has_keyed_queue: topology.router().uses_message_keys(targets),
            caches: caches.unwrap_or_default(),
        }
    }

    /// Adds a message's keys. [`Self::select_cache`] must follow.
    #[inline]
    pub fn add_to(
        &self,
        identity: &mut PublishIdentity,
        properties: &RawProperties,
        role: KeyRole,
    ) {
        if !self.has_keyed_queue && self.caches.is_empty() {
            return;
        }
        let has_returned = properties
            .iter_headers()
            .any(|(name, _)| name == b"x-death" || name == crate::MOVED_COUNT.as_bytes());
        let role = if has_returned {
            KeyRole::Returning
        } else {
            role
        };
        if self.has_keyed_queue {
            identity.message_key = message_key(properties);
            identity
                .message_key
                .iter_mut()
                .for_each(|key| key.role = role);
        }
        if let Some(&cache) = self
            .caches
            .values()
            .next()
            .filter(|_| role != KeyRole::Returning)
        {
            identity.cached =
                header_digest(properties, PLUGIN_HEADER).map(|name| CachedKey { name, cache });
        }
    }

    /// Completes the keys for some queues that have the same cache, or none.
    #[inline]
    pub fn select_cache(
        &self,
        identity: &mut PublishIdentity,
        properties: &RawProperties,
        queues: &[QueueId],
    ) {
        let Some(key) = identity.cached else { return };
        let ttl = properties
            .header(b"x-cache-ttl")
            .as_ref()
            .and_then(cache_ttl);
        identity.cached = queues
            .first()
            .and_then(|queue| self.caches.get(queue))
            .map(|cache| CachedKey {
                cache: ExchangeCache {
                    ttl: ttl.unwrap_or(cache.ttl),
                    ..*cache
                },
                ..key
            });
    }
}
