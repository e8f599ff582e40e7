//! Policies, operator policies, runtime parameters and global parameters.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::super::Names;
use super::error::ApiError;
use super::request::JsonBody;
use super::{ApiResponse, Context, Handled, json as values, limits, put};
use leveret_pubsub::topics::{SUBSCRIPTIONS, Subscription, TOPICS, Topic};
use leveret_shovel::{COMPONENT, Definition};
use leveret_topology::{
    ApplyTo, LimitKind, Pattern, Policy, PolicyScope, SettingsCommand, Topology, TopologyCommand,
};

/// Components that may have parameters.
pub const COMPONENTS: [&str; 6] = [
    COMPONENT,
    TOPICS,
    SUBSCRIPTIONS,
    "federation-upstream",
    "federation-upstream-set",
    "vhost-limits",
];

/// The global parameter that tells one cluster from another.
const CLUSTER_ID: &str = "internal_cluster_id";

/// Policies and operator policies are asked for in the same ways.
fn scope(context: &Context) -> PolicyScope {
    match context.path().first() {
        Some(&"operator-policies") => PolicyScope::Operator,
        _ => PolicyScope::User,
    }
}

/// A policy as listings and definitions show it.
pub fn row(policy: &Policy) -> Value {
    json!({
        "vhost": policy.vhost,
        "name": policy.name,
        "pattern": policy.pattern.source(),
        "apply-to": policy.apply_to.name(),
        "definition": values::from_table(&policy.definition),
        "priority": policy.priority,
    })
}

pub async fn one(context: &Context, vhost: &str, name: &str) -> Handled {
    let topology = &context.node().cluster.topology;
    let scope = scope(context);
    let row = topology.read(|topology| topology.policy(scope, vhost, name).map(row));
    context.one(row.ok_or_else(ApiError::not_found)?)
}

pub async fn all(context: &Context) -> Handled {
    let topology = &context.node().cluster.topology;
    let wanted = context.wanted_vhost();
    let mut rows: Vec<Policy> = topology.read(|topology| {
        let policies = topology.policies(scope(context));
        let policies =
            policies.filter(|policy| wanted.as_ref().is_none_or(|vhost| *vhost == policy.vhost));
        policies.cloned().collect()
    });
    rows.retain(|policy| context.sees(&policy.vhost));
    rows.sort_by_key(|policy| policy.priority);
    context.all(rows.iter().map(row).collect())
}

/// A policy of a body of PUT or of a definition.
pub fn policy(vhost: &str, name: &str, body: &JsonBody) -> Result<Policy, ApiError> {
    body.need(&["pattern", "definition"])?;
    let definition = match body.get("definition") {
        Some(Value::Object(_)) => body.table("definition")?,
        Some(Value::Array(items)) if items.is_empty() => body.table("definition")?,
        _ => return Err(invalid("definition must be a dictionary")),
    };
    let apply_to = match body.text("apply-to")? {
        Some(word) => ApplyTo::from_name(&word).map_err(|error| invalid(&error))?,
        None => ApplyTo::All,
    };
    Ok(Policy {
        vhost: vhost.to_owned(),
        name: name.to_owned(),
        pattern: Pattern::new(body.text("pattern")?.unwrap_or_default()),
        apply_to,
        priority: body.integer("priority")?.unwrap_or(0),
        definition,
    })
}

fn invalid(reason: &str) -> ApiError {
    ApiError::bad_request(format!("Validation failed\n\n{reason}\n"))
}

/// RabbitMQ's frame around what a parameter was refused for.
pub fn framed(error: ApiError) -> ApiError {
    match (error.status.as_u16(), error.reason.as_str()) {
        (400, Some(reason)) => invalid(reason),
        _ => error,
    }
}

fn has(context: &Context, vhost: &str, name: &str) -> bool {
    let topology = &context.node().cluster.topology;
    topology.read(|topology| topology.policy(scope(context), vhost, name).is_some())
}

pub async fn delete(context: &Context, vhost: &str, name: &str) -> Handled {
    if !has(context, vhost, name) {
        return Err(ApiError::not_found());
    }
    let delete = SettingsCommand::DeletePolicy {
        scope: scope(context),
        vhost: vhost.to_owned(),
        name: name.to_owned(),
    };
    context.change(TopologyCommand::Settings(delete)).await?;
    Ok(ApiResponse::Done)
}

