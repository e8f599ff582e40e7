//! Starts a node's sets.
//!
//! The topology starts first, and the node registers with it. A new cluster is then raised to its highest feature level.
//! The broker sets start last, and [`super::recovery`] waits until they have caught up.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use leveret_base::limits::SET_EFFECTS_MAX;
use leveret_base::{ClusterLevel, NodeId, PipeId, SetId};
use leveret_log::LogError;
use leveret_queue::set::{Command, Reply, SetMachine};
use leveret_raft::{Group, GroupOptions, RaftError};
use leveret_runtime::Supervisor;
use leveret_topology::{
    Formation, InitialDefinitions, MembersCommand, NodeRecord, QueueDefaults, SetRecord,
    TopologyCommand, TopologyReply,
};

use super::addresses;
use super::balance::{self, BalanceOptions};
use super::controller::{self, FailureTimeouts};
use super::departed;
use super::elections;
use super::formation::{self, Membership};
use super::keys;
use super::level::{self, UpgradeOptions};
use super::load::{self, LoadState};
use super::moves::{self, MoveLocks};
use super::neighbours::Neighbours;
use super::placement::Placement;
use super::policies;
use super::presence::{self, Presence};
use super::reconcile::{self, FollowRequests};
use super::stats::StatsService;
use leveret_replication::local_set::LocalSet;
use leveret_replication::outbox::{Outbox, Reroutes, SetUnavailable};
use leveret_replication::peer::{HostedSet, PeerHub, PeerLinks};
use leveret_replication::proposer::Proposer;
use leveret_replication::registry::Registry;
use leveret_replication::replica::{SetEffect, SetEffects, SetReplica};
use leveret_replication::ring::EventRing;
use leveret_replication::set_handle::SetHandle;
use leveret_replication::table::SetTable;
use leveret_replication::topology_replica::{SharedTopology, TopologyReplica};
use leveret_replication::waits;

/// The longest wait of background work for this node's copy of the topology to catch up.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// An error starting a node's sets.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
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
    /// The node was removed from the cluster.
    #[error(
        "this node was removed from the cluster; to rejoin as a new member, empty its data directory and start it again"
    )]
    Removed,
    /// The node's first command got no reply.
    #[error(transparent)]
    Unavailable(#[from] SetUnavailable),
}

/// The options for starting a node's sets.
pub struct ClusterOptions {
    /// The data directory. Each set is stored in `sets/<id>` below it.
    pub data_dir: PathBuf,
    /// This node and incarnation.
    pub pipe: PipeId,
    /// This node's name.
    pub name: String,
    /// The address at which peers reach it, or empty if they cannot.
    pub address: String,
    /// The token that identifies its data directory.
    pub token: u64,
    /// The cluster it became a member of.
    pub membership: Membership,
    /// Connections to other nodes.
    pub links: PeerLinks,
    /// The sets and handlers that this node serves to its peers.
    pub hub: Arc<PeerHub>,
    /// Raft and log options of a set.
    pub group: Box<dyn Fn(SetId, PathBuf) -> GroupOptions + Send + Sync>,
    /// The default user and vhost for an empty topology.
    pub seed: Option<InitialDefinitions>,
    /// Queue defaults from the configuration.
    pub queue_defaults: QueueDefaults,
    /// The times for which an unreachable node keeps its leases and replicas.
    pub timeouts: FailureTimeouts,
    /// This node's zone, role and other placement settings.
    pub profile: leveret_topology::NodeProfile,
    /// Load-based scheduling and failover.
    pub balance: BalanceOptions,
    /// The supported feature level, and the delay before raising the cluster's.
    pub upgrades: UpgradeOptions,
}

