//! Cluster-wide statistics: requests to other nodes, and this node's responses to theirs.
//!
//! Any node can respond for the entire cluster. A request is a JSON object whose `what` field selects the operation. [`handle_request`]
//! dispatches it, directly on this node and through `Cluster::request_stats` on the others. Paginated lists take two steps: the
//! keys of all rows, then the rows of the page.
//!
//! Each step times out after two seconds, and requests at most [`ROWS_PER_REQUEST`] rows at a time. A node that does not respond is listed
//! in the `x-leveret-silent-nodes` response header, and shown as down in `/nodes`.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use super::auth::{ApiUser, UserOrigin};
use super::error::ApiError;
use super::history::SampleRanges;
use super::{
    Api, ApiResponse, Context, HandlerResult, channels, configuration, connections, exchanges,
    list, logins, nodes, overview,
};
use super::{
    doctor, events, federation, health, internal, log, peek, queue_stats, sets, shovels, topics,
    trace, vhosts,
};
use leveret_base::{NodeId, SessionId};
use leveret_http::http_runtime::spawn_on_http_runtime;

/// The maximum number of rows in one request to a node.
const ROWS_PER_REQUEST: usize = 2_000;

/// Selects connections, channels or consumers.
#[derive(Clone, Debug, Default)]
pub struct ClientFilter {
    /// Only those in this virtual host.
    pub vhost: Option<String>,
    /// Only those of this user.
    pub user: Option<String>,
    /// Only those whose user has this origin.
    pub origin: Option<UserOrigin>,
    /// Only those with this name.
    pub name: Option<String>,
}

impl ClientFilter {
    pub(super) fn to_json(&self) -> Value {
        json!({"vhost": self.vhost, "user": self.user, "origin": self.origin, "name": self.name})
    }

    fn from_json(value: &Value) -> Self {
        let text = |key: &str| value[key].as_str().map(str::to_owned);
        Self {
            vhost: text("vhost"),
            user: text("user"),
            origin: UserOrigin::deserialize(&value["origin"]).ok(),
            name: text("name"),
        }
    }
}

/// A connection, or a channel of one (`number` is 0 for the connection).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientKey {
    /// Its vhost.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// The node it is on.
    pub node: NodeId,
    /// Its session.
    pub session: SessionId,
    /// Channel number.
    pub number: u16,
    /// The connection's user.
    pub user: String,
    /// The origin of that user. `None` if the node's release does not report it; such a node tells users apart only by name.
    pub origin: Option<UserOrigin>,
}

impl ClientKey {
    /// Returns whether the connection is this user's own.
    pub fn belongs_to(&self, user: &ApiUser) -> bool {
        self.user == user.name && self.origin.is_none_or(|origin| origin == user.origin())
    }

    fn to_json(&self) -> Value {
        json!([
            self.vhost,
            self.name,
            self.session.0,
            self.number,
            self.user,
            self.origin
        ])
    }

    fn from_json(value: &Value, node: NodeId) -> Option<Self> {
        let text = |at: usize| Some(value.get(at)?.as_str()?.to_owned());
        Some(Self {
            vhost: text(0)?,
            name: text(1)?,
            node,
            session: SessionId(value.get(2)?.as_u64()?),
            number: u16::try_from(value.get(3)?.as_u64()?).ok()?,
            user: text(4)?,
            origin: value.get(5).map(UserOrigin::deserialize).transpose().ok()?,
        })
    }
}

/// Registers the handler for other nodes' requests.
pub fn serve(api: &Arc<Api>) {
    let api = Arc::downgrade(api);
    let cluster = api
        .upgrade()
        .map(|api: Arc<Api>| Arc::clone(&api.node.cluster));
    let Some(cluster) = cluster else { return };
    cluster.stats_service.handler(move |request: Bytes| {
        let api: Weak<Api> = Weak::clone(&api);
        let response = spawn_on_http_runtime(async move {
            if let Some(api) = api.upgrade()
                && let Some(view) = api.node.answer_stream_query(&request).await
            {
                return view;
            }
            let request = serde_json::from_slice(&request).unwrap_or(Value::Null);
            let response = match api.upgrade() {
                Some(api) => handle_request(&api, &request).await,
                None => Value::Null,
            };
            response.to_string().into()
        });
        Box::pin(async { response.await.unwrap_or_default() })
    });
}

