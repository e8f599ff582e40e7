//! The start of a replica: log, snapshot, machine, core, first election.
//!
//! Shape: what is on disk is read before anything runs; then the core starts, a fresh group is given its members,
//! and a replica that is its own majority need not wait for a timeout.
//! Invariants: a replica never forgets a vote or begins with less than it acknowledged: if its disk did, it is had anew from
//! its peers, or the start is refused.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use openraft::errors::{InitializeError, RaftError as CoreError};
use openraft::{BasicNode, Config, Raft, SnapshotPolicy};
use parking_lot::Mutex;

use super::applier::Applier;
use super::codec;
use super::lead::Lead;
use super::machine::{CompactPayload, Machine};
use super::mend::{self, Mender};
use super::network::RaftNetwork;
use super::regrow::{self, Regrowth};
use super::shared::{GroupShared, Parts};
use super::snapshot::{DurableSnapshot, blocking};
use super::store::{LogStore, decode_vote};
use super::types::{Types, Vote};
use super::upkeep::UpkeepRule;
use super::{Group, GroupOptions, HAD_MORE, RaftError};
use leveret_log::{Log, Recovered};

/// Entries one append to a follower carries at most; their bytes are bounded by the store's reads.
const APPEND_ENTRIES_MAX: u64 = 1024;

/// See [`Group::start`].
pub(super) async fn start<M: Machine>(
    options: GroupOptions,
    machine: Arc<Mutex<M>>,
    compact: CompactPayload,
) -> Result<Group, RaftError> {
    let config = config(&options)?;
    let (shared, regrowth) = open(&options, machine, compact).await?;
    let config = Arc::new(Config {
        enable_elect: regrowth.is_none(),
        ..config
    });
    let network = RaftNetwork {
        append_limit: options.append_limit,
        shared: Arc::clone(&shared),
        transport: Arc::clone(&options.transport),
    };
    let store = LogStore::new(Arc::clone(&shared));
    let applier = Applier::new(Arc::clone(&shared));
    let raft = Raft::new(options.node.0, config, network, store, applier)
        .await
        .map_err(stopped)?;
    let empty = shared.log.last().is_none() && shared.log.purged().is_none();
    let rule = UpkeepRule {
        every: options.snapshot_every,
        keep_log_bytes: options.keep_log_bytes,
    };
    let in_flight = options.proposals_in_flight_max;
    let lead = Lead::new(Arc::clone(&shared), raft.clone(), &options);
    let group = Group::assemble(shared, raft, in_flight, rule, lead);
    if let Some(regrowth) = regrowth {
        group.attend(regrow::grow(
            regrowth,
            Arc::clone(group.shared()),
            group.raft().clone(),
        ));
    } else if empty {
        // Brings an election of its own.
        initialise(group.raft(), &options).await?;
    } else {
        elect_if_alone(&group, options.node.0).await?;
    }
    mend::loss_taken(&options)?;
    Ok(group)
}

/// Why a replica cannot go on with what is on its disk.
pub(super) enum Unread {
    /// Something that it once had is lost: peers have it.
    Damage(RaftError),
    /// Anything else, which no peer can help with.
    Other(RaftError),
}

impl From<RaftError> for Unread {
    fn from(error: RaftError) -> Self {
        Self::Other(error)
    }
}

impl From<Unread> for RaftError {
    fn from(unread: Unread) -> Self {
        let (Unread::Damage(error) | Unread::Other(error)) = unread;
        error
    }
}

/// What is on disk.
struct OnDisk {
    log: Log,
    recovered: Recovered,
    vote: Option<Vote>,
    snapshot: Option<(DurableSnapshot, Bytes)>,
}

/// Reads all that is on disk; what is too damaged is had anew from peers, if there are any.
pub(super) async fn open<M: Machine>(
    options: &GroupOptions,
    machine: Arc<Mutex<M>>,
    compact: CompactPayload,
) -> Result<(Arc<GroupShared>, Option<Regrowth>), RaftError> {
    let mender = Mender::new(options);
    let mut regrowth = regrow::resume(options).await?;
    let found = match read(options, &mender).await {
        Ok(found) if regrowth.is_none() => latest(options, found).await,
        found => found,
    };
    let found = match found {
        Err(Unread::Damage(reason)) if mender.has_peers() => {
            regrowth = Some(regrow::begin(options, &reason).await?);
            read(options, &mender).await?
        }
        found => found?,
    };
    let OnDisk {
        log,
        recovered,
        mut vote,
        snapshot,
    } = found;
    if let Some(regrowth) = &regrowth {
        vote = Some(regrowth.adopt_vote(&log, vote).await?);
    }
    let snapshot = match snapshot {
        Some((mut held, state)) => {
            let mut machine = machine.lock();
            machine.restore(&state)?;
            held.pages = machine.page_ids().into();
            Some(held)
        }
        None => None,
    };
    let tail = log.last().or_else(|| log.purged());
    let tail_at_start = match tail {
        Some((index, meta)) => {
            let (_, term) = codec::record_term(&meta)
                .map_err(|error| RaftError::Log(format!("entry {index}: {error}")))?;
            Some(codec::log_id(term, index))
        }
        None => None,
    };
    let shared = Arc::new(GroupShared::new(Parts {
        set: options.set,
        node: options.node,
        log,
        machine,
        compact,
        vote,
        snapshot,
        snapshot_every_bytes: options.snapshot_every_bytes,
        tail_at_start,
        mender,
        damaged: recovered.damages.iter().map(|one| one.first).collect(),
        growing: regrowth.is_some(),
        on_fatal: Arc::clone(&options.on_fatal),
    }));
    Ok((shared, regrowth))
}

