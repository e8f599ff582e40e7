//! Receives the core's answers, confirms and deliveries, and describes the connection for the management API.

use std::ops::RangeInclusive;

use leveret_amqp::value::{long_string, table};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::{BrokerError, ChannelId, ConsumerId, ErrorCode};
use leveret_client::{
    ChannelAnswer, ChannelState, FailedOperation, Frontend, Lease, OutgoingMessage, StreamRunOrigin,
};

use leveret_transport::{CloseCode, ProtocolSession};

use super::{CHANNEL, StreamSession};
use crate::codec::code;

fn code_of(error: &BrokerError) -> u16 {
    match error.code {
        ErrorCode::AccessRefused => code::ACCESS_REFUSED,
        ErrorCode::NotFound => code::NO_STREAM,
        ErrorCode::ConnectionForced => code::STREAM_UNAVAILABLE,
        ErrorCode::InternalError => code::INTERNAL_ERROR,
        _ => code::PRECONDITION_FAILED,
    }
}

fn count(number: impl Into<u64>) -> AMQPValue {
    AMQPValue::LongLongInt(number.into().cast_signed())
}

impl Frontend for StreamSession {
    fn has_room(&mut self) -> bool {
        self.io.output.has_room()
    }

    fn answer_channel(&mut self, channel: ChannelId, answer: ChannelAnswer) {
        match answer {
            _ if channel != CHANNEL => {}
            ChannelAnswer::Failed(error) => self.answer(|_| Some(code_of(&error))),
            ChannelAnswer::Consuming { consumer, .. } => {
                self.answer(|results| results.consumer.replace(consumer).and(None))
            }
            _ => self.answer(|_| None),
        }
    }

    fn released(&mut self) {
        self.answer(|_| None);
    }

    fn deliver(
        &mut self,
        _: ChannelId,
        _: ConsumerId,
        lease: Lease,
        _: bool,
        message: OutgoingMessage<'_>,
    ) -> bool {
        self.on_delivery(lease, message).is_some()
    }

    fn has_credit(&mut self, consumer: ConsumerId) -> bool {
        self.io.closed.is_none()
            && self
                .subscription_of(consumer)
                .is_some_and(|subscription| subscription.is_active && subscription.credit > 0)
    }

    fn publisher_count(&self) -> Option<usize> {
        Some(self.publishers.len())
    }

    fn is_active_member(&self, consumer: ConsumerId) -> Option<bool> {
        let subscription = self
            .subscriptions
            .values()
            .find(|subscription| subscription.consumer == consumer)?;
        subscription.member.as_ref().map(|_| subscription.is_active)
    }

    fn begin_stream_run(&mut self, consumer: ConsumerId, run: StreamRunOrigin) -> bool {
        self.subscription_of(consumer)
            .into_iter()
            .for_each(|subscription| subscription.run = run);
        true
    }

    fn fills_filter_gaps(&self) -> bool {
        true
    }

    fn return_message(&mut self, _: ChannelId, number: Option<u64>, _: OutgoingMessage<'_>) {
        self.answer_publish(
            number.unwrap_or(self.unconfirmed.last_number()),
            code::NO_STREAM,
        );
    }

    fn confirm(&mut self, _: ChannelId, numbers: RangeInclusive<u64>) {
        numbers.for_each(|number| self.answer_publish(number, code::OK));
    }

    fn nack_publish(&mut self, _: ChannelId, number: u64) {
        self.answer_publish(number, code::INTERNAL_ERROR);
    }

    fn cancel_consumer(&mut self, _: ChannelId, consumer: ConsumerId) {
        if let Some(stream) = self
            .subscription_of(consumer)
            .map(|subscription| subscription.stream.id)
        {
            self.drop_stream(stream);
        }
    }

    fn fail_channel(&mut self, _: ChannelId, error: BrokerError, operation: FailedOperation) {
        match operation {
            FailedOperation::Publish => {
                self.answer_publish(self.unconfirmed.last_number(), code_of(&error))
            }
            FailedOperation::Settlement => self.fail(code::INTERNAL_ERROR, &error.text),
        }
    }

    fn set_blocked(&mut self, reason: Option<&str>) {
        self.io.hold.is_blocked = reason.is_some();
    }

    /// Like RabbitMQ, it sends no Close, on which the JavaScript client throws an uncaught exception.
    fn shut_down(&mut self, BrokerError { text: reason, .. }: &BrokerError) {
        self.flush_output();
        self.io.close(reason, CloseCode::Normal);
    }

    fn is_blocked(&self) -> bool {
        self.io.hold.stops_reading() || (self.io.hold.is_blocked && self.publishing.is_some())
    }

    fn publishes_to_queues(&self) -> bool {
        true
    }

    fn describe(&self) -> FieldTable {
        let publishers = self.publishers.iter().map(|(id, publisher)| {
            let counts = ["published", "confirmed", "errored"]
                .into_iter()
                .zip(publisher.counts.map(count));
            let names = [
                ("publisher_id", count(*id)),
                ("reference", long_string(&publisher.reference)),
                ("stream", long_string(&publisher.stream.name)),
            ];
            AMQPValue::FieldTable(table(names.into_iter().chain(counts)))
        });
        let consumers = self.subscriptions.iter().map(|(id, subscription)| {
            let properties = subscription
                .properties
                .iter()
                .filter(|(name, _)| name.len() <= 255)
                .map(|(name, text)| (name.as_str(), long_string(text)));
            let offset = subscription.last_offset.unwrap_or(0);
            AMQPValue::FieldTable(table([
                ("subscription_id", count(*id)),
                ("stream", long_string(&subscription.stream.name)),
                ("credits", count(subscription.credit)),
                ("consumed", count(subscription.consumed)),
                ("offset", count(offset)),
                (
                    "offset_lag",
                    count(
                        subscription
                            .run
                            .stream_end
                            .saturating_sub(subscription.position().unwrap_or(0)),
                    ),
                ),
                (
                    "position",
                    subscription.position().map_or(AMQPValue::Void, count),
                ),
                ("active", AMQPValue::Boolean(subscription.is_active)),
                ("activity_status", long_string(subscription.activity())),
                ("properties", AMQPValue::FieldTable(table(properties))),
            ]))
        });
        let [publishers, consumers] = [publishers.collect::<Vec<_>>(), consumers.collect()]
            .map(|rows| AMQPValue::FieldArray(rows.into()));
        table([("publishers", publishers), ("consumers", consumers)])
    }

    fn channel_states(&self) -> Vec<ChannelState> {
        vec![ChannelState {
            number: CHANNEL.0,
            prefetch: 0,
            global_prefetch: 0,
            unacked: 0,
            unconfirmed: self.unconfirmed.len() as u64,
            uncommitted: (0, 0),
            confirm: true,
            transactional: false,
            consumers: self
                .subscriptions
                .iter()
                .map(|(id, subscription)| (subscription.consumer, format!("stream.subid-{id}")))
                .collect(),
        }]
    }

    fn outstanding_counts(&mut self, _: ChannelId) -> Option<[u64; 2]> {
        None
    }

    fn consumer_tag(&self, _: ChannelId, consumer: ConsumerId) -> Option<String> {
        self.subscriptions
            .iter()
            .find(|(_, subscription)| subscription.consumer == consumer)
            .map(|(id, _)| format!("stream.subid-{id}"))
    }
}
