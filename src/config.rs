//! What the node is told: RabbitMQ's `key = value` files, then the environment, then the command line.
//!
//! Need: a folder of configuration written for RabbitMQ starts this broker unchanged, and a mistake in it is told with
//! its key, file and line before anything listens. Shape: [`keys`] is one table of every key; [`file`] reads lines,
//! [`mod@read`] files, [`value`] values; [`source`] puts the sources in order. Later sources win over earlier ones; within a
//! file the last line wins. All problems are reported together, not only the first.
//!
//! Invariants: a [`Config`] that was handed out has only values within the ranges said at its fields.
//! Not here: applying anything. Nothing here opens a socket or creates a folder.

pub mod classic;
pub mod cluster;
pub mod document;
pub mod draft;
pub mod environment;
pub mod file;
pub mod in_force;
pub mod keys;
pub mod lookup;
pub mod read;
pub mod references;
pub mod secret;
pub mod source;
pub mod terms;
pub mod value;

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use leveret_amqp::AMQPValue;
use leveret_cluster::Patience;
use leveret_core::alarm::total_memory_bytes;
use leveret_core::{Access, ObjectLimits};
use leveret_management::{ApiOptions, MetricsOptions};
use leveret_net::socket::SocketOptions;
use leveret_net::tls::{NameFrom, TlsOptions};
use leveret_pubsub::push::{Guard, MailOptions};
use leveret_session::SessionConfig;
use leveret_sqs::QueuesOptions;
use leveret_topology::QueueDefaults;
use leveret_trace::Endpoint;

pub use file::{ConfigError, Place, Problems};
pub use source::{Door, Loaded, Note, Sources, load};

/// A bound that is a part of memory, or a number of bytes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Threshold {
    /// Part of the memory available, more than 0.
    Relative(f64),
    /// Bytes.
    Absolute(u64),
}

impl Threshold {
    /// The bound in bytes, on a machine with `memory_bytes`.
    #[must_use]
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_precision_loss,
        clippy::cast_sign_loss
    )]
    pub fn bytes(self, memory_bytes: u64) -> u64 {
        match self {
            Self::Relative(part) => (memory_bytes as f64 * part) as u64,
            Self::Absolute(bytes) => bytes,
        }
    }
}

/// Least severe line that is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// Everything.
    Debug,
    /// The default.
    Info,
    /// Warnings and errors (`warning`).
    Warning,
    /// Errors (`error`, `critical`).
    Error,
    /// Nothing.
    None,
}

/// How a log line is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// RabbitMQ's lines.
    Plain,
    /// One JSON object per line.
    Json,
}

/// A file that log lines go to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogFile {
    /// Where.
    pub path: PathBuf,
    /// Bytes after which another is begun. Default none.
    pub size_max: Option<u64>,
    /// How many of those that were full are kept. Default 5.
    pub kept: u32,
}

