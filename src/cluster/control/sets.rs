//! [`Cluster`]: a node's sets and its copy of the topology. This is all that the core sees, and what every part of the control plane
//! shares.

pub(crate) mod addresses;
pub(crate) mod conditions;
pub(crate) mod counts;
pub(crate) mod deletion;
pub(crate) mod exclusion;
pub(crate) mod flush;
pub(crate) mod followers;
pub(crate) mod handles;
pub(crate) mod health;
pub(crate) mod index_budget;
pub(crate) mod keys;
pub(crate) mod lifecycle;
pub(crate) mod pause;
pub(crate) mod peer_services;
pub(crate) mod placement;
pub(crate) mod policies;
pub(crate) mod presence;
pub(crate) mod records;
pub(crate) mod replicas;
pub(crate) mod report;
pub(crate) mod services;
pub(crate) mod stop;
pub(crate) mod tier;
pub(crate) mod topology_lease;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;

use crate::options::{ClusterOptions, TierOptions};
use leveret_base::{NodeId, PipeId, SetId};
use leveret_log::LogError;
use leveret_queue::set::{Command, Reply};
use leveret_raft::{Group, RaftError};
use leveret_runtime::Supervisor;
use leveret_topology::{Formation, MembersCommand, QueueTransfer, TopologyCommand, TopologyReply};

use crate::load::LoadMonitor;
use crate::rules::UNSUPPORTED;

use crate::neighbours::Neighbours;
use crate::sets::lifecycle::Lifecycle;
use crate::sets::peer_services::PeerServices;
use crate::sets::presence::Presence;
use crate::sets::topology_lease::TopologyLease;
use leveret_replication::outbox::{Outbox, Reroutes, SetUnavailable};
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::proposer::SetTurns;
use leveret_replication::registry::Registry;
use leveret_replication::replica::SetEffects;
use leveret_replication::set_handle::SetHandle;
use leveret_replication::table::SetTable;
use leveret_replication::topology_replica::SharedTopology;

/// The longest wait of background work for this node's copy of the topology to catch up.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// An error starting a node's sets.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The node is not configured for the bucket that has its messages.
    #[error(
        "this node has messages in {0}; set leveret.tier.bucket and leveret.tier.prefix to match"
    )]
    WrongBucket(String),

    /// A replica could not start.
    #[error("set {set}: {error}")]
    Replica {
        /// The set.
        set: SetId,
        /// The cause.
        error: RaftError,
    },
    /// The index pages could not be opened.
    #[error("set {set}: index pages: {error}")]
    Pages {
        /// The set.
        set: SetId,
        /// The cause.
        error: LogError,
    },
    /// The data directory has missed the start with this incarnation. The caller must call [`crate::mark_all_stale`].
    #[error(
        "the data directory is an older copy; start the node again, and it fetches the missing data from its peers"
    )]
    Outdated(u64),
    /// The node was removed from the cluster.
    #[error(
        "this node was removed from the cluster; to rejoin as a new member, empty its data directory and start it again"
    )]
    Removed,
    /// The node's first command got no reply.
    #[error(transparent)]
    Unavailable(#[from] SetUnavailable),
}

/// The sets of this node, and the topology.
pub struct Cluster {
    pipe: PipeId,
    options: ClusterOptions,
    supervisor: Supervisor,
    lifecycle: Lifecycle,
    topology: Arc<SharedTopology>,
    topology_outbox: Arc<Outbox<TopologyReply>>,
    /// The sequence number there of the last removal of a binding or an exchange.
    last_removal: AtomicU64,
    topology_group: Group,
    table: SetTable,
    registry: Arc<Registry>,
    effects: SetEffects,
    turns: Arc<SetTurns>,
    reroutes: Reroutes,
    completed_transfers: tokio::sync::broadcast::Sender<QueueTransfer>,
    neighbours: Arc<Neighbours>,
    presence: Presence,
    lease: TopologyLease,
    load: LoadMonitor,
    peer_services: PeerServices,
    tier: crate::TierService,
    services: services::ServiceState,
}

/// A running replica of the topology.
pub(crate) struct TopologyParts {
    pub shared: Arc<SharedTopology>,
    pub outbox: Arc<Outbox<TopologyReply>>,
    pub group: Group,
}

