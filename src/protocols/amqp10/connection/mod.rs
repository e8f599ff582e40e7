//! One AMQP 1.0 connection as a state machine without I/O.
//!
//! A frame that needs answers from the broker becomes a job. Jobs run one at a time, and no frame is parsed meanwhile, so frames take
//! effect in order. Settlements, credit and confirms are collected, and passed on once for each read.

mod attach;
mod frontend;
mod handshake;
mod incoming;
mod incoming_credit;
mod jobs;
mod link_state;
mod management;
mod outgoing;
mod publish_run;
mod run_map;
mod session;
mod transaction;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::BytesMut;

use leveret_base::{BrokerError, ChannelId, ConsumerId, HashMap};
use leveret_client::{ChannelRequest, Settlement};
use leveret_core::AppendToRun;
use leveret_transport::{
    CloseCode, HalfRead, LoginFailure, ProtocolSession, SessionIo, SessionRequest,
};

use self::handshake::HandshakePhase;
use self::jobs::{Job, JobEnd, JobStep};
use self::session::LinkSession;
use self::transaction::OpenTransaction;
use crate::frame::{Amqp10Error, IncomingFrame, error, put_frame, take_frame};
use crate::tasks::{Amqp10Lookup, Amqp10Task};
use crate::types::{Value, descriptor};
use crate::{Amqp10Peer, Amqp10Settings, MessageEncoder};

type Amqp10Request = SessionRequest<Amqp10Task>;

/// Sessions are numbered from 0, and the client API's channels from 1.
fn channel_of(session: u16) -> ChannelId {
    ChannelId(session + 1)
}

/// The state of one AMQP 1.0 connection.
#[derive(Default)]
pub struct Amqp10Connection {
    io: SessionIo,
    settings: Arc<Amqp10Settings>,
    peer: Amqp10Peer,
    phase: HandshakePhase,
    container_id: String,
    /// The largest frame that the client takes.
    frame_bytes_max: usize,
    /// The highest channel number that both sides allow.
    channel_max: u16,
    sessions: BTreeMap<u16, LinkSession>,
    /// The session and the handle of each consumer's link.
    consumers: HashMap<ConsumerId, (u16, u32)>,
    /// The queues whose deletion a task waits for.
    watched: BTreeSet<leveret_base::QueueId>,
    jobs: VecDeque<Job>,
    /// Requests that have no answer.
    requests: VecDeque<Amqp10Request>,
    settlements: Vec<Settlement>,
    /// The sessions that may have flows, dispositions or credit to pass on.
    touched: Vec<u16>,
    transactions: BTreeMap<u64, OpenTransaction>,
    last_transaction: u64,
    is_blocked: bool,
    /// Whether a link may have an incomplete message. This saves a search of all links for each read.
    may_have_partial_messages: bool,
    encoder: MessageEncoder,
    /// The session of the last publish.
    last_publisher: u16,
}

impl Amqp10Connection {
    /// Creates a connection that waits for its protocol header.
    #[must_use]
    pub fn new(settings: Arc<Amqp10Settings>, peer: Amqp10Peer) -> Self {
        Self {
            channel_max: settings.sessions_max - 1,
            settings,
            peer,
            ..Self::default()
        }
    }

    fn send(&mut self, channel: u16, performative: &Value) {
        send(&mut self.io, channel, performative);
    }

    fn touch(&mut self, session: u16) {
        if !self.touched.contains(&session) {
            self.touched.push(session);
        }
    }

    /// Ends the connection, and tells the client why if the handshake has got that far.
    fn fail(&mut self, cause: &Amqp10Error) {
        if self.phase.may_send_open() {
            self.send_open();
        }
        if self.phase == HandshakePhase::Open {
            self.send(0, &Value::composite(descriptor::CLOSE, [cause.value()]));
        }
        self.io.close(cause.description.clone(), CloseCode::Normal);
    }

    fn handle_frame(&mut self, frame: IncomingFrame) -> Result<(), Amqp10Error> {
        match (frame.performative.code(), &self.phase) {
            _ if frame.performative.is_null() => Ok(()),
            (Some(descriptor::SASL_INIT), HandshakePhase::SaslInit) if frame.is_sasl => {
                self.on_sasl_init(&frame.performative)
            }
            _ if frame.is_sasl => Err(error(
                "connection:framing-error",
                "a SASL frame is not expected",
            )),
            (Some(descriptor::OPEN), HandshakePhase::ClientOpen(_)) => {
                self.on_open(&frame.performative)
            }
            (Some(descriptor::BEGIN), HandshakePhase::Open) => {
                self.on_begin(frame.channel, &frame.performative)
            }
            (Some(descriptor::CLOSE), HandshakePhase::Open) => {
                // The answer follows the release of the connection's messages and exclusive queues.
                self.pass_on_changes();
                self.start_job([JobStep(SessionRequest::Release)], JobEnd::Closed);
                Ok(())
            }
            (Some(descriptor::ATTACH..=descriptor::END), HandshakePhase::Open) => {
                self.on_session_frame(frame)
            }
            _ => Err(error(
                "connection:framing-error",
                "the frame's performative is unknown, or not expected now",
            )),
        }
    }

