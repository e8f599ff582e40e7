//! The node as a whole: what starts, in which order, and how it stops in reverse.
//!
//! Beside the wiring: `identity` (its data folder), `store` (what its sets begin with), `doors` (what listens), `about` (what can be said
//! of it), `telemetry` (its log), `systemd`. It is told all by a [`Config`]. Not here: the process, its signals and its command line.

mod about;
#[cfg(test)]
mod deadline_test;
mod doors;
pub mod identity;
#[cfg(test)]
mod limits_test;
#[cfg(test)]
mod receive_test;
#[cfg(test)]
pub(crate) mod stage;
mod store;
pub mod systemd;
pub mod telemetry;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::config::{self, Config};
use leveret_base::Millis;
use leveret_cluster::peer::{self, Hub, Links, Own, PeerSecurity, PeerTls};
use leveret_cluster::{
    self as cluster, Candidate, Cluster, ClusterOptions, FormationError, KnownToPeers, Leaving,
    Rejoin, Standing, StartError, Upgrades, alone, find,
};
use leveret_core::{self as broker, Node, NodeOptions, Stats, alarm};
use leveret_log::OsDisk;
use leveret_management::api::{self, Api};
use leveret_management::control::{Control, SOCKET};
use leveret_management::{MetricsState, Names};
use leveret_net::socket::SocketOptions;
use leveret_net::tls::TlsError;
use leveret_pubsub::push::{self, PushOptions, Trust};
use leveret_runtime::Supervisor;
use leveret_shovel::{self as shovel, Shovels};
use leveret_sqs::Queues;
use leveret_trace::{self as trace, TraceOptions};

pub use about::about;
use doors::{Doors, TlsServers, Web, bind};
use identity::{Folder, Identity, IdentityError};
use store::{group_options, seed};

