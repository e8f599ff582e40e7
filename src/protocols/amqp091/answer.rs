//! Turns the broker's answers to channel requests into AMQP frames.

use amq_protocol::protocol::basic::{AMQPMethod as Basic, ConsumeOk, GetEmpty};
use amq_protocol::protocol::channel::{AMQPMethod as Class, Close as CloseMethod, CloseOk, OpenOk};
use amq_protocol::protocol::queue::{AMQPMethod as Queue, DeclareOk, DeleteOk, PurgeOk};
use bytes::Bytes;

use super::ChannelAnswer;
use super::channel::{Channel, ChannelConsumer, ChannelPhase, Continuation, Mode, ReplyConsumer};
use super::core::{Core, Failure, IntoClass, error, to_short_string};
use leveret_amqp::{ProtocolError, ReplyCode, encode};

/// Whether the channel still exists after an answer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ChannelStatus {
    Alive,
    /// The channel is closed and its number is free.
    Ended,
}

impl Channel {
    /// Handles the answer to the channel's pending request. Answers to abandoned requests are dropped.
    pub(super) fn handle_answer(
        &mut self,
        core: &mut Core,
        answer: ChannelAnswer,
    ) -> Result<ChannelStatus, Failure> {
        if self.stale_answers > 0 {
            self.stale_answers -= 1;
            return Ok(ChannelStatus::Alive);
        }
        let Some(pending) = self.pending.take() else {
            return Ok(ChannelStatus::Alive);
        };
        let ids = pending.ids;
        match (pending.continuation, answer) {
            // Closing cannot fail: the channel ends whatever the answer is.
            (Continuation::CloseOk, _) => {
                core.send(self.id, &Class::CloseOk(CloseOk {}).class());
                return Ok(ChannelStatus::Ended);
            }
            (Continuation::Close(error, ids), _) => self.send_close(core, &error, ids),
            (Continuation::Run(method), _) => self.run_method(core, *method)?,
            (_, ChannelAnswer::Failed(error)) => return Err((error.into(), ids)),
            (continuation, answer) => self
                .complete_request(core, continuation, answer)
                .map_err(|e| (e, ids))?,
        }
        Ok(ChannelStatus::Alive)
    }

    fn send_close(&mut self, core: &mut Core, error: &ProtocolError, ids: (u16, u16)) {
        let close = Class::Close(CloseMethod {
            reply_code: error.code.code(),
            reply_text: to_short_string(&error.reply_text()),
            class_id: ids.0,
            method_id: ids.1,
        });
        core.send(self.id, &close.class());
        if self.client_close_pending {
            core.send(self.id, &Class::CloseOk(CloseOk {}).class());
        }
        self.phase = ChannelPhase::AwaitingCloseOk;
    }

    fn complete_request(
        &mut self,
        core: &mut Core,
        continuation: Continuation,
        answer: ChannelAnswer,
    ) -> Result<(), ProtocolError> {
        match (continuation, answer) {
            (Continuation::Open, ChannelAnswer::Done) => {
                core.send(self.id, &Class::OpenOk(OpenOk {}).class());
            }
            (Continuation::Reply(ok), ChannelAnswer::Done) => {
                if let Some(ok) = ok {
                    core.send(self.id, &ok);
                }
            }
            (
                Continuation::DeclareQueue { no_wait },
                ChannelAnswer::QueueDeclared {
                    queue,
                    messages,
                    consumers,
                },
            ) => {
                if !no_wait {
                    let ok = Queue::DeclareOk(DeclareOk {
                        queue: to_short_string(&queue),
                        message_count: messages,
                        consumer_count: consumers,
                    });
                    core.send(self.id, &ok.class());
                }
                self.last_queue = Some(queue);
            }
            (Continuation::Purge { no_wait }, ChannelAnswer::Count(message_count)) => {
                if !no_wait {
                    core.send(self.id, &Queue::PurgeOk(PurgeOk { message_count }).class());
                }
            }
            (Continuation::Delete { no_wait, cancels }, ChannelAnswer::Count(message_count)) => {
                let ok = Queue::DeleteOk(DeleteOk { message_count }).class();
                let ok = (!no_wait).then_some(ok);
                for method in ok.iter().chain(&cancels) {
                    core.send(self.id, method);
                }
            }
            (Continuation::Consume { no_wait }, answer @ ChannelAnswer::Consuming { .. }) => {
                self.handle_consume_answer(core, no_wait, answer);
            }
            (
                Continuation::Get,
                answer @ (ChannelAnswer::GetOk { .. } | ChannelAnswer::GetEmpty),
            ) => {
                self.handle_get_answer(core, answer);
            }
            (Continuation::FailPublish(publish_error), ChannelAnswer::Done) => {
                return Err(publish_error);
            }
            (Continuation::KeepPublish(publish), ChannelAnswer::Done) => {
                if let Mode::Tx(transaction) = &mut self.mode {
                    transaction.publish(*publish)?;
                }
            }
            // The answer does not match the request.
            _ => return Err(error(ReplyCode::InternalError, "")),
        }
        Ok(())
    }

    fn handle_consume_answer(&mut self, core: &mut Core, no_wait: bool, answer: ChannelAnswer) {
        let ChannelAnswer::Consuming {
            consumer,
            tag,
            no_ack,
            token,
        } = answer
        else {
            return;
        };
        if !no_wait {
            let ok = Basic::ConsumeOk(ConsumeOk {
                consumer_tag: to_short_string(&tag),
            });
            core.send(self.id, &ok.class());
        }
        let on_wire = Bytes::copy_from_slice(to_short_string(&tag).as_str().as_bytes());
        if let Some(token) = token {
            self.reply = Some(ReplyConsumer { consumer, token });
        }
        self.consumers.insert(
            consumer,
            ChannelConsumer {
                tag: on_wire,
                no_ack,
            },
        );
        self.tags.insert(tag, consumer);
    }

    fn handle_get_answer(&mut self, core: &mut Core, answer: ChannelAnswer) {
        let ChannelAnswer::GetOk {
            lease,
            redelivered,
            exchange,
            routing_key,
            properties,
            body,
            messages,
            traced: _,
        } = answer
        else {
            core.send(self.id, &Basic::GetEmpty(GetEmpty {}).class());
            return;
        };
        let tag = self.unacked.deliver(lease);
        let id = self.id;
        encode::get_ok(
            &mut core.io.output.bytes,
            id,
            tag,
            redelivered,
            &exchange,
            &routing_key,
            messages,
        );
        core.send_delivered_content(id, &properties.0, &body, Some(&body));
    }
}
