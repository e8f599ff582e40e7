//! MQTT sessions, their subscriptions, and retained messages.

use serde_json::json;

use crate::api::message::messages::{PayloadFormat, encode_payload, properties_json};
use crate::api::web::error::require_found;
use crate::api::web::list;
use crate::api::{ApiError, ApiResponse, Context, HandlerResult};
use leveret_amqp::RawProperties;
use leveret_api_types::protocols::{
    MqttSessionDetails, MqttSessionRow, MqttSubscriptionRow, MqttWillRow, RetainedDetails,
    RetainedRow,
};
use leveret_mqtt::{MqttServer, RetainedView, SessionView};

fn session_row(mqtt: &MqttServer, session: SessionView) -> MqttSessionRow {
    let state = session
        .node
        .as_ref()
        .map_or("disconnected", |_| "connected");
    MqttSessionRow {
        subscription_count: mqtt.subscriptions(&session.key).len(),
        vhost: session.key.0,
        name: session.key.1,
        state: state.to_owned(),
        node: session.node,
        expiry_interval_ms: session.expiry.map(|expiry| expiry.0),
        expires_at: session.expires_at.map(|at| at.0),
        will: session.will.map(|will| MqttWillRow {
            topic: will.message.topic.clone(),
            retain: will.retain,
            delay_ms: will.delay.0,
        }),
    }
}

fn retained_row(vhost: &str, retained: &RetainedView) -> RetainedRow {
    RetainedRow {
        vhost: vhost.to_owned(),
        name: retained.topic.to_string(),
        qos: retained.qos,
        payload_bytes: retained.body_bytes,
        expires_at: retained.expires_at.map(|at| at.0),
    }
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
        |session| json!(session_row(mqtt, session)),
    )
    .await
}

pub async fn get_session(context: &Context, vhost: &str, client_id: &str) -> HandlerResult {
    check_quorum(context, vhost, client_id)?;
    let (mqtt, key) = (&context.api.mqtt, (vhost.to_owned(), client_id.to_owned()));
    let session = mqtt.session(&key).await?.ok_or_else(ApiError::not_found)?;
    let subscriptions = mqtt.subscriptions(&key).into_iter();
    let subscriptions = subscriptions.map(|one| MqttSubscriptionRow {
        filter: one.filter,
        qos: one.qos,
        queue: one.queue,
    });
    context.object_response(json!(MqttSessionDetails {
        row: session_row(mqtt, session),
        subscriptions: subscriptions.collect(),
    }))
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
        |(vhost, retained)| json!(retained_row(&vhost, &retained)),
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
    let (payload, encoding) = encode_payload(&message.body, PayloadFormat::default());
    context.object_response(json!(RetainedDetails {
        row: retained_row(vhost, &retained),
        payload,
        payload_encoding: encoding.to_owned(),
        properties: properties_json(&RawProperties(message.properties)),
    }))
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