/// Connections get this long to close after they were asked to.
const STOP_LIMIT: Duration = Duration::from_secs(20);
const PEERS_LIMIT: Duration = Duration::from_secs(2);

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The data folder.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A set.
    #[error(transparent)]
    Start(#[from] StartError),
    /// It is no member of a cluster.
    #[error(transparent)]
    Formation(#[from] FormationError),
    /// A listener's certificate or key.
    #[error("{what}: {error}")]
    Tls {
        /// The keys' prefix.
        what: &'static str,
        /// Why.
        error: TlsError,
    },
    /// Definitions that were to be imported.
    #[error("definitions in {path}: {why}", path = path.display())]
    Definitions {
        /// Which file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// A certificate or key for talk between nodes.
    #[error("{path}: {error}")]
    PeerTls {
        /// Which file.
        path: PathBuf,
        /// Why.
        error: io::Error,
    },
    /// A listener.
    #[error("cannot listen on {address}: {error}")]
    Listen {
        /// Where.
        address: SocketAddr,
        /// Why.
        error: io::Error,
    },
}

/// A node that serves.
pub struct Running {
    /// Connections and listeners: they end first, while the sets still answer.
    front: Supervisor,
    /// Proposers, timers, workers.
    core: Supervisor,
    /// What is heard from peers: without it no replica here learns what was committed.
    peers: Supervisor,
    cluster: Arc<Cluster>,
    node: Arc<Node>,
    limits: alarm::Limits,
    tls: Arc<TlsServers>,
    security: PeerSecurity,
    #[cfg(test)]
    listeners: Vec<api::Listener>,
}

impl Running {
    /// Starts everything in `folder`, the data folder; returns when clients may come.
    ///
    /// # Errors
    /// [`NodeError`].
    pub async fn start(
        mut config: Config,
        control: Control,
        folder: Arc<Folder>,
    ) -> Result<Self, NodeError> {
        let mut identity = Identity::open(&folder)?;
        rejoin(&mut config, &mut identity)?;
        control.listen().map_err(|error| {
            let path = config.data_dir.join(SOCKET);
            NodeError::Identity(IdentityError::Io { path, error })
        })?;
        let doors = Doors::open(&config)?;
        let tls = Arc::clone(&doors.tls);
        let trust = Trust::read(config.push_authorities.as_deref());
        let what = "leveret.http.push.cacertfile";
        let trust = trust.map_err(|error| NodeError::Tls { what, error })?;
        let (front, core) = (Supervisor::default(), Supervisor::default());
        let peers = Supervisor::default();
        let tls_between = peer_tls(&config.cluster.tls)?;
        let security = PeerSecurity::new(&config.cluster.secret, tls_between)
            .knowing(&config.cluster.former_secret);
        let options = enter(&config, &mut identity, &security, &core, &peers).await?;
        let id = options.membership.formation.cluster;
        let names = names(&config, format!("rabbitmq-cluster-id-{id:016x}"));
        let (cluster, effects) = Cluster::start(options, &core).await?;
        core.spawn(
            "level of the folder",
            keep_level(identity, Arc::clone(&cluster), core.clone()),
        );
        let alarms = Arc::new(alarm::Alarms::default());
        let [memory, disk] = config.watermarks();
        let limits = alarm::Limits::new(memory, disk, config.data_dir.clone());
        core.spawn(
            "alarms",
            alarm::watch(limits.clone(), Arc::clone(&alarms), core.clone()),
        );
        let room = alarm::make_room(Arc::clone(&cluster), Arc::clone(&alarms), core.clone());
        core.spawn("room on the disk", room);
        let node = Node::new(
            Arc::clone(&cluster),
            NodeOptions {
                name: config.node_name.clone(),
                cluster_name: config.cluster_name.clone(),
                objects: config.objects,
                queue_defaults: config.queue_defaults,
            },
            config.access(),
            Arc::new(Stats::default()),
            Arc::clone(&alarms),
            trace::start(traces(&config), move || alarms.own().disk, &core),
            front.clone(),
        );
        front.spawn("access", broker::watch_access(Arc::clone(&node)));
        front.spawn(
            "moves of traced queues",
            broker::watch_moves(Arc::clone(&node)),
        );
        let letters = broker::run_set_effects(Arc::clone(&node), effects);
        core.spawn_chore("dead letters", letters);
        core.spawn(
            "replies",
            broker::run_relay(Arc::clone(&node), core.clone()),
        );
        let shovels = Shovels::new(Arc::clone(&node), config.shovels_predeclared);
        front.spawn("shovels", shovel::run(Arc::clone(&shovels)));
        let api = Api::new(
            Arc::clone(&node),
            names.clone(),
            limits.clone(),
            doors.places(config.cluster.listener),
            config.api.clone(),
            Arc::clone(&shovels),
            control.host(),
        );
        if cluster.seeded() {
            first_vhost(&api, &config.default_vhost).await;
        }
        if let Some(path) = &config.definitions {
            definitions(&api, path).await?;
        }
        let metrics = MetricsState::new(
            Arc::clone(&node),
            Arc::clone(&api),
            names,
            limits.clone(),
            shovels,
            config.prometheus_options.clone(),
        );
        let served = Arc::clone(&api);
        let pushes = push::Shared::new(Arc::clone(&node), pushed(&config), trust);
        front.spawn("pushes", push::run(Arc::clone(&pushes)));
        let queues = Queues::new(
            Arc::clone(&node),
            Arc::clone(&api),
            pushes,
            config.queues_http,
        );
        let web = Web {
            api,
            metrics,
            queues,
        };
        #[cfg(test)]
        let listeners = doors.places(None);
        doors.serve(&node, web, &front);
        control.serves(served);
        Ok(Self {
            front,
            core,
            peers,
            cluster,
            node,
            limits,
            tls,
            security,
            #[cfg(test)]
            listeners,
        })
    }

    /// What the node is, for who decides later whether it may leave its cluster.
    #[must_use]
    pub fn standing(&self) -> Standing {
        self.cluster.standing()
    }

    /// Takes over what may change while the node runs: certificates, limits, watermarks, who may log in and how. What
    /// cannot be served stays as it was, and is said.
    pub fn reload(&self, config: &Config) {
        for (what, error) in self.tls.reload(config) {
            tracing::error!(%error, "{what} stays as it was: it cannot be served");
        }
        match peer_tls(&config.cluster.tls) {
            Ok(tls) => tls.into_iter().for_each(|tls| self.security.renew(tls)),
            Err(error) => {
                tracing::error!(%error, "the certificates between nodes stay as they were")
            }
        }
        self.node.set_access(config.access());
        self.limit(config.watermarks());
    }

    /// Sets when publishers are blocked: resident memory and free disk space, bytes. It is measured at once.
    pub fn limit(&self, [memory_bytes, disk_free_bytes]: [u64; 2]) {
        self.limits.set_memory_bytes(memory_bytes);
        self.limits.set_disk_free_bytes(disk_free_bytes);
        self.node.alarms.measure(&self.limits);
    }

    /// Completes once a task of the node's own threads has looked at what exists: that they run, and nothing holds it.
    pub async fn answers(&self) {
        let node = Arc::clone(&self.node);
        let look = self.core.spawn("sign of life", async move {
            node.cluster
                .topology
                .read(|topology| topology.vhosts().count())
        });
        // A task that ended otherwise is no sign of life.
        if look.await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Completes when the node cannot go on as the member it is.
    pub async fn leaving(&self) -> Leaving {
        self.cluster.leaving().await
    }

    /// Closes every connection (320), gives every lead away, lets what is under way come to its end, then closes the sets.
    pub async fn stop(self) {
        self.end(&self.front, "some connections did not close in time")
            .await;
        // Before the rest, which may take long: others' clients wait for a leader that does not answer.
        self.cluster.yield_leaderships().await;
        self.end(&self.core, "some work did not end in time").await;
        if !self.peers.stop(PEERS_LIMIT).await {
            tracing::warn!("the listener for peers did not close in time");
        }
        let closing = tokio::time::timeout(STOP_LIMIT, self.cluster.stop());
        if closing.await.is_err() {
            // What was acknowledged is durable all the same.
            tracing::warn!("some replicas did not close in time");
        }
    }

    /// Ends tasks, and waits for them while they can come to their end; `late` is told if they take too long.
    async fn end(&self, tasks: &Supervisor, late: &str) {
        tokio::select! {
            biased;
            ended = tasks.stop(STOP_LIMIT) => if !ended {
                tracing::warn!(tasks = ?tasks.running(), "{late}");
            },
            () = self.cluster.forsaken() => {
                tracing::warn!("what is under way is given up: too few other nodes are there to do it");
            }
        }
    }
}

/// What the node is called, and what by.
fn names(config: &Config, cluster_id: String) -> Names {
    Names {
        node: config.node_name.clone(),
        cluster_id,
        version: config.advertised("version"),
        product: config.advertised("product"),
        default_queue_type: config.default_queue_type.clone(),
        cluster_tags: config.tags[0].clone(),
        node_tags: config.tags[1].clone(),
    }
}

/// What topics push, and where to.
fn pushed(config: &Config) -> PushOptions {
    PushOptions {
        guard: config.push.clone(),
        authorities: config.push_authorities.clone(),
        mail: config.mail.clone(),
        region: config.queues_http.region.clone(),
    }
}

/// Where traces are, and how much of them.
fn traces(config: &Config) -> TraceOptions {
    TraceOptions {
        dir: config.data_dir.join("trace"),
        disk: Arc::new(OsDisk),
        bytes_max: config.trace_bytes_max,
        age_max: Millis(config.trace_age_max_ms),
        collector: config.otlp.clone(),
        node: config.node_name.clone(),
    }
}

/// Notes in the data folder what a release must know to have it.
async fn keep_level(mut identity: Identity, cluster: Arc<Cluster>, core: Supervisor) {
    let mut changed = cluster.topology.changes();
    loop {
        changed.borrow_and_update();
        let level = cluster.topology.read(|topology| topology.level());
        if level > identity.level
            && let Err(error) = identity.raise(level)
        {
            tracing::error!(%error, "the cluster's level is not noted in the data folder");
        }
        tokio::select! {
            seen = changed.changed() => if seen.is_err() { return },
            () = core.stopping() => return,
        }
    }
}

/// A node that was told to join another cluster leaves its own behind.
fn rejoin(config: &mut Config, identity: &mut Identity) -> Result<(), NodeError> {
    let dir = &config.data_dir;
    let Some(wish) = Rejoin::find(dir).map_err(|error| unread(dir, error))? else {
        return Ok(());
    };
    if identity.token == wish.leaves || identity.membership.is_none() {
        wish.clear(dir).map_err(|error| unread(dir, error))?;
        identity.forget()?;
    }
    tracing::info!(member = wish.member, "joins another cluster");
    config.cluster.join = Some(wish.member);
    Ok(())
}

/// Lets a node that does not serve join the cluster of `node`, `rabbit@host` or `host:port`, at its next start.
///
/// # Errors
/// Why it may not leave its own, or will not be taken in.
pub async fn join(config: &Config, standing: &Standing, node: &str) -> Result<(), String> {
    let member = config.cluster.peer_address(node)?;
    let links = stranger(config)?;
    let wish = cluster::wish(&links, standing, &config.data_dir, member).await?;
    tracing::info!(
        member = wish.member,
        "the node joins another cluster when it starts"
    );
    Ok(())
}

/// Lets the others take out a node that does not serve.
///
/// # Errors
/// They have not, within `limit`.
pub async fn leave(config: &Config, standing: &Standing, limit: Duration) -> Result<(), String> {
    cluster::leave(&stranger(config)?, standing, limit).await
}

fn stranger(config: &Config) -> Result<Links, String> {
    let tls = peer_tls(&config.cluster.tls).map_err(|error| error.to_string())?;
    let security = PeerSecurity::new(&config.cluster.secret, tls);
    Ok(Links::new(Arc::default(), security))
}

fn unread(dir: &Path, error: io::Error) -> NodeError {
    let path = dir.to_owned();
    IdentityError::Io { path, error }.into()
}

/// The vhost of an empty store is a new one too.
async fn first_vhost(api: &Arc<Api>, vhost: &str) {
    if let Err(why) = api::furnish(api, vhost).await {
        tracing::error!(
            vhost,
            why,
            "the vhost lacks what is configured for new ones"
        );
    }
}

/// Imports definitions from a file, or from each of a folder's.
async fn definitions(api: &Arc<Api>, path: &Path) -> Result<(), NodeError> {
    let wrong = |path: &Path, why: String| NodeError::Definitions {
        path: path.to_owned(),
        why,
    };
    let files = api::definition_files(path).map_err(|error| wrong(path, error.to_string()))?;
    for file in &files {
        tracing::info!(file = %file.display(), "importing definitions");
        let document = std::fs::read(file).map_err(|error| wrong(file, error.to_string()))?;
        let imported = api::import(api, &document).await;
        imported.map_err(|why| wrong(file, why))?;
    }
    tracing::info!(files = files.len(), "definitions are imported");
    Ok(())
}

/// Listens for peers and becomes a member of a cluster, of its own if there are none.
async fn enter(
    config: &Config,
    identity: &mut Identity,
    security: &PeerSecurity,
    core: &Supervisor,
    heard: &Supervisor,
) -> Result<ClusterOptions, NodeError> {
    let own = Arc::new(Own::default());
    let hub = Arc::new(Hub::default());
    let links = Links::new(Arc::clone(&own), security.clone());
    if let Some(membership) = &identity.membership {
        own.set(membership, identity.incarnation);
    }
    if let Some(address) = config.cluster.listener {
        let socket = bind(address, &SocketOptions::default())?;
        tracing::info!(%address, "started the listener for peers");
        let (hub, own) = (Arc::clone(&hub), Arc::clone(&own));
        let security = security.clone();
        let served = peer::serve(socket, hub, own, security, heard.clone());
        heard.spawn("peers", async move {
            if let Err(error) = served.await {
                tracing::error!(%error, "peers are no longer served");
            }
        });
    }
    let candidate = Candidate {
        name: config.node_name.clone(),
        address: config.cluster.address.clone().unwrap_or_default(),
        token: identity.token,
        peers: peers(&config.cluster),
        dns: config
            .cluster
            .dns
            .clone()
            .filter(|_| config.cluster.join.is_none()),
    };
    let alone_for_good = candidate.peers.is_empty() && candidate.dns.is_none();
    let membership = match identity.membership.clone() {
        Some(membership) => membership,
        None if config.cluster.listener.is_none() || alone_for_good => {
            alone(&candidate, rand::random::<u64>().max(1))
        }
        None => find(candidate.clone(), &links, &hub, core).await?,
    };
    let mut known = KnownToPeers::default();
    if identity.membership.is_some() {
        known = cluster::seen(&links, &membership).await;
        if identity.overtake(known.incarnation)? {
            tracing::warn!(
                "the data directory is an older copy; fetching the missing data from peers"
            );
            known.of_all(&config.data_dir);
        }
    }
    own.set(&membership, identity.incarnation);
    let pipe = identity.join(membership.clone())?;
    Rejoin::done(&config.data_dir).map_err(|error| unread(&config.data_dir, error))?;
    let node = pipe.node;
    tracing::info!(%node, cluster = format_args!("{:016x}", membership.formation.cluster), "member of a cluster");
    Ok(ClusterOptions {
        data_dir: config.data_dir.clone(),
        pipe,
        name: candidate.name,
        address: candidate.address,
        token: candidate.token,
        membership,
        links,
        hub,
        group: group_options(config, node, known),
        seed: seed(config),
        queue_defaults: config.queue_defaults,
        patience: config.patience,
        sets_per_node: config.cluster.sets_per_node,
        upgrades: Upgrades::default(),
    })
}

/// Whom to ask for a cluster, if it is not found by a name.
fn peers(cluster: &config::cluster::Cluster) -> Vec<String> {
    match &cluster.join {
        Some(join) => vec![join.clone()],
        None => cluster.peers.clone(),
    }
}

/// The certificates in these files, if they are named.
///
/// # Errors
/// [`NodeError::Tls`].
pub fn peer_tls(files: &[Option<PathBuf>; 3]) -> Result<Option<PeerTls>, NodeError> {
    let [Some(ca), Some(certificate), Some(key)] = files else {
        return Ok(None);
    };
    let read = |path: &PathBuf| {
        std::fs::read(path).map_err(|error| NodeError::PeerTls {
            path: path.clone(),
            error,
        })
    };
    Ok(Some(PeerTls {
        ca: read(ca)?,
        certificate: read(certificate)?,
        key: read(key)?,
    }))
}
