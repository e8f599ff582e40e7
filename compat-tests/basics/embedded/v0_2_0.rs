//! A program for release 0.2.0.
//!
//! It leaves out the members that release 0.3.0 renamed or changed, which `docs/contributing/embedding.md` lists.
#![expect(deprecated, reason = "the old names are under test")]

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

use leveret::cluster::{Patience, Standing};
use leveret::config::{Config, Door, Loaded, LogLevel, Problems, Sources, Threshold, load};
use leveret::http::Tail;
use leveret::http::control::{About, Control};
use leveret::node::identity::Folder;
use leveret::node::{NodeError, Running};
use leveret::{base, broker, cluster, config, http, log, model, node, push, raft, session, trace};

#[tokio::test(flavor = "multi_thread")]
async fn a_program_written_for_0_2_0_starts_and_stops_a_node() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = directory.path().join("data");
    std::fs::create_dir(&data_dir).unwrap();
    // An empty directory, so that the host's configuration files are not read.
    let env =
        |name: &str| (name == "RABBITMQ_CONFIG_FILES").then(|| data_dir.display().to_string());
    let management: Option<Door> = None;
    let loaded: Result<Loaded, Problems> = load(&Sources {
        file: None,
        data_dir: Some(data_dir.clone()),
        listen: Vec::new(),
        management,
        http: None,
        prometheus: None,
        log_level: Some(LogLevel::Error),
        env: &env,
    });
    let mut config: Config = loaded.unwrap().config;
    config.listeners = vec![SocketAddr::from(([127, 0, 0, 1], 0))];
    [config.management, config.prometheus, config.http] = [[None, None]; 3];
    config.disk_free_limit = Threshold::Absolute(1);
    config.patience = Patience::default();
    config.session.heartbeat_s = 30;
    config.cluster = leveret::config::cluster::Cluster::default();

    let folder = Folder::take(&data_dir, Duration::ZERO).unwrap();
    let about = About {
        data_dir: data_dir.clone(),
        ..About::default()
    };
    let (control, _orders) = Control::new(about, Arc::new(Tail::default()));
    let started: Result<Running, NodeError> = Running::start(config.clone(), control, folder).await;
    let running = started.unwrap();
    tokio::time::timeout(Duration::from_secs(60), running.answers())
        .await
        .unwrap();
    let _standing: Standing = running.standing();
    running.reload(&config);
    running.limit(config.watermarks());
    running.stop().await;

    assert!(data_dir.join("node.meta").is_file());
}

