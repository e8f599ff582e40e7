//! Permissions and topic permissions.

use serde_json::{Value, json};

use crate::api::topology::exchanges::name_from_path;
use crate::api::web::error::{ApiError, require_found};
use crate::api::web::request::JsonBody;
use crate::api::{ApiResponse, Context, HandlerResult, put_response};
use leveret_api_types::rows::{PermissionRow, TopicPermissionRow};
use leveret_topology::{
    Pattern, Permission, Permissions, SettingsCommand, TopicPermissions, Topology, TopologyCommand,
    User,
};

pub async fn list_all(context: &Context) -> HandlerResult {
    context.list_response(list(context, |_, _| true))
}

pub async fn all_topics(context: &Context) -> HandlerResult {
    context.list_response(topic_list(context, |_, _| true))
}

pub async fn of_vhost(context: &Context, vhost: &str) -> HandlerResult {
    require_found(context.has_vhost(vhost))?;
    context.list_response(list(context, |_, in_vhost| in_vhost == vhost))
}

pub async fn topics_of_vhost(context: &Context, vhost: &str) -> HandlerResult {
    require_found(context.has_vhost(vhost))?;
    context.list_response(topic_list(context, |_, in_vhost| in_vhost == vhost))
}

pub async fn of_user(context: &Context, user: &str) -> HandlerResult {
    require_found(context.has_user(user))?;
    context.list_response(list(context, |name, _| name == user))
}

/// `GET leveret/permissions`: the permissions of the user who sends the request. Only an internal user has stored permissions.
pub async fn of_caller(context: &Context) -> HandlerResult {
    require_found(context.caller.principal.is_internal())?;
    of_user(context, &context.caller.name).await
}

pub async fn topics_of_user(context: &Context, user: &str) -> HandlerResult {
    require_found(context.has_user(user))?;
    context.list_response(topic_list(context, |name, _| name == user))
}

pub async fn get(context: &Context, vhost: &str, user: &str) -> HandlerResult {
    let is_match = |name: &str, in_vhost: &str| name == user && in_vhost == vhost;
    let row = list(context, is_match).pop();
    context.object_response(row.ok_or_else(ApiError::not_found)?)
}

pub async fn topics(context: &Context, vhost: &str, user: &str) -> HandlerResult {
    let is_match = |name: &str, in_vhost: &str| name == user && in_vhost == vhost;
    let rows = topic_list(context, is_match);
    require_found(!rows.is_empty())?;
    context.list_response(rows)
}

pub async fn write(context: &Context, vhost: &str, user: &str) -> HandlerResult {
    let existed = user_matches(context, user, |user| user.permissions.contains_key(vhost));
    let body = context.request.object()?;
    let command = command(context, user, vhost, &body)?;
    context.change_topology(command).await?;
    put_response(existed)
}

pub async fn delete(context: &Context, vhost: &str, user: &str) -> HandlerResult {
    let exists = user_matches(context, user, |user| user.permissions.contains_key(vhost));
    require_found(exists)?;
    let (user, vhost) = (user.to_owned(), vhost.to_owned());
    let clear = TopologyCommand::ClearPermissions { user, vhost };
    context.change_topology(clear).await?;
    Ok(ApiResponse::NoContent)
}

pub async fn write_topic(context: &Context, vhost: &str, user: &str) -> HandlerResult {
    let existed = user_matches(context, user, |user| {
        has_topic_permissions(user, vhost, None)
    });
    let body = context.request.object()?;
    check_user_and_vhost(context, user, vhost)?;
    let command = parse_topic(user, vhost, &body)?;
    context.change_settings(command).await?;
    put_response(existed)
}

/// Deletes a user's topic permissions for every exchange in a virtual host.
pub async fn delete_topics(context: &Context, vhost: &str, user: &str) -> HandlerResult {
    clear_topics(context, vhost, user, None).await
}

pub async fn delete_topic(
    context: &Context,
    vhost: &str,
    user: &str,
    exchange: &str,
) -> HandlerResult {
    clear_topics(context, vhost, user, Some(name_from_path(exchange))).await
}

async fn clear_topics(
    context: &Context,
    vhost: &str,
    user: &str,
    exchange: Option<&str>,
) -> HandlerResult {
    require_found(user_matches(context, user, |user| {
        has_topic_permissions(user, vhost, exchange)
    }))?;
    let clear = SettingsCommand::ClearTopicPermissions {
        user: user.to_owned(),
        vhost: vhost.to_owned(),
        exchange: exchange.map(str::to_owned),
    };
    context.change_settings(clear).await?;
    Ok(ApiResponse::NoContent)
}

