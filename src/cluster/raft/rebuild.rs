//! Rebuilds a replica from its peers when it has lost more than a repair can restore.
//!
//! Corruption in the newest segment may have destroyed acknowledged entries and the last vote, so the replica must not simply continue. It
//! queries its peers' votes and last entries with a pre-vote that cannot be granted. Once they all follow one leader, it writes a marker
//! file, deletes its own files, and starts empty with that leader's vote.
//!
//! | Marker file | Action at startup |
//! | --- | --- |
//! | Empty (written by [`mark_for_rebuild`]) | Query the peers and begin the rebuild |
//! | [`Phase::Clearing`] | Delete the remaining files |
//! | [`Phase::CatchingUp`] | Continue with the entries received so far |
//!
//! The replica grants no votes, starts no elections and accepts no leadership transfer until it has durably applied the last entry that any
//! peer had, or one of a later term. This is safe because any entry committed with its help is on at least one peer, only a node with that
//! entry can be elected without its vote, and the leader then sends it that entry. Any vote that it cast and lost went to one of the peers,
//! which now follow a leader of that term or a later one.
//!
//! Startup waits until all peers respond and agree. [`super::repair`] repairs single sealed segments. A broker set with only one replica
//! cannot be rebuilt.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{VoteRequest, VoteResponse};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::applier::Applier;
use super::codec::{self, RaftCodecError};
use super::shared::GroupShared;
use super::snapshot::blocking;
use super::store::encode_vote;
use super::transport::{Lane, Peer};
use super::types::{LogId, RaftTypes, Vote};
use super::wire;
use super::{GroupOptions, RaftError};
use leveret_base::coding::{Reader, Writer};
use leveret_log::{self as log, Disk, Log};

const MARKER_FILE: &str = "regrow";
/// How long startup waits for the peers to agree on a leader.
const AGREEMENT_WAIT_MAX: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Clearing,
    CatchingUp,
}

/// The state that a replica keeps during a rebuild, until it has every entry that it may have acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplicaRebuild {
    /// The peers' vote when the rebuild began.
    pub(super) vote: Vote,
    /// The last entry that any peer had then.
    until: LogId,
}

impl ReplicaRebuild {
    fn encode(&self, phase: Phase) -> Vec<u8> {
        let mut out = Vec::with_capacity(64);
        codec::put_version(&mut out);
        out.put_flag(phase == Phase::CatchingUp);
        codec::put_vote(&mut out, &self.vote);
        codec::put_log_id(&mut out, Some(&self.until));
        out
    }

    fn decode(bytes: &[u8]) -> Result<(Self, Phase), RaftCodecError> {
        let mut reader = Reader::new(bytes);
        codec::read_version(&mut reader)?;
        let phase = match reader.flag()? {
            true => Phase::CatchingUp,
            false => Phase::Clearing,
        };
        let vote = codec::read_vote(&mut reader)?;
        let until = codec::read_log_id(&mut reader)?.ok_or(RaftCodecError::Kind(0))?;
        Ok((Self { vote, until }, phase))
    }

    async fn write_marker(&self, options: &GroupOptions, phase: Phase) -> Result<(), RaftError> {
        let (disk, dir, bytes) = (
            Arc::clone(&options.disk),
            options.dir.clone(),
            self.encode(phase),
        );
        run_blocking(move || log::write_note(&*disk, &dir, MARKER_FILE, &bytes)).await
    }

    /// Deletes the replica's files, so that the log is empty when it is next opened.
    async fn clear(&self, options: &GroupOptions) -> Result<(), RaftError> {
        self.write_marker(options, Phase::Clearing).await?;
        let (disk, dir) = (Arc::clone(&options.disk), options.dir.clone());
        run_blocking(move || log::erase(&*disk, &dir, MARKER_FILE)).await?;
        self.write_marker(options, Phase::CatchingUp).await
    }

    /// Returns the vote to start with: the replica's own if it has saved one since the rebuild began, otherwise the peers' vote, which is
    /// first made durable.
    pub(super) async fn adopt_vote(
        &self,
        log: &Log,
        own_vote: Option<Vote>,
    ) -> Result<Vote, RaftError> {
        if let Some(own_vote) = own_vote {
            return Ok(own_vote);
        }
        let (done, wait) = oneshot::channel();
        log.save_hard_state(
            encode_vote(&self.vote),
            Box::new(move |saved| drop(done.send(saved))),
        );
        let saved = wait.await.unwrap_or(Err(log::LogError::Closed));
        saved.map_err(|error| RaftError::Log(error.to_string()))?;
        Ok(self.vote)
    }
}

pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, log::LogError> + Send + 'static,
) -> Result<T, RaftError> {
    let done = blocking(move || work().map_err(io::Error::other)).await;
    done.map_err(|error| RaftError::Log(error.to_string()))
}

/// Marks the replica in `dir` to be rebuilt at its next start, if it has peers. Blocks.
///
/// # Errors
/// [`RaftError::Log`].
pub fn mark_for_rebuild(disk: &dyn Disk, dir: &Path) -> Result<(), RaftError> {
    log::write_note(disk, dir, MARKER_FILE, &[]).map_err(|error| RaftError::Log(error.to_string()))
}

