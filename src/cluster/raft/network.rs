//! Sends openraft's RPCs to other members as frames over the [`Transport`].
//!
//! [`RaftNetwork`] creates one [`MemberClient`] per member and lane. Appends are a pipelined stream; other RPCs are single requests with
//! openraft's timeout. A client looks up its member's address for each call, because addresses can change.
//!
//! A response acknowledges all earlier entries, so a request that only advances the commit index gets none.
//!
//! A learner never starts an election, so a heartbeat that tells it nothing new is sent less often than to a voter.
//!
//! An undecodable response counts as a failure. Every call has a timeout, which for heartbeats is that of appends. After it, the core sees
//! a failure and retries. The receiving side is in [`super::request_handler`].

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::holdings::Holdings;
use super::shared::GroupShared;
use super::shipping::{self, ShippingProgress, SnapshotRecipient};
use super::snapshot::{DurableSnapshot, SnapshotHandle, SnapshotSource};
use super::types::{LogId, RaftTypes, Snapshot, Vote};
use super::wire::{self, RaftResponseError};
use super::{Lane, Peer, PeerFrame, Transport, TransportError};
use leveret_base::NodeId;

/// Maximum time without sending a frame, or between the last frame and the response, during which the receiver syncs and restores.
const SNAPSHOT_STUCK_MAX: Duration = Duration::from_secs(60);

/// After a snapshot that the member had no room for, the next waits for this multiple of the time that it took, within these limits.
const NO_ROOM_PAUSE_FACTOR: u32 = 8;
const NO_ROOM_PAUSE_MIN: Duration = Duration::from_secs(1);
const NO_ROOM_PAUSE_MAX: Duration = Duration::from_secs(300);

/// Delay between attempts to connect to an unreachable member.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Creates the RPC clients for other members.
pub(super) struct RaftNetwork {
    pub(super) shared: Arc<GroupShared>,
    pub(super) transport: Arc<dyn Transport>,
    /// Longest time that sent entries get neither a response nor a progress report.
    pub(super) append_limit: Duration,
}

impl RaftNetwork {
    fn client(&self, target: u64, node: &openraft::BasicNode, lane: Lane) -> MemberClient {
        MemberClient {
            shared: Arc::clone(&self.shared),
            transport: Arc::clone(&self.transport),
            node: NodeId(target),
            address: node.addr.clone(),
            lane,
            append_limit: self.append_limit,
            last_heartbeat: Arc::default(),
        }
    }
}

impl RaftNetworkFactory<RaftTypes> for RaftNetwork {
    type Network = MemberClient;

    async fn new_client(&mut self, target: u64, node: &openraft::BasicNode) -> MemberClient {
        self.client(target, node, Lane::Appends)
    }

    async fn new_heartbeat_client(
        &mut self,
        target: u64,
        node: &openraft::BasicNode,
    ) -> MemberClient {
        self.client(target, node, Lane::Urgent)
    }

    async fn new_snapshot_client(
        &mut self,
        target: u64,
        node: &openraft::BasicNode,
    ) -> MemberClient {
        self.client(target, node, Lane::Snapshot)
    }
}

/// An RPC client for one member.
pub(super) struct MemberClient {
    shared: Arc<GroupShared>,
    transport: Arc<dyn Transport>,
    node: NodeId,
    /// The member's address when the client was created.
    address: String,
    lane: Lane,
    append_limit: Duration,
    /// The last heartbeat that the member accepted, and when it was sent.
    last_heartbeat: Arc<Mutex<Option<(HeartbeatContent, Instant)>>>,
}

/// The matched and the committed log ID in a heartbeat.
type HeartbeatContent = (Option<LogId>, Option<LogId>);

type Rpc<T> = Result<T, RPCError<RaftTypes>>;

fn unreachable(reason: impl ToString) -> RPCError<RaftTypes> {
    RPCError::Unreachable(Unreachable::from_string(reason))
}

fn is_no_room(error: &RaftResponseError) -> bool {
    matches!(error, RaftResponseError::NoRoom)
}

fn invalid_response(error: &RaftResponseError) -> RPCError<RaftTypes> {
    RPCError::Network(NetworkError::from_string(error))
}

impl MemberClient {
    fn peer(&self) -> Peer {
        let current_address = self.shared.addresses.lock().get(&self.node).cloned();
        Peer {
            set: self.shared.set,
            node: self.node,
            address: current_address.unwrap_or_else(|| self.address.clone()),
        }
    }

    async fn send_request(&self, lane: Lane, frame: PeerFrame, option: &RPCOption) -> Rpc<Bytes> {
        let response = self.transport.request(&self.peer(), lane, frame);
        match tokio::time::timeout(option.hard_ttl(), response).await {
            Ok(Ok(bytes)) => Ok(bytes),
            Ok(Err(error)) => Err(unreachable(error)),
            Err(_) => Err(unreachable("timed out")),
        }
    }

