//! Starts a node's sets.
//!
//! The topology starts first, and the node registers with it. A new cluster is then raised to its highest feature level.
//! The broker sets start last, and [`super::recovery`] waits until they have caught up.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use leveret_base::limits::SET_EFFECTS_MAX;
use leveret_base::{ClusterLevel, NodeId, PipeId, SetId};
use leveret_log::LogError;
use leveret_queue::set::{Command, MemoryPages, Reply, SetMachine};
use leveret_raft::{Group, GroupOptions, RaftError};
use leveret_runtime::Supervisor;
use leveret_topology::{
    Formation, MembersCommand, NodeRecord, QueueDefaults, Seed, SetRecord, TopologyCommand,
    TopologyReply,
};

use super::addresses;
use super::controller::{self, Patience};
use super::departed;
use super::elections;
use super::figures::FiguresDesk;
use super::formation::{self, Membership};
use super::keys;
use super::level::{self, Upgrades};
use super::moves::{self, Moves};
use super::neighbours::Neighbours;
use super::placement::Placement;
use super::planner::TOPOLOGY_VOTERS_MAX;
use super::policies;
use super::presence::{self, Presence};
use super::reconcile::{self, FollowRequests};
use super::replicas;
use crate::flow::local_set::LocalSet;
use crate::flow::outbox::{Outbox, Refusal};
use crate::flow::peer::{Hosted, Hub, Links};
use crate::flow::proposer::Proposer;
use crate::flow::registry::Registry;
use crate::flow::replica::{SetEffect, SetEffects, SetReplica};
use crate::flow::ring::Ring;
use crate::flow::set_handle::SetHandle;
use crate::flow::table::SetTable;
use crate::flow::topology_replica::{SharedTopology, TopologyReplica};
use crate::flow::waits;

/// Why a node's sets do not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A replica could not start.
    #[error("set {set}: {error}")]
    Replica {
        /// Which.
        set: SetId,
        /// Why.
        error: RaftError,
    },
    /// The index pages could not be opened.
    #[error("set {set}: index pages: {error}")]
    Pages {
        /// Which.
        set: SetId,
        /// Why.
        error: LogError,
    },
    /// The node was forgotten.
    #[error(
        "this node was removed from the cluster; to rejoin as a new member, empty its data directory and start it again"
    )]
    Removed,
    /// The first command of the node got no answer.
    #[error(transparent)]
    Silent(#[from] Refusal),
}

/// What a node's sets are started with.
pub struct ClusterOptions {
    /// The data folder; sets live in `sets/<id>` below it.
    pub data_dir: PathBuf,
    /// This node and incarnation.
    pub pipe: PipeId,
    /// This node's name.
    pub name: String,
    /// Where its peers reach it; empty if they cannot.
    pub address: String,
    /// Names its data folder.
    pub token: u64,
    /// The cluster it became a member of.
    pub membership: Membership,
    /// Ways to other nodes.
    pub links: Links,
    /// What it offers them.
    pub hub: Arc<Hub>,
    /// Raft and log options of a set.
    pub group: Box<dyn Fn(SetId, PathBuf) -> GroupOptions + Send + Sync>,
    /// What an empty store begins with.
    pub seed: Option<Seed>,
    /// What the configuration says about queues.
    pub queue_defaults: QueueDefaults,
    /// How long silent nodes keep what they have.
    pub patience: Patience,
    /// Broker sets for each node.
    pub sets_per_node: usize,
    /// What it knows of levels.
    pub upgrades: Upgrades,
}

