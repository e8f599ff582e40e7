//! Lists, shows, closes and blocks connections, singly or in bulk. Connections on other nodes are reached through
//! [`crate::api::node::peers`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::api::message::history::SampleRanges;
use crate::api::node::node_query::{
    ClientList, ClientQuery, ConnectionAction, ConnectionClose, SentKey,
};
use crate::api::node::peers::{self, ClientFilter, ClientKey, ClientKind};
use crate::api::statistics::samples::{BYTES, SampledObject, bytes};
use crate::api::web::auth::UserOrigin;
use crate::api::web::error::{ApiError, require_allowed};
use crate::api::web::json as values;
use crate::api::{Api, ApiResponse, Context, HandlerResult};
use leveret_api_types::rows::{ConnectionName, ConnectionRow};
use leveret_base::{NodeId, SessionId};
use leveret_core::Client;

/// The maximum number of connections in one bulk request.
const NAMES_PER_REQUEST_MAX: usize = 10_000;
/// The reasons sent to clients if the request specifies none.
const DEFAULT_CLOSE_REASON: &str = "Closed via management plugin";
const DEFAULT_BLOCK_REASON: &str = "held back by an operator";

/// Lists the connections that the user may see.
pub async fn all(context: &Context) -> HandlerResult {
    peers::list_clients(context, ClientKind::Connections).await
}

pub async fn channels(context: &Context) -> HandlerResult {
    peers::list_clients(context, ClientKind::Channels).await
}

/// Closes all connections of a user.
pub async fn close_for_user(context: &Context, user: &str) -> HandlerResult {
    let filter = user_filter(context, user, context.caller.is_administrator())?;
    for key in peers::client_keys(context, ClientKind::Connections, &filter).await {
        close_on_its_node(context, &key).await;
    }
    Ok(ApiResponse::NoContent)
}

pub async fn one(context: &Context, name: &str) -> HandlerResult {
    show_one(context, ClientKind::Connections, name).await
}

pub async fn channel(context: &Context, name: &str) -> HandlerResult {
    show_one(context, ClientKind::Channels, name).await
}

async fn show_one(context: &Context, what: ClientKind, name: &str) -> HandlerResult {
    let key = peers::find_client(context, what, name).await?;
    let mut rows = peers::client_rows(context, what, &[key], true).await;
    context.object_response(rows.pop().ok_or_else(ApiError::not_found)?)
}

pub async fn close(context: &Context, name: &str) -> HandlerResult {
    let key = peers::client_named(context, ClientKind::Connections, name).await?;
    check_may_close(context, &key)?;
    close_on_its_node(context, &key).await;
    Ok(ApiResponse::NoContent)
}

pub async fn channels_of(context: &Context, name: &str) -> HandlerResult {
    let connection = peers::find_client(context, ClientKind::Connections, name).await?;
    let filter = ClientFilter {
        vhost: Some(connection.vhost.clone()),
        user: Some(connection.user.clone()),
        ..ClientFilter::default()
    };
    let mut keys = peers::client_keys(context, ClientKind::Channels, &filter).await;
    keys.retain(|key| key.session == connection.session);
    context.list_response(peers::client_rows(context, ClientKind::Channels, &keys, false).await)
}

/// Returns this node's connections that match the filter.
pub fn clients(api: &Api, filter: &ClientFilter) -> Vec<Arc<Client>> {
    let matches =
        |wanted: &Option<String>, value: &str| wanted.as_ref().is_none_or(|wanted| wanted == value);
    let mut all = api.node.clients.all();
    all.retain(|client| {
        matches(&filter.vhost, &client.vhost)
            && matches(&filter.user, &client.user)
            && filter
                .origin
                .is_none_or(|origin| origin == UserOrigin::of(client))
    });
    all
}

/// Returns the keys of this node's connections that match the filter.
pub fn keys(api: &Api, filter: &ClientFilter) -> Vec<SentKey> {
    let clients = clients(api, filter);
    let keys = clients.iter().map(|client| key(client, 0, client.name()));
    let wanted = |key: &SentKey| filter.name.as_ref().is_none_or(|name| *name == key.name);
    keys.filter(wanted).collect()
}

