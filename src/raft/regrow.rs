//! A replica whose disk lost more than single segments, grown anew from its peers.
//!
//! Need: damage in the newest segment may have taken entries that were acknowledged, and the last vote. Such a replica may
//! not go on as if it had never promised anything, and need not stay away for ever.
//! Shape: the others are asked for their votes and last entries, by a pre-vote that nobody can grant. Once all follow one
//! leader, that is noted beside the log, the replica's files are removed, and it starts empty, with that leader's vote.
//!
//! | the note says | the start |
//! | --- | --- |
//! | nothing | asks the others: what only a running replica found damaged ([`give_up`]) |
//! | [`Phase::Clearing`] | removes the files, what is left of them |
//! | [`Phase::Growing`] | goes on with what has come so far |
//!
//! Invariants: until the last entry that any of the others had then, or one of a later term, is applied and durable here,
//! the replica grants no vote, stands for no election and takes over no lead. An entry that was committed with its help is at
//! one of the others at least; without its vote only who has that entry can lead; and what a leader sends holds it. A vote
//! that it gave and lost went to one of the others, who now follow somebody of that term or a later one.
//! Limits: all others must answer and agree; while they do not, the start waits.
//! Not here: single damaged segments ([`super::mend`]); a set with one replica.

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
use super::types::{LogId, Types, Vote};
use super::wire;
use super::{GroupOptions, RaftError};
use leveret_base::coding::{Reader, Writer};
use leveret_log::{self as log, Disk, Log};

const NOTE: &str = "regrow";
/// How long a start waits for the others to agree who leads.
const AGREE_MAX: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(500);
const ASK_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Clearing,
    Growing,
}

/// What a replica that is grown anew must know until it has all it ever acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Regrowth {
    /// What the others had voted when it began.
    pub(super) vote: Vote,
    /// The last entry any of them had.
    until: LogId,
}

impl Regrowth {
    fn encode(&self, phase: Phase) -> Vec<u8> {
        let mut out = Vec::with_capacity(64);
        codec::put_version(&mut out);
        out.put_flag(phase == Phase::Growing);
        codec::put_vote(&mut out, &self.vote);
        codec::put_log_id(&mut out, Some(&self.until));
        out
    }

    fn decode(bytes: &[u8]) -> Result<(Self, Phase), RaftCodecError> {
        let mut reader = Reader::new(bytes);
        codec::version(&mut reader)?;
        let phase = match reader.flag()? {
            true => Phase::Growing,
            false => Phase::Clearing,
        };
        let vote = codec::vote(&mut reader)?;
        let until = codec::opt_log_id(&mut reader)?.ok_or(RaftCodecError::Kind(0))?;
        Ok((Self { vote, until }, phase))
    }

    async fn note(&self, options: &GroupOptions, phase: Phase) -> Result<(), RaftError> {
        let (disk, dir, bytes) = (
            Arc::clone(&options.disk),
            options.dir.clone(),
            self.encode(phase),
        );
        on_disk(move || log::write_note(&*disk, &dir, NOTE, &bytes)).await
    }

    /// Removes what there is, so that the next look at the folder finds an empty log.
    async fn clear(&self, options: &GroupOptions) -> Result<(), RaftError> {
        self.note(options, Phase::Clearing).await?;
        let (disk, dir) = (Arc::clone(&options.disk), options.dir.clone());
        on_disk(move || log::erase(&*disk, &dir, NOTE)).await?;
        self.note(options, Phase::Growing).await
    }