/// The sets of this node, and the topology.
pub struct Cluster {
    /// This node and incarnation.
    pub pipe: PipeId,
    /// Ids and consumers.
    pub registry: Arc<Registry>,
    /// The topology, to read.
    pub topology: Arc<SharedTopology>,
    /// What the node's worker must do.
    pub effects: SetEffects,
    /// Who answers for what this node can show of itself.
    pub figures: FiguresDesk,
    /// Which other members are there.
    pub neighbours: Arc<Neighbours>,
    pub(super) presence: Presence,
    pub(super) moves: Moves,
    pub(crate) options: ClusterOptions,
    pub(super) topology_outbox: Arc<Outbox<TopologyReply>>,
    pub(super) topology_group: Group,
    pub(crate) table: SetTable,
    pub(crate) supervisor: Supervisor,
    pub(super) removed: CancellationToken,
    seeded: AtomicBool,
    /// The replicas that were here at the start run.
    pub(crate) serves: AtomicBool,
    pub(super) placement: Placement,
    /// The nodes that the controller may replace. Empty unless this node leads the topology.
    pub(super) lost_nodes: Mutex<BTreeSet<NodeId>>,
    pub(super) follow_requests: FollowRequests,
    pub(super) joins: CancellationToken,
}

impl Cluster {
    /// This node's name.
    #[must_use]
    pub fn node_name(&self) -> &str {
        &self.options.name
    }

    /// What only a member of this cluster can have made of these bytes.
    #[must_use]
    pub fn seal(&self, bytes: &[u8]) -> [u8; 16] {
        self.options.links.seal(bytes)
    }

    /// Whether this start found an empty store and had something to begin it with. Several nodes that start at once may
    /// all say so.
    #[must_use]
    pub fn seeded(&self) -> bool {
        self.seeded.load(Ordering::Acquire)
    }

