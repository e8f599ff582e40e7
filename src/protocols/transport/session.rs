//! The interface between a protocol's state machine and the connection loop.

use bytes::BytesMut;

use leveret_base::{BrokerError, ChannelId, Millis};
use leveret_client::{ChannelRequest, Credentials, Frontend, SourceSequence};
use leveret_core::{AppendToRun, ConnectionInfo, HalfRead, LoginError, Principal, Publication};

use crate::connection::log_session_close;
use crate::{CloseCode, SessionOutput, SessionTimers, TimerEvent, WorkBudget};

/// A client's credentials, and the vhost that it wants.
#[derive(Debug)]
pub struct SessionLogin {
    /// The credentials.
    pub credentials: Credentials,
    /// The vhost.
    pub vhost: String,
    /// MQTT's client ID.
    pub client_id: Option<String>,
    /// The description of the connection. The loop adds its TLS session.
    pub info: ConnectionInfo,
}

/// The reason why a [`SessionLogin`] failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoginFailure {
    /// The credentials were refused.
    Credentials(LoginError),
    /// The vhost does not exist.
    UnknownVhost,
    /// The user may not use the vhost.
    AccessRefused,
    /// A connection limit is reached.
    Limit(String),
}

/// A message from the client.
#[derive(Clone)]
pub struct SessionPublish {
    /// The message.
    pub message: Publication,
    /// Whether [`Frontend::return_message`] reports that it is unroutable.
    pub mandatory: bool,
    /// The number of its confirm, if one is wanted.
    pub confirm: Option<u64>,
    /// Lets the queues recognise the message if the client sends it again.
    pub sequence: Option<SourceSequence>,
}

/// An operation that a session asks the loop to perform.
pub enum SessionRequest<T> {
    /// Answer: [`ProtocolSession::logged_in`].
    Login(Box<SessionLogin>),
    /// The first half of a login with SASL: the mechanism and the credentials. Answer: [`ProtocolSession::authenticated`].
    Authenticate(Box<(String, Credentials)>),
    /// The second half: the vhost and the description of the connection. Answer: [`ProtocolSession::logged_in`].
    Open(Box<(String, ConnectionInfo)>),
    /// Replaces the user's token. Answer: [`ProtocolSession::renewed`].
    Renew(bytes::Bytes),
    /// Releases everything that the connection holds. Answer: [`Frontend::released`].
    Release,
    /// Makes a stream consumer continue at another position, and names its consumer group if it has one. No answer.
    Seek(
        leveret_base::ConsumerId,
        leveret_core::StreamStart,
        Option<String>,
    ),
    /// A request of the client API, which is answered through [`Frontend`].
    Channel(ChannelId, ChannelRequest),
    /// A publish. A message that is refused at once is reported to [`Frontend::fail_channel`] before the next request is polled.
    Publish(ChannelId, SessionPublish),
    /// Commits a transaction's messages and settlements. A message with the flag `true` must have a queue. The channel gets the answer.
    Commit(
        ChannelId,
        Vec<(leveret_core::Publication, bool)>,
        Vec<leveret_client::Settlement>,
    ),
    /// Announces that more messages may have the exchange and routing key of the last publish. No answer, but the loop calls
    /// [`ProtocolSession::continue_run`] if their route allows it.
    ContinueRun(ChannelId, bytes::Bytes, bytes::Bytes),
    /// An operation of the protocol's own. Answer: [`ProtocolSession::task_done`].
    Task(T),
}

/// The ways to close a socket. Closing one with unread input resets it, and the client may then lose the last packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SocketEnd {
    /// Tells the client that nothing more will be sent, and discards input briefly until the client closes its side.
    #[default]
    ShutDown,
    /// Discards input for up to this time, until the client closes its side.
    Linger(Millis),
    /// Closes it at once.
    Close,
    /// Resets it, without sending the remaining output.
    Reset,
}

/// The state that a session shares with the loop.
#[derive(Debug, Default)]
pub struct SessionIo {
    /// The bytes for the client.
    pub output: SessionOutput,
    /// The session asks it before each frame that it parses.
    pub budget: WorkBudget,
    /// Blocks publishing, unless the protocol has its own means for that.
    pub hold: crate::PublishHold,
    /// Whether the session has used all the input that it has, and could use more.
    pub needs_input: bool,
    /// Whether the session has nothing left to do for the input that it has used.
    pub is_settled: bool,
    /// The timers, and the time of the current event.
    pub timers: SessionTimers,
    /// How the socket is closed.
    pub socket_end: SocketEnd,
    /// Set when the session has ended: the reason for the log, which is empty after a normal close, and the code for WebSocket.
    pub closed: Option<(String, CloseCode)>,
}

