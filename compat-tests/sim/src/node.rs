//! One life of one node: the real broker over the simulated disk and network, without its doors.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leveret::amqp::{AMQPValue, FieldTable, ProtocolError};
use leveret::base::{Clock, Millis, NodeId, PipeId, SetId, SystemClock};
use leveret::broker::alarm::Alarms;
use leveret::broker::tls::NameFrom;
use leveret::broker::{self, Access, Direct, Node, NodeOptions, ObjectLimits, Stats, pipe};
use leveret::cluster::peer::control::{Ask, Told};
use leveret::cluster::peer::{self, Hub, Links, Own, PeerSecurity};
use leveret::cluster::{self, Candidate, Cluster, ClusterOptions, Membership, Patience, Upgrades};
use leveret::log::LogOptions;
use leveret::log::faulty_disk::FaultyDisk;
use leveret::model::set::Rewind;
use leveret::model::topology::{
    ApplyTo, Formation, NodeRecord, NodeState, Pattern, Policy, PolicyScope, QueueDefaults, Seed,
    SettingsCommand, TopologyCommand,
};
use leveret::raft::GroupOptions;
use leveret::rt::Supervisor;
use leveret::session::SessionConfig;
use tokio::sync::mpsc;

use crate::queues::QUEUES;
use crate::world::{NODES, World};
use crate::{disk, net};

/// How long queues keep their past: a part that a queue has left is there for as long.
const KEPT_MS: u32 = 3_000;

/// What is asked of a node from outside.
pub enum Order {
    /// A client comes.
    Serve(pipe::PipeEnd),
    /// An operator's wish.
    Ask(Ask),
    /// A queue is taken back by so many ms, or its last rewind is.
    Rewind(&'static str, Option<u64>),
}

/// What a node is called.
pub fn name(at: usize) -> String {
    format!("n{}", at + 1)
}

fn address(at: usize) -> String {
    format!("{}:{}", name(at), net::PORT)
}

/// The membership of one of the first nodes.
pub fn founder(at: usize) -> Membership {
    let nodes = (0..NODES).map(|at| NodeRecord {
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
        node.fatal = None;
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
            world.fatal(at, &error.to_string());
            return Ok(());
        }
    };
    let node = broker(at, &cluster, &supervisor);
    let letters = broker::run_set_effects(Arc::clone(&node), effects);
    supervisor.spawn_chore("dead letters", letters);
    let direct = Direct::operator(&node, "/");
    let kinds = world.with(|state| state.kinds);
    for (queue, kind) in QUEUES.into_iter().zip(kinds) {
        let declared = direct.declare_queue(queue.to_owned(), true, false, kind.arguments());
        if let Err(error) = declared.await {
            world.fatal(at, &format!("{queue} could not be declared: {error}"));
            return Ok(());
        }
    }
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
                world.fatal(at, &format!("{why:?}"));
                return Ok(());
            }
            order = ordered.recv() => order,
        };
        match order {
            Some(Order::Serve(end)) => {
                clients += 1;
                pipe::serve(&node, end, clients);
            }
            Some(Order::Ask(ask)) => {
                let (world, cluster) = (world.clone(), Arc::clone(&cluster));
                supervisor.spawn("operator", async move {
                    let moves = matches!(ask, Ask::Place { .. });
                    let told = cluster.told(ask).await;
                    let done = matches!(told, Told::Text(_));
                    world.note(&format!("an operator is told {told:?}"));
                    world.with(|state| state.counts.moves += u64::from(moves && done));
                });
            }
            Some(Order::Rewind(queue, back)) => {
                let (world, direct) = (world.clone(), Direct::operator(&node, "/"));
                let now = SystemClock.now();
                let to = back.map_or(Rewind::Undo, |ms| Rewind::Time(now.since(Millis(ms))));
                supervisor.spawn("rewind", async move {
                    let brought = match keep(&direct).await {
                        Ok(()) => direct.rewind(queue, to, false).await,
                        Err(error) => Err(error),
                    };
                    world.note(&format!("{queue} {to:?}: {brought:?}"));
                    let brought = brought.map_or(0, |brought| brought.messages);
                    world.with(|state| state.counts.rewound += brought);
                });
            }
            None => std::future::pending().await,
        }
    }
}

/// Has every queue keep what was consumed, and know what was published; refused until the cluster knows the words.
async fn keep(direct: &Direct) -> Result<(), ProtocolError> {
    let mut definition = FieldTable::default();
    for (key, ms) in [("rewind", KEPT_MS), ("deduplication", KEPT_MS)] {
        definition.insert(key.into(), AMQPValue::LongUInt(ms));
    }
    let policy = Policy {
        vhost: "/".to_owned(),
        name: "past".to_owned(),
        pattern: Pattern::new(String::new()),
        apply_to: ApplyTo::Queues,
        priority: 0,
        definition,
    };
    let put = SettingsCommand::PutPolicy {
        scope: PolicyScope::User,
        policy,
    };
    direct.change(TopologyCommand::Settings(put)).await?;
    Ok(())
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
                peers: (0..NODES)
                    .filter(|other| *other != at)
                    .map(address)
                    .collect(),
                dns: None,
            };
            match cluster::find(candidate, &links, &hub, supervisor).await {
                Ok(membership) => membership,
                Err(error) => {
                    world.fatal(at, &error.to_string());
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
        data_dir: PathBuf::from("/data"),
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
            leases: Duration::from_secs(5),
            replicas: Duration::from_secs(600),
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
            spare_segments: 0,
            whole: false,
            host: Some(Arc::new(spindle.clone())),
        };
        options.snapshot_every_bytes = shape.snapshot_every_bytes;
        options.snapshot_every = Duration::from_secs(10);
        options.keep_log_bytes = shape.keep_log_bytes;
        let (world, dead) = (world.clone(), Arc::clone(&dead));
        options.on_fatal = Arc::new(move |set, reason| {
            if !dead.swap(true, Ordering::AcqRel) {
                world.fatal(at, &format!("set {set}: {reason}"));
            }
        });
        options
    })
}

/// The wall clock of whichever node runs now.
pub fn wall(world: &World) -> Millis {
    const EPOCH_MS: i64 = 1_700_000_000_000;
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
