//! A program for release 0.4.0.
//!
//! It cannot name the lengths of `CHAPTERS` and `ClusterLevel::ALL`, which grow with the releases.
#![expect(deprecated, reason = "the interface includes the names of 0.2.0")]

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Debug;
use std::fmt::Display;
use std::hash::Hash;
use std::io;
use std::net::IpAddr;
use std::net::SocketAddr;
use std::path::Path;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use leveret::config::{Config, Threshold};
use leveret::http::control::{ControlSocket, ProcessInfo};
use leveret::node::Running;
use leveret::node::identity::DataDirectory;
use leveret::{
    base, broker, client, cluster, config, http, log, model, node, push, raft, session, trace,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_program_written_for_0_4_0_starts_and_stops_a_node() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = directory.path().join("data");
    let config = Config {
        data_dir: data_dir.clone(),
        listeners: vec![SocketAddr::from(([127, 0, 0, 1], 0))],
        management: [None, None],
        prometheus: [None, None],
        http: [None, None],
        disk_free_limit: Threshold::Absolute(1),
        ..Config::default()
    };
    let locked = DataDirectory::take(&data_dir, Duration::ZERO).unwrap();
    let process = ProcessInfo {
        data_dir,
        ..ProcessInfo::default()
    };
    let (control, _requests) = ControlSocket::new(process, Arc::default());
    let started = Running::start(config, control, Arc::clone(&locked));
    let running = started.await.unwrap();
    tokio::time::timeout(Duration::from_secs(60), running.answers())
        .await
        .unwrap();
    running.stop().await;

    assert!(locked.has_sets());
}

