//! Publishes that have no route while the topology has no quorum.
//!
//! A newer topology may have a route for them, so they must be neither dropped nor returned. They wait here for the topology's lease, and
//! the connection goes on with its other publishes, its acknowledgements and its heartbeats. They are routed before any publish that
//! starts under the lease, so each routing key keeps its order.

use std::collections::VecDeque;

use bytes::Bytes;

use leveret_amqp::RawProperties;
use leveret_base::{ChannelId, Limit};
use leveret_client::{Body, PublishRequest};

/// Beyond this size, the whole connection waits.
const BYTES_MAX: Limit<usize> = Limit::new(1 << 20, 1);

#[derive(Default)]
pub(super) struct UnroutedPublishes {
    oldest_first: VecDeque<(ChannelId, PublishRequest)>,
    bytes: usize,
    /// Whether the connection will be told when the node holds the lease.
    pub awaits_lease: bool,
}

impl UnroutedPublishes {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.oldest_first.is_empty()
    }

    pub fn has_channel(&self, channel: ChannelId) -> bool {
        self.oldest_first.iter().any(|(of, _)| *of == channel)
    }

    /// Adds a copy of a publish, which would otherwise keep the socket's read buffer alive. Returns `false` if there is no room for it.
    pub fn add(&mut self, channel: ChannelId, publish: &PublishRequest) -> bool {
        let names = [
            &publish.exchange,
            &publish.routing_key,
            &publish.properties.0,
        ];
        let size: usize = names
            .into_iter()
            .chain(&publish.extra_keys)
            .map(|bytes| size_of::<Bytes>() + bytes.len())
            .sum();
        let bytes = self.bytes + size_of::<PublishRequest>() + size + publish.body.size;
        if bytes > BYTES_MAX.get() {
            return false;
        }
        let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
        let publish = PublishRequest {
            exchange: copy(&publish.exchange),
            routing_key: copy(&publish.routing_key),
            extra_keys: publish.extra_keys.iter().map(copy).collect(),
            properties: RawProperties(copy(&publish.properties.0)),
            body: Body {
                parts: [Bytes::from(publish.body.parts.concat())].into(),
                size: publish.body.size,
            },
            link: publish.link.clone(),
            ..*publish
        };
        self.oldest_first.push_back((channel, publish));
        self.bytes = bytes;
        true
    }

    pub fn take(&mut self) -> VecDeque<(ChannelId, PublishRequest)> {
        self.bytes = 0;
        std::mem::take(&mut self.oldest_first)
    }
}
