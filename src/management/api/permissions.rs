//! Permissions and topic permissions.

use serde_json::{Value, json};

use super::error::ApiError;
use super::exchanges::named;
use super::request::JsonBody;
use super::{ApiResponse, Context, Handled, put};
use leveret_topology::{
    Pattern, Permission, Permissions, SettingsCommand, TopicPermissions, Topology, TopologyCommand,
    User,
};

pub async fn all(context: &Context) -> Handled {
    context.all(list(context, |_, _| true))
}

pub async fn all_topics(context: &Context) -> Handled {
    context.all(topic_list(context, |_, _| true))
}

pub async fn of_vhost(context: &Context, vhost: &str) -> Handled {
    match context.has_vhost(vhost) {
        true => context.all(list(context, |_, of| of == vhost)),
        false => Err(ApiError::not_found()),
    }
}

pub async fn topics_of_vhost(context: &Context, vhost: &str) -> Handled {
    match context.has_vhost(vhost) {
        true => context.all(topic_list(context, |_, of| of == vhost)),
        false => Err(ApiError::not_found()),
    }
}

pub async fn of_user(context: &Context, user: &str) -> Handled {
    match has_user(context, user) {
        true => context.all(list(context, |name, _| name == user)),
        false => Err(ApiError::not_found()),
    }
}

/// `GET leveret/permissions`: the permissions of the user who sends the request.
pub async fn own(context: &Context) -> Handled {
    of_user(context, &context.who.name).await
}

pub async fn topics_of_user(context: &Context, user: &str) -> Handled {
    match has_user(context, user) {
        true => context.all(topic_list(context, |name, _| name == user)),
        false => Err(ApiError::not_found()),
    }
}

pub async fn one(context: &Context, vhost: &str, user: &str) -> Handled {
    let of = |name: &str, in_vhost: &str| name == user && in_vhost == vhost;
    match list(context, of).pop() {
        Some(row) => context.one(row),
        None => Err(ApiError::not_found()),
    }
}

pub async fn topics(context: &Context, vhost: &str, user: &str) -> Handled {
    let of = |name: &str, in_vhost: &str| name == user && in_vhost == vhost;
    let rows = topic_list(context, of);
    match rows.is_empty() {
        true => Err(ApiError::not_found()),
        false => context.all(rows),
    }
}

pub async fn write(context: &Context, vhost: &str, user: &str) -> Handled {
    let existed = known(context, user, |user| user.permissions.contains_key(vhost));
    let body = context.request.object()?;
    let command = command(context, user, vhost, &body)?;
    context.change(command).await?;
    put(existed)
}

pub async fn delete(context: &Context, vhost: &str, user: &str) -> Handled {
    if !known(context, user, |user| user.permissions.contains_key(vhost)) {
        return Err(ApiError::not_found());
    }
    let (user, vhost) = (user.to_owned(), vhost.to_owned());
    let clear = TopologyCommand::ClearPermissions { user, vhost };
    context.change(clear).await?;
    Ok(ApiResponse::Done)
}

pub async fn write_topic(context: &Context, vhost: &str, user: &str) -> Handled {
    let existed = known(context, user, |user| has_topics(user, vhost, None));
    let body = context.request.object()?;
    let command = topic_command(context, user, vhost, &body)?;
    context.change(TopologyCommand::Settings(command)).await?;
    put(existed)
}

/// Of a user in a vhost, for every exchange.
pub async fn delete_topics(context: &Context, vhost: &str, user: &str) -> Handled {
    clear_topics(context, vhost, user, None).await
}

pub async fn delete_topic(context: &Context, vhost: &str, user: &str, exchange: &str) -> Handled {
    clear_topics(context, vhost, user, Some(named(exchange))).await
}

async fn clear_topics(
    context: &Context,
    vhost: &str,
    user: &str,
    exchange: Option<&str>,
) -> Handled {
    if !known(context, user, |user| has_topics(user, vhost, exchange)) {
        return Err(ApiError::not_found());
    }
    let clear = SettingsCommand::ClearTopicPermissions {
        user: user.to_owned(),
        vhost: vhost.to_owned(),
        exchange: exchange.map(str::to_owned),
    };
    context.change(TopologyCommand::Settings(clear)).await?;
    Ok(ApiResponse::Done)
}

