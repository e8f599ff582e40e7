//! What listens: sockets and certificates are taken before anything else starts, and put to work once the node can serve.
//!
//! Invariant: a port in use or a certificate that cannot be served ends the start before any state is touched.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;

use crate::config::Config;
use leveret_core::listener::Entrance;
use leveret_core::{ListenerKind, Node, listener::accept, raise_descriptor_limit};
use leveret_http::WebListener;
use leveret_management::api::{self, Api, Listener};
use leveret_management::{MetricsState, serve};
use leveret_net::socket::{self, SocketOptions};
use leveret_net::tls::{TlsError, TlsOptions, TlsServer};
use leveret_runtime::Supervisor;
use leveret_sqs::Queues;

use super::NodeError;

/// The TLS that is served, which can be read again.
#[derive(Debug)]
pub struct TlsServers {
    amqp: Option<Arc<TlsServer>>,
    management: Option<Arc<TlsServer>>,
    metrics: Option<Arc<TlsServer>>,
    http: Option<Arc<TlsServer>>,
    peers: Option<Arc<TlsServer>>,
}

/// The certificates between nodes, which are served elsewhere.
fn between_nodes(config: &Config) -> Option<TlsOptions> {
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

/// The same, for who watches over their ends.
fn watched(options: &TlsOptions) -> Option<Arc<TlsServer>> {
    let read = TlsServer::new(options).inspect_err(|error| {
        tracing::warn!(%error, "could not read the inter-node TLS certificates, so their expiry is not monitored");
    });
    Some(Arc::new(read.ok()?))
}

impl TlsServers {
    fn new(config: &Config) -> Result<Self, NodeError> {
        let served = |wanted: &str| -> Result<_, NodeError> {
            let Some((what, options)) = config.served().find(|(what, _)| *what == wanted) else {
                return Ok(None);
            };
            let server = TlsServer::new(options).map_err(|error| NodeError::Tls { what, error })?;
            Ok(Some(Arc::new(server)))
        };
        Ok(Self {
            amqp: served("ssl_options")?,
            management: served("management.ssl")?,
            metrics: served("prometheus.ssl")?,
            http: served("leveret.http.ssl")?,
            peers: between_nodes(config).as_ref().and_then(watched),
        })
    }

    /// Reads every file again; what cannot be served stays as it was. Answers what went wrong.
    #[must_use]
    pub fn reload(&self, config: &Config) -> Vec<(&'static str, TlsError)> {
        let peers = between_nodes(config).unwrap_or_default();
        let all = [
            ("leveret.cluster.tls", &self.peers, &peers),
            ("ssl_options", &self.amqp, &config.tls),
            ("management.ssl", &self.management, &config.management_tls),
            ("prometheus.ssl", &self.metrics, &config.prometheus_tls),
            ("leveret.http.ssl", &self.http, &config.http_tls),
        ];
        let mut wrong = Vec::new();
        for (what, server, options) in all {
            if let Some(server) = server
                && let Err(error) = server.reload(options)
            {
                wrong.push((what, error));
            }
        }
        wrong
    }
}

type Bound = (SocketAddr, TcpListener);

/// See the module's head.
pub struct Doors {
    plain: Vec<Bound>,
    secured: Vec<Bound>,
    management: [Option<Bound>; 2],
    metrics: [Option<Bound>; 2],
    http: [Option<Bound>; 2],
    /// How AMQP clients come in.
    entry: Entrance,
    /// The TLS of all of them.
    pub tls: Arc<TlsServers>,
}

/// What is served to clients over HTTP.
pub struct Web {
    /// The management API.
    pub api: Arc<Api>,
    /// Metrics.
    pub metrics: Arc<MetricsState>,
    /// Queues.
    pub queues: Arc<Queues>,
}

/// Binds an address.
///
/// # Errors
/// [`NodeError::Listen`].
pub fn bind(address: SocketAddr, options: &SocketOptions) -> Result<TcpListener, NodeError> {
    socket::bind(address, options).map_err(|error| NodeError::Listen { address, error })
}

/// Port 0 is any that is free: where the listener really is.
fn bound(address: SocketAddr, options: &SocketOptions) -> Result<Bound, NodeError> {
    let listener = bind(address, options)?;
    let at = listener.local_addr();
    let at = at.map_err(|error| NodeError::Listen { address, error })?;
    Ok((at, listener))
}

fn all(at: &[SocketAddr], options: &SocketOptions) -> Result<Vec<Bound>, NodeError> {
    at.iter().map(|address| bound(*address, options)).collect()
}

fn web([plain, secured]: [Option<SocketAddr>; 2]) -> Result<[Option<Bound>; 2], NodeError> {
    let options = SocketOptions::default();
    let one = |at: Option<SocketAddr>| at.map(|at| bound(at, &options)).transpose();
    Ok([one(plain)?, one(secured)?])
}

/// Where queues are served over HTTP. A port that nobody chose may be another program's: the node starts without it.
fn queues(config: &Config) -> Result<[Option<Bound>; 2], NodeError> {
    let [plain, secured] = config.http;
    match web([plain, None]) {
        Err(error) if !config.http_named => {
            tracing::info!(%error, "the SQS, SNS and CMQ listener is disabled; set leveret.http.tcp.port to a free port to enable it");
            web([None, secured])
        }
        bound => Ok([bound?[0].take(), web([None, secured])?[1].take()]),
    }
}

impl Doors {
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
            plain: all(&config.listeners, &config.socket)?,
            secured: all(&config.tls_listeners, &config.socket)?,
            management: web(config.management)?,
            metrics: web(config.prometheus)?,
            http: queues(config)?,
            entry: Entrance {
                tls: None,
                proxy: config.proxy_protocol,
                tls_timeout: Duration::from_millis(config.tls_handshake_timeout_ms),
                proxy_timeout: Duration::from_millis(config.session.handshake_timeout.0),
                socket: config.socket,
            },
            tls: Arc::new(tls),
        })
    }

    /// Where the node listens, as the management API shows it; `peers` is the listener for them.
    #[must_use]
    pub fn places(&self, peers: Option<SocketAddr>) -> Vec<Listener> {
        let tls = &self.tls;
        let at = |bound: &Bound| Some(bound.0);
        let web = |bound: &Option<Bound>| bound.as_ref().and_then(at);
        let mut all: Vec<(&'static str, Option<SocketAddr>, Tls)> = Vec::new();
        all.extend(self.plain.iter().map(|one| ("amqp", at(one), None)));
        let secured = self.secured.iter();
        all.extend(secured.map(|one| ("amqp/ssl", at(one), tls.amqp.clone())));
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
        let place = |(protocol, address, tls)| {
            Some(Listener {
                protocol,
                address: address?,
                tls,
            })
        };
        all.into_iter().filter_map(place).collect()
    }

    /// Lets clients in.
    pub fn serve(self, node: &Arc<Node>, served: Web, front: &Supervisor) {
        let Web {
            api,
            metrics,
            queues,
        } = served;
        let (handshake_limit, limits) = (self.entry.tls_timeout, api.time_limits());
        let listening = |socket, tls: Tls, kind| {
            let tls = tls.map(|tls| (tls, handshake_limit));
            WebListener::new(socket, tls, Arc::clone(node), kind, limits)
        };
        front.spawn("statistics", api::sample(Arc::clone(&api)));
        let tls = [None, self.tls.management.clone()];
        for ((address, listener), tls) in each(self.management, tls) {
            tracing::info!("started the management listener on {address}");
            let listener = listening(listener, tls, ListenerKind::Management);
            front.spawn("management", api::serve(Arc::clone(&api), listener));
        }
        let tls = [None, self.tls.metrics.clone()];
        for ((address, listener), tls) in each(self.metrics, tls) {
            tracing::info!("started the metrics listener on {address}");
            let listener = listening(listener, tls, ListenerKind::Metrics);
            front.spawn("metrics", serve(Arc::clone(&metrics), listener));
        }
        let tls = [None, self.tls.http.clone()];
        for ((address, listener), tls) in each(self.http, tls) {
            tracing::info!("started the SQS, SNS and CMQ listener on {address}");
            let scheme = if tls.is_some() { "https" } else { "http" };
            let listener = listening(listener, tls, ListenerKind::Queues);
            front.spawn(
                "queues over HTTP",
                Arc::clone(&queues).serve(listener, scheme),
            );
        }
        for (address, socket) in self.plain {
            tracing::info!("started TCP listener on {address}");
            let entry = self.entry.clone();
            front.spawn("listener", accept(Arc::clone(node), socket, entry));
        }
        for (address, socket) in self.secured {
            tracing::info!("started TLS (SSL) listener on {address}");
            let tls = self.tls.amqp.clone();
            let entry = Entrance {
                tls,
                ..self.entry.clone()
            };
            front.spawn("listener", accept(Arc::clone(node), socket, entry));
        }
        if let Some(command) = first_key(node) {
            tracing::info!(
                "SQS, SNS and CMQ clients need an access key; create one with: {command}"
            );
        }
    }
}

/// What makes the first access key, while there is none.
fn first_key(node: &Node) -> Option<String> {
    let program = std::env::args().next().unwrap_or_default();
    node.cluster.topology.read(|topology| {
        let mut users = topology.users().map(|user| user.name.as_str());
        let user = match (users.next(), users.next()) {
            (Some(only), None) => only,
            _ => "USER",
        };
        let none = topology.keys().next().is_none();
        none.then(|| format!("{program} keys create {user}"))
    })
}

type Tls = Option<Arc<TlsServer>>;

fn each(sockets: [Option<Bound>; 2], tls: [Tls; 2]) -> impl Iterator<Item = (Bound, Tls)> {
    let pairs = sockets.into_iter().zip(tls);
    pairs.filter_map(|(socket, tls)| Some((socket?, tls)))
}
