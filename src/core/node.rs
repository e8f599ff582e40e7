//! What every connection of the node shares.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tokio::sync::watch;
use tokio::time::timeout;

use leveret_amqp::{AMQPValue, LongString};
use leveret_base::ClusterLevel;
use leveret_cluster::{Cluster, SetHandle};
use leveret_queue::set::Command;
use leveret_runtime::Supervisor;
use leveret_session::SessionConfig;
use leveret_topology::QueueDefaults;
use leveret_trace::Trace;

use super::admission::BackPressure;
use super::alarm::{Alarm, Alarms};
use super::attempts::Attempts;
use super::clients::Clients;
use super::descriptors::DescriptorBudget;
use super::failures::Failures;
use super::log_limit::LogLimit;
use super::meters::Meters;
use super::polls::Polls;
use super::relay::Relay;
use super::replies::Replies;
use super::stats::Stats;
use leveret_net::tls::NameFrom;

/// Longer than a cluster that has just begun needs to agree on what its nodes know.
const AGREED_WITHIN: Duration = Duration::from_secs(10);

/// What there may be of channels, queues and exchanges; `None` = no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObjectLimits {
    /// Channels of the node.
    pub channels: Option<u32>,
    /// Queues of the cluster.
    pub queues: Option<u32>,
    /// Exchanges of the cluster.
    pub exchanges: Option<u32>,
    /// A quorum queue that is there may be declared as a classic one with the same limits.
    pub relaxed_redeclaration: bool,
}

/// What the configuration says once and for all.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// Name of the node.
    pub name: String,
    /// The cluster's name as long as it is given no other.
    pub cluster_name: Option<String>,
    /// What there may be of channels, queues and exchanges.
    pub objects: ObjectLimits,
    /// What the configuration says about queues.
    pub queue_defaults: QueueDefaults,
}

/// What the configuration says about connections, and may say otherwise while the node runs. A connection keeps the
/// session's settings it began with.
#[derive(Clone, Debug)]
pub struct Access {
    /// Protocol limits and what the server says of itself.
    pub session: Arc<SessionConfig>,
    /// The same under TLS, where a certificate may stand for a user.
    pub session_tls: Arc<SessionConfig>,
    /// Users that may only log in over loopback.
    pub loopback_users: Vec<String>,
    /// Connections the node takes; `None` = no limit.
    pub connections_max: Option<u32>,
    /// Name and password of whoever logs in as ANONYMOUS.
    pub anonymous: Option<(String, String)>,
    /// What of a certificate names the user of EXTERNAL.
    pub name_from: NameFrom,
}

/// The server's property that names the cluster.
const CLUSTER_NAME: &str = "cluster_name";

impl Access {
    fn tells(&self, cluster_name: &str) -> bool {
        let told = self.session.server_properties.inner().get(CLUSTER_NAME);
        matches!(told, Some(AMQPValue::LongString(told)) if told.as_bytes() == cluster_name.as_bytes())
    }

    fn telling(&self, cluster_name: &str) -> Self {
        let named = |config: &SessionConfig| {
            let mut config = config.clone();
            let name = AMQPValue::LongString(LongString::from(cluster_name));
            config.server_properties.insert(CLUSTER_NAME.into(), name);
            Arc::new(config)
        };
        Self {
            session: named(&self.session),
            session_tls: named(&self.session_tls),
            ..self.clone()
        }
    }
}

/// See the module's head.
pub struct Node {
    /// Sets and topology.
    pub cluster: Arc<Cluster>,
    /// Configuration.
    pub options: NodeOptions,
    /// Configuration that may change.
    pub access: ArcSwap<Access>,
    /// Counters.
    pub stats: Arc<Stats>,
    /// What exchanges and vhosts saw.
    pub meters: Meters,
    /// Open connections.
    pub clients: Clients,
    /// Logins that failed.
    pub failures: Failures,
    /// Direct reply-to consumers of this node.
    pub replies: Replies,
    /// Replies from other nodes.
    pub(super) relay: Relay,
    /// Who waits for messages without a connection.
    pub(super) polls: Polls,
    /// What was received and may be asked for again.
    pub attempts: Attempts,
    /// What is short on any node: it blocks publishers.
    pub alarm: watch::Receiver<Alarm>,
    /// What is short where.
    pub alarms: Arc<Alarms>,
    /// What becomes of messages that are traced.
    pub trace: Arc<Trace>,
    /// Tasks.
    pub supervisor: Supervisor,
    connections: AtomicU32,
    /// The file descriptors that client connections may use.
    pub(super) descriptors: DescriptorBudget,
    /// Publishers without a connection that wait for outbox space.
    pub(super) back_pressure: BackPressure,
    /// Limits the log lines about requests that time out.
    pub(super) timeouts_logged: LogLimit,
    /// Whoever reads an exchange's history holds all of it for a moment.
    pub(super) histories: tokio::sync::Mutex<()>,
    /// No client is taken for now.
    suspended: watch::Sender<bool>,
}

