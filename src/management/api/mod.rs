//! The RabbitMQ-compatible management HTTP API: `/api/…` on port 15672.
//!
//! rabbitmqadmin, Terraform, dashboards and health probes work unchanged. [`routes`] is a single table of paths, methods,
//! required permissions and handlers, and each resource has its own file of handlers. Paths are split before they are decoded, so `%2F`
//! stays within its segment.
//!
//! A malformed request gets a 4xx response, and bodies are limited to [`ApiOptions::body_bytes_max`]. Changes go through the topology, as
//! they do for AMQP clients. [`peers`] requests data from other nodes. TLS is handled by the listener.

mod access;
mod client;
mod doctor;
mod internal;
mod legacy;
mod link;
mod message;
mod node;
mod options;
mod queue;
mod statistics;
mod topology;
mod web;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::{ConnectInfo, State};
use axum::http::{
    HeaderMap, HeaderValue, Method, Request as HttpRequest, Response, StatusCode, header,
};
use futures_util::FutureExt;
use parking_lot::Mutex;

pub(super) use self::access::certificates::all as list_certificates;
pub use self::access::keys::{
    ConfiguredAccessKey, KeyFormat, check_key_id, check_key_secret, store_configured_key,
};
use self::access::logins;
pub use self::access::passwords::{PasswordPolicy, PasswordRule};
pub(crate) use self::client::channels::describe_connections;
pub(crate) use self::client::streams::highest_lags;
use self::doctor::Doctor;
pub(super) use self::doctor::certificates as certificates_served;
pub use self::internal::cluster_services;
use self::link::migration;
use self::message::history::SampleRanges;
use self::node::events::ClusterEvents;
pub(super) use self::node::operator::{message_sizes, run_maintenance, send_cluster_request};
use self::node::{events, health, peers};
pub use self::options::ApiOptions;
pub(crate) use self::queue::queue_stats::add_part_stats;
use self::queue::{disk_usage, head_timestamps};
use self::statistics::samples;
use self::statistics::samples::Samples;
pub(crate) use self::statistics::samples::leads;
pub use self::topology::defaults::{DefaultLimits, DefaultPolicy, DefaultUser, VhostDefaults};
pub use self::topology::definition_files;
pub use self::topology::import::import_at_startup as import;
use self::topology::no_effect;
pub use self::topology::no_effect::HEADER as WARNING_HEADER;
use self::web::auth::ApiUser;
use self::web::encoding::Encoding;
pub use self::web::error::ApiError;
use self::web::frontend::CorsRequest;
pub use self::web::frontend::FrontendOptions;
use self::web::request::ApiRequest;
pub use self::web::request::{decode, pairs};
use self::web::response::{
    ApiResponse, BodyStream, HandlerResult, Rows, build_response, error_response, success_response,
};
use self::web::routes::RequiredAccess;
use self::web::{audit, auth, body_limit, lease, request, routes};
use super::NodeDescription;
use super::host::ProcessHandle;
use leveret_auth::Authentication;
use leveret_base::NodeId;
use leveret_base::text::percent_encode;
use leveret_core::{Broker, ClaimedIdentity, LeaseStatus, alarm};
use leveret_federation::Federation;
use leveret_http::http_runtime::spawn_on_http_runtime;
use leveret_http::time_limits::{BodyError, TimeLimits, read_body};
use leveret_http::web::{ClientAddress, WebListener, client_presence};
use leveret_mqtt::MqttServer;
use leveret_net::tls::TlsServer;
use leveret_pubsub::push::PushStats;
use leveret_shovel::Shovels;
use leveret_topology::Topology;

/// One of the node's listeners, for the overview and health checks.
#[derive(Clone, Debug)]
pub struct Listener {
    /// `amqp`, `amqp/ssl`, `http`, `https`, `http/prometheus`, `https/prometheus`, `http/queues`, `https/queues`,
    /// `clustering`, or the name of an MQTT or STOMP listener.
    pub protocol: &'static str,
    /// The address.
    pub address: SocketAddr,
    /// The TLS server, if the listener uses TLS.
    pub tls: Option<Arc<TlsServer>>,
}