    /// The vote to begin with: the others', made durable, unless this replica has learned of a later one since.
    pub(super) async fn adopt_vote(&self, log: &Log, own: Option<Vote>) -> Result<Vote, RaftError> {
        if let Some(own) = own {
            return Ok(own);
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

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, log::LogError> + Send + 'static,
) -> Result<T, RaftError> {
    let done = blocking(move || work().map_err(io::Error::other)).await;
    done.map_err(|error| RaftError::Log(error.to_string()))
}

/// Has the next start of the replica in `dir` replace it, if there are peers. Blocks.
///
/// # Errors
/// [`RaftError::Log`].
pub fn give_up(disk: &dyn Disk, dir: &Path) -> Result<(), RaftError> {
    log::write_note(disk, dir, NOTE, &[]).map_err(|error| RaftError::Log(error.to_string()))
}

/// What an earlier start began, or an earlier life asked for.
pub(super) async fn resume(options: &GroupOptions) -> Result<Option<Regrowth>, RaftError> {
    let (disk, dir) = (Arc::clone(&options.disk), options.dir.clone());
    let Some(bytes) = on_disk(move || log::read_note(&*disk, &dir, NOTE)).await? else {
        return Ok(None);
    };
    if bytes.is_empty() {
        let alone = options.peers.iter().all(|(node, _)| *node == options.node);
        let reason = RaftError::Log("its index could not be read".into());
        return match alone {
            true => Ok(None),
            false => begin(options, &reason).await.map(Some),
        };
    }
    let read = Regrowth::decode(&bytes);
    let (regrowth, phase) = read.map_err(|error| RaftError::Log(format!("{NOTE}: {error}")))?;
    if phase == Phase::Clearing {
        regrowth.clear(options).await?;
    }
    Ok(Some(regrowth))
}

/// Gives up what is on the disk, which is damaged as `reason` says, once the others can replace it.
pub(super) async fn begin(
    options: &GroupOptions,
    reason: &RaftError,
) -> Result<Regrowth, RaftError> {
    tracing::warn!(set = %options.set, %reason, "a replica is damaged; rebuilding it from its peers");
    let until = Instant::now() + AGREE_MAX;
    let regrowth = loop {
        match agreed(options).await {
            Ok(regrowth) => break regrowth,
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
    regrowth.clear(options).await?;
    Ok(regrowth)
}

/// The vote of all others, if they follow one leader, and the last entry any of them has.
async fn agreed(options: &GroupOptions) -> Result<Regrowth, String> {
    let mut agreed: Option<Regrowth> = None;
    let others = options.peers.iter();
    for (node, address) in others.filter(|(node, _)| *node != options.node) {
        let peer = Peer {
            set: options.set,
            node: *node,
            address: address.clone(),
        };
        let answer = ask(options, &peer).await;
        let answer = answer.map_err(|error| format!("node {node}: {error}"))?;
        let vote = answer.vote;
        if !vote.committed || vote.leader_id.voted_for == options.node.0 {
            return Err(format!("node {node} follows no other leader yet"));
        }
        let last = answer.last_log_id;
        let last = last.ok_or_else(|| format!("node {node} has an empty log"))?;
        agreed = Some(match agreed {
            Some(before) if before.vote != vote => {
                return Err(format!("node {node} follows another leader"));
            }
            before => Regrowth {
                vote,
                until: before.map_or(last, |before| before.until.max(last)),
            },
        });
    }
    agreed.ok_or_else(|| "the set has no other members".to_owned())
}

/// A peer's vote and last entry. Nothing changes there: no vote is older than the one asked for.
async fn ask(options: &GroupOptions, peer: &Peer) -> Result<VoteResponse<Types>, String> {
    let request = VoteRequest::new(Vote::new(0, options.node.0), None);
    let frame = wire::put_vote_request(&request, true);
    let answer = options.transport.request(peer, Lane::Urgent, frame);
    let answer = timeout(ASK_MAX, answer).await;
    let answer = answer.map_err(|_| "timed out".to_owned())?;
    let answer = answer.map_err(|error| error.to_string())?;
    wire::decode_vote_response(&answer).map_err(|error| error.to_string())
}

/// Completes when the replica has all it may ever have acknowledged; from then on it votes again.
pub(super) async fn grow(regrowth: Regrowth, shared: Arc<GroupShared>, raft: Raft<Types, Applier>) {
    let mut metrics = raft.metrics();
    while metrics.borrow_watched().last_applied < Some(regrowth.until) {
        if metrics.changed().await.is_err() {
            return;
        }
    }
    let log = shared.log.clone();
    let done = on_disk(move || {
        log.sync_barrier()?;
        let (disk, dir) = log.place_on_disk();
        log::remove_note(&*disk, &dir, NOTE)
    });
    if let Err(error) = done.await {
        shared.fail(&error.to_string());
        return;
    }
    shared.growing.store(false, Ordering::Release);
    raft.runtime_config().elect(true);
    tracing::warn!(set = %shared.set, "the damaged replica was rebuilt from its peers");
}
