//! Limits of vhosts and of users.

use serde_json::{Map, Value, json};

use crate::api::web::error::{ApiError, require_found};
use crate::api::web::request::JsonBody;
use crate::api::{ApiResponse, Context, HandlerResult};
use leveret_api_types::rows::LimitRow;
use leveret_topology::{LimitKind, SettingsCommand, Topology, User, VhostSettings};

/// The names of a kind of object's limits.
type LimitNames = [(&'static str, LimitKind); 2];

pub const VHOST_LIMITS: LimitNames = [
    ("max-connections", LimitKind::Connections),
    ("max-queues", LimitKind::Queues),
];
pub const USER_LIMITS: LimitNames = [
    ("max-connections", LimitKind::Connections),
    ("max-channels", LimitKind::Channels),
];

/// Sets or deletes a limit of a virtual host.
pub async fn change_vhost_limit(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    if !context.has_vhost(vhost) {
        return Err(ApiError::missing("vhost_not_found"));
    }
    let command = SettingsCommand::SetVhostLimit {
        vhost: vhost.to_owned(),
        limit: kind(VHOST_LIMITS, name)?,
        value: value(context)?,
    };
    context.change_settings(command).await?;
    Ok(ApiResponse::NoContent)
}

/// Sets or deletes a limit of a user.
pub async fn change_user_limit(context: &Context, user: &str, name: &str) -> HandlerResult {
    require_found(context.has_user(user))?;
    let command = SettingsCommand::SetUserLimit {
        user: user.to_owned(),
        limit: kind(USER_LIMITS, name)?,
        value: value(context)?,
    };
    context.change_settings(command).await?;
    Ok(ApiResponse::NoContent)
}

fn kind(names: LimitNames, name: &str) -> Result<LimitKind, ApiError> {
    let found = names.into_iter().find(|(known, _)| *known == name);
    let unknown = || format!("Unrecognised terms [{{<<\"{name}\">>}}] in limits");
    let (_, kind) = found.ok_or_else(|| ApiError::bad_request(unknown()))?;
    Ok(kind)
}

/// Returns the limits that an object sets.
pub fn parse(names: LimitNames, object: &JsonBody) -> Result<Vec<(LimitKind, i64)>, ApiError> {
    let mut limits = Vec::new();
    for (name, kind) in names {
        limits.extend(object.integer(name)?.map(|value| (kind, value)));
    }
    Ok(limits)
}

fn render(names: LimitNames, values: [Option<i64>; 2]) -> Map<String, Value> {
    let pairs = names.into_iter().zip(values);
    let set = pairs.filter_map(|((name, _), value)| Some((name.to_owned(), json!(value?))));
    set.collect()
}

/// Returns the value that a request gives a limit. A `DELETE` has none.
fn value(context: &Context) -> Result<Option<i64>, ApiError> {
    if context.is_method("DELETE") {
        return Ok(None);
    }
    context.request.require_json_content_type()?;
    let body = context.request.object()?;
    body.require(&["value"])?;
    body.integer("value")
}

/// Returns a virtual host's limits as they appear in lists and definitions.
pub fn vhost_limits(settings: &VhostSettings) -> Map<String, Value> {
    let values = [settings.max_connections, settings.max_queues];
    render(VHOST_LIMITS, values)
}

/// Like [`vhost_limits`], for a user.
pub fn user_limits(user: &User) -> Map<String, Value> {
    render(USER_LIMITS, [user.max_connections, user.max_channels])
}

/// Returns the virtual hosts that have limits, each with its limits.
pub fn limited_vhosts(topology: &Topology) -> Vec<(String, Map<String, Value>)> {
    let limited = topology.vhost_table().names().filter_map(|name| {
        let limits = vhost_limits(topology.vhost_table().settings(name)?);
        (!limits.is_empty()).then(|| (name.to_owned(), limits))
    });
    limited.collect()
}

pub async fn list_vhost_limits(context: &Context) -> HandlerResult {
    let wanted = context.vhost();
    let mut limited = context.read_topology(limited_vhosts);
    limited.retain(|(vhost, _)| wanted.is_none_or(|wanted| wanted == vhost.as_str()));
    limited.retain(|(vhost, _)| context.can_see_vhost(vhost));
    let rows = limited.into_iter().map(|(vhost, value)| LimitRow {
        vhost: Some(vhost),
        user: None,
        value: value.into(),
    });
    context.list_response(rows.map(|row| json!(row)).collect())
}

pub async fn list_user_limits(context: &Context) -> HandlerResult {
    user_limit_rows(context, None)
}

pub async fn get_user_limits(context: &Context, name: &str) -> HandlerResult {
    user_limit_rows(context, Some(name))
}

fn user_limit_rows(context: &Context, wanted: Option<&str>) -> HandlerResult {
    let is_self = wanted.is_some_and(|wanted| context.caller.is_internal_user(wanted));
    if !is_self && !context.caller.is_administrator() {
        return Err(ApiError::not_authorised("Not administrator user"));
    }
    require_found(wanted.is_none_or(|user| context.has_user(user)))?;
    let rows = context.read_topology(|topology| {
        let users = topology.user_table().users();
        let users = users.filter(|user| wanted.is_none_or(|wanted| wanted == user.name));
        let limited = users.filter(|user| !user_limits(user).is_empty());
        let rows = limited.map(|user| LimitRow {
            vhost: None,
            user: Some(user.name.clone()),
            value: user_limits(user).into(),
        });
        rows.map(|row| json!(row)).collect()
    });
    context.list_response(rows)
}
