//! Applies changed policies and queue settings to existing queues.
//!
//! Each set's leader does this, so a change reaches every queue even if the node that received it has failed. After a policy or leadership
//! change, one task compares the queue records with the state machines, and sends [`Command::Configure`] where they differ. It needs no
//! durable state, and repeating it is harmless. If only the settings of a few queues changed, only those are compared.
//!
//! A queue that the state machine does not know yet is checked up to [`ATTEMPTS_MAX`] times, and then left to the operation that creates
//! it. [`leveret_topology`] decides which policy applies.
//!
//! The node that received a change waits for the leaders before it answers. It sends no configuration itself, because a delayed one could
//! overwrite a newer one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use leveret_base::{ClusterLevel, HashMap, QueueId, SetId};
use leveret_queue::set::{Command, QueueConfig};
use leveret_topology::QueueRecord;

use crate::run::sets::Cluster;
use leveret_replication::peer::control::PeerRequest;
use leveret_replication::set_handle::SetHandle;

/// The interval at which leadership is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(1_000);
const ATTEMPTS_MAX: u32 = 5;
/// The number of queues compared under one hold of the state machine's lock.
const CHUNK_SIZE: usize = 256;
/// The longest wait for a changed policy to reach the queues. After that, the leaders apply it in the background.
const AWAIT_TIMEOUT: Duration = Duration::from_secs(5);
const AWAIT_INTERVAL: Duration = Duration::from_millis(5);

/// The versions with which a set was last synchronised.
#[derive(Clone, Copy, Default)]
struct SyncState {
    /// The version of the policies, and the set's feature level.
    version: Option<(u64, ClusterLevel)>,
    /// The version of the last change to a queue's settings.
    settings_version: u64,
    attempts: u32,
}

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let mut changed = cluster.topology.changes();
    let mut states: HashMap<SetId, SyncState> = HashMap::default();
    loop {
        let version = cluster.topology.policies_version();
        for (set, handle) in cluster.sets() {
            let entry = states.entry(set).or_default();
            if !leads(set, handle) {
                *entry = SyncState::default();
                continue;
            }
            let level = handle.with(|replica| replica.machine().level());
            let version = (version, level.unwrap_or_default());
            let settings_version = cluster.topology.read(|topology| {
                topology
                    .queue_table()
                    .settings_changed_since(entry.settings_version)
            });
            let (settings_version, changed) = settings_version;
            let changed = changed.filter(|_| entry.version == Some(version));
            if changed.as_ref().is_some_and(Vec::is_empty) {
                continue;
            }
            let Some(complete) = configure(&cluster, set, handle, changed.as_deref()).await else {
                continue;
            };
            entry.attempts += 1;
            if complete || entry.attempts >= ATTEMPTS_MAX {
                *entry = SyncState {
                    version: Some(version),
                    settings_version,
                    attempts: 0,
                };
            }
        }
        tokio::select! {
            more = changed.changed() => if more.is_err() { return },
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
}

impl Cluster {
    /// Returns the current configuration for a queue's state machine.
    #[must_use]
    pub fn config_of(&self, record: &QueueRecord) -> QueueConfig {
        let level = self.topology.read(|topology| topology.level());
        record.config(&self.options.queue_defaults, level)
    }

    /// Waits until the reachable nodes route by the current policies and their queues follow them, so that a client's next request finds
    /// them in effect.
    pub async fn await_policies(&self) {
        let (nodes, unreachable) = (self.records().0, self.neighbours.unreachable_ids());
        let peers = nodes
            .iter()
            .filter(|node| node.id != self.pipe.node && !unreachable.contains(&node.id));
        let requests = peers.map(|node| {
            let request = PeerRequest::AwaitPolicies.encode();
            self.options.links.control(&node.address, request)
        });
        let responses = tokio::time::timeout(AWAIT_TIMEOUT, join_all(requests));
        drop(tokio::join!(responses, self.await_policies_here()));
    }

    /// This node's share of [`Self::await_policies`].
    pub(in crate::run) async fn await_policies_here(&self) {
        let applied = async {
            // A node that does not serve yet catches up with the topology before it accepts clients.
            if self.lifecycle().is_serving() && self.try_sync_topology().await {
                for (set, handle) in self.sets() {
                    await_configured(self, set, handle).await;
                }
            }
        };
        if tokio::time::timeout(AWAIT_TIMEOUT, applied).await.is_err() {
            tracing::debug!("a changed policy has not reached all queues yet");
        }
    }
}

fn leads(set: SetId, handle: &SetHandle) -> bool {
    set.is_local() || handle.group().is_some_and(|group| group.is_leader())
}

/// Waits until no queue of the set differs from its record, or this node no longer leads the set.
async fn await_configured(cluster: &Cluster, set: SetId, handle: &SetHandle) {
    let mut pending: Option<Vec<QueueId>> = None;
    while leads(set, handle) {
        let (differing, _) = find_differences(cluster, set, handle, pending.as_deref()).await;
        if differing.is_empty() {
            return;
        }
        pending = Some(differing.into_iter().map(|(queue, _)| queue).collect());
        tokio::time::sleep(AWAIT_INTERVAL).await;
    }
}

/// Reconfigures the set's queues that differ from their records, or only those in `only`. Returns whether the state machine knew all of
/// them, or `None` if this node's copy of the topology may be out of date.
async fn configure(
    cluster: &Cluster,
    set: SetId,
    handle: &SetHandle,
    only: Option<&[QueueId]>,
) -> Option<bool> {
    let (suspected, complete) = find_differences(cluster, set, handle, only).await;
    if suspected.is_empty() {
        return Some(complete);
    }
    // An earlier leader may have applied newer policies than this node knows. An old length limit or TTL would drop messages.
    cluster.try_sync_topology().await.then_some(())?;
    let suspected: Vec<QueueId> = suspected.into_iter().map(|(queue, _)| queue).collect();
    let (differing, _) = find_differences(cluster, set, handle, Some(&suspected)).await;
    for chunk in differing.chunks(CHUNK_SIZE) {
        for (queue, config) in chunk.iter().cloned() {
            let config = Box::new(config);
            let pushed = handle.push(&Command::Configure { queue, config });
            // If this node is declared lost, the next leader configures the queue from newer policies.
            handle.outbox().abandon_if_fenced([pushed.seq]);
        }
        handle.kick();
        tokio::task::yield_now().await;
    }
    Some(complete)
}

/// Returns the queues that differ from their records, each with the configuration that it should have, and whether the state machine knew
/// all queues.
async fn find_differences(
    cluster: &Cluster,
    set: SetId,
    handle: &SetHandle,
    only: Option<&[QueueId]>,
) -> (Vec<(QueueId, QueueConfig)>, bool) {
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
    let (mut differing, mut complete) = (Vec::new(), true);
    for chunk in wanted.chunks(CHUNK_SIZE) {
        handle.with(|replica| {
            for (queue, config) in chunk {
                match replica.machine().queue_config(*queue) {
                    Some(known) if known == config => {}
                    Some(_) => differing.push((*queue, config.clone())),
                    None => complete = false,
                }
            }
        });
        tokio::task::yield_now().await;
    }
    (differing, complete)
}