/// The state shared by all management API requests.
pub struct Api {
    node: Arc<Broker>,
    pub(super) names: NodeDescription,
    pub(super) limits: alarm::AlarmLimits,
    listeners: Mutex<Vec<Listener>>,
    options: ApiOptions,
    started: Instant,
    samples: Samples,
    pub(super) doctor: Doctor,
    pub(super) disk_usages: disk_usage::DiskUsages,
    pub(super) head_timestamps: head_timestamps::HeadTimestamps,
    pub(super) shovels: Arc<Shovels>,
    /// The node's MQTT front end, which its listeners share.
    pub mqtt: Arc<MqttServer>,
    pub(super) federation: Arc<Federation>,
    pub(super) authentication: Arc<Authentication>,
    host: Arc<ProcessHandle>,
    events: ClusterEvents,
    push_stats: Arc<PushStats>,
    /// Whether the node is in maintenance mode, from `drain` until `revive`.
    drained: AtomicBool,
    /// Held while an import is planned, because each plan needs a copy of the topology.
    import_planning: Arc<tokio::sync::Mutex<()>>,
}

/// The state of one request.
struct Context {
    api: Arc<Api>,
    request: ApiRequest,
    /// The virtual host in the path, if any.
    vhost: Option<String>,
    caller: ApiUser,
    /// The client's IP address.
    peer: IpAddr,
    /// The requested sample windows.
    ranges: SampleRanges,
    /// Nodes that did not respond while this request was handled.
    unreachable_nodes: Mutex<BTreeSet<String>>,
    /// The settings of this request that have no effect.
    warnings: Mutex<Vec<String>>,
}

impl Api {
    /// Creates the API for a node that has started.
    #[must_use]
    pub fn new(
        (node, authentication): (Arc<Broker>, Arc<Authentication>),
        names: NodeDescription,
        limits: alarm::AlarmLimits,
        listeners: Vec<Listener>,
        options: ApiOptions,
        (shovels, mqtt): (Arc<Shovels>, Arc<MqttServer>),
        host: Arc<ProcessHandle>,
    ) -> Arc<Self> {
        Arc::new(Self {
            federation: Federation::new(Arc::clone(&node)),
            node,
            authentication,
            disk_usages: disk_usage::DiskUsages::default(),
            names,
            limits,
            listeners: Mutex::new(listeners),
            options,
            started: Instant::now(),
            samples: Samples::default(),
            doctor: Doctor::default(),
            shovels,
            mqtt,
            host,
            events: ClusterEvents::default(),
            push_stats: Arc::default(),
            head_timestamps: head_timestamps::HeadTimestamps::default(),
            drained: AtomicBool::new(false),
            import_planning: Arc::default(),
        })
    }

    /// Returns the statistics in which this node's push deliveries are recorded.
    #[must_use]
    pub fn push_stats(&self) -> Arc<PushStats> {
        Arc::clone(&self.push_stats)
    }

    fn read_topology<T>(&self, read: impl FnOnce(&Topology) -> T) -> T {
        self.node.topology().read(read)
    }

    fn node_names(&self) -> BTreeMap<NodeId, String> {
        self.read_topology(|topology| {
            let nodes = topology.members().nodes();
            nodes.map(|node| (node.id, node.name.clone())).collect()
        })
    }

    fn listeners(&self) -> impl Iterator<Item = Listener> + use<> {
        self.listeners.lock().clone().into_iter()
    }

    /// Records that a plugin has opened a listener.
    pub fn add_listener(&self, listener: Listener) {
        self.listeners.lock().push(listener);
    }

    /// Records that the listeners with these protocols are closed.
    pub fn remove_listeners(&self, protocols: &[&str]) {
        self.listeners
            .lock()
            .retain(|listener| !protocols.contains(&listener.protocol));
    }

    /// Returns the time limits of all HTTP listeners.
    #[must_use]
    pub fn time_limits(&self) -> TimeLimits {
        self.options.time_limits
    }
}

