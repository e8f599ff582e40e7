//! A channel's state, its pending request and the ordering of its commands.
//!
//! A command runs when no request is pending. Otherwise it waits in the backlog, which is bounded because the connection stops taking
//! input. Commands are implemented in the sibling modules, and answers are handled in `answer`.

use std::collections::VecDeque;

use amq_protocol::protocol::channel::{AMQPMethod as Class, CloseOk, Flow, FlowOk};
use bytes::Bytes;

use super::confirms::{Confirmation, Confirms};
use super::content::{AssembledCommand, Content, IncomingPublish};
use super::core::{Core, Failure, IntoClass, class_and_method_ids, error};
use super::publish::{self, PublishCheckError};
use super::tx::Transaction;
use super::unacked::Unacked;
use super::{ChannelRequest, PublishRequest, SettleOutcome};
use leveret_amqp::{AMQPClass, Method, ProtocolError, ReplyCode, encode};
use leveret_base::{ChannelId, ConsumerId, HashMap};

/// Overhead charged to a backlogged command on top of its wire size, because decoded tables are larger than encoded ones.
const COMMAND_BYTES: usize = 256;

/// The lifecycle phase of a channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChannelPhase {
    /// Commands run.
    Open,
    /// An error occurred. The broker is cleaning up, after which channel.close is sent. Commands are discarded.
    Failing,
    /// channel.close was sent. All commands except close and close-ok are discarded.
    AwaitingCloseOk,
}

/// The action to take when the pending request is answered.
#[derive(Debug)]
pub(super) enum Continuation {
    /// Send channel.open-ok.
    Open,
    /// Send this method, if any.
    Reply(Option<AMQPClass>),
    DeclareQueue {
        no_wait: bool,
    },
    Purge {
        no_wait: bool,
    },
    Delete {
        no_wait: bool,
        /// The basic.cancel methods for the channel's own consumers, which are sent after delete-ok.
        cancels: Vec<AMQPClass>,
    },
    Consume {
        no_wait: bool,
    },
    Get,
    /// Fail the publish with this error, unless the broker reports another one first.
    FailPublish(ProtocolError),
    /// Add the publish to the transaction.
    KeepPublish(Box<PublishRequest>),
    /// Send close-ok and free the channel number.
    CloseOk,
    /// Send channel.close.
    Close(ProtocolError, (u16, u16)),
    /// Run this method, now that the publishes before it have been admitted.
    Run(Box<Method>),
}

#[derive(Debug)]
pub(super) struct PendingChannelRequest {
    pub continuation: Continuation,
    pub ids: (u16, u16),
}

#[derive(Debug)]
pub(super) struct ChannelConsumer {
    pub tag: Bytes,
    pub no_ack: bool,
}

/// The consumer of `amq.rabbitmq.reply-to`.
#[derive(Debug)]
pub(super) struct ReplyConsumer {
    pub consumer: ConsumerId,
    pub token: String,
}

#[derive(Debug)]
pub(super) enum Mode {
    Plain,
    Confirm(Confirms),
    Tx(Transaction),
}

#[derive(Debug)]
pub(super) struct Channel {
    pub id: ChannelId,
    pub phase: ChannelPhase,
    pub content: Content,
    pub pending: Option<PendingChannelRequest>,
    /// The number of answers still to come for abandoned requests.
    pub stale_answers: u32,
    backlog: VecDeque<(AssembledCommand, usize)>,
    pub unacked: Unacked,
    pub consumers: HashMap<ConsumerId, ChannelConsumer>,
    pub tags: HashMap<String, ConsumerId>,
    pub reply: Option<ReplyConsumer>,
    pub last_queue: Option<String>,
    /// basic.qos global=false; 0 = unlimited.
    pub prefetch: u16,
    /// basic.qos global=true; 0 = none.
    pub global_prefetch: u16,
    pub mode: Mode,
    /// The client sent channel.close while the channel was failing. Its close-ok is sent after the broker's own close.
    pub client_close_pending: bool,
}

