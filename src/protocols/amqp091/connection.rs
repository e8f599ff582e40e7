//! The `Session` type: connection state, input flow control and frame dispatch.

use std::collections::VecDeque;
use std::sync::Arc;

use amq_protocol::protocol::channel::AMQPMethod as ChannelClass;
use amq_protocol::protocol::connection::{AMQPMethod as Class, Blocked, Unblocked};
use bytes::BytesMut;

use super::channel::{Channel, ChannelPhase, Mode};
use super::channels::Channels;
use super::content::{AssembledCommand, ChannelFrame, Content, IncomingPublish};
use super::core::{Core, Failure, IntoClass, ZERO, class_and_method_ids, error, to_short_string};
use super::{Body, ChannelRequest, PublishRun, Request, SessionConfig};
use leveret_amqp::{AMQPClass, FieldTable, Frame, FrameDecoder, Method, ReplyCode};
use leveret_base::{ChannelId, Millis};
use leveret_transport::HalfRead;

const EXPECTED_METHOD_FRAME: &str = "expected method frame, got non method frame instead";

/// The lifecycle state of a connection.
#[derive(Debug)]
pub(super) enum SessionState {
    /// Waiting for the protocol header.
    Header,
    /// connection.start was sent.
    Starting,
    /// The broker is checking the login.
    LoggingIn,
    /// connection.tune was sent.
    Tuning,
    /// Tuned; connection.open is expected.
    Tuned,
    /// The broker is opening the vhost.
    Opening,
    Running,
    /// The client sent close (`None`) or an error occurred (`Some`). Channels are finishing the commands that they have already received.
    Finishing(Option<Failure>),
    /// The broker is cleaning up. Afterwards the session sends close (`Some`), or close-ok for the client's close (`None`).
    Closing(Option<Failure>),
    /// connection.close was sent.
    AwaitingCloseOk,
    /// The handshake failed before the client could understand a close frame. Nothing is sent, and the socket is closed after a delay.
    DelayingClose,
    /// The socket is to be closed.
    Closed,
}

/// A connection-level request that awaits its answer. Answers arrive in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PendingConnectionRequest {
    Login,
    Open,
    UpdateSecret,
    Close,
}

/// The client's properties and capabilities, from start-ok.
#[derive(Debug, Default)]
pub(super) struct ClientInfo {
    pub properties: Arc<FieldTable>,
    pub name: Option<String>,
    pub blocked_notify: bool,
    pub authentication_failure_close: bool,
}

/// The AMQP protocol state machine of one client connection.
#[derive(Debug)]
pub struct Session {
    pub(super) core: Core,
    pub(super) channels: Channels,
    pub(super) decoder: FrameDecoder,
    pub(super) state: SessionState,
    pub(super) pending: VecDeque<PendingConnectionRequest>,
    pub(super) client: ClientInfo,
    /// The SASL mechanism that the client chose.
    pub(super) mechanism: String,
    /// Negotiated; 0 = no limit.
    pub(super) channel_max: u16,
    pub(super) heartbeat: Millis,
    /// Frame boundaries were lost after a decode error, so input is read and discarded.
    pub(super) framing_lost: bool,
    /// The broker is shutting down.
    pub(super) stopping: bool,
    pub(super) close_reason: Option<String>,
    /// Channels with confirms to flush.
    pub(super) dirty: Vec<ChannelId>,
    alarm: Option<String>,
    /// The connection sent content during a resource alarm. Nothing is read until the alarm clears.
    pub(super) blocked: bool,
    /// Whether a channel may have a part of a body. This saves a search of all channels for each read.
    may_have_partial_bodies: bool,
    /// The channel of the last frame, if its message is incomplete. No other channel has a part of a body in the input's buffers.
    assembling: Option<ChannelId>,
}

impl Session {
    /// Creates the session of a newly accepted connection, which waits for the protocol header.
    #[must_use]
    pub fn new(config: Arc<SessionConfig>) -> Self {
        Self {
            decoder: FrameDecoder::new(config.frame_max_initial),
            core: Core::new(config),
            channels: Channels::default(),
            state: SessionState::Header,
            pending: VecDeque::new(),
            client: ClientInfo::default(),
            mechanism: String::new(),
            channel_max: 0,
            heartbeat: Millis(0),
            framing_lost: false,
            stopping: false,
            close_reason: None,
            dirty: Vec::new(),
            alarm: None,
            blocked: false,
            may_have_partial_bodies: false,
            assembling: None,
        }
    }

