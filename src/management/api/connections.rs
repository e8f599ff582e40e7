//! Connections: list, look at, close, hold back, one or many; those of this node, and through [`super::peers`] those of the
//! others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::error::ApiError;
use super::history::Ranges;
use super::peers::{self, ClientFilter, ClientKey};
use super::samples::{BYTES, Object, bytes};
use super::{Api, ApiResponse, Context, Handled, channels, json as values};
use leveret_base::{NodeId, SessionId};
use leveret_core::Client;

/// Connections that one request may name.
const NAMED_MAX: usize = 10_000;
/// What clients are told where no reason is given.
const CLOSED: &str = "Closed via management plugin";
const HELD: &str = "held back by an operator";

/// Connections that the user may see.
pub async fn all(context: &Context) -> Handled {
    peers::listed(context, "connections").await
}

pub async fn channels(context: &Context) -> Handled {
    peers::listed(context, "channels").await
}

pub async fn consumers(context: &Context) -> Handled {
    channels::listed_consumers(context).await
}

/// Closes all of a user.
pub async fn close_of_user(context: &Context, user: &str) -> Handled {
    may_close(context, user)?;
    let filter = ClientFilter {
        user: Some(user.to_owned()),
        ..ClientFilter::default()
    };
    for key in peers::keys_of(context, "connections", &filter).await {
        end(context, &key).await;
    }
    Ok(ApiResponse::Done)
}

pub async fn one(context: &Context, name: &str) -> Handled {
    shown(context, "connections", name).await
}

pub async fn channel(context: &Context, name: &str) -> Handled {
    shown(context, "channels", name).await
}

async fn shown(context: &Context, what: &str, name: &str) -> Handled {
    let key = peers::named(context, what, name).await?;
    let mut rows = peers::rows_of(context, what, &[key], true).await;
    context.one(rows.pop().ok_or_else(ApiError::not_found)?)
}

pub async fn close(context: &Context, name: &str) -> Handled {
    let filter = ClientFilter {
        name: Some(name.to_owned()),
        ..ClientFilter::default()
    };
    let keys = peers::keys_of(context, "connections", &filter).await;
    let key = keys.first().ok_or_else(ApiError::not_found)?;
    may_close(context, &key.user)?;
    end(context, key).await;
    Ok(ApiResponse::Done)
}

pub async fn channels_of(context: &Context, name: &str) -> Handled {
    let of = peers::named(context, "connections", name).await?;
    let filter = ClientFilter {
        vhost: Some(of.vhost.clone()),
        user: Some(of.user.clone()),
        name: None,
    };
    let mut keys = peers::keys_of(context, "channels", &filter).await;
    keys.retain(|key| key.session == of.session);
    context.all(peers::rows_of(context, "channels", &keys, false).await)
}

/// Of AMQP 1.0, which is not there.
pub async fn sessions_of(context: &Context, name: &str) -> Handled {
    peers::named(context, "connections", name).await?;
    context.all(Vec::new())
}

/// This node's connections that are meant.
pub fn clients(api: &Api, filter: &ClientFilter) -> Vec<Arc<Client>> {
    let is =
        |wanted: &Option<String>, value: &str| wanted.as_ref().is_none_or(|wanted| wanted == value);
    let mut all = api.node.clients.all();
    all.retain(|client| is(&filter.vhost, &client.vhost) && is(&filter.user, &client.user));
    all
}

/// Keys of this node's connections that are meant.
pub fn keys(api: &Api, filter: &ClientFilter) -> Vec<ClientKey> {
    let clients = clients(api, filter);
    let keys = clients
        .iter()
        .map(|client| key(api, client, 0, client.name()));
    let wanted = |key: &ClientKey| filter.name.as_ref().is_none_or(|name| *name == key.name);
    keys.filter(wanted).collect()
}

