//! One MQTT connection as a state machine without I/O.
//!
//! A client's PUBLISH, SUBSCRIBE, UNSUBSCRIBE and DISCONNECT packets become steps, which run in order. Consecutive retained messages,
//! and consecutive filters, are stored together. Acknowledgements and pings are
//! handled as soon as they are parsed. Output that depends on stored QoS 2 state waits in `gated`, together with all acknowledgements and
//! deliveries behind it.

mod connect;
mod deliver;
mod frontend;
mod publish;
mod subscribe;
mod takeover;
#[cfg(test)]
mod test;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::BytesMut;

use leveret_base::{BrokerError, ChannelId, ConsumerId, ErrorCause, ErrorCode, Limit, Millis};
use leveret_client::{ChannelRequest, Settlement};
use leveret_core::mqtt::MqttDisconnect;
use leveret_transport::{
    CloseCode, HalfRead, LoginFailure, ProtocolSession, RequestQueue, SessionIo, SessionLogin,
    SessionRequest,
};

pub use self::connect::MqttPeer;
use self::deliver::{GatedOutput, OutboundState};
use self::publish::{InboundState, PendingPublish};
use self::subscribe::{FilterChange, FilterChanges, PendingChange};
use self::takeover::Departure;
pub(crate) use self::takeover::LEAVE_TIME_MAX;
use crate::MqttSettings;
use crate::codec::{
    AckKind, ClientPacket, MqttVersion, SubscriptionOptions, announced_length, decode_packet,
    encode, reason,
};
use crate::flows::Qos2Flows;
use crate::subscription::SessionQueue;
use crate::subscriptions::SessionSubscriptions;
use crate::tasks::{MqttTask, MqttTaskResult};

/// The channel of all requests but one. MQTT has no channels, so it is never opened.
const MAIN: ChannelId = ChannelId(0);
/// The channel on which acknowledgements at QoS 2 are committed.
const COMMITS: ChannelId = ChannelId(1);
/// No more packets are parsed while this many steps, bytes of messages or unanswered publishes are waiting.
const STEPS_MAX: Limit<usize> = Limit::new(256, 2);
const STEP_BYTES_MAX: usize = 1024 * 1024;
const UNANSWERED_MAX: Limit<usize> = Limit::new(4096, 1);
/// Many blocked connections must not keep a memory alarm up. Pings behind less are answered.
const BLOCKED_STEP_BYTES_MAX: usize = 64 * 1024;

/// The reason that [`leveret_client::Frontend::shut_down`] gets when another connection has taken the session.
pub(crate) const TAKEN_OVER: &str = "another connection has taken the session over";

type MqttRequest = SessionRequest<MqttTask>;

/// One part of the work for a packet.
enum MqttStep {
    Login(Box<SessionLogin>),
    /// A task or request whose answer the later steps wait for.
    Task(Box<MqttTask>),
    Request(Box<ChannelRequest>),
    /// Declares a queue unless it exists, and consumes from it.
    UseQueue(SessionQueue, u8),
    Consume(SessionQueue, u8),
    Publish(Box<PendingPublish>),
    /// Sends CONNACK with these properties.
    Accept(bool, Vec<u8>),
    Subscribe(Box<(String, SubscriptionOptions)>),
    Unsubscribe(String),
    /// The last of one filter's steps.
    ChangeBindings(Box<FilterChange>),
    /// Sends SUBACK, or else UNSUBACK.
    Acknowledge(u16, bool),
    Disconnect(u8, Option<u32>),
}

/// The answer that the steps are waiting for.
enum Awaited {
    Answer,
    Consumer(SessionQueue, u8),
}

/// One of the session's consumers.
struct SessionConsumer {
    id: ConsumerId,
    queue: SessionQueue,
    /// Whether its deliveries need no settlement, so that they are all at QoS 0.
    no_ack: bool,
}

/// The stored copy of the QoS 2 flows.
#[derive(Default)]
struct SaveProgress {
    /// The number of changes that must be stored, and of those that are.
    wanted: u64,
    stored: u64,
    is_saving: bool,
}

/// The state of one MQTT connection.
pub struct MqttSession {
    io: SessionIo,
    settings: Arc<MqttSettings>,
    /// Until CONNECT.
    peer: Option<Box<MqttPeer>>,
    version: Option<MqttVersion>,
    client_id: Box<str>,
    /// Whether CONNACK has accepted the connection.
    is_accepted: bool,
    /// Whether the session has been requested, so that it must be given up.
    has_requested_session: bool,
    /// The Session Expiry Interval. `None` is for ever.
    expiry: Option<Millis>,
    /// Whether the session outlives the connection, as decided by CONNECT.
    is_persistent: bool,
    discards_will: bool,
    packet_bytes_max: u32,
    steps: RequestQueue<MqttStep, Awaited>,
    step_bytes: usize,
    filters: FilterChanges,
    subscriptions: SessionSubscriptions,
    /// Whether the client has, or has had, a subscription with No Local.
    has_no_local: bool,
    is_bridge: bool,
    departure: Option<Departure>,
    consumers: Vec<SessionConsumer>,
    /// Whether each of the session's own queues exists.
    has_queue: [bool; 2],
    settlements: Vec<Settlement>,
    flows: Option<Box<Qos2Flows>>,
    saves: SaveProgress,
    gated: VecDeque<(u64, GatedOutput)>,
    inbound: InboundState,
    outbound: OutboundState,
}

