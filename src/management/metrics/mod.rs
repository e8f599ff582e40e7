//! Prometheus metrics under RabbitMQ's names: `/metrics` (aggregated), `/metrics/per-object`, `/metrics/detailed` (selected families) and
//! `/metrics/memory-breakdown`.
//!
//! RabbitMQ's dashboards and alerts work unchanged, and a scrape does not slow down messages. The node's counters use the `prometheus`
//! crate and are updated as events occur. Everything else is read and written as text on each scrape.
//!
//! Each scrape has one `rabbitmq_identity_info` and one `rabbitmq_build_info`. Only a broker set's leader reports its queues, so that sums
//! over nodes are correct. The size of `/metrics` does not depend on the number of queues. The per-object endpoints have a line per object
//! and family, and at most [`SCRAPES_MAX`] such scrapes are written at a time.

mod auth_backends;
mod federation;
mod health;
mod mqtt;
mod node;
mod objects;
mod queues;
mod raft;
mod scheduling;
mod streams;
mod text;
mod tier;
mod timeouts;
mod trace;

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::extract::{ConnectInfo, RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use prometheus::TextEncoder;
use tokio::sync::Semaphore;

use self::text::MetricsWriter;
use self::timeouts::ConsumerTimeouts;
use super::api::{Api, describe_connections, highest_lags};
use leveret_core::Broker;
use leveret_http::http_runtime::spawn_on_http_runtime;
use leveret_http::web::{ClientAddress, WebListener};
use leveret_topology::Pattern;

pub(super) use self::node::{max_fds, open_fds, tasks};

/// The maximum number of concurrent per-object scrapes. Further ones wait.
const SCRAPES_MAX: usize = 2;
const PATTERN_MAX: usize = 1_024;

/// The state that a scrape reads.
pub struct MetricsState {
    node: Arc<Broker>,
    api: Arc<Api>,
    started: Instant,
    scrapes: Semaphore,
    options: MetricsOptions,
    consumer_timeouts: ConsumerTimeouts,
}

/// Configuration of the metrics endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricsOptions {
    /// The path of the aggregated metrics; the other endpoints are below it. Starts with `/` and does not end with one.
    pub path: String,
    /// Require HTTP Basic authentication as a user with the `monitoring` or `administrator` tag.
    pub authenticated: bool,
    /// Serve the `per-object` metrics in place of the aggregated ones.
    pub per_object: bool,
}

impl Default for MetricsOptions {
    fn default() -> Self {
        Self {
            path: "/metrics".to_owned(),
            authenticated: false,
            per_object: false,
        }
    }
}

/// The names, version and tags that the node reports about itself.
#[derive(Clone, Debug)]
pub struct NodeDescription {
    /// Node name, `rabbit@host`.
    pub node: String,
    /// The cluster's permanent ID, which is the same on all nodes. Empty until this node is a member.
    pub cluster_id: String,
    /// The version advertised to clients.
    pub version: String,
    /// The product advertised to clients.
    pub product: String,
    /// The default queue type of virtual hosts that are created without one.
    pub default_queue_type: String,
    /// The operator's cluster tags, as names and values.
    pub cluster_tags: Vec<(String, String)>,
    /// The operator's tags for this node.
    pub node_tags: Vec<(String, String)>,
}

impl MetricsState {
    /// Creates the state for a node that has started, sharing the management API's state.
    #[must_use]
    pub fn new(node: Arc<Broker>, api: Arc<Api>, options: MetricsOptions) -> Arc<Self> {
        Arc::new(Self {
            node,
            api,
            started: Instant::now(),
            scrapes: Semaphore::new(SCRAPES_MAX),
            options,
            consumer_timeouts: ConsumerTimeouts::default(),
        })
    }
}

/// Serves until the node stops.
pub async fn serve(state: Arc<MetricsState>, listener: WebListener) {
    listener.serve("metrics connection", router(state)).await;
}