/// Handles a request for this node's data. Returns null for an unknown request.
async fn handle_request(api: &Arc<Api>, request: &Value) -> Value {
    let filter = ClientFilter::from_json(&request["filter"]);
    let ranges = SampleRanges::from_json(&request["ranges"]);
    let rows = request["rows"].as_array();
    match (request["what"].as_str().unwrap_or_default(), rows) {
        ("connections", None) => key_list(&connections::keys(api, &filter)),
        ("channels", None) => key_list(&channels::keys(api, &filter)),
        ("connections", Some(rows)) => connections::rows(api, &parse_row_ids(rows), ranges).into(),
        ("channels", Some(rows)) => {
            let detailed = request["detailed"] == true;
            let rows = channels::rows(api, &parse_row_ids(rows), ranges, detailed).await;
            rows.into()
        }
        (kind @ ("consumers" | "holders"), _) => {
            let found = channels::consumers(api, &filter, request["queue"].as_u64()).await;
            let found = found.into_iter();
            match kind {
                "holders" => Value::Object(found.map(|(id, row)| (id.to_string(), row)).collect()),
                _ => found.map(|(_, row)| row).collect(),
            }
        }
        ("publishers", _) => queue_stats::local_publishers(api, request),
        ("messages", _) => peek::read_local_part(api, request).await,
        ("trace", _) => trace::search_local(api, request).await,
        ("close", _) => {
            let session = request["session"].as_u64().map(SessionId);
            let reason = request["reason"].as_str().unwrap_or_default();
            json!(session.is_some_and(|session| connections::close_local(api, session, reason)))
        }
        ("act on connections", _) => connections::apply_local_action(api, request),
        ("node", _) => nodes::local_row(api, request["memory"] == true, ranges),
        ("overview", _) => overview::local_overview(api, ranges),
        ("vhosts", _) => vhosts::local_stats(api, request["vhost"].as_str(), ranges),
        ("exchanges", Some(rows)) => exchanges::local_stats(api, rows, ranges),
        ("queues", Some(rows)) => queue_stats::local_stats(api, rows, ranges),
        ("subscriptions", Some(rows)) => topics::local_stats(api, rows),
        ("clear auth cache", _) => logins::clear_local_cache(api),
        ("protocol details", _) => super::streams::local_details(api, &filter, request).await,
        ("reset", _) => overview::reset_local(api),
        ("attempts", _) => overview::local_attempts(api, request["reset"] == true),
        ("alarms", _) => health::local_alarm_rows(api).into(),
        ("sets", _) => health::running_sets(api).into(),
        ("replicas", _) => sets::local_replicas(api),
        ("configuration", _) => configuration::local_configuration(api),
        ("events", _) => events::local_events(api),
        ("log", _) => log::local_lines(api, request).await,
        ("log level", _) => log::set_local_level(api, request).await,
        ("doctor", _) => doctor::local_report(api, request).await,
        ("shovels", _) => shovels::local_rows(api),
        ("federation links", _) => federation::local_rows(api),
        ("restart federation link", _) => federation::restart_local(api, request),
        ("ended shovels", _) => shovels::local_ended(api),
        ("restart shovel", _) => shovels::restart_local(api, request),
        ("topology version", _) => internal::await_topology_version(api, request).await,
        ("attempt", _) => internal::record_attempt(api, request),
        _ => Value::Null,
    }
}

fn key_list(key_list: &[ClientKey]) -> Value {
    key_list.iter().map(ClientKey::to_json).collect()
}

fn parse_row_ids(rows: &[Value]) -> Vec<(SessionId, u16)> {
    let row = |row: &Value| {
        let session = SessionId(row.get(0)?.as_u64()?);
        Some((session, u16::try_from(row.get(1)?.as_u64()?).ok()?))
    };
    rows.iter().filter_map(row).collect()
}

/// Sends a request to all other nodes, or to those in `only`. Returns the responses, and records the nodes that sent none.
pub async fn query_others(
    context: &Context,
    request: &Value,
    only: Option<&[NodeId]>,
) -> Vec<(NodeId, String, Value)> {
    let cluster = &context.node().cluster;
    let results = cluster
        .request_stats(request.to_string().into(), only)
        .await;
    let mut responses = Vec::new();
    for peer in results {
        let response = peer
            .answer
            .and_then(|response| serde_json::from_slice(&response).ok());
        match response {
            Some(response) => responses.push((peer.node, peer.name, response)),
            None => {
                context.unreachable_nodes.lock().insert(peer.name);
            }
        }
    }
    responses
}

/// Returns the responses of all nodes, starting with this one.
pub async fn query_all(context: &Context, request: &Value) -> Vec<(NodeId, String, Value)> {
    let local = handle_request(&context.api, request).await;
    let node = context.node().cluster.node();
    let mut responses = vec![(node, context.api.names.node.clone(), local)];
    responses.extend(query_others(context, request, None).await);
    responses
}

/// Returns the node that the `node` parameter names, or this node by default.
///
/// # Errors
/// 404 if no node has that name.
pub fn requested_node(context: &Context) -> Result<NodeId, ApiError> {
    match context.request.parameter("node") {
        None => Ok(context.node().cluster.node()),
        Some(name) => node_named(context, name),
    }
}

/// Looks up a cluster member by name.
///
/// # Errors
/// 404 if no node has that name.
pub fn node_named(context: &Context, name: &str) -> Result<NodeId, ApiError> {
    let topology = &context.node().cluster.topology;
    let node = topology.read(|topology| {
        let mut nodes = topology.nodes();
        nodes.find(|node| node.name == name).map(|node| node.id)
    });
    node.ok_or_else(ApiError::not_found)
}