impl MqttSession {
    /// Creates a session that waits for CONNECT.
    #[must_use]
    pub fn new(settings: Arc<MqttSettings>, peer: MqttPeer) -> Self {
        Self {
            io: SessionIo::default(),
            settings,
            peer: Some(Box::new(peer)),
            version: None,
            client_id: Box::default(),
            is_accepted: false,
            has_requested_session: false,
            expiry: Some(Millis(0)),
            is_persistent: false,
            discards_will: false,
            packet_bytes_max: u32::MAX,
            steps: RequestQueue::default(),
            step_bytes: 0,
            filters: FilterChanges::default(),
            subscriptions: SessionSubscriptions::default(),
            has_no_local: false,
            is_bridge: false,
            departure: None,
            consumers: Vec::new(),
            has_queue: [false; 2],
            settlements: Vec::new(),
            flows: None,
            saves: SaveProgress::default(),
            gated: VecDeque::new(),
            inbound: InboundState::default(),
            outbound: OutboundState::default(),
        }
    }

    /// Returns the state with which the session is given up, once the connection has ended.
    pub(crate) fn last_state(&mut self) -> Option<MqttDisconnect> {
        self.note_retained_positions();
        self.has_requested_session.then(|| MqttDisconnect {
            expiry: self.expiry,
            discards_will: self.discards_will || !self.is_accepted,
            flows: self.flows.as_ref().map(|flows| flows.encode()),
            queues: self
                .is_accepted
                .then(|| self.has_queue.into_iter().map(u32::from).sum()),
        })
    }

    fn version(&self) -> MqttVersion {
        self.version.unwrap_or(MqttVersion::V311)
    }

    fn flows(&mut self) -> &mut Qos2Flows {
        self.flows.get_or_insert_default()
    }

    fn note_retained_positions(&mut self) {
        let positions = self.outbound.retained_positions();
        if self.is_persistent && (self.flows.is_some() || !positions.is_empty()) {
            self.flows().retained = positions;
        }
    }

    /// Records that the flows must be stored before any later output is sent.
    fn require_save(&mut self) {
        self.saves.wanted += u64::from(self.is_persistent);
    }

    fn send(&mut self, write: impl FnOnce(&mut BytesMut, MqttVersion)) {
        let version = self.version();
        if self.io.closed.is_none() {
            self.io.output.send(|out| write(out, version));
        }
    }

    /// Ends the connection, and tells the client why if its version allows that.
    fn fail(&mut self, code: u8, text: &str) {
        let properties = encode::reason_string(text, self.packet_bytes_max as usize);
        match (self.is_accepted, self.version) {
            (true, Some(MqttVersion::V5)) => {
                self.send(|out, _| encode::disconnect(out, code, &properties))
            }
            (false, Some(_)) => {
                self.send(|out, version| encode::connack(out, version, false, code, &properties))
            }
            (false, None) if code == reason::UNSUPPORTED_VERSION => {
                self.send(|out, version| encode::connack(out, version, false, code, &[]))
            }
            _ => {}
        }
        let close_code = if code == reason::MALFORMED_PACKET {
            CloseCode::ProtocolError
        } else {
            CloseCode::Normal
        };
        self.io.close(text, close_code);
    }

    /// Like [`Self::fail`], with a code that only DISCONNECT may have. Before CONNACK, the server is unavailable instead.
    fn dismiss(&mut self, code: u8, text: &str) {
        match self.is_accepted {
            true => self.fail(code, text),
            false => self.fail(reason::SERVER_UNAVAILABLE, text),
        }
    }

    fn reason_code(&self, error: &BrokerError) -> u8 {
        match error.code {
            ErrorCode::AccessRefused | ErrorCode::NotAllowed => reason::NOT_AUTHORIZED,
            ErrorCode::ResourceError => reason::QUOTA_EXCEEDED,
            ErrorCode::PreconditionFailed if error.cause == ErrorCause::QueueLimit => {
                reason::QUOTA_EXCEEDED
            }
            ErrorCode::ConnectionForced | ErrorCode::InternalError if !self.is_accepted => {
                reason::SERVER_UNAVAILABLE
            }
            _ => reason::UNSPECIFIED_ERROR,
        }
    }

