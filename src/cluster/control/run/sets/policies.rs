//! Applies changed policies and queue settings to existing queues.
//!
//! Each set's leader does this, so a change reaches every queue even if the node that received it has failed. One task compares the queue
//! records with the state machines, and sends [`Command::Configure`] where they differ. It needs no durable state, and repeating it is
//! harmless. After a policy or leadership change, it compares all queues. Otherwise it compares those whose settings have changed, and
//! those that any node has just created or configured, because that command may have been outdated.
//!
//! The node that received a policy change waits for the leaders before it answers. [`leveret_topology`] decides which policy applies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use leveret_base::{ClusterLevel, HashMap, QueueId, SetId};
use leveret_queue::set::{Command, QueueConfig};
use leveret_topology::{NodeRecord, QueueRecord};

use crate::run::sets::Cluster;
use crate::run::sets::placement::has_quorum;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::set_handle::SetHandle;

/// The interval at which leadership is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(1_000);
/// The number of queues compared under one hold of the state machine's lock.
const CHUNK_SIZE: usize = 256;
/// A set that does not apply commands within this time is tried again later, so that it does not hold up the others.
const SET_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before the nodes are asked again about a set that had no leader.
const ASK_INTERVAL: Duration = Duration::from_millis(50);

/// For each set that this node leads, the version of the policies that all its queues follow.
pub(super) type AppliedPolicies = tokio::sync::watch::Sender<BTreeMap<SetId, u64>>;

