//! Cluster-wide statistics: requests to other nodes, and this node's responses to theirs.
//!
//! Any node can respond for the entire cluster. [`handle_request`] answers a [`NodeQuery`],
//! directly on this node and through `Cluster::ask_peers` on the others. Paginated lists take two steps: the
//! keys of all rows, then the rows of the page.
//!
//! Each step times out after two seconds, and requests at most [`ROWS_PER_REQUEST`] rows at a time. A node that does not respond is listed
//! in the `x-leveret-silent-nodes` response header, and shown as down in `/nodes`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::node_query::{
    ChannelsQuery, ClientList, ClientQuery, ConnectionsQuery, NodeQuery, Query, SentKey,
};
use super::{events, health, log, nodes, overview, sets, tier};
use crate::api::access::vhosts;
use crate::api::client::{channels, connections, streams};
use crate::api::doctor;
use crate::api::legacy;
use crate::api::link::{federation, shovels};
use crate::api::message::{peek, trace};
use crate::api::queue::queue_stats;
use crate::api::topology::{exchanges, topics};
use crate::api::web::auth::{ApiUser, UserOrigin};
use crate::api::web::error::{ApiError, require_allowed, require_found};
use crate::api::web::list;
use crate::api::{Api, ApiResponse, Context, HandlerResult};
use leveret_base::{NodeId, QueueId, SessionId};
use leveret_control::ServiceTask;
use leveret_http::http_runtime::spawn_on_http_runtime;

/// The maximum number of rows in one request to a node.
const ROWS_PER_REQUEST: usize = 2_000;

/// Selects connections, channels or consumers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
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

/// The two lists of clients.
#[derive(Clone, Copy, Debug)]
pub enum ClientKind {
    Connections,
    Channels,
}

/// A connection, or a channel of one (`number` is 0 for the connection).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientKey {
    pub vhost: String,
    pub name: String,
    pub node: NodeId,
    pub session: SessionId,
    pub number: u16,
    pub user: String,
    /// The origin of the user. `None` if the node's release does not report it; such a node tells users apart only by name.
    pub origin: Option<UserOrigin>,
}

impl ClientKey {
    /// Returns whether the connection is this user's own.
    pub fn belongs_to(&self, user: &ApiUser) -> bool {
        self.user == user.name && self.origin.is_none_or(|origin| origin == user.origin())
    }

    fn on_node(key: SentKey, node: NodeId) -> Self {
        Self {
            vhost: key.vhost,
            name: key.name,
            node,
            session: SessionId(key.session),
            number: key.number,
            user: key.user,
            origin: key.origin,
        }
    }
}

/// Begins to answer the requests of other nodes.
pub fn serve(api: &Arc<Api>) {
    api.node.serve_peers();
    let run = |task: ServiceTask| -> ServiceTask {
        Box::pin(async { spawn_on_http_runtime(task).await.ok()? })
    };
    api.node.cluster.peer_services().serve(
        api,
        run,
        async |api: Arc<Api>, mut request: NodeQuery| {
            legacy::replace_former_names(&mut request);
            let mut response = handle_request(&api, &request).await;
            if !api.node.has(leveret_base::Feature::TypedRequests) {
                legacy::add_former_names(&request, &mut response);
            }
            Some(response)
        },
    );
}

/// Encodes the response to a query. The query's type determines that of the response.
fn respond<Q: Query>(_: &Q, response: &Q::Response) -> Value {
    json!(response)
}