    /// Handles the failure of the request or task that the steps were waiting for.
    fn on_step_failed(&mut self, error: &BrokerError) {
        let last = self
            .steps
            .waiting()
            .iter()
            .position(|step| matches!(step, MqttStep::ChangeBindings(_)));
        match last.and_then(|last| self.steps.skip_through(last)) {
            Some(MqttStep::ChangeBindings(change)) => self.fail_filter(*change, error),
            _ => self.fail(self.reason_code(error), &error.text),
        }
    }

    fn handle_packet(&mut self, packet: ClientPacket) {
        self.note_packet();
        match packet {
            ClientPacket::Connect(connect) => self.on_connect(*connect),
            ClientPacket::Publish(publish) => self.on_publish(publish),
            ClientPacket::Ack(AckKind::PubRel, id, _) => self.on_release(id),
            ClientPacket::Ack(kind, id, code) => self.on_delivery_acknowledged(kind, id, code),
            ClientPacket::Subscribe(id, filters) => {
                self.has_no_local |= filters.iter().any(|(_, options)| options.no_local);
                self.steps.extend(
                    filters
                        .into_iter()
                        .map(|filter| MqttStep::Subscribe(Box::new(filter))),
                );
                self.steps.push(MqttStep::Acknowledge(id, true));
            }
            ClientPacket::Unsubscribe(id, filters) => {
                self.steps
                    .extend(filters.into_iter().map(MqttStep::Unsubscribe));
                self.steps.push(MqttStep::Acknowledge(id, false));
            }
            ClientPacket::Ping => self.send(|out, _| encode::pingresp(out)),
            ClientPacket::Disconnect(code, expiry_s) => {
                self.steps.push(MqttStep::Disconnect(code, expiry_s))
            }
        }
    }

    /// Runs a step, and returns its request if it has one.
    fn run_step(&mut self, step: MqttStep) -> Option<MqttRequest> {
        match step {
            MqttStep::Publish(publish) => return self.publish(*publish),
            MqttStep::Consume(queue, qos) => return Some(self.consume(queue, qos)),
            MqttStep::Login(login) => {
                return Some(self.await_answer_to(SessionRequest::Login(login)));
            }
            MqttStep::Request(request) => {
                return Some(self.await_answer_to(SessionRequest::Channel(MAIN, *request)));
            }
            MqttStep::Task(task) => {
                self.has_requested_session = true;
                return Some(self.await_answer_to(SessionRequest::Task(*task)));
            }
            MqttStep::UseQueue(queue, qos) => self.use_queue(queue, qos),
            MqttStep::Accept(is_present, properties) => self.accept(is_present, &properties),
            MqttStep::Subscribe(filter) => self.subscribe(&filter.0, filter.1),
            MqttStep::Unsubscribe(filter) => self.unsubscribe(&filter),
            MqttStep::ChangeBindings(change) => {
                self.filters.pending.push(PendingChange::Filter(change))
            }
            MqttStep::Acknowledge(id, is_subscribe) => self
                .filters
                .pending
                .push(PendingChange::Acknowledge(id, is_subscribe)),
            MqttStep::Disconnect(code, expiry_s) => self.on_disconnect(code, expiry_s),
        }
        None
    }

    /// Makes the later steps wait for the answer to a request.
    fn await_answer_to(&mut self, request: MqttRequest) -> MqttRequest {
        self.steps.await_answer(Awaited::Answer);
        request
    }

    fn next_step(&mut self) -> Option<MqttStep> {
        if self.must_bind_first() {
            return None;
        }
        self.steps.next_unless(|step| match step {
            MqttStep::Publish(publish) => {
                self.io.hold.is_blocked
                    || publish.must_be_retained()
                    || publish.needs_saves > self.saves.stored
            }
            // One packet may have thousands of filters.
            MqttStep::Subscribe(_) | MqttStep::Unsubscribe(_) => !self.io.budget.take_step(),
            // Acknowledgements that came before it must reach their queues. An unfinished read of retained messages would be repeated
            // after a reconnect, and would then also find the messages that the session's queue has received meanwhile.
            MqttStep::Disconnect(..) => {
                !self.settlements.is_empty()
                    || !self.gated.is_empty()
                    || self.outbound.is_reading_retained()
            }
            _ => false,
        })
    }

    fn may_parse(&self) -> bool {
        let has_room = self.steps.waiting().len() < STEPS_MAX.get()
            && self.step_bytes < STEP_BYTES_MAX
            && (self.step_bytes < BLOCKED_STEP_BYTES_MAX || !self.io.hold.is_blocked)
            && self.gated.len() < UNANSWERED_MAX.get();
        let is_ending = matches!(self.steps.waiting().back(), Some(MqttStep::Disconnect(..)));
        (self.is_accepted || self.version.is_none())
            && has_room
            && self.inbound.unanswered() < UNANSWERED_MAX.get()
            && !is_ending
    }

