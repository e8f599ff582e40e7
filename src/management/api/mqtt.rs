//! MQTT sessions, their subscriptions, and retained messages.

use serde_json::{Value, json};

use super::messages::{PayloadFormat, encode_payload, properties_json};
use super::{ApiError, ApiResponse, Context, HandlerResult, list};
use leveret_amqp::RawProperties;
use leveret_mqtt::{MqttServer, RetainedView, SessionView};

/// A vhost, and a client ID or a topic.
type Key = (String, String);

/// Responds with the requested part of a list. `row` returns `None` for an object that has just been deleted.
async fn list_objects(
    context: &Context,
    names: fn(&MqttServer, &str) -> Vec<String>,
    row: fn(&MqttServer, &Key) -> Option<Value>,
) -> HandlerResult {
    let (mqtt, only) = (&context.api.mqtt, context.vhost_filter());
    let mut vhosts: Vec<String> = context
        .node()
        .topology()
        .read(|topology| topology.vhost_table().names().map(str::to_owned).collect());
    vhosts.retain(|vhost| {
        only.as_ref().is_none_or(|only| only == vhost) && context.can_see_objects_in(vhost)
    });
    let mut keys = Vec::new();
    for vhost in vhosts {
        keys.extend(
            names(mqtt, &vhost)
                .into_iter()
                .map(|name| (vhost.clone(), name)),
        );
    }
    let chosen = list::select(&context.request, keys, |key: &Key| (&key.0, &key.1))?;
    let mut rows = Vec::new();
    for key in &chosen.rows {
        rows.extend(row(mqtt, key));
        tokio::task::consume_budget().await;
    }
    Ok(ApiResponse::Json(
        chosen.pending.finish(&context.request, rows)?,
    ))
}

fn session_row(key: &Key, session: &SessionView) -> Value {
    json!({
        "vhost": key.0,
        "name": key.1,
        "state": if session.node.is_some() { "connected" } else { "disconnected" },
        "node": session.node,
        "expiry_interval_ms": session.expiry.map(|expiry| expiry.0),
        "expires_at": session.expires_at.map(|at| at.0),
        "will": session.will.as_ref().map(|will| json!({"topic": will.message.topic, "retain": will.retain, "delay_ms": will.delay.0})),
        "subscription_count": session.subscriptions.len(),
    })
}

fn retained_row(vhost: &str, retained: &RetainedView) -> Value {
    json!({
        "vhost": vhost,
        "name": retained.message.topic,
        "qos": retained.qos,
        "payload_bytes": retained.message.body.len(),
        "expires_at": retained.expires_at.map(|at| at.0),
    })
}

pub async fn list_sessions(context: &Context) -> HandlerResult {
    list_objects(context, MqttServer::client_ids, |mqtt, key| {
        Some(session_row(key, &mqtt.session(key)?))
    })
    .await
}

pub async fn get_session(context: &Context, vhost: &str, client_id: &str) -> HandlerResult {
    let key = (vhost.to_owned(), client_id.to_owned());
    let session = context
        .api
        .mqtt
        .session(&key)
        .ok_or_else(ApiError::not_found)?;
    let mut row = session_row(&key, &session);
    let subscriptions = session.subscriptions.iter();
    row["subscriptions"] = subscriptions
        .map(|one| json!({"filter": one.filter, "qos": one.qos, "queue": one.queue}))
        .collect();
    context.object_response(row)
}

pub async fn delete_session(context: &Context, vhost: &str, client_id: &str) -> HandlerResult {
    let (mqtt, key) = (&context.api.mqtt, (vhost.to_owned(), client_id.to_owned()));
    // The topology's lease does not cover sessions and retained messages.
    context.node().sync_topology().await?;
    mqtt.session(&key).ok_or_else(ApiError::not_found)?;
    mqtt.delete_session(&context.caller.principal, &key).await?;
    Ok(ApiResponse::NoContent)
}

pub async fn delete_subscription(
    context: &Context,
    vhost: &str,
    client_id: &str,
    filter: &str,
) -> HandlerResult {
    let (mqtt, key) = (&context.api.mqtt, (vhost.to_owned(), client_id.to_owned()));
    let existed = mqtt
        .delete_subscription(&context.caller.principal, &key, filter)
        .await?;
    existed
        .then_some(ApiResponse::NoContent)
        .ok_or_else(ApiError::not_found)
}

pub async fn list_retained(context: &Context) -> HandlerResult {
    list_objects(
        context,
        MqttServer::retained_topics,
        |mqtt, (vhost, topic)| Some(retained_row(vhost, &mqtt.retained(vhost, topic)?)),
    )
    .await
}

pub async fn get_retained(context: &Context, vhost: &str, topic: &str) -> HandlerResult {
    let retained = context
        .api
        .mqtt
        .retained(vhost, topic)
        .ok_or_else(ApiError::not_found)?;
    let mut row = retained_row(vhost, &retained);
    let (payload, encoding) = encode_payload(&retained.message.body, PayloadFormat::default());
    row["payload"] = payload.into();
    row["payload_encoding"] = encoding.into();
    row["properties"] = properties_json(&RawProperties(retained.message.properties));
    context.object_response(row)
}

pub async fn delete_retained(context: &Context, vhost: &str, topic: &str) -> HandlerResult {
    let mqtt = &context.api.mqtt;
    context.node().sync_topology().await?;
    mqtt.retained(vhost, topic)
        .ok_or_else(ApiError::not_found)?;
    mqtt.delete_retained(&context.caller.principal, vhost, topic)
        .await?;
    Ok(ApiResponse::NoContent)
}