    /// Starts the topology, the sets and the local set, and opens this incarnation's pipes.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(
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
            figures: FiguresDesk::default(),
            neighbours,
            presence: Presence::new(options.patience.leases),
            moves: Moves::default(),
            options,
            topology_outbox,
            topology_group,
            table: SetTable::default(),
            supervisor: supervisor.clone(),
            removed: CancellationToken::new(),
            seeded: AtomicBool::new(false),
            serves: AtomicBool::new(false),
            placement: Placement::new(pipe.node),
            lost_nodes: Mutex::default(),
            follow_requests: FollowRequests::default(),
            joins: CancellationToken::new(),
        });
        cluster.answer_control();
        let topology = || cluster.topology_status();
        waits::tell(topology, cluster.enter()).await?;
        waits::tell(topology, cluster.raise_new_cluster()).await?;
        cluster.start_local().await?;
        let sets: Vec<SetRecord> = cluster.topology.read(|topology| {
            let own = |set: &&SetRecord| set.members.contains(&pipe.node);
            topology.sets().filter(own).cloned().collect()
        });
        for set in &sets {
            let replica = || format!("the replica of set {} is being opened", set.id);
            waits::tell(replica, cluster.host(set)).await?;
        }
        let (patience, it) = (cluster.options.patience, || Arc::clone(&cluster));
        // These run before the wait below: other nodes may need this one to add them to a set before they can start.
        supervisor.spawn("reconcile", reconcile::run(it(), supervisor.clone()));
        supervisor.spawn_chore("follow", reconcile::follow_reassigned(it()));
        let sets = sets.iter().map(|set| set.id).collect();
        cluster.recover(sets).await?;
        cluster.serves.store(true, Ordering::Release);
        supervisor.spawn_chore("moves", moves::run(it()));
        supervisor.spawn_chore("tell of moves", moves::tell(it()));
        supervisor.spawn_chore("queue repair", super::queue_repair::run(it()));
        supervisor.spawn_chore("policies", policies::run(it()));
        supervisor.spawn_chore("access keys", keys::reseal(it()));
        supervisor.spawn_chore("watch nodes", controller::watch_nodes(it(), patience));
        supervisor.spawn_chore("controller", controller::change_records(it()));
        supervisor.spawn_chore("presence", presence::run(it()));
        supervisor.spawn_chore("presence in sets", presence::renew_in_sets(it()));
        supervisor.spawn_chore("elections", elections::run(it()));
        supervisor.spawn_chore("departed", departed::run(it(), patience.leases));
        supervisor.spawn_chore("level", level::run(it()));
        Ok((cluster, receiver))
    }

    /// Tells the topology that this node is here, and where.
    async fn enter(&self) -> Result<(), StartError> {
        let PipeId { node, incarnation } = self.pipe;
        let options = &self.options;
        let form = MembersCommand::Form(options.membership.formation.clone());
        self.ask_topology(&TopologyCommand::Members(form)).await?;
        let (has_left, record) = self
            .topology
            .read(|topology| (topology.has_left(node), topology.node(node).cloned()));
        if has_left || record.as_ref().is_some_and(NodeRecord::is_nameless) {
            return Err(StartError::Removed);
        }
        // Sent only when needed: for a node that was removed just now, this command would create a new member.
        if record.is_none_or(|known| known.address != options.address) {
            let here = MembersCommand::AddNode {
                name: options.name.clone(),
                address: options.address.clone(),
                token: options.token,
            };
            self.ask_topology(&TopologyCommand::Members(here)).await?;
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
        self.neighbours.enters();
        self.ask_topology(&open).await?;
        Ok(())
    }

    async fn start_local(&self) -> Result<(), Refusal> {
        let own = SetId::local(self.pipe.node);
        let outbox = self.pipe_to(own);
        let ring = Arc::new(Ring::for_all(self.pipe.node));
        let replica = SetReplica::new(
            SetMachine::new(Box::new(MemoryPages::default())),
            Arc::clone(&outbox),
            Arc::clone(&self.registry),
            self.effects.clone(),
            Arc::clone(&ring),
        );
        let set = Arc::new(LocalSet::new(Arc::clone(&outbox), replica));
        let run = Arc::clone(&set).run(self.supervisor.clone());
        self.supervisor.spawn("local set", run);
        let handle = SetHandle::Local { outbox, set };
        let hosted = Hosted {
            own: self.pipe.node,
            handle: Some(handle.clone()),
            group: None,
            stamp: Arc::default(),
            ring,
        };
        self.options.hub.host(own, hosted);
        self.table.insert(own, handle);
        self.round_trip(own).await
    }

    /// Starts this node's replica of a set, if it does not run yet.
    pub(super) async fn host(&self, record: &SetRecord) -> Result<(), StartError> {
        match self.table.get(record.id) {
            Some(SetHandle::Remote { outbox, remote }) if !remote.has_replica() => {
                let handle = replicas::start_set(self, record, Arc::clone(outbox), true).await?;
                remote.replica_comes(handle);
                return Ok(());
            }
            Some(_) => return Ok(()),
            None => {}
        }
        let outbox = self.pipe_to(record.id);
        let handle = replicas::start_set(self, record, outbox, false).await?;
        self.table.insert(record.id, handle);
        Ok(())
    }

    /// Creates this node's pipe to a set. Its first commands open it and raise the set to the topology's feature level,
    /// so that no client's command meets the rules of an earlier level in a new set.
    pub(crate) fn pipe_to(&self, set: SetId) -> Arc<Outbox<Reply>> {
        let outbox = Outbox::new(set, self.pipe);
        outbox.knows_lapses(self.presence.lapses());
        outbox.push(&Command::OpenPipe);
        let level = self.topology.read(|topology| topology.level());
        if level > ClusterLevel::FIRST {
            outbox.push(&Command::Raise { level });
        }
        Arc::new(outbox)
    }

    /// Returns the Raft group of this node's replica of a broker set, even if the replica is still catching up.
    pub(super) fn group_of(&self, set: SetId) -> Option<&Group> {
        self.table.get(set).and_then(SetHandle::any_group)
    }

    /// Returns the Raft groups of all replicas of broker sets that run on this node.
    pub(super) fn broker_groups(&self) -> impl Iterator<Item = (SetId, &Group)> {
        let sets = self.table.outboxes();
        sets.filter_map(|(set, _)| Some((set, self.group_of(set)?)))
    }

    /// The sets of which this node holds a replica, and its own.
    pub fn sets(&self) -> impl Iterator<Item = (SetId, &SetHandle)> {
        self.table.iter()
    }

    /// This node's own set.
    #[must_use]
    pub fn local(&self) -> SetId {
        SetId::local(self.pipe.node)
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.pipe.node
    }

    /// Changes the topology; the answer comes when this node's copy has changed.
    ///
    /// # Errors
    /// None today: it waits for as long as the topology has no leader. Callers treat it as any other set.
    pub async fn ask_topology(&self, command: &TopologyCommand) -> Result<TopologyReply, Refusal> {
        let mut bytes = BytesMut::new();
        command.encode(&mut bytes);
        loop {
            // A copy that skipped the entry knows what it did, and not the answer. Commands of the topology may come twice.
            if let Ok(reply) = self.topology_outbox.ask_opaque(&bytes).await {
                return Ok(reply);
            }
        }
    }

    /// Completes when this node's copy has everything that was committed before the call.
    ///
    /// # Errors
    /// [`Refusal`] if the node stops first.
    pub async fn topology_barrier(&self) -> Result<(), Refusal> {
        // A formation without nodes changes nothing, in every release.
        let nothing = MembersCommand::Form(Formation {
            cluster: 0,
            nodes: Vec::new(),
        });
        let command = TopologyCommand::Members(nothing);
        self.ask_topology(&command).await.map(drop)
    }

    /// The topology's Raft group.
    #[must_use]
    pub fn topology_group(&self) -> &Group {
        &self.topology_group
    }

    /// Has each replica let go, one after the other, of what nobody needs any more: the disk is short.
    pub async fn make_room(&self) {
        let groups = self.sets().filter_map(|(_, handle)| handle.group());
        for group in groups.chain([&self.topology_group]) {
            if let Err(error) = group.make_room().await {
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
    let first = formation.nodes.iter().take(TOPOLOGY_VOTERS_MAX);
    group_options.peers = first.map(|node| (node.id, node.address.clone())).collect();
    // Who joined is told by the leader who votes: two that join would else be a majority of their own.
    group_options.voters = match formation::is_first(formation) {
        true => group_options.peers.clone(),
        false => Vec::new(),
    };
    group_options.transport = Arc::new(options.links.clone());
    let replica = || "the topology's replica is being opened".to_owned();
    let started = Group::start(group_options, Arc::clone(&machine));
    let started = waits::tell(replica, started).await;
    let group = started.map_err(|error| StartError::Replica { set, error })?;
    addresses::from_group(&group, &options.links);
    let follow = addresses::follow(
        Arc::clone(shared),
        options.links.clone(),
        supervisor.clone(),
    );
    supervisor.spawn("addresses", follow);
    let stamp = Arc::default();
    let hosted = Hosted {
        own: options.pipe.node,
        handle: None,
        group: Some(group.clone()),
        stamp: Arc::clone(&stamp),
        ring: Arc::new(Ring::new(options.pipe.node)),
    };
    options.hub.host(set, hosted);
    let proposer = Proposer {
        outbox: Arc::clone(outbox),
        group: group.clone(),
        stamp,
        deadline: Arc::default(),
        tick: |_| (),
        links: options.links.clone(),
        node: options.pipe.node,
    };
    let last_stamp = move || machine.lock().last_stamp();
    let run = proposer.run(last_stamp, supervisor.clone());
    supervisor.spawn("topology proposer", run);
    let state = || {
        let (group, silent) = (waits::group_state(&group), neighbours.silent_shown());
        format!("the topology: {group}{silent}")
    };
    waits::tell(state, group.ready())
        .await
        .map_err(|error| StartError::Replica { set, error })?;
    Ok(group)
}

impl ClusterOptions {
    /// Where a set's replica lives.
    pub(super) fn set_dir(&self, set: SetId) -> PathBuf {
        self.data_dir.join("sets").join(set.to_string())
    }
}