impl Cluster {
    /// Creates a cluster without any sets.
    pub(crate) fn new(
        options: ClusterOptions,
        topology: TopologyParts,
        neighbours: Arc<Neighbours>,
        effects: SetEffects,
        supervisor: Supervisor,
    ) -> Self {
        let pipe = options.pipe;
        Self {
            pipe,
            tier: crate::TierService::new(&options, &supervisor),
            supervisor,
            lifecycle: Lifecycle::default(),
            load: LoadMonitor::new(
                &options,
                Arc::clone(&topology.shared),
                topology.group.clone(),
            ),
            lease: TopologyLease::new(
                Arc::clone(&topology.shared),
                options.group_options(SetId::TOPOLOGY).heartbeat,
            ),
            topology: topology.shared,
            topology_outbox: topology.outbox,
            last_removal: AtomicU64::new(0),
            topology_group: topology.group,
            table: SetTable::default(),
            registry: Arc::new(Registry::new(pipe)),
            effects,
            turns: Arc::default(),
            reroutes: Reroutes::default(),
            completed_transfers: tokio::sync::broadcast::Sender::new(64),
            neighbours,
            presence: Presence::new(options.timeouts.leases),
            peer_services: PeerServices::default(),
            services: services::ServiceState::new(&options),
            options,
        }
    }

    /// This node and incarnation.
    #[must_use]
    #[inline]
    pub fn pipe(&self) -> PipeId {
        self.pipe
    }

    /// This node's side of tiered storage.
    #[must_use]
    pub fn tier(&self) -> &crate::TierService {
        &self.tier
    }

    /// The registry of consumers, which also generates IDs.
    #[must_use]
    #[inline]
    pub fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    /// This node's readable copy of the topology.
    #[must_use]
    #[inline]
    pub fn topology(&self) -> &Arc<SharedTopology> {
        &self.topology
    }

    /// The lease under which that copy is current.
    #[must_use]
    #[inline]
    pub fn topology_lease(&self) -> &TopologyLease {
        &self.lease
    }

    /// The channel of leader effects for the node's worker.
    #[must_use]
    #[inline]
    pub fn effects(&self) -> &SetEffects {
        &self.effects
    }

    /// The services that this node offers to its peers.
    #[must_use]
    #[inline]
    pub fn peer_services(&self) -> &PeerServices {
        &self.peer_services
    }

    /// The reachability of the other members.
    #[must_use]
    #[inline]
    pub fn neighbours(&self) -> &Arc<Neighbours> {
        &self.neighbours
    }

    /// The load reports, and the controller's decisions.
    #[must_use]
    #[inline]
    pub fn load(&self) -> &LoadMonitor {
        &self.load
    }

    /// Whether this node has started, and whether it must leave its cluster.
    #[must_use]
    #[inline]
    pub fn lifecycle(&self) -> &Lifecycle {
        &self.lifecycle
    }

    pub(crate) fn presence(&self) -> &Presence {
        &self.presence
    }

    pub(crate) fn options(&self) -> &ClusterOptions {
        &self.options
    }

    pub(crate) fn topology_outbox(&self) -> &Arc<Outbox<TopologyReply>> {
        &self.topology_outbox
    }

    pub(crate) fn table(&self) -> &SetTable {
        &self.table
    }

    pub(crate) fn supervisor(&self) -> &Supervisor {
        &self.supervisor
    }

    /// This node's name.
    #[must_use]
    pub fn node_name(&self) -> &str {
        &self.options.name
    }

    /// Creates this node's pipe to a set. Its first commands open it and raise the set to the topology's feature level,
    /// so that no client's command meets the rules of an earlier level in a new set.
    pub(crate) fn open_pipe(&self, set: SetId) -> Arc<Outbox<Reply>> {
        let outbox = Outbox::new(set, self.pipe);
        outbox.mark_lapses_checked(self.presence.lapses());
        outbox.push(&Command::OpenPipe);
        let level = self.topology.read(|topology| topology.level());
        outbox.push(&Command::EnableLevel { level });
        Arc::new(outbox)
    }

    /// Returns the broker sets with a replica on this node, and its local set.
    pub fn sets(&self) -> impl Iterator<Item = (SetId, &SetHandle)> {
        self.table.iter()
    }

    /// Returns the broker sets that this node leads.
    #[must_use]
    pub fn led_sets(&self) -> Vec<SetId> {
        let led = self
            .sets()
            .filter(|(_, handle)| handle.group().is_some_and(|group| group.is_leader()));
        led.map(|(set, _)| set).collect()
    }

    /// Returns the leader of each broker set with a replica here. This node counts as the leader only while it has a quorum.
    pub(crate) fn leaders(&self) -> BTreeMap<SetId, Option<NodeId>> {
        let leader = |group: &Group| {
            let leader = group.leader();
            leader.filter(|leader| *leader != self.pipe.node || group.is_leader())
        };
        let sets = self
            .broker_groups()
            .map(|(set, group)| (set, leader(&group)));
        sets.chain([(SetId::TOPOLOGY, leader(self.topology_group()))])
            .collect()
    }

    /// Handles a control request from an operator, as if a peer had sent it.
    pub async fn handle_request(&self, request: PeerRequest) -> PeerResponse {
        let Some(response) = self.options.hub.handle_control(request.encode()) else {
            return PeerResponse::Refused("this node is starting".to_owned());
        };
        let response = PeerResponse::decode(&response.await);
        response.unwrap_or_else(|_| PeerResponse::Refused(UNSUPPORTED.to_owned()))
    }

