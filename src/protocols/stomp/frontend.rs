//! Receives the core's answers, confirms and deliveries for a STOMP session.

use std::ops::RangeInclusive;

use leveret_base::{BrokerError, ChannelId, ConsumerId, ErrorCode};
use leveret_client::{
    ChannelAnswer, ChannelState, FailedOperation, Frontend, Lease, OutgoingMessage,
};

use crate::commands::{AckMode, SessionStep, StepAnswer, StompSubscription};
use crate::destination::destination_of;
use crate::error::StompError;
use crate::frame::FrameWriter;
use crate::message::write_properties;
use crate::session::{CHANNEL, ConnectState, StompSession};

pub(crate) fn not_confirmed() -> StompError {
    let detail = "A queue refused the message, or it may not have been stored.\n";
    StompError::new("Message not confirmed", detail).fatal()
}

impl Frontend for StompSession {
    fn has_room(&mut self) -> bool {
        self.io.output.has_room()
    }

    fn answer_channel(&mut self, _: ChannelId, answer: ChannelAnswer) {
        match (self.steps.take_continuation(), answer) {
            (Some(StepAnswer::Committed(all)), ChannelAnswer::Failed(error)) => {
                self.on_committed(all, Some(error))
            }
            (Some(StepAnswer::Committed(all)), _) => self.on_committed(all, None),
            (_, ChannelAnswer::Failed(error)) => self.fail(&error.into()),
            (Some(StepAnswer::ReplyQueue(name)), ChannelAnswer::QueueDeclared { queue, .. }) => {
                self.on_reply_queue_declared(name, queue)
            }
            (
                Some(StepAnswer::Subscribed(subscription)),
                ChannelAnswer::Consuming { consumer, .. },
            ) => {
                self.subscriptions.insert(consumer, *subscription);
                self.awaiting_receipt
                    .extend(self.receipt.as_ref().map(|_| consumer));
            }
            (Some(StepAnswer::Cancelled(consumer)), _) => {
                drop(self.subscriptions.remove(&consumer))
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
        let Some(subscription) = self
            .subscriptions
            .get(&consumer)
            .filter(|_| self.io.closed.is_none())
        else {
            return false;
        };
        self.last_tag += 1;
        let id = format!("{}@@{}@@{}", subscription.tag, self.id, self.last_tag);
        let needs_ack = subscription.mode != AckMode::Auto;
        self.unacked
            .extend(needs_ack.then_some((self.last_tag, (consumer, lease))));
        self.io.output.send(|out| {
            let mut frame = FrameWriter::new(out, "MESSAGE");
            if let Some(id) = &subscription.id {
                frame.header("subscription", id);
            }
            frame.header(
                "destination",
                destination_of(
                    message.exchange,
                    message.routing_key,
                    &self.settings.topic_exchange,
                ),
            );
            frame
                .header("message-id", &id)
                .header("redelivered", if redelivered { "true" } else { "false" });
            if needs_ack && self.version == 2 {
                frame.header("ack", &id);
            }
            write_properties(&mut frame, message.properties);
            frame.end(message.body, self.settings.trailing_lf);
        });
        true
    }

    fn has_credit(&mut self, consumer: ConsumerId) -> bool {
        !self.awaiting_receipt.contains(&consumer)
    }

    fn return_message(&mut self, _: ChannelId, _: Option<u64>, _: OutgoingMessage<'_>) {}

    fn confirm(&mut self, _: ChannelId, numbers: RangeInclusive<u64>) {
        for number in numbers {
            self.unconfirmed = self.unconfirmed.saturating_sub(1);
            if let Some(receipt) = self.receipts.remove(&number) {
                self.send_receipt(&receipt);
            }
        }
    }

    /// A client that asked for no receipt is not told, like an AMQP publisher without confirms.
    fn nack_publish(&mut self, _: ChannelId, number: u64) {
        self.unconfirmed = self.unconfirmed.saturating_sub(1);
        if let Some(receipt) = self.receipts.remove(&number) {
            self.send_error(&not_confirmed(), Some(("receipt-id", &receipt)));
        }
    }

    fn cancel_consumer(&mut self, _: ChannelId, consumer: ConsumerId) {
        if let Some(subscription) = self.subscriptions.remove(&consumer) {
            let described = StompSubscription::describe(&subscription.tag);
            let detail = format!(
                "The server has canceled a subscription.\nNo more messages will be delivered for {described}.\n"
            );
            let header = subscription.id.as_deref().map(|id| ("subscription", id));
            self.send_error(
                &StompError::new("Server cancelled subscription", detail),
                header,
            );
            // The queue may be gone, so it is declared again on its next use.
            self.declared.remove(&subscription.queue);
        }
    }

    fn fail_channel(&mut self, _: ChannelId, error: BrokerError, operation: FailedOperation) {
        self.receipt = self
            .receipts
            .remove(&self.published)
            .filter(|_| operation == FailedOperation::Publish);
        self.fail(&error.into());
    }

    fn set_blocked(&mut self, reason: Option<&str>) {
        self.io.hold.is_blocked = reason.is_some();
    }

    fn shut_down(&mut self, BrokerError { text: reason, .. }: &BrokerError) {
        self.send_error(
            &BrokerError::new(ErrorCode::ConnectionForced, reason).into(),
            None,
        );
    }

    fn is_blocked(&self) -> bool {
        self.io.hold.stops_reading()
            || (self.io.hold.is_blocked
                && self
                    .steps
                    .waiting()
                    .front()
                    .is_some_and(SessionStep::publishes))
    }

    fn channel_states(&self) -> Vec<ChannelState> {
        let buffered = || {
            self.transactions
                .values()
                .flat_map(|transaction| &transaction.steps)
        };
        let sends = buffered()
            .filter(|step| matches!(step, SessionStep::Send(_)))
            .count();
        let state = ChannelState {
            number: CHANNEL.0,
            prefetch: self.prefetch,
            global_prefetch: 0,
            unacked: self.unacked.len(),
            unconfirmed: self.unconfirmed,
            uncommitted: (sends, buffered().count() - sends),
            confirm: true,
            transactional: false,
            consumers: self
                .subscriptions
                .iter()
                .map(|(consumer, subscription)| (*consumer, subscription.tag.clone()))
                .collect(),
        };
        Vec::from_iter((self.state == ConnectState::Connected).then_some(state))
    }

    fn outstanding_counts(&mut self, _: ChannelId) -> Option<[u64; 2]> {
        Some([self.unacked.len() as u64, self.unconfirmed])
    }

    fn consumer_tag(&self, _: ChannelId, consumer: ConsumerId) -> Option<String> {
        self.subscriptions
            .get(&consumer)
            .map(|subscription| subscription.tag.clone())
    }
}