/// Returns one node's response.
///
/// # Errors
/// 503 if the node does not respond, or 400 if its release does not support the request.
pub async fn query_node(
    context: &Context,
    node: NodeId,
    request: &Value,
) -> Result<Value, ApiError> {
    let response = match node == context.node().cluster.node() {
        true => Some(handle_request(&context.api, request).await),
        false => {
            let mut responses = query_others(context, request, Some(&[node])).await;
            responses.pop().map(|(_, _, response)| response)
        }
    };
    match response {
        Some(Value::Null) => Err(ApiError::bad_request(
            "the node runs an older release that does not support this request",
        )),
        Some(response) => Ok(response),
        None => Err(ApiError::unavailable("the node is not responding")),
    }
}

/// Returns the filter for the connections and channels that the user may see: all for monitoring users, otherwise their own.
pub fn visibility_filter(context: &Context, vhost: Option<String>) -> ClientFilter {
    let only = (!context.caller.is_monitor()).then_some(&context.caller);
    ClientFilter {
        vhost,
        user: only.map(|user| user.name.clone()),
        origin: only.map(ApiUser::origin),
        name: None,
    }
}

/// Returns the keys of the matching connections or channels in the cluster.
pub async fn client_keys(context: &Context, kind: &str, filter: &ClientFilter) -> Vec<ClientKey> {
    let local = match kind {
        "connections" => connections::keys(&context.api, filter),
        _ => channels::keys(&context.api, filter),
    };
    if filter.name.is_some() && !local.is_empty() {
        return local;
    }
    let request = json!({"what": kind, "filter": filter.to_json()});
    let mut keys = local;
    for (node, _, response) in query_others(context, &request, None).await {
        let rows = response.as_array().into_iter().flatten();
        keys.extend(rows.filter_map(|row| ClientKey::from_json(row, node)));
    }
    keys
}

/// Fetches the rows for these keys, in the same order. Connections and channels that have since closed are omitted.
pub async fn client_rows(
    context: &Context,
    kind: &str,
    keys: &[ClientKey],
    detailed: bool,
) -> Vec<Value> {
    let ranges = context.ranges;
    let local_id = context.node().cluster.node();
    let mut rows: Vec<Option<Value>> = vec![None; keys.len()];
    let mut by_node: Vec<(NodeId, Vec<usize>)> = Vec::new();
    for (at, key) in keys.iter().enumerate() {
        match by_node
            .iter_mut()
            .find(|(node, indexes)| *node == key.node && indexes.len() < ROWS_PER_REQUEST)
        {
            Some((_, indexes)) => indexes.push(at),
            None => by_node.push((key.node, vec![at])),
        }
    }
    let requests = by_node.into_iter().map(|(node, indexes)| async move {
        let wanted = indexes
            .iter()
            .map(|at| (keys[*at].session, keys[*at].number));
        let wanted: Vec<(SessionId, u16)> = wanted.collect();
        if node == local_id {
            let rows = match kind {
                "connections" => connections::rows(&context.api, &wanted, ranges),
                _ => channels::rows(&context.api, &wanted, ranges, detailed).await,
            };
            return (indexes, rows);
        }
        let wanted = wanted
            .iter()
            .map(|(session, number)| json!([session.0, number]));
        let request = json!({
            "what": kind,
            "rows": wanted.collect::<Vec<_>>(),
            "detailed": detailed,
            "ranges": ranges.to_json(),
        });
        let mut responses = query_others(context, &request, Some(&[node])).await;
        let rows = match responses.pop() {
            Some((_, _, Value::Array(rows))) => rows,
            _ => Vec::new(),
        };
        (indexes, rows)
    });
    for (indexes, found) in join_all(requests).await {
        for (at, row) in indexes.into_iter().zip(found) {
            rows[at] = Some(row).filter(|row| !row.is_null());
        }
    }
    rows.into_iter().flatten().collect()
}

/// Handles a request to list connections or channels.
pub async fn list_clients(context: &Context, kind: &str) -> HandlerResult {
    let filter = visibility_filter(context, context.vhost_filter());
    let keys = client_keys(context, kind, &filter).await;
    let name: fn(&ClientKey) -> (&str, &str) = |key| (&key.vhost, &key.name);
    let selection = list::select(&context.request, keys, name)?;
    let rows = client_rows(context, kind, &selection.rows, false).await;
    Ok(ApiResponse::Json(
        selection.pending.finish(&context.request, rows)?,
    ))
}

/// Finds a connection or channel by name, if the user may see it.
///
/// # Errors
/// 404 if it does not exist, or 401 if it belongs to another user.
pub async fn find_client(context: &Context, kind: &str, name: &str) -> Result<ClientKey, ApiError> {
    let filter = ClientFilter {
        name: Some(name.to_owned()),
        ..ClientFilter::default()
    };
    let key = client_keys(context, kind, &filter).await.into_iter().next();
    let key = key.ok_or_else(ApiError::not_found)?;
    match context.caller.is_monitor() || key.belongs_to(&context.caller) {
        true => Ok(key),
        false => Err(ApiError::not_authorised(
            "User not authorised to access object",
        )),
    }
}
