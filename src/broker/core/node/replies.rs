//! Direct reply-to: maps each reply token to the connection that is waiting for replies.
//!
//! A reply is not stored, but goes straight to the requester's connection. It is dropped if that connection is gone or has more than
//! [`PENDING_BYTES_MAX`] of unsent replies.
//!
//! An address contains the requester's node. Another node publishes the reply to [`leveret_base::QueueId::DIRECT_REPLIES`] in that node's
//! local set, which passes it on without a queue. The message's exchange field carries the vhost, and the address is added as a blind key
//! if it differs from the routing key.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use parking_lot::RwLock;

use leveret_base::{ChannelId, ConsumerId, HashMap, NodeId};
use leveret_control::ReplyReceiver;
use leveret_queue::batch::Message;

use crate::node::random_name;

const PENDING_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The memory of an unsent reply, apart from its content.
const REPLY_OVERHEAD_BYTES: usize = 256;

/// The prefix of a reply-to address, before its token.
pub(crate) const ADDRESS_PREFIX: &[u8] = leveret_client::admission::REPLY_ADDRESS_PREFIX;

/// The result of sending a reply to a routing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplyRouting {
    /// The key is not a reply address.
    NotAnAddress,
    /// The reply was sent or dropped. As in RabbitMQ 4.2, it counts as routed even if the requester is gone.
    Handled,
    /// The requester, if it still exists, is on this node.
    Remote(NodeId),
}

/// Returns the first part of a token: the requester's node ID and 16 random bytes.
fn token_prefix(node: NodeId) -> String {
    let mut bytes = node.0.to_be_bytes().to_vec();
    bytes.extend(rand::random::<[u8; 16]>());
    URL_SAFE_NO_PAD.encode(bytes)
}

fn node_of(token: &[u8]) -> Option<NodeId> {
    let prefix = token.split(|byte| *byte == b'.').next()?;
    let bytes = URL_SAFE_NO_PAD.decode(prefix).ok()?;
    let (node, random) = bytes.split_first_chunk::<8>()?;
    (random.len() == 16).then_some(NodeId(u64::from_be_bytes(*node)))
}

/// A message for a requester.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyMessage<'a> {
    /// The reply address: the routing key, or a key from `CC` or `BCC`.
    pub address: &'a Bytes,
    /// The routing key that the reply was published with.
    pub routing_key: &'a Bytes,
    pub properties: &'a Bytes,
    pub body: &'a [&'a [u8]],
}

/// A reply that is waiting to be delivered to its requester.
#[derive(Debug)]
pub(crate) struct DirectReply {
    pub channel: ChannelId,
    pub consumer: ConsumerId,
    pub exchange: Bytes,
    pub routing_key: Bytes,
    pub properties: Bytes,
    pub body: Bytes,
}

impl DirectReply {
    /// Returns the bytes that it counts towards [`PENDING_BYTES_MAX`].
    pub fn size(&self) -> usize {
        self.routing_key.len() + self.properties.len() + self.body.len() + REPLY_OVERHEAD_BYTES
    }
}

#[derive(Clone)]
struct Requester {
    vhost: Arc<str>,
    channel: ChannelId,
    consumer: ConsumerId,
    post: Arc<dyn Fn(DirectReply) + Send + Sync>,
    pending_bytes: Arc<AtomicUsize>,
}

/// The direct reply-to requesters on this node, by token.
#[derive(Default)]
pub struct ReplyRegistry(RwLock<HashMap<Vec<u8>, Requester>>);

impl ReplyRegistry {
    /// Registers a requester and returns its token.
    pub(crate) fn open(
        &self,
        node: NodeId,
        vhost: &Arc<str>,
        channel: ChannelId,
        consumer: ConsumerId,
        post: impl Fn(DirectReply) + Send + Sync + 'static,
        pending_bytes: Arc<AtomicUsize>,
    ) -> String {
        let token = format!("{}.{}", token_prefix(node), random_name());
        let vhost = Arc::clone(vhost);
        let requester = Requester {
            vhost,
            channel,
            consumer,
            post: Arc::new(post),
            pending_bytes,
        };
        self.0.write().insert(token.clone().into_bytes(), requester);
        token
    }

