//! One STOMP connection as a state machine without I/O.
//!
//! A frame becomes a few steps, and the next frame is parsed only when they are done. Frames therefore take effect in order. A SEND does
//! not wait for its confirm, so its RECEIPT may follow those of later frames.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Bytes, BytesMut};

use leveret_amqp::value::{long_string, table};
use leveret_base::{ChannelId, ConsumerId};
use leveret_client::{ChannelRequest, Credentials, Lease};
use leveret_core::{ConnectionInfo, LoginError};
use leveret_transport::{
    CloseCode, HalfRead, LoginFailure, ProtocolSession, RequestQueue, SessionIo, SessionLogin,
    SessionPublish, SessionRequest,
};

use crate::StompSettings;
use crate::commands::{PendingSend, SessionStep, StepAnswer, StompSubscription, StompTransaction};
use crate::commits::GatheredTransactions;
use crate::error::StompError;
use crate::frame::{FrameWriter, StompFrame, StompParser};
use leveret_core::Publication;

pub(crate) const CHANNEL: ChannelId = ChannelId(1);
const VERSIONS: [&str; 3] = ["1.0", "1.1", "1.2"];
const PROTOCOLS: [[&str; 3]; 2] = [
    ["STOMP 1.0", "STOMP 1.1", "STOMP 1.2"],
    ["Web STOMP 1.0", "Web STOMP 1.1", "Web STOMP 1.2"],
];

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum ConnectState {
    #[default]
    Waiting,
    /// The user name and the vhost, for an error.
    LoggingIn(Box<(String, String)>),
    Connected,
}

/// The facts about a connection that are known before its first frame.
#[derive(Debug, Default)]
pub struct StompPeer {
    /// Whether it uses WebSocket.
    pub is_web: bool,
    /// The user name in its certificate, if it has presented one.
    pub certificate_name: Option<String>,
    /// The credentials of the WebSocket request, which replace those of CONNECT.
    pub credentials: Option<(String, String)>,
}

/// The state of one STOMP connection.
#[derive(Default)]
pub struct StompSession {
    pub(crate) io: SessionIo,
    pub(crate) settings: Arc<StompSettings>,
    peer: StompPeer,
    parser: StompParser,
    pub(crate) state: ConnectState,
    /// The index in [`VERSIONS`].
    pub(crate) version: usize,
    pub(crate) id: String,
    /// The heartbeat intervals that the broker sends at and expects, in ms.
    heartbeats: [u64; 2],
    pub(crate) steps: RequestQueue<SessionStep, StepAnswer>,
    /// The receipt of the frame whose steps are running.
    pub(crate) receipt: Option<Bytes>,
    /// The consumers whose messages must follow that receipt.
    pub(crate) awaiting_receipt: Vec<ConsumerId>,
    /// The queues that it has declared, and whether each is auto-delete.
    pub(crate) declared: BTreeMap<String, bool>,
    /// The queue of each `/temp-queue` name.
    pub(crate) reply_queues: BTreeMap<Bytes, String>,
    pub(crate) subscriptions: BTreeMap<ConsumerId, StompSubscription>,
    pub(crate) prefetch: u16,
    /// Deliveries by their tag.
    pub(crate) unacked: BTreeMap<u64, (ConsumerId, Lease)>,
    pub(crate) last_tag: u64,
    pub(crate) transactions: BTreeMap<Bytes, StompTransaction>,
    pub(crate) gathered: GatheredTransactions,
    /// The number of publishes, of those that are not confirmed, and the receipts that wait for a confirm.
    pub(crate) published: u64,
    pub(crate) unconfirmed: u64,
    pub(crate) receipts: BTreeMap<u64, Bytes>,
}

impl StompSession {
    /// Creates a session that waits for CONNECT.
    #[must_use]
    pub fn new(settings: Arc<StompSettings>, peer: StompPeer) -> Self {
        let id = URL_SAFE_NO_PAD.encode(rand::random::<[u8; 16]>());
        Self {
            settings,
            peer,
            id: format!("session-{id}"),
            ..Self::default()
        }
    }

