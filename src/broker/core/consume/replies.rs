//! A connection's consumers of direct reply-to. They have no queue and no leases.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use leveret_base::{ChannelId, ConsumerId};
use leveret_client::{ChannelAnswer, Lease, OutgoingMessage};

use crate::consume::{ChannelScope, count_consumers, tag_or_generated};
use crate::node::replies::DirectReply;
use crate::observe::stats::QueueType;
use crate::work::{ClientIo, Posted};

/// The reply consumers of all channels.
#[derive(Default)]
pub(crate) struct ReplyConsumers {
    /// The channel of each, and the token in its address.
    open: BTreeMap<ConsumerId, (ChannelId, String)>,
    /// The size of the replies that have not been sent yet. Their senders observe a limit on it.
    waiting_bytes: Arc<AtomicUsize>,
}

impl ReplyConsumers {
    pub fn subscribe(&mut self, io: &mut ClientIo, channel: ChannelId, tag: &str) {
        let (node, inbox) = (&io.node, io.tasks.sender());
        let consumer = node
            .cluster
            .registry()
            .register_consumer(&io.context.mailbox);
        count_consumers(io, 1);
        let token = node.replies.open(
            node.cluster.node(),
            &io.context.caller.vhost,
            channel,
            consumer,
            move |reply| inbox.send(Posted::Reply(reply)),
            Arc::clone(&self.waiting_bytes),
        );
        self.open.insert(consumer, (channel, token.clone()));
        let answer = ChannelAnswer::Consuming {
            consumer,
            tag: tag_or_generated(tag),
            no_ack: true,
            token: Some(token),
        };
        io.frontend.answer_channel(channel, answer);
    }

    pub fn deliver(&self, io: &mut ClientIo, reply: &DirectReply) {
        self.waiting_bytes
            .fetch_sub(reply.size(), Ordering::Relaxed);
        let (channel, consumer) = (reply.channel, reply.consumer);
        let message = OutgoingMessage {
            exchange: &reply.exchange,
            routing_key: &reply.routing_key,
            properties: &reply.properties,
            body: &reply.body,
            source: Some(&reply.body),
        };
        if io
            .frontend
            .deliver(channel, consumer, Lease { consumer, no: 0 }, false, message)
        {
            io.context
                .tally
                .delivered(channel, QueueType::Classic, (true, false), 1);
        }
    }

    /// Returns whether this was a reply consumer.
    pub(super) fn cancel(&mut self, io: &ClientIo, consumer: ConsumerId) -> bool {
        let Some((_, token)) = self.open.remove(&consumer) else {
            return false;
        };
        io.node.cluster.registry().unregister(consumer);
        io.node.replies.close(&token);
        count_consumers(io, -1);
        true
    }

    pub(super) fn forget_channels(&mut self, io: &ClientIo, scope: ChannelScope) {
        let closed = self
            .open
            .iter()
            .filter(|(_, (channel, _))| scope.includes(*channel));
        for consumer in closed.map(|(consumer, _)| *consumer).collect::<Vec<_>>() {
            self.cancel(io, consumer);
        }
    }
}