impl Channel {
    /// Creates a channel on receiving channel.open.
    pub fn open(id: ChannelId, core: &mut Core) -> Self {
        core.push_channel_request(id, ChannelRequest::Open);
        Self {
            id,
            phase: ChannelPhase::Open,
            content: Content::default(),
            pending: Some(PendingChannelRequest {
                continuation: Continuation::Open,
                ids: (20, 10),
            }),
            stale_answers: 0,
            backlog: VecDeque::new(),
            unacked: Unacked::default(),
            consumers: HashMap::default(),
            tags: HashMap::default(),
            reply: None,
            last_queue: None,
            prefetch: 0,
            global_prefetch: 0,
            mode: Mode::Plain,
            client_close_pending: false,
        }
    }

    /// Returns the list that holds back basic.cancel methods while the channel's own queue.delete is pending.
    pub fn held_cancels(&mut self) -> Option<&mut Vec<AMQPClass>> {
        match self
            .pending
            .as_mut()
            .map(|pending| &mut pending.continuation)
        {
            Some(Continuation::Delete { cancels, .. }) => Some(cancels),
            _ => None,
        }
    }

    /// Runs a command, or adds it to the backlog if a request is pending. `bytes` is its size on the wire.
    pub fn accept(
        &mut self,
        core: &mut Core,
        command: AssembledCommand,
        bytes: usize,
    ) -> Result<(), Failure> {
        if self.pending.is_some() {
            let body = match &command {
                AssembledCommand::Publish(incoming) => incoming.body.size,
                AssembledCommand::Method(_) => 0,
            };
            let charge = bytes + body + COMMAND_BYTES;
            core.backlog_bytes += charge;
            self.backlog.push_back((command, charge));
            return Ok(());
        }
        self.run(core, command)
    }

    /// Runs backlogged commands until one makes a request that needs an answer.
    pub fn run_backlog(&mut self, core: &mut Core) -> Result<(), Failure> {
        while self.pending.is_none() && self.phase == ChannelPhase::Open {
            let Some((command, charge)) = self.backlog.pop_front() else {
                break;
            };
            core.backlog_bytes -= charge;
            self.run(core, command)?;
        }
        Ok(())
    }

    /// Removes the backlog and releases the bytes charged for it.
    pub fn take_backlog(&mut self, core: &mut Core) -> VecDeque<(AssembledCommand, usize)> {
        core.backlog_bytes -= self.backlog.iter().map(|(_, charge)| charge).sum::<usize>();
        std::mem::take(&mut self.backlog)
    }

    /// Sends a request to the broker. The channel is busy until it is answered.
    pub fn send_request(
        &mut self,
        core: &mut Core,
        request: ChannelRequest,
        continuation: Continuation,
        ids: (u16, u16),
    ) {
        debug_assert!(self.pending.is_none());
        self.pending = Some(PendingChannelRequest { continuation, ids });
        core.push_channel_request(self.id, request);
    }

    fn run(&mut self, core: &mut Core, command: AssembledCommand) -> Result<(), Failure> {
        match command {
            AssembledCommand::Publish(incoming) => self
                .publish(core, incoming)
                .map_err(|error| (error, (60, 40))),
            // Responding to this method would imply that earlier publishes were admitted, so wait for them first.
            AssembledCommand::Method(method) if core.has_publishes() && !is_settlement(&method) => {
                let ids = class_and_method_ids(&method);
                let continuation = Continuation::Run(Box::new(method));
                self.send_request(core, ChannelRequest::Pass, continuation, ids);
                Ok(())
            }
            AssembledCommand::Method(method) => self.run_method(core, method),
        }
    }

    pub(super) fn run_method(&mut self, core: &mut Core, method: Method) -> Result<(), Failure> {
        let ids = class_and_method_ids(&method);
        self.method(core, method, ids).map_err(|error| (error, ids))
    }