/// Handles a request for this node's data.
async fn handle_request(api: &Arc<Api>, request: &NodeQuery) -> Value {
    match request {
        NodeQuery::Connections(query) => respond(query, &connections::answer(api, &query.clients)),
        NodeQuery::Channels(query) => respond(query, &channels::answer(api, &query.clients).await),
        NodeQuery::Consumers(query) => {
            let found = channels::consumers(api, &query.filter, query.queue).await;
            respond(query, &found.into_iter().map(|(_, row)| row).collect())
        }
        NodeQuery::Holders(query) => {
            let found = channels::consumers(api, &query.filter, query.queue).await;
            let by_id = found.into_iter().map(|(id, row)| (id.to_string(), row));
            respond(query, &by_id.collect())
        }
        NodeQuery::Publishers(query) => respond(
            query,
            &queue_stats::local_publishers(api, QueueId(query.queue)),
        ),
        NodeQuery::Messages(query) => respond(query, &peek::read_local_part(api, query).await),
        NodeQuery::Trace(query) => respond(query, &trace::search_local(api, query).await),
        NodeQuery::Close(query) => {
            let existed = connections::close_local(api, SessionId(query.session), &query.reason);
            respond(query, &existed)
        }
        NodeQuery::ActOnConnections(query) => respond(query, &connections::act_locally(api, query)),
        NodeQuery::Node(query) => {
            respond(query, &nodes::local_row(api, query.memory, query.ranges))
        }
        NodeQuery::Overview(query) => respond(query, &overview::local_overview(api, query)),
        NodeQuery::Vhosts(query) => respond(query, &vhosts::local_stats(api, query)),
        NodeQuery::Exchanges(query) => respond(query, &exchanges::local_stats(api, query)),
        NodeQuery::Queues(query) => respond(query, &queue_stats::local_stats(api, query)),
        NodeQuery::Subscriptions(query) => respond(query, &topics::local_stats(api, &query.rows)),
        NodeQuery::ClearAuthCache(query) => {
            api.authentication.clear_cache();
            respond(query, &true)
        }
        NodeQuery::ProtocolDetails(query) => {
            let found = streams::local_details(api, &query.filter, &query.protocol).await;
            respond(query, &found)
        }
        NodeQuery::Reset(query) => {
            api.samples.clear();
            respond(query, &true)
        }
        NodeQuery::Attempts(query) => respond(query, &overview::local_attempts(api, query.reset)),
        NodeQuery::Alarms(query) => respond(query, &health::local_alarm_rows(api)),
        NodeQuery::Sets(query) => respond(query, &health::running_sets(api)),
        NodeQuery::Tier(query) => respond(query, &tier::handle_local(api, &query.request).await),
        NodeQuery::Replicas(query) => respond(query, &sets::local_replicas(api)),
        NodeQuery::Configuration(query) => {
            api.host.info(|info| respond(query, &info.configuration))
        }
        NodeQuery::Events(query) => respond(query, &events::local_events(api)),
        NodeQuery::Log(query) => respond(query, &log::local_lines(api, query).await),
        NodeQuery::LogLevel(query) => respond(query, &log::set_local_level(api, query).await),
        NodeQuery::Doctor(query) => {
            let threshold = Duration::from_secs(query.threshold);
            respond(query, &doctor::local_report(api, threshold).await)
        }
        NodeQuery::Shovels(query) => respond(query, &shovels::local_rows(api)),
        NodeQuery::EndedShovels(query) => respond(query, &shovels::local_ended(api)),
        NodeQuery::RestartShovel(query) => {
            respond(query, &api.shovels.restart(&query.vhost, &query.name))
        }
        NodeQuery::FederationLinks(query) => respond(query, &federation::local_rows(api)),
        NodeQuery::RestartFederationLink(query) => {
            respond(query, &api.federation.restart(&query.vhost, &query.id))
        }
        NodeQuery::Unknown => Value::Null,
    }
}

/// Sends a request to all other nodes, or to those in `only`. Returns the responses, and records the nodes that sent none.
pub async fn query_others(
    context: &Context,
    request: &NodeQuery,
    only: Option<&[NodeId]>,
) -> Vec<(NodeId, String, Value)> {
    let cluster = &context.node().cluster;
    let mut responses = Vec::new();
    for peer in cluster.ask_peers(request, only).await {
        match peer.answer {
            Some(response) => responses.push((peer.node, peer.name, response)),
            None => {
                context.unreachable_nodes.lock().insert(peer.name);
            }
        }
    }
    responses
}

/// Returns the responses of all nodes, starting with this one. It omits those that are malformed.
pub async fn ask_all<Q: Query>(context: &Context, query: Q) -> Vec<(NodeId, String, Q::Response)> {
    let request: NodeQuery = query.into();
    let local = handle_request(&context.api, &request).await;
    let node = context.node().cluster.node();
    let mut responses = vec![(node, context.api.names.node.clone(), local)];
    responses.extend(query_others(context, &request, None).await);
    let decode = |(node, name, json)| Some((node, name, Q::decode(json)?));
    responses.into_iter().filter_map(decode).collect()
}

/// Returns the rows of all nodes, for a request whose response is a list.
pub async fn ask_rows<R>(context: &Context, query: impl Query<Response = Vec<R>>) -> Vec<R> {
    let responses = ask_all(context, query).await.into_iter();
    responses.flat_map(|(.., rows)| rows).collect()
}

/// Asks all nodes to restart a link. Fails with 404 if none of them runs it.
pub async fn restart_link(context: &Context, query: impl Query<Response = bool>) -> HandlerResult {
    let responses = ask_all(context, query).await;
    require_found(responses.iter().any(|(.., restarted)| *restarted))?;
    Ok(ApiResponse::NoContent)
}

/// Returns the response of one other node, if it sends one.
pub async fn ask_peer<Q: Query>(context: &Context, node: NodeId, query: Q) -> Option<Q::Response> {
    let request: NodeQuery = query.into();
    let (.., response) = query_others(context, &request, Some(&[node])).await.pop()?;
    Q::decode(response)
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
    let node = context.read_topology(|topology| {
        let mut nodes = topology.members().nodes();
        nodes.find(|node| node.name == name).map(|node| node.id)
    });
    node.ok_or_else(ApiError::not_found)
}

