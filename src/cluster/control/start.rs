//! Starts a node's sets.
//!
//! The topology starts first, and the node registers with it. A new cluster, or old data, is then raised to a served feature level.
//! The broker sets start last, and [`crate::start::recovery`] waits until they have caught up.

pub(crate) mod recovery;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::load_reports;
use leveret_base::SetId;
use leveret_raft::{Group, Machine};
use leveret_runtime::Supervisor;
use leveret_topology::{SetRecord, TopologyReply};

use crate::balance::{self, Balancer};
use crate::controller::departed;
use crate::controller::{self, Controller};
use crate::elections;
use crate::level::{self, FeatureLevels};
use crate::membership::formation::{self};
use crate::membership::startup::{self, StartDecision, StartFacts};
use crate::membership::{lone, noted_peers};
use crate::moves::{self, Mover};
use crate::neighbours::Neighbours;
use crate::reconcile::{self, Reconciler};
use crate::requests::ControlPlane;
use crate::set_recovery::SetRecovery;
use crate::sets::addresses;
use crate::sets::exclusion;
use crate::sets::keys;
use crate::sets::lifecycle::LeaveReason;
use crate::sets::policies;
use crate::sets::presence::{self};
use crate::start::recovery::Startup;
use leveret_replication::outbox::Outbox;
use leveret_replication::peer::{HostedSet, StartupStage};
use leveret_replication::proposer::Proposer;
use leveret_replication::replica::SetEffects;
use leveret_replication::ring::EventRing;
use leveret_replication::topology_replica::{SharedTopology, TopologyReplica};
use leveret_replication::waits;

use crate::options::ClusterOptions;
use crate::sets::{Cluster, StartError, TopologyParts};

/// The time that the running members get to call a starting node, before it opens its replica of the topology.
const REACHED_WAIT_MAX: std::time::Duration = std::time::Duration::from_millis(500);

/// Starts the topology, the sets and the local set, and opens this incarnation's pipes.
///
/// The future is boxed, so that this crate compiles it at its own optimisation level.
///
/// # Errors
/// [`StartError`].
pub fn start(
    options: ClusterOptions,
    supervisor: &Supervisor,
) -> BoxFuture<'_, Result<Arc<Cluster>, StartError>> {
    let links = options.links.clone();
    Box::pin(async move {
        tokio::select! {
            biased;
            error = startup::await_refusal(&links) => Err(error),
            started = start_groups(options, supervisor) => started,
        }
    })
}

