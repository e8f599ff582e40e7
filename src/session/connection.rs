//! The connection as a whole: its state, its input gate, and which part of the session a frame is for.

use std::collections::VecDeque;
use std::sync::Arc;

use amq_protocol::protocol::channel::AMQPMethod as ChannelClass;
use amq_protocol::protocol::connection::{AMQPMethod as Class, Blocked, Unblocked};
use bytes::BytesMut;

use super::channel::{Channel, Mode, Stage};
use super::channels::Channels;
use super::content::{Assembled, ChannelFrame, Content, Incoming};
use super::core::{Core, Failure, IntoClass, error, ids, short};
use super::timers::Timers;
use super::{Body, ChannelRequest, PublishRun, Request, SessionConfig};
use leveret_amqp::{AMQPClass, FieldTable, Frame, FrameDecoder, Method, ReplyCode};
use leveret_base::{ChannelId, Millis};

const ZERO: ChannelId = ChannelId(0);

const METHOD_DUE: &str = "expected method frame, got non method frame instead";

/// Where the connection is in its life (§3.8).
#[derive(Debug)]
pub(super) enum SessionState {
    /// Nothing but bytes of the protocol header yet.
    Header,
    /// connection.start is out.
    Starting,
    /// The broker checks the login.
    LoggingIn,
    /// connection.tune is out.
    Tuning,
    /// Tuned; connection.open is expected.
    Tuned,
    /// The broker opens the vhost.
    Opening,
    Running,
    /// The client has asked to close (`None`), or an error ends the connection: what its channels were told before comes to
    /// its end first.
    Finishing(Option<Failure>),
    /// The broker tidies up; then close goes out (`Some`), or close-ok to the client's close (`None`).
    Closing(Option<Failure>),
    /// connection.close is out.
    AwaitingCloseOk,
    /// Failed before a close frame would be understood: silent until the brake ends.
    Braking,
    /// The socket is to be closed.
    Closed,
}

/// A connection-level request whose answer is to come. Answers come in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AwaitedByConnection {
    Login,
    Open,
    UpdateSecret,
    Close,
}

/// What the client said of itself.
#[derive(Debug, Default)]
pub(super) struct ClientInfo {
    pub properties: Arc<FieldTable>,
    pub name: Option<String>,
    pub blocked_notify: bool,
    pub authentication_failure_close: bool,
}

/// One client connection's protocol machine.
#[derive(Debug)]
pub struct Session {
    pub(super) core: Core,
    pub(super) channels: Channels,
    pub(super) decoder: FrameDecoder,
    pub(super) state: SessionState,
    pub(super) asked: VecDeque<AwaitedByConnection>,
    pub(super) timers: Timers,
    pub(super) client: ClientInfo,
    /// By which SASL mechanism the client logs in.
    pub(super) mechanism: String,
    /// Negotiated; 0 = no limit.
    pub(super) channel_max: u16,
    pub(super) heartbeat: Millis,
    /// Frames cannot be told apart any more: input is read and dropped.
    pub(super) deaf: bool,
    /// The broker stops.
    pub(super) stopping: bool,
    pub(super) close_reason: Option<String>,
    pub(super) abandoned: bool,
    pub(super) linger: Option<Millis>,
    /// Channels with confirms to flush.
    pub(super) dirty: Vec<ChannelId>,
    alarm: Option<String>,
    /// The alarm met content of this connection: nothing is read until it ends.
    pub(super) blocked: bool,
}

impl Session {
    /// A connection just accepted, waiting for the protocol header.
    #[must_use]
    pub fn new(config: Arc<SessionConfig>, now: Millis) -> Self {
        Self {
            timers: Timers::new(now.plus(config.handshake_timeout)),
            decoder: FrameDecoder::new(config.frame_max_initial),
            core: Core::new(config, now),
            channels: Channels::default(),
            state: SessionState::Header,
            asked: VecDeque::new(),
            client: ClientInfo::default(),
            mechanism: String::new(),
            channel_max: 0,
            heartbeat: Millis(0),
            deaf: false,
            stopping: false,
            close_reason: None,
            abandoned: false,
            linger: None,
            dirty: Vec::new(),
            alarm: None,
            blocked: false,
        }
    }

