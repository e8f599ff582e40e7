//! One connection of the stream protocol as a state machine without I/O.
//!
//! A request that needs answers from the broker runs in stages, and no frame is parsed meanwhile, so commands take effect in order.

mod consume;
mod frontend;
mod handshake;
mod publish;
mod requests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use leveret_base::{BrokerError, ChannelId, ConsumerId, QueueId};
use leveret_client::{ChannelRequest, Settlement};
use leveret_core::{StreamErrorCounters, StreamView};
use leveret_topology::QueueRecord;
use leveret_transport::{
    CloseCode, HalfRead, LoginFailure, ProtocolSession, RequestQueue, SessionIo, SessionRequest,
};

use self::consume::StreamSubscription;
use self::handshake::HandshakeStage;
use self::publish::{PublishFrame, StreamPublisher, UnconfirmedRecords};
use crate::codec::{
    StreamCommand, StreamRequest, TextMap, code, decode_command, key, put_frame, put_text,
};
use crate::tasks::{FoundStream, StreamReplicas, StreamTask, StreamTaskResult};
use crate::{EntryReader, StreamSettings, SuperStream};

/// The protocol has no channels, so this one is never opened.
const CHANNEL: ChannelId = ChannelId(0);
/// The largest frame before Open. It has room for a token.
const HANDSHAKE_FRAME_BYTES_MAX: u32 = 64 * 1024;

type BrokerRequest = SessionRequest<StreamTask>;

fn on_channel(request: ChannelRequest) -> BrokerRequest {
    SessionRequest::Channel(CHANNEL, request)
}

/// The facts about a connection and its node that are known before its first frame.
#[derive(Debug, Default)]
pub struct StreamPeer {
    /// The SASL mechanisms to offer.
    pub mechanisms: Vec<String>,
    /// The name of the cluster.
    pub cluster: String,
    /// The host at which clients reach this node.
    pub host: String,
    /// The port.
    pub port: u16,
    /// Whether the connection uses TLS.
    pub uses_tls: bool,
    /// `max_message_size`
    pub message_bytes_max: usize,
    /// The node's counters of error responses.
    pub errors: StreamErrorCounters,
}

/// The answers that a request has received.
#[derive(Default)]
struct StageResults {
    /// The response code of the first step that failed.
    failure: Option<u16>,
    streams: Vec<FoundStream>,
    number: Option<u64>,
    stats: StreamView,
    replicas: StreamReplicas,
    super_stream: SuperStream,
    consumer: Option<ConsumerId>,
}

/// A request that has not been answered.
struct PendingRequest {
    key: u16,
    correlation: u32,
    request: StreamRequest,
    /// The number of stages that have been started. Each is a list of steps.
    stage: u8,
    steps: RequestQueue<BrokerRequest>,
    results: StageResults,
}

/// The state of one connection.
#[derive(Default)]
pub struct StreamSession {
    io: SessionIo,
    settings: Arc<StreamSettings>,
    peer: StreamPeer,
    stage: HandshakeStage,
    client_properties: TextMap,
    /// The SASL mechanism and the user name of the login.
    login: (String, Option<String>),
    /// The name of the user, which may differ from that of the login.
    user: String,
    frame_bytes_max: u32,
    takes_deliver_v2: bool,
    pending: Option<Box<PendingRequest>>,
    /// Requests that nothing waits for.
    requests: VecDeque<BrokerRequest>,
    publishers: BTreeMap<u8, StreamPublisher>,
    publishing: Option<PublishFrame>,
    /// The work of expanding the batches that were invalid.
    wasted_bytes: usize,
    unconfirmed: UnconfirmedRecords,
    subscriptions: BTreeMap<u8, StreamSubscription>,
    settlements: Vec<Settlement>,
    /// The streams whose deletion a task waits for.
    watched: BTreeSet<QueueId>,
    /// Counts the broker's own requests, its publishers and the offsets that were stored.
    counter: u32,
}

impl StreamSession {
    /// Creates a session that waits for PeerProperties.
    #[must_use]
    pub fn new(settings: Arc<StreamSettings>, peer: StreamPeer) -> Self {
        Self {
            settings,
            peer,
            frame_bytes_max: HANDSHAKE_FRAME_BYTES_MAX,
            ..Self::default()
        }
    }

    fn next_number(&mut self) -> u32 {
        self.counter = self.counter.wrapping_add(1);
        self.counter
    }

    fn send(&mut self, key: u16, write: impl FnOnce(&mut BytesMut)) {
        if self.io.closed.is_none() {
            self.io.output.send(|out| put_frame(out, key, 1, write));
        }
    }

