//! The registry of this node's open connections, with their details, commands and limits.
//!
//! It serves the vhost and user limits and the management API, and closes connections whose user or vhost is deleted. One table under one
//! lock is updated when a connection opens or closes. Per-frame counters are atomics, and other details are requested from the connection's
//! task. Limits apply per node, not per cluster. Callers authorise the closing of connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use leveret_amqp::FieldTable;
use leveret_amqp::value::{table_from_bytes, table_to_bytes};
use leveret_base::{
    BrokerError, ChannelId, Clock, ConsumerId, HashMap, Millis, QueueId, SessionId, Timestamp,
    WallClock,
};
use leveret_client::ChannelState;
use leveret_net::wire::TlsView;
use leveret_topology::{Principal, Topology, UnverifiedLogin};

use crate::node::Broker;
use crate::node::inbox::InboxSender;
use crate::observe::meters::ChannelMeter;

/// A command for a connection's task.
#[derive(Debug)]
pub enum ConnectionCommand {
    /// Close the connection with code 320 and this text.
    Close(BrokerError),
    /// Close the connection if one of these deleted queues is its exclusive queue.
    LostQueues(Arc<leveret_base::HashSet<QueueId>>),
    /// End the consumers of the queues that its user may no longer read.
    CheckConsumers,
    /// A hold on the connection's publishing was set or cleared.
    Hold,
    /// Report the current channels and consumers. This must be quick, because it runs between two frames.
    Describe(oneshot::Sender<ConnectionDetails>),
}

/// A connection's channels.
#[derive(Debug, Default)]
pub struct ConnectionDetails {
    /// By number.
    pub channels: Vec<ChannelView>,
    /// See [`leveret_client::Frontend::describe`].
    pub protocol: FieldTable,
}

/// A channel as listings show it.
#[derive(Debug)]
pub struct ChannelView {
    /// The session's state of the channel.
    pub state: ChannelState,
    /// Its consumers.
    pub consumers: Vec<ConsumerView>,
}

/// A consumer as listings show it.
#[derive(Debug)]
pub struct ConsumerView {
    /// Its id.
    pub id: ConsumerId,
    /// Consumer tag.
    pub tag: String,
    /// Its queue.
    pub queue: QueueId,
    /// No acknowledgements are expected.
    pub no_ack: bool,
    /// Whether it is the queue's exclusive consumer.
    pub exclusive: bool,
    /// Its prefetch; 0 = unlimited.
    pub prefetch: u32,
    /// Arguments.
    pub arguments: FieldTable,
    /// Its lease in ms, if not the queue's.
    pub visibility: Option<Millis>,
    /// Whether it is the active one, if it belongs to a stream's consumer group.
    pub is_active_member: Option<bool>,
}

/// An open connection.
#[derive(Debug)]
pub struct Client {
    /// Its session.
    pub session: SessionId,
    /// The client's address.
    pub peer: SocketAddr,
    /// The broker's address.
    pub local: SocketAddr,
    /// Its TLS, if any.
    pub tls: Option<Arc<TlsView>>,
    /// The protocol and its version.
    pub protocol: &'static str,
    /// The SASL mechanism it logged in by.
    pub mechanism: String,
    /// The authenticated user, or `none` for the broker itself.
    pub user: Arc<str>,
    /// Whether the broker opened this connection itself.
    pub internal: bool,
    /// Whether `user` is the topology's user of that name, and not one of another backend.
    pub has_internal_user: bool,
    /// Its vhost.
    pub vhost: Arc<str>,
    /// The client properties in wire format, which is several times smaller than a table.
    properties: Box<[u8]>,
    /// Since the epoch.
    pub connected_at: Timestamp,
    /// Negotiated; 0 = none.
    pub channel_max: u16,
    /// Negotiated, bytes; 0 = no limit.
    pub frame_max: u32,
    /// Negotiated, seconds; 0 = none.
    pub heartbeat_s: u64,
    /// Open channels.
    pub channels: AtomicU32,
    /// Bytes received.
    pub bytes_in: AtomicU64,
    /// Bytes sent.
    pub bytes_out: AtomicU64,
    /// Reads from the socket.
    pub reads: AtomicU64,
    /// Writes to it.
    pub writes: AtomicU64,
    /// Whether an alarm or an operator blocks it, so that its publishes are not read.
    pub blocked: AtomicBool,
    /// Whether it has published at all.
    pub is_publisher: AtomicBool,
    /// Its publishers, if its protocol does not publish on channels.
    pub publishers: AtomicU64,
    /// The queues to which it has published.
    pub published: Arc<crate::PublishedQueues>,
    /// The reason for which an operator has blocked its publishing, independently of alarms.
    held: Mutex<Option<String>>,
    /// The counters of its channels, in the order in which they were opened.
    meters: Mutex<Vec<Arc<ChannelMeter>>>,
    /// The creation versions of its user and vhost, which distinguish them from later ones with the same names.
    created_versions: (Option<u64>, u64),
    unverified_login: Option<Arc<UnverifiedLogin>>,
    command: InboxSender<ConnectionCommand>,
}

