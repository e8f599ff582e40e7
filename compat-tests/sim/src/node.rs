//! One incarnation of one node: the real broker over the simulated disk and network, without its listeners.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use leveret::base::{Clock, NodeId, PipeId, SetId, Timestamp, WallClock};
use leveret::broker::alarm::{self, Alarms};
use leveret::broker::tls::NameFrom;
use leveret::broker::{
    self, AccessConfig, AmqpServer, AmqpSettings, Broker, DirectClient, NodeOptions, ObjectLimits,
    Stats, pipe,
};
use leveret::cluster::peer::{self, OwnIdentity, PeerHub, PeerLinks, PeerSecurity};
use leveret::cluster::{
    self, Candidate, Cluster, ClusterOptions, FailureTimeouts, Membership, NodeResources,
    UpgradeOptions,
};
use leveret::http::QueueApi;
use leveret::log::LogOptions;
use leveret::log::faulty_disk::FaultyDisk;
use leveret::model::topology::{
    Formation, InitialDefinitions, NodeRecord, NodeState, QueueDefaults,
};
use leveret::raft::GroupOptions;
use leveret::rt::Supervisor;
use leveret::session::{MessageInterceptors, SessionConfig};
use leveret::shovel::Shovels;
use leveret_federation::Federation;
use leveret_mqtt::{MqttServer, MqttSettings};
use leveret_net::wire::Wire;
use leveret_transport::IncomingConnection;
use tokio::sync::mpsc;

use crate::plan::{DISCONNECTED_TIMEOUT, Plan};
use crate::socket::Protocol;
use crate::world::{Exit, World};
use crate::{disk, net};

pub const DATA_DIR: &str = "/data";
/// The wall clock at the start of a run: 01:00 UTC on [`EPOCH_DAY`].
const EPOCH_MS: i64 = 1_700_010_000_000;
const EPOCH_DAY: &str = "20231115";
/// The salted hash of the password `guest`.
const GUEST_HASH: &str = "AAAAAS+u9wPMk06jbd9TR/8THqyPjfyNV8eNaWmxQyTyhU6b";
const MEASURE_INTERVAL: Duration = Duration::from_millis(250);

/// The parts of a node that answer requests without an AMQP connection.
#[derive(Clone)]
pub struct Services {
    pub node: Arc<Broker>,
    /// The SQS handlers.
    pub queues: Option<Arc<QueueApi>>,
}

impl Services {
    pub fn direct(&self) -> DirectClient {
        DirectClient::operator(&self.node, "/")
    }
}

