//! Policies, operator policies, runtime parameters and global parameters.

use std::collections::BTreeMap;
use std::fmt::Display;

use serde_json::{Value, json};

use super::no_effect;
use crate::api::access::limits;
use crate::api::link::link_uris::{check_local_access, hide_passwords, unmask_uris, uris_of};
use crate::api::web::error::{ApiError, require_found};
use crate::api::web::json as values;
use crate::api::web::request::JsonBody;
use crate::api::{ApiResponse, Context, HandlerResult, put_response};
use leveret_api_types::rows::{GlobalParameterRow, ParameterRow, PolicyRow};
use leveret_base::text::mask_uri;
use leveret_control::PolicyService;
use leveret_core::deadline::allow_wait;
use leveret_federation::{POLICY_KEYS, UPSTREAM_SETS, UPSTREAMS, Upstream, set_members};
use leveret_pubsub::topics::{SUBSCRIPTIONS, Subscription, TOPICS, Topic};
use leveret_shovel::{COMPONENT, ShovelDefinition};
use leveret_topology::{
    ApplyTo, LimitKind, MIGRATION, Pattern, Policy, PolicyScope, SettingsCommand, Topology,
};

/// Components that may have parameters.
pub const COMPONENTS: [&str; 6] = [
    COMPONENT,
    TOPICS,
    SUBSCRIPTIONS,
    UPSTREAMS,
    UPSTREAM_SETS,
    "vhost-limits",
];

/// The global parameter that identifies the cluster.
const CLUSTER_ID: &str = "internal_cluster_id";
/// The global parameter for `definitions.skip_if_unchanged`. It is neither listed nor exported.
pub const IMPORTED_HASH: &str = "leveret_imported_definitions";

/// Returns the policy scope from the path, because policies and operator policies share their handlers.
fn scope(context: &Context) -> PolicyScope {
    match context.path().first() {
        Some(&"operator-policies") => PolicyScope::Operator,
        _ => PolicyScope::User,
    }
}

/// Renders a policy, for lists and definitions.
pub fn row(policy: &Policy) -> Value {
    json!(PolicyRow {
        vhost: policy.vhost.clone(),
        name: policy.name.clone(),
        pattern: policy.pattern.source().to_owned(),
        apply_to: policy.apply_to.name().to_owned(),
        definition: values::from_table(&policy.definition),
        priority: policy.priority,
    })
}

pub async fn get(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    let scope = scope(context);
    let row = context
        .read_topology(|topology| topology.vhost_table().policy(scope, vhost, name).map(row));
    context.object_response(row.ok_or_else(ApiError::not_found)?)
}