    /// Consumes complete frames from the front of `input` while [`Self::wants_input`] is true. The caller must pass the remainder again,
    /// with any new bytes appended, when the session next wants input.
    pub fn handle_input(&mut self, input: &mut BytesMut) {
        while self.wants_input() && !input.is_empty() {
            if self.framing_lost || matches!(self.state, SessionState::DelayingClose) {
                input.clear();
                return;
            }
            if matches!(self.state, SessionState::Header) {
                if !self.read_protocol_header(input) {
                    return;
                }
                continue;
            }
            match self.try_fast_publish(input) {
                Ok(false) => {}
                Ok(true) => continue,
                Err(failure) => {
                    self.fail(failure);
                    continue;
                }
            }
            let before = input.len();
            match self.decoder.decode(input) {
                Ok(Some(frame)) => {
                    let bytes = before - input.len();
                    if let Err(failure) = self.handle_frame(frame, bytes) {
                        self.fail(failure);
                    }
                }
                Ok(None) => return,
                Err(error) => {
                    self.framing_lost = true;
                    let failure = (error, self.decoder.failed_method());
                    let failure = self.misplaced_header().unwrap_or(failure);
                    self.fail(failure);
                }
            }
        }
    }

    /// Fast path: consumes all three frames of a publish, and any matching publishes after it, if they are complete and their channel is
    /// idle. Returns whether it did. The result is the same as decoding frame by frame.
    fn try_fast_publish(&mut self, input: &mut BytesMut) -> Result<bool, Failure> {
        let is_running = matches!(self.state, SessionState::Running);
        if !is_running || self.alarm.is_some() || self.assembling.is_some() {
            return Ok(false);
        }
        let Some(complete) = self.decoder.peek_publish(input) else {
            return Ok(false);
        };
        let id = complete.channel;
        let Some(channel) = self.channels.get_open(id) else {
            return Ok(false);
        };
        if channel.pending.is_some() || !matches!(channel.content, Content::Method) {
            return Ok(false);
        }
        let config = &self.core.config;
        if !matches!(channel.mode, Mode::Tx(_))
            && !config.stamps.rewrites_publishes()
            && let Some(plain) =
                self.decoder
                    .take_plain_publishes(complete, config.max_message_size, input)
        {
            let confirm = match &mut channel.mode {
                Mode::Confirm(confirms) => Some(confirms.next_numbers(plain.count)),
                _ => None,
            };
            self.core
                .push_channel_request(id, ChannelRequest::Publishes(PublishRun { plain, confirm }));
            return Ok(true);
        }
        let (publish, properties, body) = complete.take(input);
        let incoming = IncomingPublish {
            publish,
            properties,
            size: body.len() as u64,
            body: Body {
                size: body.len(),
                parts: [body].into(),
            },
        };
        if let Err(error) = channel.publish(&mut self.core, incoming) {
            self.handle_channel_error(id, Err((error, (60, 40))))?;
        }
        Ok(true)
    }

    /// Whether the session accepts more input. It does not while a connection-level request is pending, an alarm blocks it, channel
    /// backlogs are full, or too many requests are unpolled.
    #[must_use]
    pub fn wants_input(&self) -> bool {
        match self.state {
            _ if self.is_closed() => false,
            SessionState::Header
            | SessionState::Starting
            | SessionState::Tuning
            | SessionState::Tuned
            | SessionState::AwaitingCloseOk
            | SessionState::DelayingClose => true,
            SessionState::Running => {
                !self.blocked && self.pending.is_empty() && self.core.has_room()
            }
            SessionState::LoggingIn
            | SessionState::Opening
            | SessionState::Finishing(_)
            | SessionState::Closing(_)
            | SessionState::Closed => false,
        }
    }

    /// Returns the sizes of the bodies that have begun to arrive.
    pub(super) fn partial_bodies(&mut self) -> HalfRead {
        let mut all = HalfRead::default();
        if self.may_have_partial_bodies {
            for one in self
                .channels
                .iter()
                .filter_map(|one| one.content.half_read())
            {
                all.received += one.received;
                all.expected += one.expected;
            }
            self.may_have_partial_bodies = all.received > 0;
        }
        all
    }