    pub(crate) fn send(
        &mut self,
        command: &str,
        body: &[u8],
        headers: impl FnOnce(&mut FrameWriter<'_>),
    ) {
        if self.io.closed.is_none() {
            self.io.output.send(|out| {
                let mut frame = FrameWriter::new(out, command);
                headers(&mut frame);
                frame.end(body, self.settings.trailing_lf);
            });
        }
    }

    pub(crate) fn send_receipt(&mut self, id: &[u8]) {
        self.send("RECEIPT", b"", |frame| {
            frame.header("receipt-id", id);
        });
    }

    fn send_pending_receipt(&mut self) {
        if let Some(id) = self.receipt.take() {
            self.send_receipt(&id);
        }
    }

    /// Sends an ERROR with one further header.
    pub(crate) fn send_error(&mut self, error: &StompError, header: Option<(&str, &[u8])>) {
        self.send("ERROR", error.detail.as_bytes(), |frame| {
            frame
                .header("message", &error.message)
                .header("content-type", "text/plain")
                .header("version", VERSIONS.join(","));
            header.into_iter().for_each(|(name, value)| {
                frame.header(name, value);
            });
        });
        if error.is_fatal {
            self.io.close(
                format!("{}: {:.200}", error.message, error.detail.trim_end()),
                CloseCode::Normal,
            );
        }
    }

    /// Reports that the current frame has failed, and drops its remaining steps.
    pub(crate) fn fail(&mut self, error: &StompError) {
        let receipt = self.receipt.take();
        self.steps.clear();
        self.send_error(error, receipt.as_deref().map(|id| ("receipt-id", id)));
    }

    fn handle_frame(&mut self, mut frame: StompFrame) -> Result<(), StompError> {
        if self.version == 0 {
            frame
                .headers
                .iter_mut()
                .for_each(|(_, value)| *value = value.slice_ref(value.trim_ascii_start()));
        }
        match (&frame.command[..], &self.state) {
            (b"CONNECT" | b"STOMP", ConnectState::Waiting) => self.connect(&frame, true),
            (b"CONNECT" | b"STOMP", _) => Err(StompError::new(
                "Illegal command",
                "The connection is already established",
            )
            .fatal()),
            (_, ConnectState::Connected) => {
                self.receipt = frame.header("receipt").map(|id| Bytes::copy_from_slice(id));
                self.handle_command(&frame)
            }
            _ if self.settings.implicit_connect && !self.peer.is_web => {
                self.connect(&StompFrame::default(), false)?;
                self.steps.push(SessionStep::Frame(Box::new(frame)));
                Ok(())
            }
            _ => Err(StompError::new(
                "Illegal command",
                "You must log in using CONNECT first",
            )),
        }
    }

    fn connect(&mut self, frame: &StompFrame, is_explicit: bool) -> Result<(), StompError> {
        let accepted = frame
            .text("accept-version")
            .unwrap_or_else(|| VERSIONS[0].to_owned());
        let version = VERSIONS
            .iter()
            .rposition(|version| accepted.split(',').any(|one| one.trim() == *version));
        let mismatch = || {
            StompError::new(
                "Version mismatch",
                format!("Supported versions are {}\n", VERSIONS.join(",")),
            )
        };
        self.version = version.ok_or_else(mismatch)?;
        self.heartbeats =
            parse_heartbeats(frame).ok_or_else(|| StompError::processing("heart-beat"))?;
        let settings = &self.settings;
        let (user, password) = self
            .peer
            .credentials
            .clone()
            .map(|(user, password)| (user, password.into()))
            .unwrap_or_else(|| {
                let password = frame
                    .header("passcode")
                    .map_or(settings.default_password.as_bytes(), |password| password);
                (
                    frame
                        .text("login")
                        .unwrap_or_else(|| settings.default_user.clone()),
                    Bytes::copy_from_slice(password),
                )
            });
        let uses_certificate = settings.certificate_login
            && self.peer.certificate_name.is_some()
            && frame.header("login").is_none();
        let vhost = frame
            .text("host")
            .unwrap_or_else(|| settings.default_vhost.clone());
        let properties = [
            ("product", long_string("STOMP client")),
            ("session_id", long_string(&self.id)),
        ];
        let info = ConnectionInfo {
            protocol: PROTOCOLS[usize::from(self.peer.is_web)][self.version],
            mechanism: if uses_certificate {
                "EXTERNAL"
            } else {
                "PLAIN"
            }
            .to_owned(),
            properties: Arc::new(table(properties.into_iter().chain([(
                "implicit_connect",
                leveret_amqp::AMQPValue::Boolean(!is_explicit),
            )]))),
            heartbeat_s: self.heartbeats[1] / 1000,
            ..ConnectionInfo::default()
        };
        let name = self
            .peer
            .certificate_name
            .take()
            .filter(|_| uses_certificate)
            .unwrap_or_else(|| user.clone());
        self.state = ConnectState::LoggingIn(Box::new((name, vhost.clone())));
        let credentials = if uses_certificate {
            Credentials::Certificate
        } else {
            Credentials::Password { user, password }
        };
        self.steps.push(SessionStep::Login(Box::new(SessionLogin {
            credentials,
            vhost,
            client_id: None,
            info,
        })));
        self.request(ChannelRequest::Open);
        self.steps
            .extend(is_explicit.then_some(SessionStep::Connected));
        Ok(())
    }

    fn send_connected(&mut self) {
        let ([sends, expects], version) = (self.heartbeats, VERSIONS[self.version]);
        let (server, id) = (self.settings.server.clone(), self.id.clone());
        self.send("CONNECTED", b"", |frame| {
            server.into_iter().for_each(|server| {
                frame.header("server", server);
            });
            frame
                .header("session", id)
                .header("heart-beat", format!("{sends},{expects}"))
                .header("version", version);
        });
        let interval = |ms: u64| (ms > 0).then(|| Duration::from_millis(ms));
        self.io
            .timers
            .set_heartbeats(interval(sends / 2), interval(expects * 5 / 2));
    }

    /// Runs a step, and returns its request if it has one.
    fn run_step(&mut self, step: SessionStep) -> Option<SessionRequest<!>> {
        match step {
            SessionStep::Login(login) => {
                self.steps.await_answer(StepAnswer::Ignored);
                return Some(SessionRequest::Login(login));
            }
            SessionStep::Request(request) => {
                self.steps.await_answer(request.1);
                return Some(SessionRequest::Channel(CHANNEL, request.0));
            }
            SessionStep::Send(send) => return Some(self.publish(*send)),
            SessionStep::Acknowledge(acknowledgement) => {
                let mut settlements = Vec::new();
                match self.acknowledge(acknowledgement, &mut settlements) {
                    Ok(()) => {
                        return Some(SessionRequest::Channel(
                            CHANNEL,
                            ChannelRequest::Settle(settlements),
                        ));
                    }
                    Err(error) => self.fail(&error),
                }
            }
            SessionStep::Frame(frame) => {
                if let Err(error) = self.handle_frame(*frame) {
                    self.fail(&error);
                }
            }
            SessionStep::Connected => self.send_connected(),
            SessionStep::Commit(all) => return Some(self.request_commit(all)),
            SessionStep::Fail(error) => self.fail(&error),
            SessionStep::Invalid(reason) => {
                self.send_error(
                    &StompError::new("Invalid frame", format!("{reason}\n")),
                    None,
                );
                self.io.close(reason, CloseCode::InvalidPayload);
            }
            SessionStep::Disconnect => {
                self.send_pending_receipt();
                self.io.close("", CloseCode::Normal);
            }
        }
        None
    }

    pub(crate) fn message_of(
        &self,
        PendingSend {
            mut message,
            temp_queue,
            ..
        }: PendingSend,
    ) -> Publication {
        if let Some(queue) = temp_queue.and_then(|name| self.reply_queues.get(&name)) {
            message.properties = message.properties.with_reply_to(queue.as_bytes());
        }
        message
    }

    fn publish(&mut self, mut send: PendingSend) -> SessionRequest<!> {
        let (receipt, message) = (send.receipt.take(), self.message_of(send));
        self.published += 1;
        self.unconfirmed += 1;
        self.receipts.extend(receipt.map(|id| (self.published, id)));
        SessionRequest::Publish(
            CHANNEL,
            SessionPublish {
                message,
                mandatory: false,
                confirm: Some(self.published),
                sequence: None,
            },
        )
    }
}

/// Returns the intervals that the broker sends at and expects. As in RabbitMQ, they are whole seconds.
fn parse_heartbeats(frame: &StompFrame) -> Option<[u64; 2]> {
    let text = frame.text("heart-beat").unwrap_or_else(|| "0,0".to_owned());
    let (sends, expects) = text.split_once(',')?;
    let interval = |text: &str| {
        text.trim()
            .parse::<u32>()
            .ok()
            .map(|ms| u64::from(ms / 1000).max((ms > 0).into()) * 1000)
    };
    Some([interval(expects)?, interval(sends)?])
}

impl ProtocolSession for StompSession {
    type Task = !;
    type TaskResult = !;