/// Returns one node's response.
///
/// # Errors
/// 503 if the node does not respond, or 400 if its release does not support the request.
pub async fn ask_node<Q: Query>(
    context: &Context,
    node: NodeId,
    query: Q,
) -> Result<Q::Response, ApiError> {
    let response = response_of(context, node, query.into()).await?;
    Q::decode(response).ok_or_else(|| ApiError::unavailable("the node's response is malformed"))
}

async fn response_of(
    context: &Context,
    node: NodeId,
    request: NodeQuery,
) -> Result<Value, ApiError> {
    let response = match node == context.node().cluster.node() {
        true => handle_request(&context.api, &request).await,
        false => match query_others(context, &request, Some(&[node])).await.pop() {
            Some((.., response)) => response,
            None => return Err(ApiError::unavailable("the node is not responding")),
        },
    };
    if response.is_null() {
        let reason = "the node runs an older release that does not support this request";
        return Err(ApiError::bad_request(reason));
    }
    Ok(response)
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
pub async fn client_keys(
    context: &Context,
    kind: ClientKind,
    filter: &ClientFilter,
) -> Vec<ClientKey> {
    let clients = ClientQuery {
        filter: filter.clone(),
        ..ClientQuery::default()
    };
    match kind {
        ClientKind::Connections => {
            let local = connections::keys(&context.api, filter);
            all_keys(context, filter, local, ConnectionsQuery { clients }).await
        }
        ClientKind::Channels => {
            let local = channels::keys(&context.api, filter);
            all_keys(context, filter, local, ChannelsQuery { clients }).await
        }
    }
}

/// Adds the other nodes' keys to the local ones, unless the filter names a client of this node.
async fn all_keys<R, Q: Query<Response = ClientList<R>>>(
    context: &Context,
    filter: &ClientFilter,
    local: Vec<SentKey>,
    query: Q,
) -> Vec<ClientKey> {
    let (own, request): (_, NodeQuery) = (context.node().cluster.node(), query.into());
    let mut keys = Vec::from_iter(local.into_iter().map(|key| ClientKey::on_node(key, own)));
    if filter.name.is_none() || keys.is_empty() {
        for (node, _, response) in query_others(context, &request, None).await {
            if let Some(ClientList::Keys(sent)) = Q::decode(response) {
                keys.extend(sent.into_iter().map(|key| ClientKey::on_node(key, node)));
            }
        }
    }
    keys
}

/// Fetches the rows for these keys, in the same order. Connections and channels that have since closed are omitted.
pub async fn client_rows(
    context: &Context,
    kind: ClientKind,
    keys: &[ClientKey],
    detailed: bool,
) -> Vec<Value> {
    let ranges = context.ranges;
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
            .map(|at| (keys[*at].session.0, keys[*at].number));
        let clients = ClientQuery {
            rows: Some(wanted.collect()),
            detailed,
            ranges,
            ..ClientQuery::default()
        };
        let request = match kind {
            ClientKind::Connections => ConnectionsQuery { clients }.into(),
            ClientKind::Channels => ChannelsQuery { clients }.into(),
        };
        // The rows are only passed on, and decoding them would double the cost of a long list.
        let rows = match response_of(context, node, request).await {
            Ok(Value::Array(rows)) => rows,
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
pub async fn list_clients(context: &Context, kind: ClientKind) -> HandlerResult {
    let filter = visibility_filter(context, context.vhost_filter());
    let keys = client_keys(context, kind, &filter).await;
    let name: fn(&ClientKey) -> (&str, &str) = |key| (&key.vhost, &key.name);
    let mut selection = list::select(&context.request, keys, name)?;
    for chunk in selection.rows.chunks(5 * ROWS_PER_REQUEST) {
        let rows = client_rows(context, kind, chunk, false).await;
        selection.pending.add(rows);
    }
    selection.pending.finish(&context.request, Vec::new())
}

/// Finds a connection or channel by name, if the user may see it.
///
/// # Errors
/// 404 if it does not exist, or 401 if it belongs to another user.
pub async fn find_client(
    context: &Context,
    kind: ClientKind,
    name: &str,
) -> Result<ClientKey, ApiError> {
    let key = client_named(context, kind, name).await?;
    require_allowed(context.caller.is_monitor() || key.belongs_to(&context.caller))?;
    Ok(key)
}

/// Finds any user's connection or channel by name, or fails with 404.
pub async fn client_named(
    context: &Context,
    kind: ClientKind,
    name: &str,
) -> Result<ClientKey, ApiError> {
    let filter = ClientFilter {
        name: Some(name.to_owned()),
        ..ClientFilter::default()
    };
    let key = client_keys(context, kind, &filter).await.into_iter().next();
    key.ok_or_else(ApiError::not_found)
}
