//! Starts a node's components in order, and stops them in reverse, as specified by a [`Config`].
//!
//! The submodules are `identity` (the data directory), `discovery` (finding the cluster), `membership`, `store` (initial data and replica
//! options), `listeners`, `peers`, `waiting`, `definitions`, `about` (static node information), `telemetry` (logging) and `systemd`.
//! Signals and the command line are in `cli`.

mod about;
#[cfg(test)]
mod client_api_test;
#[cfg(test)]
mod dead_letter_test;
#[cfg(test)]
mod deadline_test;
mod definitions;
mod discovery;
mod enter;
#[cfg(test)]
mod high_ids_test;
pub mod identity;
#[cfg(test)]
mod limits_test;
mod listeners;
mod membership;
mod options;
mod peers;
mod protocols;
#[cfg(test)]
mod receive_test;
#[cfg(test)]
mod removed_set_test;
mod store;
pub mod systemd;
pub mod telemetry;
#[cfg(test)]
pub(crate) mod test_node;
#[cfg(test)]
mod topics_test;
mod waiting;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;

use crate::config::Config;
use leveret_amqp091::AmqpServer;
use leveret_control::peer::PeerHub;
use leveret_control::{
    Cluster, ClusterSearch, FormationError, LeaveReason, MembershipStatus, StartError,
};
use leveret_core::{self as broker, Broker, NodeOptions, Stats, alarm};
use leveret_http_queues::QueueApi;
use leveret_management::MetricsState;
use leveret_management::api::{self, Api};
use leveret_management::control::{ControlSocket, SOCKET};
use leveret_net::tls::TlsError;
use leveret_pubsub::push::{self, TrustedRoots};
use leveret_runtime::Supervisor;
use leveret_shovel::{self as shovel, Shovels};
use leveret_trace::{self as trace};

pub use crate::legacy::conversion::ConversionError;
pub use about::about;
use definitions::{HttpObjects, configure_default_vhost, import_definitions, start_event_exchange};
use identity::{DataDirectory, IdentityError, StoredIdentity};
use listeners::{BoundListeners, HttpServices, TlsServers};
pub use membership::{join, leave};
use options::{names, push_options, trace_options};
pub use peers::peer_security;
use protocols::{BoundPlugin, ProtocolServers};
use store::reserve_bytes;

/// Time that each phase of a shutdown may take, such as closing the connections.
const STOP_LIMIT: Duration = Duration::from_secs(20);
const PEERS_STOP_LIMIT: Duration = Duration::from_secs(2);