/// Samples statistics, monitors the cluster, responds to peers, and runs federation links and migrations until the node stops. Run
/// this exactly once, regardless of the number of listeners.
pub async fn run_background_tasks(api: Arc<Api>) {
    peers::serve(&api);
    let supervisor = api.node.supervisor.clone();
    supervisor.spawn(
        "federation",
        leveret_federation::run(Arc::clone(&api.federation)),
    );
    supervisor.spawn_cancellable("head timestamps", head_timestamps::run(Arc::clone(&api)));
    let samples = samples::run(Arc::clone(&api), supervisor);
    tokio::join!(
        samples,
        health::watch_alarms(&api),
        doctor::run_periodic_checks(&api),
        events::record_events(&api),
        migration::run(&api)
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
    let task = api_response(api, Some(peer), request, disconnected);
    let task = supervisor.spawn("api request", spawn_on_http_runtime(task));
    match task.await {
        Ok(Ok(response)) => response,
        _ => build_response(StatusCode::INTERNAL_SERVER_ERROR, Vec::new(), &[]),
    }
}

/// Handles a request from the control socket, which needs no credentials and has all permissions.
pub(super) async fn handle_operator_request(
    api: Arc<Api>,
    request: HttpRequest<Body>,
    disconnected: impl Future<Output = ()> + Send,
) -> Response<Body> {
    api_response(api, None, request, disconnected).await
}

/// Whether the user name and password are valid.
pub(super) async fn authenticates(api: &Api, user: &str, password: &str) -> bool {
    let claim = ClaimedIdentity::local(user.to_owned(), Some(password.to_owned()));
    api.node.authenticate(&claim).await.is_ok()
}

/// Applies the configured defaults for new virtual hosts to the one created on first boot.
///
/// # Errors
/// The reason why the defaults could not be applied.
pub async fn apply_vhost_defaults(api: &Api, vhost: &str) -> Result<(), ApiError> {
    api.options.vhost_defaults.apply(&api.node, vhost).await
}

/// Checks that the client may read metrics. On failure, returns the error response, with the Prometheus realm in its challenge.
pub(super) async fn authorize_metrics(
    node: &Broker,
    headers: &HeaderMap,
    peer: SocketAddr,
) -> Result<(), Box<Response<Body>>> {
    let result = auth::authenticate(node, headers, peer)
        .await
        .and_then(|result| match result.is_monitor() {
            true => Ok(()),
            false => Err(ApiError::not_authorised("Not monitor user")),
        });
    result.map_err(|error| {
        let mut response = error_response(&error);
        if let Some(realm) = response.headers_mut().get_mut(header::WWW_AUTHENTICATE) {
            *realm = HeaderValue::from_static("Basic realm=\"RabbitMQ Prometheus\"");
        }
        Box::new(response)
    })
}

/// Builds the response to a request. `peer` is `None` for the operator's requests on the control socket.
async fn api_response(
    api: Arc<Api>,
    peer: Option<SocketAddr>,
    request: HttpRequest<Body>,
    disconnected: impl Future<Output = ()> + Send,
) -> Response<Body> {
    let method = request.method().clone();
    let encoding = Encoding::from_headers(request.headers());
    let cors = CorsRequest::from_request(request.method(), request.headers());
    let (mut unreachable_nodes, mut warnings) = (BTreeSet::new(), Vec::new());
    // The path prefix, CORS and the UI do not apply to the control socket.
    let front = api.options.front.clone();
    let front = peer.map(|_| front);
    let page = front.as_ref().and_then(|front| front.page(&request));
    let mut response = match (
        page,
        peer.filter(|_| logins::is_posted_token(&api, &request)),
    ) {
        (Some(page), _) => page,
        (None, Some(peer)) => logins::accept_posted_token(&api, request, peer).await,
        (None, None) => {
            let request = parse_request(request, front.as_ref(), &api.options).await;
            let api_response = match request {
                Ok(request) => {
                    dispatch(
                        api,
                        peer,
                        request,
                        disconnected,
                        (&mut unreachable_nodes, &mut warnings),
                    )
                    .await
                }
                Err(error) => Err(error),
            };
            match api_response {
                Ok(reply) => success_response(reply, encoding),
                Err(error) => error_response(&error),
            }
        }
    };
    if response.body().size_hint().exact() == Some(0) {
        response.headers_mut().remove(header::CONTENT_TYPE);
    }
    if let Some(front) = &front {
        front.add_response_headers(&cors, &mut response);
    }
    let names = unreachable_nodes.into_iter().collect::<Vec<_>>().join(", ");
    if !names.is_empty()
        && let Ok(names) = HeaderValue::from_bytes(names.as_bytes())
    {
        response
            .headers_mut()
            .insert("x-leveret-silent-nodes", names);
    }
    // Clients limit the size of headers, and the log has every warning.
    for warning in warnings
        .iter()
        .take(8)
        .filter_map(|text| HeaderValue::from_bytes(percent_encode(text).as_bytes()).ok())
    {
        response.headers_mut().append(no_effect::HEADER, warning);
    }
    if method == Method::HEAD {
        *response.body_mut() = Body::empty();
    }
    response
}

/// Parses a request and reads its body.
async fn parse_request(
    request: HttpRequest<Body>,
    front: Option<&FrontendOptions>,
    options: &ApiOptions,
) -> Result<ApiRequest, ApiError> {
    let (parts, body) = request.into_parts();
    let mut path = parts.uri.path();
    let malformed = || ApiError::bad_request("malformed path");
    let mut query = request::parameters(parts.uri.query().unwrap_or_default());
    if let Some(front) = front {
        path = front.unprefixed(path)?;
        for (enabled, name) in [
            (front.without_stats, "disable_stats"),
            (front.queue_totals, "enable_queue_totals"),
        ] {
            query.extend(enabled.then(|| (name.to_owned(), "true".to_owned())));
        }
    }
    let path = request::segments(path).ok_or_else(malformed)?;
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

async fn dispatch(
    api: Arc<Api>,
    peer: Option<SocketAddr>,
    request: ApiRequest,
    disconnected: impl Future<Output = ()> + Send,
    (unreachable_nodes, warnings): (&mut BTreeSet<String>, &mut Vec<String>),
) -> HandlerResult {
    let route = routes::find(&request.segments()).ok_or_else(ApiError::not_found)?;
    if request.method == Method::OPTIONS {
        return Ok(ApiResponse::Allowed(route.allow()));
    }
    let front = &api.options.front;
    let read_only = front.operator_policies_fixed
        && request.path[0] == "operator-policies"
        && request.method != Method::GET
        && peer.is_some();
    let endpoint = route
        .endpoint(request.method.as_str())
        .filter(|_| !read_only);
    let Some(endpoint) = endpoint else {
        let mut error = ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", "");
        error.allow = Some(route.allow());
        return Err(error);
    };
    let is_public = endpoint.tag == RequiredAccess::Public;
    let mut disconnected = std::pin::pin!(disconnected.fuse());
    if peer.is_some() && !is_public && request.method != Method::GET {
        lease::await_for_change(&api, &request, &mut disconnected).await?;
    }
    let caller = match peer {
        None => ApiUser::operator(),
        Some(_) if is_public => ApiUser::default(),
        Some(peer) => auth::authenticate_for(&api, &request.headers, peer).await?,
    };
    // An administrator's definitions may be large.
    if !caller.is_administrator() {
        body_limit::check_values(&request.body)?;
    }
    let ranges = SampleRanges::from_request(&request)?;
    let context = Arc::new(Context {
        api,
        vhost: route.vhost(&request.segments()).map(str::to_owned),
        request,
        caller,
        peer: peer.map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |peer| peer.ip()),
        ranges,
        unreachable_nodes: Mutex::default(),
        warnings: Mutex::default(),
    });
    let shared = Arc::clone(&context);
    // A handler checks permissions before it changes anything, so one that was refused for a missing decision can run again.
    let handler = async move {
        let may_repeat = |result: &HandlerResult| result.is_err() || shared.is_method("GET");
        shared
            .caller
            .principal
            .with_decisions(|| route.handle(endpoint, &shared), may_repeat)
            .await
    };
    let limit = context.api.time_limits().request;
    let lease = match context.is_method("GET") {
        true => context.node().lease_status(),
        false => {
            context
                .node()
                .cluster
                .topology_lease()
                .await_renewal()
                .await
        }
    };
    let result = context.node().run_request(limit, disconnected, handler);
    let result = audit::audit_action(&context, route.audit_action(endpoint), async {
        result.await?
    })
    .await;
    *unreachable_nodes = std::mem::take(&mut *context.unreachable_nodes.lock());
    *warnings = std::mem::take(&mut *context.warnings.lock());
    if !context.is_method("GET") {
        context.node().await_visible_changes().await;
    }
    result.map_err(|error| match error.status {
        StatusCode::NOT_FOUND if lease != LeaseStatus::Held => {
            context.node().no_lease_error().into()
        }
        _ => error,
    })
}

/// Responds with 201 if the object was created, or 204 if it already existed.
fn put_response(existed: bool) -> HandlerResult {
    match existed {
        true => Ok(ApiResponse::NoContent),
        false => Ok(ApiResponse::Created(None)),
    }
}