impl Node {
    /// What the nodes of the cluster have agreed to know.
    pub(super) fn level(&self) -> ClusterLevel {
        self.cluster.topology.read(|topology| topology.level())
    }

    /// Whether the cluster has agreed to know message groups. One that has just begun does in a moment, which is waited for; one
    /// that is being upgraded is given this time.
    pub async fn knows_groups(&self, upgraded_within: Duration) -> bool {
        let within = match self.cluster.is_new() {
            true => AGREED_WITHIN.max(upgraded_within),
            false => upgraded_within,
        };
        let mut changes = self.cluster.topology.changes();
        let agreed = async {
            while self.level() < ClusterLevel::FIFTH {
                if changes.changed().await.is_err() {
                    return false;
                }
            }
            true
        };
        timeout(within, agreed).await.unwrap_or(false)
    }

    /// Tells a set what the cluster has agreed to know; it is behind.
    pub(super) fn raise(&self, set: &SetHandle) {
        let level = self.level();
        set.push(&Command::Raise { level });
    }

    /// A node over its started sets.
    #[must_use]
    pub fn new(
        cluster: Arc<Cluster>,
        options: NodeOptions,
        access: Access,
        stats: Arc<Stats>,
        alarms: Arc<Alarms>,
        trace: Arc<Trace>,
        supervisor: Supervisor,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            options,
            access: ArcSwap::from_pointee(access),
            stats,
            meters: Meters::default(),
            clients: Clients::default(),
            failures: Failures::default(),
            replies: Replies::default(),
            relay: Relay::default(),
            polls: Polls::default(),
            attempts: Attempts::default(),
            alarm: alarms.any(),
            alarms,
            trace,
            supervisor,
            connections: AtomicU32::new(0),
            descriptors: DescriptorBudget::default(),
            back_pressure: BackPressure::default(),
            timeouts_logged: LogLimit::default(),
            histories: tokio::sync::Mutex::new(()),
            suspended: watch::Sender::new(false),
        })
    }

    /// Takes no clients from now on, or takes them again. Those that are there stay.
    pub fn suspend(&self, suspended: bool) {
        self.suspended.send_replace(suspended);
    }

    /// Whether no clients are taken for now.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        *self.suspended.borrow()
    }

    /// Completes when clients are taken again, or (true) when none are any more.
    pub(super) async fn suspended(&self, suspended: bool) {
        let mut watch = self.suspended.subscribe();
        // The sender lives as long as the node.
        drop(watch.wait_for(|now| *now == suspended).await);
    }

    /// The cluster's name: as it was set, or configured, or else that of its first node.
    #[must_use]
    pub fn cluster_name(&self) -> String {
        let configured = || self.options.cluster_name.clone();
        self.cluster.topology.read(|topology| {
            let first = || Some(topology.nodes().next()?.name.clone());
            let name = topology.cluster_name().or_else(configured).or_else(first);
            name.unwrap_or_else(|| self.options.name.clone())
        })
    }

    /// Replaces what may change while the node runs.
    pub fn set_access(&self, access: Access) {
        self.access.store(Arc::new(access));
        self.tell_cluster_name();
    }

    /// Sees to it that clients that come are told the cluster's name.
    pub(super) fn tell_cluster_name(&self) {
        let name = self.cluster_name();
        self.access.rcu(|access| match access.tells(&name) {
            true => Arc::clone(access),
            false => Arc::new(access.telling(&name)),
        });
    }

    pub(super) fn connection_opened(&self) {
        self.stats.connections.inc();
        self.stats.connections_opened.inc();
        self.connections.fetch_add(1, Ordering::AcqRel);
    }

    pub(super) fn connection_count(&self) -> u32 {
        self.connections.load(Ordering::Acquire)
    }

    pub(super) fn connection_closed(&self) {
        self.stats.connections.dec();
        self.stats.connections_closed.inc();
        self.connections.fetch_sub(1, Ordering::AcqRel);
    }
}

/// 16 random bytes in unpadded base64url, 22 characters, as RabbitMQ's generated names end.
pub(super) fn random_name() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 16]>())
}
