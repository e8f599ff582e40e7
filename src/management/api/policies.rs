//! Policies, operator policies, runtime parameters and global parameters.

use std::collections::BTreeMap;
use std::fmt::Display;

use serde_json::{Value, json};

use super::super::NodeDescription;
use super::error::ApiError;
use super::request::JsonBody;
use super::{ApiResponse, Context, HandlerResult, json as values, limits, put_response};
use leveret_pubsub::topics::{SUBSCRIPTIONS, Subscription, TOPICS, Topic};
use leveret_shovel::{COMPONENT, ShovelDefinition};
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

/// The global parameter that identifies the cluster.
const CLUSTER_ID: &str = "internal_cluster_id";

/// Returns the policy scope from the path, because policies and operator policies share their handlers.
fn scope(context: &Context) -> PolicyScope {
    match context.path().first() {
        Some(&"operator-policies") => PolicyScope::Operator,
        _ => PolicyScope::User,
    }
}

/// Renders a policy, for lists and definitions.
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

pub async fn get(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    let topology = &context.node().cluster.topology;
    let scope = scope(context);
    let row = topology.read(|topology| topology.policy(scope, vhost, name).map(row));
    context.object_response(row.ok_or_else(ApiError::not_found)?)
}

pub async fn list_all(context: &Context) -> HandlerResult {
    let topology = &context.node().cluster.topology;
    let wanted = context.vhost_filter();
    let mut rows: Vec<Policy> = topology.read(|topology| {
        let policies = topology.policies(scope(context));
        let policies =
            policies.filter(|policy| wanted.as_ref().is_none_or(|vhost| *vhost == policy.vhost));
        policies.cloned().collect()
    });
    rows.retain(|policy| context.can_see_objects_in(&policy.vhost));
    rows.sort_by_key(|policy| policy.priority);
    context.list_response(rows.iter().map(row).collect())
}

/// Parses a policy from a PUT body or an imported definition.
pub fn parse_policy(vhost: &str, name: &str, body: &JsonBody) -> Result<Policy, ApiError> {
    body.require(&["pattern", "definition"])?;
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

fn invalid(reason: &(impl Display + ?Sized)) -> ApiError {
    ApiError::bad_request(format!("Validation failed\n\n{reason}\n"))
}

/// Wraps the reason of a 400 error in RabbitMQ's "Validation failed" text.
pub fn as_validation_error(error: ApiError) -> ApiError {
    match (error.status.as_u16(), error.reason.as_str()) {
        (400, Some(reason)) => invalid(reason),
        _ => error,
    }
}

fn exists(context: &Context, vhost: &str, name: &str) -> bool {
    let topology = &context.node().cluster.topology;
    topology.read(|topology| topology.policy(scope(context), vhost, name).is_some())
}

pub async fn delete(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    if !exists(context, vhost, name) {
        return Err(ApiError::not_found());
    }
    let delete = SettingsCommand::DeletePolicy {
        scope: scope(context),
        vhost: vhost.to_owned(),
        name: name.to_owned(),
    };
    context
        .change_topology(TopologyCommand::Settings(delete))
        .await?;
    Ok(ApiResponse::NoContent)
}

pub async fn write(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    let existed = exists(context, vhost, name);
    let scope = scope(context);
    if scope == PolicyScope::Operator {
        context.request.require_json_content_type()?;
    }
    let body = context.request.object()?;
    let policy = parse_policy(vhost, name, &body)?;
    let set = SettingsCommand::PutPolicy { scope, policy };
    context
        .change_topology(TopologyCommand::Settings(set))
        .await
        .map_err(as_validation_error)?;
    put_response(existed)
}

/// Renders all runtime parameters, including virtual host limits.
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
        let limits = limits::vhost_limits(topology.vhost_settings(vhost)?);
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

/// Returns the parameters that match the component, virtual host and name in the path, as far as the path specifies them.
fn matching_parameters(context: &Context) -> Vec<Value> {
    let topology = &context.node().cluster.topology;
    let path = context.path();
    let mut rows = topology.read(parameter_rows);
    let keys = ["component", "vhost", "name"];
    rows.retain(|row| {
        let mut pairs = keys.iter().zip(path.iter().skip(1));
        pairs.all(|(key, wanted)| row[*key] == **wanted)
            && row["vhost"]
                .as_str()
                .is_some_and(|vhost| context.can_see_objects_in(vhost))
    });
    if !context.caller.is_administrator() {
        // Only administrators can set these parameters, so only they need the complete value.
        let subscriptions = rows
            .iter_mut()
            .filter(|row| row["component"] == SUBSCRIPTIONS);
        subscriptions.for_each(redact_endpoint);
    }
    rows
}

/// Hides the credentials in the endpoint of a subscription's parameter.
fn redact_endpoint(row: &mut Value) {
    let name = row["name"].as_str().unwrap_or_default();
    let value = values::to_amqp(&row["value"]).ok();
    let subscription = value.and_then(|value| Subscription::read(name, &value).ok());
    if let Some(endpoint) = row["value"].get_mut("endpoint") {
        *endpoint = json!(subscription.map(|subscription| subscription.redacted_endpoint()));
    }
}

pub async fn parameters(context: &Context) -> HandlerResult {
    context.list_response(matching_parameters(context))
}

pub async fn parameter(context: &Context) -> HandlerResult {
    context.object_response(
        matching_parameters(context)
            .pop()
            .ok_or_else(ApiError::not_found)?,
    )
}

/// Validates a parameter and builds the commands that set it.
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
        ShovelDefinition::parse(name, &values::to_amqp(value)?)
            .map_err(|reason| invalid(&reason))?;
    }
    match component {
        TOPICS => Topic::read(name, &values::to_amqp(value)?).map(drop),
        SUBSCRIPTIONS => Subscription::read(name, &values::to_amqp(value)?).map(drop),
        _ => Ok(()),
    }
    .map_err(|reason| invalid(&reason))?;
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