fn has_topic_permissions(user: &User, vhost: &str, exchange: Option<&str>) -> bool {
    let mut keys = user.topic_permissions.keys();
    keys.any(|(in_vhost, name)| {
        in_vhost == vhost && exchange.is_none_or(|exchange| exchange == name)
    })
}

fn user_matches(context: &Context, user: &str, predicate: impl Fn(&User) -> bool) -> bool {
    context.read_topology(|topology| topology.user_table().user(user).is_some_and(predicate))
}

/// Renders a user's permissions in a virtual host.
fn row(user: &str, vhost: &str, permissions: &Permissions) -> Value {
    json!(PermissionRow {
        user: user.to_owned(),
        vhost: vhost.to_owned(),
        configure: permissions.pattern(Permission::Configure).to_owned(),
        write: permissions.pattern(Permission::Write).to_owned(),
        read: permissions.pattern(Permission::Read).to_owned(),
    })
}

/// Renders a user's permissions on a topic exchange.
fn topic_row(
    user: &str,
    (vhost, exchange): &(String, String),
    permissions: &TopicPermissions,
) -> Value {
    json!(TopicPermissionRow {
        user: user.to_owned(),
        vhost: vhost.clone(),
        exchange: exchange.clone(),
        write: permissions.write.source().to_owned(),
        read: permissions.read.source().to_owned(),
    })
}

/// Renders the permissions whose user and virtual host are `wanted`, for lists and definitions.
pub fn rows(topology: &Topology, wanted: impl Fn(&str, &str) -> bool) -> Vec<Value> {
    let mut rows = Vec::new();
    for user in topology.user_table().users() {
        let granted = user.permissions.iter();
        let granted = granted.filter(|(vhost, _)| wanted(&user.name, vhost));
        rows.extend(granted.map(|(vhost, permissions)| row(&user.name, vhost, permissions)));
    }
    rows
}

fn list(context: &Context, wanted: impl Fn(&str, &str) -> bool) -> Vec<Value> {
    context.read_topology(|topology| rows(topology, wanted))
}

/// Like [`rows`], for topic permissions.
pub fn topic_rows(topology: &Topology, wanted: impl Fn(&str, &str) -> bool) -> Vec<Value> {
    let mut rows = Vec::new();
    for user in topology.user_table().users() {
        let granted = user.topic_permissions.iter();
        let granted = granted.filter(|((vhost, _), _)| wanted(&user.name, vhost));
        rows.extend(granted.map(|(key, permissions)| topic_row(&user.name, key, permissions)));
    }
    rows
}

fn topic_list(context: &Context, wanted: impl Fn(&str, &str) -> bool) -> Vec<Value> {
    context.read_topology(|topology| topic_rows(topology, wanted))
}

fn check_user_and_vhost(context: &Context, user: &str, vhost: &str) -> Result<(), ApiError> {
    match context.has_user(user) && context.has_vhost(vhost) {
        true => Ok(()),
        false => Err(ApiError::bad_request("vhost_or_user_not_found")),
    }
}

fn patterns<const N: usize>(body: &JsonBody, keys: [&str; N]) -> Result<[String; N], ApiError> {
    body.require(&keys)?;
    let mut patterns = [const { String::new() }; N];
    for (pattern, key) in patterns.iter_mut().zip(keys) {
        *pattern = body.text(key)?.unwrap_or_default();
        if let Err(error) = Pattern::check(pattern) {
            let reason = format!("invalid regular expression '{pattern}' for '{key}': {error}");
            return Err(ApiError::bad_request(reason));
        }
    }
    Ok(patterns)
}

/// Builds the command that sets the permissions in `body`.
pub fn command(
    context: &Context,
    user: &str,
    vhost: &str,
    body: &JsonBody,
) -> Result<TopologyCommand, ApiError> {
    check_user_and_vhost(context, user, vhost)?;
    parse(user, vhost, body)
}

/// Like [`command`], for a user and a virtual host that need not exist yet.
pub fn parse(user: &str, vhost: &str, body: &JsonBody) -> Result<TopologyCommand, ApiError> {
    let [configure, write, read] = patterns(body, ["configure", "write", "read"])?;
    Ok(TopologyCommand::SetPermissions {
        user: user.to_owned(),
        vhost: vhost.to_owned(),
        configure,
        write,
        read,
    })
}

/// Builds the command that sets the topic permissions in `body`.
pub fn parse_topic(user: &str, vhost: &str, body: &JsonBody) -> Result<SettingsCommand, ApiError> {
    body.require(&["exchange", "write", "read"])?;
    let [write, read] = patterns(body, ["write", "read"])?;
    let exchange = body.text("exchange")?.unwrap_or_default();
    Ok(SettingsCommand::SetTopicPermissions {
        user: user.to_owned(),
        vhost: vhost.to_owned(),
        exchange: name_from_path(&exchange).to_owned(),
        write,
        read,
    })
}
