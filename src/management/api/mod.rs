//! The management HTTP API, RabbitMQ's: `/api/…` on port 15672.
//!
//! Need: rabbitmqadmin, Terraform, dashboards and health probes work unchanged. Shape: [`routes`] is one table of paths,
//! methods, who may use them and who answers; each resource is a file of handlers. Paths are split
//! before they are decoded, so `%2F` stays within its segment. Invariants: a request that is malformed gets a 4xx; bodies
//! are bounded by [`ApiOptions::body_bytes_max`]; what changes something goes through the topology as a client's would.
//! What other nodes know is asked of them ([`peers`]). Not here: a user interface, TLS.

mod audit;
mod auth;
mod bindings;
mod certificates;
mod channels;
mod configuration;
mod connections;
mod defaults;
mod definitions;
mod doctor;
mod encoding;
mod error;
mod events;
mod exchanges;
mod figures;
mod front;
mod given;
mod health;
mod history;
mod import;
mod inside;
mod json;
mod keys;
mod limits;
mod list;
mod lives;
mod log;
mod look;
mod messages;
mod moment;
mod movement;
mod nodes;
mod operator;
mod overview;
mod page;
mod passwords;
mod peers;
mod permissions;
mod pick;
mod policies;
mod queues;
mod quorum;
mod receipts;
mod reply;
mod request;
mod routes;
mod samples;
mod sets;
mod shovels;
mod sieve;
mod trace;
mod users;
mod vhosts;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::{ConnectInfo, State};
use axum::http::{
    HeaderMap, HeaderValue, Method, Request as HttpRequest, Response, StatusCode, header,
};
use parking_lot::Mutex;
use serde_json::Value;

use self::auth::Who;
pub use self::defaults::{DefaultLimits, DefaultPolicy, DefaultUser, VhostDefaults};
use self::doctor::Doctor;
pub(super) use self::doctor::certificates as certificates_served;
use self::encoding::Encoding;
use self::error::ApiError;
use self::events::ClusterEvents;
pub use self::front::Front;
use self::front::Negotiation;
use self::history::Ranges;
pub use self::import::{at_start as import, files as definition_files};
pub use self::inside::{figures_of, oldest_of, shovel, start_shovel, stop_shovel, tell_attempt};
pub(super) use self::operator::{ask_cluster, certificates_of, maintain, message_sizes};
pub use self::passwords::{PasswordRule, Passwords};
use self::reply::{ApiResponse, Coming, Handled, Rows, accepted, refused, written};
use self::request::ApiRequest;
pub use self::request::{decode, pairs};
use self::routes::Tag;
use self::samples::Samples;
use super::Names;
use super::host::Host;
use leveret_core::{Direct, Failures, Node, alarm};
use leveret_http::aside::aside;
use leveret_http::time_limits::{BodyError, TimeLimits, read_body};
use leveret_http::web::{ClientAddress, WebListener, client_presence};
use leveret_net::tls::TlsServer;
use leveret_shovel::Shovels;
use leveret_topology::TopologyCommand;

/// What the API is told.
#[derive(Clone, Debug, PartialEq)]
pub struct ApiOptions {
    /// Largest body taken, bytes (RabbitMQ's `management.http.max_body_size`).
    pub body_bytes_max: usize,
    /// Vhosts that may be made of the cluster; those that are there stay. `None`: any number.
    pub vhosts_max: Option<u32>,
    /// What new vhosts are given.
    pub vhost_defaults: VhostDefaults,
    /// What new passwords must be like.
    pub passwords: Passwords,
    /// How it looks from outside.
    pub front: Front,
    /// Nodes that make the cluster complete, as configured; 0 and 1 are one.
    pub target_size: usize,
    /// The time limits of all HTTP listeners and of the control socket.
    pub time_limits: TimeLimits,
}

impl Default for ApiOptions {
    fn default() -> Self {
        Self {
            body_bytes_max: 10_000_000,
            vhosts_max: None,
            vhost_defaults: VhostDefaults::default(),
            passwords: Passwords::default(),
            front: Front::default(),
            target_size: 1,
            time_limits: TimeLimits::default(),
        }
    }
}

