//! Calls from the broker to a session's channels: answers, deliveries, returns, confirms, cancellations and late errors.

use std::ops::RangeInclusive;

use amq_protocol::protocol::basic::{AMQPMethod as Basic, Cancel};

use super::answer::ChannelStatus;
use super::channel::{Continuation, Mode};
use super::confirms::Confirms;
use super::connection::Session;
use super::core::{Failure, IntoClass};
use super::{ChannelAnswer, Lease, OutgoingMessage};
use leveret_amqp::{ProtocolError, ShortString, encode};
use leveret_base::{ChannelId, ConsumerId};

impl Session {
    /// Answers a channel's request. Each channel's requests must be answered in order. An answer for a closed channel is dropped.
    pub fn answer_channel(&mut self, id: ChannelId, answer: ChannelAnswer) {
        if let Err(failure) = self.apply_answer(id, answer) {
            self.fail(failure);
        }
        self.finish_channels();
    }

    fn apply_answer(&mut self, id: ChannelId, answer: ChannelAnswer) -> Result<(), Failure> {
        let Some(channel) = self.channels.get(id) else {
            return Ok(());
        };
        let done = match channel.handle_answer(&mut self.core, answer) {
            Ok(ChannelStatus::Alive) => channel.run_backlog(&mut self.core),
            Ok(ChannelStatus::Ended) => {
                let backlog = channel.take_backlog(&mut self.core);
                self.channels.remove(id);
                // Commands received after the close belong to the next channel opened with this number.
                for (command, bytes) in backlog {
                    self.handle_command(id, command, bytes)?;
                }
                return Ok(());
            }
            Err(failure) => Err(failure),
        };
        self.handle_channel_error(id, done)
    }

    /// Sends a message to a consumer with the channel's next delivery tag. Unless the consumer is no-ack, keeps the lease until it is
    /// settled. The lease's holder may differ from `consumer` if the message is from another partition of the queue.
    ///
    /// Returns false and does nothing if the channel or consumer is gone or the client has cancelled the consumer. The caller must then
    /// requeue the message.
    #[must_use]
    pub fn deliver(
        &mut self,
        channel: ChannelId,
        consumer: ConsumerId,
        lease: Lease,
        redelivered: bool,
        message: OutgoingMessage<'_>,
    ) -> bool {
        let Some(open) = self.channels.get(channel) else {
            return false;
        };
        let Some(found) = open.consumers.get(&consumer) else {
            return false;
        };
        let tag = open.unacked.deliver((!found.no_ack).then_some(lease));
        encode::deliver(
            &mut self.core.io.output.bytes,
            channel,
            &found.tag,
            tag,
            redelivered,
            message.exchange,
            message.routing_key,
        );
        self.core
            .send_delivered_content(channel, message.properties, message.body, message.source);
        true
    }

    /// The delivery tag a channel used last.
    #[must_use]
    pub fn last_tag(&mut self, channel: ChannelId) -> u64 {
        let channel = self.channels.get(channel);
        channel.map_or(0, |channel| channel.unacked.last_tag())
    }

    /// Removes an unacknowledged delivery from the channel. Returns whether it was there.
    pub fn forget_delivery(&mut self, channel: ChannelId, tag: u64) -> bool {
        let channel = self.channels.get(channel);
        channel.is_some_and(|channel| channel.unacked.take(tag).is_some())
    }

    /// Sends basic.return. Call it before confirming the same publish.
    #[expect(clippy::too_many_arguments, reason = "basic.return's own")]
    pub fn return_message(
        &mut self,
        channel: ChannelId,
        code: u16,
        text: &str,
        exchange: &[u8],
        routing_key: &[u8],
        properties: &[u8],
        body: &[u8],
    ) {
        if self.channels.get_open(channel).is_none() {
            return;
        }
        let (output, frame_max) = (&mut self.core.io.output.bytes, self.core.frame_max);
        encode::basic_return(
            output,
            channel,
            code,
            text.as_bytes(),
            exchange,
            routing_key,
        );
        encode::content(output, channel, frame_max, properties, body);
    }

    /// Confirms the publish with this number, or all up to it if `multiple` is set. [`Self::flush_confirms`] sends the ack. Confirms may
    /// arrive in any order, and duplicates are ignored.
    pub fn confirm(&mut self, channel: ChannelId, number: u64, multiple: bool) {
        self.change_confirms(channel, |confirms| confirms.confirm(number, multiple));
    }

    /// As [`Self::confirm`], for each of these numbers.
    pub fn confirm_run(&mut self, channel: ChannelId, numbers: RangeInclusive<u64>) {
        self.change_confirms(channel, |confirms| confirms.confirm_run(numbers));
    }

    /// Negatively confirms the publish with this number.
    pub fn nack_publish(&mut self, channel: ChannelId, number: u64) {
        self.change_confirms(channel, |confirms| confirms.nack(number));
    }

    fn change_confirms(&mut self, id: ChannelId, change: impl FnOnce(&mut Confirms)) {
        if let Some(channel) = self.channels.get(id)
            && let Mode::Confirm(confirms) = &mut channel.mode
        {
            let was_dirty = confirms.is_dirty();
            change(confirms);
            if !was_dirty && confirms.is_dirty() {
                self.dirty.push(id);
            }
        }
    }

    /// Writes the merged acks and nacks accumulated since the last flush. Call it before writing the output.
    pub fn flush_confirms(&mut self) {
        for id in self.dirty.drain(..) {
            if let Some(channel) = self.channels.get(id) {
                channel.flush_confirms(&mut self.core);
            }
        }
    }

    /// Cancels a consumer on the broker's initiative, and sends basic.cancel if the client supports it.
    pub fn cancel_consumer(&mut self, channel: ChannelId, consumer: ConsumerId) {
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

    /// Whether the client supports basic.cancel from the broker.
    #[must_use]
    pub fn supports_cancel_notify(&self) -> bool {
        self.core.cancel_notify
    }

    /// Fails a channel for an error found after its method was processed, such as a publish to a missing exchange (class 60, method 40).
    /// The channel's unpolled publishes are dropped.
    pub fn fail_channel(
        &mut self,
        channel: ChannelId,
        error: ProtocolError,
        class_method: (u16, u16),
    ) {
        let closing = |pending: &Continuation| {
            matches!(pending, Continuation::CloseOk | Continuation::Close(..))
        };
        let Some(open) = self.channels.get_open(channel) else {
            return;
        };
        if open
            .pending
            .as_ref()
            .is_some_and(|pending| closing(&pending.continuation))
        {
            return;
        }
        if error.code.is_hard() {
            open.abandon(&mut self.core);
            self.fail((error, class_method));
        } else {
            open.fail_late(&mut self.core, error, class_method);
        }
    }
}