async fn start_groups(
    options: ClusterOptions,
    supervisor: &Supervisor,
) -> Result<Arc<Cluster>, StartError> {
    let pipe = options.pipe;

    for node in &options.membership.formation.nodes {
        options.links.set_address(node.id, &node.address);
    }
    let effects = SetEffects::default();
    let topology = Arc::new(SharedTopology::default());
    let outbox = Outbox::new(SetId::TOPOLOGY, pipe);
    let topology_outbox = Arc::new(outbox);
    let neighbours = Neighbours::new(&options, Arc::clone(&topology));
    let run = Arc::clone(&neighbours).run(supervisor.clone());
    supervisor.spawn("neighbours", run);
    let enter = {
        let hub = Arc::clone(&options.hub);
        move |stage| *hub.startup_stage.lock() = stage
    };
    enter(StartupStage::Disk);
    let topology_group = start_topology(&options, &topology, &topology_outbox, supervisor).await?;
    crate::sets::tier::check_location(&options)?;
    let replica = TopologyParts {
        shared: topology,
        outbox: topology_outbox,
        group: topology_group,
    };
    let cluster = Arc::new(Cluster::new(
        options,
        replica,
        neighbours,
        effects,
        supervisor.clone(),
    ));
    let (mover, reconciler) = (
        Arc::new(Mover::new(&cluster)),
        Arc::new(Reconciler::new(&cluster)),
    );
    SetRecovery::install(&cluster, &reconciler);
    supervisor.spawn_cancellable("recall", lone::recall_missing(Arc::clone(&cluster)));
    enter(StartupStage::Quorum);
    let (startup, levels) = (
        Startup::new(&cluster),
        Arc::new(FeatureLevels::new(&cluster)),
    );
    await_topology(&cluster).await?;
    levels.begin_delay();
    ControlPlane::install(&cluster, &mover, &reconciler);
    let topology = || startup.topology_status();
    waits::log_slow_wait(topology, startup.register()).await?;
    waits::log_slow_wait(topology, levels.raise_to_served_level()).await?;
    waits::log_slow_wait(topology, startup.announce()).await?;
    supervisor.spawn_cancellable(
        "topology lease",
        crate::sets::topology_lease::renewal::run(Arc::clone(&cluster)),
    );
    waits::log_slow_wait(topology, crate::membership::profile::store(&cluster)).await?;
    supervisor.spawn_cancellable(
        "disk test",
        crate::sets::health::watch_disk(Arc::clone(&cluster)),
    );
    enter(StartupStage::Disk);
    startup.start_local().await?;
    let sets: Vec<SetRecord> = cluster.topology().read(|topology| {
        let own = |set: &&SetRecord| set.members.contains(&pipe.node);
        topology.members().sets().filter(own).cloned().collect()
    });
    for set in &sets {
        let replica = || format!("the replica of set {} is being opened", set.id);
        waits::log_slow_wait(replica, cluster.host(set)).await?;
    }
    let (timeouts, shared) = (cluster.options().timeouts, || Arc::clone(&cluster));
    // These run before the wait below: other nodes may need this one to add them to a set before they can start.
    supervisor.spawn("reconcile", reconcile::run(reconciler, supervisor.clone()));
    let sets = sets.iter().map(|set| set.id).collect();
    enter(StartupStage::Sets);
    startup.recover(sets).await?;
    supervisor.spawn_cancellable("tier leaders", crate::sets::tier::run(shared()));
    cluster.lifecycle().mark_serving();
    enter(StartupStage::Services);
    let (balancer, controller) = (
        Balancer::new(&cluster, &mover),
        Arc::new(Controller::new(&cluster)),
    );
    let controller = || Arc::clone(&controller);
    supervisor.spawn_cancellable("moves", moves::run(Arc::clone(&mover)));
    supervisor.spawn_cancellable(
        "notify queue moves",
        moves::wake_consumers_on_placement_change(mover),
    );
    supervisor.spawn_cancellable("queue repair", crate::queue_repair::run(shared()));
    supervisor.spawn_cancellable("deleted queues", crate::deleted_queues::run(shared()));
    supervisor.spawn_cancellable("expiry", crate::expiry::run(shared()));
    supervisor.spawn_cancellable("bucket probe", crate::sets::tier::probe::probe(shared()));
    supervisor.spawn_cancellable("policies", policies::run(shared()));
    supervisor.spawn_cancellable("index budget", crate::sets::index_budget::run(shared()));
    supervisor.spawn_cancellable("access keys", keys::reseal(shared()));
    supervisor.spawn_cancellable(
        "watch nodes",
        controller::watch_nodes(controller(), timeouts),
    );
    supervisor.spawn_cancellable("controller", controller::change_records(controller()));
    supervisor.spawn_cancellable("load reports", load_reports::run(shared()));
    supervisor.spawn_cancellable("balance", balance::run(Arc::new(balancer)));
    supervisor.spawn_cancellable("presence", presence::run(shared()));
    supervisor.spawn_cancellable("confirm leases", presence::renew_in_sets(shared()));
    supervisor.spawn_cancellable("elections", elections::run(shared()));
    supervisor.spawn_cancellable("departed", departed::run(controller(), timeouts.leases));
    supervisor.spawn_cancellable(
        "surplus sets",
        crate::controller::surplus_sets::run(controller()),
    );
    supervisor.spawn_cancellable("replaced", leave_when_replaced(shared()));
    supervisor.spawn_cancellable("level", level::run(levels));
    Ok(cluster)
}