impl SessionIo {
    /// Ends the connection once the output is sent. The first reason stands.
    pub fn close(&mut self, reason: impl Into<String>, code: CloseCode) {
        self.closed.get_or_insert_with(|| (reason.into(), code));
        self.timers.stop();
    }

    /// Ends the connection of a client that is considered dead, without sending the output.
    pub fn abandon(&mut self, reason: impl Into<String>) {
        self.close(reason, CloseCode::Normal);
        self.socket_end = SocketEnd::Reset;
    }
}

/// One connection's protocol, as a state machine without I/O.
pub trait ProtocolSession: Frontend + Sized + 'static {
    /// See [`SessionRequest::Task`].
    type Task: Send;
    /// The result of a task.
    type TaskResult: Send + 'static;

    /// The protocol's name for the log.
    const NAME: &'static str;

    /// Returns the name that the client has given itself, for the log. It may be empty.
    fn client_id(&self) -> &str {
        ""
    }

    /// Returns the state that the loop uses.
    fn io(&mut self) -> &mut SessionIo;

    /// Parses as much input as the next request needs, and returns that request. It is not called while an earlier publish is paused.
    fn poll_request(&mut self, input: &mut BytesMut) -> Option<SessionRequest<Self::Task>>;

    /// Publishes the next messages of the input through `append`, as long as they have the route of [`SessionRequest::ContinueRun`] and are
    /// accepted. [`Self::poll_request`] continues after them.
    fn continue_run(&mut self, _input: &mut BytesMut, _append: &mut AppendToRun<'_>) {}

    /// Receives the result of the login.
    fn logged_in(&mut self, result: Result<(), LoginFailure>);

    /// Receives a failure of the login, with RabbitMQ's text for it.
    fn login_failed(&mut self, failure: LoginFailure, _text: String) {
        self.logged_in(Err(failure));
    }

    /// Receives the result of [`SessionRequest::Authenticate`].
    fn authenticated(&mut self, _user: Option<&Principal>) {}

    /// Receives the result of [`SessionRequest::Renew`].
    fn renewed(&mut self, _result: Result<(), BrokerError>) {}

    /// Sends the output that the session has been collecting. The loop calls it whenever it has done all that needs no waiting.
    fn flush_output(&mut self) {}

    /// Receives the result of a task.
    fn task_done(&mut self, result: Self::TaskResult);

    /// Returns whether output is waiting in the session for [`SessionOutput::has_room`].
    fn has_pending_output(&self) -> bool {
        false
    }

    /// Returns the size of the messages that the session keeps outside its output buffer, because the client does not accept them yet.
    fn held_bytes(&self) -> usize {
        0
    }

    /// Returns the sizes of the incomplete messages in `input` and in the session. The loop asks whenever the session needs more input.
    fn half_read(&mut self, input: &[u8]) -> HalfRead;

    /// Sends a heartbeat.
    fn send_heartbeat(&mut self) {}

    /// Ends the session, because the client has been silent for longer than [`SessionTimers::set_heartbeats`] allows.
    fn timed_out(&mut self);

    /// Handles [`TimerEvent::Own`].
    fn own_timer_expired(&mut self) {}

    /// Handles the timers that have expired.
    fn handle_timers(&mut self) {
        while let Some(event) = self.io().timers.take_expired() {
            match event {
                TimerEvent::Own => self.own_timer_expired(),
                TimerEvent::Login => self
                    .io()
                    .close("the client did not log in in time", CloseCode::Normal),
                TimerEvent::Write => self.io().abandon("client does not read what it is sent"),
                TimerEvent::Silence => self.timed_out(),
                TimerEvent::Heartbeat => self.send_heartbeat(),
            }
        }
    }

    /// Copies the slices that an incomplete message has of the input, because the connection has replaced that buffer.
    fn release_input(&mut self) {}

    /// Frees the memory that an idle session does not need.
    fn shrink_buffers(&mut self) {}

    /// Logs the end of the connection, which `endpoints` describes.
    fn log_close(&mut self, endpoints: String) {
        log_session_close(self, endpoints);
    }

    /// Ends the session, because the node is stopping.
    fn stop(&mut self) {
        self.shut_down(&BrokerError::shutdown());
    }
}
