//! The state that all connections of a node share.

pub(crate) mod access;
pub(crate) mod attempts;
pub(crate) mod caller;
pub mod deadline;
pub(crate) mod events;
pub(crate) mod forwarding;
pub(crate) mod inbox;
pub(crate) mod lease_pool;
pub(crate) mod limits;
pub(crate) mod links;
pub(crate) mod lost_queues;
pub(crate) mod mqtt_shards;
pub(crate) mod parts;
pub(crate) mod peers;
pub(crate) mod polls;
pub(crate) mod postponed;
pub(crate) mod queue_move_trace;
pub(crate) mod receipt;
pub(crate) mod rejected;
pub(crate) mod replies;
pub(crate) mod stream_access;
pub(crate) mod turns;
pub(crate) mod visibility;

use std::sync::Arc;

use arc_swap::ArcSwap;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tokio::sync::watch;

use leveret_base::{BrokerError, ErrorCode, Feature, QueueId, SessionId};
use leveret_client::MessageInterceptors;
use leveret_control::{Cluster, DecryptedAccessKey, SharedTopology};
use leveret_net::tls::{NameFrom, TlsClientOptions};
use leveret_queue::set::QueueConfig;
use leveret_runtime::Supervisor;
use leveret_topology::{QueueDefaults, QueueRecord};
use leveret_trace::Trace;

use crate::node::access::clients::Clients;
use crate::node::access::login::{Authenticator, InternalAuthenticator};
use crate::node::access::login_failures::LoginFailures;
use crate::node::attempts::ReceiveAttempts;
use crate::node::events::PendingEvents;
use crate::node::lease_pool::LeasePools;
use crate::node::limits::alarm::{Alarm, Alarms};
use crate::node::limits::back_pressure::BackPressure;
use crate::node::limits::descriptors::DescriptorBudget;
use crate::node::limits::memory::MemoryBudget;
use crate::node::polls::LongPolls;
use crate::node::replies::ReplyRegistry;
use crate::observe::meters::Meters;
use crate::observe::stats::Stats;
use leveret_runtime::LogLimit;

/// Limits on the number of channels, queues and exchanges. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObjectLimits {
    /// The maximum number of channels on this node.
    pub channels: Option<u32>,
    /// The maximum number of queues in the cluster.
    pub queues: Option<u32>,
    /// The maximum number of exchanges in the cluster.
    pub exchanges: Option<u32>,
    /// Whether an existing quorum queue may be redeclared as a classic queue with the same limits.
    pub relaxed_redeclaration: bool,
}

/// Settings that are fixed while the node runs.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// Name of the node.
    pub name: String,
    /// The cluster name to use unless one is set at runtime.
    pub cluster_name: Option<String>,
    /// Limits on the number of channels, queues and exchanges.
    pub objects: ObjectLimits,
    /// The configured defaults for queues.
    pub queue_defaults: QueueDefaults,
    /// The default TLS options of connections to other brokers.
    pub link_tls: TlsClientOptions,
    /// The options that replace those for AMQP 1.0 (`amqp10_client.ssl_options`).
    pub amqp10_link_tls: Option<TlsClientOptions>,
}

/// The rules for clients, which can be reloaded while the node runs.
#[derive(Clone, Debug)]
pub struct AccessConfig {
    /// The largest message body, in bytes.
    pub max_message_size: u64,
    /// The headers that the broker adds to messages.
    pub interceptors: MessageInterceptors,
    /// The SASL mechanisms that clients may use.
    pub mechanisms: Vec<String>,
    /// Users that may only log in over loopback.
    pub loopback_users: Vec<String>,
    /// The maximum number of connections to this node. `None` means no limit.
    pub connections_max: Option<u32>,
    /// The user name and password used for ANONYMOUS logins.
    pub anonymous: Option<(String, String)>,
    /// The certificate field that provides the user name for EXTERNAL logins.
    pub name_from: NameFrom,
}