    const NAME: &'static str = "STOMP";

    fn io(&mut self) -> &mut SessionIo {
        &mut self.io
    }

    fn half_read(&mut self, input: &[u8]) -> HalfRead {
        self.parser.half_read(input)
    }

    fn poll_request(&mut self, input: &mut BytesMut) -> Option<SessionRequest<!>> {
        (self.io.needs_input, self.io.is_settled) = (false, false);
        while self.io.closed.is_none() {
            let must_wait = |step: &SessionStep| match step {
                SessionStep::Disconnect => self.unconfirmed > 0,
                _ => self.io.hold.is_blocked && step.publishes(),
            };
            if let Some(step) = self.steps.next_unless(must_wait) {
                match self.run_step(step) {
                    Some(request) => return Some(request),
                    None => continue,
                }
            }
            if !self.steps.is_idle() {
                break;
            }
            self.send_pending_receipt();
            if let Some(consumer) = self.awaiting_receipt.pop() {
                return Some(SessionRequest::Channel(
                    CHANNEL,
                    ChannelRequest::SetCredit {
                        consumer,
                        credit: u32::MAX,
                        report: None,
                    },
                ));
            }
            if !self.io.budget.take_frame(input) {
                break;
            }
            let limits = &self.settings.frame_bytes_max;
            match self.parser.parse(
                input,
                limits[usize::from(self.state == ConnectState::Connected)],
            ) {
                Ok(Some(frame)) => {
                    if let Err(error) = self.handle_frame(frame) {
                        self.steps.clear();
                        self.steps.push(SessionStep::Fail(Box::new(error)));
                    }
                    if self.receipt.is_some() || !self.steps.is_idle() {
                        self.commit_gathered();
                    }
                }
                Ok(None) if self.commit_gathered() => {}
                Ok(None) => {
                    self.parser.release_input();
                    (self.io.needs_input, self.io.is_settled) = (true, true);
                    break;
                }
                Err(reason) => {
                    self.steps.push(SessionStep::Invalid(reason));
                    self.commit_gathered();
                }
            }
        }
        None
    }