fields! { base::PipeId { node: _, incarnation: u64, } }
fields! { broker::Access {
    loopback_users: Vec<String>, connections_max: Option<u32>, anonymous: Option<(String, String)>, name_from: broker::tls::NameFrom, ..
} }
fields! { broker::ObjectLimits { channels: Option<u32>, queues: Option<u32>, exchanges: Option<u32>, relaxed_redeclaration: bool, } }
fields! { broker::listener::SocketOptions {
    backlog: u16, nodelay: bool, keepalive: bool, send_buffer: Option<u32>, receive_buffer: Option<u32>,
} }
fields! { broker::tls::TlsOptions {
    authorities: Option<PathBuf>, certificate: Option<PathBuf>, key: Option<PathBuf>, password: Option<String>, verify: bool,
    require: bool, depth: Option<usize>, versions: Vec<broker::tls::TlsVersion>, ciphers: Vec<String>, server_order: bool, ..
} }
fields! { cluster::Membership { node: _, formation: model::topology::Formation, } }
fields! { cluster::Patience { leases: Duration, replicas: Duration, } }
fields! { cluster::Standing { name: String, token: u64, cluster: u64, others: Vec<String>, .. } }
fields! { cluster::peer::PeerTls { ca: Vec<u8>, certificate: Vec<u8>, key: Vec<u8>, } }
fields! { config::Config {
    data_dir: PathBuf, listeners: Vec<SocketAddr>, tls_listeners: Vec<SocketAddr>, tls: broker::tls::TlsOptions,
    tls_handshake_timeout_ms: u64, proxy_protocol: bool, socket: broker::listener::SocketOptions, prometheus: [Option<SocketAddr>; 2],
    prometheus_tls: broker::tls::TlsOptions, prometheus_options: http::MetricsOptions, management: [Option<SocketAddr>; 2],
    management_tls: broker::tls::TlsOptions, api: http::ApiOptions, http: [Option<SocketAddr>; 2], http_named: bool,
    http_tls: broker::tls::TlsOptions, queues_http: http::QueuesOptions, push: push::Guard, push_authorities: Option<PathBuf>,
    mail: push::MailOptions, definitions: Option<PathBuf>, default_user: String, default_pass: String, default_user_tags: Vec<String>,
    default_permissions: [String; 3], default_vhost: String, loopback_users: Vec<String>, auth_mechanisms: Vec<String>,
    anonymous: Option<(String, String)>, name_from: broker::tls::NameFrom, session: session::SessionConfig, max_connections: Option<u32>,
    queue_defaults: model::topology::QueueDefaults, patience: cluster::Patience, memory_high_watermark: config::Threshold,
    total_memory_bytes: Option<u64>, disk_free_limit: config::Threshold, objects: broker::ObjectLimits, default_queue_type: String,
    node_name: String, cluster_name: Option<String>, shovels_predeclared: bool, tags: [Vec<(String, String)>; 2],
    cluster: config::cluster::Cluster, log_level: config::LogLevel, log_categories: Vec<(String, config::LogLevel)>,
    log_format: config::LogFormat, log_console: bool, log_file: Option<config::LogFile>, segment_bytes: u64, snapshot_every_bytes: u64,
    trace_bytes_max: u64, trace_age_max_ms: u64, otlp: Option<trace::Endpoint>, ..
} }
fields! { config::Loaded {
    config: config::Config, notes: Vec<config::Note>, files: Vec<PathBuf>, in_force: config::in_force::InForce, ..
} }
fields! { config::LogFile { path: PathBuf, size_max: Option<u64>, kept: u32, } }
fields! { config::Note { place: config::Place, key: String, why: &'static str, } }
fields! { config::Place { source: Arc<str>, line: usize, } }
fields! { config::Sources {
    file: Option<PathBuf>, data_dir: Option<PathBuf>, listen: Vec<SocketAddr>, management: Option<config::Door>,
    prometheus: Option<config::Door>, http: Option<config::Door>, log_level: Option<config::LogLevel>,
    env: &dyn Fn(&str) -> Option<String>,
} }
fields! { config::classic::Classic { replaced: Vec<String>, notes: Vec<config::Note>, .. } }
fields! { config::cluster::Cluster {
    listener: Option<SocketAddr>, address: Option<String>, peers: Vec<String>, dns: Option<String>, join: Option<String>, secret: String,
    former_secret: String, tls: [Option<PathBuf>; 3], heartbeat_ms: u64, sets_per_node: usize, ..
} }
fields! { config::draft::Draft { config: config::Config, node_ip: IpAddr, node_port: u16, left_out: [bool; 2], .. } }
fields! { config::file::Assignment { key: String, value: String, place: config::Place, } }
fields! { config::keys::Key {
    pattern: &'static str, names: &'static [&'static str], unit: &'static str, default: &'static str, about: &'static str,
    effect: config::keys::Effect, live: bool,
} }
fields! { config::read::Said {
    assignments: Vec<config::file::Assignment>, files: Vec<PathBuf>, notes: Vec<config::Note>, problems: Vec<config::ConfigError>,
    cookie: Option<String>, ..
} }
fields! { config::secret::Passphrase { text: String, iterations: u32, sha512: bool, long: bool, } }
fields! { http::ApiOptions {
    body_bytes_max: usize, vhosts_max: Option<u32>, vhost_defaults: http::VhostDefaults, passwords: http::Passwords, front: http::Front,
    target_size: usize, ..
} }
fields! { http::DefaultLimits { vhosts: model::topology::Pattern, max_connections: Option<u32>, max_queues: Option<u32>, } }
fields! { http::DefaultPolicy {
    name: String, vhosts: model::topology::Pattern, queues: model::topology::Pattern, apply_to: model::topology::ApplyTo,
    definition: Vec<(&'static str, i64)>,
} }
fields! { http::DefaultUser {
    name: String, vhosts: model::topology::Pattern, password: Option<String>, permissions: [String; 3], tags: Vec<String>,
} }
fields! { http::Front {
    prefix: String, headers: Vec<(_, _)>, origins: Vec<String>, origins_max_age_s: Option<u32>, without_stats: bool, queue_totals: bool,
    operator_policies_fixed: bool, without_basic: bool, session_minutes: Option<u32>,
} }
fields! { http::MetricsOptions { path: String, authenticated: bool, per_object: bool, } }
fields! { http::Passwords { hashing: model::topology::Hashing, rule: http::PasswordRule, } }
fields! { http::QueuesOptions { region: String, public_url: Option<String>, strict_purge: bool, .. } }
fields! { http::Tail { lines: _, .. } }
fields! { http::VhostDefaults { limits: Vec<http::DefaultLimits>, policies: Vec<http::DefaultPolicy>, users: Vec<http::DefaultUser>, } }
fields! { http::control::About {
    node: String, data_dir: PathBuf, config_files: Vec<PathBuf>, log_files: Vec<String>, version: String, product: String,
    memory_high_watermark: _, environment: _, variables: _, configuration: _,
} }
fields! { model::topology::Formation { cluster: u64, nodes: Vec<model::topology::NodeRecord>, } }
fields! { model::topology::NodeRecord {
    id: _, name: String, address: String, token: u64, incarnation: u64, state: model::topology::NodeState,
} }
fields! { model::topology::QueueDefaults {
    consumer_timeout: base::Millis, quorum_delivery_limit: Option<u32>, count_every_return: bool, ..
} }
fields! { node::identity::Identity {
    incarnation: u64, token: u64, membership: Option<cluster::Membership>, level: base::ClusterLevel, ..
} }
fields! { push::Guard { listed: Vec<push::Place>, only_listed: bool, } }
fields! { push::MailOptions { server: String, from: String, } }
fields! { raft::MachineError { reason: String, } }
fields! { session::SessionConfig {
    server_properties: _, mechanisms: String, channel_max: u16, frame_max: u32, frame_max_initial: u32, heartbeat_s: u16,
    max_message_size: u64, consumer_max_per_channel: Option<u32>, stamps: session::Stamps, node_name: String,
    handshake_timeout: base::Millis, backlog_bytes_max: usize,
} }
fields! { session::Stamps { received: Option<bool>, routed_by: Option<bool>, sent: bool, } }

variants! { broker::tls::AlternativeName { Dns, Ip, Email, Uri, Other, } }
variants! { broker::tls::NameFrom { DistinguishedName, CommonName, AlternativeName(broker::tls::AlternativeName, usize), } }
variants! { broker::tls::TlsError {
    Missing(&'static str), Read { path: PathBuf, error: io::Error }, Content { path: PathBuf, why: &'static str }, Ciphers, Verifier(_),
    Rustls(_),
} _ }
variants! { broker::tls::TlsVersion { V12, V13, } }
variants! { cluster::FormationError {
    Refused(String), OtherPeers { peer: String, theirs: Vec<String>, ours: Vec<String> }, SameName(String), Stopping,
} }
variants! { cluster::Leaving { Removed, } _ }
variants! { cluster::StartError { Replica { set: _, error: raft::RaftError }, Pages { set: _, error: log::LogError }, } _ }
variants! { config::ConfigError {
    Read { path: PathBuf, error: io::Error }, Syntax { place: config::Place, why: String },
    UnknownKey { place: config::Place, key: String, suggestion: Option<String> },
    BadValue { place: config::Place, key: String, expected: String }, Refused { place: config::Place, key: String, why: &'static str },
    Environment { name: String, expected: String },
} }
variants! { config::Door { At(SocketAddr), Off, } }
variants! { config::LogFormat { Plain, Json, } }
variants! { config::LogLevel { Debug, Info, Warning, Error, None, } }
variants! { config::Threshold { Relative(f64), Absolute(u64), } }
variants! { config::file::Statement { Set(config::file::Assignment), Include(String, config::Place), } }
variants! { config::keys::Effect { Set(_), Ignored(&'static str), Refused(&'static str), } }
variants! { config::secret::Term { Binary(Vec<u8>), Text(Vec<u8>), Atom(String), Integer(i32), } }
variants! { config::terms::Term {
    Atom(String), Text(String), Number(String), List(Vec<config::terms::Term>), Tuple(Vec<config::terms::Term>, usize),
} }
variants! { http::PasswordRule { Any, Longer(usize), Like(String), } }
variants! { http::control::Verb {
    Stop, StopApp, StartApp, Reset, Join(String), LogLevel(String), RotateLogs, MemoryHighWatermark(String), DiskFreeLimit(String),
} _ }
variants! { log::LogError {
    Io { path: PathBuf, source: Arc<io::Error> }, DiskFull { path: PathBuf }, Poisoned,
    Damaged { path: PathBuf, offset: u64, first: u64, last: u64 }, Gone { index: u64 }, Missing { index: u64 }, TooLarge { index: u64 },
    NotContiguous { index: u64, expected: u64 }, SegmentInUse { first: u64 }, Installing, Closed, Format { path: PathBuf },
} _ }
variants! { model::topology::ApplyTo { All, Queues, Kind(model::topology::QueueKind), Exchanges, } }
variants! { model::topology::Hashing { Sha256, Sha512, Md5, } }
variants! { model::topology::NodeState { Active, Draining, Leaving, } }
variants! { model::topology::QueueKind { Classic, Quorum, Stream, } }
variants! { node::NodeError {
    Identity(node::identity::IdentityError), Start(cluster::StartError), Formation(cluster::FormationError),
    Tls { what: &'static str, error: broker::tls::TlsError }, Definitions { path: PathBuf, why: String },
    PeerTls { path: PathBuf, error: io::Error }, Listen { address: SocketAddr, error: io::Error },
} _ }
variants! { node::identity::IdentityError {
    Io { path: PathBuf, error: io::Error }, InUse(PathBuf), Unknown(PathBuf), Halfway(PathBuf),
    Newer { path: PathBuf, level: base::ClusterLevel },
} }
variants! { node::telemetry::TelemetryError { AlreadySet, NotStarted, Category(String), File { path: PathBuf, error: io::Error }, } }
variants! { push::Place { Host(String), Network(base::network::Network), } }
variants! { raft::RaftError {
    Log(String), Snapshot(String), Machine(raft::MachineError), Configuration(String), NotLeader { leader: Option<_> }, ChangeInProgress,
    OutcomeUnknown, UnknownMember(_), NoVoters, StillVoter(_), Stopped(String),
} }

functions! {
    base::ClusterLevel: (u8) -> base::ClusterLevel;
    base::Millis: (u64) -> base::Millis;
    base::Millis::plus: (base::Millis, base::Millis) -> base::Millis;
    base::Millis::since: (base::Millis, base::Millis) -> base::Millis;
    base::network::Network::contains: (&base::network::Network, IpAddr) -> bool;
    config::Config::served: (&config::Config) -> _;
    config::Config::watermarks: (&config::Config) -> [u64; 2];
    config::Config::advertised: (&config::Config, &str) -> String;
    config::Config::access: (&config::Config) -> broker::Access;
    config::Threshold::bytes: (config::Threshold, u64) -> u64;
    config::classic::Classic::file: (&str, &str) -> Result<config::classic::Classic, config::terms::Wrong>;
    config::classic::Classic::arguments: (&str, &str) -> Result<(config::classic::Classic, Option<String>), config::terms::Wrong>;
    config::cluster::Cluster::peer_address: (&config::cluster::Cluster, &str) -> Result<String, config::value::Expected>;
    config::document::markdown: () -> String;
    config::draft::Draft::new: (String) -> config::draft::Draft;
    config::draft::Draft::finish: (config::draft::Draft) -> Result<config::Config, config::draft::Wrong>;
    config::file::statements: (&str, &str, &mut Vec<config::ConfigError>) -> Vec<config::file::Statement>;
    config::in_force::InForce::command: (&mut config::in_force::InForce, &str, &str) -> ();
    config::in_force::InForce::command_in_form: (&mut config::in_force::InForce, &str, &str) -> ();
    config::in_force::InForce::reread: (&mut config::in_force::InForce, config::in_force::InForce) -> Vec<(String, bool)>;
    config::in_force::InForce::renew: (&mut config::in_force::InForce) -> ();
    config::in_force::InForce::rows: (&config::in_force::InForce) -> _;
    config::in_force::is_secret: (&str) -> bool;
    config::keys::Key::names: (&config::keys::Key) -> _;
    config::keys::all: () -> _;
    config::load: (&config::Sources) -> Result<config::Loaded, config::Problems>;
    config::source::load: (&config::Sources) -> Result<config::Loaded, config::Problems>;
    config::lookup::find: (&str) -> Option<(&'static config::keys::Key, String)>;
    config::lookup::is_near: (&str, &str) -> bool;
    config::lookup::leads_to_keys: (&str) -> bool;
    config::lookup::nearest: (&str) -> Option<String>;
    config::read::Said::all: (&config::Sources, &config::environment::Env) -> config::read::Said;
    config::read::text_of: (&Path) -> io::Result<String>;
    config::references::resolve: (&mut Vec<config::file::Assignment>, &config::environment::Env, &mut Vec<config::ConfigError>) -> ();
    config::secret::Passphrase::new: (&str) -> config::secret::Passphrase;
    config::secret::Passphrase::encrypt: (&config::secret::Passphrase, &config::secret::Term, [u8; _]) -> String;
    config::secret::Passphrase::decrypt: (&config::secret::Passphrase, &str) -> Option<config::secret::Term>;
    config::secret::Term::plain: (&config::secret::Term) -> Option<String>;
    config::terms::Reader::new: (&str) -> config::terms::Reader;
    config::terms::Reader::argument: (&mut config::terms::Reader) -> &str;
    config::terms::Reader::term: (&mut config::terms::Reader, usize) -> Result<config::terms::Term, config::terms::Wrong>;
    config::terms::read: (&str) -> Result<Vec<config::terms::Term>, config::terms::Wrong>;
    config::value::address: (&str, IpAddr) -> Result<SocketAddr, config::value::Expected>;
    config::value::binary_bytes: (&str) -> Result<u64, config::value::Expected>;
    config::value::bytes: (&str) -> Result<u64, config::value::Expected>;
    config::value::door: (&str) -> Result<config::Door, config::value::Expected>;
    config::value::duration_ms: (&str, u64) -> Result<u64, config::value::Expected>;
    config::value::level: (&str) -> Result<config::LogLevel, config::value::Expected>;
    config::value::limit: (&str) -> Result<Option<u32>, config::value::Expected>;
    config::value::number: (&str, u64, u64) -> Result<u64, config::value::Expected>;
    config::value::number_u16: (&str) -> Result<u16, config::value::Expected>;
    config::value::number_u32: (&str, u32) -> Result<u32, config::value::Expected>;
    config::value::one_of: (&str, &[&str]) -> Result<String, config::value::Expected>;
    config::value::own_bytes: (&str) -> Result<u64, config::value::Expected>;
    config::value::part: (&str, f64) -> Result<config::Threshold, config::value::Expected>;
    config::value::switch: (&str) -> Result<bool, config::value::Expected>;
    config::value::threshold: (&str, f64) -> Result<config::Threshold, config::value::Expected>;
    config::value::within: (Result<u64, config::value::Expected>, u64, u64) -> Result<u64, config::value::Expected>;
    http::Front::page: (&http::Front, &_) -> Option<_>;
    http::Passwords::hash: (&http::Passwords, &str) -> Result<(String, model::topology::Hashing), _>;
    http::Tail::add: (&http::Tail, &str) -> ();
    http::Tail::last: (&http::Tail, usize) -> String;
    http::control::Control::new: (http::control::About, Arc<http::Tail>) -> (http::control::Control, _);
    http::control::Control::listen: (&http::control::Control) -> io::Result<()>;
    http::control::Control::host: (&http::control::Control) -> Arc<_>;
    http::control::Control::stop: (&http::control::Control, Duration).await -> ();
    model::topology::ApplyTo::name: (model::topology::ApplyTo) -> &'static str;
    model::topology::Formation::decode: (&mut _) -> Result<model::topology::Formation, _>;
    model::topology::Hashing::name: (model::topology::Hashing) -> &'static str;
    model::topology::Hashing::from_name: (&str) -> Option<model::topology::Hashing>;
    model::topology::Hashing::is_hash: (model::topology::Hashing, &str) -> bool;
    model::topology::Pattern::new: (String) -> model::topology::Pattern;
    model::topology::Pattern::source: (&model::topology::Pattern) -> &str;
    model::topology::Pattern::search: (&model::topology::Pattern, &str) -> bool;
    model::topology::QueueKind::name: (model::topology::QueueKind) -> &'static str;
    model::topology::QueueKind::module: (model::topology::QueueKind) -> &'static str;
    node::Running::start:
        (config::Config, http::control::Control, Arc<node::identity::Folder>).await -> Result<node::Running, node::NodeError>;
    node::Running::standing: (&node::Running) -> cluster::Standing;
    node::Running::reload: (&node::Running, &config::Config) -> ();
    node::Running::limit: (&node::Running, [u64; 2]) -> ();
    node::Running::answers: (&node::Running).await -> ();
    node::Running::leaving: (&node::Running).await -> cluster::Leaving;
    node::Running::stop: (node::Running).await -> ();
    node::about: (&config::Loaded) -> http::control::About;
    node::identity::Folder::take: (&Path, Duration) -> Result<Arc<node::identity::Folder>, node::identity::IdentityError>;
    node::identity::Folder::path: (&node::identity::Folder) -> &Path;
    node::identity::Folder::has_sets: (&node::identity::Folder) -> bool;
    node::identity::Folder::forget: (&node::identity::Folder) -> Result<(), node::identity::IdentityError>;
    node::identity::Identity::open: (&Arc<node::identity::Folder>) -> Result<node::identity::Identity, node::identity::IdentityError>;
    node::identity::Identity::found:
        (&Arc<node::identity::Folder>, u64, cluster::Membership, base::ClusterLevel) -> Result<(), node::identity::IdentityError>;
    node::identity::Identity::join:
        (&mut node::identity::Identity, cluster::Membership) -> Result<base::PipeId, node::identity::IdentityError>;
    node::identity::Identity::overtake: (&mut node::identity::Identity, u64) -> Result<bool, node::identity::IdentityError>;
    node::identity::Identity::raise: (&mut node::identity::Identity, base::ClusterLevel) -> Result<(), node::identity::IdentityError>;
    node::identity::Identity::forget: (&mut node::identity::Identity) -> Result<(), node::identity::IdentityError>;
    node::join: (&config::Config, &cluster::Standing, &str).await -> Result<(), String>;
    node::leave: (&config::Config, &cluster::Standing, Duration).await -> Result<(), String>;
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
    node::telemetry::start: (&config::Config, Arc<http::Tail>) -> Result<(), node::telemetry::TelemetryError>;
    raft::MachineError::new: (String) -> raft::MachineError;
    session::Stamps::on_publish: (session::Stamps, _, &str, base::Millis) -> _;
}

values! {
    base::ClusterLevel::FIRST: base::ClusterLevel;
    base::ClusterLevel::SECOND: base::ClusterLevel;
    base::ClusterLevel::THIRD: base::ClusterLevel;
    base::ClusterLevel::FOURTH: base::ClusterLevel;
    base::ClusterLevel::FIFTH: base::ClusterLevel;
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
    config::environment::VARIABLES: &[(&str, &str)];
    config::keys::CHAPTERS: [config::keys::Chapter; _];
}

aliases! {
    config::file::ConfigError = config::ConfigError;
    config::source::Door = config::Door;
    config::source::Loaded = config::Loaded;
    config::source::Note = config::Note;
    config::file::Place = config::Place;
    config::file::Problems = config::Problems;
    config::source::Sources = config::Sources;
    config::draft::Wrong = (&'static str, config::value::Expected);
    config::environment::Env = dyn Fn(&str) -> Option<String>;
    config::keys::Chapter = (&'static str, &'static [config::keys::Key]);
    config::keys::Remark = Option<&'static str>;
    config::terms::Wrong = (usize, String);
    config::value::Expected = String;
    http::api::ApiOptions = http::ApiOptions;
    http::api::DefaultLimits = http::DefaultLimits;
    http::api::DefaultPolicy = http::DefaultPolicy;
    http::api::DefaultUser = http::DefaultUser;
    http::api::Front = http::Front;
    http::api::PasswordRule = http::PasswordRule;
    http::api::Passwords = http::Passwords;
    http::api::VhostDefaults = http::VhostDefaults;
}

traits! {
    base::ClusterLevel: Clone, Copy, Debug, Default, Display, Eq, PartialEq, Ord, PartialOrd;
    base::Millis: Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash;
    base::PipeId: Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash;
    base::network::Network: Clone, Copy, Debug, Eq, PartialEq, FromStr;
    broker::Access: Clone, Debug;
    broker::ObjectLimits: Clone, Copy, Debug, Default, Eq, PartialEq;
    broker::listener::SocketOptions: Clone, Copy, Debug, Default, Eq, PartialEq;
    broker::tls::AlternativeName: Clone, Copy, Debug, Default, Eq, PartialEq;
    broker::tls::NameFrom: Clone, Copy, Debug, Default, Eq, PartialEq;
    broker::tls::TlsError: Debug, Display, Error;
    broker::tls::TlsOptions: Clone, Debug, Default, Eq, PartialEq;
    broker::tls::TlsVersion: Clone, Copy, Debug, Eq, PartialEq;
    cluster::FormationError: Debug, Display, Error;
    cluster::Leaving: Clone, Copy, Debug, Eq, PartialEq;
    cluster::Membership: Clone, Debug, Eq, PartialEq;
    cluster::Patience: Clone, Copy, Debug, Default, Eq, PartialEq;
    cluster::Refusal: Clone, Copy, Debug, Display, Error, Eq, PartialEq;
    cluster::Standing: Clone, Debug, Default;
    cluster::StartError: Debug, Display, Error;
    cluster::peer::PeerTls: Clone, Debug, Eq, PartialEq;
    config::Config: Clone, Debug, Default, PartialEq;
    config::ConfigError: Debug, Display, Error;
    config::Door: Clone, Copy, Debug, Eq, PartialEq;
    config::Loaded: Clone, Debug;
    config::LogFile: Clone, Debug, Eq, PartialEq;
    config::LogFormat: Clone, Copy, Debug, Eq, PartialEq;
    config::LogLevel: Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd;
    config::Note: Clone, Debug, Eq, PartialEq;
    config::Place: Clone, Debug, Display, Eq, PartialEq;
    config::Problems: Debug, Display, Error;
    config::Threshold: Clone, Copy, Debug, PartialEq;
    config::classic::Classic: Debug, Default;
    config::cluster::Cluster: Clone, Debug, Default, Eq, PartialEq;
    config::draft::Draft: Debug;
    config::file::Assignment: Clone, Debug, Eq, PartialEq;
    config::file::Statement: Clone, Debug, Eq, PartialEq;
    config::in_force::InForce: Clone, Debug, Default, Eq, PartialEq;
    config::keys::Effect: Clone, Copy;
    config::keys::Key: Clone, Copy;
    config::read::Said: Default;
    config::secret::Passphrase: Clone, Debug, Eq, PartialEq;
    config::secret::Term: Clone, Debug, Eq, PartialEq;
    config::terms::Term: Clone, Debug, Eq, PartialEq;
    http::ApiOptions: Clone, Debug, Default, PartialEq;
    http::DefaultLimits: Clone, Debug, Default, PartialEq;
    http::DefaultPolicy: Clone, Debug, Default, PartialEq;
    http::DefaultUser: Clone, Debug, Default, PartialEq;
    http::Front: Clone, Debug, Default, Eq, PartialEq;
    http::MetricsOptions: Clone, Debug, Default, Eq, PartialEq;
    http::PasswordRule: Clone, Debug, Default, Eq, PartialEq;
    http::Passwords: Clone, Debug, Default, Eq, PartialEq;
    http::QueuesOptions: Clone, Debug, Default, Eq, PartialEq;
    http::Tail: Debug, Default;
    http::VhostDefaults: Clone, Debug, Default, PartialEq;
    http::control::About: Clone, Debug, Default;
    http::control::Control: Clone;
    http::control::HostOrder: Debug;
    http::control::Verb: Clone, Debug, Eq, PartialEq;
    log::LogError: Clone, Debug, Display, Error;
    model::topology::ApplyTo: Clone, Copy, Debug, Default, Eq, PartialEq;
    model::topology::Formation: Clone, Debug, Eq, PartialEq;
    model::topology::Hashing: Clone, Copy, Debug, Default, Eq, PartialEq;
    model::topology::NodeRecord: Clone, Debug, Eq, PartialEq;
    model::topology::NodeState: Clone, Copy, Debug, Eq, PartialEq;
    model::topology::Pattern: Clone, Debug, Default, PartialEq;
    model::topology::QueueDefaults: Clone, Copy, Debug, Default, Eq, PartialEq;
    model::topology::QueueKind: Clone, Copy, Debug, Eq, PartialEq;
    node::NodeError: Debug, Display, Error;
    node::identity::Folder: Debug;
    node::identity::Identity: Debug;
    node::identity::IdentityError: Debug, Display, Error;
    node::systemd::Systemd: Debug;
    node::telemetry::TelemetryError: Debug, Display, Error;
    push::Guard: Clone, Debug, Default, Eq, PartialEq;
    push::MailOptions: Clone, Debug, Default, Eq, PartialEq;
    push::Place: Clone, Debug, Eq, PartialEq, FromStr;
    raft::MachineError: Debug, Display, Error;
    raft::RaftError: Debug, Display, Error;
    session::SessionConfig: Clone, Debug, Default, PartialEq;
    session::Stamps: Clone, Copy, Debug, Default, Eq, PartialEq;
    trace::Endpoint: Clone, Debug, Eq, PartialEq;
}