/// The broker on one node: the state shared by its connections, HTTP handlers and background workers.
pub struct Broker {
    /// The broker sets and the topology.
    pub cluster: Arc<Cluster>,
    /// Fixed settings.
    pub options: NodeOptions,
    /// Reloadable connection settings.
    pub access: ArcSwap<AccessConfig>,
    /// Counters.
    pub stats: Arc<Stats>,
    /// Counters for exchanges and vhosts.
    pub meters: Meters,
    /// Open connections.
    pub clients: Clients,
    /// The authentication backends, in the order in which they are asked.
    pub(crate) authenticators: ArcSwap<Vec<Box<dyn Authenticator>>>,
    /// Recent failed logins, for each [`crate::LoginTransport`].
    pub(crate) login_failures: [LoginFailures; 2],
    /// Direct reply-to consumers of this node.
    pub replies: Arc<ReplyRegistry>,
    /// The long polls that are waiting on this node.
    pub(crate) polls: LongPolls,
    /// The messages that are reserved for this node's consumers and gets.
    pub(crate) pools: LeasePools,
    /// The results of recent receives, kept for clients that retry them.
    pub attempts: ReceiveAttempts,
    /// The alarms in effect on any node. They block publishers.
    pub alarm: watch::Receiver<Alarm>,
    /// The alarms of each node.
    pub alarms: Arc<Alarms>,
    /// The memory for messages on their way to clients.
    pub memory: MemoryBudget,
    /// The message trace.
    pub trace: Arc<Trace>,
    /// Spawns and tracks the node's tasks.
    pub supervisor: Supervisor,
    /// The file descriptors that client connections may use.
    pub(crate) descriptors: DescriptorBudget,
    /// Publishers without a connection that wait for outbox space.
    pub(crate) back_pressure: BackPressure,
    /// Limits the log lines about requests that time out.
    pub(crate) timeouts_logged: LogLimit,
    /// Limits the log lines about messages that are too large for a bound queue.
    pub(crate) oversized_logged: LogLimit,
    pub(crate) forwarding: forwarding::ForwarderState,
    /// The names of the unknown arguments that have been logged.
    pub(crate) arguments_logged: parking_lot::Mutex<std::collections::BTreeSet<String>>,
    /// Serialises reads of exchange histories, because a reader briefly leases every message in one.
    pub(crate) history_lock: tokio::sync::Mutex<()>,
    pub(crate) postponed: parking_lot::Mutex<postponed::PostponedMessages>,
    /// The events that wait for the event exchange.
    pub(crate) events: PendingEvents,
    /// The hosts and ports that this node advertises to stream clients, without and with TLS.
    pub stream_addresses: parking_lot::Mutex<[Option<(String, u16)>; 2]>,
    /// Whether new client connections are refused.
    suspended: watch::Sender<bool>,
}

impl Broker {
    /// Returns whether the cluster's feature level enables a feature.
    #[must_use]
    pub fn has(&self, feature: Feature) -> bool {
        self.cluster.topology().has(feature)
    }

    /// Creates the broker on top of the node's started broker sets.
    #[must_use]
    pub fn new(
        cluster: Arc<Cluster>,
        options: NodeOptions,
        access: AccessConfig,
        stats: Arc<Stats>,
        alarms: Arc<Alarms>,
        trace: Arc<Trace>,
        supervisor: Supervisor,
    ) -> Arc<Self> {
        let replies = Arc::<ReplyRegistry>::default();
        cluster
            .registry()
            .set_reply_receiver(Arc::clone(&replies) as _);
        Arc::new(Self {
            cluster,
            options,
            access: ArcSwap::from_pointee(access),
            stats,
            meters: Meters::default(),
            clients: Clients::default(),
            authenticators: ArcSwap::from_pointee(vec![Box::new(InternalAuthenticator)]),
            login_failures: Default::default(),
            replies,
            pools: LeasePools::default(),
            polls: LongPolls::default(),
            attempts: ReceiveAttempts::default(),
            alarm: alarms.subscribe(),
            alarms,
            memory: MemoryBudget::default(),
            trace,
            supervisor,
            descriptors: DescriptorBudget::default(),
            back_pressure: BackPressure::default(),
            timeouts_logged: LogLimit::default(),
            oversized_logged: LogLimit::default(),
            forwarding: forwarding::ForwarderState::default(),
            arguments_logged: parking_lot::Mutex::default(),
            history_lock: tokio::sync::Mutex::new(()),
            postponed: parking_lot::Mutex::default(),
            events: PendingEvents::default(),
            stream_addresses: parking_lot::Mutex::default(),
            suspended: watch::Sender::new(false),
        })
    }

    /// Returns whether `node` is another member of the cluster.
    pub(crate) fn is_peer(&self, node: leveret_base::NodeId) -> bool {
        node != self.cluster.node()
            && self
                .topology()
                .read(|topology| topology.members().node(node).is_some())
    }