async fn read(options: &GroupOptions, mender: &Mender) -> Result<OnDisk, Unread> {
    let (log, recovered) = mend::open_log(options, mender).await?;
    tell_damage(&recovered);
    let vote = log.hard_state().map(|bytes| decode_vote(&bytes));
    let vote = vote
        .transpose()
        .map_err(|error| RaftError::Log(format!("hard state: {error}")))?;
    let snapshot = DurableSnapshot::newest(&log)?;
    let ends = snapshot
        .as_ref()
        .and_then(|(held, _)| held.meta.last_log_id)
        .map(|id| id.index);
    reaches_log(ends, &log)?;
    mend::reaches_snapshot(options, &log, ends)?;
    Ok(OnDisk {
        log,
        recovered,
        vote,
        snapshot,
    })
}

/// Refuses a log that has less than others know it had.
async fn latest(options: &GroupOptions, found: OnDisk) -> Result<OnDisk, Unread> {
    let end = found.log.last().or_else(|| found.log.purged());
    let end = end.map_or(0, |(index, _)| index);
    // Without others there is nobody to have it from, and it may well be all there is.
    let alone = options.peers.is_empty();
    let lacks = |known: &u64| *known > end && !(*known == HAD_MORE && alone);
    let Some(known) = options.acknowledged.filter(lacks) else {
        return Ok(found);
    };
    let closed = blocking(move || found.log.close().map_err(std::io::Error::other)).await;
    closed.map_err(|error| RaftError::Log(error.to_string()))?;
    let had = match known {
        HAD_MORE => "its last acknowledged entry is unknown".to_owned(),
        known => format!("the replica has acknowledged entry {known}"),
    };
    let reason = format!("the replica is an outdated copy: its log ends at entry {end}, and {had}");
    Err(Unread::Damage(RaftError::Log(reason)))
}

/// An older snapshot stands in for a damaged one only as long as the log still holds all that came after it.
fn reaches_log(ends: Option<u64>, log: &Log) -> Result<(), Unread> {
    match log.purged() {
        Some((purged, _)) if ends.is_none_or(|ends| ends < purged) => {
            let reason = format!(
                "the log is purged up to entry {purged}, and no valid snapshot covers that entry"
            );
            Err(Unread::Damage(RaftError::Snapshot(reason)))
        }
        _ => Ok(()),
    }
}

/// Damage among entries that Raft may still read has failed the opening already; what is left is bodies.
fn tell_damage(recovered: &Recovered) {
    for damage in &recovered.damages {
        tracing::warn!(?damage, "found damaged entries in an old log segment");
    }
}

fn config(options: &GroupOptions) -> Result<Config, RaftError> {
    let millis = |span: std::time::Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: format!("set {}", options.set),
        heartbeat_interval: millis(options.heartbeat),
        election_timeout_min: millis(options.election_timeout_min),
        election_timeout_max: millis(options.election_timeout_max),
        enable_pre_vote: Some(true),
        max_payload_entries: APPEND_ENTRIES_MAX,
        snapshot_policy: SnapshotPolicy::Never,
        // Entries go to followers while the leader's own disk still syncs. A leader that lost some of them and went on
        // in its old term would write others under the same log ids.
        enable_leader_restore: Some(false),
        // Not a licence for members to forget: each refuses to start with less than it acknowledged. It says only what a leader
        // does with one that did forget: send it all again, instead of for ever what comes after its lost entries.
        allow_log_reversion: Some(true),
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1,
        api_channel_size: Some(
            (options.proposals_in_flight_max as u64)
                .saturating_mul(2)
                .max(1024),
        ),
        ..Config::default()
    };
    config
        .validate()
        .map_err(|error| RaftError::Configuration(error.to_string()))
}

async fn initialise(raft: &Raft<Types, Applier>, options: &GroupOptions) -> Result<(), RaftError> {
    let voters: BTreeMap<u64, BasicNode> = options
        .voters
        .iter()
        .map(|(id, address)| (id.0, BasicNode::new(address)))
        .collect();
    if !voters.contains_key(&options.node.0) {
        // A member to be: the group's leader adds it and sends what it lacks.
        return Ok(());
    }
    match raft.initialize(voters).await {
        // A peer was quicker, and its entries have arrived.
        Ok(()) | Err(CoreError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(RaftError::Configuration(error.to_string())),
    }
}

/// Nobody else can vote, so nothing is gained by waiting for a timeout.
async fn elect_if_alone(group: &Group, node: u64) -> Result<(), RaftError> {
    let voters = group
        .raft()
        .with_raft_state(|state| {
            state
                .membership_state
                .effective()
                .voter_ids()
                .collect::<Vec<_>>()
        })
        .await
        .map_err(stopped)?;
    if voters == [node] {
        group.raft().trigger().elect(false).await.map_err(stopped)?;
    }
    Ok(())
}

fn stopped(error: impl ToString) -> RaftError {
    RaftError::Stopped(error.to_string())
}