/// Everything a node can be told, checked.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// Folder of all state. Default `./data`.
    pub data_dir: PathBuf,
    /// AMQP listeners; empty = none. Default `[::]:5672`.
    pub listeners: Vec<SocketAddr>,
    /// AMQP listeners under TLS. Default none.
    pub tls_listeners: Vec<SocketAddr>,
    /// Their TLS.
    pub tls: TlsOptions,
    /// Longest TLS handshake, milliseconds, from 1. Default 5000.
    pub tls_handshake_timeout_ms: u64,
    /// AMQP connections begin with a PROXY header. Default no.
    pub proxy_protocol: bool,
    /// AMQP's sockets.
    pub socket: SocketOptions,
    /// Metrics listeners, plain and under TLS. Default `[::]:15692` and none.
    pub prometheus: [Option<SocketAddr>; 2],
    /// The TLS of the second.
    pub prometheus_tls: TlsOptions,
    /// Where they are, for whom, how long. Default `/metrics`, for everybody, without a line per object.
    pub prometheus_options: MetricsOptions,
    /// Management API, plain and under TLS. Default `[::]:15672` and none.
    pub management: [Option<SocketAddr>; 2],
    /// The TLS of the second.
    pub management_tls: TlsOptions,
    /// How it looks from outside, what new vhosts are given and new passwords must be like.
    pub api: ApiOptions,
    /// Queues over HTTP, plain and under TLS. Default `[::]:9324` and none.
    pub http: [Option<SocketAddr>; 2],
    /// Somebody said where the first is; else the node starts without it if its port is taken. Default no.
    pub http_named: bool,
    /// The TLS of the second.
    pub http_tls: TlsOptions,
    /// What their clients are told. Default region `us-east-1`, and the address that they came to.
    pub queues_http: QueuesOptions,
    /// Where topics may push messages. Default: to public addresses.
    pub push: Guard,
    /// Authorities that certificates of their endpoints may be from, beside those that the machine trusts. Default: none.
    pub push_authorities: Option<PathBuf>,
    /// Who carries e-mail of topics. Default: nobody.
    pub mail: MailOptions,
    /// Definitions imported at the start. Default none.
    pub definitions: Option<PathBuf>,
    /// First user, made when the store is empty. Default `guest`.
    pub default_user: String,
    /// Its password. Default `guest`.
    pub default_pass: String,
    /// Its tags. Default `administrator`.
    pub default_user_tags: Vec<String>,
    /// Its permissions: configure, write, read patterns. Default `.*` each.
    pub default_permissions: [String; 3],
    /// First vhost. Default `/`.
    pub default_vhost: String,
    /// Users that may only log in over loopback. Default `guest`.
    pub loopback_users: Vec<String>,
    /// SASL mechanisms offered, in order; never empty. Default `PLAIN`, `AMQPLAIN`, `ANONYMOUS`.
    pub auth_mechanisms: Vec<String>,
    /// Name and password of whoever logs in as ANONYMOUS. Default `guest`, `guest`.
    pub anonymous: Option<(String, String)>,
    /// What of a certificate names the user of EXTERNAL. Default its distinguished name.
    pub name_from: NameFrom,
    /// Limits of connections and what the server says of itself. Which mechanisms it offers is said by [`Self::access`].
    pub session: SessionConfig,
    /// Connections of the node. Default none.
    pub max_connections: Option<u32>,
    /// The longest lease of a delivery, and what counts towards the delivery limit.
    pub queue_defaults: QueueDefaults,
    /// How long silent nodes keep what they have. Default 60 s for leases, 10 minutes for replicas.
    pub patience: Patience,
    /// Memory at which publishers are blocked. Default 0.6 of memory.
    pub memory_high_watermark: Threshold,
    /// Memory the node may count on, bytes, in place of what it finds. Default none.
    pub total_memory_bytes: Option<u64>,
    /// Free disk below which publishers are blocked. Default 50 MB.
    pub disk_free_limit: Threshold,
    /// What there may be of channels, queues and exchanges. Default any number.
    pub objects: ObjectLimits,
    /// Type of queues declared without `x-queue-type`: `classic`, `quorum` or `stream`. Default `classic`.
    pub default_queue_type: String,
    /// This node's name. Default `rabbit@` and the host's name.
    pub node_name: String,
    /// The cluster's name. Default: the name of its first node.
    pub cluster_name: Option<String>,
    /// Shovels make no queues, unless their definitions say that they do. Default false.
    pub shovels_predeclared: bool,
    /// What the cluster and this node are called by: names and values. Default nothing.
    pub tags: [Vec<(String, String)>; 2],
    /// Its peers. Default none.
    pub cluster: cluster::Cluster,
    /// Least severe line logged. Default info.
    pub log_level: LogLevel,
    /// Other levels by category (`connection`, `channel`, `queue`…). Default none.
    pub log_categories: Vec<(String, LogLevel)>,
    /// How log lines are written. Default plain.
    pub log_format: LogFormat,
    /// Whether they go to standard output. Default yes.
    pub log_console: bool,
    /// And the file they go to. Default none.
    pub log_file: Option<LogFile>,
    /// Bytes of a log segment, 1 MiB to 1 GiB. Default 64 MiB.
    pub segment_bytes: u64,
    /// Log bytes after which a snapshot is taken, from 1 MiB. Default 256 MiB.
    pub snapshot_every_bytes: u64,
    /// Most that traces take of the disk, bytes, 0 (none are kept) or from 1 MiB. Default 1 GiB.
    pub trace_bytes_max: u64,
    /// How long they are kept, milliseconds, from a minute. Default 7 days.
    pub trace_age_max_ms: u64,
    /// The collector that is told of traced messages. Default none.
    pub otlp: Option<Endpoint>,
}

impl Config {
    /// The TLS of each kind of listener that is under it, by the beginning of its keys.
    pub fn served(&self) -> impl Iterator<Item = (&'static str, &TlsOptions)> {
        let all = [
            ("ssl_options", self.tls_listeners.is_empty(), &self.tls),
            (
                "management.ssl",
                self.management[1].is_none(),
                &self.management_tls,
            ),
            (
                "prometheus.ssl",
                self.prometheus[1].is_none(),
                &self.prometheus_tls,
            ),
            ("leveret.http.ssl", self.http[1].is_none(), &self.http_tls),
        ];
        let served = all.into_iter().filter(|(_, plain, _)| !plain);
        served.map(|(key, _, options)| (key, options))
    }