/// Names a connection, or a channel of it.
pub fn key(api: &Api, client: &Client, number: u16, name: String) -> ClientKey {
    ClientKey {
        vhost: client.vhost.to_string(),
        name,
        node: api.node.cluster.node(),
        session: client.session,
        number,
        user: client.user.to_string(),
    }
}

/// Rows of this node's connections, null for one that has gone.
pub fn rows(api: &Api, wanted: &[(SessionId, u16)], ranges: Ranges) -> Vec<Value> {
    let rows = wanted.iter();
    rows.map(|(session, _)| match api.node.clients.get(*session) {
        Some(client) => row(api, &client, ranges),
        None => Value::Null,
    })
    .collect()
}

fn may_close(context: &Context, user: &str) -> Result<(), ApiError> {
    match context.who.is_administrator() || user == context.who.name {
        true => Ok(()),
        false => Err(ApiError::not_authorised(
            "User not authorised to access object",
        )),
    }
}

async fn end(context: &Context, key: &ClientKey) {
    let reason = context.request.header("x-reason");
    let reason = reason.unwrap_or(CLOSED);
    if key.node == context.node().cluster.node() {
        close_here(&context.api, key.session, reason);
        return;
    }
    let question = json!({"what": "close", "session": key.session.0, "reason": reason});
    peers::others(context, &question, Some(&[key.node])).await;
}

/// Closes a connection of this node; whether it was there.
pub fn close_here(api: &Api, session: SessionId, reason: &str) -> bool {
    let client = api.node.clients.get(session);
    if let Some(client) = &client {
        client.close(reason);
    }
    client.is_some()
}

/// `POST leveret/connections`: closes many, or holds back what they publish until they are let go.
pub async fn many(context: &Context) -> Handled {
    let body = context.request.object()?;
    body.need(&["action", "connections"])?;
    let action = body.text("action")?.unwrap_or_default();
    if !["close", "block", "unblock"].contains(&action.as_str()) {
        let reason = format!("action must be close, block or unblock, not '{action}'");
        return Err(ApiError::bad_request(reason));
    }
    let named = match body.get("connections") {
        Some(Value::Array(names)) if names.len() <= NAMED_MAX => names.iter().map(Value::as_str),
        _ => {
            let reason = format!("connections must be a list of at most {NAMED_MAX} names");
            return Err(ApiError::bad_request(reason));
        }
    };
    let named: Option<BTreeSet<&str>> = named.collect();
    let mut named =
        named.ok_or_else(|| ApiError::bad_request("connection names must be strings"))?;
    let mut keys = peers::keys_of(context, "connections", &peers::visible(context, None)).await;
    keys.retain(|key| named.contains(&*key.name));
    for key in &keys {
        may_close(context, &key.user)?;
    }
    let mut by_node: BTreeMap<NodeId, Vec<&ClientKey>> = BTreeMap::new();
    for key in &keys {
        by_node.entry(key.node).or_default().push(key);
    }
    let reason = body.text("reason")?.filter(|reason| !reason.is_empty());
    let (action, reason) = (&action, &reason);
    let asked = by_node.into_iter().map(|(node, keys)| async move {
        let sessions: Vec<u64> = keys.iter().map(|key| key.session.0).collect();
        let question = json!({"what": "act on connections", "action": action, "sessions": sessions, "reason": reason});
        let done = peers::one(context, node, &question).await;
        (keys, done)
    });
    let mut count = 0;
    for (keys, done) in join_all(asked).await {
        let done = done?;
        for (_, key) in keys.iter().enumerate().filter(|(at, _)| done[*at] == true) {
            named.remove(&*key.name);
            count += 1;
        }
    }
    Ok(ApiResponse::Json(json!({"done": count, "missing": named})))
}

