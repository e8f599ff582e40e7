//! Starts a replica: opens the log, restores the snapshot, starts the core and triggers the first election.
//!
//! Everything on disk is read before the core starts. A new group is then initialised with its members, and a replica that is the only
//! voter is elected without waiting for a timeout.
//!
//! A replica never starts with a lost vote or fewer entries than it acknowledged. If its disk lost either, it is rebuilt from its peers or
//! fails to start.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::errors::{InitializeError, RaftError as CoreError};
use openraft::{BasicNode, Config, Raft, SnapshotPolicy};
use parking_lot::Mutex;

use super::applier::Applier;
use super::codec;
use super::gate::ProposalGate;
use super::leadership_monitor::LeadershipMonitor;
use super::machine::Machine;
use super::maintenance::MaintenancePolicy;
use super::network::RaftNetwork;
use super::quiet::Quiet;
use super::rebuild::{self, ReplicaRebuild};
use super::repair::{self, Repairer};
use super::shared::{GroupShared, GroupSharedInit};
use super::snapshot::{DurableSnapshot, blocking};
use super::store::{LogStore, decode_vote};
use super::types::{RaftTypes, Vote};
use super::{Group, GroupOptions, RaftError};
use leveret_base::Limit;
use leveret_log::{Log, Recovered};

/// Maximum number of entries in one append to a follower. The store's reads limit their bytes.
const APPEND_ENTRIES_MAX: Limit<u64> = Limit::new(1024, 4);

/// See [`Group::start`]. The future is boxed, so that openraft is compiled once, in this crate.
pub(super) fn start(
    options: GroupOptions,
    machine: Arc<Mutex<dyn Machine>>,
) -> BoxFuture<'static, Result<Group, RaftError>> {
    Box::pin(start_core(options, machine))
}