/// A request to a node from a simulated client or operator.
pub enum NodeRequest {
    /// An AMQP client connects.
    Serve(pipe::PipeEnd),
    /// A client of another protocol connects.
    ServeProtocol(Protocol, pipe::PipeEnd),
    /// A request runs as a task of the node.
    Run(Box<dyn FnOnce(Services) -> BoxFuture<'static, ()> + Send>),
}

impl NodeRequest {
    pub fn run<F>(handle: impl FnOnce(Services) -> F + Send + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        Self::Run(Box::new(|services| Box::pin(handle(services))))
    }
}

/// Returns the name of the node at this index.
pub fn name(at: usize) -> String {
    format!("n{}", at + 1)
}

pub fn address(at: usize) -> String {
    format!("{}:{}", name(at), net::PORT)
}

/// Returns the membership of one of the founding nodes.
pub fn founder(at: usize, plan: &Plan) -> Membership {
    let nodes = (0..plan.founders).map(|at| NodeRecord {
        id: plan.founder_id(at),
        name: name(at),
        address: address(at),
        token: at as u64 + 1,
        incarnation: 0,
        state: NodeState::Active,
    });
    let formation: Formation = cluster::initial_formation(nodes.collect());
    let node = plan.founder_id(at);
    Membership { node, formation }
}

/// Log settings that the seed chooses for all nodes of a run.
#[derive(Clone, Copy)]
pub struct LogSettings {
    pub direct: bool,
    pub segment_bytes: u64,
    pub snapshot_every_bytes: u64,
    pub keep_log_bytes: u64,
}

/// Runs a node until it is crashed or must exit.
pub async fn run_node(world: World, at: usize, log_settings: LogSettings) -> turmoil::Result {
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
    net::register_node(&dead);
    if let percent @ 1.. = world.plan.drift[at] {
        tokio::spawn(run_clock_fast(percent));
    }
    world.note(&format!("n{} starts, incarnation {incarnation}", at + 1));
    let supervisor = Supervisor::default();
    let options = enter_cluster(&world, at, log_settings, incarnation, &dead, &supervisor).await?;
    let started = match options {
        Some(options) => leveret::cluster::start(options, &supervisor).await,
        None => return Ok(()),
    };
    let cluster = match started {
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
    // Every fourth seed has no memory for waiting messages, so that its connections drop them and read them again.
    if world.seed % 4 == 3 {
        node.memory.set_limit(0);
    }
    let amqp = AmqpServer::new(Arc::clone(&node), AmqpSettings::default());
    node.serve_peers();
    let mqtt = MqttServer::new(Arc::clone(&node), MqttSettings::default());
    supervisor.spawn_cancellable("MQTT sessions", Arc::clone(&mqtt).maintain_sessions());
    supervisor.spawn("lost queues", broker::watch_lost_queues(Arc::clone(&node)));
    let forwarder = broker::run_set_effects(Arc::clone(&node));
    supervisor.spawn_cancellable("forwarder", forwarder);
    let shovels = leveret::shovel::run(Shovels::new(Arc::clone(&node), false, Default::default()));
    supervisor.spawn("shovels", shovels);
    let federation = leveret_federation::run(Federation::new(Arc::clone(&node)));
    supervisor.spawn("federation", federation);
    let pooled = count_pooled(world.clone(), at, Arc::clone(&node));
    supervisor.spawn_cancellable("lease pool counts", pooled);
    supervisor.spawn_cancellable(
        "transfers",
        note_transfers(world.clone(), Arc::clone(&cluster)),
    );
    let alarms = alarm::follow_cluster(Arc::clone(&cluster), Arc::clone(&node.alarms));
    supervisor.spawn_cancellable("alarms", alarms);
    supervisor.spawn_cancellable(
        "disk use",
        report_disk(world.clone(), at, Arc::clone(&node.alarms)),
    );
    let services = Services {
        queues: QueueApi::simulated(&node, leveret::http::simulated_services(&node)),
        node: Arc::clone(&node),
    };
    let (orders, mut receiver) = mpsc::unbounded_channel();
    world.with(|state| {
        let node = &mut state.nodes[at];
        node.cluster = Arc::downgrade(&cluster);
        node.orders = Some(orders);
        node.started = true;
    });
    world.note(&format!("n{} serves", at + 1));
    let mut clients = 0;
    loop {
        let request = tokio::select! {
            biased;
            reason = cluster.lifecycle().leaving() => {
                world.exited(at, Exit::Removed, &format!("{reason:?}"));
                return Ok(());
            }
            request = receiver.recv() => request,
        };
        match request {
            Some(NodeRequest::Serve(end)) => {
                clients += 1;
                pipe::serve(&amqp, end, clients);
            }
            Some(NodeRequest::ServeProtocol(protocol, end)) => {
                let handler = match protocol {
                    Protocol::Amqp10 => {
                        leveret_amqp10::handler(&leveret_amqp10::Amqp10Settings::default(), None)
                    }
                    Protocol::Mqtt => mqtt.handler(None),
                    Protocol::Stream => {
                        leveret_stream::handler(&leveret_stream::StreamSettings::default())
                    }
                };
                clients += 1;
                let [peer, local] = [clients, 1883].map(|port| ([127, 0, 0, 1], port).into());
                let (accepted, endpoints) =
                    (node.accept_connection(), broker::Endpoints { peer, local });
                supervisor.spawn(
                    "simulated connection",
                    handler(IncomingConnection {
                        trusted_user: None,
                        accepted,
                        wire: Wire::plain(end),
                        received: bytes::BytesMut::new(),
                        endpoints,
                    }),
                );
            }
            Some(NodeRequest::Run(handle)) => {
                supervisor.spawn("simulated request", handle(services.clone()));
            }
            None => std::future::pending().await,
        }
    }
}

/// Records the start and the end of each transfer.
async fn note_transfers(world: World, cluster: Arc<Cluster>) {
    let (mut changes, mut open) = (cluster.topology().changes(), Vec::new());
    while changes.changed().await.is_ok() {
        let current: Vec<u64> = cluster
            .topology()
            .read(|topology| topology.transfers().all().map(|one| one.id).collect());
        for id in std::mem::replace(&mut open, current.clone())
            .into_iter()
            .chain(current)
        {
            world.with(|state| {
                state
                    .history
                    .transfers
                    .entry(id)
                    .or_insert((state.now, state.now))
                    .1 = state.now
            });
        }
    }
}

/// Advances the monotonic clock of the current node, and with it the node's timers, by `percent` more than the simulated time.
async fn run_clock_fast(percent: u32) {
    /// An advance of one tick could merely end the current tick.
    const STEP: Duration = Duration::from_millis(2);
    let elapsed = || turmoil::sim_elapsed().unwrap_or_default();
    let (began, began_here) = (elapsed(), tokio::time::Instant::now());
    loop {
        tokio::time::sleep(5 * STEP).await;
        if began_here.elapsed() + STEP <= (elapsed() - began) * (100 + percent) / 100 {
            tokio::time::advance(STEP).await;
        }
    }
}

/// Reports the node's disk use as the world sets it. It does not depend on the bytes that are stored.
async fn report_disk(world: World, at: usize, alarms: Arc<Alarms>) {
    loop {
        let used = world.with(|state| state.nodes[at].disk_used);
        alarms.set_own(NodeResources {
            disk_used: used,
            disk_free: u64::from(100 - used) << 30,
            disk_alarm: used == 100,
            ..NodeResources::default()
        });
        tokio::time::sleep(MEASURE_INTERVAL).await;
    }
}

/// Adds the node's deliveries from lease pools to the counts of the run, and records its pools for the check of the order.
async fn count_pooled(world: World, at: usize, node: Arc<Broker>) {
    let mut counted = 0;
    loop {
        let claimed = node.stats.claimed.get();
        let new = claimed - std::mem::replace(&mut counted, claimed);
        let pools = node.queues_with_pools().into_iter();
        let names: Vec<_> = node.topology().read(|topology| {
            pools
                .filter_map(|id| Some(topology.queue_by_id(id)?.name.clone()))
                .collect()
        });
        world.with(|state| {
            state.counts.pooled += new;
            state
                .history
                .pools
                .extend(names.into_iter().map(|name| ((name, at), state.now)));
        });
        tokio::time::sleep(Duration::from_millis(4)).await;
    }
}

fn broker(at: usize, cluster: &Arc<Cluster>, supervisor: &Supervisor) -> Arc<Broker> {
    let options = NodeOptions {
        name: name(at),
        cluster_name: None,
        objects: ObjectLimits::default(),
        link_tls: Default::default(),
        amqp10_link_tls: None,
        queue_defaults: QueueDefaults::default(),
    };
    let access = AccessConfig {
        max_message_size: SessionConfig::default().max_message_size,
        interceptors: MessageInterceptors::default(),
        mechanisms: vec!["PLAIN".to_owned()],
        loopback_users: Vec::new(),
        connections_max: None,
        anonymous: None,
        name_from: NameFrom::default(),
    };
    let (stats, alarms) = (Arc::new(Stats::default()), Arc::new(Alarms::default()));
    Broker::new(
        Arc::clone(cluster),
        options,
        access,
        stats,
        alarms,
        Arc::default(),
        supervisor.clone(),
    )
}

/// Listens for peers and joins the cluster, as a real node does. Returns `None` if the node is not admitted.
async fn enter_cluster(
    world: &World,
    at: usize,
    log_settings: LogSettings,
    incarnation: u64,
    dead: &Arc<AtomicBool>,
    supervisor: &Supervisor,
) -> turmoil::Result<Option<ClusterOptions>> {
    let (token, member) = world.with(|state| {
        let node = &state.nodes[at];
        (node.token, node.membership.clone())
    });
    let (own, security) = (
        Arc::new(OwnIdentity::default()),
        PeerSecurity::new("sim", Default::default()),
    );
    // The simulated network needs no TLS, whose random numbers no seed controls.
    security.allow_plaintext();
    let hub = Arc::new(PeerHub::default());
    let links = PeerLinks::new(Arc::clone(&own), security.clone());
    if let Some(membership) = &member {
        own.set(membership, incarnation);
    }
    let incoming = net::listen(name(at), Arc::clone(dead)).await?;
    tokio::spawn(peer::serve_incoming(
        incoming,
        Arc::clone(&hub),
        Arc::clone(&own),
        security,
        supervisor.clone(),
    ));
    let mut plan = cluster::StartPlan {
        incarnation,
        announced: incarnation - 1,
        ..Default::default()
    };
    let membership = match member {
        Some(membership) => {
            let disk = world.with(|state| state.nodes[at].disk.clone());
            match cluster::prepare_start(
                &disk,
                DATA_DIR.as_ref(),
                &links,
                &membership,
                incarnation - 1,
            )
            .await
            {
                Ok(prepared) => plan = prepared,
                Err(error) => {
                    world.exited(at, Exit::Failed, &error.to_string());
                    return Ok(None);
                }
            }
            membership
        }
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
            match cluster::form_or_join(candidate, &links, &hub, supervisor).await {
                Ok(membership) => membership,
                Err(error) => {
                    world.exited(at, Exit::NotAdmitted, &error.to_string());
                    return Ok(None);
                }
            }
        }
    };
    let incarnation = plan.incarnation;
    own.set(&membership, incarnation);
    own.set_announced(plan.announced);
    let knows = world.with(|state| {
        let node = &mut state.nodes[at];
        if node.membership.is_none() {
            state.counts.joins += 1;
        }
        (node.membership, node.incarnation) = (Some(membership.clone()), incarnation);
        node.max_level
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
        group: group_options(world, at, node, log_settings, dead),
        acknowledged: plan.acknowledged.into(),
        seed: Some(InitialDefinitions {
            user: "guest".into(),
            password_hash: GUEST_HASH.into(),
            tags: Vec::new(),
            vhost: "/".into(),
            permissions: [".*".into(), ".*".into(), ".*".into()],
            default_queue_type: String::new(),
        }),
        queue_defaults: QueueDefaults::default(),
        timeouts: FailureTimeouts {
            leases: DISCONNECTED_TIMEOUT,
            replicas: world.plan.replace_after,
        },
        profile: world.plan.profile(at),
        zones: world.plan.zone_settings.clone(),
        is_client_local: world.plan.is_client_local,
        bucket: world.plan.is_tiered.then(crate::bucket::open),
        tier: crate::bucket::options(),
        balance: world.plan.balance,
        upgrades: UpgradeOptions {
            holds_level: false,
            supported: knows,
            delay: Duration::from_secs(3),
        },
    }))
}