fn has_topics(user: &User, vhost: &str, exchange: Option<&str>) -> bool {
    let mut keys = user.topic_permissions.keys();
    keys.any(|(of, name)| of == vhost && exchange.is_none_or(|exchange| exchange == name))
}

fn known(context: &Context, user: &str, fact: impl Fn(&User) -> bool) -> bool {
    let topology = &context.node().cluster.topology;
    topology.read(|topology| topology.user(user).is_some_and(fact))
}

fn has_user(context: &Context, user: &str) -> bool {
    known(context, user, |_| true)
}

/// A user's rights in a vhost, as listings and definitions show them.
pub fn row(user: &str, vhost: &str, rights: &Permissions) -> Value {
    json!({
        "user": user,
        "vhost": vhost,
        "configure": rights.pattern(Permission::Configure),
        "write": rights.pattern(Permission::Write),
        "read": rights.pattern(Permission::Read),
    })
}

/// A user's rights on a topic exchange, likewise.
pub fn topic_row(
    user: &str,
    (vhost, exchange): &(String, String),
    rights: &TopicPermissions,
) -> Value {
    json!({
        "user": user,
        "vhost": vhost,
        "exchange": exchange,
        "write": rights.write.source(),
        "read": rights.read.source(),
    })
}

fn list(context: &Context, wanted: impl Fn(&str, &str) -> bool) -> Vec<Value> {
    let collect = |topology: &Topology| {
        let mut rows = Vec::new();
        for user in topology.users() {
            let own = user.permissions.iter();
            let own = own.filter(|(vhost, _)| wanted(&user.name, vhost));
            rows.extend(own.map(|(vhost, rights)| row(&user.name, vhost, rights)));
        }
        rows
    };
    context.node().cluster.topology.read(collect)
}

fn topic_list(context: &Context, wanted: impl Fn(&str, &str) -> bool) -> Vec<Value> {
    let collect = |topology: &Topology| {
        let mut rows = Vec::new();
        for user in topology.users() {
            let own = user.topic_permissions.iter();
            let own = own.filter(|((vhost, _), _)| wanted(&user.name, vhost));
            rows.extend(own.map(|(key, rights)| topic_row(&user.name, key, rights)));
        }
        rows
    };
    context.node().cluster.topology.read(collect)
}

fn check_ends(context: &Context, user: &str, vhost: &str) -> Result<(), ApiError> {
    match has_user(context, user) && context.has_vhost(vhost) {
        true => Ok(()),
        false => Err(ApiError::bad_request("vhost_or_user_not_found")),
    }
}

fn patterns<const N: usize>(body: &JsonBody, keys: [&str; N]) -> Result<[String; N], ApiError> {
    body.need(&keys)?;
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

/// What sets the permissions a body names.
pub fn command(
    context: &Context,
    user: &str,
    vhost: &str,
    body: &JsonBody,
) -> Result<TopologyCommand, ApiError> {
    check_ends(context, user, vhost)?;
    let [configure, write, read] = patterns(body, ["configure", "write", "read"])?;
    Ok(TopologyCommand::SetPermissions {
        user: user.to_owned(),
        vhost: vhost.to_owned(),
        configure,
        write,
        read,
    })
}

/// What sets the topic permissions a body names.
pub fn topic_command(
    context: &Context,
    user: &str,
    vhost: &str,
    body: &JsonBody,
) -> Result<SettingsCommand, ApiError> {
    check_ends(context, user, vhost)?;
    body.need(&["exchange", "write", "read"])?;
    let [write, read] = patterns(body, ["write", "read"])?;
    let exchange = body.text("exchange")?.unwrap_or_default();
    Ok(SettingsCommand::SetTopicPermissions {
        user: user.to_owned(),
        vhost: vhost.to_owned(),
        exchange: named(&exchange).to_owned(),
        write,
        read,
    })
}