    /// Copies what an incomplete message has of the input's buffers.
    pub(super) fn release_input(&mut self) {
        if let Some(channel) = self.assembling.take().and_then(|id| self.channels.get(id)) {
            channel.content.release_input();
        }
    }

    /// Raises (`Some`, with a reason such as `low on memory`) or clears the resource alarm. A connection is blocked only once it sends
    /// content, and gets connection.blocked if it supports that.
    pub fn set_blocked(&mut self, reason: Option<&str>) {
        self.alarm = reason.map(str::to_owned);
        if self.alarm.is_some() || !std::mem::take(&mut self.blocked) {
            return;
        }
        self.core.io.timers.received();
        if self.client.blocked_notify && matches!(self.state, SessionState::Running) {
            let unblocked = Class::Unblocked(Unblocked {});
            self.core.send(ZERO, &unblocked.class());
        }
    }

    /// Returns the next request for the broker. After every call that passes input or an answer, poll until `None` and then offer the
    /// remaining input again.
    pub fn take_request(&mut self) -> Option<Request> {
        self.core.poll()
    }

    fn handle_frame(&mut self, frame: Frame, bytes: usize) -> Result<(), Failure> {
        match frame {
            Frame::Body { channel, .. } if self.assembling == Some(channel) => {
                self.assembling = None
            }
            _ => self.release_input(),
        }
        let (channel, part) = match frame {
            Frame::Heartbeat { channel: ZERO } => return Ok(()),
            Frame::Heartbeat { channel } => {
                let text = format!("type 8, heartbeat frame on channel {channel}");
                return self.unexpected(&text);
            }
            Frame::Method {
                channel: ZERO,
                method,
            } => return self.connection_method(method),
            Frame::Method { channel, method } => (channel, ChannelFrame::Method(method)),
            Frame::Header { channel, header } => (channel, ChannelFrame::Header(header)),
            Frame::Body { channel, body } => (channel, ChannelFrame::Body(body)),
        };
        if channel == ZERO {
            let kind = match part {
                ChannelFrame::Header(_) => 2,
                _ => 3,
            };
            return self.unexpected(&format!("type {kind}, content frame on channel 0"));
        }
        if !matches!(self.state, SessionState::Running) {
            return self.unexpected("channel frame before connection.open-ok");
        }
        let content = !matches!(part, ChannelFrame::Method(_));
        self.handle_channel_frame(channel, part, bytes)?;
        if content {
            self.block_if_alarmed();
        }
        Ok(())
    }

    /// Returns the error for an undecodable content header that arrived where a method was expected. That error takes precedence over the
    /// decode error.
    fn misplaced_header(&mut self) -> Option<Failure> {
        let id = self.decoder.failed_header()?;
        let expects_method = |channel: &mut Channel| matches!(channel.content, Content::Method);
        if id == ZERO || !self.channels.get(id).is_none_or(expects_method) {
            return None;
        }
        self.unexpected(EXPECTED_METHOD_FRAME).err()
    }

    /// Fails with 505 UNEXPECTED_FRAME, unless close was already sent, after which any frame is tolerated.
    fn unexpected(&self, text: &str) -> Result<(), Failure> {
        if matches!(self.state, SessionState::AwaitingCloseOk) {
            return Ok(());
        }
        Err((error(ReplyCode::UnexpectedFrame, text), (0, 0)))
    }

    pub(super) fn block_if_alarmed(&mut self) {
        let Some(reason) = self.alarm.as_ref().filter(|_| !self.blocked) else {
            return;
        };
        self.blocked = true;
        if self.client.blocked_notify && matches!(self.state, SessionState::Running) {
            let blocked = Class::Blocked(Blocked {
                reason: to_short_string(reason),
            });
            self.core.send(ZERO, &blocked.class());
        }
    }