    /// Stops or resumes accepting client connections. Existing connections stay open.
    pub fn suspend(&self, suspended: bool) {
        self.suspended.send_replace(suspended);
    }

    /// Returns whether new client connections are refused.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        *self.suspended.borrow()
    }

    /// Waits until the node is suspended (`true`) or accepting clients (`false`).
    pub async fn suspended(&self, suspended: bool) {
        let mut watch = self.suspended.subscribe();
        // The sender lives as long as the node.
        drop(watch.wait_for(|now| *now == suspended).await);
    }

    /// Returns this node's replica of the topology.
    #[must_use]
    #[inline]
    pub fn topology(&self) -> &SharedTopology {
        self.cluster.topology()
    }

    /// Returns the settings in effect for a queue, from its arguments, its policies and the configuration.
    #[must_use]
    pub fn queue_config(&self, queue: &QueueRecord) -> QueueConfig {
        self.cluster.policies().config_of(queue)
    }

    /// Returns whether a queue retains its consumed messages for a rewind.
    pub(crate) fn can_rewind(&self, queue: QueueId) -> bool {
        self.topology().read(|topology| {
            let config = |record: &QueueRecord| {
                record.config(&self.options.queue_defaults, topology.level())
            };
            topology
                .queue_by_id(queue)
                .is_some_and(|record| config(record).retain.is_some())
        })
    }

    /// Returns whether this node leads the topology's Raft group. Work that only one node should do runs there.
    #[must_use]
    pub fn leads_topology(&self) -> bool {
        self.cluster.topology_group().is_leader()
    }

    /// Completes when this node's copy of the topology has every change that was committed before the call.
    ///
    /// # Errors
    /// 506 if the topology has no quorum, or this node cannot reach its leader.
    pub async fn sync_topology(&self) -> Result<(), BrokerError> {
        if self.cluster.try_sync_topology().await {
            return Ok(());
        }
        let text = "this node cannot confirm that its definitions are up to date. Try again.";
        Err(BrokerError::new(ErrorCode::ResourceError, text))
    }

    /// Returns a session ID that is unique in the cluster.
    #[must_use]
    pub fn new_session_id(&self) -> SessionId {
        self.cluster.registry().new_session_id()
    }

    /// Encrypts a secret with the cluster's key, bound to `id`, so that it can be stored in the topology.
    #[must_use]
    pub fn seal_secret(&self, id: &str, secret: &str) -> Option<Vec<u8>> {
        self.cluster.secrets().seal_secret(id, secret)
    }

    /// Decrypts the output of [`Self::seal_secret`] for `id`. Returns `None` if this node does not have the key.
    #[must_use]
    pub fn open_secret(&self, id: &str, sealed: &[u8]) -> Option<String> {
        self.cluster.secrets().open_secret(id, sealed)
    }

    /// Looks up an access key and decrypts its secret.
    #[must_use]
    pub fn access_key(&self, id: &str) -> Option<DecryptedAccessKey> {
        self.cluster.secrets().access_key(id)
    }

    /// Returns a message authentication code that every node of the cluster can verify.
    #[must_use]
    pub fn seal(&self, bytes: &[u8]) -> [u8; 16] {
        self.cluster.secrets().seal(bytes)
    }

    /// Returns whether a node of the cluster has computed this [`Self::seal`].
    #[must_use]
    pub fn is_valid_seal(&self, bytes: &[u8], seal: &[u8]) -> bool {
        self.cluster.secrets().is_valid_seal(bytes, seal)
    }

    /// Returns the cluster name: the one set at runtime, otherwise the configured one, otherwise the first node's name.
    #[must_use]
    pub fn cluster_name(&self) -> String {
        let configured = || self.options.cluster_name.clone();
        self.cluster.topology().read(|topology| {
            let first = || Some(topology.members().nodes().next()?.name.clone());
            let name = topology
                .parameter_table()
                .cluster_name()
                .or_else(configured)
                .or_else(first);
            name.unwrap_or_else(|| self.options.name.clone())
        })
    }

    /// Replaces the reloadable connection settings.
    pub fn set_access(&self, access: AccessConfig) {
        self.access.store(Arc::new(access));
    }
}

/// Returns 16 random bytes in unpadded base64url (22 characters), like the suffix of RabbitMQ's generated names.
pub(crate) fn random_name() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 16]>())
}