/// Undoes [`mark_for_rebuild`], if it was called. Blocks.
pub(super) fn remove_mark(options: &GroupOptions) -> Result<(), RaftError> {
    match options.disk.remove(&options.dir.join(MARKER_FILE)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(RaftError::Log(format!("{MARKER_FILE}: {error}")))
        }
        _ => Ok(()),
    }
}

/// Resumes an interrupted rebuild, or begins one that was requested before the restart.
pub(super) async fn resume(options: &GroupOptions) -> Result<Option<ReplicaRebuild>, RaftError> {
    let (disk, dir) = (Arc::clone(&options.disk), options.dir.clone());
    let Some(bytes) = run_blocking(move || log::read_note(&*disk, &dir, MARKER_FILE)).await? else {
        return Ok(None);
    };
    if bytes.is_empty() {
        let no_peers = options.peers.iter().all(|(node, _)| *node == options.node);
        let reason = RaftError::Log(
            "its index could not be read, it differs from a quorum, or its data directory is an older copy".into(),
        );
        return match no_peers {
            // The mark must not take effect later, when the set has members that cannot do without this one.
            true => remove_mark(options).map(|()| None),
            false => begin(options, &reason).await.map(Some),
        };
    }
    let read = ReplicaRebuild::decode(&bytes);
    let (rebuild, phase) =
        read.map_err(|error| RaftError::Log(format!("{MARKER_FILE}: {error}")))?;
    if phase == Phase::Clearing {
        rebuild.clear(options).await?;
    }
    Ok(Some(rebuild))
}

/// Waits until the peers agree on a leader, then deletes this replica's files. `reason` describes the corruption.
pub(super) async fn begin(
    options: &GroupOptions,
    reason: &RaftError,
) -> Result<ReplicaRebuild, RaftError> {
    tracing::warn!(set = %options.set, %reason, "a replica is damaged; rebuilding it from its peers");
    let until = Instant::now() + AGREEMENT_WAIT_MAX;
    let rebuild = loop {
        match agreed_state(options).await {
            Ok(rebuild) => break rebuild,
            Err(why) if Instant::now() > until => {
                return Err(RaftError::Log(format!(
                    "{reason}; it cannot be rebuilt from its peers: {why}"
                )));
            }
            Err(why) => {
                tracing::info!(set = %options.set, why, "cannot rebuild the damaged replica from its peers yet; retrying");
                sleep(RETRY).await;
            }
        }
    };
    rebuild.clear(options).await?;
    Ok(rebuild)
}

/// Returns the peers' common vote and the last entry that any of them has. Fails unless all follow the same leader.
async fn agreed_state(options: &GroupOptions) -> Result<ReplicaRebuild, String> {
    let mut agreed_state: Option<ReplicaRebuild> = None;
    let others = options.peers.iter();
    for (node, address) in others.filter(|(node, _)| *node != options.node) {
        let peer = Peer {
            set: options.set,
            node: *node,
            address: address.clone(),
        };
        let response = query_peer(options, &peer).await;
        let response = response.map_err(|error| format!("node {node}: {error}"))?;
        let vote = response.vote;
        if !vote.committed || vote.leader_id.voted_for == options.node.0 {
            return Err(format!("node {node} follows no other leader yet"));
        }
        let last = response.last_log_id;
        let last = last.ok_or_else(|| format!("node {node} has an empty log"))?;
        agreed_state = Some(match agreed_state {
            Some(before) if before.vote != vote => {
                return Err(format!("node {node} follows another leader"));
            }
            before => ReplicaRebuild {
                vote,
                until: before.map_or(last, |before| before.until.max(last)),
            },
        });
    }
    agreed_state.ok_or_else(|| "the set has no other members".to_owned())
}

/// Queries a peer's vote and last entry with a pre-vote for term 0, which cannot be granted and changes nothing.
async fn query_peer(
    options: &GroupOptions,
    peer: &Peer,
) -> Result<VoteResponse<RaftTypes>, String> {
    let request = VoteRequest::new(Vote::new(0, options.node.0), None);
    let frame = wire::put_vote_request(&request, true);
    let response = options.transport.request(peer, Lane::Urgent, frame);
    let response = timeout(REQUEST_TIMEOUT, response).await;
    let response = response.map_err(|_| "timed out".to_owned())?;
    let response = response.map_err(|error| error.to_string())?;
    wire::decode_vote_response(&response).map_err(|error| error.to_string())
}

/// Waits until the replica has every entry that it may have acknowledged, then lets it vote again.
pub(super) async fn wait_for_catch_up(
    rebuild: ReplicaRebuild,
    shared: Arc<GroupShared>,
    raft: Raft<RaftTypes, Applier>,
) {
    let mut metrics = raft.metrics();
    while metrics.borrow_watched().last_applied < Some(rebuild.until) {
        if metrics.changed().await.is_err() {
            return;
        }
    }
    let log = shared.log.clone();
    let done = run_blocking(move || {
        log.sync_barrier()?;
        let (disk, dir) = log.location();
        log::remove_note(&*disk, &dir, MARKER_FILE)
    });
    if let Err(error) = done.await {
        shared.fail(&error.to_string());
        return;
    }
    shared.rebuilding.store(false, Ordering::Release);
    raft.runtime_config().elect(true);
    tracing::warn!(set = %shared.set, "the damaged replica was rebuilt from its peers");
}