    /// Returns what the member has of a snapshot, or `None` if it must get all of it.
    async fn ask_for_holdings(&self, snapshot: &DurableSnapshot) -> Rpc<Option<Holdings>> {
        let last = snapshot
            .meta
            .last_log_id
            .ok_or_else(|| unreachable("the snapshot is empty"))?;
        let request = wire::put_holdings_request(last.leader_id.term);
        let response = self
            .send_request(Lane::Snapshot, request, &RPCOption::new(SNAPSHOT_STUCK_MAX))
            .await?;
        let holdings = match wire::decode_response::<Holdings>(&response) {
            Ok(holdings) => holdings,
            Err(RaftResponseError::Peer(_)) => return Ok(None),
            Err(error) => return Err(invalid_response(&error)),
        };
        if holdings.oldest_usable_snapshot <= last.index {
            return Ok(Some(holdings));
        }
        // A leader has every committed entry, so the member's files come from a history that a recovery has ended.
        if self.shared.log.last_index().unwrap_or(last.index) < holdings.oldest_usable_snapshot {
            return Ok(Some(Holdings::default()));
        }
        self.shared.snapshot_due.notify_one();
        tokio::time::sleep(RECONNECT_DELAY).await;
        Err(unreachable("the member needs a newer snapshot"))
    }
}

impl NetBackoff<RaftTypes> for MemberClient {
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

impl NetVote<RaftTypes> for MemberClient {
    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftTypes>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<RaftTypes>> {
        let frame = wire::put_vote_request(&rpc, false);
        let bytes = self.send_request(Lane::Urgent, frame, &option).await?;
        wire::decode_vote_response(&bytes).map_err(|error| invalid_response(&error))
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<RaftTypes>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<RaftTypes>> {
        let frame = wire::put_vote_request(&rpc, true);
        let bytes = self.send_request(Lane::Urgent, frame, &option).await?;
        wire::decode_vote_response(&bytes).map_err(|error| invalid_response(&error))
    }
}

impl NetTransferLeader<RaftTypes> for MemberClient {
    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<RaftTypes>,
        option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<RaftTypes>> {
        let bytes = self
            .send_request(Lane::Urgent, wire::put_transfer(&req), &option)
            .await?;
        wire::decode_transfer_response(&bytes).map_err(|error| invalid_response(&error))
    }
}

impl NetSnapshot<RaftTypes> for MemberClient {
    type SnapshotData = SnapshotHandle;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<RaftTypes>, StreamingError<RaftTypes>> {
        let SnapshotSource::File { durable, .. } = snapshot.snapshot.0 else {
            let error = NetworkError::from_string("a received snapshot cannot be forwarded");
            return Err(StreamingError::Network(error));
        };
        let holdings = self.ask_for_holdings(&durable).await?;
        let progress = Arc::new(ShippingProgress::default());
        self.shared
            .transfers
            .lock()
            .insert(self.node, Arc::downgrade(&progress));
        let frames = shipping::frames(
            &self.shared,
            *durable,
            SnapshotRecipient::Replica(holdings),
            vote,
            &progress,
        );
        let sent = self.transport.snapshot(&self.peer(), frames);
        let (begin, mut cancel) = (Instant::now(), std::pin::pin!(cancel));
        let response = tokio::select! {
            response = sent => response,
            () = wait_until_stuck(&progress) => Err(TransportError::other("the transfer has stalled")),
            closed = &mut cancel => return Err(StreamingError::Closed(closed)),
        };
        if let Some(error) = progress.failure() {
            return Err(StreamingError::Network(NetworkError::from_string(
                error.text,
            )));
        }
        let response = response.map_err(|error| StreamingError::from(unreachable(error)))?;
        let vote = wire::decode_snapshot_response(&response);
        if vote.as_ref().is_err_and(is_no_room) {
            progress.unpin();
            let pause = (begin.elapsed() * NO_ROOM_PAUSE_FACTOR)
                .clamp(NO_ROOM_PAUSE_MIN, NO_ROOM_PAUSE_MAX);
            if let Ok(closed) = tokio::time::timeout(pause, cancel).await {
                return Err(StreamingError::Closed(closed));
            }
        }
        let vote = vote.map_err(|error| StreamingError::from(invalid_response(&error)))?;
        Ok(SnapshotResponse::new(vote))
    }
}

/// Completes when the transport has taken no frame for [`SNAPSHOT_STUCK_MAX`].
async fn wait_until_stuck(progress: &ShippingProgress) {
    let mut before = progress.taken();
    loop {
        tokio::time::sleep(SNAPSHOT_STUCK_MAX).await;
        let now = progress.taken();
        if now == before {
            return;
        }
        before = now;
    }
}

/// The numbers of requests sent and answered on an append stream, and of its progress reports.
#[derive(Default)]
struct AppendCounters {
    sent: AtomicU64,
    answered: AtomicU64,
    reports: AtomicU64,
}

impl AppendCounters {
    fn sent(&self) {
        self.sent.fetch_add(1, Ordering::Relaxed);
    }

    fn answered(&self) {
        self.answered.fetch_add(1, Ordering::Relaxed);
    }

