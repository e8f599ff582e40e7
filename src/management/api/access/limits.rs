//! Limits of vhosts and of users.

use serde_json::{Map, Value, json};

use super::users;
use crate::api::web::error::ApiError;
use crate::api::{ApiResponse, Context, HandlerResult};
use leveret_topology::{LimitKind, SettingsCommand, VhostSettings};

pub async fn set_vhost_limit(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    change_vhost_limit(context, vhost, name, true).await
}

pub async fn clear_vhost_limit(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    change_vhost_limit(context, vhost, name, false).await
}

async fn change_vhost_limit(
    context: &Context,
    vhost: &str,
    name: &str,
    set: bool,
) -> HandlerResult {
    if !context.has_vhost(vhost) {
        return Err(ApiError::missing("vhost_not_found"));
    }
    let limit = match name {
        "max-connections" => LimitKind::Connections,
        "max-queues" => LimitKind::Queues,
        _ => return Err(unknown_limit(name)),
    };
    let command = SettingsCommand::SetVhostLimit {
        vhost: vhost.to_owned(),
        limit,
        value: if set { value(context)? } else { None },
    };
    context.change_settings(command).await?;
    Ok(ApiResponse::NoContent)
}

pub async fn set_user_limit(context: &Context, user: &str, name: &str) -> HandlerResult {
    change_user_limit(context, user, name, true).await
}

pub async fn clear_user_limit(context: &Context, user: &str, name: &str) -> HandlerResult {
    change_user_limit(context, user, name, false).await
}

async fn change_user_limit(context: &Context, user: &str, name: &str, set: bool) -> HandlerResult {
    if context.read_topology(|topology| topology.user_table().user(user).is_none()) {
        return Err(ApiError::not_found());
    }
    let limit = match name {
        "max-connections" => LimitKind::Connections,
        "max-channels" => LimitKind::Channels,
        _ => return Err(unknown_limit(name)),
    };
    let command = SettingsCommand::SetUserLimit {
        user: user.to_owned(),
        limit,
        value: if set { value(context)? } else { None },
    };
    context.change_settings(command).await?;
    Ok(ApiResponse::NoContent)
}

fn unknown_limit(name: &str) -> ApiError {
    ApiError::bad_request(format!("Unrecognised terms [{{<<\"{name}\">>}}] in limits"))
}

fn value(context: &Context) -> Result<Option<i64>, ApiError> {
    context.request.require_json_content_type()?;
    let body = context.request.object()?;
    body.require(&["value"])?;
    body.integer("value")
}

/// Returns a virtual host's limits as they appear in lists and definitions.
pub fn vhost_limits(settings: &VhostSettings) -> Map<String, Value> {
    let mut limits = Map::new();
    let pairs = [
        ("max-connections", settings.max_connections),
        ("max-queues", settings.max_queues),
    ];
    for (name, limit) in pairs {
        limits.extend(limit.map(|limit| (name.to_owned(), json!(limit))));
    }
    limits
}

pub async fn list_vhost_limits(context: &Context) -> HandlerResult {
    let wanted = context.vhost();
    let rows: Vec<(String, Map<String, Value>)> = context.read_topology(|topology| {
        let names = topology.vhost_table().names();
        let names = names.filter(|name| wanted.is_none_or(|wanted| wanted == *name));
        let limits = names.filter_map(|name| {
            let limits = vhost_limits(topology.vhost_table().settings(name)?);
            (!limits.is_empty()).then(|| (name.to_owned(), limits))
        });
        limits.collect()
    });
    let visible = rows
        .into_iter()
        .filter(|(vhost, _)| context.can_see_vhost(vhost));
    context.list_response(
        visible
            .map(|(vhost, value)| json!({"vhost": vhost, "value": value}))
            .collect(),
    )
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
    let exists =
        |user| context.read_topology(|topology| topology.user_table().user(user).is_some());
    if !wanted.is_none_or(exists) {
        return Err(ApiError::not_found());
    }
    let rows = context.read_topology(|topology| {
        let users = topology.user_table().users();
        let users = users.filter(|user| wanted.is_none_or(|wanted| wanted == user.name));
        let limits = users.map(|user| json!({"user": user.name, "value": users::limits(user)}));
        let set = |row: &Value| {
            row["value"]
                .as_object()
                .is_some_and(|value| !value.is_empty())
        };
        limits.filter(set).collect()
    });
    context.list_response(rows)
}