impl Client {
    /// `127.0.0.1:51740 -> 127.0.0.1:5672`, as RabbitMQ names it.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{} -> {}", self.peer, self.local)
    }

    /// Returns the client's description of itself.
    #[must_use]
    pub fn properties(&self) -> FieldTable {
        table_from_bytes(&self.properties).unwrap_or_default()
    }

    /// Ends it with 320 CONNECTION_FORCED and this text.
    pub fn close(&self, text: &str) {
        self.close_with(BrokerError::forced(text));
    }

    /// Ends it with this error.
    pub fn close_with(&self, reason: BrokerError) {
        self.command.send(ConnectionCommand::Close(reason));
    }

    pub(crate) fn report_lost_queues(&self, queues: Arc<leveret_base::HashSet<QueueId>>) {
        self.command.send(ConnectionCommand::LostQueues(queues));
    }

    /// Blocks the connection's publishing and sends it the reason. `None` lifts the block.
    pub fn hold(&self, reason: Option<String>) {
        *self.held.lock() = reason;
        self.command.send(ConnectionCommand::Hold);
    }

    /// Returns the reason for which an operator has blocked its publishing.
    #[must_use]
    pub fn held(&self) -> Option<String> {
        self.held.lock().clone()
    }

    /// Returns its channels, or `None` if its task does not respond within `limit`.
    pub async fn describe(&self, limit: Duration) -> Option<ConnectionDetails> {
        let (sender, receiver) = oneshot::channel();
        self.command.send(ConnectionCommand::Describe(sender));
        tokio::time::timeout(limit, receiver).await.ok()?.ok()
    }

    /// Returns the counters of its open channels.
    #[must_use]
    pub fn meters(&self) -> Vec<Arc<ChannelMeter>> {
        self.meters.lock().clone()
    }

    pub(crate) fn add_meter(&self, meter: Arc<ChannelMeter>) {
        self.meters.lock().push(meter);
    }

    pub(crate) fn remove_meter(&self, channel: ChannelId) {
        self.meters.lock().retain(|meter| meter.number != channel.0);
    }

    fn revocation_reason(&self, topology: &Topology) -> Option<String> {
        let vhost = topology.vhost_table().settings(&self.vhost);
        if vhost.is_none_or(|vhost| vhost.created_version != self.created_versions.1) {
            return Some(format!("vhost '{}' is deleted", self.vhost));
        }
        // Only users of the topology can be deleted.
        let user = topology
            .user_table()
            .user(&self.user)
            .map(|user| user.created_version);
        if self
            .created_versions
            .0
            .is_some_and(|created| user != Some(created))
        {
            return Some(format!("user '{}' is deleted", self.user));
        }
        let is_outdated = self.unverified_login.as_ref()?.is_outdated(topology);
        is_outdated.then(|| {
            format!(
                "the password or the tags of user '{}' have changed; log in again",
                self.user
            )
        })
    }
}

#[derive(Debug, Default)]
struct Table {
    open: HashMap<SessionId, Arc<Client>>,
    by_user: HashMap<Arc<str>, u32>,
    by_vhost: HashMap<Arc<str>, u32>,
}

/// The open connections of this node.
#[derive(Debug, Default)]
pub struct Clients {
    table: Mutex<Table>,
    /// The number of connections, including those that have not opened a vhost yet.
    accepted: AtomicU32,
    /// Notified when a connection opens whose login needs to be verified.
    unverified_opened: tokio::sync::Notify,
    /// The beginnings of the names of protocols whose plugins have been disabled.
    pub(crate) disabled_protocols: Mutex<Vec<&'static str>>,
}

/// A connection that counts towards the node's limit and metrics until this is dropped.
pub struct AcceptedConnection(Arc<Broker>);

impl AcceptedConnection {
    #[inline]
    /// Returns the broker that accepted it.
    #[must_use]
    pub fn broker(&self) -> &Arc<Broker> {
        &self.0
    }
}