pub async fn write(context: &Context, vhost: &str, name: &str) -> Handled {
    let existed = has(context, vhost, name);
    let scope = scope(context);
    if scope == PolicyScope::Operator {
        context.request.says_json()?;
    }
    let body = context.request.object()?;
    let policy = policy(vhost, name, &body)?;
    let set = SettingsCommand::PutPolicy { scope, policy };
    context
        .change(TopologyCommand::Settings(set))
        .await
        .map_err(framed)?;
    put(existed)
}

/// All runtime parameters, vhost limits among them, as listings show them.
pub fn parameter_rows(topology: &Topology) -> Vec<Value> {
    let stored = topology
        .parameters()
        .map(|((component, vhost, name), value)| {
            json!({
                "component": component,
                "vhost": vhost,
                "name": name,
                "value": values::from_amqp(value),
            })
        });
    let limits = topology.vhosts().filter_map(|vhost| {
        let limits = limits::value_of(topology.vhost_settings(vhost)?);
        (!limits.is_empty()).then(|| {
            json!({
                "component": "vhost-limits",
                "vhost": vhost,
                "name": "limits",
                "value": limits,
            })
        })
    });
    stored.chain(limits).collect()
}

/// Rows of what the path names: a component, a vhost, a parameter, as far as it goes.
fn named(context: &Context) -> Vec<Value> {
    let topology = &context.node().cluster.topology;
    let path = context.path();
    let mut rows = topology.read(parameter_rows);
    let keys = ["component", "vhost", "name"];
    rows.retain(|row| {
        let mut pairs = keys.iter().zip(path.iter().skip(1));
        pairs.all(|(key, wanted)| row[*key] == **wanted)
            && row["vhost"]
                .as_str()
                .is_some_and(|vhost| context.sees(vhost))
    });
    rows
}

pub async fn parameters(context: &Context) -> Handled {
    context.all(named(context))
}

pub async fn parameter(context: &Context) -> Handled {
    context.one(named(context).pop().ok_or_else(ApiError::not_found)?)
}

/// What sets a parameter.
pub fn parameter_commands(
    component: &str,
    vhost: &str,
    name: &str,
    value: &Value,
) -> Result<Vec<SettingsCommand>, ApiError> {
    if !COMPONENTS.contains(&component) {
        return Err(invalid(&format!("component {component} not found")));
    }
    let needed: &[&str] = match component {
        "federation-upstream" => &["uri"],
        _ => &[],
    };
    for key in needed {
        match value.get(key) {
            Some(Value::String(_) | Value::Array(_)) => {}
            Some(other) => {
                return Err(invalid(&format!(
                    "{key} should be list, actually was {other}"
                )));
            }
            None => return Err(invalid(&format!("Key \"{key}\" not found in {name}"))),
        }
    }
    if component == COMPONENT {
        Definition::read(name, &values::to_amqp(value)?).map_err(|why| invalid(&why))?;
    }
    match component {
        TOPICS => Topic::read(name, &values::to_amqp(value)?).map(drop),
        SUBSCRIPTIONS => Subscription::read(name, &values::to_amqp(value)?).map(drop),
        _ => Ok(()),
    }
    .map_err(|why| invalid(&why))?;
    if component != "vhost-limits" {
        return Ok(vec![SettingsCommand::PutParameter {
            component: component.to_owned(),
            vhost: vhost.to_owned(),
            name: name.to_owned(),
            value: values::to_amqp(value)?,
        }]);
    }
    let value = JsonBody(value.as_object().cloned().unwrap_or_default());
    let kinds = [
        ("max-connections", LimitKind::Connections),
        ("max-queues", LimitKind::Queues),
    ];
    let mut commands = Vec::new();
    for (key, limit) in kinds {
        if let Some(limit_value) = value.integer(key)? {
            commands.push(SettingsCommand::SetVhostLimit {
                vhost: vhost.to_owned(),
                limit,
                value: Some(limit_value),
            });
        }
    }
    Ok(commands)
}

/// Whether a parameter is there; for who may change it.
fn changeable(
    context: &Context,
    component: &str,
    vhost: &str,
    name: &str,
) -> Result<bool, ApiError> {
    if [TOPICS, SUBSCRIPTIONS].contains(&component) && !context.who.is_administrator() {
        // Their own APIs ask who may do what to which queue.
        return Err(ApiError::not_authorised("Not administrator user"));
    }
    let topology = &context.node().cluster.topology;
    let rows = topology.read(parameter_rows);
    let mut rows = rows.iter();
    Ok(rows
        .any(|row| row["component"] == component && row["vhost"] == vhost && row["name"] == name))
}