/// Checks that the caller may change a parameter, and returns whether it exists.
fn authorize_parameter_change(
    context: &Context,
    component: &str,
    vhost: &str,
    name: &str,
) -> Result<bool, ApiError> {
    if [TOPICS, SUBSCRIPTIONS].contains(&component) && !context.caller.is_administrator() {
        // Only the SNS and CMQ APIs check the queue permissions that these parameters require.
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
) -> HandlerResult {
    if !authorize_parameter_change(context, component, vhost, name)? {
        return Err(ApiError::not_found());
    }
    let clear = |limit| SettingsCommand::SetVhostLimit {
        vhost: vhost.to_owned(),
        limit,
        value: None,
    };
    let commands = match component {
        "vhost-limits" => vec![clear(LimitKind::Connections), clear(LimitKind::Queues)],
        _ => vec![SettingsCommand::DeleteParameter {
            component: component.to_owned(),
            vhost: vhost.to_owned(),
            name: name.to_owned(),
        }],
    };
    for command in commands {
        context
            .change_topology(TopologyCommand::Settings(command))
            .await?;
    }
    Ok(ApiResponse::NoContent)
}

pub async fn write_parameter(
    context: &Context,
    component: &str,
    vhost: &str,
    name: &str,
) -> HandlerResult {
    let existed = authorize_parameter_change(context, component, vhost, name)?;
    let body = context.request.object()?;
    body.require(&["value"])?;
    let value = body.0.get("value").unwrap_or(&Value::Null);
    let commands = parameter_commands(component, vhost, name, value)?;
    if component == COMPONENT {
        check_shovel_access(context, name, value)?;
    }
    for command in commands {
        context
            .change_topology(TopologyCommand::Settings(command))
            .await?;
    }
    put_response(existed)
}

/// Checks that the caller has access to the local virtual hosts that a shovel uses, because the shovel has no user of its own there.
fn check_shovel_access(context: &Context, name: &str, value: &Value) -> Result<(), ApiError> {
    let definition = ShovelDefinition::parse(name, &values::to_amqp(value)?);
    let definition = definition.map_err(|reason| invalid(&reason))?;
    for vhost in definition.trusted_vhosts() {
        if !context.has_vhost_access(vhost) {
            let user = &context.caller.name;
            let text = format!("user \"{user}\" may not connect to vhost \"{vhost}\"");
            return Err(invalid(&text));
        }
    }
    Ok(())
}

/// Renders all global parameters. The cluster ID is always this cluster's own, even if another was imported.
pub fn global_rows(topology: &Topology, names: &NodeDescription) -> Vec<Value> {
    let globals = topology.globals();
    let stored = globals.filter(|(name, _)| *name != CLUSTER_ID);
    let stored = stored.map(|(name, value)| (name.to_owned(), values::from_amqp(value)));
    let id = (CLUSTER_ID.to_owned(), json!(names.cluster_id));
    let rows: BTreeMap<String, Value> = stored.chain([id]).collect();
    let rows = rows.into_iter();
    rows.map(|(name, value)| json!({"name": name, "value": value}))
        .collect()
}

pub async fn globals(context: &Context) -> HandlerResult {
    let topology = &context.node().cluster.topology;
    context.list_response(topology.read(|topology| global_rows(topology, &context.api.names)))
}

fn find_global(context: &Context, name: &str) -> Option<Value> {
    let topology = &context.node().cluster.topology;
    let rows = topology.read(|topology| global_rows(topology, &context.api.names));
    rows.into_iter().find(|row| row["name"] == *name)
}

pub async fn global(context: &Context, name: &str) -> HandlerResult {
    context.object_response(find_global(context, name).ok_or_else(ApiError::not_found)?)
}

/// Refuses changes to the cluster ID.
fn check_mutable(name: &str) -> Result<(), ApiError> {
    match name == CLUSTER_ID {
        true => Err(ApiError::bad_request(
            "this parameter identifies the cluster and cannot be changed",
        )),
        false => Ok(()),
    }
}

pub async fn delete_global(context: &Context, name: &str) -> HandlerResult {
    check_mutable(name)?;
    if find_global(context, name).is_none() {
        return Err(ApiError::not_found());
    }
    let name = name.to_owned();
    let delete = SettingsCommand::DeleteGlobal { name };
    context
        .change_topology(TopologyCommand::Settings(delete))
        .await?;
    Ok(ApiResponse::NoContent)
}

pub async fn write_global(context: &Context, name: &str) -> HandlerResult {
    check_mutable(name)?;
    let existed = find_global(context, name).is_some();
    let body = context.request.object()?;
    body.require(&["value"])?;
    let value = values::to_amqp(body.0.get("value").unwrap_or(&Value::Null))?;
    let name = name.to_owned();
    let set = SettingsCommand::PutGlobal { name, value };
    context
        .change_topology(TopologyCommand::Settings(set))
        .await?;
    put_response(existed)
}