impl Broker {
    fn unknown_vhost_text(&self, vhost: &str) -> String {
        if self.lease_status() == leveret_control::LeaseStatus::Held {
            return format!("vhost {vhost} not found");
        }
        format!("vhost {vhost} is unavailable, because this node cannot confirm its definitions")
    }

    /// Adds an open connection to the registry.
    ///
    /// # Errors
    /// RabbitMQ's error text for code 530 if the connection is not allowed.
    pub(crate) fn register_client(
        &self,
        (user, vhost, session): (&Principal, &str, SessionId),
        endpoints: Endpoints,
        info: ConnectionInfo,
        (published, command): (Arc<crate::PublishedQueues>, InboxSender<ConnectionCommand>),
    ) -> Result<Arc<Client>, String> {
        self.topology().read(|topology| {
            let Some(settings) = topology.vhost_table().settings(vhost) else {
                return Err(self.unknown_vhost_text(vhost));
            };
            let user_version = topology
                .user_table()
                .user(user.name())
                .map(|user| user.created_version);
            let client = Arc::new(Client {
                session,
                peer: endpoints.peer,
                local: endpoints.local,
                tls: info.tls,
                mechanism: info.mechanism,
                user: Arc::from(user.to_string()),
                internal: user.is_operator(),
                has_internal_user: user.is_internal(),
                protocol: info.protocol,
                vhost: Arc::from(vhost),
                properties: table_to_bytes(&info.properties).unwrap_or_default()[..].into(),
                connected_at: WallClock.now(),
                channel_max: info.channel_max,
                frame_max: info.frame_max,
                heartbeat_s: info.heartbeat_s,
                channels: AtomicU32::new(0),
                bytes_in: AtomicU64::new(0),
                bytes_out: AtomicU64::new(0),
                reads: AtomicU64::new(0),
                writes: AtomicU64::new(0),
                blocked: AtomicBool::new(false),
                published,
                held: Mutex::default(),
                meters: Mutex::default(),
                is_publisher: AtomicBool::new(false),
                publishers: AtomicU64::new(0),
                created_versions: (user_version, settings.created_version),
                unverified_login: user.unverified_login().cloned(),
                command,
            });
            // This runs under the topology's lock, so a later deletion of the user or vhost finds the connection in the table.
            self.clients.add(&client, user, topology)?;
            if client.unverified_login.is_some() {
                self.clients.unverified_opened.notify_one();
            }
            Ok(client)
        })
    }

    /// Counts a new connection. A front end calls this before any handshake.
    pub fn accept_connection(self: &Arc<Self>) -> AcceptedConnection {
        self.stats.connections.inc();
        self.stats.connections_opened.inc();
        self.clients.accepted.fetch_add(1, Ordering::AcqRel);
        AcceptedConnection(Arc::clone(self))
    }
}

impl Drop for AcceptedConnection {
    fn drop(&mut self) {
        self.0.stats.connections.dec();
        self.0.stats.connections_closed.inc();
        self.0.clients.accepted.fetch_sub(1, Ordering::AcqRel);
    }
}

/// A front end's description of a connection, for listings and the log.
#[derive(Debug, Default)]
pub struct ConnectionInfo {
    /// The protocol and its version, such as `AMQP 0-9-1`.
    pub protocol: &'static str,
    /// The name that the client gave its connection, or empty.
    pub name: String,
    /// Its TLS session, if any.
    pub tls: Option<Arc<TlsView>>,
    /// The mechanism that the client logged in with.
    pub mechanism: String,
    /// The client's description of itself.
    pub properties: Arc<FieldTable>,
    /// The negotiated maximum number of channels, or 0.
    pub channel_max: u16,
    /// The negotiated maximum frame size in bytes, or 0.
    pub frame_max: u32,
    /// The negotiated heartbeat in seconds, or 0.
    pub heartbeat_s: u64,
}

pub(crate) fn count(counts: &HashMap<Arc<str>, u32>, name: &str) -> i64 {
    counts.get(name).map_or(0, |count| i64::from(*count))
}

fn decrement(counts: &mut HashMap<Arc<str>, u32>, name: &Arc<str>) {
    if let Some(count) = counts.get_mut(name) {
        *count -= 1;
        if *count == 0 {
            counts.remove(name);
        }
    }
}

/// Returns the limit if `count` has reached it.
fn reached_limit(limit: Option<i64>, count: i64) -> Option<i64> {
    limit.filter(|limit| *limit >= 0 && count >= *limit)
}

impl Clients {
    pub(crate) fn accepted(&self) -> u32 {
        self.accepted.load(Ordering::Acquire)
    }