/// Where the node listens, for overview and health checks.
#[derive(Clone, Debug)]
pub struct Listener {
    /// `amqp`, `amqp/ssl`, `http`, `https`, `http/prometheus`, `https/prometheus`, `http/queues`, `https/queues`,
    /// `clustering`.
    pub protocol: &'static str,
    /// The address.
    pub address: SocketAddr,
    /// Its TLS, if it has any.
    pub tls: Option<Arc<TlsServer>>,
}

/// What the API answers from.
pub struct Api {
    node: Arc<Node>,
    names: Names,
    limits: alarm::Limits,
    listeners: Vec<Listener>,
    options: ApiOptions,
    started: Instant,
    brake: Failures,
    samples: Samples,
    pub(super) doctor: Doctor,
    shovels: Arc<Shovels>,
    host: Arc<Host>,
    events: ClusterEvents,
}

/// One request on its way.
struct Context {
    api: Arc<Api>,
    request: ApiRequest,
    /// The vhost that the path names, if it names one.
    vhost: Option<String>,
    who: Who,
    /// From where.
    peer: IpAddr,
    /// Windows of samples that are wanted.
    ranges: Ranges,
    /// Nodes that were asked and did not answer.
    silent: Mutex<BTreeSet<String>>,
}

impl Api {
    /// Over a started node.
    #[must_use]
    pub fn new(
        node: Arc<Node>,
        names: Names,
        limits: alarm::Limits,
        listeners: Vec<Listener>,
        options: ApiOptions,
        shovels: Arc<Shovels>,
        host: Arc<Host>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node,
            names,
            limits,
            listeners,
            options,
            started: Instant::now(),
            brake: Failures::default(),
            samples: Samples::default(),
            doctor: Doctor::default(),
            shovels,
            host,
            events: ClusterEvents::default(),
        })
    }

    /// Returns the time limits of all HTTP listeners.
    #[must_use]
    pub fn time_limits(&self) -> TimeLimits {
        self.options.time_limits
    }
}

/// Keeps figures, and answers other nodes, until the node stops; once, however many listeners serve, or none.
pub async fn sample(api: Arc<Api>) {
    peers::serve(&api);
    let supervisor = api.node.supervisor.clone();
    let samples = samples::run(Arc::clone(&api), supervisor);
    tokio::join!(
        samples,
        health::watch_alarms(&api),
        doctor::watch(&api),
        events::watch(&api)
    );
}

/// Serves until the node stops.
pub async fn serve(api: Arc<Api>, listener: WebListener) {
    let router = Router::new().fallback(handle).with_state(api);
    listener.serve("management connection", router).await;
}

async fn handle(
    State(api): State<Arc<Api>>,
    ConnectInfo(ClientAddress(peer)): ConnectInfo<ClientAddress>,
    request: HttpRequest<Body>,
) -> Response<Body> {
    // The request has a task of its own, so that it can outlive its client for a short time and reach the audit log.
    let (supervisor, (_connected, disconnected)) = (api.node.supervisor.clone(), client_presence());
    let answer = answer(api, Some(peer), request, disconnected);
    let answer = supervisor.spawn("api request", aside(answer));
    match answer.await {
        Ok(Ok(response)) => response,
        _ => written(StatusCode::INTERNAL_SERVER_ERROR, Vec::new(), &[]),
    }
}

/// Answers whoever runs the node: no credentials, every right.
pub(super) async fn answer_operator(
    api: Arc<Api>,
    request: HttpRequest<Body>,
    disconnected: impl Future<Output = ()> + Send,
) -> Response<Body> {
    answer(api, None, request, disconnected).await
}

/// Whether these credentials are a user's.
pub(super) fn authenticates(api: &Api, user: &str, password: &str) -> bool {
    let topology = &api.node.cluster.topology;
    topology.read(|topology| topology.authenticate(user, password).is_some())
}

/// Gives the vhost that an empty store was seeded with what is configured for new vhosts.
///
/// # Errors
/// Why not.
pub async fn furnish(api: &Api, vhost: &str) -> Result<(), String> {
    let given = api.options.vhost_defaults.give(&api.node, vhost).await;
    given.map_err(|error| error.reason.as_str().unwrap_or_default().to_owned())
}