/// The progress of one set.
#[derive(Clone, Copy, Default)]
struct SyncState {
    /// The version of the policies and the set's feature level, when all queues were last compared.
    version: Option<(u64, ClusterLevel)>,
    /// The version of the last change to a queue's settings.
    settings_version: u64,
    /// Whether the set may not have applied this node's commands yet. A comparison would then be misleading.
    has_unapplied: bool,
}

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let mut changed = cluster.topology.changes();
    let mut states: HashMap<SetId, SyncState> = HashMap::default();
    loop {
        let version = cluster.topology.policies_version();
        let syncs = cluster.sets().map(|(set, handle)| {
            let (cluster, mut state) = (&cluster, states.remove(&set).unwrap_or_default());
            async move {
                if synchronise(cluster, set, handle, version, &mut state)
                    .await
                    .is_none()
                {
                    state.version = None;
                }
                (set, state)
            }
        });
        states = join_all(syncs).await.into_iter().collect();
        let applied = states
            .iter()
            .filter_map(|(set, state)| Some((*set, state.version?.0)));
        cluster.applied_policies.send_replace(applied.collect());
        tokio::select! {
            more = changed.changed() => if more.is_err() { return },
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
}

fn leads(set: SetId, handle: &SetHandle) -> bool {
    set.is_local() || handle.group().is_some_and(|group| group.is_leader())
}

/// Makes a set's queues follow their records, which have at least this `version` of the policies. Returns `None` if this node does not
/// lead the set, or could not finish.
async fn synchronise(
    cluster: &Cluster,
    set: SetId,
    handle: &SetHandle,
    version: u64,
    state: &mut SyncState,
) -> Option<()> {
    let (level, reconfigured) =
        handle.with(|replica| (replica.machine().level(), replica.take_reconfigured()))?;
    leads(set, handle).then_some(())?;
    await_applied(cluster, set, state).await?;
    let (settings_version, changed) = cluster.topology.read(|topology| {
        topology
            .queue_table()
            .settings_changed_since(state.settings_version)
    });
    let mut only = changed.filter(|_| state.version == Some((version, level)));
    if let Some(only) = &mut only {
        only.extend(reconfigured);
    }
    let suspected = find_differences(cluster, set, handle, only.as_deref()).await;
    if !suspected.is_empty() {
        // An earlier leader may have applied newer policies than this node knows. An old length limit or TTL would drop messages.
        cluster.try_sync_topology().await.then_some(())?;
        let suspected: Vec<QueueId> = suspected.into_iter().map(|(queue, _)| queue).collect();
        let differing = find_differences(cluster, set, handle, Some(&suspected)).await;
        state.has_unapplied = true;
        configure(handle, &differing).await;
        await_applied(cluster, set, state).await?;
    }
    (state.version, state.settings_version) = (Some((version, level)), settings_version);
    Some(())
}

async fn await_applied(cluster: &Cluster, set: SetId, state: &mut SyncState) -> Option<()> {
    if state.has_unapplied {
        timeout(SET_TIMEOUT, cluster.round_trip(set))
            .await
            .ok()?
            .ok()?;
        state.has_unapplied = false;
    }
    Some(())
}

async fn configure(handle: &SetHandle, queues: &[(QueueId, QueueConfig)]) {
    for chunk in queues.chunks(CHUNK_SIZE) {
        for (queue, config) in chunk.iter().cloned() {
            let config = Box::new(config);
            let pushed = handle.push(&Command::Configure { queue, config });
            // If this node is declared lost, the next leader configures the queue from newer policies.
            handle.outbox().abandon_if_fenced([pushed.seq]);
        }
        handle.kick();
        tokio::task::yield_now().await;
    }
}

/// Returns the set's queues that differ from their records, each with the configuration that it should have.
async fn find_differences(
    cluster: &Cluster,
    set: SetId,
    handle: &SetHandle,
    only: Option<&[QueueId]>,
) -> Vec<(QueueId, QueueConfig)> {
    let defaults = &cluster.options.queue_defaults;
    let wanted: Vec<(QueueId, QueueConfig)> = cluster.topology.read(|topology| {
        let wanted = |queue: &QueueRecord| {
            let config = || queue.config(defaults, topology.level());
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
    for chunk in wanted.chunks(CHUNK_SIZE) {
        handle.with(|replica| {
            let differs = |(queue, config): &&(QueueId, QueueConfig)| {
                replica
                    .machine()
                    .queue_config(*queue)
                    .is_some_and(|known| known != config)
            };
            differing.extend(chunk.iter().filter(differs).cloned());
        });
        tokio::task::yield_now().await;
    }
    differing
}

impl Cluster {
    /// The longest wait for a changed policy to reach the queues. After that, the leaders apply it in the background.
    pub const POLICY_TIMEOUT: Duration = Duration::from_secs(5);

    /// Returns the current configuration for a queue's state machine.
    #[must_use]
    pub fn config_of(&self, record: &QueueRecord) -> QueueConfig {
        let level = self.topology.read(|topology| topology.level());
        record.config(&self.options.queue_defaults, level)
    }

    /// Waits until the reachable nodes route by the current policies and the queues follow them, so that a client's next request finds
    /// them in effect. Returns the broker sets that have not confirmed this.
    pub async fn await_policies(&self) -> Vec<SetId> {
        let (mut nodes, sets) = self.records();
        let unreachable = self.neighbours.unreachable_ids();
        nodes.retain(|node| !unreachable.contains(&node.id));
        // A node of an earlier release does not answer.
        let can_all_answer =
            self.topology.read(|topology| topology.level()) >= ClusterLevel::SEVENTH;
        let confirmed = parking_lot::Mutex::new(BTreeSet::new());
        let is_confirmed = |set: SetId| !can_all_answer || confirmed.lock().contains(&set);
        let ask_until_confirmed = async {
            loop {
                join_all(nodes.iter().map(|node| async {
                    let sets = self.ask_for_policies(node).await;
                    confirmed.lock().extend(sets);
                }))
                .await;
                if sets
                    .iter()
                    .all(|set| is_confirmed(set.id) || !has_quorum(&set.members, &unreachable))
                {
                    return;
                }
                tokio::time::sleep(ASK_INTERVAL).await;
            }
        };
        drop(timeout(Self::POLICY_TIMEOUT, ask_until_confirmed).await);
        sets.iter()
            .map(|set| set.id)
            .filter(|set| !is_confirmed(*set))
            .collect()
    }

    async fn ask_for_policies(&self, node: &NodeRecord) -> Vec<SetId> {
        if node.id == self.pipe.node {
            return self.await_policies_here().await;
        }
        let request = PeerRequest::AwaitPolicies.encode();
        let response = self.options.links.control(&node.address, request).await;
        match response.map(|bytes| PeerResponse::decode(&bytes)) {
            Ok(Ok(PeerResponse::Sets(sets))) => sets,
            _ => Vec::new(),
        }
    }

    /// Waits until the sets that this node leads follow the current policies, and returns those that do.
    pub(in crate::run) async fn await_policies_here(&self) -> Vec<SetId> {
        // A node that does not serve yet catches up with the topology before it accepts clients.
        if !self.lifecycle().is_serving() || !self.try_sync_topology().await {
            return Vec::new();
        }
        let (version, mut applied) = (
            self.topology.policies_version(),
            self.applied_policies.subscribe(),
        );
        let is_current =
            |applied: &BTreeMap<SetId, u64>, set: &SetId| applied.get(set) >= Some(&version);
        let all_led = applied.wait_for(|applied| {
            self.sets()
                .all(|(set, handle)| is_current(applied, &set) || !leads(set, handle))
        });
        drop(timeout(Self::POLICY_TIMEOUT, all_led).await);
        let applied = applied.borrow();
        applied
            .keys()
            .copied()
            .filter(|set| is_current(&applied, set))
            .collect()
    }
}