    fn respond(&mut self, request: &PendingRequest, code: u16, write: impl FnOnce(&mut BytesMut)) {
        self.peer.errors.count(code);
        self.send(request.key | key::RESPONSE, |out| {
            out.put_u32(request.correlation);
            out.put_u16(code);
            write(out);
        });
    }

    /// Sends Close, and ends the connection.
    fn fail(&mut self, code: u16, reason: &str) {
        let correlation = self.next_number();
        self.peer.errors.count(code);
        self.flush_output();
        self.send(key::CLOSE, |out| {
            out.put_u32(correlation);
            out.put_u16(code);
            put_text(out, reason);
        });
        self.io.close(reason, CloseCode::Normal);
    }

    /// Starts a task that no request waits for.
    fn start_task(&mut self, task: StreamTask) {
        self.requests.push_back(SessionRequest::Task(task));
    }

    fn watch(&mut self, stream: &QueueRecord) {
        if self.watched.insert(stream.id) {
            self.start_task(StreamTask::AwaitDeletion(stream.id));
        }
    }

    /// Drops a stream's publishers and subscriptions, and tells the client to attach them again.
    fn drop_stream(&mut self, id: QueueId) {
        self.flush_output();
        let mut name = None;
        for (_, publisher) in self.publishers.extract_if(.., |_, one| one.stream.id == id) {
            name = Some(publisher.stream.name.clone());
        }
        let dropped = self
            .subscriptions
            .extract_if(.., |_, one| one.stream.id == id);
        for (_, subscription) in Vec::from_iter(dropped) {
            self.cancel_in_background(subscription.consumer);
            name = Some(subscription.stream.name.clone());
        }
        if let Some(name) = name {
            self.peer.errors.count(code::STREAM_UNAVAILABLE);
            self.send(key::METADATA_UPDATE, |out| {
                out.put_u16(code::STREAM_UNAVAILABLE);
                put_text(out, &name);
            });
        }
    }

    /// Cancels a consumer on a channel of its own, so that the answer is not taken for that of a request.
    fn cancel_in_background(&mut self, consumer: ConsumerId) {
        self.requests.push_back(SessionRequest::Channel(
            ChannelId(1),
            ChannelRequest::Cancel { consumer },
        ));
    }

    fn handle_command(&mut self, command: StreamCommand) {
        let (key, correlation, request) = match command {
            StreamCommand::Heartbeat | StreamCommand::Closed => return,
            StreamCommand::Tune {
                frame_max,
                heartbeat_s,
            } if self.stage == HandshakeStage::Tuning => {
                return self.on_tune(frame_max, heartbeat_s);
            }
            StreamCommand::Request(key, correlation, request) if self.stage.allows(&request) => {
                (key, correlation, request)
            }
            StreamCommand::Tune { .. } => return,
            _ if self.stage != HandshakeStage::Open => {
                return self.fail(
                    code::UNKNOWN_FRAME,
                    "the command is not expected during the handshake",
                );
            }
            StreamCommand::Request(..) => {
                return self.fail(code::UNKNOWN_FRAME, "the connection is already open");
            }
            StreamCommand::Publish {
                publisher,
                has_filters,
                entries,
            } => {
                return self.publishing = Some(PublishFrame::new(
                    publisher,
                    EntryReader::new(entries, has_filters, self.peer.message_bytes_max),
                ));
            }
            StreamCommand::Credit {
                subscription,
                credit,
            } => return self.on_credit(subscription, credit),
            StreamCommand::ConsumerUpdated(correlation, start) => {
                return self.on_consumer_updated(correlation, start);
            }
            StreamCommand::StoreOffset {
                reference,
                stream,
                offset,
            } => return self.store_offset(reference, stream, offset),
        };
        self.start_request(key, correlation, request, StageResults::default());
    }

    fn start_request(
        &mut self,
        key: u16,
        correlation: u32,
        request: StreamRequest,
        results: StageResults,
    ) {
        self.advance(Box::new(PendingRequest {
            key,
            correlation,
            request,
            stage: 0,
            steps: RequestQueue::default(),
            results,
        }));
    }

    /// Starts a request's next stage, or responds.
    fn advance(&mut self, mut pending: Box<PendingRequest>) {
        while let Some(steps) = self.next_stage(&mut pending) {
            pending.stage += 1;
            pending.steps = steps.into_iter().collect();
            if !pending.steps.is_idle() {
                return self.pending = Some(pending);
            }
        }
    }

    /// Records the answer to a step. A failure ends its stage.
    fn answer(&mut self, record: impl FnOnce(&mut StageResults) -> Option<u16>) {
        let Some(mut pending) = self
            .pending
            .take_if(|pending| pending.steps.take_continuation().is_some())
        else {
            return;
        };
        let failure = record(&mut pending.results);
        pending.results.failure = pending.results.failure.or(failure);
        if failure.is_some() || pending.steps.is_idle() {
            self.advance(pending)
        } else {
            self.pending = Some(pending)
        }
    }
}