/// Whether somebody may read the metrics; if not, the answer. The realm of its challenge is Prometheus's.
pub(super) fn watches(
    node: &Node,
    brake: &Failures,
    headers: &HeaderMap,
    peer: IpAddr,
) -> Result<(), Box<Response<Body>>> {
    let who = auth::who(node, brake, headers, peer).and_then(|who| match who.is_monitor() {
        true => Ok(()),
        false => Err(ApiError::not_authorised("Not monitor user")),
    });
    who.map_err(|error| {
        let mut response = refused(&error);
        if let Some(realm) = response.headers_mut().get_mut(header::WWW_AUTHENTICATE) {
            *realm = HeaderValue::from_static("Basic realm=\"RabbitMQ Prometheus\"");
        }
        Box::new(response)
    })
}

/// Without a `peer` it is the operator who asks.
async fn answer(
    api: Arc<Api>,
    peer: Option<SocketAddr>,
    request: HttpRequest<Body>,
    disconnected: impl Future<Output = ()> + Send,
) -> Response<Body> {
    let method = request.method().clone();
    let encoding = Encoding::of(request.headers());
    let asked = Negotiation::of(request.method(), request.headers());
    let mut silent = BTreeSet::new();
    // An operator asks over the control socket, which has no front.
    let front = api.options.front.clone();
    let front = peer.map(|_| front);
    let page = front.as_ref().and_then(|front| front.page(&request));
    let mut response = match page {
        Some(page) => page,
        None => {
            let request = taken(request, front.as_ref(), &api.options).await;
            let answer = match request {
                Ok(request) => perform(api, peer, request, disconnected, &mut silent).await,
                Err(error) => Err(error),
            };
            match answer {
                Ok(reply) => accepted(reply, encoding),
                Err(error) => refused(&error),
            }
        }
    };
    if response.body().size_hint().exact() == Some(0) {
        response.headers_mut().remove(header::CONTENT_TYPE);
    }
    if let Some(front) = &front {
        front.dress(&asked, &mut response);
    }
    let names = silent.into_iter().collect::<Vec<_>>().join(", ");
    if !names.is_empty()
        && let Ok(names) = HeaderValue::from_str(&names)
    {
        response
            .headers_mut()
            .insert("x-leveret-silent-nodes", names);
    }
    if method == Method::HEAD {
        *response.body_mut() = Body::empty();
    }
    response
}

/// Takes a request apart and reads its body.
async fn taken(
    request: HttpRequest<Body>,
    front: Option<&Front>,
    options: &ApiOptions,
) -> Result<ApiRequest, ApiError> {
    let (parts, body) = request.into_parts();
    let mut path = parts.uri.path();
    let bad = || ApiError::bad_request("malformed path");
    let mut query = request::parameters(parts.uri.query().unwrap_or_default());
    if let Some(front) = front {
        path = front.inner(path)?;
        for (is, name) in [
            (front.without_stats, "disable_stats"),
            (front.queue_totals, "enable_queue_totals"),
        ] {
            query.extend(is.then(|| (name.to_owned(), "true".to_owned())));
        }
    }
    let path = request::segments(path).ok_or_else(bad)?;
    let body = read_body(body, options.body_bytes_max, options.time_limits.read).await;
    let body = body.map_err(|error| match error {
        BodyError::TooLarge => ApiError::bad_request("Exceeded HTTP request body size limit"),
        BodyError::Incomplete => ApiError::new(
            StatusCode::REQUEST_TIMEOUT,
            "request_timeout",
            BodyError::INCOMPLETE_TEXT,
        ),
    })?;
    let method = match parts.method {
        Method::HEAD => Method::GET,
        other => other,
    };
    let Some(("api", path)) = path
        .split_first()
        .map(|(first, rest)| (first.as_str(), rest))
    else {
        return Err(ApiError::not_found());
    };
    Ok(ApiRequest {
        method,
        path: path.to_vec(),
        query,
        headers: parts.headers,
        body: body.into(),
    })
}