pub async fn delete_parameter(
    context: &Context,
    component: &str,
    vhost: &str,
    name: &str,
) -> Handled {
    if !changeable(context, component, vhost, name)? {
        return Err(ApiError::not_found());
    }
    let lift = |limit| SettingsCommand::SetVhostLimit {
        vhost: vhost.to_owned(),
        limit,
        value: None,
    };
    let commands = match component {
        "vhost-limits" => vec![lift(LimitKind::Connections), lift(LimitKind::Queues)],
        _ => vec![SettingsCommand::DeleteParameter {
            component: component.to_owned(),
            vhost: vhost.to_owned(),
            name: name.to_owned(),
        }],
    };
    for command in commands {
        context.change(TopologyCommand::Settings(command)).await?;
    }
    Ok(ApiResponse::Done)
}

pub async fn write_parameter(
    context: &Context,
    component: &str,
    vhost: &str,
    name: &str,
) -> Handled {
    let existed = changeable(context, component, vhost, name)?;
    let body = context.request.object()?;
    body.need(&["value"])?;
    let value = body.0.get("value").unwrap_or(&Value::Null);
    let commands = parameter_commands(component, vhost, name, value)?;
    if component == COMPONENT {
        may_shovel(context, name, value)?;
    }
    for command in commands {
        context.change(TopologyCommand::Settings(command)).await?;
    }
    put(existed)
}

/// A shovel acts in vhosts of this cluster without a user of its own, so who defines it must have access to them.
fn may_shovel(context: &Context, name: &str, value: &Value) -> Result<(), ApiError> {
    let definition = Definition::read(name, &values::to_amqp(value)?);
    let definition = definition.map_err(|why| invalid(&why))?;
    for vhost in definition.own_vhosts() {
        if !context.may_use(vhost) {
            let user = &context.who.name;
            let text = format!("user \"{user}\" may not connect to vhost \"{vhost}\"");
            return Err(invalid(&text));
        }
    }
    Ok(())
}

/// All global parameters, as listings show them; what identifies the cluster is its own, whatever was imported.
pub fn global_rows(topology: &Topology, names: &Names) -> Vec<Value> {
    let globals = topology.globals();
    let stored = globals.filter(|(name, _)| *name != CLUSTER_ID);
    let stored = stored.map(|(name, value)| (name.to_owned(), values::from_amqp(value)));
    let id = (CLUSTER_ID.to_owned(), json!(names.cluster_id));
    let rows: BTreeMap<String, Value> = stored.chain([id]).collect();
    let rows = rows.into_iter();
    rows.map(|(name, value)| json!({"name": name, "value": value}))
        .collect()
}

pub async fn globals(context: &Context) -> Handled {
    let topology = &context.node().cluster.topology;
    context.all(topology.read(|topology| global_rows(topology, &context.api.names)))
}

fn known_global(context: &Context, name: &str) -> Option<Value> {
    let topology = &context.node().cluster.topology;
    let rows = topology.read(|topology| global_rows(topology, &context.api.names));
    rows.into_iter().find(|row| row["name"] == *name)
}

pub async fn global(context: &Context, name: &str) -> Handled {
    context.one(known_global(context, name).ok_or_else(ApiError::not_found)?)
}

/// What identifies the cluster stays.
fn changes(name: &str) -> Result<(), ApiError> {
    match name == CLUSTER_ID {
        true => Err(ApiError::bad_request(
            "this parameter identifies the cluster and cannot be changed",
        )),
        false => Ok(()),
    }
}

pub async fn delete_global(context: &Context, name: &str) -> Handled {
    changes(name)?;
    if known_global(context, name).is_none() {
        return Err(ApiError::not_found());
    }
    let name = name.to_owned();
    let delete = SettingsCommand::DeleteGlobal { name };
    context.change(TopologyCommand::Settings(delete)).await?;
    Ok(ApiResponse::Done)
}

pub async fn write_global(context: &Context, name: &str) -> Handled {
    changes(name)?;
    let existed = known_global(context, name).is_some();
    let body = context.request.object()?;
    body.need(&["value"])?;
    let value = values::to_amqp(body.0.get("value").unwrap_or(&Value::Null))?;
    let name = name.to_owned();
    let set = SettingsCommand::PutGlobal { name, value };
    context.change(TopologyCommand::Settings(set)).await?;
    put(existed)
}