    /// Returns the ID of this node's local set.
    #[must_use]
    pub fn local(&self) -> SetId {
        SetId::local(self.pipe.node)
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.pipe.node
    }

    /// Submits a command to the topology, and returns the reply once this node's copy has applied it.
    ///
    /// # Errors
    /// Currently never fails: it waits for as long as the topology has no leader. Callers handle errors as for any other set.
    pub async fn submit_topology_command(
        &self,
        command: &TopologyCommand,
    ) -> Result<TopologyReply, SetUnavailable> {
        let mut bytes = BytesMut::new();
        command.encode(&mut bytes);
        loop {
            let reply = self.topology_outbox.request_opaque(&bytes);
            if matches!(
                command,
                TopologyCommand::Unbind(_) | TopologyCommand::DeleteExchange { .. }
            ) {
                self.last_removal
                    .fetch_max(self.topology_outbox.last_seq(), Ordering::AcqRel);
            }
            // If this replica skipped the entry, the reply is lost. Topology commands are idempotent, so the command is sent again.
            if let Ok(reply) = reply.await {
                return Ok(reply);
            }
        }
    }

    /// Returns whether this node has asked for the removal of a binding or an exchange, and has not applied it yet.
    ///
    /// A repeated declaration of either must not overtake the removal, whose client may have reconnected without waiting for the answer.
    #[must_use]
    pub fn has_pending_removal(&self) -> bool {
        self.topology_outbox
            .is_pending(self.last_removal.load(Ordering::Acquire))
    }

    /// Completes when this node's copy has everything that was committed before the call.
    ///
    /// # Errors
    /// [`SetUnavailable`] if the node stops first.
    pub async fn topology_barrier(&self) -> Result<(), SetUnavailable> {
        // A formation without nodes changes nothing, in every release.
        let no_op = MembersCommand::Form(Formation {
            cluster: 0,
            nodes: Vec::new(),
        });
        let command = TopologyCommand::Members(no_op);
        self.submit_topology_command(&command).await.map(drop)
    }

    /// Like [`Self::topology_barrier`], but needs no log entry on a leader that is up to date. Call it before deleting or dropping
    /// anything because this node's copy lacks an object.
    ///
    /// # Errors
    /// [`SetUnavailable`] if the node stops first.
    pub async fn sync_topology(&self) -> Result<(), SetUnavailable> {
        if self.topology_group.is_up_to_date() {
            return Ok(());
        }
        self.topology_barrier().await
    }

    /// Returns whether [`Self::sync_topology`] has succeeded within a few seconds. Background work that gets `false` tries again later.
    pub async fn try_sync_topology(&self) -> bool {
        let synced = tokio::time::timeout(SYNC_TIMEOUT, self.sync_topology());
        matches!(synced.await, Ok(Ok(())))
    }

    /// Returns the channel for the transfers that this node completes as the topology's leader.
    #[must_use]
    pub fn completed_transfers(&self) -> &tokio::sync::broadcast::Sender<QueueTransfer> {
        &self.completed_transfers
    }

    /// The topology's Raft group.
    #[must_use]
    pub fn topology_group(&self) -> &Group {
        &self.topology_group
    }

    /// Reduces the caches of the logs and of the bucket alike, so that together they have about `bytes`. Returns their full size.
    pub fn limit_caches(&self, bytes: u64) -> u64 {
        /// Smaller caches could not hold what one read fetches.
        const LOG_FRACTION_MIN: f64 = 0.125;
        let groups: Vec<_> = self.broker_groups().map(|(_, group)| group).collect();
        let logs = || groups.iter().map(|group| group.log());
        let tier_bytes = self.options.tier.cache_bytes;
        let full = logs().map(|log| log.full_cache_bytes() as u64).sum::<u64>()
            + self.tier.bucket().map_or(0, |_| tier_bytes);
        let fraction = (bytes as f64 / full.max(1) as f64).min(1.0);
        logs().for_each(|log| log.scale_caches(fraction.max(LOG_FRACTION_MIN)));
        let scaled = (tier_bytes as f64 * fraction) as u64;
        (self.tier.node).set_memory(scaled.max(TierOptions::CACHE_BYTES_MIN).min(tier_bytes));
        full
    }

    /// Compacts each replica's log in turn, to free disk space.
    pub async fn reclaim_disk_space(&self) {
        let groups = self.broker_groups().map(|(_, group)| group);
        for group in groups.chain([self.topology_group.clone()]) {
            if let Err(error) = group.reclaim_disk_space().await {
                tracing::warn!(%error, "cannot compact a replica's log to free disk space");
            }
        }
    }
}