    fn logged_in(&mut self, result: Result<(), LoginFailure>) {
        self.steps.take_continuation();
        let next = if result.is_ok() {
            ConnectState::Connected
        } else {
            ConnectState::Waiting
        };
        if let (ConnectState::LoggingIn(names), Err(failure)) =
            (std::mem::replace(&mut self.state, next), result)
        {
            let (user, vhost) = *names;
            let detail = match failure {
                LoginFailure::Credentials(LoginError::LoopbackOnly) => {
                    "non-loopback access denied".to_owned()
                }
                LoginFailure::Credentials(_) => format!("Access refused for user '{user}'"),
                LoginFailure::UnknownVhost | LoginFailure::AccessRefused => {
                    format!("Virtual host '{vhost}' access denied")
                }
                LoginFailure::Limit(text) => text,
            };
            self.fail(&StompError::new("Bad CONNECT", detail));
        }
    }

    fn task_done(&mut self, result: !) {
        match result {}
    }

    fn shrink_buffers(&mut self) {
        self.steps.shrink();
    }

    fn send_heartbeat(&mut self) {
        self.io.output.send(|out| out.extend_from_slice(b"\n"));
    }

    fn timed_out(&mut self) {
        self.io
            .close("missed heartbeats from the client", CloseCode::Normal);
    }
}