    /// Returns a request that no step waits for. They come last, so that each covers all the packets of one read.
    fn background_request(&mut self) -> Option<MqttRequest> {
        if !self.settlements.is_empty() {
            return Some(SessionRequest::Channel(
                MAIN,
                ChannelRequest::Settle(std::mem::take(&mut self.settlements)),
            ));
        }
        if let Some(request) = self
            .bind_request()
            .or_else(|| self.retain_request())
            .or_else(|| self.outbound.next_request())
        {
            return Some(request);
        }
        let are_stored = self
            .flows
            .as_ref()
            .is_some_and(|flows| !flows.retained.is_empty());
        if self.saves.wanted == self.saves.stored
            && are_stored != self.outbound.wants_retained_positions(are_stored)
        {
            self.require_save();
        }
        (self.saves.wanted > self.saves.stored
            && !std::mem::replace(&mut self.saves.is_saving, true))
        .then(|| {
            self.note_retained_positions();
            SessionRequest::Task(MqttTask::SaveFlows(
                self.flows().encode(),
                self.saves.wanted,
            ))
        })
    }

    fn is_idle(&self) -> bool {
        self.steps.is_idle() && self.filters.pending.is_empty() && self.gated.is_empty()
    }
}

impl ProtocolSession for MqttSession {
    type Task = MqttTask;
    type TaskResult = MqttTaskResult;

    const NAME: &'static str = "MQTT";

    fn client_id(&self) -> &str {
        &self.client_id
    }

    fn io(&mut self) -> &mut SessionIo {
        &mut self.io
    }

    fn half_read(&mut self, input: &[u8]) -> HalfRead {
        let (received, expected) = (input.len(), announced_length(input));
        HalfRead { received, expected }
    }

    fn poll_request(&mut self, input: &mut BytesMut) -> Option<MqttRequest> {
        self.io.needs_input = false;
        while self.io.closed.is_none() {
            if let Some(step) = self.next_step() {
                match self.run_step(step) {
                    Some(request) => return Some(request),
                    None => continue,
                }
            }
            if !self.may_parse() || !self.io.budget.take_frame(input) {
                break;
            }
            match decode_packet(
                input,
                self.version,
                self.settings.packet_bytes_max[usize::from(self.is_accepted)],
            ) {
                Ok(Some(packet)) => self.handle_packet(packet),
                Ok(None) => {
                    self.io.needs_input = true;
                    break;
                }
                Err((code, text)) => self.fail(code, text),
            }
        }
        if self.io.closed.is_some() {
            return (!self.settlements.is_empty())
                .then(|| self.background_request())
                .flatten();
        }
        self.send_waiting_output();
        self.io.is_settled = self.is_idle();
        self.steps.shrink();
        self.background_request()
    }

    fn logged_in(&mut self, result: Result<(), LoginFailure>) {
        self.steps.take_continuation();
        result.unwrap_or_else(|failure| self.refuse_login(&failure));
    }

    fn task_done(&mut self, result: MqttTaskResult) {
        match result {
            MqttTaskResult::Saved(Ok(count)) => {
                (self.saves.stored, self.saves.is_saving) = (count, false);
                self.send_waiting_output();
            }
            MqttTaskResult::Saved(Err(error)) if error.code == ErrorCode::ResourceLocked => {
                self.fail(reason::SESSION_TAKEN_OVER, TAKEN_OVER)
            }
            MqttTaskResult::Saved(Err(error)) => self.fail(reason::UNSPECIFIED_ERROR, &error.text),
            MqttTaskResult::Pages(pages) => self.outbound.add_retained(pages),
            MqttTaskResult::Retained(outcome) => self.on_retained(outcome),
            MqttTaskResult::Bound(results) => self.on_bound(results),
            MqttTaskResult::Step(result) => {
                self.steps.take_continuation();
                match result {
                    Ok(Some(resumed)) => self.on_session_opened(*resumed),
                    Ok(None) => {}
                    Err(error) => self.on_step_failed(&error),
                }
            }
        }
    }

    fn has_pending_output(&self) -> bool {
        self.outbound.has_retained()
    }

    fn own_timer_expired(&mut self) {
        self.leave_if_done();
    }

    fn timed_out(&mut self) {
        self.fail(
            reason::KEEP_ALIVE_TIMEOUT,
            "the client was silent for longer than its keep-alive allows",
        );
    }

    fn stop(&mut self) {
        self.dismiss(reason::SERVER_SHUTTING_DOWN, "the node is shutting down");
    }
}