/// The other members already refuse this process's new calls. Its shutdown also ends the streams that are open.
async fn leave_when_replaced(cluster: Arc<Cluster>) {
    cluster.neighbours().replaced().await;
    cluster.lifecycle().leave(LeaveReason::Removed);
}

async fn start_topology(
    options: &ClusterOptions,
    shared: &Arc<SharedTopology>,
    outbox: &Arc<Outbox<TopologyReply>>,
    supervisor: &Supervisor,
) -> Result<Group, StartError> {
    let set = SetId::TOPOLOGY;
    let machine = TopologyReplica::new(Arc::clone(shared), Arc::clone(outbox));
    let machine = Arc::new(Mutex::new(machine));
    let mut group_options = options.start_options(set);
    exclusion::load(&*group_options.disk, &group_options.dir, &options.links)
        .map_err(|error| StartError::Replica { set, error })?;
    let formation = &options.membership.formation;
    let first = formation
        .nodes
        .iter()
        .take(leveret_topology::TOPOLOGY_VOTERS);
    let (disk, dir) = (&*group_options.disk, &group_options.dir);
    let peers = noted_peers::load(disk, dir, formation);
    for peer in &peers {
        options
            .links
            .apply_record(peer.node, &peer.address, peer.incarnation);
    }
    options.hub.links.get_or_init(|| options.links.clone());
    let voters = peers.into_iter().filter(|peer| peer.is_voter);
    group_options.peers = voters.map(|peer| (peer.node, peer.address)).collect();
    // A node that joined later learns the voters from the leader. Otherwise two joining nodes could form a quorum of their own.
    group_options.voters = match formation::is_initial_formation(formation) {
        true => first.map(|node| (node.id, node.address.clone())).collect(),
        false => Vec::new(),
    };
    group_options.transport = Arc::new(options.links.clone());
    // The replica compares its log with those of its peers, so a member must have reached this node first.
    let links = &options.links;
    let has_peers = group_options.peers.len() > 2 && options.pipe.incarnation > 1;
    let reached = async {
        while StartFacts::of(links, has_peers).decide() == StartDecision::Wait {
            tokio::time::sleep(REACHED_WAIT_MAX / 50).await;
        }
    };
    drop(tokio::time::timeout(REACHED_WAIT_MAX, reached).await);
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
    let forwarded = Arc::default();
    let hosted = HostedSet {
        own_node: options.pipe.node,
        handle: None,
        group: Some(group.clone()),
        clock: Arc::clone(&stamp),
        forwarded: Arc::clone(&forwarded),
        ring: Arc::new(EventRing::new(options.pipe.node)),
    };
    options.hub.host(set, hosted);
    let proposer = Proposer {
        outbox: Arc::clone(outbox),
        group: group.clone(),
        clock: stamp,
        forwarded,
        may_merge: false,
        first_commands: None,
        turns: Arc::default(),
        deadline: Arc::default(),
        tick: |_| (),
        links: options.links.clone(),
        node: options.pipe.node,
    };
    let last_stamp = move || machine.lock().clock();
    let run = proposer.run(last_stamp, supervisor.clone());
    supervisor.spawn("topology proposer", run);
    Ok(group)
}

/// Waits until the topology's replica has applied its log, which needs a quorum.
async fn await_topology(cluster: &Cluster) -> Result<(), StartError> {
    let (set, group) = (SetId::TOPOLOGY, cluster.topology_group());
    let state = || {
        let neighbours = cluster.neighbours();
        let unreachable = neighbours.unreachable_suffix();
        let unreached = neighbours.unreached_suffix();
        format!(
            "the topology: {}{unreachable}{unreached}",
            waits::describe_group(group)
        )
    };
    waits::log_slow_wait(state, group.ready())
        .await
        .map_err(|error| StartError::Replica { set, error })
}
