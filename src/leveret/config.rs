//! The node's configuration, read from RabbitMQ's `key = value` files, then the environment, then the command line.
//!
//! A configuration directory written for RabbitMQ must start this broker unchanged. Every mistake is reported with its key, file and line
//! before any listener opens, and all mistakes are reported together. Later sources override earlier ones, and within a file the last line
//! wins.
//!
//! [`keys`] is the table of all keys. [`mod@file`] parses lines, [`mod@read`] reads files, [`value`] parses values, and [`source`] orders
//! the sources.
//!
//! A loaded [`Config`] contains only values within the ranges documented on its fields. This module applies nothing: it opens no socket and
//! creates no directory.

mod bucket;
pub mod classic;
mod classic_auth;
mod classic_names;
pub mod cluster;
pub mod data_dir;
pub mod document;
pub mod draft;
pub mod environment;
pub mod file;
pub mod in_force;
pub mod keys;
pub mod lookup;
mod otlp;
mod protections;
pub mod protocols;
pub mod read;
pub mod references;
pub mod secret;
pub mod source;
pub mod value;

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use leveret_amqp::AMQPValue;
use leveret_amqp091::AmqpSettings;
use leveret_amqp091::SessionConfig;
use leveret_control::{BalanceOptions, FailureTimeouts};
use leveret_core::alarm::total_memory_bytes;
use leveret_core::{AccessConfig, ObjectLimits};
use leveret_http_queues::{Declarations, QueuesOptions};
use leveret_management::api::ConfiguredAccessKey;
use leveret_management::{ApiOptions, MetricsOptions};
use leveret_net::socket::SocketOptions;
use leveret_net::tls::{NameFrom, TlsOptions};
use leveret_pubsub::push::{AddressGuard, MailOptions, SmsOptions};
use leveret_topology::QueueDefaults;
use leveret_trace::CollectorEndpoint;

pub use file::{ConfigError, ConfigErrors, ConfigLocation};
pub use source::{ListenerOverride, Loaded, Note, Sources, load};

/// A limit, either as a fraction of memory or in bytes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Threshold {
    /// A fraction of the available memory, greater than 0.
    Relative(f64),
    /// Bytes.
    Absolute(u64),
}

impl Threshold {
    /// Returns the limit in bytes on a host with `memory_bytes` of memory.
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

/// The lowest severity that is logged.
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

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// RabbitMQ's plain text format.
    Plain,
    /// One JSON object per line.
    Json,
}

/// A log file and its rotation settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogFile {
    /// Path of the file.
    pub path: PathBuf,
    /// Size in bytes at which the file is rotated. Default none.
    pub size_max: Option<u64>,
    /// Number of rotated files to keep. Default 5.
    pub kept: u32,
}