impl ProtocolSession for StreamSession {
    type Task = StreamTask;
    type TaskResult = StreamTaskResult;

    const NAME: &'static str = "stream";

    fn io(&mut self) -> &mut SessionIo {
        &mut self.io
    }

    fn half_read(&mut self, input: &[u8]) -> HalfRead {
        let size = input
            .first_chunk()
            .map_or(0, |size| u32::from_be_bytes(*size));
        let (received, expected) = (input.len(), size as usize);
        HalfRead { received, expected }
    }

    fn poll_request(&mut self, input: &mut BytesMut) -> Option<BrokerRequest> {
        (self.io.needs_input, self.io.is_settled) = (false, false);
        while self.io.closed.is_none() {
            if !self.settlements.is_empty() {
                return Some(on_channel(ChannelRequest::Settle(std::mem::take(
                    &mut self.settlements,
                ))));
            }
            if let Some(request) = self.requests.pop_front() {
                return Some(request);
            }
            if let Some(pending) = &mut self.pending {
                let request = pending.steps.next_unless(|_| false)?;
                pending.steps.await_answer(());
                return Some(request);
            }
            if self.publishing.is_some() {
                if !self.may_publish() || !self.io.budget.take_step() {
                    break;
                }
                match self.next_publish() {
                    None => continue,
                    request => return request,
                }
            }
            if !self.io.budget.take_frame(input) {
                break;
            }
            match decode_command(
                input,
                if self.stage == HandshakeStage::Open {
                    // Some clients put all that they have buffered into one frame, whatever was negotiated.
                    let message_bytes_max = u32::try_from(self.peer.message_bytes_max);
                    self.frame_bytes_max
                        .max(message_bytes_max.unwrap_or(u32::MAX))
                } else {
                    HANDSHAKE_FRAME_BYTES_MAX
                },
            ) {
                Ok(Some(command)) => self.handle_command(command),
                Ok(None) => {
                    (self.io.needs_input, self.io.is_settled) = (true, true);
                    break;
                }
                Err((code, reason)) => self.fail(code, reason),
            }
        }
        None
    }

    fn continue_run(&mut self, _: &mut BytesMut, append: &mut leveret_core::AppendToRun<'_>) {
        self.publish_records(append);
    }

    fn held_bytes(&self) -> usize {
        self.subscriptions
            .values()
            .map(|one| one.held_bytes())
            .sum()
    }

    fn flush_output(&mut self) {
        self.send_confirms();
        self.send_chunks();
    }

    fn authenticated(&mut self, user: Option<&leveret_core::Principal>) {
        self.user = user.map(|user| user.name().to_owned()).unwrap_or_default();
        self.answer(|_| user.is_none().then_some(code::AUTHENTICATION_FAILED));
    }

    fn logged_in(&mut self, result: Result<(), LoginFailure>) {
        self.answer(|_| result.err().map(|_| code::VHOST_REFUSED));
    }

    fn renewed(&mut self, result: Result<(), BrokerError>) {
        self.answer(|_| result.err().map(|_| code::AUTHENTICATION_FAILED));
    }

    fn task_done(&mut self, result: StreamTaskResult) {
        match result {
            StreamTaskResult::Abandoned => {}
            StreamTaskResult::Deleted(id) => {
                self.watched.remove(&id);
                self.drop_stream(id);
            }
            StreamTaskResult::PublisherChecked(refusal) => {
                if let Some(frame) = &mut self.publishing {
                    frame.on_permission_checked(refusal);
                }
            }
            StreamTaskResult::Turn(consumer, is_active) => self.on_turn(consumer, is_active),
            StreamTaskResult::UpdateTimeout(correlation) => self.on_update_timeout(correlation),
            of_step => self.answer(|results| {
                match of_step {
                    StreamTaskResult::Streams(streams) => results.streams = streams,
                    StreamTaskResult::Tracked(number) => results.number = number,
                    StreamTaskResult::Stats(view) => results.stats = view,
                    StreamTaskResult::Replicas(replicas) => results.replicas = replicas,
                    StreamTaskResult::SuperStream(found) => results.super_stream = found,
                    StreamTaskResult::Failed(code) => return Some(code),
                    _ => {}
                }
                None
            }),
        }
    }

    fn send_heartbeat(&mut self) {
        self.send(key::HEARTBEAT, |_| ());
    }

    fn timed_out(&mut self) {
        self.io
            .close("missed heartbeats from client", CloseCode::Normal);
    }
}
