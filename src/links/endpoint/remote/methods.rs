//! Converts requests to AMQP 0-9-1 methods, and methods to answers.

use amq_protocol::protocol::{AMQPClass, basic, channel, connection, exchange, queue};

use leveret_amqp::ShortString;
use leveret_base::ConsumerId;
use leveret_client::{ChannelAnswer, ChannelRequest};

use crate::EndpointError;

pub(super) fn short(text: &str) -> Result<ShortString, EndpointError> {
    ShortString::try_new(text.to_owned())
        .map_err(|_| EndpointError::Other("a name is longer than 255 bytes"))
}

pub(super) fn close() -> AMQPClass {
    let close = connection::Close {
        reply_code: 200,
        reply_text: "Goodbye".into(),
        class_id: 0,
        method_id: 0,
    };
    AMQPClass::Connection(connection::AMQPMethod::Close(close))
}

pub(super) fn close_ok() -> AMQPClass {
    AMQPClass::Connection(connection::AMQPMethod::CloseOk(connection::CloseOk {}))
}

pub(super) fn channel_close_ok() -> AMQPClass {
    AMQPClass::Channel(channel::AMQPMethod::CloseOk(channel::CloseOk {}))
}

/// Returns the method of a request. `consumers` has the tag of each consumer.
pub(super) fn request(
    request: ChannelRequest,
    nowait: bool,
    consumers: &[(ConsumerId, String)],
) -> Result<AMQPClass, EndpointError> {
    Ok(match request {
        ChannelRequest::DeclareExchange(new) => {
            AMQPClass::Exchange(exchange::AMQPMethod::Declare(exchange::Declare {
                exchange: short(&new.exchange)?,
                kind: short(&new.kind)?,
                passive: new.passive,
                durable: new.durable,
                auto_delete: new.auto_delete,
                internal: new.internal,
                nowait,
                arguments: new.arguments,
            }))
        }
        ChannelRequest::DeleteExchange {
            exchange,
            if_unused,
        } => AMQPClass::Exchange(exchange::AMQPMethod::Delete(exchange::Delete {
            exchange: short(&exchange)?,
            if_unused,
            nowait,
        })),
        ChannelRequest::BindExchange(binding) => {
            AMQPClass::Exchange(exchange::AMQPMethod::Bind(exchange::Bind {
                destination: short(&binding.destination)?,
                source: short(&binding.source)?,
                routing_key: short(&binding.routing_key)?,
                nowait,
                arguments: binding.arguments,
            }))
        }
        ChannelRequest::UnbindExchange(binding) => {
            AMQPClass::Exchange(exchange::AMQPMethod::Unbind(exchange::Unbind {
                destination: short(&binding.destination)?,
                source: short(&binding.source)?,
                routing_key: short(&binding.routing_key)?,
                nowait,
                arguments: binding.arguments,
            }))
        }
        ChannelRequest::DeclareQueue(new) => {
            AMQPClass::Queue(queue::AMQPMethod::Declare(queue::Declare {
                queue: short(&new.queue)?,
                passive: new.passive,
                durable: new.durable,
                exclusive: new.exclusive,
                auto_delete: new.auto_delete,
                nowait,
                arguments: new.arguments,
            }))
        }
        ChannelRequest::BindQueue(binding) => {
            AMQPClass::Queue(queue::AMQPMethod::Bind(queue::Bind {
                queue: short(&binding.destination)?,
                exchange: short(&binding.source)?,
                routing_key: short(&binding.routing_key)?,
                nowait,
                arguments: binding.arguments,
            }))
        }
        ChannelRequest::DeleteQueue {
            queue,
            if_unused,
            if_empty,
        } => AMQPClass::Queue(queue::AMQPMethod::Delete(queue::Delete {
            queue: short(&queue)?,
            if_unused,
            if_empty,
            nowait,
        })),
        ChannelRequest::Consume(consume) => {
            AMQPClass::Basic(basic::AMQPMethod::Consume(basic::Consume {
                queue: short(&consume.queue)?,
                consumer_tag: short(&consume.tag)?,
                no_local: false,
                no_ack: consume.no_ack,
                exclusive: consume.exclusive,
                nowait,
                arguments: consume.arguments,
            }))
        }
        ChannelRequest::Cancel { consumer } => {
            let (_, tag) = consumers
                .iter()
                .find(|(id, _)| *id == consumer)
                .ok_or(EndpointError::ConsumerCancelled)?;
            AMQPClass::Basic(basic::AMQPMethod::Cancel(basic::Cancel {
                consumer_tag: short(tag)?,
                nowait,
            }))
        }
        _ => {
            return Err(EndpointError::Other(
                "the request cannot be sent to another broker",
            ));
        }
    })
}

pub(super) fn answer(method: AMQPClass) -> ChannelAnswer {
    match method {
        AMQPClass::Queue(queue::AMQPMethod::DeclareOk(ok)) => ChannelAnswer::QueueDeclared {
            queue: ok.queue.to_string(),
            messages: ok.message_count,
            consumers: ok.consumer_count,
        },
        AMQPClass::Queue(queue::AMQPMethod::DeleteOk(ok)) => ChannelAnswer::Count(ok.message_count),
        _ => ChannelAnswer::Done,
    }
}
