//! Routes and places the messages that the broker publishes itself: dead letters, delayed messages, events, copies and direct replies.
//!
//! They need no permission, and use no route cache. Their partitions are chosen as for a client's message.

use std::sync::Arc;

use bytes::Bytes;

use leveret_base::{QueueId, SetId};
use leveret_queue::batch::{MessageFlags, MessageParts, PublishOptions};
use leveret_topology::Topology;
use leveret_topology::route::{QueueTarget, RouteInput};

use crate::node::Broker;
use crate::node::caller::Caller;
use crate::node::replies::{ReplyMessage, ReplyRouting};
use crate::publish::context::ClientContext;
use crate::publish::routes::{
    avoid_full_sets, extract_partitioned, group_by_set, select_partitions,
};

/// Replaces each partitioned queue among `targets` with one partition, as [`select_partitions`] does. It avoids those whose disks are full.
pub(crate) fn choose_partitions(
    node: &Broker,
    topology: &Topology,
    targets: &mut Vec<QueueTarget>,
    selector: (u64, &PublishOptions),
) {
    let mut partitioned = extract_partitioned(topology, targets);
    avoid_full_sets(node, targets, &mut partitioned);
    for (set, queues) in select_partitions(&[], &partitioned, selector).iter() {
        targets.extend(queues.iter().map(|&queue| QueueTarget { queue, set: *set }));
    }
}

/// Routes an unconfirmed copy of a message, or an event. If its exchange does not exist, it has no targets.
pub(crate) fn route_copy(topology: &Topology, input: &RouteInput<'_>) -> Vec<QueueTarget> {
    // One key costs no more than the size of the bindings allows, so it is routed at once.
    topology
        .router()
        .route_within(input, &None, usize::MAX)
        .unwrap_or_default()
}

/// Publishes a queue's postponed messages after its switch.
async fn publish_postponed(caller: Caller, queue: QueueId) {
    let (node, mut context) = (Arc::clone(&caller.node), ClientContext::new(caller, None));
    node.topology()
        .until(|topology| !topology.queue_table().is_switching(queue))
        .await;
    let _use = node.topology().use_queue(queue).await;
    // The lock keeps newer messages behind these.
    let mut all = node.postponed.lock();
    let (postponed, target) = (
        all.take(queue),
        node.topology()
            .read(|topology| topology.queue_table().target(queue)),
    );
    for (options, message) in &postponed.messages {
        let parts = MessageParts {
            flags: message.flags,
            exchange: &message.exchange,
            routing_key: &message.routing_key,
            bcc_keys: &message.bcc_keys,
            properties: &message.properties,
            body: std::slice::from_ref(&message.body),
        };
        context.store_own(Vec::from_iter(target), *options, &parts);
    }
    drop(all);
    context.flush_commands();
    if let Some(record) = node.record_of(queue).filter(|_| postponed.dropped > 0) {
        tracing::warn!(
            queue = record.title(),
            count = postponed.dropped,
            "dropped events or firehose copies while their queue moved"
        );
    }
}

impl ClientContext {
    /// Publishes a message to these queues, without a confirm. The caller flushes the commands.
    pub(crate) fn publish_own(
        &mut self,
        mut targets: Vec<QueueTarget>,
        options: PublishOptions,
        parts: &MessageParts<'_, impl AsRef<[u8]>>,
    ) {
        let (node, mut uses) = (&self.caller.node, Vec::new());
        targets.retain_mut(|target| {
            let (queue, mut postponed) = (target.queue, node.postponed.lock());
            uses.push(node.topology().uses().begin(queue));
            if !postponed.contains(queue) {
                if !node
                    .topology()
                    .read(|topology| topology.queue_table().is_switching(queue))
                {
                    target.set = node.present_set(queue, target.set);
                    return true;
                }
                node.supervisor.spawn_cancellable(
                    "postponed messages",
                    publish_postponed(self.caller.clone(), queue),
                );
            }
            postponed.push(queue, options, parts);
            false
        });
        self.store_own(targets, options, parts);
    }

    fn store_own(
        &mut self,
        mut targets: Vec<QueueTarget>,
        options: PublishOptions,
        parts: &MessageParts<'_, impl AsRef<[u8]>>,
    ) {
        let (node, selector) = (&self.caller.node, self.publisher.next_selector(true));
        node.topology()
            .read(|topology| choose_partitions(node, topology, &mut targets, (selector, &options)));
        for (set, queues) in group_by_set(&targets) {
            self.store(set, &queues, options, parts, None);
        }
    }

    /// Passes a reply to its requester, on this node or another. Returns whether its address is one for direct reply-to. The caller
    /// flushes the commands.
    pub(crate) fn send_reply(&mut self, vhost: &str, reply: &ReplyMessage<'_>) -> bool {
        let broker = &self.caller.node;
        let node = match broker.replies.send(vhost, reply) {
            ReplyRouting::NotAnAddress => return false,
            ReplyRouting::Remote(node) if broker.is_peer(node) => node,
            ReplyRouting::Remote(_) | ReplyRouting::Handled => return true,
        };
        let vhost = Bytes::copy_from_slice(vhost.as_bytes());
        let is_routing_key = reply.address == reply.routing_key;
        let parts = MessageParts {
            flags: MessageFlags::default(),
            exchange: &vhost,
            routing_key: reply.routing_key,
            bcc_keys: if is_routing_key {
                &[]
            } else {
                std::slice::from_ref(reply.address)
            },
            properties: reply.properties,
            body: reply.body,
        };
        self.store(
            SetId::local(node),
            &[QueueId::DIRECT_REPLIES],
            PublishOptions::default(),
            &parts,
            None,
        );
        true
    }
}
