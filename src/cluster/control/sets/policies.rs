//! Applies changed policies and queue settings to existing queues.
//!
//! Each set's leader does this, so a change reaches every queue even if the node that received it has failed. One task compares the queue
//! records with the state machines, and sends [`Command::Configure`] where they differ. It needs no durable state, and repeating it is
//! harmless. After a policy or leadership change, it compares all queues. Otherwise it compares those whose settings have changed, and
//! those that any node has just created or configured, because that command may have been outdated. It first
//! makes the set refuse configurations from before the change.
//!
//! A set that has had no leader cannot have followed a change. Its next leader therefore begins with the [`missed_changes`]. A leader
//! that was cut off makes the requests of better informed nodes wait until it has caught up.
//!
//! The node that received a policy change waits for the leaders before it answers. [`leveret_topology`] decides which policy applies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::sets::services::PolicyService;
use leveret_base::{ClusterLevel, Limit, QueueId, SetId};
use leveret_queue::set::{Command, IfMissing, QueueConfig};
use leveret_topology::{NodeRecord, QueueRecord};

use crate::LeaseStatus;
use crate::sets::Cluster;
use crate::sets::placement::has_quorum;
use leveret_replication::peer::PolicyWait;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::proposer::FirstCommands;
use leveret_replication::set_handle::SetHandle;

/// The interval at which leadership is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(1_000);
/// The number of queues compared under one hold of the state machine's lock.
const CHUNK_SIZE: Limit<usize> = Limit::new(256, 1);
/// A node reports the sets that follow the policies after at most this time, which leaves time for its response.
const REPORT_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest time for which a leader waits for its node's copy of the topology.
const LEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before the nodes are asked again about a set that had no leader.
const ASK_INTERVAL: Duration = Duration::from_millis(50);

/// For each set that this node leads, the version of the policies that all its queues follow.
pub(super) type AppliedPolicies = watch::Sender<BTreeMap<SetId, u64>>;

/// The progress of one set.
#[derive(Clone, Copy, Default)]
struct SyncState {
    /// The version of the policies and the feature levels of the set and the topology, when all queues were last compared.
    version: Option<(u64, [ClusterLevel; 2])>,
    /// The version of the last change to a queue's settings.
    settings_version: u64,
}

/// Runs until the node stops. Each set has a loop of its own, so that a slow one does not hold up the others.
pub async fn run(cluster: Arc<Cluster>) {
    let (mut changed, rounds) = (cluster.topology.changes(), watch::Sender::new(()));
    let (mut known, mut loops) = (BTreeSet::new(), FuturesUnordered::new());
    loop {
        let new = cluster.sets().filter(|(set, _)| known.insert(*set));
        loops.extend(new.map(|(set, handle)| follow(&cluster, set, handle, rounds.subscribe())));
        tokio::select! {
            more = changed.changed() => if more.is_err() { return },
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            Some(()) = loops.next() => {}
        }
        rounds.send_replace(());
    }
}

