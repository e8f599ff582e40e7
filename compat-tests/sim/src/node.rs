//! One life of one node: the real broker over the simulated disk and network, without its listeners.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use leveret::base::{Clock, Millis, NodeId, PipeId, SetId, WallClock};
use leveret::broker::alarm::Alarms;
use leveret::broker::tls::NameFrom;
use leveret::broker::{self, Access, Direct, Node, NodeOptions, ObjectLimits, Stats, pipe};
use leveret::cluster::peer::{self, Hub, Links, Own, PeerSecurity};
use leveret::cluster::{self, Candidate, Cluster, ClusterOptions, Membership, Patience, Upgrades};
use leveret::http::Queues;
use leveret::log::LogOptions;
use leveret::log::faulty_disk::FaultyDisk;
use leveret::model::topology::{Formation, NodeRecord, NodeState, QueueDefaults, Seed};
use leveret::raft::GroupOptions;
use leveret::rt::Supervisor;
use leveret::session::SessionConfig;
use tokio::sync::mpsc;

use crate::plan::DISCONNECTED_TIMEOUT;
use crate::world::{Exit, World};
use crate::{disk, net};

pub const DATA_DIR: &str = "/data";
/// The wall clock at the start of a run: 01:00 UTC on [`EPOCH_DAY`].
const EPOCH_MS: i64 = 1_700_010_000_000;
const EPOCH_DAY: &str = "20231115";

/// The parts of a node that answer requests without an AMQP connection.
#[derive(Clone)]
pub struct Services {
    pub node: Arc<Node>,
    /// The SQS handlers.
    pub queues: Option<Arc<Queues>>,
}

impl Services {
    pub fn direct(&self) -> Direct {
        Direct::operator(&self.node, "/")
    }
}