    /// Validates a publish and passes it to the broker.
    #[inline]
    pub fn publish(
        &mut self,
        core: &mut Core,
        incoming: IncomingPublish,
    ) -> Result<(), ProtocolError> {
        let token = self.reply.as_ref().map(|reply| reply.token.as_str());
        let mut request = match publish::check(incoming, token, core) {
            Ok(request) => request,
            Err(PublishCheckError::Immediate(error)) => return Err(error),
            Err(PublishCheckError::AfterAuthorization(request, error)) => {
                let continuation = Continuation::FailPublish(error);
                self.send_request(
                    core,
                    ChannelRequest::CheckPublish(request),
                    continuation,
                    (60, 40),
                );
                return Ok(());
            }
        };
        match &mut self.mode {
            Mode::Plain => {}
            Mode::Confirm(confirms) => request.confirm = Some(confirms.next_number()),
            Mode::Tx(transaction) => {
                request.confirm = Some(transaction.next_index());
                let request = Box::new(request);
                let continuation = Continuation::KeepPublish(request.clone());
                self.send_request(
                    core,
                    ChannelRequest::CheckPublish(request),
                    continuation,
                    (60, 40),
                );
                return Ok(());
            }
        }
        core.push_channel_request(self.id, ChannelRequest::Publish(request));
        Ok(())
    }

    fn method(
        &mut self,
        core: &mut Core,
        method: Method,
        ids: (u16, u16),
    ) -> Result<(), ProtocolError> {
        use SettleOutcome::{Ack, Reject, Requeue, RequeueFailed};
        match method {
            Method::Ack {
                delivery_tag,
                multiple,
            } => self.settle(core, delivery_tag, multiple, Ack),
            Method::Nack {
                delivery_tag,
                multiple,
                requeue,
            } => {
                let outcome = if requeue { Requeue } else { Reject };
                self.settle(core, delivery_tag, multiple, outcome)
            }
            Method::Reject {
                delivery_tag,
                requeue,
            } => {
                let outcome = if requeue { RequeueFailed } else { Reject };
                self.settle(core, delivery_tag, false, outcome)
            }
            Method::Get { queue, no_ack } => self.get(core, &queue, no_ack),
            Method::Qos {
                prefetch_size,
                prefetch_count,
                global,
            } => self.qos(core, prefetch_size, prefetch_count, global),
            Method::Publish(_) => Err(error(ReplyCode::InternalError, "")),
            // RabbitMQ decodes basic.credit and its responses (left over from its AMQP 1.0 plugin), but does not implement them.
            Method::Unknown {
                class_id: 60,
                method_id: 200..=202,
            } => Err(unimplemented()),
            Method::Unknown { .. } => Err(error(ReplyCode::CommandInvalid, "unknown method")),
            Method::Other(class) => match *class {
                AMQPClass::Channel(method) => self.channel_class(core, method),
                AMQPClass::Exchange(method) => self.exchange(core, method, ids),
                AMQPClass::Queue(method) => self.queue(core, method, ids),
                AMQPClass::Basic(method) => self.basic(core, method),
                AMQPClass::Confirm(method) => self.confirm_class(core, &method),
                AMQPClass::Tx(method) => self.tx(core, &method),
                AMQPClass::Access(method) => self.access(core, &method),
                AMQPClass::Connection(_) => Err(unimplemented()),
            },
        }
    }

    /// Handles a method of the `channel` class.
    fn channel_class(&mut self, core: &mut Core, method: Class) -> Result<(), ProtocolError> {
        match method {
            Class::Open(_) => Err(error(ReplyCode::ChannelError, "second 'channel.open' seen")),
            Class::Flow(Flow { active: true }) => {
                core.send(self.id, &Class::FlowOk(FlowOk { active: true }).class());
                Ok(())
            }
            Class::Flow(_) => Err(error(ReplyCode::NotImplemented, "active=false")),
            Class::Close(_) => {
                self.flush_confirms(core);
                self.consumers.clear();
                self.tags.clear();
                self.send_request(core, ChannelRequest::Close, Continuation::CloseOk, (20, 40));
                Ok(())
            }
            Class::OpenOk(_) | Class::FlowOk(_) | Class::CloseOk(_) => Err(unimplemented()),
        }
    }