/// The sets of this node, and the topology.
pub struct Cluster {
    /// This node and incarnation.
    pub pipe: PipeId,
    /// The registry of consumers, which also generates IDs.
    pub registry: Arc<Registry>,
    /// This node's readable copy of the topology.
    pub topology: Arc<SharedTopology>,
    /// The channel of leader effects for the node's worker.
    pub effects: SetEffects,
    /// Serves this node's statistics to its peers.
    pub stats_service: StatsService,
    /// The reachability of the other members.
    pub neighbours: Arc<Neighbours>,
    pub(super) presence: Presence,
    pub(super) moves: MoveLocks,
    pub(crate) options: ClusterOptions,
    pub(super) topology_outbox: Arc<Outbox<TopologyReply>>,
    pub(super) topology_group: Group,
    pub(crate) table: SetTable,
    pub(crate) supervisor: Supervisor,
    pub(super) removed: CancellationToken,
    seeded: AtomicBool,
    /// Set once the replicas that this node had at startup are running.
    pub(crate) is_serving: AtomicBool,
    pub(super) placement: Placement,
    pub(super) load: LoadState,
    pub(crate) reroutes: Reroutes,
    /// The nodes that the controller may replace. Empty unless this node leads the topology.
    pub(super) lost_nodes: Mutex<BTreeSet<NodeId>>,
    pub(super) follow_requests: FollowRequests,
    pub(super) joining_other: CancellationToken,
}

impl Cluster {
    /// This node's name.
    #[must_use]
    pub fn node_name(&self) -> &str {
        &self.options.name
    }

    /// Returns a message authentication code for `bytes` that only members of this cluster can compute.
    #[must_use]
    pub fn seal(&self, bytes: &[u8]) -> [u8; 16] {
        self.options.links.seal(bytes)
    }

    /// Returns whether this start found an empty topology and had defaults to seed it with. Several nodes that start at the same time may
    /// all return true.
    #[must_use]
    pub fn seeded(&self) -> bool {
        self.seeded.load(Ordering::Acquire)
    }

