//! Receives the core's answers, confirms and deliveries for an MQTT session.

use std::ops::RangeInclusive;

use leveret_base::{BrokerError, ChannelId, ConsumerId, ErrorCause};
use leveret_client::{
    ChannelAnswer, ChannelState, FailedOperation, Frontend, Lease, OutgoingMessage,
};

use super::subscribe::CONSUMER_TAG;
use super::{Awaited, COMMITS, MAIN, MqttSession, MqttStep, SessionConsumer, UNANSWERED_MAX};
use crate::codec::reason;
use crate::subscription::SessionQueue;

impl Frontend for MqttSession {
    fn has_room(&mut self) -> bool {
        self.io.output.has_room() && self.gated.len() < UNANSWERED_MAX.get()
    }

    fn answer_channel(&mut self, channel: ChannelId, answer: ChannelAnswer) {
        if channel == COMMITS {
            return self.on_committed();
        }
        match (self.steps.take_continuation(), answer) {
            (_, ChannelAnswer::Failed(error)) => self.on_step_failed(&error),
            (Some(Awaited::Consumer(queue, qos)), ChannelAnswer::Consuming { consumer, .. }) => {
                if let SessionQueue::Own(index) = queue {
                    self.has_queue[index] = true;
                }
                self.consumers.reserve_exact(1);
                self.consumers.push(SessionConsumer {
                    id: consumer,
                    queue,
                    no_ack: qos == 0,
                });
            }
            _ => {}
        }
    }

    fn deliver(
        &mut self,
        _: ChannelId,
        consumer: ConsumerId,
        lease: Lease,
        redelivered: bool,
        message: OutgoingMessage<'_>,
    ) -> bool {
        let at = self
            .consumers
            .iter()
            .position(|known| known.id == consumer)
            .filter(|_| self.io.closed.is_none());
        at.map(|at| self.on_delivery(at, lease, redelivered, message))
            .is_some()
    }

    fn return_message(&mut self, _: ChannelId, _: Option<u64>, _: OutgoingMessage<'_>) {
        self.inbound.is_unroutable = true;
    }

    fn confirm(&mut self, _: ChannelId, numbers: RangeInclusive<u64>) {
        let code = if std::mem::take(&mut self.inbound.is_unroutable) {
            reason::NO_MATCHING_SUBSCRIBERS
        } else {
            reason::SUCCESS
        };
        numbers.for_each(|number| self.answer_publish(number, code));
    }

    fn nack_publish(&mut self, _: ChannelId, number: u64) {
        self.answer_publish(number, reason::IMPLEMENTATION_ERROR);
    }

    fn cancel_consumer(&mut self, _: ChannelId, consumer: ConsumerId) {
        if self.consumers.iter().any(|known| known.id == consumer) {
            self.fail(
                reason::IMPLEMENTATION_ERROR,
                "a queue of the session was deleted, or its consumer was cancelled",
            );
        }
    }

    fn fail_channel(&mut self, _: ChannelId, error: BrokerError, operation: FailedOperation) {
        match operation {
            FailedOperation::Publish => self.on_publish_refused(&error),
            FailedOperation::Settlement => self.fail(reason::IMPLEMENTATION_ERROR, &error.text),
        }
    }

    fn set_blocked(&mut self, reason: Option<&str>) {
        self.io.hold.is_blocked = reason.is_some();
    }

    fn shut_down(&mut self, error: &BrokerError) {
        let code = match error.cause {
            ErrorCause::SessionTakenOver => return self.begin_leaving(),
            ErrorCause::CredentialExpired => reason::MAXIMUM_CONNECT_TIME,
            _ => reason::ADMINISTRATIVE_ACTION,
        };
        self.dismiss(code, &error.text);
    }

    fn backlog_limit(&self, consumer: ConsumerId) -> Option<u32> {
        let is_at_most_once = self
            .consumers
            .iter()
            .any(|known| known.id == consumer && known.no_ack);
        Some(self.settings.qos0_backlog_max).filter(|limit| *limit > 0 && is_at_most_once)
    }

    fn is_blocked(&self) -> bool {
        self.io.hold.stops_reading()
            || (self.io.hold.is_blocked
                && matches!(self.steps.waiting().front(), Some(MqttStep::Publish(_))))
    }

    fn channel_states(&self) -> Vec<ChannelState> {
        vec![ChannelState {
            number: MAIN.0,
            prefetch: self.outbound.window,
            global_prefetch: 0,
            unacked: self.outbound.unacknowledged(),
            unconfirmed: self.inbound.unanswered() as u64,
            uncommitted: (0, 0),
            confirm: true,
            transactional: false,
            consumers: self
                .consumers
                .iter()
                .map(|consumer| (consumer.id, CONSUMER_TAG.to_owned()))
                .collect(),
        }]
    }

    fn outstanding_counts(&mut self, _: ChannelId) -> Option<[u64; 2]> {
        None
    }

    fn consumer_tag(&self, _: ChannelId, _: ConsumerId) -> Option<String> {
        Some(CONSUMER_TAG.to_owned())
    }
}