async fn follow(
    cluster: &Cluster,
    set: SetId,
    handle: &SetHandle,
    mut rounds: watch::Receiver<()>,
) {
    let mut state = SyncState::default();
    loop {
        state = synchronise(cluster, set, handle, state)
            .await
            .unwrap_or_default();
        cluster
            .policies()
            .applied_policies
            .send_modify(|applied| match state.version {
                Some((version, _)) => drop(applied.insert(set, version)),
                None => drop(applied.remove(&set)),
            });
        if rounds.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the function with which a new leader finds the changes that its set has missed, and the one with which a pipe waits for later
/// ones. The requests that have waited for the set must not meet an old length limit, TTL or dead-letter exchange.
pub(super) fn missed_changes(
    cluster: &Arc<Cluster>,
    handle: SetHandle,
) -> (FirstCommands, PolicyWait) {
    // The number is the version of the policies with which the leader has begun.
    let shared = Arc::new((Arc::downgrade(cluster), handle, AtomicU64::new(0)));
    let for_pipes = Arc::clone(&shared);
    let first_commands: FirstCommands = Box::new(move || {
        let shared = Arc::clone(&shared);
        Box::pin(async move {
            let (cluster, handle, first_version) = &*shared;
            match cluster.upgrade() {
                Some(cluster) => find_missed_changes(&cluster, handle, first_version).await,
                None => Vec::new(),
            }
        })
    });
    let wait: PolicyWait = Box::new(move |epoch| {
        let shared = Arc::clone(&for_pipes);
        Box::pin(async move {
            let (cluster, handle, first_version) = &*shared;
            if let Some(cluster) = cluster.upgrade() {
                drop(
                    timeout(
                        LEASE_TIMEOUT,
                        await_epoch(&cluster, handle.outbox().set(), epoch, first_version),
                    )
                    .await,
                );
            }
        })
    });
    (first_commands, wait)
}

/// Waits until a set that this node leads follows the policies of `epoch`.
async fn await_epoch(cluster: &Cluster, set: SetId, epoch: u64, first_version: &AtomicU64) {
    while cluster.topology.read_with_epoch(|_| ()).1 < epoch && !cluster.try_sync_topology().await {
        tokio::time::sleep(ASK_INTERVAL).await;
    }
    let (version, mut applied) = (
        cluster.topology.policies_version(),
        cluster.policies().applied_policies.subscribe(),
    );
    if first_version.load(Ordering::Acquire) != version {
        drop(
            applied
                .wait_for(|applied| applied.get(&set) >= Some(&version))
                .await,
        );
    }
}

async fn find_missed_changes(
    cluster: &Cluster,
    handle: &SetHandle,
    first_version: &AtomicU64,
) -> Vec<Command> {
    if handle.with(|replica| replica.machine().level().is_served()) != Some(true) {
        return Vec::new();
    }
    drop(
        timeout(
            LEASE_TIMEOUT,
            cluster.lease.wait_for(LeaseStatus::allows_service),
        )
        .await,
    );
    first_version.store(cluster.topology.policies_version(), Ordering::Release);
    // The set refuses these commands if an earlier leader has known newer policies.
    let set = handle.outbox().set();
    let differing = find_differences(cluster, set, handle, None).await;
    configurations(cluster, set, &differing).collect()
}

fn configurations(
    cluster: &Cluster,
    set: SetId,
    queues: &[QueueId],
) -> impl Iterator<Item = Command> {
    let records = queues.iter().filter_map(|queue| {
        cluster
            .topology
            .read(|topology| topology.queue_by_id(*queue).cloned())
    });
    records.map(move |record| cluster.policies().configuration_of(&record, set))
}

fn leads(set: SetId, handle: &SetHandle) -> bool {
    set.is_local() || handle.group().is_some_and(|group| group.is_leader())
}

/// Makes a set's queues follow their records. Returns `None` if this node does not lead the set, or could not finish.
async fn synchronise(
    cluster: &Cluster,
    set: SetId,
    handle: &SetHandle,
    before: SyncState,
) -> Option<SyncState> {
    let (level, reconfigured) =
        handle.with(|replica| (replica.machine().level(), replica.take_reconfigured()))?;
    leads(set, handle).then_some(())?;
    let required_epoch = || handle.with(|replica| replica.machine().required_epoch());
    let replaces = required_epoch()?;
    if cluster.topology.read_with_epoch(|_| ()).1 < replaces {
        cluster.try_sync_topology().await.then_some(())?;
    }
    let levels = [level, cluster.topology.read(|topology| topology.level())];
    let version = Some((cluster.topology.policies_version(), levels));
    let ((settings_version, only), epoch) = cluster.topology.read_with_epoch(|topology| {
        let (settings_version, changed) = topology
            .queue_table()
            .settings_changed_since(before.settings_version);
        let mut only = changed.filter(|_| before.version == version);
        if let Some(only) = &mut only {
            only.retain(|id| {
                topology
                    .queue_by_id(*id)
                    .is_some_and(|queue| queue.has_part_in(set))
            });
        }
        (settings_version, only)
    });
    // The node's lease covers its local set, so this happens before the change is answered.
    if set.is_local() && before.version != version {
        cluster
            .options
            .links
            .policies_epoch()
            .store(epoch, Ordering::Release);
    }
    if only.as_ref().is_none_or(|only| !only.is_empty()) {
        // A queue may look right now, although an older configuration is on its way.
        handle
            .request(&Command::RequireEpoch { epoch, replaces })
            .await
            .ok()?;
    }
    let reconfigured = reconfigured
        .into_iter()
        .chain(handle.with(|replica| replica.take_reconfigured())?);
    let only = only.map(|only| only.into_iter().chain(reconfigured).collect::<Vec<_>>());
    let suspected = find_differences(cluster, set, handle, only.as_deref()).await;
    if !suspected.is_empty() {
        // An earlier leader may have applied newer policies than this node knows. An old length limit or TTL would drop messages.
        cluster.try_sync_topology().await.then_some(())?;
        configure(cluster, set, handle, &suspected).await;
        // The next comparison would be misleading before these commands have been applied.
        cluster.round_trip(set).await.ok()?;
        // Otherwise another leader has intervened, and the set may have refused them.
        (required_epoch()? <= epoch).then_some(())?;
    }
    Some(SyncState {
        version,
        settings_version,
    })
}

async fn configure(cluster: &Cluster, set: SetId, handle: &SetHandle, queues: &[QueueId]) {
    for chunk in queues.chunks(CHUNK_SIZE.get()) {
        for command in configurations(cluster, set, chunk) {
            let pushed = handle.push(&command);
            // If this node is declared lost, the next leader configures the queue from newer policies.
            handle.outbox().abandon_if_fenced([pushed.seq]);
        }
        handle.kick();
        tokio::task::yield_now().await;
    }
}

/// Returns the set's queues that differ from their records.
async fn find_differences(
    cluster: &Cluster,
    set: SetId,
    handle: &SetHandle,
    only: Option<&[QueueId]>,
) -> Vec<QueueId> {
    let defaults = &cluster.options.queue_defaults;
    let wanted: Vec<(QueueId, QueueConfig)> = cluster.topology.read(|topology| {
        let wanted = |queue: &QueueRecord| {
            let config = || queue.config_in(set, defaults, topology.level());
            queue.has_part_in(set).then(|| (queue.id, config()))
        };
        match only {
            None => topology.queues().filter_map(wanted).collect(),
            Some(ids) => {
                let queues = ids.iter().filter_map(|id| topology.queue_by_id(*id));
                queues.filter_map(wanted).collect()
            }
        }
    });
    let mut differing = Vec::new();
    for chunk in wanted.chunks(CHUNK_SIZE.get()) {
        handle.with(|replica| {
            let differs = |(queue, config): &&(QueueId, QueueConfig)| {
                let known = replica.machine().view().queue_config(*queue);
                known.is_some_and(|known| known != config)
            };
            differing.extend(chunk.iter().filter(differs).map(|(queue, _)| *queue));
        });
        tokio::task::yield_now().await;
    }
    differing
}

impl PolicyService<'_> {
    /// The longest wait for a changed policy to reach the queues. After that, the leaders apply it in the background.
    pub const POLICY_TIMEOUT: Duration = Duration::from_secs(5);

    /// Returns the current configuration for a queue's state machine.
    #[must_use]
    pub fn config_of(self, record: &QueueRecord) -> QueueConfig {
        let level = self.cluster.topology.read(|topology| topology.level());
        record.config(&self.cluster.options.queue_defaults, level)
    }

    /// Returns the current configuration of a queue's partition, and its epoch.
    fn dated_config(self, record: &QueueRecord, set: SetId) -> (Box<QueueConfig>, Option<u64>) {
        let (config, epoch) = self.cluster.topology.read_with_epoch(|topology| {
            let current = topology.queue_by_id(record.id).unwrap_or(record);
            current.config_in(set, &self.cluster.options.queue_defaults, topology.level())
        });
        (Box::new(config), Some(epoch))
    }

    /// Returns the command that gives a queue's partition in `set` its current configuration.
    #[must_use]
    pub fn configuration_of(self, record: &QueueRecord, set: SetId) -> Command {
        let queue = record.id;
        match self.dated_config(record, set) {
            (config, Some(epoch)) => Command::ConfigureAt {
                queue,
                epoch,
                config,
            },
            (config, None) => Command::Configure { queue, config },
        }
    }

    /// Returns the command that creates a queue's partition in `set`. The queue's home set replies `NoQueue` if it has deleted the queue.
    #[must_use]
    pub fn creation_of(self, record: &QueueRecord, set: SetId) -> Command {
        let if_missing = match set == record.home {
            // The partition may just have been retired.
            true if !record.is_active_in(set) => IfMissing::OnlyReport,
            true => IfMissing::CreateUnlessDeleted,
            false => IfMissing::Create,
        };
        let queue = record.id;
        match self.dated_config(record, set) {
            (config, Some(epoch)) => Command::Declare {
                queue,
                epoch,
                if_missing,
                config,
            },
            (config, None) => Command::Create { queue, config },
        }
    }

    /// Waits until the broker sets have committed the current policies, as a declaration waits for its queue's set. Returns the sets that
    /// have not confirmed this.
    pub async fn await_policies(self) -> Vec<SetId> {
        let (mut nodes, sets) = self.cluster.records();
        let unreachable = self.cluster.monitor().health().unreachable();
        nodes.retain(|node| !unreachable.contains(&node.id));
        let (late, mut changes) = watch::channel(sets);
        let ask_all = join_all(nodes.iter().map(|node| async {
            loop {
                let confirmed = self.ask_for_policies(node).await;
                late.send_modify(|late| late.retain(|set| !confirmed.contains(&set.id)));
                tokio::time::sleep(ASK_INTERVAL).await;
            }
        }));
        tokio::select! {
            biased;
            _ = changes.wait_for(|late| !late.iter().any(|set| has_quorum(&set.members, &unreachable))) => {}
            _ = timeout(Self::POLICY_TIMEOUT, ask_all) => {}
        }
        late.borrow().iter().map(|set| set.id).collect()
    }

    async fn ask_for_policies(self, node: &NodeRecord) -> Vec<SetId> {
        if node.id == self.cluster.pipe.node {
            return self.await_policies_here().await;
        }
        let request = PeerRequest::AwaitPolicies.encode();
        let response = self.cluster.options.links.control(node.id, request).await;
        match response.map(|bytes| PeerResponse::decode(&bytes)) {
            Ok(Ok(PeerResponse::Sets(sets))) => sets,
            _ => Vec::new(),
        }
    }

    /// Waits until this node's exclusive and non-durable queues follow the policies in its copy of the topology. Its topology lease
    /// therefore covers them.
    pub(super) async fn await_policies_of_local_set(self) {
        if !self.cluster.lifecycle.is_serving() {
            return;
        }
        let (set, version) = (
            SetId::local(self.cluster.node()),
            self.cluster.topology.policies_version(),
        );
        let mut applied = self.applied_policies.subscribe();
        drop(
            applied
                .wait_for(|applied| applied.get(&set) >= Some(&version))
                .await,
        );
    }

    /// Waits until the sets that this node leads follow the current policies, and returns those that do.
    pub(crate) async fn await_policies_here(self) -> Vec<SetId> {
        // A node that does not serve yet catches up with the topology before it accepts clients.
        if !self.cluster.lifecycle().is_serving() || !self.cluster.try_sync_topology().await {
            return Vec::new();
        }
        let (version, mut applied) = (
            self.cluster.topology.policies_version(),
            self.applied_policies.subscribe(),
        );
        let is_current =
            |applied: &BTreeMap<SetId, u64>, set: &SetId| applied.get(set) >= Some(&version);
        let all_led = applied.wait_for(|applied| {
            self.cluster
                .sets()
                .all(|(set, handle)| is_current(applied, &set) || !leads(set, handle))
        });
        drop(timeout(REPORT_TIMEOUT, all_led).await);
        let applied = applied.borrow();
        applied
            .keys()
            .copied()
            .filter(|set| is_current(&applied, set))
            .collect()
    }
}