async fn start_core(
    options: GroupOptions,
    machine: Arc<Mutex<dyn Machine>>,
) -> Result<Group, RaftError> {
    let config = config(&options)?;
    super::rescue::rescue_if_requested(&options).await?;
    let (shared, rebuild) = open(&options, machine).await?;
    let config = Arc::new(Config {
        enable_elect: rebuild.is_none(),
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
    let policy = MaintenancePolicy {
        cleaner_turns: options.cleaner_turns.clone(),
        every: options.snapshot_every,
        keep_log_bytes: options.keep_log_bytes,
        transport: Arc::clone(&options.transport),
    };
    let in_flight = options.proposals_in_flight_max;
    let gate = ProposalGate::new(Arc::clone(&shared), raft.clone(), in_flight);
    let monitor = LeadershipMonitor::new(
        Arc::clone(&shared),
        raft.clone(),
        Arc::clone(&gate),
        &options,
    );
    let group = Group::assemble(shared, raft, gate, policy, monitor);
    if let Some(rebuild) = rebuild {
        group.spawn_task(rebuild::wait_for_catch_up(
            rebuild,
            Arc::clone(group.shared()),
            group.raft().clone(),
        ));
    } else if empty {
        // Initialisation starts an election itself.
        initialise(group.raft(), &options).await?;
    } else {
        elect_if_alone(&group, options.node.0).await?;
    }
    repair::clear_accepted_loss(&options)?;
    Ok(group)
}

/// The reason that a replica cannot be loaded from disk.
pub(super) enum LoadError {
    /// Data was lost, and peers may have it.
    Damage(RaftError),
    /// Any other error, which peers cannot fix.
    Other(RaftError),
}

impl From<RaftError> for LoadError {
    fn from(error: RaftError) -> Self {
        Self::Other(error)
    }
}

impl From<LoadError> for RaftError {
    fn from(load_error: LoadError) -> Self {
        let (LoadError::Damage(error) | LoadError::Other(error)) = load_error;
        error
    }
}

/// The state loaded from disk.
struct OnDisk {
    log: Log,
    recovered: Recovered,
    vote: Option<Vote>,
    snapshot: Option<(DurableSnapshot, Bytes)>,
}

/// Loads the replica from disk. If it is too corrupt to repair, starts rebuilding it from its peers, if it has any.
pub(super) async fn open(
    options: &GroupOptions,
    machine: Arc<Mutex<dyn Machine>>,
) -> Result<(Arc<GroupShared>, Option<ReplicaRebuild>), RaftError> {
    let repairer = Repairer::new(options);
    let mut rebuild = rebuild::resume(options).await?;
    let found = match read(options, &repairer).await {
        Ok(found) if rebuild.is_none() => check_not_outdated(options, found).await,
        found => found,
    };
    let found = match found {
        Err(LoadError::Damage(reason)) if repairer.has_peers() => {
            rebuild = Some(rebuild::begin(options, &reason).await?);
            read(options, &repairer).await?
        }
        found => found?,
    };
    let OnDisk {
        log,
        recovered,
        mut vote,
        snapshot,
    } = found;
    if let Some(rebuild) = &rebuild {
        vote = Some(rebuild.adopt_vote(&log, vote).await?);
    }
    let snapshot = match snapshot {
        Some((mut durable, state)) => {
            durable.restore(&machine, &state, &log)?;
            Some(durable)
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
    let shared = Arc::new(GroupShared::new(GroupSharedInit {
        set: options.set,
        node: options.node,
        log,
        machine,
        vote,
        snapshot,
        snapshot_every_bytes: options.snapshot_every_bytes,
        tail_at_start,
        repairer,
        damaged: recovered.damages.iter().map(|one| one.first).collect(),
        rebuilding: rebuild.is_some(),
        quiet: Quiet::new(options),
        on_fatal: Arc::clone(&options.on_fatal),
    }));
    Ok((shared, rebuild))
}

async fn read(options: &GroupOptions, repairer: &Repairer) -> Result<OnDisk, LoadError> {
    let (log, recovered) = repair::open_log(options, repairer).await?;
    log_damage(&recovered);
    let vote = log.hard_state().map(|bytes| decode_vote(&bytes));
    let vote = vote
        .transpose()
        .map_err(|error| RaftError::Log(format!("hard state: {error}")))?;
    let snapshot = DurableSnapshot::newest(&log)?;
    let snapshot_end = snapshot
        .as_ref()
        .and_then(|(durable, _)| durable.meta.last_log_id)
        .map(|id| id.index);
    check_snapshot_reaches_log(snapshot_end, &log)?;
    repair::check_log_reaches_snapshot(options, &log, snapshot_end)?;
    Ok(OnDisk {
        log,
        recovered,
        vote,
        snapshot,
    })
}

/// Fails if the log is shorter than this replica is known to have acknowledged, or differs from that of a quorum.
async fn check_not_outdated(options: &GroupOptions, found: OnDisk) -> Result<OnDisk, LoadError> {
    let end = found.log.last().or_else(|| found.log.purged());
    let end = end.map_or(0, |(index, _)| index);
    let applied = found
        .snapshot
        .as_ref()
        .and_then(|(durable, _)| Some(durable.meta.last_log_id?.index));
    let reason = match options.acknowledged.filter(|known| *known > end) {
        Some(known) => format!("the replica is an outdated copy: its log ends at entry {end}, and it has acknowledged entry {known}"),
        None if super::divergence::log_differs(options, &found.log, applied).await => {
            "the replica's log differs from that of a quorum, as after a restore of volume snapshots from different moments".to_owned()
        }
        None => return Ok(found),
    };
    let closed = blocking(move || found.log.close().map_err(std::io::Error::other)).await;
    closed.map_err(|error| RaftError::Log(error.to_string()))?;
    Err(LoadError::Damage(RaftError::Log(reason)))
}

/// Checks that the log still holds every entry after the snapshot. Only then can an older snapshot replace a corrupt one.
fn check_snapshot_reaches_log(snapshot_end: Option<u64>, log: &Log) -> Result<(), LoadError> {
    match log.purged() {
        Some((purged, _)) if snapshot_end.is_none_or(|snapshot_end| snapshot_end < purged) => {
            let reason = format!(
                "the log is purged up to entry {purged}, and no valid snapshot covers that entry"
            );
            Err(LoadError::Damage(RaftError::Snapshot(reason)))
        }
        _ => Ok(()),
    }
}

/// Logs corrupt entries. Only message bodies are affected, because corruption in entries that Raft needs makes opening fail.
fn log_damage(recovered: &Recovered) {
    for damage in &recovered.damages {
        tracing::warn!(?damage, "found damaged entries in an old log segment");
    }
}

fn config(options: &GroupOptions) -> Result<Config, RaftError> {
    let millis = |span: std::time::Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: format!("set {}", options.set),
        heartbeat_interval: millis(options.heartbeat),
        // An acknowledged entry proves as much as a heartbeat.
        heartbeat_min_interval: Some(millis(options.heartbeat / 2)),
        election_timeout_min: millis(options.election_timeout_min),
        election_timeout_max: millis(options.election_timeout_max),
        enable_pre_vote: Some(true),
        max_payload_entries: APPEND_ENTRIES_MAX.get(),
        snapshot_policy: SnapshotPolicy::Never,
        // Entries are sent to followers while the leader's own disk is still syncing. A leader that lost some and resumed its old term
        // would write different entries with the same log IDs.
        enable_leader_restore: Some(false),
        // This does not allow members to lose entries: each refuses to start with fewer than it acknowledged. It only makes a leader resend
        // everything to a rebuilt member, instead of retrying the entries after the lost ones forever.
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

async fn initialise(
    raft: &Raft<RaftTypes, Applier>,
    options: &GroupOptions,
) -> Result<(), RaftError> {
    let voters: BTreeMap<u64, BasicNode> = options
        .voters
        .iter()
        .map(|(id, address)| (id.0, BasicNode::new(address)))
        .collect();
    if !voters.contains_key(&options.node.0) {
        // This node is not a member yet. The leader will add it and send it the log.
        return Ok(());
    }
    match raft.initialize(voters).await {
        // A peer initialised the group first, and its entries have arrived.
        Ok(()) | Err(CoreError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(RaftError::Configuration(error.to_string())),
    }
}

/// Starts an election immediately if this node is the only voter. The core does that itself only if the node's last vote was for itself.
async fn elect_if_alone(group: &Group, node: u64) -> Result<(), RaftError> {
    let must_elect = group
        .raft()
        .with_raft_state(move |state| {
            let voters = state.membership_state.effective().voter_ids();
            voters.eq([node]) && state.vote_ref().leader_id.voted_for != node
        })
        .await
        .map_err(stopped)?;
    if must_elect {
        group.raft().trigger().elect(false).await.map_err(stopped)?;
    }
    Ok(())
}

fn stopped(error: impl ToString) -> RaftError {
    RaftError::Stopped(error.to_string())
}