fields! { base::PipeId { node: _, incarnation: u64, } }
fields! { broker::AccessConfig {
    max_message_size: u64, interceptors: client::MessageInterceptors, mechanisms: Vec<String>, loopback_users: Vec<String>,
    connections_max: Option<u32>, anonymous: Option<(String, String)>, name_from: broker::tls::NameFrom,
} }
fields! { broker::ObjectLimits { channels: Option<u32>, queues: Option<u32>, exchanges: Option<u32>, relaxed_redeclaration: bool, } }
fields! { broker::mqtt::RetainedLimits { messages: u64, bytes: u64, } }
fields! { broker::tls::RevocationOptions {
    check: Option<broker::tls::RevocationCheck>, sources: BTreeMap<String, broker::tls::RevocationSource>,
} }
fields! { broker::tls::TlsClientOptions {
    authorities: Option<PathBuf>, certificate: Option<PathBuf>, key: Option<PathBuf>, password: Option<String>, verify: bool,
    server_name: Option<String>, accepts_any_name: bool, revocation: broker::tls::RevocationOptions, ..
} }
fields! { broker::tls::TlsOptions {
    authorities: Option<PathBuf>, certificate: Option<PathBuf>, key: Option<PathBuf>, password: Option<String>, verify: bool,
    require: bool, depth: Option<usize>, versions: Vec<broker::tls::TlsVersion>, ciphers: Vec<String>, server_order: bool,
    revocation: broker::tls::RevocationOptions, trust_store: broker::tls::TrustStoreOptions,
} }
fields! { broker::tls::TrustStoreOptions { directory: Option<PathBuf>, refresh_interval: Duration, } }
fields! { client::MessageInterceptors { received: Option<bool>, routed_by: Option<bool>, sent: bool, } }
fields! { cluster::BalanceOptions {
    mode: cluster::BalanceMode, window: Duration, set_capacity: Option<u64>, failover_after: Option<Duration>, move_rate: u64,
} }
fields! { cluster::FailureTimeouts { leases: Duration, replicas: Duration, } }
fields! { cluster::Membership { node: _, formation: model::topology::Formation, } }
fields! { cluster::MembershipStatus { name: String, token: u64, cluster: u64, others: Vec<String>, .. } }
fields! { cluster::TierOptions {
    after: Duration, disk_use: u8, cache_bytes: u64, upload_rate: u64, delete_after: Duration, unused_limit: usize,
} }
fields! { cluster::peer::PeerTls { ca: Vec<u8>, certificate: Vec<u8>, key: Vec<u8>, } }
fields! { config::Config {
    data_dir: PathBuf, listeners: Vec<SocketAddr>, tls_listeners: Vec<SocketAddr>, tls: broker::tls::TlsOptions,
    tls_handshake_timeout_ms: u64, proxy_protocol: bool, socket: _, protocols: config::protocols::ProtocolsConfig,
    prometheus: [Option<SocketAddr>; 2], prometheus_tls: broker::tls::TlsOptions, prometheus_options: http::MetricsOptions,
    management: [Option<SocketAddr>; 2], management_tls: broker::tls::TlsOptions, api: http::ApiOptions, http: [Option<SocketAddr>; 2],
    http_named: bool, http_tls: broker::tls::TlsOptions, queues_http: http::QueuesOptions,
    access_keys: Vec<http::api::ConfiguredAccessKey>, declarations: _, push: push::AddressGuard, push_authorities: Option<PathBuf>,
    mail: push::MailOptions, sms: push::SmsOptions, definitions: Option<PathBuf>, default_user: String, default_pass: String,
    default_user_tags: Vec<String>, default_permissions: [String; 3], default_vhost: String, loopback_users: Vec<String>,
    auth_mechanisms: Vec<String>, anonymous: Option<(String, String)>, name_from: broker::tls::NameFrom,
    link_tls: broker::tls::TlsClientOptions, amqp10_link_tls: Option<broker::tls::TlsClientOptions>, auth: _,
    session: session::SessionConfig, max_connections: Option<u32>, queue_defaults: model::topology::QueueDefaults,
    patience: cluster::FailureTimeouts, memory_high_watermark: config::Threshold, total_memory_bytes: Option<u64>,
    disk_free_limit: config::Threshold, objects: broker::ObjectLimits, default_queue_type: String, node_name: String,
    cluster_name: Option<String>, shovels_predeclared: bool, static_shovels: BTreeMap<String, base::erlang::ErlangTerm>,
    event_exchange: bool, event_vhost: Option<String>, tags: [Vec<(String, String)>; 2], cluster: config::cluster::ClusterConfig,
    balance: cluster::BalanceOptions, bucket: Option<_>, tier: cluster::TierOptions, log_level: config::LogLevel,
    log_categories: Vec<(String, config::LogLevel)>, log_format: config::LogFormat, log_console: bool, log_file: Option<config::LogFile>,
    segment_bytes: u64, snapshot_every_bytes: u64, trace_bytes_max: u64, trace_age_max_ms: u64, otlp: Option<trace::CollectorEndpoint>,
} }
fields! { config::Config [.socket] {
    backlog: u16, nodelay: bool, keepalive: bool, send_buffer: Option<u32>, receive_buffer: Option<u32>,
} }
fields! { config::Config [.declarations] { queues: Vec<_>, topics: Vec<_>, } }
fields! { config::Config [.declarations.queues[0]] {
    name: String, attributes: BTreeMap<String, String>, dead_letter: Option<(String, u64)>,
} }
fields! { config::Config [.declarations.topics[0]] {
    name: String, attributes: BTreeMap<String, String>, queues: Vec<String>, subscription_attributes: BTreeMap<String, String>,
} }
fields! { config::Config [.auth] { backends: Vec<_>, request_backends: Vec<_>, timeout: Duration, cache: _, http: _, ldap: _, oauth: _, } }
fields! { config::Config [.auth.backends[0]] { authn: _, authz: _, } }
fields! { config::Config [.auth.cache] { backend: _, ttl: Duration, refusals: bool, } }
fields! { config::Config [.auth.http] { post: bool, urls: [String; 4], timeout: Option<Duration>, tls: _, } }
fields! { config::Config [.auth.http.tls] { files: broker::tls::TlsClientOptions, accepts_any_server: bool, } }
fields! { config::Config [.auth.ldap] {
    servers: Vec<String>, port: u16, use_tls: bool, use_starttls: bool, tls: _, timeout: Option<Duration>, pool_size: usize,
    idle_timeout: Option<Duration>, logs_queries: bool, user_dn_pattern: String, user_bind_pattern: Option<String>,
    dn_lookup_attribute: Option<String>, dn_lookup_base: Option<String>, dn_lookup_bind: _, other_bind: _,
    group_lookup_base: Option<String>, access_queries: [_; 3], tag_queries: Vec<(String, _)>,
} }
fields! { config::Config [.auth.oauth] {
    server: _, servers: BTreeMap<String, _>, provider: _, providers: BTreeMap<String, _>, accepts_any_audience: bool,
    accepts_no_expiry: bool, verifies_issuer: bool, regex_scopes: bool, browser_enabled: bool, browser_offers_password: bool, browser: _,
    browsers: BTreeMap<String, _>,
} }
fields! { config::Config [.auth.oauth.server] {
    id: Option<String>, kind: Option<String>, scope_prefix: Option<String>, additional_scopes_key: Option<String>,
    scope_aliases: BTreeMap<String, String>, username_claims: Vec<String>, provider: Option<String>,
} }
fields! { config::Config [.auth.oauth.provider] {
    issuer: Option<String>, discovery_path: Option<String>, discovery_parameters: BTreeMap<String, String>,
    endpoints: BTreeMap<&'static str, String>, signing_keys: BTreeMap<String, _>, default_key: Option<String>, algorithms: Vec<String>,
    tls: _,
} }
fields! { config::Config [.auth.oauth.browser] {
    id: Option<String>, disabled: bool, label: Option<String>, client_id: Option<String>, client_secret: Option<_>, scopes: Option<String>,
    provider_url: Option<String>, metadata_url: Option<String>, starts_at_provider: Option<bool>,
    authorization_parameters: BTreeMap<String, String>, token_parameters: BTreeMap<String, String>,
} }
fields! { config::Config [.bucket.as_ref().unwrap()] {
    name: String, prefix: String, endpoint: Option<String>, region: String, path_style: Option<bool>, credentials: _,
    authorities: Option<PathBuf>, encryption: Option<_>,
} }
fields! { config::ConfigLocation { source: Arc<str>, line: usize, } }
fields! { config::Loaded {
    config: config::Config, notes: Vec<config::Note>, warnings: Vec<String>, files: Vec<PathBuf>,
    in_force: config::in_force::EffectiveConfig, process: config::environment::ProcessOptions,
} }
fields! { config::LogFile { path: PathBuf, size_max: Option<u64>, kept: u32, } }
fields! { config::Note { place: config::ConfigLocation, key: String, why: &'static str, } }
fields! { config::Sources {
    file: Option<PathBuf>, data_dir: Option<PathBuf>, listen: Vec<SocketAddr>, management: Option<config::ListenerOverride>,
    prometheus: Option<config::ListenerOverride>, http: Option<config::ListenerOverride>, log_level: Option<config::LogLevel>,
    env: &dyn Fn(&str) -> Option<String>,
} }
fields! { config::classic::ClassicSettings {
    replaced: Vec<String>, assignments: Vec<config::file::Assignment>, notes: Vec<config::Note>, ..
} }
fields! { config::cluster::ClusterConfig {
    listener: Option<SocketAddr>, address: Option<String>, peers: Vec<String>, dns: Option<String>, extra_pods: Option<Vec<String>>,
    discovery_error: Option<String>, join: Option<String>, secret: String, former_secret: String, tls: [Option<PathBuf>; 3],
    heartbeat_ms: u64, sets_per_node: usize, sets_follow_cores: bool, replicas: usize, role: model::topology::NodeRole,
} }
fields! { config::draft::ConfigDraft { config: config::Config, node_ip: IpAddr, node_port: u16, left_out: [bool; 2], .. } }
fields! { config::environment::ProcessOptions {
    pid_file: Option<PathBuf>, keep_pid_file: bool, data_base: Option<PathBuf>, log_dir: PathBuf, log_dir_is_specified: bool,
    max_open_files: Option<u64>, plugins: config::environment::plugins::EnabledPlugins, ..
} }
fields! { config::environment::plugins::EnabledPlugins {
    file: PathBuf, file_is_specified: bool, from_variable: bool, listed: Option<Vec<String>>,
} }
fields! { config::file::Assignment { key: String, value: String, place: config::ConfigLocation, } }
fields! { config::keys::ConfigKey {
    pattern: &'static str, names: &'static [&'static str], unit: &'static str, default: &'static str, about: &'static str,
    effect: config::keys::Effect, live: bool,
} }
fields! { config::protocols::ProtocolPlugin {
    kind: _, enabled: bool, addresses: [Vec<SocketAddr>; 2], tls_prefix: &'static str, tls: broker::tls::TlsOptions, socket: _,
    proxy_protocol: bool, max_connections: Option<u32>, websocket: Option<_>,
} }
fields! { config::protocols::ProtocolPlugin [.websocket.as_ref().unwrap()] {
    path: String, origins: Vec<String>, hsts: Option<String>, idle_timeout: Duration,
} }
fields! { config::protocols::ProtocolsConfig { mqtt: _, stomp: _, amqp10: _, stream: _, plugins: [config::protocols::ProtocolPlugin; 6], } }
fields! { config::protocols::ProtocolsConfig [.mqtt] {
    allows_anonymous: bool, certificate_login: bool, client_id_from: Option<broker::tls::NameFrom>, vhost: String, ignores_colons: bool,
    exchange: _, mapping: _, session_expiry_max_s: u32, prefetch: u16, uses_quorum_queues: bool, disconnects_unauthorized: bool,
    packet_bytes_max: [usize; 2], topic_aliases_max: u16, qos0_backlog_max: u32, retains: bool,
    retained_limits: broker::mqtt::RetainedLimits, adds_client_id: bool, login_timeout: Duration,
} }
fields! { config::protocols::ProtocolsConfig [.mqtt.mapping] { sparkplug: bool, escapes: bool, } }
fields! { config::protocols::ProtocolsConfig [.stomp] {
    default_user: String, default_password: String, default_vhost: String, topic_exchange: String, implicit_connect: bool,
    certificate_login: bool, nack_requeues: bool, trailing_lf: bool, server: Option<String>, frame_bytes_max: [usize; 2],
    login_timeout: Duration, prefers_text: bool, uses_http_auth: bool,
} }
fields! { config::protocols::ProtocolsConfig [.amqp10] {
    server_properties: _, default_vhost: String, frame_bytes_max: u32, idle_timeout: Duration, handshake_timeout: Duration,
    sessions_max: u16, links_max: u32,
} }
fields! { config::protocols::ProtocolsConfig [.stream] {
    server_properties: _, frame_bytes_max: u32, heartbeat_s: u32, advertised_hosts: [Option<String>; 2],
    advertised_ports: [Option<u16>; 2], handshake_timeout: Duration,
} }
fields! { config::read::FileSettings {
    assignments: Vec<config::file::Assignment>, files: Vec<PathBuf>, notes: Vec<config::Note>, problems: Vec<config::ConfigError>,
    cookie: Option<String>, ..
} }
fields! { config::secret::Passphrase { text: String, iterations: u32, sha512: bool, long: bool, } }
fields! { http::ApiOptions {
    body_bytes_max: usize, vhosts_max: Option<u32>, vhost_defaults: http::VhostDefaults, passwords: http::PasswordPolicy,
    front: http::FrontendOptions, target_size: usize, time_limits: http::TimeLimits, unsupported_keys: Vec<String>, ..
} }
fields! { http::DefaultLimits { vhosts: model::topology::Pattern, max_connections: Option<u32>, max_queues: Option<u32>, } }
fields! { http::DefaultPolicy {
    name: String, vhosts: model::topology::Pattern, queues: model::topology::Pattern, apply_to: model::topology::ApplyTo,
    definition: Vec<(&'static str, i64)>,
} }
fields! { http::DefaultUser {
    name: String, vhosts: model::topology::Pattern, password: Option<String>, permissions: [String; 3], tags: Vec<String>,
} }
fields! { http::FrontendOptions {
    prefix: String, headers: Vec<(_, _)>, origins: Vec<String>, origins_max_age_s: Option<u32>, without_stats: bool, queue_totals: bool,
    operator_policies_fixed: bool, without_basic: bool, session_minutes: Option<u32>,
} }
fields! { http::LogTail { lines: _, .. } }
fields! { http::MetricsOptions { path: String, authenticated: bool, per_object: bool, } }
fields! { http::PasswordPolicy { hashing: model::topology::Hashing, rule: http::PasswordRule, } }
fields! { http::QueuesOptions { region: String, public_url: Option<String>, strict_purge: bool, .. } }
fields! { http::TimeLimits { read: Duration, idle: Duration, request: Duration, } }
fields! { http::VhostDefaults { limits: Vec<http::DefaultLimits>, policies: Vec<http::DefaultPolicy>, users: Vec<http::DefaultUser>, } }
fields! { http::api::ConfiguredAccessKey { id: String, secret: String, user: String, vhost: String, } }
fields! { http::control::ProcessInfo {
    node: String, data_dir: PathBuf, config_files: Vec<PathBuf>, log_files: Vec<String>, version: String, product: String,
    memory_high_watermark: _, environment: _, variables: _, configuration: _,
} }
fields! { http::control::ProcessRequest { command: http::control::ProcessCommand, reply: _, } }
fields! { model::topology::Formation { cluster: u64, nodes: Vec<model::topology::NodeRecord>, } }
fields! { model::topology::NodeProfile {
    zone: Option<String>, role: model::topology::NodeRole, replicas: usize, sets_per_node: Option<usize>, cores: usize,
} }
fields! { model::topology::NodeRecord {
    id: _, name: String, address: String, token: u64, incarnation: u64, state: model::topology::NodeState,
} }
fields! { model::topology::QueueDefaults {
    consumer_timeout: base::Millis, is_consumer_timeout_set: bool, silent_consumer_timeout: bool, quorum_delivery_limit: Option<u32>,
    count_every_return: bool,
} }
fields! { node::identity::StoredIdentity {
    incarnation: u64, token: u64, membership: Option<cluster::Membership>, level: base::ClusterLevel, ..
} }
fields! { push::AddressGuard { listed: Vec<push::AllowedTarget>, only_listed: bool, } }
fields! { push::MailOptions { server: String, from: String, } }
fields! { raft::MachineError { reason: String, } }
fields! { session::SessionConfig {
    server_properties: _, mechanisms: String, channel_max: u16, frame_max: u32, frame_max_initial: u32, heartbeat_s: u16,
    max_message_size: u64, consumer_max_per_channel: Option<u32>, stamps: client::MessageInterceptors, node_name: String,
    handshake_timeout: base::Millis, backlog_bytes_max: usize,
} }
fields! { trace::CollectorEndpoint { headers: Vec<trace::CollectorHeader>, tls: broker::tls::TlsClientOptions, .. } }

variants! { base::erlang::ErlangTerm {
    Atom(String), Text(String), Number(String), List(Vec<base::erlang::ErlangTerm>), Tuple(Vec<base::erlang::ErlangTerm>, usize),
} }
variants! { broker::tls::AlternativeName { Dns, Ip, Email, Uri, Other, } }
variants! { broker::tls::NameFrom { DistinguishedName, CommonName, AlternativeName(broker::tls::AlternativeName, usize), } }
variants! { broker::tls::RevocationCheck { Chain, Peer, BestEffort, } }
variants! { broker::tls::RevocationSource { Directory(PathBuf), Http(Duration), } }
variants! { broker::tls::TlsError {
    Missing(&'static str), Read { path: PathBuf, error: io::Error }, Content { path: PathBuf, why: &'static str }, Ciphers, ServerName,
    Verifier(_), Rustls(_),
} }
variants! { broker::tls::TlsVersion { V12, V13, } }
variants! { cluster::BalanceMode { On, Advise, Off, } }
variants! { cluster::FormationError {
    Refused(String), OtherPeers { peer: String, theirs: Vec<String>, ours: Vec<String> }, SameName(String), Stopping,
} }
variants! { cluster::LeaveReason { Removed, JoiningOther, } }
variants! { cluster::StartError {
    WrongBucket(String), Replica { set: _, error: raft::RaftError }, Pages { set: _, error: log::LogError }, Outdated(u64), Removed,
    Unavailable(cluster::SetUnavailable),
} }
variants! { config::ConfigError {
    Read { path: PathBuf, error: io::Error }, Syntax { place: config::ConfigLocation, why: String },
    UnknownKey { place: config::ConfigLocation, key: String, suggestion: Option<String> },
    BadValue { place: config::ConfigLocation, key: String, expected: String },
    Refused { place: config::ConfigLocation, key: String, why: &'static str }, Environment { name: String, expected: String },
} }
variants! { config::ListenerOverride { At(SocketAddr), Off, } }
variants! { config::LogFormat { Plain, Json, } }
variants! { config::LogLevel { Debug, Info, Warning, Error, None, } }
variants! { config::Threshold { Relative(f64), Absolute(u64), } }
variants! { config::file::Statement { Set(config::file::Assignment), Include(String, config::ConfigLocation), } }
variants! { config::keys::Effect { Set(_), Ignored(&'static str), Refused(&'static str), } }
variants! { config::secret::SecretTerm { Binary(Vec<u8>), Text(Vec<u8>), Atom(String), Integer(i32), } }
variants! { http::PasswordRule { Any, Longer(usize), Like(String), } }
variants! { http::control::ProcessCommand {
    Stop, StopApp, StartApp, Reset, Join(String), LogLevel(String), ApplyPlugins, RotateLogs, MemoryHighWatermark(String),
    DiskFreeLimit(String),
} _ }
variants! { log::LogError {
    Io { path: PathBuf, source: Arc<io::Error> }, DiskFull { path: PathBuf }, Poisoned,
    Damaged { path: PathBuf, offset: u64, first: u64, last: u64 }, NewestSegmentMissing { path: PathBuf, first: u64 }, Gone { index: u64 },
    Missing { index: u64 }, TooLarge { index: u64 }, NotContiguous { index: u64, expected: u64 }, SegmentInUse { first: u64 }, Installing,
    Closed, Format { path: PathBuf },
} }
variants! { model::topology::ApplyTo { All, Queues, Kind(model::topology::QueueKind), Exchanges, } }
variants! { model::topology::Hashing { Sha256, Sha512, Md5, } }
variants! { model::topology::NodeRole { Storage, Access, } }
variants! { model::topology::NodeState { Active, Draining, Leaving, } }
variants! { model::topology::QueueKind { Classic, Quorum, Stream, } }
variants! { node::NodeError {
    Bucket(_), Identity(node::identity::IdentityError), Start(cluster::StartError), Formation(cluster::FormationError), Discovery(String),
    Tls { what: &'static str, error: broker::tls::TlsError }, Authentication(_), Definitions { path: PathBuf, why: String },
    AccessKey { id: String, why: String }, Declaration(_), PeerTls { path: PathBuf, error: io::Error },
    Listen { address: SocketAddr, error: io::Error },
} }
variants! { node::identity::IdentityError {
    Io { path: PathBuf, error: io::Error }, InUse(PathBuf), Unknown(PathBuf), Halfway(PathBuf),
    Newer { path: PathBuf, level: base::ClusterLevel },
} }
variants! { node::telemetry::TelemetryError { AlreadySet, NotStarted, Category(String), File { path: PathBuf, error: io::Error }, } }
variants! { push::AllowedTarget { Host(String), Network(base::network::Network), } }
variants! { raft::RaftError {
    Log(String), Snapshot(String), Machine(raft::MachineError), Configuration(String), NotLeader { leader: Option<_> }, ChangeInProgress,
    OutcomeUnknown, UnknownMember(_), NoVoters, StillVoter(_), Stopped(String),
} }

functions! {
    base::ClusterLevel: (u8) -> base::ClusterLevel;
    base::Millis: (u64) -> base::Millis;
    base::Millis::from_timestamp: (u64) -> base::Millis;
    base::Millis::plus: (base::Millis, base::Millis) -> base::Millis;
    base::Millis::since: (base::Millis, base::Millis) -> base::Millis;
    base::erlang::ErlangTerm::tagged: (&base::erlang::ErlangTerm) -> Option<(&str, &[base::erlang::ErlangTerm])>;
    base::erlang::TermReader::new: (&str) -> base::erlang::TermReader;
    base::erlang::TermReader::argument: (&mut base::erlang::TermReader) -> &str;
    base::erlang::TermReader::term: (&mut base::erlang::TermReader, usize) -> Result<base::erlang::ErlangTerm, base::erlang::TermError>;
    config::terms::read: (&str) -> Result<Vec<base::erlang::ErlangTerm>, base::erlang::TermError>;
    base::erlang::read: (&str) -> Result<Vec<base::erlang::ErlangTerm>, base::erlang::TermError>;
    base::network::Network::contains: (&base::network::Network, IpAddr) -> bool;
    broker::tls::TlsClientOptions::set_server_name: (&mut broker::tls::TlsClientOptions, &str) -> ();
    broker::tls::TlsOptions::lacks_authorities: (&broker::tls::TlsOptions) -> bool;
    client::MessageInterceptors::rewrites_publishes: (client::MessageInterceptors) -> bool;
    client::MessageInterceptors::on_publish: (client::MessageInterceptors, _, &str, base::Millis) -> _;
    client::MessageInterceptors::on_delivery: (client::MessageInterceptors, &[u8], base::Millis) -> Cow<'_, [u8]>;
    cluster::BalanceMode::name: (cluster::BalanceMode) -> &'static str;
    config::Config::served: (&config::Config) -> _;
    config::Config::watermarks: (&config::Config) -> [u64; 2];
    config::Config::advertised: (&config::Config, &str) -> String;
    config::Config::access: (&config::Config) -> broker::AccessConfig;
    config::Config::amqp10_settings: (&config::Config) -> _;
    config::Config::stream_settings: (&config::Config) -> _;
    config::ConfigErrors: (Vec<config::ConfigError>) -> config::ConfigErrors;
    config::Threshold::bytes: (config::Threshold, u64) -> u64;
    config::classic::ClassicSettings::file: (&str, &str) -> Result<config::classic::ClassicSettings, base::erlang::TermError>;
    config::classic::ClassicSettings::arguments:
        (&str, &str) -> Result<(config::classic::ClassicSettings, Option<String>), base::erlang::TermError>;
    config::cluster::ClusterConfig::profile: (&config::cluster::ClusterConfig, &[(String, String)]) -> model::topology::NodeProfile;
    config::cluster::ClusterConfig::peer_address: (&config::cluster::ClusterConfig, &str) -> Result<String, config::value::Expected>;
    config::document::markdown: () -> String;
    config::draft::ConfigDraft::new: (String) -> config::draft::ConfigDraft;
    config::draft::ConfigDraft::finish: (config::draft::ConfigDraft) -> Result<config::Config, config::draft::InvalidKey>;
    config::environment::plugins::EnabledPlugins::allows: (&config::environment::plugins::EnabledPlugins, _) -> bool;
    config::environment::plugins::EnabledPlugins::enabled: (&config::environment::plugins::EnabledPlugins) -> Vec<&'static str>;
    config::environment::plugins::is_built_in: (&str) -> bool;
    config::environment::plugins::starts: (&str, _) -> bool;
    config::environment::unread_variable_note: (&str, &str) -> Option<config::Note>;
    config::file::statements: (&str, &str, &mut Vec<config::ConfigError>) -> Vec<config::file::Statement>;
    config::in_force::EffectiveConfig::command: (&mut config::in_force::EffectiveConfig, &str, &str) -> ();
    config::in_force::EffectiveConfig::command_in_form: (&mut config::in_force::EffectiveConfig, &str, &str) -> ();
    config::in_force::EffectiveConfig::reread:
        (&mut config::in_force::EffectiveConfig, config::in_force::EffectiveConfig) -> Vec<(String, bool)>;
    config::in_force::EffectiveConfig::renew: (&mut config::in_force::EffectiveConfig) -> ();
    config::in_force::EffectiveConfig::rows: (&config::in_force::EffectiveConfig) -> _;
    config::in_force::is_secret: (&str) -> bool;
    config::keys::ConfigKey::names: (&config::keys::ConfigKey) -> _;
    config::keys::all: () -> _;
    config::load: (&config::Sources) -> Result<config::Loaded, config::ConfigErrors>;
    config::source::load: (&config::Sources) -> Result<config::Loaded, config::ConfigErrors>;
    config::lookup::find: (&str) -> Option<(&'static config::keys::ConfigKey, String)>;
    config::lookup::is_near: (&str, &str) -> bool;
    config::lookup::leads_to_keys: (&str) -> bool;
    config::lookup::mistyped_name: (&str) -> Option<String>;
    config::lookup::nearest: (&str) -> Option<String>;
    config::read::FileSettings::all: (&config::Sources, &config::environment::Env) -> config::read::FileSettings;
    config::read::text_of: (&Path) -> io::Result<String>;
    config::references::resolve: (&mut Vec<config::file::Assignment>, &config::environment::Env, &mut Vec<config::ConfigError>) -> ();
    config::secret::Passphrase::new: (&str) -> config::secret::Passphrase;
    config::secret::Passphrase::encrypt: (&config::secret::Passphrase, &config::secret::SecretTerm, [u8; _]) -> String;
    config::secret::Passphrase::decrypt: (&config::secret::Passphrase, &str) -> Option<config::secret::SecretTerm>;
    config::secret::SecretTerm::plain: (&config::secret::SecretTerm) -> Option<String>;
    config::value::address: (&str, IpAddr) -> Result<SocketAddr, config::value::Expected>;
    config::value::binary_bytes: (&str) -> Result<u64, config::value::Expected>;
    config::value::bytes: (&str) -> Result<u64, config::value::Expected>;
    config::value::duration_ms: (&str, u64) -> Result<u64, config::value::Expected>;
    config::value::level: (&str) -> Result<config::LogLevel, config::value::Expected>;
    config::value::limit: (&str) -> Result<Option<u32>, config::value::Expected>;
    config::value::listener_override: (&str) -> Result<config::ListenerOverride, config::value::Expected>;
    config::value::number: (&str, u64, u64) -> Result<u64, config::value::Expected>;
    config::value::number_u16: (&str) -> Result<u16, config::value::Expected>;
    config::value::number_u32: (&str, u32) -> Result<u32, config::value::Expected>;
    config::value::one_of: (&str, &[&str]) -> Result<String, config::value::Expected>;
    config::value::own_bytes: (&str) -> Result<u64, config::value::Expected>;
    config::value::part: (&str, f64) -> Result<config::Threshold, config::value::Expected>;
    config::value::switch: (&str) -> Result<bool, config::value::Expected>;
    config::value::threshold: (&str, f64) -> Result<config::Threshold, config::value::Expected>;
    config::value::within: (Result<u64, config::value::Expected>, u64, u64) -> Result<u64, config::value::Expected>;
    http::FrontendOptions::unprefixed: (&http::FrontendOptions, &str) -> Result<&str, _>;
    http::FrontendOptions::page: (&http::FrontendOptions, &_) -> Option<_>;
    http::FrontendOptions::add_response_headers: (&http::FrontendOptions, &_, &mut _) -> ();
    http::LogTail::add: (&http::LogTail, &str) -> ();
    http::LogTail::last: (&http::LogTail, usize) -> String;
    http::LogTail::subscribe: (&http::LogTail) -> _;
    http::PasswordPolicy::hash: (&http::PasswordPolicy, &str) -> Result<(String, model::topology::Hashing), _>;
    http::control::ControlSocket::new: (http::control::ProcessInfo, Arc<http::LogTail>) -> (http::control::ControlSocket, _);
    http::control::ControlSocket::listen: (&http::control::ControlSocket) -> io::Result<()>;
    http::control::ControlSocket::set_running: (&http::control::ControlSocket, Arc<_>) -> ();
    http::control::ControlSocket::host: (&http::control::ControlSocket) -> Arc<_>;
    http::control::ControlSocket::set_info: (&http::control::ControlSocket, http::control::ProcessInfo) -> ();
    http::control::ControlSocket::set_phase: (&http::control::ControlSocket, _) -> ();
    http::control::ControlSocket::stop: (&http::control::ControlSocket, Duration).await -> ();
    log::DiskReserve::open: (&Path) -> Arc<log::DiskReserve>;
    log::DiskReserve::set_size: (&log::DiskReserve, u64) -> ();
    log::DiskReserve::is_in_use: (&log::DiskReserve) -> bool;
    log::DiskReserve::refill: (&log::DiskReserve, u64) -> ();
    model::topology::ApplyTo::name: (model::topology::ApplyTo) -> &'static str;
    model::topology::ApplyTo::from_name: (&str) -> Result<model::topology::ApplyTo, _>;
    model::topology::Formation::decode: (&mut _) -> Result<model::topology::Formation, _>;
    model::topology::Hashing::name: (model::topology::Hashing) -> &'static str;
    model::topology::Hashing::from_name: (&str) -> Option<model::topology::Hashing>;
    model::topology::Hashing::detect: (&str) -> Option<model::topology::Hashing>;
    model::topology::Hashing::is_hash: (model::topology::Hashing, &str) -> bool;
    model::topology::NodeRecord::is_nameless: (&model::topology::NodeRecord) -> bool;
    model::topology::NodeRecord::is_leaving: (&model::topology::NodeRecord) -> bool;
    model::topology::NodeRole::name: (model::topology::NodeRole) -> &'static str;
    model::topology::Pattern::new: (String) -> model::topology::Pattern;
    model::topology::Pattern::source: (&model::topology::Pattern) -> &str;
    model::topology::Pattern::check: (&str) -> Result<(), _>;
    model::topology::Pattern::search: (&model::topology::Pattern, &str) -> bool;
    model::topology::QueueKind::name: (model::topology::QueueKind) -> &'static str;
    model::topology::QueueKind::module: (model::topology::QueueKind) -> &'static str;
    node::Running::start:
        (config::Config, http::control::ControlSocket, Arc<node::identity::DataDirectory>).await -> Result<node::Running, node::NodeError>;
    node::Running::standing: (&node::Running) -> cluster::MembershipStatus;
    node::Running::reload: (&node::Running, &config::Config) -> ();
    node::Running::apply_plugins: (&node::Running, &config::Config) -> Result<(), node::NodeError>;
    node::Running::limit: (&node::Running, [u64; 2]) -> ();
    node::Running::answers: (&node::Running).await -> ();
    node::Running::leaving: (&node::Running).await -> cluster::LeaveReason;
    node::Running::stop: (node::Running).await -> ();
    node::about: (&config::Loaded) -> http::control::ProcessInfo;
    node::identity::DataDirectory::take: (&Path, Duration) -> Result<Arc<node::identity::DataDirectory>, node::identity::IdentityError>;
    node::identity::DataDirectory::path: (&node::identity::DataDirectory) -> &Path;
    node::identity::DataDirectory::reserve: (&node::identity::DataDirectory) -> &Arc<log::DiskReserve>;
    node::identity::DataDirectory::has_sets: (&node::identity::DataDirectory) -> bool;
    node::identity::DataDirectory::forget: (&node::identity::DataDirectory) -> Result<(), node::identity::IdentityError>;
    node::identity::StoredIdentity::open:
        (&Arc<node::identity::DataDirectory>) -> Result<node::identity::StoredIdentity, node::identity::IdentityError>;
    node::identity::StoredIdentity::found:
        (&Arc<node::identity::DataDirectory>, u64, cluster::Membership, base::ClusterLevel) -> Result<(), node::identity::IdentityError>;
    node::identity::StoredIdentity::data_dir: (&node::identity::StoredIdentity) -> &node::identity::DataDirectory;
    node::identity::StoredIdentity::join:
        (&mut node::identity::StoredIdentity, cluster::Membership) -> Result<base::PipeId, node::identity::IdentityError>;
    node::identity::StoredIdentity::mark_outdated: (&mut node::identity::StoredIdentity, u64) -> Result<(), node::identity::IdentityError>;
    node::identity::StoredIdentity::announced: (&node::identity::StoredIdentity) -> u64;
    node::identity::StoredIdentity::note_unannounced: (&node::identity::StoredIdentity) -> Result<(), node::identity::IdentityError>;
    node::identity::StoredIdentity::raise:
        (&mut node::identity::StoredIdentity, base::ClusterLevel) -> Result<(), node::identity::IdentityError>;
    node::identity::StoredIdentity::forget: (&mut node::identity::StoredIdentity) -> Result<(), node::identity::IdentityError>;
    node::join: (&config::Config, &cluster::MembershipStatus, &str).await -> Result<(), String>;
    node::leave: (&config::Config, &cluster::MembershipStatus, Duration).await -> Result<(), String>;
    node::peer_tls: (&[Option<PathBuf>; 3]) -> Result<Option<cluster::peer::PeerTls>, node::NodeError>;
    node::systemd::Systemd::new: (&dyn Fn(&str) -> Option<String>, u32) -> node::systemd::Systemd;
    node::systemd::Systemd::watchdog: (&node::systemd::Systemd) -> Option<Duration>;
    node::systemd::Systemd::starting: (&node::systemd::Systemd) -> ();
    node::systemd::Systemd::ready: (&node::systemd::Systemd) -> ();
    node::systemd::Systemd::reloading: (&node::systemd::Systemd) -> ();
    node::systemd::Systemd::stopping: (&node::systemd::Systemd) -> ();
    node::systemd::Systemd::alive: (&node::systemd::Systemd) -> ();
    node::telemetry::relevel: (&config::Config) -> Result<(), node::telemetry::TelemetryError>;
    node::telemetry::rotate: (bool) -> io::Result<()>;
    node::telemetry::start: (&config::Config, Arc<http::LogTail>) -> Result<(), node::telemetry::TelemetryError>;
    push::AddressGuard::check: (&push::AddressGuard, &str, IpAddr) -> Result<(), _>;
    push::AddressGuard::check_name: (&push::AddressGuard, &str) -> Result<(), _>;
    push::SmsOptions::set_url: (&mut push::SmsOptions, &str) -> Result<(), &'static str>;
    push::SmsOptions::set_header: (&mut push::SmsOptions, &str, &str) -> Result<(), &'static str>;
    push::SmsOptions::set_template: (&mut push::SmsOptions, &str) -> Result<(), &'static str>;
    push::SmsOptions::lacks_url: (&push::SmsOptions) -> bool;
    raft::MachineError::new: (String) -> raft::MachineError;
    trace::CollectorEndpoint::parse: (&str) -> Result<trace::CollectorEndpoint, _>;
    trace::CollectorEndpoint::parse_standard: (&str) -> Result<trace::CollectorEndpoint, _>;
    trace::CollectorEndpoint::parse_traces_url: (&str) -> Result<trace::CollectorEndpoint, _>;
    trace::CollectorEndpoint::url: (&trace::CollectorEndpoint) -> &str;
    trace::CollectorEndpoint::uses_tls: (&trace::CollectorEndpoint) -> bool;
    trace::CollectorEndpoint::check_files: (&trace::CollectorEndpoint) -> Result<(), broker::tls::TlsError>;
    trace::CollectorHeader::new: (&str, &str) -> Result<trace::CollectorHeader, _>;
    trace::CollectorHeader::name: (&trace::CollectorHeader) -> &str;
}

values! {
    base::ClusterLevel::FIRST: base::ClusterLevel;
    base::ClusterLevel::SECOND: base::ClusterLevel;
    base::ClusterLevel::THIRD: base::ClusterLevel;
    base::ClusterLevel::FOURTH: base::ClusterLevel;
    base::ClusterLevel::FIFTH: base::ClusterLevel;
    base::ClusterLevel::SIXTH: base::ClusterLevel;
    base::ClusterLevel::SEVENTH: base::ClusterLevel;
    base::ClusterLevel::NEWEST: base::ClusterLevel;
    base::ClusterLevel::ALL: [(base::ClusterLevel, &'static str); _];
    config::AMQP_PORT: u16;
    config::ANY: IpAddr;
    config::HTTP_PORT: u16;
    config::HTTP_TLS_PORT: u16;
    config::MANAGEMENT_PORT: u16;
    config::MANAGEMENT_TLS_PORT: u16;
    config::PROMETHEUS_PORT: u16;
    config::PROMETHEUS_TLS_PORT: u16;
    config::environment::NO_EFFECT: &[(&str, &str)];
    config::environment::SERVER_ARGUMENTS: &str;
    config::environment::VARIABLES: &[(&str, &str)];
    config::environment::plugins::LISTENER_PLUGINS: [(_, &str); 2];
    config::keys::CHAPTERS: [config::keys::Chapter; _];
}

aliases! {
    config::terms::ErlangTerm = base::erlang::ErlangTerm;
    config::terms::TermError = (usize, String);
    base::erlang::TermError = (usize, String);
    config::terms::TermReader = base::erlang::TermReader;
    model::set::mqtt::RetainedLimits = broker::mqtt::RetainedLimits;
    session::MessageInterceptors = client::MessageInterceptors;
    cluster::peer::Membership = cluster::Membership;
    config::file::ConfigError = config::ConfigError;
    config::file::ConfigErrors = config::ConfigErrors;
    config::file::ConfigLocation = config::ConfigLocation;
    config::Door = config::ListenerOverride;
    config::source::ListenerOverride = config::ListenerOverride;
    config::source::Loaded = config::Loaded;
    config::source::Note = config::Note;
    config::Place = config::ConfigLocation;
    config::Problems = config::ConfigErrors;
    config::source::Sources = config::Sources;
    config::cluster::Cluster = config::cluster::ClusterConfig;
    config::draft::InvalidKey = (&'static str, config::value::Expected);
    config::environment::Env = dyn Fn(&str) -> Option<String>;
    config::in_force::InForce = config::in_force::EffectiveConfig;
    config::keys::Chapter = (&'static str, &'static [config::keys::ConfigKey]);
    config::keys::Remark = Option<&'static str>;
    config::value::Expected = String;
    http::api::ApiOptions = http::ApiOptions;
    http::api::DefaultLimits = http::DefaultLimits;
    http::api::DefaultPolicy = http::DefaultPolicy;
    http::api::DefaultUser = http::DefaultUser;
    http::api::FrontendOptions = http::FrontendOptions;
    http::api::PasswordPolicy = http::PasswordPolicy;
    http::api::PasswordRule = http::PasswordRule;
    http::api::VhostDefaults = http::VhostDefaults;
    node::identity::Folder = node::identity::DataDirectory;
    node::identity::Identity = node::identity::StoredIdentity;
}

traits! {
    base::ClusterLevel: Clone, Copy, Debug, Default, Display, Eq, PartialEq, Ord, PartialOrd;
    base::Millis: Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash;
    base::PipeId: Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash;
    base::erlang::ErlangTerm: Clone, Debug, Display, Eq, PartialEq;
    base::network::Network: Clone, Copy, Debug, Eq, PartialEq, FromStr;
    broker::AccessConfig: Clone, Debug;
    broker::ObjectLimits: Clone, Copy, Debug, Default, Eq, PartialEq;
    broker::mqtt::RetainedLimits: Clone, Copy, Debug, Eq, PartialEq;
    broker::tls::AlternativeName: Clone, Copy, Debug, Default, Eq, PartialEq;
    broker::tls::NameFrom: Clone, Copy, Debug, Default, Eq, PartialEq;
    broker::tls::RevocationCheck: Clone, Copy, Debug, Eq, PartialEq;
    broker::tls::RevocationOptions: Clone, Debug, Default, Eq, PartialEq;
    broker::tls::RevocationSource: Clone, Debug, Eq, PartialEq;
    broker::tls::TlsClientOptions: Clone, Debug, Default, Eq, PartialEq;
    broker::tls::TlsError: Debug, Display, Error;
    broker::tls::TlsOptions: Clone, Debug, Default, Eq, PartialEq;
    broker::tls::TlsVersion: Clone, Copy, Debug, Eq, PartialEq;
    broker::tls::TrustStoreOptions: Clone, Debug, Default, Eq, PartialEq;
    client::MessageInterceptors: Clone, Copy, Debug, Default, Eq, PartialEq;
    cluster::BalanceMode: Clone, Copy, Debug, Eq, PartialEq;
    cluster::BalanceOptions: Clone, Copy, Debug, Default, Eq, PartialEq;
    cluster::FailureTimeouts: Clone, Copy, Debug, Default, Eq, PartialEq;
    cluster::FormationError: Debug, Display, Error;
    cluster::LeaveReason: Clone, Copy, Debug, Eq, PartialEq;
    cluster::Membership: Clone, Debug, Eq, PartialEq;
    cluster::MembershipStatus: Clone, Debug, Default;
    cluster::SetUnavailable: Clone, Copy, Debug, Display, Error, Eq, PartialEq;
    cluster::StartError: Debug, Display, Error;
    cluster::TierOptions: Clone, Copy, Debug, Default, Eq, PartialEq;
    cluster::peer::PeerTls: Clone, Debug, Eq, PartialEq;
    config::Config: Clone, Debug, Default, PartialEq;
    config::ConfigError: Debug, Display, Error;
    config::ConfigErrors: Debug, Display, Error;
    config::ConfigLocation: Clone, Debug, Display, Eq, PartialEq;
    config::ListenerOverride: Clone, Copy, Debug, Eq, PartialEq;
    config::Loaded: Clone, Debug;
    config::LogFile: Clone, Debug, Eq, PartialEq;
    config::LogFormat: Clone, Copy, Debug, Eq, PartialEq;
    config::LogLevel: Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd;
    config::Note: Clone, Debug, Eq, PartialEq;
    config::Threshold: Clone, Copy, Debug, PartialEq;
    config::classic::ClassicSettings: Debug, Default;
    config::cluster::ClusterConfig: Clone, Debug, Default, Eq, PartialEq;
    config::draft::ConfigDraft: Debug;
    config::environment::ProcessOptions: Clone, Debug, Default, Eq, PartialEq;
    config::environment::plugins::EnabledPlugins: Clone, Debug, Default, Eq, PartialEq;
    config::file::Assignment: Clone, Debug, Eq, PartialEq;
    config::file::Statement: Clone, Debug, Eq, PartialEq;
    config::in_force::EffectiveConfig: Clone, Debug, Default, Eq, PartialEq;
    config::keys::ConfigKey: Clone, Copy;
    config::keys::Effect: Clone, Copy;
    config::protocols::ProtocolPlugin: Clone, Debug, PartialEq;
    config::protocols::ProtocolsConfig: Clone, Debug, Default, PartialEq;
    config::read::FileSettings: Default;
    config::secret::Passphrase: Clone, Debug, Eq, PartialEq;
    config::secret::SecretTerm: Clone, Debug, Eq, PartialEq;
    http::ApiOptions: Clone, Debug, Default, PartialEq;
    http::DefaultLimits: Clone, Debug, Default, PartialEq;
    http::DefaultPolicy: Clone, Debug, Default, PartialEq;
    http::DefaultUser: Clone, Debug, Default, PartialEq;
    http::FrontendOptions: Clone, Debug, Default, Eq, PartialEq;
    http::LogTail: Debug, Default;
    http::MetricsOptions: Clone, Debug, Default, Eq, PartialEq;
    http::PasswordPolicy: Clone, Debug, Default, Eq, PartialEq;
    http::PasswordRule: Clone, Debug, Default, Eq, PartialEq;
    http::QueuesOptions: Clone, Debug, Default, Eq, PartialEq;
    http::TimeLimits: Clone, Copy, Debug, Default, Eq, PartialEq;
    http::VhostDefaults: Clone, Debug, Default, PartialEq;
    http::api::ConfiguredAccessKey: Clone, Debug, Default, Eq, PartialEq;
    http::control::ControlSocket: Clone;
    http::control::ProcessCommand: Clone, Debug, Eq, PartialEq;
    http::control::ProcessInfo: Clone, Debug, Default;
    http::control::ProcessRequest: Debug;
    log::DiskReserve: Debug;
    log::LogError: Clone, Debug, Display, Error;
    model::topology::ApplyTo: Clone, Copy, Debug, Default, Eq, PartialEq;
    model::topology::Formation: Clone, Debug, Eq, PartialEq;
    model::topology::Hashing: Clone, Copy, Debug, Default, Eq, PartialEq;
    model::topology::NodeProfile: Clone, Debug, Default, Eq, PartialEq;
    model::topology::NodeRecord: Clone, Debug, Eq, PartialEq;
    model::topology::NodeRole: Clone, Copy, Debug, Default, Eq, PartialEq;
    model::topology::NodeState: Clone, Copy, Debug, Eq, PartialEq;
    model::topology::Pattern: Clone, Debug, Default, PartialEq;
    model::topology::QueueDefaults: Clone, Copy, Debug, Default, Eq, PartialEq;
    model::topology::QueueKind: Clone, Copy, Debug, Eq, PartialEq;
    node::NodeError: Debug, Display, Error;
    node::identity::DataDirectory: Debug;
    node::identity::IdentityError: Debug, Display, Error;
    node::identity::StoredIdentity: Debug;
    node::systemd::Systemd: Debug;
    node::telemetry::TelemetryError: Debug, Display, Error;
    push::AddressGuard: Clone, Debug, Default, Eq, PartialEq;
    push::AllowedTarget: Clone, Debug, Eq, PartialEq, FromStr;
    push::MailOptions: Clone, Debug, Default, Eq, PartialEq;
    push::SmsOptions: Clone, Debug, Default, Eq, PartialEq;
    raft::MachineError: Debug, Display, Error;
    raft::RaftError: Debug, Display, Error;
    session::SessionConfig: Clone, Debug, Default, PartialEq;
    trace::CollectorEndpoint: Clone, Debug, Eq, PartialEq;
    trace::CollectorHeader: Clone, Debug, Eq, PartialEq;
}