    /// Takes complete frames from the front of `input` while [`Self::wants_input`]; what is left must be given again,
    /// with more behind it, once it does.
    pub fn handle_input(&mut self, input: &mut BytesMut, now: Millis) {
        self.core.now = now;
        while self.wants_input() && !input.is_empty() {
            if self.deaf || matches!(self.state, SessionState::Braking) {
                input.clear();
                return;
            }
            if matches!(self.state, SessionState::Header) {
                if !self.protocol_header(input) {
                    return;
                }
                continue;
            }
            match self.whole_publish(input) {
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
                    if let Err(failure) = self.frame(frame, bytes) {
                        self.fail(failure);
                    }
                }
                Ok(None) => return,
                Err(error) => {
                    self.deaf = true;
                    let failure = (error, self.decoder.failed_method());
                    let failure = self.misplaced_header().unwrap_or(failure);
                    self.fail(failure);
                }
            }
        }
    }

    /// Takes the three frames of a publish in one step, and those of its like behind it, if they are all there and their channel is
    /// free; whether it did. Frame by frame the same comes of them.
    fn whole_publish(&mut self, input: &mut BytesMut) -> Result<bool, Failure> {
        if !matches!(self.state, SessionState::Running) || self.alarm.is_some() {
            return Ok(false);
        }
        let Some(whole) = self.decoder.whole_publish(input) else {
            return Ok(false);
        };
        let id = whole.channel;
        let Some(channel) = self.channels.open(id) else {
            return Ok(false);
        };
        if channel.asked.is_some() || !matches!(channel.content, Content::Method) {
            return Ok(false);
        }
        let config = &self.core.config;
        if !matches!(channel.mode, Mode::Tx(_))
            && !config.stamps.rewrite_publishes()
            && let Some(plain) = self
                .decoder
                .plain_publishes(whole, config.max_message_size, input)
        {
            let confirm = match &mut channel.mode {
                Mode::Confirm(confirms) => Some(confirms.numbers(plain.count)),
                _ => None,
            };
            self.core
                .ask_channel(id, ChannelRequest::Publishes(PublishRun { plain, confirm }));
            return Ok(true);
        }
        let (publish, properties, body) = whole.take(input);
        let incoming = Incoming {
            publish,
            properties,
            size: body.len() as u64,
            body: Body {
                size: body.len(),
                parts: [body].into(),
            },
        };
        if let Err(error) = channel.publish(&mut self.core, incoming) {
            self.soften(id, Err((error, (60, 40))))?;
        }
        Ok(true)
    }

    /// Whether more input would be taken: not while an answer at connection level is awaited, the alarm blocks a
    /// publisher, busy channels hold too much, or too many requests wait to be polled.
    #[must_use]
    pub fn wants_input(&self) -> bool {
        match self.state {
            SessionState::Header
            | SessionState::Starting
            | SessionState::Tuning
            | SessionState::Tuned
            | SessionState::AwaitingCloseOk
            | SessionState::Braking => true,
            SessionState::Running => !self.blocked && self.asked.is_empty() && self.core.has_room(),
            SessionState::LoggingIn
            | SessionState::Opening
            | SessionState::Finishing(_)
            | SessionState::Closing(_)
            | SessionState::Closed => false,
        }
    }

    /// Raises (`Some`: `low on memory` …) or clears the resource alarm. Only a connection that sends content is
    /// stopped by it, and told if it can take that (§3.6).
    pub fn set_blocked(&mut self, reason: Option<&str>) {
        self.alarm = reason.map(str::to_owned);
        if self.alarm.is_some() || !std::mem::take(&mut self.blocked) {
            return;
        }
        self.timers.received();
        if self.client.blocked_notify && matches!(self.state, SessionState::Running) {
            let unblocked = Class::Unblocked(Unblocked {});
            self.core.send(ZERO, &unblocked.class());
        }
    }

    /// The next thing to do. Poll until `None` after every call that takes input or an answer, then offer the rest
    /// of the input again.
    pub fn poll_request(&mut self) -> Option<Request> {
        self.core.poll()
    }

    fn frame(&mut self, frame: Frame, bytes: usize) -> Result<(), Failure> {
        let (channel, piece) = match frame {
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
            let kind = match piece {
                ChannelFrame::Header(_) => 2,
                _ => 3,
            };
            return self.unexpected(&format!("type {kind}, content frame on channel 0"));
        }
        if !matches!(self.state, SessionState::Running) {
            return self.unexpected("channel frame before connection.open-ok");
        }
        let content = !matches!(piece, ChannelFrame::Method(_));
        self.channel_frame(channel, piece, bytes)?;
        if content {
            self.obey_alarm();
        }
        Ok(())
    }

    /// A content header that cannot be read: where a method is due, that is the fault.
    fn misplaced_header(&mut self) -> Option<Failure> {
        let id = self.decoder.failed_header()?;
        let due = |channel: &mut Channel| matches!(channel.content, Content::Method);
        if id == ZERO || !self.channels.get(id).is_none_or(due) {
            return None;
        }
        self.unexpected(METHOD_DUE).err()
    }

    /// 505; but once close is out any frame may come.
    fn unexpected(&self, text: &str) -> Result<(), Failure> {
        if matches!(self.state, SessionState::AwaitingCloseOk) {
            return Ok(());
        }
        Err((error(ReplyCode::UnexpectedFrame, text), (0, 0)))
    }

    fn obey_alarm(&mut self) {
        let Some(reason) = &self.alarm else { return };
        self.blocked = true;
        if self.client.blocked_notify && matches!(self.state, SessionState::Running) {
            let blocked = Class::Blocked(Blocked {
                reason: short(reason),
            });
            self.core.send(ZERO, &blocked.class());
        }
    }

    fn channel_frame(
        &mut self,
        id: ChannelId,
        piece: ChannelFrame,
        bytes: usize,
    ) -> Result<(), Failure> {
        let Some(channel) = self.channels.get(id) else {
            return match piece {
                ChannelFrame::Method(method) => self.unopened(id, &method),
                _ if self.channels.was_just_closed(id, self.core.now) => Ok(()),
                _ => self.unexpected(METHOD_DUE),
            };
        };
        let keep_max = match channel.stage {
            Stage::Open => self.core.config.max_message_size,
            Stage::Failing | Stage::AwaitingCloseOk => 0,
        };
        let ids = match channel.content {
            Content::Method => (0, 0),
            Content::Header(_) | Content::Body(_) => (60, 40),
        };
        match channel.content.take(piece, keep_max) {
            Ok(Some(command)) => self.command(id, command, bytes),
            Ok(None) => Ok(()),
            Err(error) => Err((error, ids)),
        }
    }

    /// A complete command for a channel, open or not.
    pub(super) fn command(
        &mut self,
        id: ChannelId,
        command: Assembled,
        bytes: usize,
    ) -> Result<(), Failure> {
        let Some(channel) = self.channels.get(id) else {
            return match command {
                Assembled::Method(method) => self.unopened(id, &method),
                Assembled::Publish(_) => Err((expected_open(), (60, 40))),
            };
        };
        if channel.stage != Stage::Open {
            if channel.discard(&mut self.core, &command) {
                self.channels.close_acknowledged(id, self.core.now);
            }
            return Ok(());
        }
        let done = channel.accept(&mut self.core, command, bytes);
        self.soften(id, done)
    }

    /// Only channel.open may come on a number that is not open.
    fn unopened(&mut self, id: ChannelId, method: &Method) -> Result<(), Failure> {
        let open = matches!(method, Method::Other(class)
            if matches!(**class, AMQPClass::Channel(ChannelClass::Open(_))));
        if !open && self.channels.was_just_closed(id, self.core.now) {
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
            return Err((expected_open(), ids(method)));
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

    /// A channel's error closes the channel, if its code says so; else it is passed on.
    pub(super) fn soften(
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
                    channel.give_up(&mut self.core);
                }
                Err(hard)
            }
            Ok(()) => Ok(()),
        }
    }

    /// Gives back the room for requests, if none waits.
    pub fn rest(&mut self) {
        self.core.rest();
    }

    /// Bytes to send; the shell takes from its front.
    pub fn output(&mut self) -> &mut BytesMut {
        &mut self.core.output
    }

    /// Whether the shell closes the socket once the output is flushed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        matches!(self.state, SessionState::Closed)
    }

    /// Why the connection failed, for the log; `None` if the client closed it.
    #[must_use]
    pub fn close_reason(&self) -> Option<&str> {
        self.close_reason.as_deref()
    }

    /// The client's `connection_name`.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.client.name.as_deref()
    }

    /// The client's properties, as sent.
    #[must_use]
    pub fn client_properties(&self) -> &Arc<FieldTable> {
        &self.client.properties
    }

    /// The user, once logged in.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        (!self.core.user.is_empty()).then_some(&self.core.user)
    }

    /// The SASL mechanism the client chose, once it did.
    #[must_use]
    pub fn mechanism(&self) -> &str {
        &self.mechanism
    }

    /// Bytes of a frame, negotiated; 0 = no limit, or not yet tuned.
    #[must_use]
    pub fn frame_max(&self) -> u32 {
        self.core.frame_max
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
