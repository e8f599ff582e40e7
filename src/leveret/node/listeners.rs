//! The node's client listeners. Sockets are bound and certificates are loaded first, and clients are accepted once the node is ready.
//!
//! A port in use or an unusable certificate therefore aborts startup before any replica is opened. Meanwhile the ports refuse
//! connections, except that those of the HTTP API and the metrics [say what the node waits for](super::waiting).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;

use super::waiting::WaitingListener;
use crate::config::Config;
use leveret_core::{Broker, ListenerKind, raise_descriptor_limit};
use leveret_http::WebListener;
use leveret_http_queues::QueueApi;
use leveret_management::api::{self, Api, Listener};
use leveret_management::{MetricsState, serve};
use leveret_net::socket::{self, ReservedPort, SocketOptions};
use leveret_net::tls::{TlsError, TlsOptions, TlsServer};
use leveret_runtime::Supervisor;
use leveret_transport::{ConnectionHandler, ListenerOptions, accept};

use super::NodeError;

/// The TLS configuration of each listener, which can be reloaded.
#[derive(Debug)]
pub struct TlsServers {
    amqp: Option<Arc<TlsServer>>,
    management: Option<Arc<TlsServer>>,
    metrics: Option<Arc<TlsServer>>,
    http: Option<Arc<TlsServer>>,
    peers: Option<Arc<TlsServer>>,
}

/// Returns the inter-node TLS options, if they are configured. The peer listener itself is started elsewhere.
fn inter_node_tls(config: &Config) -> Option<TlsOptions> {
    let [authorities @ Some(_), certificate @ Some(_), key @ Some(_)] = config.cluster.tls.clone()
    else {
        return None;
    };
    Some(TlsOptions {
        authorities,
        certificate,
        key,
        ..TlsOptions::default()
    })
}

/// Loads the inter-node certificates, only to monitor their expiry.
fn load_for_expiry_monitoring(options: &TlsOptions) -> Option<Arc<TlsServer>> {
    let read = TlsServer::new(options).inspect_err(|error| {
        tracing::warn!(%error, "could not read the inter-node TLS certificates, so their expiry is not monitored");
    });
    Some(Arc::new(read.ok()?))
}

/// Loads a listener's certificates. `what` is the prefix of its configuration keys.
pub(super) fn load_tls(
    what: &'static str,
    options: &TlsOptions,
) -> Result<Arc<TlsServer>, NodeError> {
    let server = TlsServer::new(options).map_err(|error| NodeError::Tls { what, error })?;
    Ok(Arc::new(server))
}

impl TlsServers {
    /// Loads the listeners' certificates. Also checks those of the span exporter, so that unusable ones stop the start too.
    fn new(config: &Config) -> Result<Self, NodeError> {
        if let Some(Err(error)) = config.otlp.as_ref().map(|to| to.check_files()) {
            let what = "leveret.otlp.ssl";
            return Err(NodeError::Tls { what, error });
        }
        let served = |wanted: &str| {
            let found = config.served().find(|(prefix, _)| *prefix == wanted);
            found
                .map(|(prefix, options)| load_tls(prefix, options))
                .transpose()
        };
        Ok(Self {
            amqp: served("ssl_options")?,
            management: served("management.ssl")?,
            metrics: served("prometheus.ssl")?,
            http: served("leveret.http.ssl")?,
            peers: inter_node_tls(config)
                .as_ref()
                .and_then(load_for_expiry_monitoring),
        })
    }

    /// Applies the TLS settings of the client listeners, and returns the errors. A listener whose files are unusable keeps its
    /// previous ones.
    #[must_use]
    pub fn reload(&self, config: &Config) -> Vec<(&'static str, TlsError)> {
        let all = [
            ("ssl_options", &self.amqp, &config.tls),
            ("management.ssl", &self.management, &config.management_tls),
            ("prometheus.ssl", &self.metrics, &config.prometheus_tls),
            ("leveret.http.ssl", &self.http, &config.http_tls),
        ];
        let mut errors = Vec::new();
        for (prefix, server, options) in all {
            if let Some(server) = server
                && let Err(error) = server.reload(options)
            {
                errors.push((prefix, error));
            }
        }
        errors
    }
}

type BoundSocket = (SocketAddr, ReservedPort);

/// The node's client sockets, bound but not yet accepting connections.
pub struct BoundListeners {
    plain: Vec<BoundSocket>,
    with_tls: Vec<BoundSocket>,
    management: [Option<BoundSocket>; 2],
    metrics: [Option<BoundSocket>; 2],
    http: [Option<BoundSocket>; 2],
    /// Whether the configuration names the plain port of `http`.
    is_http_named: bool,
    /// Options for accepting AMQP connections.
    entry: ListenerOptions,
    /// The TLS configuration of all listeners.
    pub tls: Arc<TlsServers>,
}

/// The services behind the HTTP listeners.
pub struct HttpServices {
    /// The management API.
    pub api: Arc<Api>,
    /// Metrics.
    pub metrics: Arc<MetricsState>,
    /// The SQS, SNS and CMQ APIs.
    pub queues: Arc<QueueApi>,
}

