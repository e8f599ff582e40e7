//! Shovels: cluster-wide status, deletion and restart, and the shovels that copy a queue's retained messages.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use crate::api::node::node_query::{EndedShovelsQuery, ShovelRestart, ShovelsQuery};
use crate::api::node::peers;
use crate::api::topology::policies;
use crate::api::web::error::ApiError;
use crate::api::web::json::from_amqp;
use crate::api::web::request::{JsonBody, quote};
use crate::api::{Api, ApiResponse, Context, HandlerResult};
use leveret_amqp::AMQPValue;
use leveret_api_types::shovels::{EndedShovel, ShovelRow, ShovelRowState};
use leveret_base::{Clock, Timestamp, WallClock, date_and_time};
use leveret_shovel::{COMPONENT, ShovelView, shovel_type};
use leveret_topology::ParameterKey;

/// Returns a shovel's definition rather than its status, as RabbitMQ does.
pub async fn get(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    let mut value = from_amqp(&stored(context, vhost, name)?);
    super::link_uris::hide_passwords(context, &mut value);
    context.object_response(json!({
        "component": COMPONENT,
        "vhost": vhost,
        "name": name,
        "value": value,
    }))
}

pub async fn delete(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    stored(context, vhost, name)?;
    let delete = policies::parameter_deletion(COMPONENT, vhost, name);
    context.change_settings(delete).await?;
    Ok(ApiResponse::NoContent)
}

pub async fn restart_anywhere(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    stored(context, vhost, name)?;
    let request = ShovelRestart {
        vhost: vhost.to_owned(),
        name: name.to_owned(),
    };
    peers::restart_link(context, request).await
}

/// The body keys that turn a rewind request into a copy.
const COPY_KEYS: [&str; 7] = [
    "target",
    "rate",
    "routing_key",
    "header",
    "message_id",
    "correlation_id",
    "text",
];

/// Whether a rewind request is for a copy of the retained messages, instead of a rewind of the queue itself.
pub fn requests_copy(body: &JsonBody) -> bool {
    COPY_KEYS.iter().any(|key| body.get(key).is_some())
}

/// Starts a shovel that copies `count` of a queue's retained messages from `since`, and returns its name. With `dry_run`, only validates
/// the request.
///
/// # Errors
/// 400 if the queue is already being copied or the filter is invalid. 401 if the user may not set parameters.
pub async fn start_copy(
    context: &Context,
    (vhost, queue): (&str, &str),
    (since, count): (Timestamp, u64),
    body: &JsonBody,
    dry_run: bool,
) -> Result<String, ApiError> {
    if !context.caller.is_policymaker() {
        let reason = "copying messages creates a shovel, which requires the policymaker tag";
        return Err(ApiError::not_authorised(reason));
    }
    let mut filter = Map::new();
    for key in &COPY_KEYS[2..] {
        if let Some(text) = body.text(key)? {
            filter.insert(key.replace('_', "-"), json!(text));
        }
    }
    let address = format!("amqp:///{}", quote(vhost).replace('+', "%20"));
    let target = body.text("target")?;
    let mut value = json!({
        "src-uri": address,
        "dest-uri": address,
        "src-queue": queue,
        "src-predeclared": true,
        "src-rewind-to": since.0,
        "src-delete-after": count,
        "dest-queue": target.as_deref().unwrap_or(queue),
    });
    if !filter.is_empty() {
        value["filter"] = Value::Object(filter);
    }
    if let Some(rate) = body.get("rate") {
        value["rate"] = rate.clone();
    }
    let name = format!("rewind {queue}");
    let commands = policies::parameter_commands(COMPONENT, vhost, &name, &value)?;
    if dry_run {
        return Ok(name);
    }
    if stored(context, vhost, &name).is_ok() && !is_terminated(context, vhost, &name).await {
        let reason = format!("queue '{queue}' is already being copied by the shovel '{name}'");
        return Err(ApiError::bad_request(reason));
    }
    for command in commands {
        context.change_settings(command).await?;
    }
    Ok(name)
}

/// Whether a shovel has terminated, and so will not restart by itself soon.
async fn is_terminated(context: &Context, vhost: &str, name: &str) -> bool {
    let mut rows = peers::ask_rows(context, ShovelsQuery {}).await;
    rows.retain(|row| row.vhost == vhost && row.name == name);
    rows.iter()
        .any(|row| matches!(row.state, ShovelRowState::Terminated { .. }))
}

/// Returns a shovel's stored definition, or fails with 404.
pub fn stored(context: &Context, vhost: &str, name: &str) -> Result<AMQPValue, ApiError> {
    let value = context.read_topology(|topology| {
        let parameters = topology.parameter_table();
        parameters.parameter(COMPONENT, vhost, name).cloned()
    });
    value.ok_or_else(ApiError::not_found)
}

pub async fn list_all(context: &Context) -> HandlerResult {
    let mut rows = peers::ask_rows(context, ShovelsQuery {}).await;
    rows.extend(starting_rows(&context.api, &rows));
    rows.retain(|row| context.lists_vhost(&row.vhost));
    context.list_response(rows.iter().map(|row| json!(row)).collect())
}

/// Returns rows for the shovels that are defined but run on no node, because they are still being assigned to one.
fn starting_rows(api: &Api, running: &[ShovelRow]) -> Vec<ShovelRow> {
    let running: BTreeSet<_> = running.iter().map(|row| (&row.vhost, &row.name)).collect();
    api.read_topology(|topology| {
        let parameters = topology.parameter_table();
        let defined = parameters.parameters_of(COMPONENT).map(|(key, _)| key);
        let waiting = defined.filter(|key| !running.contains(&(&key.1, &key.2)));
        let row = |key: &ParameterKey| {
            let runner = parameters.runner_of(key);
            let runner = runner.and_then(|node| topology.members().node(node));
            ShovelRow {
                node: runner.map_or(&api.names.node, |node| &node.name).clone(),
                timestamp: date_and_time(WallClock.now().0 / 1000),
                name: key.2.clone(),
                vhost: key.1.clone(),
                kind: "dynamic".to_owned(),
                state: ShovelRowState::Starting,
            }
        };
        waiting.map(row).collect()
    })
}

/// `GET leveret/shovels/VHOST`: the results of shovels that have ended, newest first.
pub async fn ended(context: &Context, vhost: &str) -> HandlerResult {
    let mut rows = peers::ask_rows(context, EndedShovelsQuery {}).await;
    rows.retain(|row| row.vhost == vhost);
    rows.sort_by_key(|row| std::cmp::Reverse(row.ended_at));
    context.list_response(rows.iter().map(|row| json!(row)).collect())
}

/// Returns the ended shovels that ran on this node.
pub fn local_ended(api: &Api) -> Vec<EndedShovel> {
    let row = |one: EndedShovel| EndedShovel {
        node: api.names.node.clone(),
        ..one
    };
    api.shovels.finished().into_iter().map(row).collect()
}

/// Returns the status of the shovels on this node.
pub fn local_rows(api: &Api) -> Vec<ShovelRow> {
    let row = |view: ShovelView| ShovelRow {
        node: api.names.node.clone(),
        timestamp: date_and_time(view.since.0 / 1000),
        kind: shovel_type(&view.vhost).to_owned(),
        name: view.name,
        vhost: view.vhost,
        state: view.state,
    };
    api.shovels.all().into_iter().map(row).collect()
}