/// Work for a node from outside.
pub enum Order {
    /// An AMQP client connects.
    Serve(pipe::PipeEnd),
    /// A request runs as a task of the node.
    Run(Box<dyn FnOnce(Services) -> BoxFuture<'static, ()> + Send>),
}

impl Order {
    pub fn run<F>(handle: impl FnOnce(Services) -> F + Send + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        Self::Run(Box::new(|services| Box::pin(handle(services))))
    }
}

/// What a node is called.
pub fn name(at: usize) -> String {
    format!("n{}", at + 1)
}

pub fn address(at: usize) -> String {
    format!("{}:{}", name(at), net::PORT)
}

/// The membership of one of the first nodes.
pub fn founder(at: usize, founders: usize) -> Membership {
    let nodes = (0..founders).map(|at| NodeRecord {
        id: NodeId(at as u64 + 1),
        name: name(at),
        address: address(at),
        token: at as u64 + 1,
        incarnation: 0,
        state: NodeState::Active,
    });
    let formation: Formation = cluster::first(nodes.collect());
    let node = NodeId(at as u64 + 1);
    Membership { node, formation }
}

/// What of the seed a whole run shares.
#[derive(Clone, Copy)]
pub struct Shape {
    pub direct: bool,
    pub segment_bytes: u64,
    pub snapshot_every_bytes: u64,
    pub keep_log_bytes: u64,
}

/// Lives until the node is crashed, or must stop.
pub async fn live(world: World, at: usize, shape: Shape) -> turmoil::Result {
    if !world.present().contains(&at) {
        return std::future::pending().await;
    }
    let (incarnation, dead) = world.with(|state| {
        let node = &mut state.nodes[at];
        node.incarnation += 1;
        node.dead = Arc::default();
        node.exited = false;
        node.runtime = Some(tokio::runtime::Handle::current().id());
        node.started = false;
        (node.incarnation, Arc::clone(&node.dead))
    });
    net::begin(&dead);
    world.note(&format!("n{} starts, life {incarnation}", at + 1));
    let supervisor = Supervisor::default();
    let options = enter(&world, at, shape, incarnation, &dead, &supervisor).await?;
    let started = match options {
        Some(options) => Cluster::start(options, &supervisor).await,
        None => return Ok(()),
    };
    let (cluster, effects) = match started {
        Ok(started) => started,
        Err(error) => {
            let exit = match error {
                cluster::StartError::Removed => Exit::Removed,
                _ => Exit::Failed,
            };
            world.exited(at, exit, &error.to_string());
            return Ok(());
        }
    };
    let node = broker(at, &cluster, &supervisor);
    let letters = broker::run_set_effects(Arc::clone(&node), effects);
    supervisor.spawn_chore("dead letters", letters);
    let services = Services {
        queues: Queues::simulated(&node),
        node: Arc::clone(&node),
    };
    let (orders, mut ordered) = mpsc::unbounded_channel();
    world.with(|state| {
        let node = &mut state.nodes[at];
        node.cluster = Arc::downgrade(&cluster);
        node.orders = Some(orders);
        node.started = true;
    });
    world.note(&format!("n{} serves", at + 1));
    let mut clients = 0;
    loop {
        let order = tokio::select! {
            biased;
            why = cluster.leaving() => {
                world.exited(at, Exit::Removed, &format!("{why:?}"));
                return Ok(());
            }
            order = ordered.recv() => order,
        };
        match order {
            Some(Order::Serve(end)) => {
                clients += 1;
                pipe::serve(&node, end, clients);
            }
            Some(Order::Run(handle)) => {
                supervisor.spawn("simulated request", handle(services.clone()));
            }
            None => std::future::pending().await,
        }
    }
}

fn broker(at: usize, cluster: &Arc<Cluster>, supervisor: &Supervisor) -> Arc<Node> {
    let options = NodeOptions {
        name: name(at),
        cluster_name: None,
        objects: ObjectLimits::default(),
        queue_defaults: QueueDefaults::default(),
    };
    let session = Arc::new(SessionConfig::default());
    let access = Access {
        session_tls: Arc::clone(&session),
        session,
        loopback_users: Vec::new(),
        connections_max: None,
        anonymous: None,
        name_from: NameFrom::default(),
    };
    let (stats, alarms) = (Arc::new(Stats::default()), Arc::new(Alarms::default()));
    Node::new(
        Arc::clone(cluster),
        options,
        access,
        stats,
        alarms,
        Arc::default(),
        supervisor.clone(),
    )
}

/// Listens for peers and becomes a member, as a real node does; nothing if it is not taken in.
async fn enter(
    world: &World,
    at: usize,
    shape: Shape,
    incarnation: u64,
    dead: &Arc<AtomicBool>,
    supervisor: &Supervisor,
) -> turmoil::Result<Option<ClusterOptions>> {
    let (token, member) = world.with(|state| {
        let node = &state.nodes[at];
        (node.token, node.membership.clone())
    });
    let (own, security) = (Arc::new(Own::default()), PeerSecurity::new("sim", None));
    let hub = Arc::new(Hub::default());
    let links = Links::new(Arc::clone(&own), security.clone());
    if let Some(membership) = &member {
        own.set(membership, incarnation);
    }
    let incoming = net::listen(Arc::clone(dead)).await?;
    tokio::spawn(peer::serve_incoming(
        incoming,
        Arc::clone(&hub),
        Arc::clone(&own),
        security,
        supervisor.clone(),
    ));
    let membership = match member {
        Some(membership) => membership,
        None => {
            let candidate = Candidate {
                name: name(at),
                address: address(at),
                token,
                peers: (0..world.plan.founders)
                    .filter(|other| *other != at)
                    .map(address)
                    .collect(),
                dns: None,
            };
            match cluster::find(candidate, &links, &hub, supervisor).await {
                Ok(membership) => membership,
                Err(error) => {
                    world.exited(at, Exit::NotAdmitted, &error.to_string());
                    return Ok(None);
                }
            }
        }
    };
    own.set(&membership, incarnation);
    let knows = world.with(|state| {
        let node = &mut state.nodes[at];
        if node.membership.is_none() {
            state.counts.joins += 1;
        }
        node.membership = Some(membership.clone());
        node.knows
    });
    let node = membership.node;
    Ok(Some(ClusterOptions {
        data_dir: PathBuf::from(DATA_DIR),
        pipe: PipeId { node, incarnation },
        name: name(at),
        address: address(at),
        token,
        membership,
        links,
        hub,
        group: group(world, at, node, shape, dead),
        seed: Some(Seed {
            user: "guest".into(),
            password_hash: String::new(),
            tags: Vec::new(),
            vhost: "/".into(),
            permissions: [".*".into(), ".*".into(), ".*".into()],
            default_queue_type: String::new(),
        }),
        queue_defaults: QueueDefaults::default(),
        patience: Patience {
            leases: DISCONNECTED_TIMEOUT,
            replicas: world.plan.replace_after,
        },
        sets_per_node: 1,
        upgrades: Upgrades {
            knows,
            settled: Duration::from_secs(3),
        },
    }))
}

type SetOptions = Box<dyn Fn(SetId, PathBuf) -> GroupOptions + Send + Sync>;

fn group(
    world: &World,
    at: usize,
    node: NodeId,
    shape: Shape,
    dead: &Arc<AtomicBool>,
) -> SetOptions {
    let disk: FaultyDisk = world.with(|state| state.nodes[at].disk.clone());
    let spindle = disk::Spindle {
        world: world.clone(),
        at,
        dead: Arc::clone(dead),
    };
    let (world, dead) = (world.clone(), Arc::clone(dead));
    Box::new(move |set: SetId, dir: PathBuf| {
        let mut options = GroupOptions::new(set, node, dir, Arc::new(disk.clone()));
        options.log = LogOptions {
            segment_size_bytes: shape.segment_bytes,
            cache_bytes: 32 << 10,
            read_cache_bytes: 16 << 10,
            direct: shape.direct,
            // Deleted segments are recycled.
            spare_segments: 1,
            whole: false,
            host: Some(Arc::new(spindle.clone())),
        };
        options.snapshot_every_bytes = shape.snapshot_every_bytes;
        options.snapshot_every = Duration::from_secs(10);
        options.keep_log_bytes = shape.keep_log_bytes;
        let (world, dead) = (world.clone(), Arc::clone(&dead));
        options.on_fatal = Arc::new(move |set, reason| {
            if !dead.swap(true, Ordering::AcqRel) {
                world.exited(at, Exit::Failed, &format!("set {set}: {reason}"));
            }
        });
        options
    })
}

/// The wall clock of the node that runs now, as the header `X-Amz-Date` has it.
pub fn amz_date() -> String {
    let seconds = WallClock.now().0 / 1000;
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    format!("{EPOCH_DAY}T{hour:02}{minute:02}{second:02}Z")
}

/// The wall clock of whichever node runs now.
pub fn wall(world: &World) -> Millis {
    let now = turmoil::sim_elapsed().unwrap_or_default().as_millis() as i64;
    let runtime = tokio::runtime::Handle::try_current()
        .ok()
        .map(|one| one.id());
    let skew = world.with(|state| {
        let here = state.nodes.iter().find(|node| node.runtime == runtime);
        here.map_or(0, |node| node.skew)
    });
    Millis((EPOCH_MS + now + skew) as u64)
}