pub async fn list_all(context: &Context) -> HandlerResult {
    let wanted = context.vhost_filter();
    let mut rows: Vec<Policy> = context.read_topology(|topology| {
        let policies = topology.vhost_table().policies(scope(context));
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
    if POLICY_KEYS
        .iter()
        .filter(|key| definition.contains_key(key))
        .count()
        > 1
    {
        return Err(invalid(
            "cannot specify federation-upstream, federation-upstream-set or federation-upstream-pattern together",
        ));
    }
    if let Some(pattern) = definition.inner().get(POLICY_KEYS[2]) {
        let pattern = leveret_amqp::value::as_text(pattern)
            .ok_or_else(|| invalid("federation-upstream-pattern must be a string"))?;
        Pattern::check(pattern).map_err(|error| {
            invalid(&format!(
                "could not compile pattern {pattern} to a regular expression: {error}"
            ))
        })?;
    }
    Ok(Policy {
        vhost: vhost.to_owned(),
        name: name.to_owned(),
        pattern: Pattern::new(body.text("pattern")?.unwrap_or_default()),
        apply_to,
        priority: body.integer("priority")?.unwrap_or(0),
        definition,
    })
}

pub(crate) fn invalid(reason: &(impl Display + ?Sized)) -> ApiError {
    ApiError::bad_request(format!("Validation failed\n\n{reason}\n"))
}

fn require_valid<T>(parsed: Result<T, impl Display>) -> Result<(), ApiError> {
    parsed.map(drop).map_err(|reason| invalid(&reason))
}

/// Wraps the reason of a 400 error in RabbitMQ's "Validation failed" text.
pub fn as_validation_error(error: ApiError) -> ApiError {
    match (error.status.as_u16(), error.reason.as_str()) {
        (400, Some(reason)) => invalid(reason),
        _ => error,
    }
}

fn exists(context: &Context, vhost: &str, name: &str) -> bool {
    context.read_topology(|topology| {
        topology
            .vhost_table()
            .policy(scope(context), vhost, name)
            .is_some()
    })
}

pub async fn delete(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    require_found(exists(context, vhost, name))?;
    let delete = SettingsCommand::DeletePolicy {
        scope: scope(context),
        vhost: vhost.to_owned(),
        name: name.to_owned(),
    };
    context.change_settings(delete).await?;
    await_in_effect(context).await;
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
    let warnings = context.read_topology(|topology| no_effect::policy_warnings(topology, &policy));
    let set = SettingsCommand::PutPolicy { scope, policy };
    let stored = context.change_settings(set).await;
    stored.map_err(as_validation_error)?;
    context.warn(warnings);
    await_in_effect(context).await;
    put_response(existed)
}

/// Waits until the current policies are in effect, and warns about the broker sets for which that is not known.
pub async fn await_in_effect(context: &Context) {
    // The policy is stored, so the request must not time out.
    allow_wait(2 * PolicyService::POLICY_TIMEOUT);
    let late = context.node().cluster.policies().await_policies().await;
    let warning = |set| {
        format!(
            "broker set {set} has not responded, so its queues may still follow the old policies"
        )
    };
    context.warn(late.into_iter().map(warning));
}

/// Returns all runtime parameters, including virtual host limits.
pub fn all_parameters(topology: &Topology) -> Vec<ParameterRow> {
    let row = |component: &str, vhost: &str, name: &str, value: Value| ParameterRow {
        component: component.to_owned(),
        vhost: vhost.to_owned(),
        name: name.to_owned(),
        value,
    };
    let stored = topology
        .parameter_table()
        .parameters()
        .filter(|((component, ..), _)| !component.starts_with(MIGRATION))
        .map(|((component, vhost, name), value)| {
            row(component, vhost, name, values::from_amqp(value))
        });
    let limited = limits::limited_vhosts(topology).into_iter();
    let limits = limited.map(|(vhost, value)| row("vhost-limits", &vhost, "limits", value.into()));
    stored.chain(limits).collect()
}

/// Returns the parameters that match the component, virtual host and name in the path, as far as the path specifies them.
fn matching_parameters(context: &Context) -> Vec<ParameterRow> {
    let path = context.path();
    let mut rows = context.read_topology(all_parameters);
    rows.retain(|row| {
        let key = [row.component.as_str(), &row.vhost, &row.name];
        let mut pairs = key.iter().zip(path.iter().skip(1));
        pairs.all(|(own, wanted)| own == wanted) && context.can_see_objects_in(&row.vhost)
    });
    if !context.caller.is_administrator() {
        for row in &mut rows {
            // Only administrators can set subscriptions, so only they need the complete value.
            if row.component == SUBSCRIPTIONS {
                redact_endpoint(row);
            }
            hide_passwords(context, &mut row.value);
        }
    }
    rows
}

/// Hides the credentials in the endpoint of a subscription's parameter.
fn redact_endpoint(row: &mut ParameterRow) {
    let value = values::to_amqp(&row.value).ok();
    let subscription = value.and_then(|value| Subscription::read(&row.name, &value).ok());
    if let Some(endpoint) = row.value.get_mut("endpoint") {
        *endpoint = json!(subscription.map(|subscription| subscription.redacted_endpoint()));
    }
}

/// Lists parameters. The passwords of upstreams are masked; a single parameter and the definitions have them.
pub async fn parameters(context: &Context) -> HandlerResult {
    let mut rows = matching_parameters(context);
    for row in rows.iter_mut().filter(|row| row.component == UPSTREAMS) {
        uris_of(&mut row.value).for_each(|uri| *uri = mask_uri(uri));
    }
    context.list_response(rows.iter().map(|row| json!(row)).collect())
}

pub async fn parameter(context: &Context) -> HandlerResult {
    let row = matching_parameters(context).pop();
    context.object_response(json!(row.ok_or_else(ApiError::not_found)?))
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
    if component == "vhost-limits" {
        let wanted = limits::parse(limits::VHOST_LIMITS, &JsonBody::nested(Some(value)))?;
        let command = |(limit, value)| SettingsCommand::SetVhostLimit {
            vhost: vhost.to_owned(),
            limit,
            value: Some(value),
        };
        return Ok(wanted.into_iter().map(command).collect());
    }
    if component == UPSTREAMS
        && let Some(uri) = value.get("uri")
        && !(uri.is_string() || uri.is_array())
    {
        return Err(invalid(&format!("uri should be list, actually was {uri}")));
    }
    let value = values::to_amqp(value)?;
    match component {
        COMPONENT => require_valid(ShovelDefinition::parse(name, &value))?,
        UPSTREAMS => require_valid(Upstream::parse(vhost, name, &value))?,
        UPSTREAM_SETS => require_valid(set_members(name, &value))?,
        TOPICS => require_valid(Topic::read(name, &value))?,
        SUBSCRIPTIONS => require_valid(Subscription::read(name, &value))?,
        _ => {}
    }
    Ok(vec![SettingsCommand::PutParameter {
        component: component.to_owned(),
        vhost: vhost.to_owned(),
        name: name.to_owned(),
        value,
    }])
}

pub fn parameter_deletion(component: &str, vhost: &str, name: &str) -> SettingsCommand {
    SettingsCommand::DeleteParameter {
        component: component.to_owned(),
        vhost: vhost.to_owned(),
        name: name.to_owned(),
    }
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
    let is_named =
        |row: &ParameterRow| row.component == component && row.vhost == vhost && row.name == name;
    Ok(context.read_topology(all_parameters).iter().any(is_named))
}

pub async fn delete_parameter(
    context: &Context,
    component: &str,
    vhost: &str,
    name: &str,
) -> HandlerResult {
    require_found(authorize_parameter_change(context, component, vhost, name)?)?;
    let clear = |limit| SettingsCommand::SetVhostLimit {
        vhost: vhost.to_owned(),
        limit,
        value: None,
    };
    let commands = match component {
        "vhost-limits" => vec![clear(LimitKind::Connections), clear(LimitKind::Queues)],
        _ => vec![parameter_deletion(component, vhost, name)],
    };
    for command in commands {
        context.change_settings(command).await?;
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
    let mut value = body.0.get("value").cloned().unwrap_or_default();
    // A policymaker could otherwise change a link, and use another user's password for it.
    if component == UPSTREAMS && context.caller.is_administrator() {
        unmask_uris(context, vhost, name, &mut value);
    }
    if uris_of(&mut value).any(|uri| uri.contains(":****@") || uri.contains("password=****")) {
        return Err(invalid(
            "a URI has a masked password; enter the password again",
        ));
    }
    check_local_access(context, component, vhost, name, &value)?;
    for command in parameter_commands(component, vhost, name, &value)? {
        context.change_settings(command).await?;
    }
    context.warn(context.read_topology(|topology| {
        no_effect::parameter_warnings(topology, component, vhost, name, &value)
    }));
    put_response(existed)
}

/// Returns all global parameters, by name. The cluster ID is always this cluster's own, even if another was imported.
fn all_globals(topology: &Topology, cluster_id: &str) -> Vec<GlobalParameterRow> {
    let globals = topology.parameter_table().globals();
    let stored = globals.filter(|(name, _)| {
        ![CLUSTER_ID, IMPORTED_HASH].contains(name) && !name.starts_with(MIGRATION)
    });
    let stored = stored.map(|(name, value)| (name.to_owned(), values::from_amqp(value)));
    let id = (CLUSTER_ID.to_owned(), json!(cluster_id));
    let sorted = BTreeMap::from_iter(stored.chain([id])).into_iter();
    Vec::from_iter(sorted.map(|(name, value)| GlobalParameterRow { name, value }))
}

/// Renders all global parameters, for lists and definitions.
pub fn global_rows(topology: &Topology, cluster_id: &str) -> Vec<Value> {
    let rows = all_globals(topology, cluster_id);
    rows.iter().map(|row| json!(row)).collect()
}

pub async fn globals(context: &Context) -> HandlerResult {
    let id = &context.api.names.cluster_id;
    context.list_response(context.read_topology(|topology| global_rows(topology, id)))
}

fn find_global(context: &Context, name: &str) -> Option<Value> {
    let id = &context.api.names.cluster_id;
    let rows = context.read_topology(|topology| all_globals(topology, id));
    Some(json!(rows.iter().find(|row| row.name == name)?))
}

pub async fn global(context: &Context, name: &str) -> HandlerResult {
    context.object_response(find_global(context, name).ok_or_else(ApiError::not_found)?)
}

/// Refuses changes to the cluster ID.
pub fn check_mutable(name: &str) -> Result<(), ApiError> {
    if name.starts_with(MIGRATION) {
        return Err(ApiError::bad_request(
            "this name is reserved for the state of a migration",
        ));
    }
    match name == CLUSTER_ID {
        true => Err(ApiError::bad_request(
            "this parameter identifies the cluster and cannot be changed",
        )),
        false => Ok(()),
    }
}

pub async fn delete_global(context: &Context, name: &str) -> HandlerResult {
    check_mutable(name)?;
    require_found(find_global(context, name).is_some())?;
    let name = name.to_owned();
    let delete = SettingsCommand::DeleteGlobal { name };
    context.change_settings(delete).await?;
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
    context.change_settings(set).await?;
    put_response(existed)
}