async fn perform(
    api: Arc<Api>,
    peer: Option<SocketAddr>,
    request: ApiRequest,
    disconnected: impl Future<Output = ()> + Send,
    silent: &mut BTreeSet<String>,
) -> Handled {
    let route = routes::find(&request.segments()).ok_or_else(ApiError::not_found)?;
    if request.method == Method::OPTIONS {
        return Ok(ApiResponse::Allowed(route.allow()));
    }
    let front = &api.options.front;
    let fixed = front.operator_policies_fixed
        && request.path[0] == "operator-policies"
        && request.method != Method::GET
        && peer.is_some();
    let way = route.way(request.method.as_str()).filter(|_| !fixed);
    let Some(way) = way else {
        let mut error = ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", "");
        error.allow = Some(route.allow());
        return Err(error);
    };
    let open = way.tag == Tag::Nobody;
    let who = match peer {
        None => Who::operator(),
        Some(_) if open => Who::default(),
        Some(_) if front.without_basic => {
            let status = StatusCode::UNAUTHORIZED;
            return Err(ApiError::new(status, "not_authorized", "Not_Authorized"));
        }
        Some(peer) => auth::who(&api.node, &api.brake, &request.headers, peer.ip())?,
    };
    let ranges = Ranges::of(&request)?;
    let context = Arc::new(Context {
        api,
        vhost: route.vhost(&request.segments()).map(str::to_owned),
        request,
        who,
        peer: peer.map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |peer| peer.ip()),
        ranges,
        silent: Mutex::default(),
    });
    let shared = Arc::clone(&context);
    let handler = async move { route.answer(way, &shared).await };
    let limit = context.api.time_limits().request;
    let answer = context.node().run_request(limit, disconnected, handler);
    let answer = audit::told(&context, route.deed(way), async { answer.await? }).await;
    *silent = std::mem::take(&mut *context.silent.lock());
    answer
}

impl Context {
    /// The same request, for what goes on after its answer has begun.
    fn again(&self) -> Self {
        Self {
            api: Arc::clone(&self.api),
            request: self.request.clone(),
            vhost: self.vhost.clone(),
            who: self.who.clone(),
            peer: self.peer,
            ranges: self.ranges,
            silent: Mutex::default(),
        }
    }

    fn node(&self) -> &Arc<Node> {
        &self.api.node
    }

    /// Somebody who names themselves in the request's body.
    fn login(&self, user: &str, password: &str) -> Result<Who, ApiError> {
        if self.api.options.front.without_basic {
            return Err(ApiError::not_authorised("Not_Authorized"));
        }
        let known = (user.to_owned(), password);
        auth::login(self.node(), &self.api.brake, known, self.peer)
    }

    fn path(&self) -> Vec<&str> {
        self.request.segments()
    }

    fn is(&self, method: &str) -> bool {
        self.request.method.as_str() == method
    }

    /// The user who asks, in a vhost.
    fn direct(&self, vhost: &str) -> Direct {
        match self.who.operator {
            true => Direct::operator(self.node(), vhost),
            false => Direct::new(self.node(), &self.who.name, vhost),
        }
    }

    /// Changes the topology; whoever asks was checked before.
    async fn change(&self, command: TopologyCommand) -> Result<(), ApiError> {
        let direct = Direct::new(self.node(), "", "");
        direct.change(command).await?;
        Ok(())
    }

    /// Whether the user may see what is in a vhost.
    fn sees(&self, vhost: &str) -> bool {
        self.who.is_administrator() || self.may_use(vhost)
    }

    /// Whether the user may see that there is a vhost, and what limits it has.
    fn sees_vhost(&self, vhost: &str) -> bool {
        self.who.is_monitor() || self.may_use(vhost)
    }

    fn may_use(&self, vhost: &str) -> bool {
        if self.who.operator {
            return self.has_vhost(vhost);
        }
        let topology = &self.node().cluster.topology;
        topology.read(|topology| topology.vhost_access(&self.who.name, vhost))
    }

    fn has_vhost(&self, vhost: &str) -> bool {
        let topology = &self.node().cluster.topology;
        topology.read(|topology| topology.has_vhost(vhost))
    }

    fn vhost(&self) -> Option<&str> {
        self.vhost.as_deref()
    }

    /// The vhost a list is limited to, by path or header.
    fn wanted_vhost(&self) -> Option<String> {
        let header = self
            .request
            .header("x-vhost")
            .filter(|name| !name.is_empty());
        self.vhost().or(header).map(str::to_owned)
    }

    /// 200 with an object, in the columns asked for.
    fn one(&self, row: Value) -> Handled {
        Ok(ApiResponse::Json(list::columns(&self.request, row)))
    }

    /// 200 with a list that has no pages.
    fn all(&self, rows: Vec<Value>) -> Handled {
        Ok(ApiResponse::Json(list::plain(&self.request, rows)?))
    }
}

/// 201 for what is new, 204 for what was there.
fn put(existed: bool) -> Handled {
    match existed {
        true => Ok(ApiResponse::Done),
        false => Ok(ApiResponse::Created(None)),
    }
}
