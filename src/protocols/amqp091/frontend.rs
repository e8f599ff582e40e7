//! Connects the session to the broker's client API.

use std::ops::RangeInclusive;

use leveret_amqp::ReplyCode;
use leveret_base::{BrokerError, ChannelId, ConsumerId};
use leveret_client::{
    ChannelAnswer, ChannelState, FailedOperation, Frontend, Lease, OutgoingMessage,
};

use super::connection::Session;
use super::request::ConnectionAnswer;

/// Deliveries stop above this much unsent output, so that it reaches the socket while it is still in the CPU cache.
const DELIVER_HIGH: usize = 120 * 1024;

/// The class and method IDs of `basic.publish`.
const PUBLISH_METHOD: (u16, u16) = (60, 40);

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
        let OutgoingMessage {
            exchange,
            routing_key,
            properties,
            body,
            ..
        } = message;
        let (code, text) = (ReplyCode::NoRoute.code(), ReplyCode::NoRoute.name());
        Session::return_message(
            self,
            channel,
            code,
            text,
            exchange,
            routing_key,
            properties,
            body,
        );
    }

    fn confirm(&mut self, channel: ChannelId, numbers: RangeInclusive<u64>) {
        self.confirm_run(channel, numbers);
    }

    fn nack_publish(&mut self, channel: ChannelId, number: u64) {
        Session::nack_publish(self, channel, number);
    }

    fn cancel_consumer(&mut self, channel: ChannelId, consumer: ConsumerId) {
        Session::cancel_consumer(self, channel, consumer);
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

    fn is_blocked_within_message(&self) -> bool {
        self.blocked && self.is_within_body
    }

    fn allow_finishing_message(&mut self, is_allowed: bool) {
        self.may_finish_body = is_allowed;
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
        Session::supports_cancel_notify(self)
    }

    fn expects_close_at_timeout(&mut self, channel: ChannelId, is_classic_queue: bool) -> bool {
        // No RabbitMQ cancels a classic queue's consumer, so frameworks would keep their copies of the requeued messages. A commit would
        // succeed although its acknowledgements have no effect.
        is_classic_queue || self.is_transactional(channel)
    }

    fn is_blocked(&self) -> bool {
        Session::is_blocked(self)
    }

    fn channel_states(&self) -> Vec<ChannelState> {
        Session::channel_states(self)
    }

    fn outstanding_counts(&mut self, channel: ChannelId) -> Option<[u64; 2]> {
        Session::outstanding_counts(self, channel)
    }

    fn consumer_tag(&self, channel: ChannelId, consumer: ConsumerId) -> Option<String> {
        Session::consumer_tag(self, channel, consumer)
    }

    fn last_tag(&mut self, channel: ChannelId) -> u64 {
        Session::last_tag(self, channel)
    }

    fn forget_delivery(&mut self, channel: ChannelId, tag: u64) -> bool {
        Session::forget_delivery(self, channel, tag)
    }
}