    /// Starts the topology, the sets and the local set, and opens this incarnation's pipes.
    ///
    /// The future is boxed, so that this crate compiles it at its own optimisation level.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start(
        options: ClusterOptions,
        supervisor: &Supervisor,
    ) -> BoxFuture<'_, Result<(Arc<Self>, mpsc::Receiver<SetEffect>), StartError>> {
        Box::pin(Self::start_groups(options, supervisor))
    }

    async fn start_groups(
        options: ClusterOptions,
        supervisor: &Supervisor,
    ) -> Result<(Arc<Self>, mpsc::Receiver<SetEffect>), StartError> {
        let pipe = options.pipe;
        for node in &options.membership.formation.nodes {
            options.links.set_address(node.id, &node.address);
        }
        let registry = Arc::new(Registry::new(pipe));
        let (effects, receiver) = SetEffects::channel(SET_EFFECTS_MAX);
        let topology = Arc::new(SharedTopology::default());
        let outbox = Outbox::new(SetId::TOPOLOGY, pipe);
        let topology_outbox = Arc::new(outbox);
        let neighbours = Neighbours::new(&options, Arc::clone(&topology));
        let run = Arc::clone(&neighbours).run(supervisor.clone());
        supervisor.spawn("neighbours", run);
        let topology_group = start_topology(
            &options,
            &topology,
            &topology_outbox,
            &neighbours,
            supervisor,
        )
        .await?;
        let cluster = Arc::new(Self {
            pipe,
            registry,
            topology,
            effects,
            stats_service: StatsService::default(),
            neighbours,
            presence: Presence::new(options.timeouts.leases),
            moves: MoveLocks::default(),
            options,
            topology_outbox,
            topology_group,
            table: SetTable::default(),
            supervisor: supervisor.clone(),
            removed: CancellationToken::new(),
            seeded: AtomicBool::new(false),
            is_serving: AtomicBool::new(false),
            placement: Placement::new(pipe.node),
            load: LoadState::default(),
            reroutes: Reroutes::default(),
            lost_nodes: Mutex::default(),
            follow_requests: FollowRequests::default(),
            joining_other: CancellationToken::new(),
        });
        cluster.install_control_handler();
        let topology = || cluster.topology_status();
        waits::log_slow_wait(topology, cluster.register()).await?;
        waits::log_slow_wait(topology, cluster.raise_new_cluster()).await?;
        waits::log_slow_wait(topology, super::profile::store(&cluster)).await?;
        cluster.start_local().await?;
        let sets: Vec<SetRecord> = cluster.topology.read(|topology| {
            let own = |set: &&SetRecord| set.members.contains(&pipe.node);
            topology.sets().filter(own).cloned().collect()
        });
        for set in &sets {
            let replica = || format!("the replica of set {} is being opened", set.id);
            waits::log_slow_wait(replica, cluster.host(set)).await?;
        }
        let (timeouts, shared) = (cluster.options.timeouts, || Arc::clone(&cluster));
        // These run before the wait below: other nodes may need this one to add them to a set before they can start.
        supervisor.spawn("reconcile", reconcile::run(shared(), supervisor.clone()));
        supervisor.spawn_cancellable("follow", reconcile::follow_reassigned(shared()));
        let sets = sets.iter().map(|set| set.id).collect();
        cluster.recover(sets).await?;
        cluster.is_serving.store(true, Ordering::Release);
        supervisor.spawn_cancellable("moves", moves::run(shared()));
        supervisor.spawn_cancellable(
            "notify queue moves",
            moves::wake_consumers_on_placement_change(shared()),
        );
        supervisor.spawn_cancellable("queue repair", super::queue_repair::run(shared()));
        supervisor.spawn_cancellable("deleted queues", super::deleted_queues::run(shared()));
        supervisor.spawn_cancellable("policies", policies::run(shared()));
        supervisor.spawn_cancellable("access keys", keys::reseal(shared()));
        supervisor.spawn_cancellable("watch nodes", controller::watch_nodes(shared(), timeouts));
        supervisor.spawn_cancellable("controller", controller::change_records(shared()));
        supervisor.spawn_cancellable("load reports", load::run(shared()));
        supervisor.spawn_cancellable("balance", balance::run(shared()));
        supervisor.spawn_cancellable("presence", presence::run(shared()));
        supervisor.spawn_cancellable("confirm leases", presence::renew_in_sets(shared()));
        supervisor.spawn_cancellable("elections", elections::run(shared()));
        supervisor.spawn_cancellable("departed", departed::run(shared(), timeouts.leases));
        supervisor.spawn_cancellable("surplus sets", super::surplus_sets::run(shared()));
        supervisor.spawn_cancellable("level", level::run(shared()));
        Ok((cluster, receiver))
    }

    /// Registers this incarnation and its address in the topology.
    async fn register(&self) -> Result<(), StartError> {
        let PipeId { node, incarnation } = self.pipe;
        let options = &self.options;
        let form = MembersCommand::Form(options.membership.formation.clone());
        self.submit_topology_command(&TopologyCommand::Members(form))
            .await?;
        let (has_left, record) = self
            .topology
            .read(|topology| (topology.has_left(node), topology.node(node).cloned()));
        if has_left || record.as_ref().is_some_and(NodeRecord::is_nameless) {
            return Err(StartError::Removed);
        }
        // Sent only when needed: for a node that was removed just now, this command would create a new member.
        if record.is_none_or(|known| known.address != options.address) {
            let add_node = MembersCommand::AddNode {
                name: options.name.clone(),
                address: options.address.clone(),
                token: options.token,
            };
            self.submit_topology_command(&TopologyCommand::Members(add_node))
                .await?;
        }
        let empty = self
            .topology
            .read(|topology| topology.vhosts().count() == 0);
        let seeded = empty && options.seed.is_some();
        self.seeded.store(seeded, Ordering::Release);
        let open = TopologyCommand::OpenNode {
            node,
            incarnation,
            first: options.seed.clone(),
        };
        self.neighbours.mark_announced();
        let redeclarations = self
            .topology
            .read(|topology| topology.redeclarations_after_restart(node));
        // The commands are sent together, so that other nodes do not route without the exchanges.
        let commands = std::iter::once(&open).chain(&redeclarations);
        try_join_all(commands.map(|command| self.submit_topology_command(command))).await?;
        Ok(())
    }

    async fn start_local(&self) -> Result<(), SetUnavailable> {
        let own = SetId::local(self.pipe.node);
        let outbox = self.open_pipe(own);
        let ring = Arc::new(EventRing::for_all(self.pipe.node));
        let replica = SetReplica::new(
            SetMachine::local(),
            Arc::clone(&outbox),
            Arc::clone(&self.registry),
            self.effects.clone(),
            Arc::clone(&ring),
        );
        let set = Arc::new(LocalSet::new(Arc::clone(&outbox), replica));
        let run = Arc::clone(&set).run(self.supervisor.clone());
        self.supervisor.spawn("local set", run);
        let handle = SetHandle::Local { outbox, set };
        let hosted = HostedSet {
            own_node: self.pipe.node,
            handle: Some(handle.clone()),
            group: None,
            clock: Arc::default(),
            ring,
        };
        self.options.hub.host(own, hosted);
        self.table.insert(own, handle);
        self.round_trip(own).await
    }

    /// Creates this node's pipe to a set. Its first commands open it and raise the set to the topology's feature level,
    /// so that no client's command meets the rules of an earlier level in a new set.
    pub(crate) fn open_pipe(&self, set: SetId) -> Arc<Outbox<Reply>> {
        let outbox = Outbox::new(set, self.pipe);
        outbox.mark_lapses_checked(self.presence.lapses());
        outbox.push(&Command::OpenPipe);
        let level = self.topology.read(|topology| topology.level());
        if level > ClusterLevel::FIRST {
            outbox.push(&Command::EnableLevel { level });
        }
        Arc::new(outbox)
    }

    /// Returns the broker sets with a replica on this node, and its local set.
    pub fn sets(&self) -> impl Iterator<Item = (SetId, &SetHandle)> {
        self.table.iter()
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
            // If this replica skipped the entry, the reply is lost. Topology commands are idempotent, so the command is sent again.
            if let Ok(reply) = self.topology_outbox.request_opaque(&bytes).await {
                return Ok(reply);
            }
        }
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

    /// The topology's Raft group.
    #[must_use]
    pub fn topology_group(&self) -> &Group {
        &self.topology_group
    }

    /// Compacts each replica's log in turn, to free disk space.
    pub async fn reclaim_disk_space(&self) {
        let groups = self.sets().filter_map(|(_, handle)| handle.group());
        for group in groups.chain([self.topology_group.clone()]) {
            if let Err(error) = group.reclaim_disk_space().await {
                tracing::warn!(%error, "cannot compact a replica's log to free disk space");
            }
        }
    }
}