/// Binds an address and also returns the actual one, which differs if the port is 0.
pub(super) fn bind_socket(
    address: SocketAddr,
    options: &SocketOptions,
) -> Result<BoundSocket, NodeError> {
    let reserved =
        socket::reserve(address, options).and_then(|port| Ok((port.local_addr()?, port)));
    reserved.map_err(|error| NodeError::Listen { address, error })
}

/// Starts to accept connections on a bound address.
pub(super) fn listen(address: SocketAddr, port: &ReservedPort) -> Result<TcpListener, NodeError> {
    port.listen()
        .map_err(|error| NodeError::Listen { address, error })
}

fn bind_all(at: &[SocketAddr], options: &SocketOptions) -> Result<Vec<BoundSocket>, NodeError> {
    at.iter()
        .map(|address| bind_socket(*address, options))
        .collect()
}

fn bind_http(
    [plain, with_tls]: [Option<SocketAddr>; 2],
) -> Result<[Option<BoundSocket>; 2], NodeError> {
    let options = SocketOptions::default();
    let one = |at: Option<SocketAddr>| at.map(|at| bind_socket(at, &options)).transpose();
    Ok([one(plain)?, one(with_tls)?])
}

/// Binds the SQS, SNS and CMQ listeners. If the plain port was not configured explicitly and is in use, the node starts without it.
fn bind_http_queues(config: &Config) -> Result<[Option<BoundSocket>; 2], NodeError> {
    let [plain, with_tls] = config.http;
    match bind_http([plain, None]) {
        Err(error) if !config.http_named => {
            log_disabled_http_queues(&error);
            bind_http([None, with_tls])
        }
        bound => Ok([bound?[0].take(), bind_http([None, with_tls])?[1].take()]),
    }
}

fn log_disabled_http_queues(error: &NodeError) {
    tracing::info!(%error, "the SQS, SNS and CMQ listener is disabled; set leveret.http.tcp.port to a free port to enable it");
}

impl BoundListeners {
    /// Raises the limit on open files, reads certificates and binds every address.
    ///
    /// # Errors
    /// [`NodeError::Tls`], [`NodeError::Listen`].
    pub fn open(config: &Config) -> Result<Self, NodeError> {
        match raise_descriptor_limit() {
            Ok(Some((from, to))) => tracing::info!(from, to, "raised the limit on open files"),
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, "could not raise the limit on open files"),
        }
        let tls = TlsServers::new(config)?;
        Ok(Self {
            plain: bind_all(&config.listeners, &config.socket)?,
            with_tls: bind_all(&config.tls_listeners, &config.socket)?,
            management: bind_http(config.management)?,
            metrics: bind_http(config.prometheus)?,
            http: bind_http_queues(config)?,
            is_http_named: config.http_named,
            entry: ListenerOptions {
                tls: None,
                proxy: config.proxy_protocol,
                tls_timeout: Duration::from_millis(config.tls_handshake_timeout_ms),
                proxy_timeout: Duration::from_millis(config.session.handshake_timeout.0),
                socket: config.socket,
                protocol: "AMQP",
                slots: None,
            },
            tls: Arc::new(tls),
        })
    }

    /// Lists the listeners for the management API. `peers` is the address of the inter-node listener.
    #[must_use]
    pub fn descriptions(&self, peers: Option<SocketAddr>) -> Vec<Listener> {
        let tls = &self.tls;
        let at = |bound: &BoundSocket| Some(bound.0);
        let web = |bound: &Option<BoundSocket>| bound.as_ref().and_then(at);
        let mut all: Vec<(&'static str, Option<SocketAddr>, Tls)> = Vec::new();
        all.extend(self.plain.iter().map(|one| ("amqp", at(one), None)));
        let with_tls = self.with_tls.iter();
        all.extend(with_tls.map(|one| ("amqp/ssl", at(one), tls.amqp.clone())));
        let ([http, https], [metrics, metrics_tls]) = (&self.management, &self.metrics);
        all.extend([
            ("http", web(http), None),
            ("https", web(https), tls.management.clone()),
            ("http/prometheus", web(metrics), None),
            ("https/prometheus", web(metrics_tls), tls.metrics.clone()),
            ("http/queues", web(&self.http[0]), None),
            ("https/queues", web(&self.http[1]), tls.http.clone()),
            ("clustering", peers, tls.peers.clone()),
        ]);
        let describe = |(protocol, address, tls)| {
            Some(Listener {
                protocol,
                address: address?,
                tls,
            })
        };
        all.into_iter().filter_map(describe).collect()
    }

    /// Returns the listeners that respond while the node starts.
    pub fn for_waiting(&self) -> Result<Vec<WaitingListener>, NodeError> {
        let kinds = [
            (
                ListenerKind::Management,
                &self.management,
                &self.tls.management,
            ),
            (ListenerKind::Metrics, &self.metrics, &self.tls.metrics),
        ];
        let mut listeners = Vec::new();
        for (kind, sockets, tls) in kinds {
            for (bound, tls) in sockets.iter().zip([None, tls.clone()]) {
                if let Some((address, port)) = bound {
                    listeners.push(WaitingListener {
                        socket: listen(*address, port)?,
                        tls,
                        kind,
                    });
                }
            }
        }
        Ok(listeners)
    }

    /// Starts accepting clients on all listeners.
    pub fn serve(
        self,
        node: &Arc<Broker>,
        amqp: &ConnectionHandler,
        served: HttpServices,
        front: &Supervisor,
    ) -> Result<(), NodeError> {
        let HttpServices {
            api,
            metrics,
            queues,
        } = served;
        let (handshake_limit, limits) = (self.entry.tls_timeout, api.time_limits());
        let listening = |socket, tls: Tls, kind| {
            let tls = tls.map(|tls| (tls, handshake_limit));
            WebListener::new(socket, tls, Arc::clone(node), kind, limits)
        };
        front.spawn("statistics", api::run_background_tasks(Arc::clone(&api)));
        for ((address, listener), tls) in bound_with_tls(self.management, &self.tls.management) {
            tracing::info!("started the HTTP API listener on {address}");
            let listener = listening(listen(address, &listener)?, tls, ListenerKind::Management);
            front.spawn("management", api::serve(Arc::clone(&api), listener));
        }
        for ((address, listener), tls) in bound_with_tls(self.metrics, &self.tls.metrics) {
            tracing::info!("started the metrics listener on {address}");
            let listener = listening(listen(address, &listener)?, tls, ListenerKind::Metrics);
            front.spawn("metrics", serve(Arc::clone(&metrics), listener));
        }
        let serves_http_queues = self.http.iter().any(Option::is_some);
        for ((address, listener), tls) in bound_with_tls(self.http, &self.tls.http) {
            let listener = match listen(address, &listener) {
                Err(error) if tls.is_none() && !self.is_http_named => {
                    log_disabled_http_queues(&error);
                    api.remove_listeners(&["http/queues"]);
                    continue;
                }
                listener => listener?,
            };
            tracing::info!("started the SQS, SNS and CMQ listener on {address}");
            let scheme = if tls.is_some() { "https" } else { "http" };
            let listener = listening(listener, tls, ListenerKind::Queues);
            front.spawn(
                "queues over HTTP",
                Arc::clone(&queues).serve(listener, scheme),
            );
        }
        let with_tls = ListenerOptions {
            tls: self.tls.amqp.clone(),
            ..self.entry.clone()
        };
        for (kind, sockets, entry) in [
            ("TCP", self.plain, self.entry),
            ("TLS (SSL)", self.with_tls, with_tls),
        ] {
            for (address, socket) in sockets {
                let socket = listen(address, &socket)?;
                tracing::info!("started {kind} listener on {address}");
                let task = accept(Arc::clone(node), socket, entry.clone(), Arc::clone(amqp));
                front.spawn("listener", task);
            }
        }
        if serves_http_queues && let Some(command) = first_access_key_hint(node) {
            tracing::info!(
                "SQS, SNS and CMQ clients need an access key; to create the first access key: {command}"
            );
        }
        Ok(())
    }
}