    /// Parses a protocol header or a frame. Returns whether there was one.
    fn parse(&mut self, input: &mut BytesMut) -> Result<bool, Amqp10Error> {
        if let HandshakePhase::SaslHeader | HandshakePhase::AmqpHeader(_) = self.phase {
            return Ok(self.take_protocol_header(input));
        }
        // A token makes a SASL frame larger than the standard's limit before `open`.
        let bytes_max = if self.phase == HandshakePhase::Open {
            self.settings.frame_bytes_max
        } else {
            64 * 1024
        };
        take_frame(input, bytes_max)?
            .map_or(Ok(false), |frame| self.handle_frame(frame).map(|()| true))
    }

    /// Passes on what has been collected: settlements and credit to the broker, and outcomes and flows to the client.
    fn pass_on_changes(&mut self) {
        if !self.settlements.is_empty() {
            let settle = ChannelRequest::Settle(std::mem::take(&mut self.settlements));
            self.requests
                .push_back(SessionRequest::Channel(ChannelId(0), settle));
        }
        while let Some(number) = self.touched.pop() {
            self.commit_dispositions(number);
            if let Some(session) = self.sessions.get_mut(&number) {
                session.send_outcomes(&mut self.io);
                session.renew_credit(&mut self.io, self.is_blocked);
                session.request_credit(&mut self.requests);
            }
        }
    }
}

fn send(io: &mut SessionIo, channel: u16, performative: &Value) {
    if io.closed.is_none() {
        io.output
            .send(|out| put_frame(out, false, channel, |out| performative.encode(out)));
    }
}

impl ProtocolSession for Amqp10Connection {
    type Task = Amqp10Task;
    type TaskResult = Amqp10Lookup;

    const NAME: &'static str = "AMQP 1.0";

    fn io(&mut self) -> &mut SessionIo {
        &mut self.io
    }

    fn held_bytes(&self) -> usize {
        self.sessions.values().map(LinkSession::held_bytes).sum()
    }

    fn half_read(&mut self, input: &[u8]) -> HalfRead {
        let mut held = 0;
        if self.may_have_partial_messages {
            held = self.sessions.values().map(LinkSession::partial_bytes).sum();
            self.may_have_partial_messages = held > 0;
        }
        let (received, expected) = (held as usize + input.len(), 0);
        HalfRead { received, expected }
    }

    fn poll_request(&mut self, input: &mut BytesMut) -> Option<Amqp10Request> {
        (self.io.needs_input, self.io.is_settled) = (false, false);
        loop {
            if let Some(request) = self
                .requests
                .pop_front()
                .or_else(|| self.next_job_request())
            {
                return Some(request);
            }
            if self.jobs.is_empty()
                && self.io.closed.is_none()
                && !self.io.needs_input
                && self.requests.is_empty()
                && self.io.budget.take_frame(input)
            {
                match self.parse(input) {
                    Ok(true) if !input.is_empty() => self.announce_run(),
                    Ok(has_parsed) => self.io.needs_input = !has_parsed,
                    Err(cause) => self.fail(&cause),
                }
            } else if !self.settlements.is_empty() || !self.touched.is_empty() {
                self.pass_on_changes();
            } else if self.requests.is_empty() {
                self.io.is_settled = self.jobs.is_empty();
                return None;
            }
        }
    }

    fn continue_run(&mut self, input: &mut BytesMut, append: &mut AppendToRun<'_>) {
        self.publish_transfers(input, append);
    }

    fn authenticated(&mut self, user: Option<&leveret_core::Principal>) {
        self.answer_job(|results| {
            results.error = user
                .is_none()
                .then(|| BrokerError::new(leveret_base::ErrorCode::AccessRefused, "login refused"))
        });
    }

    fn logged_in(&mut self, result: Result<(), LoginFailure>) {
        self.answer_job(|results| results.login = result.err());
    }

    fn renewed(&mut self, result: Result<(), BrokerError>) {
        self.answer_job(|results| results.error = result.err());
    }

    fn task_done(&mut self, result: Amqp10Lookup) {
        match result {
            Amqp10Lookup::Activity(consumer, is_active) => {
                self.on_activity(consumer, is_active);
            }
            Amqp10Lookup::Deleted(queue) => self.detach_publishers(queue),
            Amqp10Lookup::Queue(queue) => self.answer_job(|results| {
                results.existed.get_or_insert(queue.is_some());
                results.queue = queue;
            }),
            Amqp10Lookup::Target(check) => self.answer_job(|results| results.error = check.err()),
            Amqp10Lookup::Bindings(found) => self.answer_job(|results| results.bindings = found),
        }
    }

    fn send_heartbeat(&mut self) {
        self.io.output.send(|out| put_frame(out, false, 0, |_| ()));
    }

    fn timed_out(&mut self) {
        self.fail(&error(
            "resource-limit-exceeded",
            "no frame was received within the idle timeout",
        ));
    }
}