async fn start_topology(
    options: &ClusterOptions,
    shared: &Arc<SharedTopology>,
    outbox: &Arc<Outbox<TopologyReply>>,
    neighbours: &Neighbours,
    supervisor: &Supervisor,
) -> Result<Group, StartError> {
    let set = SetId::TOPOLOGY;
    let machine = TopologyReplica::new(Arc::clone(shared), Arc::clone(outbox));
    let machine = Arc::new(Mutex::new(machine));
    let mut group_options = (options.group)(set, options.set_dir(set));
    let formation = &options.membership.formation;
    let first = formation
        .nodes
        .iter()
        .take(leveret_topology::TOPOLOGY_VOTERS);
    group_options.peers = first.map(|node| (node.id, node.address.clone())).collect();
    // A node that joined later learns the voters from the leader. Otherwise two joining nodes could form a quorum of their own.
    group_options.voters = match formation::is_initial_formation(formation) {
        true => group_options.peers.clone(),
        false => Vec::new(),
    };
    group_options.transport = Arc::new(options.links.clone());
    let replica = || "the topology's replica is being opened".to_owned();
    let started = Group::start(group_options, Arc::clone(&machine));
    let started = waits::log_slow_wait(replica, started).await;
    let group = started.map_err(|error| StartError::Replica { set, error })?;
    addresses::add_from_membership(&group, &options.links);
    let follow = addresses::follow_topology(
        Arc::clone(shared),
        options.links.clone(),
        supervisor.clone(),
    );
    supervisor.spawn("addresses", follow);
    let stamp = Arc::default();
    let hosted = HostedSet {
        own_node: options.pipe.node,
        handle: None,
        group: Some(group.clone()),
        clock: Arc::clone(&stamp),
        ring: Arc::new(EventRing::new(options.pipe.node)),
    };
    options.hub.host(set, hosted);
    let proposer = Proposer {
        outbox: Arc::clone(outbox),
        group: group.clone(),
        clock: stamp,
        deadline: Arc::default(),
        tick: |_| (),
        links: options.links.clone(),
        node: options.pipe.node,
    };
    let last_stamp = move || machine.lock().last_stamp();
    let run = proposer.run(last_stamp, supervisor.clone());
    supervisor.spawn("topology proposer", run);
    let state = || {
        let (group, unreachable) = (
            waits::describe_group(&group),
            neighbours.unreachable_suffix(),
        );
        format!("the topology: {group}{unreachable}")
    };
    waits::log_slow_wait(state, group.ready())
        .await
        .map_err(|error| StartError::Replica { set, error })?;
    Ok(group)
}

impl ClusterOptions {
    /// Returns the directory of a set's replica.
    pub(super) fn set_dir(&self, set: SetId) -> PathBuf {
        self.data_dir.join("sets").join(set.to_string())
    }
}