/// Returns the command that creates an access key, if none exists yet.
fn first_access_key_hint(node: &Broker) -> Option<String> {
    let program = own_command();
    node.cluster.topology().read(|topology| {
        let mut users = topology.user_table().users().map(|user| user.name.as_str());
        let user = match (users.next(), users.next()) {
            (Some(only), None) => only,
            _ => "USER",
        };
        let none = topology.user_table().keys().next().is_none();
        none.then(|| format!("{program} keys create {}", shell_word(user)))
    })
}

/// Returns the start of a `leveret` command line that reaches this node.
fn own_command() -> String {
    let mut args = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned());
    let mut program = args.next().unwrap_or_default();
    // Under this name, the binary has no subcommands. The name is a link to `leveret`.
    if program.ends_with("rabbitmq-server") {
        let target = std::env::current_exe().and_then(std::fs::canonicalize);
        program = target.map_or_else(|_| "leveret".to_owned(), |path| path.display().to_string());
    }
    let mut words = vec![program];
    while let Some(arg) = args.next() {
        if matches!(arg.split('=').next(), Some("--data-dir" | "--config")) {
            let value = if arg.contains('=') { None } else { args.next() };
            words.extend(std::iter::once(arg).chain(value));
        }
    }
    let words: Vec<String> = words.iter().map(|word| shell_word(word)).collect();
    words.join(" ")
}

/// Quotes a word if a shell would not take it literally.
fn shell_word(word: &str) -> String {
    match word
        .chars()
        .all(|c| c.is_alphanumeric() || "/._-=@:+,".contains(c))
    {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', "'\\''")),
    }
}

type Tls = Option<Arc<TlsServer>>;

/// Pairs each bound socket of an HTTP listener with its TLS server. Only the second socket uses `tls`.
fn bound_with_tls(
    sockets: [Option<BoundSocket>; 2],
    tls: &Tls,
) -> impl Iterator<Item = (BoundSocket, Tls)> {
    let pairs = sockets.into_iter().zip([None, tls.clone()]);
    pairs.filter_map(|(socket, tls)| Some((socket?, tls)))
}