    /// Fails the channel for an error found after its method was processed. Later requests that have not been polled are dropped.
    pub fn fail_late(&mut self, core: &mut Core, error: ProtocolError, ids: (u16, u16)) {
        let dropped = core.drop_channel_requests(self.id);
        if let Some(pending) = self.pending.take() {
            self.stale_answers += u32::from(!dropped);
            self.client_close_pending |= matches!(pending.continuation, Continuation::Run(method) if is_channel_close(&method));
        }
        self.fail(core, error, ids);
    }

    /// Stops the channel after an error that closes the whole connection, so that the connection does not wait for it.
    pub fn abandon(&mut self, core: &mut Core) {
        let dropped = core.drop_channel_requests(self.id);
        if self.pending.take().is_some() && !dropped {
            self.stale_answers += 1;
        }
        self.take_backlog(core);
        self.phase = ChannelPhase::Failing;
    }

    /// Closes the channel because of an error. The broker cleans up before channel.close is sent.
    pub fn fail(&mut self, core: &mut Core, error: ProtocolError, ids: (u16, u16)) {
        tracing::info!(channel = self.id.0, %error, "closing channel after an error");
        self.flush_confirms(core);
        let dropped = self.take_backlog(core);
        self.client_close_pending |= (dropped.iter())
            .any(|(command, _)| matches!(command, AssembledCommand::Method(method) if is_channel_close(method)));
        self.phase = ChannelPhase::Failing;
        // Drop all state except partial content, which must still be read to its end.
        self.unacked = Unacked::default();
        self.consumers = HashMap::default();
        self.tags = HashMap::default();
        self.reply = None;
        self.mode = Mode::Plain;
        self.send_request(
            core,
            ChannelRequest::Close,
            Continuation::Close(error, ids),
            ids,
        );
    }

    /// Handles a command that arrived after the channel failed. Returns whether the channel is now fully closed.
    pub fn discard(&mut self, core: &mut Core, command: &AssembledCommand) -> bool {
        let AssembledCommand::Method(Method::Other(class)) = command else {
            return false;
        };
        match (&**class, self.phase) {
            (AMQPClass::Channel(Class::Close(_)), ChannelPhase::AwaitingCloseOk) => {
                core.send(self.id, &Class::CloseOk(CloseOk {}).class());
                false
            }
            (AMQPClass::Channel(Class::Close(_)), _) => {
                // The client closed the channel before it learned of the error. Report the error first.
                self.client_close_pending = true;
                false
            }
            (AMQPClass::Channel(Class::CloseOk(_)), ChannelPhase::AwaitingCloseOk) => true,
            _ => false,
        }
    }

    /// Sends the publisher confirms (acks and nacks) accumulated since the last call.
    pub fn flush_confirms(&mut self, core: &mut Core) {
        if let Mode::Confirm(confirms) = &mut self.mode
            && confirms.is_dirty()
        {
            let (id, output) = (self.id, &mut core.io.output.bytes);
            confirms.flush(|confirmation| match confirmation {
                Confirmation::Ack { number, multiple } => {
                    encode::ack(output, id, number, multiple);
                }
                Confirmation::Nack { number, multiple } => {
                    encode::nack(output, id, number, multiple, true);
                }
            });
        }
    }
}

/// Whether the method is a settlement. Settlements have no response, and apply even if earlier publishes fail.
fn is_settlement(method: &Method) -> bool {
    matches!(
        method,
        Method::Ack { .. } | Method::Nack { .. } | Method::Reject { .. }
    )
}

fn is_channel_close(method: &Method) -> bool {
    matches!(method, Method::Other(class) if matches!(**class, AMQPClass::Channel(Class::Close(_))))
}

/// Returns the error for a method that only a server may send, or that does not belong on this channel.
pub(super) fn unimplemented() -> ProtocolError {
    error(ReplyCode::CommandInvalid, "unimplemented method")
}
