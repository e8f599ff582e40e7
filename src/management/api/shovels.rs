//! Shovels: how each is, wherever it runs; their end, and their start anew; those that copy what a queue keeps.

use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::request::{JsonBody, quote};
use super::{Api, ApiResponse, Context, Handled, peers, policies};
use leveret_base::{Millis, date_and_time};
use leveret_shovel::{COMPONENT, Ended, State, View};
use leveret_topology::{SettingsCommand, TopologyCommand};

/// What defines one, not how it is, as with RabbitMQ.
pub async fn one(context: &Context, vhost: &str, name: &str) -> Handled {
    let topology = &context.node().cluster.topology;
    let value = topology.read(|topology| {
        let value = topology.parameter(COMPONENT, vhost, name);
        value.map(super::json::from_amqp)
    });
    context.one(json!({
        "component": COMPONENT,
        "vhost": vhost,
        "name": name,
        "value": value.ok_or_else(ApiError::not_found)?,
    }))
}

pub async fn delete(context: &Context, vhost: &str, name: &str) -> Handled {
    known(context, vhost, name)?;
    let delete = SettingsCommand::DeleteParameter {
        component: COMPONENT.to_owned(),
        vhost: vhost.to_owned(),
        name: name.to_owned(),
    };
    context.change(TopologyCommand::Settings(delete)).await?;
    Ok(ApiResponse::Done)
}

pub async fn start_anew(context: &Context, vhost: &str, name: &str) -> Handled {
    known(context, vhost, name)?;
    let question = json!({"what": "restart shovel", "vhost": vhost, "name": name});
    let told = peers::all(context, &question).await;
    match told.iter().any(|(.., restarted)| restarted == true) {
        true => Ok(ApiResponse::Done),
        false => Err(ApiError::not_found()),
    }
}

/// What a rewind names that makes it one of copies.
const OF_COPIES: [&str; 7] = [
    "target",
    "rate",
    "routing_key",
    "header",
    "message_id",
    "correlation_id",
    "text",
];

/// Whether a rewind is not of the queue itself, but of copies of what it keeps.
pub fn asks_for_copies(body: &JsonBody) -> bool {
    OF_COPIES.iter().any(|key| body.get(key).is_some())
}

/// Starts the shovel that copies what a queue keeps since a time, so many messages; its name. `dry` only says whether it could.
///
/// # Errors
/// 400 if one copies that queue already, or for a filter that is none; 401 for who may not set parameters.
pub async fn copy(
    context: &Context,
    (vhost, queue): (&str, &str),
    (since, count): (Millis, u64),
    body: &JsonBody,
    dry: bool,
) -> Result<String, ApiError> {
    if !context.who.is_policymaker() {
        let reason = "copying messages creates a shovel, which requires the policymaker tag";
        return Err(ApiError::not_authorised(reason));
    }
    let mut filter = Map::new();
    for key in &OF_COPIES[2..] {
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
    if dry {
        return Ok(name);
    }
    if known(context, vhost, &name).is_ok() && !is_over(context, vhost, &name).await {
        let reason = format!("queue '{queue}' is already being copied by the shovel '{name}'");
        return Err(ApiError::bad_request(reason));
    }
    for command in commands {
        context.change(TopologyCommand::Settings(command)).await?;
    }
    Ok(name)
}

/// Whether a shovel has ended and does not start again by itself, or soon.
async fn is_over(context: &Context, vhost: &str, name: &str) -> bool {
    let told = peers::all(context, &json!({"what": "shovels"})).await;
    let mut rows = told
        .iter()
        .flat_map(|(.., rows)| rows.as_array().into_iter().flatten());
    rows.any(|row| row["vhost"] == vhost && row["name"] == name && row["state"] == "terminated")
}

fn known(context: &Context, vhost: &str, name: &str) -> Result<(), ApiError> {
    let topology = &context.node().cluster.topology;
    let known = topology.read(|topology| topology.parameter(COMPONENT, vhost, name).is_some());
    known.then_some(()).ok_or_else(ApiError::not_found)
}

pub async fn all(context: &Context) -> Handled {
    let wanted = context.wanted_vhost();
    let told = peers::all(context, &json!({"what": "shovels"})).await;
    let rows = told.into_iter().flat_map(|(.., rows)| match rows {
        Value::Array(rows) => rows,
        _ => Vec::new(),
    });
    let seen = |row: &Value| {
        let vhost = row["vhost"].as_str().unwrap_or_default();
        wanted.as_ref().is_none_or(|wanted| wanted == vhost) && context.sees(vhost)
    };
    context.all(rows.filter(seen).collect())
}

/// `GET leveret/shovels/VHOST`: what those did that are gone, the last first.
pub async fn ended(context: &Context, vhost: &str) -> Handled {
    let told = peers::all(context, &json!({"what": "ended shovels"})).await;
    let rows = told.into_iter().flat_map(|(.., rows)| match rows {
        Value::Array(rows) => rows,
        _ => Vec::new(),
    });
    let mut rows: Vec<Value> = rows.filter(|row| row["vhost"] == vhost).collect();
    rows.sort_by_key(|row| std::cmp::Reverse(row["ended_at"].as_u64()));
    context.all(rows)
}

/// Those that ran on this node.
pub fn own_ended(api: &Api) -> Value {
    let ended = api.shovels.ended().into_iter();
    let row = |one: Ended| {
        json!({
            "vhost": one.vhost,
            "name": one.name,
            "node": api.names.node,
            "ended_at": one.at.0,
            "stopped": !one.through,
            "forwarded": one.forwarded,
            "stayed": one.stayed,
        })
    };
    ended.map(row).collect()
}

/// Rows of those that run on this node.
pub fn own(api: &Api) -> Value {
    let views = api.shovels.all();
    views.iter().map(|view| row(api, view)).collect()
}

/// Restarts one if it runs on this node.
pub fn restart(api: &Api, question: &Value) -> Value {
    let text = |key: &str| question[key].as_str().unwrap_or_default();
    json!(api.shovels.restart(text("vhost"), text("name")))
}

fn row(api: &Api, view: &View) -> Value {
    let mut row = json!({
        "node": api.names.node,
        "timestamp": date_and_time(view.since.0 / 1000),
        "name": view.name,
        "vhost": view.vhost,
        "type": "dynamic",
        "state": view.state.name(),
    });
    match &view.state {
        State::Starting => {}
        State::Terminated { reason } => row["reason"] = json!(reason),
        State::Running {
            source,
            destination,
            definition,
            declared,
        } => {
            let remaining = view.progress.remaining;
            row["src_uri"] = json!(source);
            row["dest_uri"] = json!(destination);
            row["src_protocol"] = json!("amqp091");
            row["dest_protocol"] = json!("amqp091");
            for (key, value) in definition.places() {
                row[key.replace('-', "_")] = json!(value);
            }
            row["blocked_status"] = json!(if view.blocked { "blocked" } else { "running" });
            row["remaining"] = remaining.map_or_else(|| json!("unlimited"), |count| json!(count));
            row["src_queue_declared"] = json!(declared.source);
            row["dest_queue_declared"] = json!(declared.destination);
            if let Some(warning) = view.warning() {
                row["warning"] = json!(warning);
            }
            row["pending"] = json!(view.progress.pending);
            row["forwarded"] = json!(view.progress.forwarded);
            row["looked_at"] = json!(view.progress.looked);
        }
    }
    row
}