    /// Adds a connection, unless it exceeds a limit or its user has no access to the vhost.
    fn add(
        &self,
        client: &Arc<Client>,
        principal: &Principal,
        topology: &Topology,
    ) -> Result<(), String> {
        let (user, vhost) = (&client.user, &client.vhost);
        let of_vhost = topology
            .vhost_table()
            .settings(vhost)
            .filter(|_| !client.internal);
        let of_user = topology
            .user_table()
            .user(user)
            .filter(|_| !client.internal);
        let mut table = self.table.lock();
        let limit = of_vhost.and_then(|vhost| vhost.max_connections);
        if let Some(limit) = reached_limit(limit, count(&table.by_vhost, vhost)) {
            return Err(format!(
                "access to vhost '{vhost}' refused for user '{user}': vhost connection limit ({limit}) is reached"
            ));
        }
        let limit = of_user.and_then(|user| user.max_connections);
        if let Some(limit) = reached_limit(limit, count(&table.by_user, user)) {
            return Err(format!(
                "connection refused for user '{user}': user connection limit ({limit}) is reached"
            ));
        }
        if !topology.access(principal).allows_vhost(vhost) {
            return Err(format!(
                "access to vhost '{vhost}' refused for user '{user}'"
            ));
        }
        if !client.internal {
            *table.by_user.entry(Arc::clone(user)).or_default() += 1;
            *table.by_vhost.entry(Arc::clone(vhost)).or_default() += 1;
        }
        table.open.insert(client.session, Arc::clone(client));
        Ok(())
    }

    pub(crate) fn remove(&self, client: &Client) {
        let mut table = self.table.lock();
        if table.open.remove(&client.session).is_some() && !client.internal {
            decrement(&mut table.by_user, &client.user);
            decrement(&mut table.by_vhost, &client.vhost);
        }
    }

    /// Returns all connections, oldest first.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Client>> {
        let mut all: Vec<_> = self.table.lock().open.values().cloned().collect();
        all.sort_unstable_by_key(|client| (client.connected_at, client.session));
        all
    }

    /// Returns the connection of a session.
    #[must_use]
    pub fn get(&self, session: SessionId) -> Option<Arc<Client>> {
        self.table.lock().open.get(&session).cloned()
    }

    /// Returns the number of connections.
    #[must_use]
    pub fn count(&self) -> usize {
        self.table.lock().open.len()
    }

    /// Returns the number of connections that an operator has blocked.
    #[must_use]
    pub fn held_count(&self) -> usize {
        let table = self.table.lock();
        let held_count = table.open.values().filter(|client| client.held().is_some());
        held_count.count()
    }

    pub(crate) fn channels_of(&self, user: &str) -> i64 {
        let table = self.table.lock();
        let own = table.open.values().filter(|client| &*client.user == user);
        own.map(|client| i64::from(client.channels.load(Ordering::Relaxed)))
            .sum()
    }
}

/// Closes the connections of deleted users and vhosts, and those with an outdated login, until the node stops.
pub async fn watch_access(node: Arc<Broker>) {
    tokio::select! {
        biased;
        () = close_revoked(&node) => {}
        () = verify_logins(&node) => {}
    }
}

/// Verifies the logins from a time without the topology's lease, as soon as this node has one again.
async fn verify_logins(node: &Broker) {
    loop {
        node.clients.unverified_opened.notified().await;
        if node.await_lease().await.is_err() {
            return;
        }
        for login in node
            .clients
            .all()
            .iter()
            .filter_map(|client| client.unverified_login.as_ref())
        {
            node.topology().read(|topology| match node.lease_status() {
                leveret_control::LeaseStatus::Held => login.verify(topology),
                _ => node.clients.unverified_opened.notify_one(),
            });
        }
    }
}

async fn close_revoked(node: &Broker) {
    let topology = node.cluster.topology();
    let mut changed = topology.changes();
    let mut seen = topology.access_version();
    loop {
        tokio::select! {
            more = changed.changed() => if more.is_err() { return },
            () = node.supervisor.stopping() => return,
        }
        let version = topology.access_version();
        if std::mem::replace(&mut seen, version) == version {
            continue;
        }
        for client in node.clients.all() {
            if let Some(text) = topology.read(|topology| client.revocation_reason(topology)) {
                tracing::info!(connection = client.name(), text, "closing connection");
                client.close(&text);
            } else if !client.internal {
                client.command.send(ConnectionCommand::CheckConsumers);
            }
        }
    }
}

/// The two ends of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Endpoints {
    /// The client's address, as reported by a load balancer if there is one.
    pub peer: SocketAddr,
    /// The broker's address.
    pub local: SocketAddr,
}