type SetOptions = Box<dyn Fn(SetId, PathBuf) -> GroupOptions + Send + Sync>;

fn group_options(
    world: &World,
    at: usize,
    node: NodeId,
    log_settings: LogSettings,
    dead: &Arc<AtomicBool>,
) -> SetOptions {
    let disk: FaultyDisk = world.with(|state| state.nodes[at].disk.clone());
    let scheduler = disk::DiskScheduler {
        world: world.clone(),
        at,
        dead: Arc::clone(dead),
    };
    let (world, dead) = (world.clone(), Arc::clone(dead));
    Box::new(move |set: SetId, dir: PathBuf| {
        let mut options = GroupOptions::new(set, node, dir, Arc::new(disk.clone()));
        options.log = LogOptions {
            segment_size_bytes: log_settings.segment_bytes,
            cache_bytes: 32 << 10,
            read_cache_bytes: 16 << 10,
            direct: log_settings.direct,
            // Deleted segments are recycled.
            spare_segments: 1,
            require_newest_segment: false,
            host: Some(Arc::new(scheduler.clone())),
        };
        options.snapshot_every_bytes = log_settings.snapshot_every_bytes;
        options.snapshot_every = Duration::from_secs(10);
        options.keep_log_bytes = log_settings.keep_log_bytes;
        let (world, dead) = (world.clone(), Arc::clone(&dead));
        options.on_fatal = Arc::new(move |set, reason| {
            if !dead.swap(true, Ordering::AcqRel) {
                world.exited(at, Exit::Failed, &format!("set {set}: {reason}"));
            }
        });
        options
    })
}

/// Formats the current node's wall clock for the `X-Amz-Date` header.
pub fn amz_date() -> String {
    let seconds = WallClock.now().0 / 1000;
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    format!("{EPOCH_DAY}T{hour:02}{minute:02}{second:02}Z")
}

/// Returns the wall clock of the currently running node, including its skew.
pub fn wall(world: &World) -> Timestamp {
    let now = turmoil::sim_elapsed().unwrap_or_default().as_millis() as i64;
    let runtime = tokio::runtime::Handle::try_current()
        .ok()
        .map(|one| one.id());
    let skew = world.with(|state| {
        let here = state.nodes.iter().find(|node| node.runtime == runtime);
        here.map_or(0, |node| node.skew)
    });
    Timestamp((EPOCH_MS + now + skew) as u64)
}