    /// Completes when requests have been pending without any response or report for between `limit` and twice `limit`.
    async fn overdue(&self, limit: Duration) {
        let mut waiting_at = None;
        loop {
            tokio::time::sleep(limit).await;
            let answered = self.answered.load(Ordering::Relaxed);
            let heard = (answered, self.reports.load(Ordering::Relaxed));
            if waiting_at == Some(heard) {
                return;
            }
            let has_pending = self.sent.load(Ordering::Relaxed) > answered;
            waiting_at = has_pending.then_some(heard);
        }
    }
}

type AppendResponses<'s> = BoxStream<'s, Rpc<AppendResult<RaftTypes>>>;

impl NetStreamAppend<RaftTypes> for MemberClient {
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Rpc<AppendResponses<'s>>>
    where
        S: Stream<Item = AppendEntriesRequest<RaftTypes>> + Send + Unpin + 'static,
    {
        if self.lane != Lane::Urgent || !self.shared.learners.lock().contains(&self.node) {
            return self.open_stream(Box::pin(input));
        }
        Box::pin(async move {
            let request = input.next().await;
            self.send_learner_heartbeat(request.ok_or_else(|| unreachable("no heartbeat"))?)
                .await
        })
    }
}

impl MemberClient {
    /// Sends a heartbeat, unless the learner has recently accepted the same one. The core treats a skipped heartbeat as lost.
    async fn send_learner_heartbeat(
        &self,
        request: AppendEntriesRequest<RaftTypes>,
    ) -> Rpc<AppendResponses<'static>> {
        let (content, sent) = ((request.prev_log_id, request.leader_commit), Instant::now());
        let interval = self.shared.quiet.timing.learner_interval;
        let last = *self.last_heartbeat.lock();
        if last.is_some_and(|(last, at)| last == content && sent - at < interval) {
            return Ok(Box::pin(stream::empty()));
        }
        let last = Arc::clone(&self.last_heartbeat);
        let responses = self.open_stream(Box::pin(stream::iter([request]))).await?;
        Ok(Box::pin(responses.inspect(move |response| {
            *last.lock() = matches!(response, Ok(Ok(_))).then_some((content, sent));
        })))
    }

    fn open_stream<'s>(
        &self,
        input: BoxStream<'static, AppendEntriesRequest<RaftTypes>>,
    ) -> BoxFuture<'s, Rpc<AppendResponses<'s>>> {
        let counters = Arc::new(AppendCounters::default());
        let sent = Arc::clone(&counters);
        let mut last_sent = None;
        let frames = Box::pin(input.map(move |request| {
            let last = request
                .entries
                .last()
                .map(|entry| entry.log_id)
                .or(request.prev_log_id);
            let is_notice = last_sent.replace(last) == Some(last) && request.entries.is_empty();
            let mut frame = wire::put_append(request);
            if is_notice {
                wire::mark_commit_notice(&mut frame);
            } else {
                sent.sent();
            }
            frame
        }));
        let responses = self.transport.appends(&self.peer(), self.lane, frames);
        let (limit, set, node) = (self.append_limit, self.shared.set, self.node);
        let shared = Arc::clone(&self.shared);
        Box::pin(async move {
            let responses = tokio::time::timeout(limit, responses).await;
            let responses = responses.map_err(|_| unreachable("timed out opening a stream"))?;
            let responses = match responses {
                Ok(responses) => responses,
                Err(error) => {
                    // The core's own backoff is in the input stream, which has not been polled. Without this delay, it would retry
                    // immediately.
                    tokio::time::sleep(RECONNECT_DELAY).await;
                    return Err(unreachable(error));
                }
            };
            let (reported, leader) = (Arc::clone(&counters), Arc::clone(&shared));
            let responses = responses.filter(move |response| {
                let is_report = response.as_ref().is_ok_and(Bytes::is_empty);
                if is_report {
                    reported.reports.fetch_add(1, Ordering::Relaxed);
                    leader.receiving_members.lock().insert(node);
                }
                std::future::ready(!is_report)
            });
            let received = Arc::clone(&counters);
            let mut previous = Bytes::new();
            let read = responses.map(move |response| {
                // An older release responds to a commit notice too, and so repeats itself.
                if response
                    .as_ref()
                    .is_ok_and(|bytes| std::mem::replace(&mut previous, bytes.clone()) != bytes)
                {
                    received.answered();
                }
                match response {
                    Ok(bytes) => wire::decode_append_response(&bytes).map_err(|error| {
                        if is_no_room(&error) {
                            shared.room.stuck_members.lock().insert(node);
                            shared.room.wanted.notify_one();
                        }
                        invalid_response(&error)
                    }),
                    Err(error) => Err(unreachable(error)),
                }
            });
            let overdue = Box::pin(async move { counters.overdue(limit).await });
            let both = stream::unfold(Some((read, overdue)), move |both| async move {
                let (mut read, mut overdue) = both?;
                tokio::select! {
                    biased;
                    response = read.next() => Some((response?, Some((read, overdue)))),
                    () = &mut overdue => {
                        tracing::warn!(%set, %node, "a follower does not acknowledge entries; reconnecting to it");
                        Some((Err(unreachable("timed out")), None))
                    }
                }
            });
            let boxed: AppendResponses<'s> = Box::pin(both);
            Ok(boxed)
        })
    }
}
