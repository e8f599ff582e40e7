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
            (
                Continuation::Consume { no_wait },
                ChannelAnswer::Consuming {
                    consumer,
                    tag,
                    no_ack,
                    token,
                },
            ) => {
                let consumer_tag = to_short_string(&tag);
                let on_wire = Bytes::copy_from_slice(consumer_tag.as_str().as_bytes());
                if !no_wait {
                    let ok = Basic::ConsumeOk(ConsumeOk { consumer_tag });
                    core.send(self.id, &ok.class());
                }
                if let Some(token) = token {
                    self.reply = Some(ReplyConsumer { consumer, token });
                }
                let added = ChannelConsumer {
                    tag: on_wire,
                    no_ack,
                };
                self.consumers.insert(consumer, added);
                self.tags.insert(tag, consumer);
            }
            (Continuation::Get, ChannelAnswer::GetEmpty) => {
                core.send(self.id, &Basic::GetEmpty(GetEmpty {}).class());
            }
            (
                Continuation::Get,
                ChannelAnswer::GetOk {
                    lease,
                    redelivered,
                    exchange,
                    routing_key,
                    properties,
                    body,
                    messages,
                    traced: _,
                },
            ) => {
                let (id, tag) = (self.id, self.unacked.deliver(lease));
                let out = &mut core.io.output.bytes;
                encode::get_ok(out, id, tag, redelivered, &exchange, &routing_key, messages);
                core.send_delivered_content(id, &properties.0, &body, Some(&body));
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
}
