//! Relays direct replies that are published on a different node from their requester.
//!
//! When a clustered node gets its first requester, it creates an extra queue in its local set, which the topology does not know about. A
//! node that sees a reply address naming another node publishes the reply to that node's queue. The exchange field carries the vhost, and
//! the address is added as a blind key if it differs from the routing key. A task on the requester's node consumes the queue and passes
//! each reply on.
//!
//! The consumer's window and the queue's size limit bound the backlog. Beyond them, replies are dropped, as for a requester that does not
//! read. Reply addresses are in `replies`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use leveret_base::limits::WINDOW_MESSAGES;
use leveret_base::{ConsumerId, NodeId, QueueId, SetId};
use leveret_cluster::{Event, Mailbox};
use leveret_queue::batch;
use leveret_queue::set::{Command, ConsumerConfig, Credit, Delivery, QueueConfig, StreamStart};
use leveret_runtime::{BoxedTask, Supervisor};

use crate::node::Broker;
use crate::node::replies::{ReplyMessage, ReplyRouting};

/// The relay queue's ID. No queue in the topology has it.
pub(crate) const RELAY_QUEUE: QueueId = QueueId(u64::MAX);

const QUEUE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The mailbox of the node's relay task, and whether its queue has been created.
#[derive(Debug, Default)]
pub struct ReplyRelay {
    mailbox: Arc<Mailbox>,
    started: AtomicBool,
}

impl Broker {
    /// Creates and subscribes to the relay queue, because a requester on this node may get replies from other nodes.
    pub(crate) fn start_reply_relay(&self) {
        let single_node = self
            .cluster
            .topology()
            .read(|topology| topology.members().nodes().nth(1).is_none());
        let Some(handle) = self.cluster.set(self.cluster.local()) else {
            return;
        };
        if single_node || self.relay.started.swap(true, Ordering::AcqRel) {
            return;
        }
        let config = QueueConfig {
            max_length_bytes: Some(QUEUE_BYTES_MAX),
            ..QueueConfig::default()
        };
        handle.push(&Command::Create {
            queue: RELAY_QUEUE,
            config: Box::new(config),
        });
        let config = ConsumerConfig {
            session: self.cluster.registry().new_session_id(),
            channel: 1,
            no_ack: true,
            until_sent: false,
            keep_leases: false,
            read_only: false,
            exclusive: true,
            priority: 0,
            credit: Credit::Window(WINDOW_MESSAGES),
            visibility: None,
            timeout_action: None,
            start: StreamStart::Next,
        };
        handle.push(&Command::Subscribe {
            consumer: self
                .cluster
                .registry()
                .register_consumer(&self.relay.mailbox),
            queue: RELAY_QUEUE,
            config,
        });
        handle.kick();
    }

    /// Returns whether `node` is another member of the cluster.
    pub(crate) fn is_peer(&self, node: NodeId) -> bool {
        let topology = self.cluster.topology();
        node != self.cluster.node()
            && topology.read(|topology| topology.members().nodes().any(|known| known.id == node))
    }
}

/// Passes replies from other nodes to their requesters, until the node stops.
///
/// The future is boxed, so that this crate compiles it at its own optimisation level.
#[must_use]
pub fn run(node: Arc<Broker>, supervisor: Supervisor) -> BoxedTask {
    Box::pin(relay_replies(node, supervisor))
}

async fn relay_replies(node: Arc<Broker>, supervisor: Supervisor) {
    let mut events = Vec::new();
    let mut consumed = 0;
    loop {
        tokio::select! {
            () = node.relay.mailbox.ready() => {}
            () = supervisor.stopping() => return,
        }
        node.relay.mailbox.take(&mut events);
        for event in events.drain(..) {
            let Event::Deliver(set, delivery, entry) = event else {
                continue;
            };
            consumed += delivery.count;
            let entry = match (entry, node.cluster.set(set)) {
                (None, Some(handle)) => handle.load(delivery.run()).await.ok(),
                (entry, _) => entry,
            };
            if let Some(entry) = entry {
                forward_replies(&node, &entry, &delivery);
            }
            if consumed >= WINDOW_MESSAGES / 4 {
                grant_credit(&node, set, delivery.consumer, std::mem::take(&mut consumed));
            }
        }
    }
}

fn grant_credit(node: &Broker, set: SetId, consumer: ConsumerId, add: u32) {
    if let Some(handle) = node.cluster.set(set) {
        handle.push(&Command::Grant { consumer, add });
        handle.kick();
    }
}

fn forward_replies(node: &Broker, entry: &Bytes, delivery: &Delivery) {
    for slot in 0..delivery.count {
        let position = delivery.first.plus(slot);
        match batch::message(entry, position.slot()) {
            Ok(message) => {
                let vhost = String::from_utf8_lossy(&message.exchange);
                let reply = ReplyMessage {
                    address: message.bcc_keys.first().unwrap_or(&message.routing_key),
                    routing_key: &message.routing_key,
                    properties: &message.properties,
                    body: &[&message.body],
                };
                // If the requester has gone in the meantime, the reply is dropped.
                let _: ReplyRouting = node.replies.send(&vhost, &reply);
            }
            Err(error) => {
                tracing::error!(?position, %error, "a reply cannot be read");
                node.stats.unreadable.inc();
            }
        }
    }
}