/// Does it to connections of this node: for each whether it was there.
pub fn act_here(api: &Api, question: &Value) -> Value {
    let reason = question["reason"].as_str();
    let sessions = question["sessions"].as_array().into_iter().flatten();
    let act = |session: &Value| {
        let client = api.node.clients.get(SessionId(session.as_u64()?))?;
        match question["action"].as_str()? {
            "close" => client.close(reason.unwrap_or(CLOSED)),
            "block" => client.hold(Some(reason.unwrap_or(HELD).to_owned())),
            "unblock" => client.hold(None),
            _ => return None,
        }
        Some(())
    };
    sessions.map(|session| act(session).is_some()).collect()
}

pub async fn of_user(context: &Context, user: &str) -> Handled {
    if !context.who.is_monitor() && context.who.name != user {
        return Err(ApiError::not_authorised(
            "User not authorised to access object",
        ));
    }
    let filter = ClientFilter {
        user: Some(user.to_owned()),
        ..ClientFilter::default()
    };
    let names = super::queues::node_names(&context.api);
    let keys = peers::keys_of(context, "connections", &filter).await;
    let rows = keys.into_iter().map(|key| {
        let node = names.iter().find(|(id, _)| *id == key.node);
        json!({
            "name": key.name,
            "node": node.map(|(_, name)| name),
            "user": key.user,
            "vhost": key.vhost,
        })
    });
    context.all(rows.collect())
}

fn row(api: &Api, client: &Client, ranges: Ranges) -> Value {
    let blocked = client.blocked.load(Ordering::Relaxed);
    let mut row = json!({
        "name": client.name(),
        "vhost": &*client.vhost,
        "user": &*client.user,
        "user_who_performed_action": &*client.user,
        "node": api.names.node,
        "protocol": if client.inner { "Direct 0-9-1" } else { "AMQP 0-9-1" },
        "type": if client.inner { "direct" } else { "network" },
        "state": if blocked { "blocked" } else { "running" },
        "held": client.held(),
        "connected_at": client.connected_at.0,
        "host": client.local.ip().to_string(),
        "port": client.local.port(),
        "peer_host": client.peer.ip().to_string(),
        "peer_port": client.peer.port(),
        "ssl": client.tls.is_some(),
        "auth_mechanism": client.mechanism,
        "timeout": client.heartbeat_s,
        "frame_max": client.frame_max,
        "channel_max": client.channel_max,
        "channels": client.channels.load(Ordering::Relaxed),
    });
    row["client_properties"] = values::from_table(&client.properties);
    let tls = client.tls.as_deref();
    let peer = tls.and_then(|tls| tls.peer.as_ref());
    for (key, value) in [
        ("ssl_protocol", tls.map(|tls| tls.version)),
        ("ssl_key_exchange", tls.map(|tls| tls.suite[0].as_str())),
        ("ssl_cipher", tls.map(|tls| tls.suite[1].as_str())),
        ("ssl_hash", tls.map(|tls| tls.suite[2].as_str())),
        ("peer_cert_subject", peer.map(|peer| peer.subject.as_str())),
        ("peer_cert_issuer", peer.map(|peer| peer.issuer.as_str())),
        (
            "peer_cert_serial_number",
            peer.map(|peer| peer.serial.as_str()),
        ),
        (
            "peer_cert_validity",
            peer.map(|peer| peer.validity.as_str()),
        ),
    ] {
        row[key] = json!(value);
    }
    let more = json!({
        "recv_cnt": client.reads.load(Ordering::Relaxed),
        "send_cnt": client.writes.load(Ordering::Relaxed),
        "send_pend": 0,
        "reductions": 0,
        "reductions_details": {"rate": 0.0},
    });
    let object = Object::Connection(client.session);
    let range = ranges.data_rates;
    let figures = api
        .samples
        .table(&object, (&BYTES, 0), &bytes(client), range);
    if let (Some(row), Value::Object(more)) = (row.as_object_mut(), more) {
        row.extend(more);
        row.extend(figures);
    }
    if let Some(name) = row["client_properties"].get("connection_name").cloned() {
        row["user_provided_name"] = name;
    }
    row
}