    /// Resident memory and free disk space at which publishers are blocked, bytes.
    #[must_use]
    pub fn watermarks(&self) -> [u64; 2] {
        let memory = self.total_memory_bytes.unwrap_or_else(total_memory_bytes);
        [self.memory_high_watermark, self.disk_free_limit].map(|limit| limit.bytes(memory))
    }

    /// What clients are told of the server under `product` or `version`.
    #[must_use]
    pub fn advertised(&self, key: &str) -> String {
        match self.session.server_properties.inner().get(key) {
            Some(AMQPValue::LongString(text)) => text.to_string(),
            _ => String::new(),
        }
    }

    /// Who may log in, and how.
    #[must_use]
    pub fn access(&self) -> Access {
        let offering = |mechanisms: Vec<&str>| {
            Arc::new(SessionConfig {
                mechanisms: mechanisms.join(" "),
                node_name: self.node_name.clone(),
                ..self.session.clone()
            })
        };
        let all = self.auth_mechanisms.iter().map(String::as_str);
        // A certificate can only be shown under TLS.
        let plain = all.clone().filter(|name| *name != "EXTERNAL");
        Access {
            session: offering(plain.collect()),
            session_tls: offering(all.collect()),
            loopback_users: self.loopback_users.clone(),
            connections_max: self.max_connections,
            anonymous: self.anonymous.clone(),
            name_from: self.name_from,
        }
    }
}

/// Where listeners listen when only a port is given: everywhere, IPv4 included.
pub const ANY: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
/// AMQP's port.
pub const AMQP_PORT: u16 = 5672;
/// The metrics port.
pub const PROMETHEUS_PORT: u16 = 15692;
/// The management API's port.
pub const MANAGEMENT_PORT: u16 = 15672;
/// The port of queues over HTTP.
pub const HTTP_PORT: u16 = 9324;
/// The same under TLS.
pub const HTTP_TLS_PORT: u16 = 9325;
/// The metrics port under TLS.
pub const PROMETHEUS_TLS_PORT: u16 = 15691;
/// The management API's port under TLS.
pub const MANAGEMENT_TLS_PORT: u16 = 15671;

impl Default for Config {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("./data"),
            listeners: vec![SocketAddr::new(ANY, AMQP_PORT)],
            tls_listeners: Vec::new(),
            tls: TlsOptions::default(),
            tls_handshake_timeout_ms: 5_000,
            proxy_protocol: false,
            socket: SocketOptions::default(),
            prometheus: [Some(SocketAddr::new(ANY, PROMETHEUS_PORT)), None],
            prometheus_tls: TlsOptions::default(),
            prometheus_options: MetricsOptions::default(),
            management: [Some(SocketAddr::new(ANY, MANAGEMENT_PORT)), None],
            management_tls: TlsOptions::default(),
            api: ApiOptions::default(),
            http: [Some(SocketAddr::new(ANY, HTTP_PORT)), None],
            http_named: false,
            http_tls: TlsOptions::default(),
            queues_http: QueuesOptions::default(),
            push: Guard::default(),
            push_authorities: None,
            mail: MailOptions::default(),
            definitions: None,
            default_user: "guest".to_owned(),
            default_pass: "guest".to_owned(),
            default_user_tags: vec!["administrator".to_owned()],
            default_permissions: [".*".to_owned(), ".*".to_owned(), ".*".to_owned()],
            default_vhost: "/".to_owned(),
            loopback_users: vec!["guest".to_owned()],
            auth_mechanisms: ["PLAIN", "AMQPLAIN", "ANONYMOUS"]
                .map(str::to_owned)
                .to_vec(),
            anonymous: Some(("guest".to_owned(), "guest".to_owned())),
            name_from: NameFrom::default(),
            session: SessionConfig::default(),
            max_connections: None,
            queue_defaults: QueueDefaults::default(),
            patience: Patience::default(),
            memory_high_watermark: Threshold::Relative(0.6),
            total_memory_bytes: None,
            disk_free_limit: Threshold::Absolute(50_000_000),
            objects: ObjectLimits::default(),
            default_queue_type: "classic".to_owned(),
            node_name: "rabbit@localhost".to_owned(),
            cluster_name: None,
            shovels_predeclared: false,
            tags: [Vec::new(), Vec::new()],
            cluster: cluster::Cluster::default(),
            log_level: LogLevel::Info,
            log_categories: Vec::new(),
            log_format: LogFormat::Plain,
            log_console: true,
            log_file: None,
            segment_bytes: 64 << 20,
            snapshot_every_bytes: 256 << 20,
            trace_bytes_max: 1 << 30,
            trace_age_max_ms: 604_800_000,
            otlp: None,
        }
    }
}