/// The complete, validated configuration of a node.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The data directory. Default `./data`.
    pub data_dir: PathBuf,
    /// AMQP listeners; empty = none. Default `[::]:5672`.
    pub listeners: Vec<SocketAddr>,
    /// AMQP listeners with TLS. Default none.
    pub tls_listeners: Vec<SocketAddr>,
    /// TLS options of `tls_listeners`.
    pub tls: TlsOptions,
    /// TLS handshake timeout in milliseconds, at least 1. Default 5000.
    pub tls_handshake_timeout_ms: u64,
    /// Whether AMQP connections begin with a PROXY protocol header. Default false.
    pub proxy_protocol: bool,
    /// Socket options of AMQP connections.
    pub socket: SocketOptions,
    /// AMQP 1.0 and the protocol plugins. By default, no plugin's listener is open.
    pub protocols: protocols::ProtocolsConfig,
    /// Metrics listeners, without and with TLS. Default `[::]:15692` and none.
    pub prometheus: [Option<SocketAddr>; 2],
    /// TLS options of the metrics listener.
    pub prometheus_tls: TlsOptions,
    /// Path, authentication and level of detail of the metrics. Default `/metrics`, no authentication, no per-object metrics.
    pub prometheus_options: MetricsOptions,
    /// Management API listeners, without and with TLS. Default `[::]:15672` and none.
    pub management: [Option<SocketAddr>; 2],
    /// TLS options of the HTTP API.
    pub management_tls: TlsOptions,
    /// Management API options: HTTP settings, defaults for new vhosts, and password rules.
    pub api: ApiOptions,
    /// Listeners of the HTTP queue APIs, without and with TLS. Default `[::]:9324` and none.
    pub http: [Option<SocketAddr>; 2],
    /// Whether the plain `http` listener was configured explicitly. If not, the node starts without it when its port is taken. Default
    /// false.
    pub http_named: bool,
    /// TLS options of the HTTP queue listener.
    pub http_tls: TlsOptions,
    /// The region and address that the HTTP queue APIs report to clients. Default `us-east-1`, and the address that the client used.
    pub queues_http: QueuesOptions,
    /// The access keys to create at startup. Default none.
    pub access_keys: Vec<ConfiguredAccessKey>,
    /// The SQS queues and SNS topics to create at startup. Default none.
    pub declarations: Declarations,
    /// The addresses to which topics may push messages. Default public addresses only.
    pub push: AddressGuard,
    /// CA certificates for push endpoints, in addition to those that the host trusts. Default none.
    pub push_authorities: Option<PathBuf>,
    /// The mail server for e-mail subscriptions. Default none.
    pub mail: MailOptions,
    /// The gateway for SMS subscriptions. Default none.
    pub sms: SmsOptions,
    /// Definitions to import at startup. Default none.
    pub definitions: Option<PathBuf>,
    /// The default user, created when the store is empty. Default `guest`.
    pub default_user: String,
    /// The default user's password. Default `guest`.
    pub default_pass: String,
    /// The default user's tags. Default `administrator`.
    pub default_user_tags: Vec<String>,
    /// The default user's configure, write and read patterns. Default `.*` each.
    pub default_permissions: [String; 3],
    /// The default vhost. Default `/`.
    pub default_vhost: String,
    /// Users that may only log in over loopback. Default `guest`.
    pub loopback_users: Vec<String>,
    /// SASL mechanisms offered, in order; never empty. Default `PLAIN`, `AMQPLAIN`, `ANONYMOUS`.
    pub auth_mechanisms: Vec<String>,
    /// User name and password for ANONYMOUS logins. Default `guest`, `guest`.
    pub anonymous: Option<(String, String)>,
    /// The certificate field that holds the user name for EXTERNAL logins. Default the distinguished name.
    pub name_from: NameFrom,
    /// The TLS options of shovels, federation links and migrations whose URI does not set them. Default: verify with the host's CAs.
    pub link_tls: leveret_net::tls::TlsClientOptions,
    /// The options that replace those for AMQP 1.0 (`amqp10_client.ssl_options`).
    pub amqp10_link_tls: Option<leveret_net::tls::TlsClientOptions>,
    /// The authentication backends. Default the internal one alone.
    pub auth: leveret_auth::AuthSettings,
    /// Connection limits and server properties. [`Self::access`] fills in the offered mechanisms.
    pub session: SessionConfig,
    /// Maximum number of connections to this node. Default unlimited.
    pub max_connections: Option<u32>,
    /// The consumer timeout (the longest lease), and which returns count towards the delivery limit.
    pub queue_defaults: QueueDefaults,
    /// Time after which an unreachable node loses its leases and its replicas. Default 60 seconds and 10 minutes.
    pub failure_timeouts: FailureTimeouts,
    /// Memory use at which publishers are blocked. Default 0.6 of total memory.
    pub memory_high_watermark: Threshold,
    /// Overrides the detected total memory, in bytes. Default none.
    pub total_memory_bytes: Option<u64>,
    /// Free disk below which publishers are blocked. Default 50 MB.
    pub disk_free_limit: Threshold,
    /// Limits on the number of channels, queues and exchanges. Default unlimited.
    pub objects: ObjectLimits,
    /// Type of queues declared without `x-queue-type`: `classic`, `quorum` or `stream`. Default `classic`.
    pub default_queue_type: String,
    /// This node's name. Default `rabbit@` and the host's name.
    pub node_name: String,
    /// The cluster's name. Default: the name of its first node.
    pub cluster_name: Option<String>,
    /// Whether shovels by default expect their queues to exist instead of declaring them. Default false.
    pub shovels_predeclared: bool,
    /// The settings of each static shovel.
    pub static_shovels: std::collections::BTreeMap<String, leveret_base::erlang::ErlangTerm>,
    /// Whether to create `amq.rabbitmq.event` at startup. Default false.
    pub event_exchange: bool,
    /// The vhost of that exchange. Default: `default_vhost`.
    pub event_vhost: Option<String>,
    /// Cluster tags and node tags, as names and values. Default none.
    pub tags: [Vec<(String, String)>; 2],
    /// Clustering options. Default no peers.
    pub cluster: cluster::ClusterConfig,
    /// Load-based scheduling and failover. Default on.
    pub balance: BalanceOptions,
    /// The bucket for tiered storage. Default none.
    pub bucket: Option<leveret_bucket::BucketSettings>,
    /// The other settings of tiered storage.
    pub tier: leveret_control::TierOptions,
    /// Least severe line logged. Default info.
    pub log_level: LogLevel,
    /// Log levels per category (`connection`, `channel`, `queue`…). Default none.
    pub log_categories: Vec<(String, LogLevel)>,
    /// The log format. Default plain.
    pub log_format: LogFormat,
    /// Whether to log to standard output. Default true.
    pub log_console: bool,
    /// The log file. Default none.
    pub log_file: Option<LogFile>,
    /// Size of a Raft log segment in bytes, 1 MiB to 1 GiB. Default 64 MiB.
    pub segment_bytes: u64,
    /// Bytes of Raft log between snapshots, at least 1 MiB. Default 256 MiB.
    pub snapshot_every_bytes: u64,
    /// Disk limit for message traces in bytes: 0 to keep none, or at least 1 MiB. Default 1 GiB.
    pub trace_bytes_max: u64,
    /// Retention of message traces in milliseconds, at least a minute. Default 7 days.
    pub trace_age_max_ms: u64,
    /// The OTLP collector that receives spans for traced messages. Default none.
    pub otlp: Option<CollectorEndpoint>,
}

