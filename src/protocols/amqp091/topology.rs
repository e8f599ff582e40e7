//! The `exchange` and `queue` methods. Strips newlines from names, resolves the empty queue name, and passes the request to the broker.

use amq_protocol::protocol::exchange::{self, AMQPMethod as Exchange};
use amq_protocol::protocol::queue::{self, AMQPMethod as Queue};

use super::channel::{Channel, Continuation, unimplemented};
use super::core::{Core, IntoClass, error};
use super::{BindingRequest, ChannelRequest, ExchangeDeclaration, QueueDeclaration};
use leveret_amqp::{AMQPClass, ProtocolError, ReplyCode, ShortString};

/// Silently removes CR and LF from a name, as RabbitMQ does.
fn strip_newlines(name: ShortString) -> String {
    let mut name = String::from(name);
    name.retain(|c| !matches!(c, '\r' | '\n'));
    name
}

fn reply(no_wait: bool, ok: impl IntoClass) -> Continuation {
    Continuation::Reply((!no_wait).then(|| ok.class()))
}

impl Channel {
    /// Resolves a queue name. An empty name means the queue that was last declared on the channel.
    pub(super) fn resolve_queue_name(&self, name: String) -> Result<String, ProtocolError> {
        if !name.is_empty() {
            return Ok(name);
        }
        self.last_queue
            .clone()
            .ok_or_else(|| error(ReplyCode::NotFound, "no previously declared queue"))
    }

    pub(super) fn exchange(
        &mut self,
        core: &mut Core,
        method: Exchange,
        ids: (u16, u16),
    ) -> Result<(), ProtocolError> {
        let (request, continuation) = match method {
            Exchange::Declare(m) => (
                ChannelRequest::DeclareExchange(ExchangeDeclaration {
                    exchange: strip_newlines(m.exchange),
                    kind: m.kind.into(),
                    passive: m.passive,
                    durable: m.durable,
                    auto_delete: m.auto_delete,
                    internal: m.internal,
                    arguments: m.arguments,
                }),
                reply(m.nowait, Exchange::DeclareOk(exchange::DeclareOk {})),
            ),
            Exchange::Delete(m) => (
                ChannelRequest::DeleteExchange {
                    exchange: strip_newlines(m.exchange),
                    if_unused: m.if_unused,
                },
                reply(m.nowait, Exchange::DeleteOk(exchange::DeleteOk {})),
            ),
            Exchange::Bind(m) => (
                ChannelRequest::BindExchange(BindingRequest {
                    source: strip_newlines(m.source),
                    destination: strip_newlines(m.destination),
                    routing_key: m.routing_key.into(),
                    arguments: m.arguments,
                }),
                reply(m.nowait, Exchange::BindOk(exchange::BindOk {})),
            ),
            Exchange::Unbind(m) => (
                ChannelRequest::UnbindExchange(BindingRequest {
                    source: strip_newlines(m.source),
                    destination: strip_newlines(m.destination),
                    routing_key: m.routing_key.into(),
                    arguments: m.arguments,
                }),
                reply(m.nowait, Exchange::UnbindOk(exchange::UnbindOk {})),
            ),
            Exchange::DeclareOk(_)
            | Exchange::DeleteOk(_)
            | Exchange::BindOk(_)
            | Exchange::UnbindOk(_) => return Err(unimplemented()),
        };
        self.send_request(core, request, continuation, ids);
        Ok(())
    }

    pub(super) fn queue(
        &mut self,
        core: &mut Core,
        method: Queue,
        ids: (u16, u16),
    ) -> Result<(), ProtocolError> {
        let (request, continuation) = match method {
            Queue::Declare(m) => (
                ChannelRequest::DeclareQueue(QueueDeclaration {
                    queue: strip_newlines(m.queue),
                    passive: m.passive,
                    durable: m.durable,
                    exclusive: m.exclusive,
                    auto_delete: m.auto_delete,
                    arguments: m.arguments,
                }),
                Continuation::DeclareQueue { no_wait: m.nowait },
            ),
            Queue::Bind(m) => (
                ChannelRequest::BindQueue(self.binding(
                    m.queue,
                    m.exchange,
                    m.routing_key,
                    m.arguments,
                )?),
                reply(m.nowait, Queue::BindOk(queue::BindOk {})),
            ),
            Queue::Unbind(m) => (
                ChannelRequest::UnbindQueue(self.binding(
                    m.queue,
                    m.exchange,
                    m.routing_key,
                    m.arguments,
                )?),
                Continuation::Reply(Some(AMQPClass::Queue(Queue::UnbindOk(queue::UnbindOk {})))),
            ),
            Queue::Purge(m) => (
                ChannelRequest::PurgeQueue {
                    queue: self.resolve_queue_name(m.queue.into())?,
                },
                Continuation::Purge { no_wait: m.nowait },
            ),
            Queue::Delete(m) => (
                ChannelRequest::DeleteQueue {
                    queue: self.resolve_queue_name(strip_newlines(m.queue))?,
                    if_unused: m.if_unused,
                    if_empty: m.if_empty,
                },
                Continuation::Delete {
                    no_wait: m.nowait,
                    cancels: Vec::new(),
                },
            ),
            Queue::DeclareOk(_)
            | Queue::BindOk(_)
            | Queue::UnbindOk(_)
            | Queue::PurgeOk(_)
            | Queue::DeleteOk(_) => return Err(unimplemented()),
        };
        self.send_request(core, request, continuation, ids);
        Ok(())
    }

    /// Builds a binding request. If both the queue and the routing key are empty, both default to the last declared queue. With an explicit
    /// queue, an empty key stays empty.
    fn binding(
        &self,
        queue: ShortString,
        exchange: ShortString,
        routing_key: ShortString,
        arguments: leveret_amqp::FieldTable,
    ) -> Result<BindingRequest, ProtocolError> {
        let queue = strip_newlines(queue);
        let shortcut = queue.is_empty();
        let destination = self.resolve_queue_name(queue)?;
        let mut routing_key = String::from(routing_key);
        if shortcut && routing_key.is_empty() {
            routing_key.clone_from(&destination);
        }
        Ok(BindingRequest {
            source: strip_newlines(exchange),
            destination,
            routing_key,
            arguments,
        })
    }
}