    /// Unregisters a requester.
    pub(crate) fn close(&self, token: &str) {
        self.0.write().remove(token.as_bytes());
    }

    /// Returns whether a requester on this node is waiting at this reply address.
    pub(crate) fn is_open(&self, vhost: &str, routing_key: &[u8]) -> bool {
        routing_key
            .strip_prefix(ADDRESS_PREFIX)
            .is_some_and(|token| {
                self.0
                    .read()
                    .get(token)
                    .is_some_and(|requester| &*requester.vhost == vhost)
            })
    }

    /// Returns the node that a reply address identifies.
    pub(crate) fn node_of(routing_key: &[u8]) -> Option<NodeId> {
        routing_key.strip_prefix(ADDRESS_PREFIX).and_then(node_of)
    }

    /// Sends a reply to its requester, if that is on this node.
    pub(crate) fn send(&self, vhost: &str, reply: &ReplyMessage<'_>) -> ReplyRouting {
        let Some(token) = reply.address.strip_prefix(ADDRESS_PREFIX) else {
            return ReplyRouting::NotAnAddress;
        };
        let Some(requester) = self.0.read().get(token).cloned() else {
            return node_of(token).map_or(ReplyRouting::Handled, ReplyRouting::Remote);
        };
        let pending = requester.pending_bytes.load(Ordering::Relaxed);
        if *requester.vhost != *vhost || pending > PENDING_BYTES_MAX {
            return ReplyRouting::Handled;
        }
        let reply = DirectReply {
            channel: requester.channel,
            consumer: requester.consumer,
            exchange: Bytes::new(),
            routing_key: Bytes::copy_from_slice(reply.routing_key),
            properties: Bytes::copy_from_slice(reply.properties),
            body: Bytes::from(reply.body.concat()),
        };
        requester
            .pending_bytes
            .fetch_add(reply.size(), Ordering::Relaxed);
        // If the requester is closing right now, the reply is dropped as if it had already closed.
        (requester.post)(reply);
        ReplyRouting::Handled
    }
}

impl std::fmt::Debug for ReplyRegistry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplyRegistry").finish_non_exhaustive()
    }
}

impl ReplyReceiver for ReplyRegistry {
    fn receive(&self, message: &Message) {
        let reply = ReplyMessage {
            address: message.bcc_keys.first().unwrap_or(&message.routing_key),
            routing_key: &message.routing_key,
            properties: &message.properties,
            body: &[&message.body],
        };
        // If the requester has gone in the meantime, the reply is dropped.
        let _: ReplyRouting = self.send(&String::from_utf8_lossy(&message.exchange), &reply);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn empty_replies_to_a_requester_that_does_not_read_are_bounded() {
        let (registry, posted) = (ReplyRegistry::default(), Arc::new(AtomicUsize::new(0)));
        let counter = Arc::clone(&posted);
        let post = move |_| _ = counter.fetch_add(1, Ordering::Relaxed);
        let almost_full = Arc::new(AtomicUsize::new(PENDING_BYTES_MAX));
        let token = registry.open(
            NodeId(1),
            &"/".into(),
            ChannelId(1),
            ConsumerId(1),
            post,
            almost_full,
        );
        let reply = ReplyMessage {
            address: &[ADDRESS_PREFIX, token.as_bytes()].concat().into(),
            routing_key: &Bytes::new(),
            properties: &Bytes::new(),
            body: &[],
        };
        for _ in 0..3 {
            assert_eq!(registry.send("/", &reply), ReplyRouting::Handled);
        }
        assert_eq!(posted.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn address_identifies_the_requesters_node() {
        let token = format!("{}.{}", token_prefix(NodeId(258)), random_name());
        assert_eq!(node_of(token.as_bytes()), Some(NodeId(258)));
        for other in ["", ".", "abc.def", &random_name()] {
            assert_eq!(node_of(other.as_bytes()), None, "{other}");
        }
    }
}