impl Config {
    /// Returns the clustering options with the default listener, if the node has one.
    #[must_use]
    pub fn cluster_with_default_listener(&self) -> cluster::ClusterConfig {
        let mut cluster = self.cluster.clone();
        if let (None, Some(default)) = (cluster.listener, cluster.default_listener.clone()) {
            cluster.listener = Some(default.listener);
            cluster.address = Some(default.address);
            cluster.secret = default.secret;
        }
        cluster
    }

    /// Returns the key prefix and TLS options of each enabled TLS listener.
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
        let served = all.into_iter().filter(|(_, disabled, _)| !disabled);
        let plugins = self
            .protocols
            .plugins
            .iter()
            .filter(|plugin| plugin.enabled && !plugin.addresses[1].is_empty());
        served
            .map(|(key, _, options)| (key, options))
            .chain(plugins.map(|plugin| (plugin.tls_prefix, &plugin.tls)))
    }

    /// Returns the resident memory and the free disk space, in bytes, at which publishers are blocked.
    #[must_use]
    pub fn watermarks(&self) -> [u64; 2] {
        let memory = self.total_memory_bytes.unwrap_or_else(total_memory_bytes);
        [self.memory_high_watermark, self.disk_free_limit].map(|limit| limit.bytes(memory))
    }

    /// Returns the server property `key`, such as `product` or `version`, as advertised to clients.
    #[must_use]
    pub fn advertised(&self, key: &str) -> String {
        match self.session.server_properties.inner().get(key) {
            Some(AMQPValue::LongString(text)) => text.to_string(),
            _ => String::new(),
        }
    }

    /// Returns the rules for clients: who may log in, and the limits on messages.
    #[must_use]
    pub fn access(&self) -> AccessConfig {
        AccessConfig {
            max_message_size: self.session.max_message_size,
            interceptors: self.session.stamps,
            mechanisms: self.auth_mechanisms.clone(),
            loopback_users: self.loopback_users.clone(),
            connections_max: self.max_connections,
            anonymous: self.anonymous.clone(),
            name_from: self.name_from,
        }
    }

    /// Returns the settings of AMQP connections.
    pub(crate) fn amqp_settings(&self) -> AmqpSettings {
        let offering = |mechanisms: Vec<&str>| {
            Arc::new(SessionConfig {
                mechanisms: mechanisms.join(" "),
                node_name: self.node_name.clone(),
                ..self.session.clone()
            })
        };
        let all = self.auth_mechanisms.iter().map(String::as_str);
        // A client can present a certificate only over TLS.
        let plain = all.clone().filter(|name| *name != "EXTERNAL");
        AmqpSettings {
            plain: offering(plain.collect()),
            tls: offering(all.collect()),
        }
    }
}

/// The bind address when only a port is configured: all interfaces, including IPv4.
pub const ANY: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
/// AMQP's port.
pub const AMQP_PORT: u16 = 5672;
/// The metrics port.
pub const PROMETHEUS_PORT: u16 = 15692;
/// The management API's port.
pub const MANAGEMENT_PORT: u16 = 15672;
/// The port of the HTTP queue APIs.
pub const HTTP_PORT: u16 = 9324;
/// The TLS port of the HTTP queue APIs.
pub const HTTP_TLS_PORT: u16 = 9325;
/// The TLS port for metrics.
pub const PROMETHEUS_TLS_PORT: u16 = 15691;
/// The TLS port of the management API.
pub const MANAGEMENT_TLS_PORT: u16 = 15671;

impl Default for Config {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("./data"),
            auth: leveret_auth::AuthSettings::default(),
            listeners: vec![SocketAddr::new(ANY, AMQP_PORT)],
            tls_listeners: Vec::new(),
            tls: TlsOptions::default(),
            tls_handshake_timeout_ms: 5_000,
            proxy_protocol: false,
            socket: SocketOptions::default(),
            protocols: protocols::ProtocolsConfig::default(),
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
            access_keys: Vec::new(),
            declarations: Declarations::default(),
            push: AddressGuard::default(),
            push_authorities: None,
            mail: MailOptions::default(),
            sms: SmsOptions::default(),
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
            link_tls: leveret_net::tls::TlsClientOptions::default(),
            amqp10_link_tls: None,
            session: SessionConfig::default(),
            max_connections: None,
            queue_defaults: QueueDefaults::default(),
            failure_timeouts: FailureTimeouts::default(),
            memory_high_watermark: Threshold::Relative(0.6),
            total_memory_bytes: None,
            disk_free_limit: Threshold::Absolute(50_000_000),
            objects: ObjectLimits::default(),
            default_queue_type: "classic".to_owned(),
            node_name: "rabbit@localhost".to_owned(),
            cluster_name: None,
            shovels_predeclared: false,
            static_shovels: std::collections::BTreeMap::new(),
            event_exchange: false,
            event_vhost: None,
            tags: [Vec::new(), Vec::new()],
            cluster: cluster::ClusterConfig::default(),
            balance: BalanceOptions::default(),
            bucket: None,
            tier: leveret_control::TierOptions::default(),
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
