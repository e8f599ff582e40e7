//! Handles Raft RPCs from other members.
//!
//! A request frame gets one response frame. Appends arrive as a pipelined stream and are answered in order. An undecodable frame changes
//! nothing: a request gets a failure response, and an append ends its stream.
//!
//! The sending side is in [`super::network`], and snapshots are received in [`super::receiving`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendError, VoteResponse};

use super::codec;
use super::room::AppendAdmission;
use super::types::{EntryContent, RaftTypes};
use super::wire::{self, RaftRequest};
use super::{BoxStream, Group};

impl Group {
    /// Handles a peer's request: see [`super::Transport::request`].
    pub async fn handle_request(&self, frame: Bytes) -> Bytes {
        match self.try_handle_request(frame).await {
            Ok(bytes) => bytes,
            Err(reason) => wire::put_failure(&reason),
        }
    }

    async fn try_handle_request(&self, frame: Bytes) -> Result<Bytes, String> {
        let raft = self.raft();
        let request = wire::request(&frame).map_err(error_text)?;
        let needs_vote = matches!(request, RaftRequest::Vote { .. } | RaftRequest::Transfer(_));
        if needs_vote && self.shared().rebuilding.load(Ordering::Acquire) {
            return Err("this replica is being rebuilt and cannot vote yet".into());
        }
        match request {
            RaftRequest::Vote {
                mut request,
                is_pre_vote,
                is_transfer,
            } => {
                let vote = raft.server_metrics().borrow_watched().vote;
                // A term has one leader, so the frame need not name the one that transfers its leadership.
                let is_next_term =
                    request.vote.leader_id.term.checked_sub(1) == Some(vote.leader_id.term);
                request.leadership_transfer_from = (is_transfer && is_next_term).then_some(vote);
                let response = if request.leadership_transfer_from.is_none()
                    && self.shared().quiet.has_lease()
                {
                    // The core refuses in the same way while it receives Raft heartbeats.
                    let last_log = raft.data_metrics().borrow_watched().last_log;
                    VoteResponse::new(vote, last_log, false)
                } else if is_pre_vote {
                    raft.pre_vote(request).await.map_err(error_text)?
                } else {
                    raft.vote(request).await.map_err(error_text)?
                };
                Ok(wire::put_vote_response(&response))
            }
            RaftRequest::Transfer(request) => {
                let response = raft
                    .handle_transfer_leader(request)
                    .await
                    .map_err(error_text)?;
                Ok(wire::put_transfer_response(&response))
            }
            RaftRequest::Records(first, end) => {
                let records = self.read_for_peer(first, end).await?;
                Ok(wire::put_records_response(&records))
            }
            RaftRequest::Holdings(term) => {
                let holdings = self.shared().holdings(term).await.map_err(error_text)?;
                Ok(wire::put_response(&holdings))
            }
            RaftRequest::Comparison(index) => {
                Ok(wire::put_response(&self.shared().comparison(index).await))
            }
        }
    }

    /// Handles a peer's stream of entries: see [`super::Transport::appends`].
    pub fn handle_appends(&self, frames: BoxStream<Bytes>) -> BoxStream<Bytes> {
        let admission = AppendAdmission::new(self.shared());
        let (admitting, refusing) = (Arc::clone(&admission), Arc::clone(&admission));
        let refusal = std::iter::once_with(move || refusing.refusal());
        let has_notices = Arc::new(AtomicBool::new(false));
        let (noticing, mut previous) = (Arc::clone(&has_notices), Bytes::new());
        let follower = Arc::clone(self.shared());
        let requests = frames
            .map(move |frame| {
                wire::decode_append(&frame).inspect(|request| {
                    follower.observe_commit(request.vote.leader_id.term, request.leader_commit);
                    noticing.fetch_or(
                        request.entries.is_empty() && wire::is_commit_notice(&frame),
                        Ordering::Relaxed,
                    );
                })
            })
            .take_while(readable)
            .filter_map(|request| std::future::ready(request.ok()))
            .take_while(move |request| Arc::clone(&admitting).admit(payload_bytes(request)));
        let responses = self.raft().stream_append(Box::pin(requests));
        let shared = Arc::clone(self.shared());
        let responses = responses.map(move |response| match response {
            Ok(response) => {
                admission.on_response();
                // An append from an older term does not count as contact with a leader.
                if !matches!(response, Err(AppendError::HigherVote(_))) {
                    shared.record_leader_contact();
                    shared.quiet.wake();
                }
                wire::put_append_response(&response)
            }
            Err(fatal) => wire::put_failure(&fatal.to_string()),
        });
        // The response to a commit notice repeats the previous one, unless it reports a failure.
        let responses = responses.filter(move |response| {
            let is_new = std::mem::replace(&mut previous, response.clone()) != response;
            std::future::ready(is_new || !has_notices.load(Ordering::Relaxed))
        });
        Box::pin(responses.chain(stream::iter(refusal.flatten())))
    }
}

fn payload_bytes(request: &AppendEntriesRequest<RaftTypes>) -> u64 {
    let sizes = request.entries.iter().map(|entry| match &entry.payload {
        EntryContent::Normal(payload) => payload.0.len() as u64,
        EntryContent::Blank | EntryContent::Members(_) => 0,
    });
    sizes.sum()
}

fn readable<T>(request: &Result<T, codec::RaftCodecError>) -> std::future::Ready<bool> {
    if let Err(error) = request {
        tracing::warn!(%error, "cannot decode log entries from a peer");
    }
    std::future::ready(request.is_ok())
}

fn error_text(error: impl ToString) -> String {
    error.to_string()
}