    fn handle_channel_frame(
        &mut self,
        id: ChannelId,
        part: ChannelFrame,
        bytes: usize,
    ) -> Result<(), Failure> {
        let Some(channel) = self.channels.get(id) else {
            return match part {
                ChannelFrame::Method(method) => self.handle_unopened_channel(id, &method),
                _ if self.channels.was_just_closed(id, self.core.now()) => Ok(()),
                _ => self.unexpected(EXPECTED_METHOD_FRAME),
            };
        };
        let keep_max = match channel.phase {
            ChannelPhase::Open => self.core.config.max_message_size,
            ChannelPhase::Failing | ChannelPhase::AwaitingCloseOk => 0,
        };
        let ids = match channel.content {
            Content::Method => (0, 0),
            Content::Header(_) | Content::Body(_) => (60, 40),
        };
        match channel.content.take(part, keep_max) {
            Ok(Some(command)) => self.handle_command(id, command, bytes),
            Ok(None) => {
                (self.may_have_partial_bodies, self.assembling) = (true, Some(id));
                Ok(())
            }
            Err(error) => Err((error, ids)),
        }
    }

    /// Handles a complete command for a channel, which need not be open.
    pub(super) fn handle_command(
        &mut self,
        id: ChannelId,
        command: AssembledCommand,
        bytes: usize,
    ) -> Result<(), Failure> {
        let Some(channel) = self.channels.get(id) else {
            return match command {
                AssembledCommand::Method(method) => self.handle_unopened_channel(id, &method),
                AssembledCommand::Publish(_) => Err((expected_open(), (60, 40))),
            };
        };
        if channel.phase != ChannelPhase::Open {
            if channel.discard(&mut self.core, &command) {
                self.channels.close_acknowledged(id, self.core.now());
            }
            return Ok(());
        }
        let done = channel.accept(&mut self.core, command, bytes);
        self.handle_channel_error(id, done)
    }

    /// Handles a method on a channel that is not open, where only channel.open is valid.
    fn handle_unopened_channel(&mut self, id: ChannelId, method: &Method) -> Result<(), Failure> {
        let open = matches!(method, Method::Other(class)
            if matches!(**class, AMQPClass::Channel(ChannelClass::Open(_))));
        if !open && self.channels.was_just_closed(id, self.core.now()) {
            if matches!(method, Method::Other(class)
                if matches!(**class, AMQPClass::Channel(ChannelClass::Close(_))))
            {
                // The client waits for this response.
                let close_ok = amq_protocol::protocol::channel::CloseOk {};
                self.core.send(id, &ChannelClass::CloseOk(close_ok).class());
            }
            return Ok(());
        }
        if !open {
            return Err((expected_open(), class_and_method_ids(method)));
        }
        let (count, max) = (self.channels.len(), usize::from(self.channel_max));
        if max != 0 && count >= max {
            let text = format!(
                "number of channels opened ({count}) has reached the negotiated channel_max ({max})"
            );
            return Err((error(ReplyCode::NotAllowed, text), (20, 10)));
        }
        self.channels.insert(Channel::open(id, &mut self.core));
        Ok(())
    }

    /// Closes the channel on a soft error. A hard error is returned, so that it closes the connection.
    pub(super) fn handle_channel_error(
        &mut self,
        id: ChannelId,
        result: Result<(), Failure>,
    ) -> Result<(), Failure> {
        match result {
            Err((error, ids)) if !error.code.is_hard() => {
                if let Some(channel) = self.channels.get(id) {
                    channel.fail(&mut self.core, error, ids);
                }
                Ok(())
            }
            Err(hard) => {
                if let Some(channel) = self.channels.get(id) {
                    channel.abandon(&mut self.core);
                }
                Err(hard)
            }
            Ok(()) => Ok(()),
        }
    }

    /// Whether the socket should be closed once the output is flushed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.core.io.closed.is_some()
    }

    /// Returns the reason that the connection failed, for the log, or `None` if the client closed it.
    #[must_use]
    pub fn close_reason(&self) -> Option<&str> {
        self.close_reason.as_deref()
    }

    /// The client's `connection_name`.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.client.name.as_deref()
    }

    /// Channels open, or waiting for their close-ok.
    #[cfg(test)]
    pub fn channel_count(&self) -> usize {
        self.channels.len()
    }
}

fn expected_open() -> leveret_amqp::ProtocolError {
    error(ReplyCode::ChannelError, "expected 'channel.open'")
}