/// The reason why a node failed to start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The settings of tiered storage cannot be used.
    #[error(transparent)]
    Bucket(#[from] leveret_bucket::BucketError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The data directory is from an early release, and cannot be converted now.
    #[error(transparent)]
    Conversion(#[from] ConversionError),
    /// A broker set failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The node could not form or join a cluster.
    #[error(transparent)]
    Formation(#[from] FormationError),
    /// The configured peer discovery cannot work, for this reason.
    #[error("the node cannot find its cluster: {0}")]
    Discovery(String),
    /// A listener's certificate or key is unusable.
    #[error("{what}: {error}")]
    Tls {
        /// The prefix of the listener's configuration keys.
        what: &'static str,
        /// The cause.
        error: TlsError,
    },
    /// An authentication backend's settings or files are unusable.
    #[error(transparent)]
    Authentication(#[from] leveret_auth::AuthSetupError),
    /// The configured definitions could not be imported.
    #[error("definitions in {path}: {why}", path = path.display())]
    Definitions {
        /// The definitions file.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// A configured access key could not be stored.
    #[error("cannot create the configured access key '{id}': {why}")]
    AccessKey {
        /// The key's ID.
        id: String,
        /// The reason.
        why: String,
    },
    /// A configured queue or topic could not be created.
    #[error(transparent)]
    Declaration(#[from] leveret_http_queues::DeclarationError),
    /// An inter-node certificate or key cannot be read.
    #[error("{path}: {error}")]
    PeerTls {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A listener cannot be bound.
    #[error("cannot listen on {address}: {error}")]
    Listen {
        /// The listener's address.
        address: SocketAddr,
        /// The cause.
        error: io::Error,
    },
}

/// A running node.
pub struct Running {
    /// Connections and listeners. They stop first, while the broker sets are still available.
    front: Supervisor,
    /// Proposers, timers, workers.
    core: Supervisor,
    /// The inter-node listener. It stops last, because local replicas need it to learn about commits.
    peers: Supervisor,
    /// The task that tells clients of the loss of this node's non-durable queues.
    lost_queues: tokio::task::AbortHandle,
    cluster: Arc<Cluster>,
    node: Arc<Broker>,
    amqp: Arc<AmqpServer>,
    protocols: ProtocolServers,
    limits: alarm::AlarmLimits,
    tls: Arc<TlsServers>,
    #[cfg(test)]
    listeners: Vec<api::Listener>,
}

impl Running {
    /// Starts the node in `data_dir`, and returns once it accepts clients.
    ///
    /// # Errors
    /// [`NodeError`].
    pub async fn start(
        mut config: Config,
        control: ControlSocket,
        data_dir: Arc<DataDirectory>,
    ) -> Result<Self, NodeError> {
        let named = config.cluster.peers.iter().chain(&config.cluster.join);
        let named = (named.cloned().collect(), config.cluster.dns.clone());
        let (mut identity, is_unused) = membership::open_identity(&mut config, &data_dir)?;
        let listening = control.listen();
        listening.map_err(|error| io_error(&config.data_dir.join(SOCKET), error))?;
        let bound_listeners = BoundListeners::open(&config)?;
        let bound_plugins = BoundPlugin::open_enabled(&config)?;
        let tls = Arc::clone(&bound_listeners.tls);
        let trust = TrustedRoots::read(config.push_authorities.as_deref());
        let what = "leveret.http.push.cacertfile";
        let trust = trust.map_err(|error| NodeError::Tls { what, error })?;
        let (front, core) = (Supervisor::default(), Supervisor::default());
        let authentication = leveret_auth::Authentication::new(&config.auth, &front)?;
        let peers = Supervisor::default();
        let (socket, security) = peers::open(&mut config, &identity)?;
        let hub = Arc::new(PeerHub::default());
        let waiting = waiting::respond(bound_listeners.for_waiting()?, Arc::clone(&hub));
        let waiting = AbortOnDropHandle::new(front.spawn_cancellable("waiting", waiting));
        let options = enter::enter_cluster(
            &config,
            &mut identity,
            (socket, security),
            &core,
            &peers,
            (hub, &control),
        )
        .await?;
        let id = options.membership.formation.cluster;
        let names = names(&config, format!("rabbitmq-cluster-id-{id:016x}"));
        let started = leveret_control::start(options, &core).await;
        if let Err(leveret_control::StartError::Outdated(missed)) = started {
            identity.mark_outdated(missed)?;
        }
        let cluster = started?;
        core.spawn(
            "feature level",
            persist_feature_level(identity, Arc::clone(&cluster), core.clone()),
        );
        core.spawn_cancellable(
            "note peers",
            leveret_control::note_peers(Arc::clone(&cluster)),
        );
        let alarms = Arc::new(alarm::Alarms::default());
        let [memory, disk] = config.watermarks();
        data_dir.reserve().set_size(reserve_bytes(&config));
        data_dir.reserve().refill(disk);
        let limits = alarm::AlarmLimits::new(memory, disk, config.data_dir.clone())
            .with_reserve(Arc::clone(data_dir.reserve()));
        core.spawn(
            "alarms",
            alarm::watch(limits.clone(), Arc::clone(&alarms), core.clone()),
        );
        core.spawn_cancellable(
            "cluster alarms",
            alarm::follow_cluster(Arc::clone(&cluster), Arc::clone(&alarms)),
        );
        let reclaim_space =
            alarm::reclaim_disk_space(Arc::clone(&cluster), Arc::clone(&alarms), core.clone());
        core.spawn("reclaim disk space", reclaim_space);
        let amqp_settings = config.amqp_settings();
        let node = Broker::new(
            Arc::clone(&cluster),
            NodeOptions {
                name: config.node_name.clone(),
                cluster_name: config.cluster_name.clone(),
                objects: config.objects,
                link_tls: config.link_tls.clone(),
                amqp10_link_tls: config.amqp10_link_tls.clone(),
                queue_defaults: config.queue_defaults,
            },
            config.access(),
            Arc::new(Stats::default()),
            Arc::clone(&alarms),
            trace::start(trace_options(&config), move || alarms.own().disk, &core),
            front.clone(),
        );
        authentication.install(&node);
        let budget = broker::memory::follow_limit(Arc::clone(&node), limits.clone());
        core.spawn_cancellable("memory budget", budget);
        front.spawn("access", broker::watch_access(Arc::clone(&node)));
        let lost_queues = front
            .spawn("lost queues", broker::watch_lost_queues(Arc::clone(&node)))
            .abort_handle();
        front.spawn(
            "moves of traced queues",
            broker::trace_queue_moves(Arc::clone(&node)),
        );
        let forwarder = broker::run_set_effects(Arc::clone(&node));
        core.spawn_cancellable("forwarder", forwarder);
        start_event_exchange(&node, &config, &core);
        let shovels = Shovels::new(
            Arc::clone(&node),
            config.shovels_predeclared,
            config.static_shovels.clone(),
        );
        let mqtt = leveret_mqtt::MqttServer::new(Arc::clone(&node), config.protocols.mqtt.clone());
        // Sessions and wills are maintained even if this node has no MQTT listener.
        front.spawn_cancellable("MQTT sessions", Arc::clone(&mqtt).maintain_sessions());
        mqtt.await_conversion().await;
        let api = Api::new(
            (Arc::clone(&node), authentication),
            names,
            limits.clone(),
            bound_listeners.descriptions(config.cluster.listener),
            config.api.clone(),
            (Arc::clone(&shovels), mqtt),
            control.host(),
        );
        if cluster.lifecycle().seeded() {
            configure_default_vhost(&api, &config.default_vhost).await;
        }
        if let Some(path) = &config.definitions {
            import_definitions(&api, path).await?;
        }
        // A shovel declares the queues that it lacks, so it must not start before the import.
        front.spawn("shovels", shovel::run(shovels));
        let metrics = MetricsState::new(
            Arc::clone(&node),
            Arc::clone(&api),
            config.prometheus_options.clone(),
        );
        let served = Arc::clone(&api);
        let pushes = push::PushService::new(
            Arc::clone(&node),
            push_options(&config),
            trust,
            api.push_stats(),
        );
        front.spawn("pushes", push::run(Arc::clone(&pushes)));
        let queues = QueueApi::new(
            Arc::clone(&node),
            api::cluster_services(&api),
            pushes,
            config.queues_http.clone(),
        );
        let objects = HttpObjects {
            node: Arc::clone(&node),
            api: Arc::clone(&api),
            queues: Arc::clone(&queues),
            config: config.clone(),
        };
        objects.create().await?;
        if is_unused {
            cluster.membership().mark_unused();
        }
        let alarms = Arc::clone(&node.alarms);
        let search = ClusterSearch::new(&cluster, named, move |apart| alarms.set_apart(apart));
        search.check().await;
        front.spawn_cancellable("cluster search", search.run());
        let web = HttpServices {
            api,
            metrics,
            queues,
        };
        #[cfg(test)]
        let listeners = bound_listeners.descriptions(None);
        let amqp = AmqpServer::new(Arc::clone(&node), amqp_settings);
        let amqp10 = leveret_amqp10::handler(&config.amqp10_settings(), None);
        waiting.abort();
        drop(waiting.await);
        bound_listeners.serve(
            &node,
            &amqp.handler(leveret_amqp10::is_protocol_header, amqp10),
            web,
            &front,
        )?;
        let protocols = ProtocolServers::start(&node, &served, &config, bound_plugins)?;
        control.set_running(served);
        Ok(Self {
            front,
            core,
            peers,
            lost_queues,
            cluster,
            node,
            amqp,
            protocols,
            limits,
            tls,
            #[cfg(test)]
            listeners,
        })
    }

    /// Returns the node's position in its cluster, which [`join`] and [`leave`] need after the node has stopped.
    #[must_use]
    pub fn standing(&self) -> MembershipStatus {
        self.cluster.membership().membership_status()
    }

    /// Applies the reloadable settings: certificates, limits, watermarks and login settings. Unusable certificates are logged, and the
    /// previous ones stay in use.
    pub fn reload(&self, config: &Config) {
        for (what, error) in self
            .tls
            .reload(config)
            .into_iter()
            .chain(self.protocols.reload_tls(config))
        {
            tracing::error!(%error, "{what} keeps its previous certificate: the new certificate or key is unusable");
        }

        self.node.set_access(config.access());
        self.amqp.reload(config.amqp_settings());
        if let Some((bucket, settings)) = self.cluster.tier().bucket().zip(config.bucket.as_ref())
            && let Err(error) = bucket.set_credentials(settings.credentials.clone(), &self.core)
        {
            tracing::error!(%error, "could not reload the bucket's credentials; keeping the previous ones");
        }
        self.limit(config.watermarks());
        if let Err(error) = self.apply_plugins(config) {
            tracing::error!(%error, "could not start a plugin");
        }
    }

    /// Starts the protocol plugins that `config` enables, and stops the others.
    ///
    /// # Errors
    /// A port is in use or a certificate is unusable.
    pub fn apply_plugins(&self, config: &Config) -> Result<(), NodeError> {
        self.protocols.apply_enabled(config)
    }

    /// Sets the memory and free disk space watermarks in bytes, and re-evaluates the alarms immediately.
    pub fn limit(&self, [memory_bytes, disk_free_bytes]: [u64; 2]) {
        self.limits.set_memory_bytes(memory_bytes);
        self.limits.set_disk_free_bytes(disk_free_bytes);
        self.node.alarms.measure(&self.limits);
    }

    /// A liveness probe. Completes once a task on the node's runtime has read the topology, which shows that neither is blocked.
    pub async fn answers(&self) {
        let node = Arc::clone(&self.node);
        let probe = self.core.spawn("liveness probe", async move {
            node.cluster
                .topology()
                .read(|topology| topology.vhost_table().names().count())
        });
        // A probe that panicked or was cancelled must not count as success.
        if probe.await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Completes when the node can no longer continue under its current membership.
    pub async fn leaving(&self) -> LeaveReason {
        self.cluster.lifecycle().leaving().await
    }

    /// Closes all connections with code 320, transfers all leaderships, waits for work in progress, and then stops the replicas.
    pub async fn stop(self) {
        self.stop_for_standing().await;
    }

    /// Like [`Self::stop`]. Returns the node's [standing](Self::standing) after its last client has left.
    pub async fn stop_for_standing(self) -> MembershipStatus {
        // A client that reconnects elsewhere must not find its old queue. It learns of the stop from code 320, not from a cancellation.
        self.lost_queues.abort();
        self.cluster.release_local_queues().await;
        self.stop_tasks(&self.front, "some connections did not close in time")
            .await;
        // Do this before the slower steps, because clients of other nodes would be stalled by an unresponsive leader.
        self.cluster.yield_leaderships().await;
        self.stop_tasks(&self.core, "some background tasks did not stop in time")
            .await;
        let standing = self.cluster.membership().conclude_membership();
        self.cluster.lease_service().return_lease().await;
        if !self.peers.stop(PEERS_STOP_LIMIT).await {
            tracing::warn!("the inter-node listener did not close in time");
        }
        let closing = tokio::time::timeout(STOP_LIMIT, self.cluster.stop());
        if closing.await.is_err() {
            // Everything that was confirmed is durable regardless.
            tracing::warn!("some replicas did not close in time");
        }
        // The process may start the node again. A connection that waits for a set without a quorum would then stay open for ever.
        self.front.abort();
        standing
    }

    /// Stops `tasks` and waits for them, unless the quorum that they need is lost. Logs `timeout_warning` if they take too long.
    async fn stop_tasks(&self, tasks: &Supervisor, timeout_warning: &str) {
        tokio::select! {
            biased;
            ended = tasks.stop(STOP_LIMIT) => if !ended {
                tracing::warn!(tasks = ?tasks.running(), "{timeout_warning}");
            },
            () = self.cluster.monitor().quorum_lost() => {
                tracing::warn!("abandoning work in progress, because too few nodes are reachable for a quorum");
            }
        }
    }
}

/// Records each increase of the cluster's feature level in the data directory.
async fn persist_feature_level(
    mut identity: StoredIdentity,
    cluster: Arc<Cluster>,
    core: Supervisor,
) {
    let mut changed = cluster.topology().changes();
    loop {
        changed.borrow_and_update();
        let level = cluster.topology().read(|topology| topology.level());
        cluster.secrets().peer_security().note_level(level);
        if level > identity.level
            && let Err(error) = identity.raise(level)
        {
            tracing::error!(%error, "could not record the cluster's feature level in the data directory");
        }
        tokio::select! {
            seen = changed.changed() => if seen.is_err() { return },
            () = core.stopping() => return,
        }
    }
}

fn io_error(dir: &Path, error: io::Error) -> NodeError {
    let path = dir.to_owned();
    IdentityError::Io { path, error }.into()
}
