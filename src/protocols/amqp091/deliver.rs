//! Calls from the broker to a session's channels: answers, deliveries, confirms and late errors.

use super::answer::ChannelStatus;
use super::channel::{Continuation, Mode};
use super::confirms::Confirms;
use super::connection::Session;
use super::core::Failure;
use super::{ChannelAnswer, Lease, OutgoingMessage};
use leveret_amqp::{ProtocolError, encode};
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

    /// Confirms the publish with this number, or all up to it if `multiple` is set. [`Self::flush_confirms`] sends the ack. Confirms may
    /// arrive in any order, and duplicates are ignored.
    pub fn confirm(&mut self, channel: ChannelId, number: u64, multiple: bool) {
        self.change_confirms(channel, |confirms| confirms.confirm(number, multiple));
    }

    pub(super) fn change_confirms(&mut self, id: ChannelId, change: impl FnOnce(&mut Confirms)) {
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