/// Returns the key of a connection, or of one of its channels.
pub fn key(client: &Client, number: u16, name: String) -> SentKey {
    SentKey {
        vhost: client.vhost.to_string(),
        name,
        session: client.session.0,
        number,
        user: client.user.to_string(),
        origin: Some(UserOrigin::of(client)),
    }
}

/// Returns the keys or the rows of this node's connections.
pub fn answer(api: &Api, query: &ClientQuery) -> ClientList<ConnectionRow> {
    let Some(wanted) = &query.rows else {
        return ClientList::Keys(keys(api, &query.filter));
    };
    let rows = wanted.iter().map(|(session, _)| {
        let client = api.node.clients.get(SessionId(*session))?;
        Some(row(api, &client, query.ranges))
    });
    ClientList::Rows(rows.collect())
}

fn check_may_close(context: &Context, key: &ClientKey) -> Result<(), ApiError> {
    require_allowed(context.caller.is_administrator() || key.belongs_to(&context.caller))
}

/// Selects the connections of the users with this name. A caller that is not `privileged` may select only its own.
fn user_filter(context: &Context, user: &str, privileged: bool) -> Result<ClientFilter, ApiError> {
    require_allowed(privileged || user == context.caller.name)?;
    Ok(ClientFilter {
        user: Some(user.to_owned()),
        origin: (!privileged).then(|| context.caller.origin()),
        ..ClientFilter::default()
    })
}

async fn close_on_its_node(context: &Context, key: &ClientKey) {
    let reason = context.request.header("x-reason");
    let reason = reason.unwrap_or(DEFAULT_CLOSE_REASON);
    let request = ConnectionClose {
        session: key.session.0,
        reason: reason.to_owned(),
    };
    // The response header names a node that does not respond.
    drop(peers::ask_node(context, key.node, request).await);
}

/// Closes a connection on this node. Returns whether it existed.
pub fn close_local(api: &Api, session: SessionId, reason: &str) -> bool {
    let client = api.node.clients.get(session);
    if let Some(client) = &client {
        client.close(reason);
    }
    client.is_some()
}

/// `POST leveret/connections`: closes several connections, or blocks or unblocks their publishing.
pub async fn bulk_action(context: &Context) -> HandlerResult {
    let body = context.request.object()?;
    body.require(&["action", "connections"])?;
    let action = body.text("action")?.unwrap_or_default();
    if !["close", "block", "unblock"].contains(&action.as_str()) {
        let reason = format!("action must be close, block or unblock, not '{action}'");
        return Err(ApiError::bad_request(reason));
    }
    let named = match body.get("connections") {
        Some(Value::Array(names)) if names.len() <= NAMES_PER_REQUEST_MAX => {
            names.iter().map(Value::as_str)
        }
        _ => {
            let reason =
                format!("connections must be a list of at most {NAMES_PER_REQUEST_MAX} names");
            return Err(ApiError::bad_request(reason));
        }
    };
    let named: Option<BTreeSet<&str>> = named.collect();
    let mut named =
        named.ok_or_else(|| ApiError::bad_request("connection names must be strings"))?;
    let mut keys = peers::client_keys(
        context,
        ClientKind::Connections,
        &peers::visibility_filter(context, None),
    )
    .await;
    keys.retain(|key| named.contains(&*key.name));
    for key in &keys {
        check_may_close(context, key)?;
    }
    let mut by_node: BTreeMap<NodeId, Vec<&ClientKey>> = BTreeMap::new();
    for key in &keys {
        by_node.entry(key.node).or_default().push(key);
    }
    let reason = body.text("reason")?.filter(|reason| !reason.is_empty());
    let (action, reason) = (&action, &reason);
    let requests = by_node.into_iter().map(|(node, keys)| async move {
        let sessions: Vec<u64> = keys.iter().map(|key| key.session.0).collect();
        let request = ConnectionAction {
            action: action.clone(),
            sessions,
            reason: reason.clone(),
        };
        (keys, peers::ask_node(context, node, request).await)
    });
    let mut count = 0;
    for (keys, done) in join_all(requests).await {
        for (key, _) in keys.iter().zip(done?).filter(|(_, existed)| *existed) {
            named.remove(&*key.name);
            count += 1;
        }
    }
    Ok(ApiResponse::Json(json!({"done": count, "missing": named})))
}