fn router(state: Arc<MetricsState>) -> Router {
    let path = &state.options.path;
    let root = if path.is_empty() { "/" } else { path };
    let router = Router::new()
        .route(root, get(aggregated))
        .route(&format!("{path}/per-object"), get(per_object))
        .route(&format!("{path}/detailed"), get(detailed))
        .route(&format!("{path}/memory-breakdown"), get(memory));
    let router = router.layer(middleware::from_fn(run_on_http_runtime));
    let router = match state.options.authenticated {
        true => router.layer(middleware::from_fn_with_state(
            Arc::clone(&state),
            require_monitor,
        )),
        false => router,
    };
    let router = router.fallback(|| async { (StatusCode::NOT_FOUND, "Unknown Registry") });
    router.with_state(state)
}

/// Middleware that runs a scrape on the HTTP runtime, so that it cannot delay messages.
async fn run_on_http_runtime(request: Request, next: Next) -> Response {
    match spawn_on_http_runtime(next.run(request)).await {
        Ok(response) => response,
        Err(error) => {
            tracing::error!(%error, "failed to encode metrics");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

/// Middleware that admits only users who may read metrics.
async fn require_monitor(
    State(state): State<Arc<MetricsState>>,
    ConnectInfo(ClientAddress(peer)): ConnectInfo<ClientAddress>,
    request: Request,
    next: Next,
) -> Response {
    let authorization = super::api::authorize_metrics(&state.node, request.headers(), peer).await;
    match authorization {
        Ok(()) => next.run(request).await,
        Err(authorization) => *authorization,
    }
}

fn text_response(text: String) -> Response {
    let content_type = "text/plain; version=0.0.4; charset=utf-8";
    ([(header::CONTENT_TYPE, content_type)], text).into_response()
}

async fn aggregated(State(state): State<Arc<MetricsState>>) -> Response {
    if state.options.per_object {
        return per_object(State(state)).await;
    }
    let mut text = MetricsWriter::new("rabbitmq_");
    node::identity(&mut text, &state, "aggregated");
    counters(&mut text, &state, |_| true);
    node::write_metrics(&mut text, &state);
    node::write_totals(&mut text, &state);
    queues::write_totals(&mut text, &state);
    raft::write_rabbitmq_metrics(&mut text, &state, false);
    raft::write_leveret_metrics(&mut text, &state);
    health::write_metrics(&mut text, &state);
    scheduling::write_metrics(&mut text, &state);
    trace::write_metrics(&mut text, &state);
    tier::write_metrics(&mut text, &state);
    node::shovels(&mut text, &state);
    federation::write_metrics(&mut text, &state);
    auth_backends::write_metrics(&mut text, &state);
    mqtt::write_metrics(&mut text, &state);
    streams::write_lags(&mut text, &highest_lags(&state.api).await, None);
    text_response(text.finish())
}

async fn memory(State(state): State<Arc<MetricsState>>) -> Response {
    let mut text = MetricsWriter::new("rabbitmq_");
    node::identity(&mut text, &state, "memory-breakdown");
    node::memory(&mut text);
    text_response(text.finish())
}

/// Writes the node's counters whose family satisfies `wanted`.
fn counters(text: &mut MetricsWriter, state: &MetricsState, wanted: impl Fn(&str) -> bool) {
    let mut families = state.node.stats.registry.gather();
    families.retain(|family| wanted(family.name()));
    match TextEncoder::new().encode_to_string(&families) {
        Ok(encoded) => text.append(&encoded),
        Err(error) => tracing::error!(%error, "failed to encode metrics"),
    }
}

/// The virtual hosts and queues that a scrape includes.
#[derive(Debug, Default)]
struct ScrapeScope {
    vhosts: Option<Vec<String>>,
    queue: Option<Pattern>,
}

impl ScrapeScope {
    fn has_vhost(&self, vhost: &str) -> bool {
        let wanted = self.vhosts.as_ref();
        wanted.is_none_or(|wanted| wanted.iter().any(|one| one == vhost))
    }

    fn has_queue(&self, vhost: &str, queue: &str) -> bool {
        let is_match = |pattern: &Pattern| pattern.search(queue);
        self.has_vhost(vhost) && self.queue.as_ref().is_none_or(is_match)
    }
}

async fn per_object(State(state): State<Arc<MetricsState>>) -> Response {
    let described = describe_connections(state.node.clients.all()).await;
    let lags = highest_lags(&state.api).await;
    let write = move |state: &MetricsState| {
        let mut text = MetricsWriter::new("rabbitmq_");
        node::identity(&mut text, state, "per-object");
        counters(&mut text, state, |family| !objects::is_per_object(family));
        node::write_metrics(&mut text, state);
        let scope = ScrapeScope::default();
        let rows = queues::rows(state, &scope);
        for family in queues::FAMILIES {
            queues::write_family(&mut text, &rows, family);
        }
        for family in objects::FAMILIES {
            objects::write_family(&mut text, state, family, &scope, &described);
        }
        raft::write_rabbitmq_metrics(&mut text, state, true);
        raft::write_leveret_metrics(&mut text, state);
        health::write_metrics(&mut text, state);
        scheduling::write_metrics(&mut text, state);
        node::shovels(&mut text, state);
        federation::write_metrics(&mut text, state);
        streams::write_lags(&mut text, &lags, Some(&scope));
        text.finish()
    };
    write_with_permit(state, write).await
}

async fn detailed(State(state): State<Arc<MetricsState>>, RawQuery(query): RawQuery) -> Response {
    let (families, scope) = match selection(&state, &query.unwrap_or_default()) {
        Ok(wanted) => wanted,
        Err(reason) => return (StatusCode::BAD_REQUEST, reason).into_response(),
    };
    let lags = if families.iter().any(|family| family == streams::FAMILY) {
        highest_lags(&state.api).await
    } else {
        Default::default()
    };
    let needs_descriptions = families
        .iter()
        .any(|family| objects::needs_descriptions(family));
    let described = if needs_descriptions {
        describe_connections(state.node.clients.all()).await
    } else {
        Vec::new()
    };
    let write = move |state: &MetricsState| {
        let mut text = MetricsWriter::new("rabbitmq_detailed_");
        node::identity(&mut text, state, "detailed");
        let is_queue_family = |family: &String| queues::is_detailed_family(family);
        let rows = match families.iter().any(is_queue_family) {
            true => queues::rows(state, &scope),
            false => Vec::new(),
        };
        for family in &families {
            queues::write_family(&mut text, &rows, family);
            objects::write_family(&mut text, state, family, &scope, &described);
            match family.as_str() {
                "connection_churn_metrics" => node::churn(&mut text, state),
                "node_coarse_metrics" => node::coarse(&mut text, state),
                "node_metrics" => node::limits(&mut text, state),
                "node_persister_metrics" => node::persister(&mut text, state),
                "auth_attempt_metrics" => node::auth(&mut text, state),
                streams::FAMILY => streams::write_lags(&mut text, &lags, Some(&scope)),
                "ra_metrics" => raft::write_rabbitmq_metrics(&mut text, state, true),
                _ => {}
            }
        }
        text.finish()
    };
    write_with_permit(state, write).await
}

/// Parses the families and objects in a query. Unknown names are ignored, but an invalid queue pattern is an error.
fn selection(
    state: &MetricsState,
    query: &str,
) -> Result<(Vec<String>, ScrapeScope), &'static str> {
    let (mut families, mut scope) = (Vec::<String>::new(), ScrapeScope::default());
    let topology = state.node.cluster.topology();
    for (key, value) in super::api::pairs(query) {
        match key.as_str() {
            "family" if !families.contains(&value) => families.push(value),
            "vhost" => {
                let selection = scope.vhosts.get_or_insert_default();
                if topology.read(|topology| topology.has_vhost(&value)) {
                    selection.push(value);
                }
            }
            "queue" if scope.queue.is_some() => return Err("only one queue pattern is allowed"),
            "queue" if value.len() > PATTERN_MAX => return Err("the queue pattern is too long"),
            "queue" => {
                Pattern::check(&value)
                    .map_err(|_| "the queue pattern is not a supported regular expression")?;
                scope.queue = Some(Pattern::new(value));
            }
            _ => {}
        }
    }
    if families.iter().any(|family| family == "queue_metrics") {
        families.retain(|family| family != "queue_consumer_count");
    }
    Ok((families, scope))
}

/// Writes a per-object scrape once a permit is available.
async fn write_with_permit(
    state: Arc<MetricsState>,
    write: impl FnOnce(&MetricsState) -> String + Send + 'static,
) -> Response {
    let Ok(_permit) = state.scrapes.acquire().await else {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    };
    text_response(write(&state))
}
