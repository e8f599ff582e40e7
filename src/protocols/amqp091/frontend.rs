//! Connects the session to the broker's client API.

use std::ops::RangeInclusive;

use amq_protocol::protocol::basic::{AMQPMethod as Basic, Cancel};

use leveret_amqp::{ReplyCode, ShortString, encode};
use leveret_base::{BrokerError, ChannelId, ConsumerId};
use leveret_client::{
    ChannelAnswer, ChannelState, FailedOperation, Frontend, Lease, OutgoingMessage,
};

use super::channel::Mode;
use super::connection::Session;
use super::core::IntoClass;
use super::request::ConnectionAnswer;

/// Deliveries stop above this much unsent output, so that it reaches the socket while it is still in the CPU cache.
const DELIVER_HIGH: usize = 120 * 1024;

/// The class and method IDs of `basic.publish`.
const PUBLISH_METHOD: (u16, u16) = (60, 40);

fn unconfirmed(mode: &Mode) -> u64 {
    match mode {
        Mode::Confirm(confirms) => confirms.outstanding(),
        Mode::Plain | Mode::Tx(_) => 0,
    }
}

impl Frontend for Session {
    fn has_room(&mut self) -> bool {
        self.core.io.output.unsent_bytes() < DELIVER_HIGH
    }

    fn answer_channel(&mut self, channel: ChannelId, answer: ChannelAnswer) {
        Session::answer_channel(self, channel, answer);
    }

    fn deliver(
        &mut self,
        channel: ChannelId,
        consumer: ConsumerId,
        lease: Lease,
        redelivered: bool,
        message: OutgoingMessage<'_>,
    ) -> bool {
        Session::deliver(self, channel, consumer, lease, redelivered, message)
    }

    fn return_message(&mut self, channel: ChannelId, _: Option<u64>, message: OutgoingMessage<'_>) {
        if self.channels.get_open(channel).is_none() {
            return;
        }
        let (code, text) = (ReplyCode::NoRoute.code(), ReplyCode::NoRoute.name());
        let (exchange, routing_key) = (message.exchange, message.routing_key);
        let (output, frame_max) = (&mut self.core.io.output.bytes, self.core.frame_max);
        encode::basic_return(
            output,
            channel,
            code,
            text.as_bytes(),
            exchange,
            routing_key,
        );
        encode::content(output, channel, frame_max, message.properties, message.body);
    }

    fn confirm(&mut self, channel: ChannelId, numbers: RangeInclusive<u64>) {
        self.change_confirms(channel, |confirms| confirms.confirm_run(numbers));
    }

    fn nack_publish(&mut self, channel: ChannelId, number: u64) {
        self.change_confirms(channel, |confirms| confirms.nack(number));
    }

    /// Sends basic.cancel only if the client supports it.
    fn cancel_consumer(&mut self, channel: ChannelId, consumer: ConsumerId) {
        let notify = self.core.cancel_notify;
        let Some(open) = self.channels.get_open(channel) else {
            return;
        };
        let Some(found) = open.consumers.remove(&consumer) else {
            return;
        };
        open.tags.retain(|_, other| *other != consumer);
        open.reply.take_if(|reply| reply.consumer == consumer);
        if !notify {
            return;
        }
        let tag = String::from_utf8_lossy(&found.tag);
        let cancel = Basic::Cancel(Cancel {
            consumer_tag: ShortString::try_new(tag).unwrap_or_default(),
            nowait: true,
        });
        match open.held_cancels() {
            Some(held) => held.push(cancel.class()),
            None => self.core.send(channel, &cancel.class()),
        }
    }

    fn fail_channel(&mut self, channel: ChannelId, error: BrokerError, operation: FailedOperation) {
        let method = match operation {
            FailedOperation::Publish => PUBLISH_METHOD,
            FailedOperation::Settlement => (0, 0),
        };
        Session::fail_channel(self, channel, error.into(), method);
    }

    fn block_publisher(&mut self) {
        self.block_if_alarmed();
    }

    fn set_blocked(&mut self, reason: Option<&str>) {
        Session::set_blocked(self, reason);
    }

    fn shut_down(&mut self, BrokerError { text: reason, .. }: &BrokerError) {
        self.shutdown(reason);
    }

    fn released(&mut self) {
        self.answer(ConnectionAnswer::Done);
    }

    fn supports_cancel_notify(&self) -> bool {
        self.core.cancel_notify
    }

    fn expects_close_at_timeout(&mut self, channel: ChannelId, is_classic_queue: bool) -> bool {
        // No RabbitMQ cancels a classic queue's consumer, so frameworks would keep their copies of the requeued messages. A commit would
        // succeed although its acknowledgements have no effect.
        is_classic_queue
            || self
                .channels
                .get(channel)
                .is_some_and(|channel| matches!(channel.mode, Mode::Tx(_)))
    }

    fn is_blocked(&self) -> bool {
        self.blocked
    }

    fn channel_states(&self) -> Vec<ChannelState> {
        let mut states: Vec<ChannelState> = self
            .channels
            .iter()
            .map(|channel| ChannelState {
                number: channel.id.0,
                prefetch: channel.prefetch,
                global_prefetch: channel.global_prefetch,
                unacked: channel.unacked.len(),
                unconfirmed: unconfirmed(&channel.mode),
                uncommitted: match &channel.mode {
                    Mode::Tx(transaction) => transaction.sizes(),
                    Mode::Plain | Mode::Confirm(_) => (0, 0),
                },
                confirm: matches!(channel.mode, Mode::Confirm(_)),
                transactional: matches!(channel.mode, Mode::Tx(_)),
                consumers: channel
                    .tags
                    .iter()
                    .map(|(tag, consumer)| (*consumer, tag.clone()))
                    .collect(),
            })
            .collect();
        states.sort_unstable_by_key(|state| state.number);
        states
    }

    fn outstanding_counts(&mut self, channel: ChannelId) -> Option<[u64; 2]> {
        let channel = self.channels.get(channel)?;
        Some([channel.unacked.len() as u64, unconfirmed(&channel.mode)])
    }

    fn consumer_tag(&self, channel: ChannelId, consumer: ConsumerId) -> Option<String> {
        let channel = self.channels.iter().find(|one| one.id == channel)?;
        let mut tags = channel.tags.iter();
        tags.find_map(|(tag, of)| (*of == consumer).then(|| tag.clone()))
    }

    fn last_tag(&mut self, channel: ChannelId) -> u64 {
        let channel = self.channels.get(channel);
        channel.map_or(0, |channel| channel.unacked.last_tag())
    }

    fn forget_delivery(&mut self, channel: ChannelId, tag: u64) -> bool {
        let channel = self.channels.get(channel);
        channel.is_some_and(|channel| channel.unacked.take(tag).is_some())
    }
}
