//! Users: list, create, update and delete.

use serde_json::{Value, json};

use super::limits;
use super::passwords::PasswordPolicy;
use crate::api::web::error::{ApiError, require_found};
use crate::api::web::list;
use crate::api::web::request::JsonBody;
use crate::api::{ApiResponse, Context, HandlerResult, put_response};
use leveret_api_types::rows::UserRow;
use leveret_core::deadline::has_timed_out;
use leveret_topology::{Hashing, SettingsCommand, TopologyCommand, User};

/// The maximum number of tags per user.
const TAGS_MAX: usize = 32;

pub async fn list_all(context: &Context) -> HandlerResult {
    list_matching(context, |_| true)
}

pub async fn without_permissions(context: &Context) -> HandlerResult {
    list_matching(context, |user| user.permissions.is_empty())
}

pub async fn get(context: &Context, name: &str) -> HandlerResult {
    let row = context.read_topology(|topology| topology.user_table().user(name).map(row));
    context.object_response(row.ok_or_else(ApiError::not_found)?)
}

fn list_matching(context: &Context, wanted: impl Fn(&User) -> bool) -> HandlerResult {
    let users: Vec<Value> = context.read_topology(|topology| {
        let users = topology.user_table().users().filter(|user| wanted(user));
        users.map(row).collect()
    });
    let name: fn(&Value) -> (&str, &str) = |row| {
        let name = row.get("name").and_then(Value::as_str);
        ("", name.unwrap_or_default())
    };
    let selection = list::select(&context.request, users, name)?;
    selection.pending.finish(&context.request, selection.rows)
}

/// Renders a user, for lists and definitions.
pub fn row(user: &User) -> Value {
    json!(UserRow {
        name: user.name.clone(),
        password_hash: user.password_hash.clone(),
        hashing_algorithm: user.hashing.name().to_owned(),
        tags: user.tags.clone(),
        limits: Value::Object(limits::user_limits(user)),
    })
}

/// Returns the password hash and its algorithm from a body's `password` or `password_hash`.
fn password(rules: &PasswordPolicy, body: &JsonBody) -> Result<(String, Hashing), ApiError> {
    let (password, hash) = (body.text("password")?, body.text("password_hash")?);
    match (password, hash) {
        (Some(_), Some(_)) => Err(ApiError::bad_request(
            "both_password_and_password_hash_are_provided",
        )),
        (Some(password), None) => rules.hash(&password),
        (None, Some(hash)) => {
            let hashing = match body.text("hashing_algorithm")? {
                // rabbitmqadmin does not specify the algorithm of the hashes that it generates.
                None => Hashing::detect(&hash).unwrap_or(Hashing::Sha256),
                Some(name) => Hashing::from_name(&name).ok_or_else(|| {
                    ApiError::bad_request(format!("unknown hashing algorithm '{name}'"))
                })?,
            };
            if !hash.is_empty() && !hashing.is_hash(&hash) {
                return Err(ApiError::bad_request(
                    "password_hash is not a hash of this algorithm",
                ));
            }
            Ok((hash, hashing))
        }
        (None, None) => Ok((String::new(), Hashing::Sha256)),
    }
}

/// Builds the command that creates or updates a user from a PUT body or an imported definition.
pub fn command(
    rules: &PasswordPolicy,
    name: &str,
    body: &JsonBody,
) -> Result<SettingsCommand, ApiError> {
    if name.is_empty() || name.len() > 255 {
        return Err(ApiError::bad_request("user name must be 1 to 255 bytes"));
    }
    let tags = match body.string_list("tags")? {
        Some(tags) => tags,
        None if body.0.contains_key("administrator") => match body.flag("administrator")? {
            true => vec!["administrator".to_owned()],
            false => Vec::new(),
        },
        None => return Err(ApiError::bad_request("tags_not_present")),
    };
    if tags.len() > TAGS_MAX {
        let reason = format!("too many tags: at most {TAGS_MAX} are allowed");
        return Err(ApiError::bad_request(reason));
    }
    let (password_hash, hashing) = password(rules, body)?;
    Ok(SettingsCommand::PutUser {
        name: name.to_owned(),
        password_hash,
        hashing,
        tags,
    })
}

pub async fn write(context: &Context, name: &str) -> HandlerResult {
    check_protected(context, name)?;
    let body = context.request.object()?;
    let command = command(&context.api.options.passwords, name, &body)?;
    let limits = limit_commands(name, &body)?;
    let existed = context.has_user(name);
    context.change_settings(command).await?;
    for limit in limits {
        context.change_settings(limit).await?;
    }
    if let Some(Value::Object(permissions)) = body.get("permissions").filter(|_| !existed) {
        for (vhost, granted) in permissions {
            let granted = JsonBody::nested(Some(granted));
            let command = super::permissions::command(context, name, vhost, &granted)?;
            context.change_topology(command).await?;
        }
    }
    put_response(existed)
}

/// Builds the commands that set the limits in `body`.
pub fn limit_commands(name: &str, body: &JsonBody) -> Result<Vec<SettingsCommand>, ApiError> {
    let wanted = limits::parse(limits::USER_LIMITS, &JsonBody::nested(body.get("limits")))?;
    let command = |(limit, value)| SettingsCommand::SetUserLimit {
        user: name.to_owned(),
        limit,
        value: Some(value),
    };
    Ok(wanted.into_iter().map(command).collect())
}

/// Refuses changes to a protected user, except through the control socket.
pub fn check_protected(context: &Context, name: &str) -> Result<(), ApiError> {
    let protected = context.read_topology(|topology| {
        let user = topology.user_table().user(name);
        user.is_some_and(|user| user.has_tag("protected"))
    });
    match protected && !context.caller.operator {
        true => Err(ApiError::bad_request(format!("user '{name}' is protected"))),
        false => Ok(()),
    }
}

pub async fn delete(context: &Context, name: &str) -> HandlerResult {
    check_protected(context, name)?;
    require_found(context.has_user(name))?;
    let name = name.to_owned();
    context
        .change_topology(TopologyCommand::DeleteUser { name })
        .await?;
    Ok(ApiResponse::NoContent)
}

pub async fn bulk_delete(context: &Context) -> HandlerResult {
    let body = context.request.object()?;
    body.require(&["users"])?;
    for name in body.string_list("users")?.unwrap_or_default() {
        if has_timed_out() {
            return Err(ApiError::unavailable("The deletion timed out."));
        }
        check_protected(context, &name)?;
        context
            .change_topology(TopologyCommand::DeleteUser { name })
            .await?;
    }
    Ok(ApiResponse::NoContent)
}
