//! MQTT sessions, their subscriptions, and retained messages.

use serde_json::{Value, json};

use crate::api::message::messages::{PayloadFormat, encode_payload, properties_json};
use crate::api::web::error::require_found;
use crate::api::web::list;
use crate::api::{ApiError, ApiResponse, Context, HandlerResult};
use leveret_amqp::RawProperties;
use leveret_mqtt::{MqttServer, RetainedView, SessionView};

fn session_row(mqtt: &MqttServer, session: &SessionView) -> Value {
    json!({
        "vhost": session.key.0,
        "name": session.key.1,
        "state": if session.node.is_some() { "connected" } else { "disconnected" },
        "node": session.node,
        "expiry_interval_ms": session.expiry.map(|expiry| expiry.0),
        "expires_at": session.expires_at.map(|at| at.0),
        "will": session.will.as_ref().map(|will| json!({"topic": will.message.topic, "retain": will.retain, "delay_ms": will.delay.0})),
        "subscription_count": mqtt.subscriptions(&session.key).len(),
    })
}

fn retained_row(vhost: &str, retained: &RetainedView) -> Value {
    json!({
        "vhost": vhost,
        "name": &*retained.topic,
        "qos": retained.qos,
        "payload_bytes": retained.body_bytes,
        "expires_at": retained.expires_at.map(|at| at.0),
    })
}

/// Fails if the shard of a client ID or a topic is known to have no quorum.
fn check_quorum(context: &Context, vhost: &str, name: &str) -> Result<(), ApiError> {
    let set = context.read_topology(|topology| {
        let shard = topology.mqtt().shards(vhost)?.of(name);
        Some(topology.queue_by_id(shard)?.home)
    });
    let node = context.node();
    set.and_then(|set| node.quorum_error(set, "MQTT session or retained message"))
        .map_or(Ok(()), |error| Err(error.into()))
}

pub async fn list_sessions(context: &Context) -> HandlerResult {
    let (mqtt, mut all) = (&context.api.mqtt, Vec::new());
    for vhost in context.listed_vhosts() {
        all.extend(mqtt.sessions(&vhost).await?);
    }
    list::paged(
        &context.request,
        all,
        |session| (&session.key.0, &session.key.1),
        |session| session_row(mqtt, &session),
    )
    .await
}

pub async fn get_session(context: &Context, vhost: &str, client_id: &str) -> HandlerResult {
    check_quorum(context, vhost, client_id)?;
    let (mqtt, key) = (&context.api.mqtt, (vhost.to_owned(), client_id.to_owned()));
    let session = mqtt.session(&key).await?.ok_or_else(ApiError::not_found)?;
    let mut row = session_row(mqtt, &session);
    let subscriptions = mqtt.subscriptions(&key).into_iter();
    row["subscriptions"] = subscriptions
        .map(|one| json!({"filter": one.filter, "qos": one.qos, "queue": one.queue}))
        .collect();
    context.object_response(row)
}

pub async fn delete_session(context: &Context, vhost: &str, client_id: &str) -> HandlerResult {
    check_quorum(context, vhost, client_id)?;
    let (mqtt, key) = (&context.api.mqtt, (vhost.to_owned(), client_id.to_owned()));
    // This node may not know the vhost's shards yet.
    context.node().sync_topology().await?;
    mqtt.session(&key).await?.ok_or_else(ApiError::not_found)?;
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
    require_found(existed)?;
    Ok(ApiResponse::NoContent)
}

pub async fn list_retained(context: &Context) -> HandlerResult {
    let mut all = Vec::new();
    for vhost in context.listed_vhosts() {
        let vhost = std::sync::Arc::<str>::from(vhost);
        let topics = context.api.mqtt.retained_topics(&vhost).await?;
        all.extend(topics.into_iter().map(|retained| (vhost.clone(), retained)));
    }
    list::paged(
        &context.request,
        all,
        |(vhost, retained)| (vhost, &retained.topic),
        |(vhost, retained)| retained_row(&vhost, &retained),
    )
    .await
}

pub async fn get_retained(context: &Context, vhost: &str, topic: &str) -> HandlerResult {
    check_quorum(context, vhost, topic)?;
    let (retained, message) = context
        .api
        .mqtt
        .retained(vhost, topic)
        .await?
        .ok_or_else(ApiError::not_found)?;
    let mut row = retained_row(vhost, &retained);
    let (payload, encoding) = encode_payload(&message.body, PayloadFormat::default());
    row["payload"] = payload.into();
    row["payload_encoding"] = encoding.into();
    row["properties"] = properties_json(&RawProperties(message.properties));
    context.object_response(row)
}

pub async fn delete_retained(context: &Context, vhost: &str, topic: &str) -> HandlerResult {
    check_quorum(context, vhost, topic)?;
    let mqtt = &context.api.mqtt;
    context.node().sync_topology().await?;
    mqtt.retained(vhost, topic)
        .await?
        .ok_or_else(ApiError::not_found)?;
    mqtt.delete_retained(vhost, topic).await?;
    Ok(ApiResponse::NoContent)
}