/// Applies a bulk action to connections on this node. Returns for each whether it existed.
pub fn act_locally(api: &Api, request: &ConnectionAction) -> Vec<bool> {
    let reason = request.reason.as_deref();
    let act = |session: &u64| {
        let client = api.node.clients.get(SessionId(*session))?;
        match request.action.as_str() {
            "close" => client.close(reason.unwrap_or(DEFAULT_CLOSE_REASON)),
            "block" => client.hold(Some(reason.unwrap_or(DEFAULT_BLOCK_REASON).to_owned())),
            "unblock" => client.hold(None),
            _ => return None,
        }
        Some(())
    };
    let sessions = request.sessions.iter();
    sessions.map(|session| act(session).is_some()).collect()
}

pub async fn list_for_user(context: &Context, user: &str) -> HandlerResult {
    let filter = user_filter(context, user, context.caller.is_monitor())?;
    let names = context.api.node_names();
    let keys = peers::client_keys(context, ClientKind::Connections, &filter).await;
    let rows = keys.into_iter().map(|key| {
        json!({
            "name": key.name,
            "node": names.get(&key.node),
            "user": key.user,
            "vhost": key.vhost,
        })
    });
    context.list_response(rows.collect())
}

pub fn name_of(client: &Client) -> ConnectionName {
    ConnectionName {
        name: client.name(),
        peer_host: client.peer.ip().to_string(),
        peer_port: client.peer.port(),
    }
}

pub(crate) fn row(api: &Api, client: &Client, ranges: SampleRanges) -> ConnectionRow {
    let blocked = client.blocked.load(Ordering::Relaxed);
    let (protocol, kind) = match client.internal {
        true => ("Direct 0-9-1", "direct"),
        false => (client.protocol, "network"),
    };
    let properties = values::from_table(&client.properties());
    let property = |name, applies: bool| properties.get(name).filter(|_| applies).cloned();
    let tls = client.tls.as_deref();
    let peer = tls.and_then(|tls| tls.peer.as_ref());
    let (object, samples) = (SampledObject::Connection(client.session), &api.samples);
    ConnectionRow {
        name: client.name(),
        vhost: client.vhost.to_string(),
        user: client.user.to_string(),
        user_who_performed_action: client.user.to_string(),
        node: api.names.node.clone(),
        protocol: protocol.to_owned(),
        r#type: kind.to_owned(),
        state: if blocked { "blocked" } else { "running" }.to_owned(),
        held: client.held(),
        connected_at: client.connected_at.0,
        host: client.local.ip().to_string(),
        port: client.local.port(),
        peer_host: client.peer.ip().to_string(),
        peer_port: client.peer.port(),
        auth_mechanism: client.mechanism.clone(),
        timeout: client.heartbeat_s,
        frame_max: client.frame_max,
        channel_max: client.channel_max,
        channels: client.channels.load(Ordering::Relaxed),
        client_id: property("client_id", client.protocol.contains("MQTT")),
        container_id: property("container_id", client.protocol.ends_with("1-0")),
        user_provided_name: property("connection_name", true),
        client_properties: properties,
        ssl: tls.is_some(),
        ssl_protocol: tls.map(|tls| tls.version.to_owned()),
        ssl_key_exchange: tls.map(|tls| tls.suite[0].clone()),
        ssl_cipher: tls.map(|tls| tls.suite[1].clone()),
        ssl_hash: tls.map(|tls| tls.suite[2].clone()),
        peer_cert_subject: peer.map(|peer| peer.subject.clone()),
        peer_cert_issuer: peer.map(|peer| peer.issuer.clone()),
        peer_cert_serial_number: peer.map(|peer| peer.serial.clone()),
        peer_cert_validity: peer.map(|peer| peer.validity.clone()),
        recv_cnt: client.reads.load(Ordering::Relaxed),
        send_cnt: client.writes.load(Ordering::Relaxed),
        sampled: samples.table(&object, &BYTES, &bytes(client), ranges.data_rates),
        ..ConnectionRow::default()
    }
}
