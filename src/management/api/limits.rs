//! Limits of vhosts and of users.

use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::{ApiResponse, Context, Handled, users};
use leveret_topology::{LimitKind, SettingsCommand, TopologyCommand, VhostSettings};

pub async fn set_of_vhost(context: &Context, vhost: &str, name: &str) -> Handled {
    change_of_vhost(context, vhost, name, true).await
}

pub async fn lift_of_vhost(context: &Context, vhost: &str, name: &str) -> Handled {
    change_of_vhost(context, vhost, name, false).await
}

async fn change_of_vhost(context: &Context, vhost: &str, name: &str, set: bool) -> Handled {
    if !context.has_vhost(vhost) {
        return Err(ApiError::missing("vhost_not_found"));
    }
    let limit = match name {
        "max-connections" => LimitKind::Connections,
        "max-queues" => LimitKind::Queues,
        _ => return Err(unknown(name)),
    };
    let command = SettingsCommand::SetVhostLimit {
        vhost: vhost.to_owned(),
        limit,
        value: if set { value(context)? } else { None },
    };
    context.change(TopologyCommand::Settings(command)).await?;
    Ok(ApiResponse::Done)
}

pub async fn set_of_user(context: &Context, user: &str, name: &str) -> Handled {
    change_of_user(context, user, name, true).await
}

pub async fn lift_of_user(context: &Context, user: &str, name: &str) -> Handled {
    change_of_user(context, user, name, false).await
}

async fn change_of_user(context: &Context, user: &str, name: &str, set: bool) -> Handled {
    let topology = &context.node().cluster.topology;
    if topology.read(|topology| topology.user(user).is_none()) {
        return Err(ApiError::not_found());
    }
    let limit = match name {
        "max-connections" => LimitKind::Connections,
        "max-channels" => LimitKind::Channels,
        _ => return Err(unknown(name)),
    };
    let command = SettingsCommand::SetUserLimit {
        user: user.to_owned(),
        limit,
        value: if set { value(context)? } else { None },
    };
    context.change(TopologyCommand::Settings(command)).await?;
    Ok(ApiResponse::Done)
}

fn unknown(name: &str) -> ApiError {
    ApiError::bad_request(format!("Unrecognised terms [{{<<\"{name}\">>}}] in limits"))
}

fn value(context: &Context) -> Result<Option<i64>, ApiError> {
    context.request.says_json()?;
    let body = context.request.object()?;
    body.need(&["value"])?;
    body.integer("value")
}

/// A vhost's limits, as listings and definitions show them.
pub fn value_of(settings: &VhostSettings) -> Map<String, Value> {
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

pub async fn of_vhosts(context: &Context) -> Handled {
    let wanted = context.vhost();
    let topology = &context.node().cluster.topology;
    let rows: Vec<(String, Map<String, Value>)> = topology.read(|topology| {
        let names = topology.vhosts();
        let names = names.filter(|name| wanted.is_none_or(|wanted| wanted == *name));
        let limits = names.filter_map(|name| {
            let limits = value_of(topology.vhost_settings(name)?);
            (!limits.is_empty()).then(|| (name.to_owned(), limits))
        });
        limits.collect()
    });
    let seen = rows
        .into_iter()
        .filter(|(vhost, _)| context.sees_vhost(vhost));
    context.all(
        seen.map(|(vhost, value)| json!({"vhost": vhost, "value": value}))
            .collect(),
    )
}

pub async fn of_users(context: &Context) -> Handled {
    listed(context, None)
}

pub async fn of_user(context: &Context, name: &str) -> Handled {
    listed(context, Some(name))
}

fn listed(context: &Context, wanted: Option<&str>) -> Handled {
    let own = wanted.is_some_and(|wanted| wanted == context.who.name);
    if !own && !context.who.is_administrator() {
        return Err(ApiError::not_authorised("Not administrator user"));
    }
    let topology = &context.node().cluster.topology;
    let known = |user| topology.read(|topology| topology.user(user).is_some());
    if !wanted.is_none_or(known) {
        return Err(ApiError::not_found());
    }
    let rows = topology.read(|topology| {
        let users = topology.users();
        let users = users.filter(|user| wanted.is_none_or(|wanted| wanted == user.name));
        let limits = users.map(|user| json!({"user": user.name, "value": users::limits(user)}));
        let set = |row: &Value| {
            row["value"]
                .as_object()
                .is_some_and(|value| !value.is_empty())
        };
        limits.filter(set).collect()
    });
    context.all(rows)
}
