//! Commands for users, tags, passwords, permissions and topic permissions.

use std::io::Read;

use leveret::model::topology::hash_password as hash;
use leveret_api_types::control::AuthenticateRequest;
use leveret_api_types::rows::{UserRow, VhostRow};
use serde_json::{Value, json};

use super::call::{Invocation, api_failure, decode_body, no_user, no_vhost};
use super::client::api_path;
use super::output::{CommandFailure, CommandOutput, exit};
use super::spec::{BOTH, CTL, CommandSpec, spec};

/// Longest password read from standard input, bytes.
const PASSWORD_BYTES_MAX: u64 = 64 * 1024;

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        CTL,
        "add_user",
        "Creates a user, without permissions in any vhost",
        add_user,
    )
    .args("username password?")
    .options("pre-hashed-password"),
    spec(CTL, "delete_user", "Removes a user", delete_user).args("username"),
    spec(
        CTL,
        "change_password",
        "Changes a user's password",
        change_password,
    )
    .args("username password?"),
    spec(
        CTL,
        "clear_password",
        "Removes a user's password, which disables password logins for that user",
        clear_password,
    )
    .args("username"),
    spec(
        CTL,
        "authenticate_user",
        "Checks a user's password",
        authenticate_user,
    )
    .args("username password?"),
    spec(
        CTL,
        "clear_auth_backend_cache",
        "Clears the cache of authentication results on all nodes",
        clear_auth_cache,
    ),
    spec(
        CTL,
        "hash_password",
        "Hashes a password for add_user --pre-hashed-password",
        hash_password,
    )
    .args("password?"),
    spec(
        CTL,
        "set_user_tags",
        "Replaces a user's tags",
        set_user_tags,
    )
    .args("username tag*"),
    spec(BOTH, "list_users", "Lists users and their tags", list_users),
    spec(
        CTL,
        "set_permissions",
        "Sets a user's permissions in a vhost",
        set_permissions,
    )
    .args("username configure write read"),
    spec(
        CTL,
        "set_permissions_globally",
        "Sets a user's permissions in every vhost",
        set_permissions_globally,
    )
    .args("username configure write read"),
    spec(
        CTL,
        "clear_permissions",
        "Revokes a user's permissions in a vhost",
        clear_permissions,
    )
    .args("username"),
    spec(
        BOTH,
        "list_permissions",
        "Lists permissions in a vhost",
        |call| list_of_vhost(call, "permissions", "configure"),
    ),
    spec(
        BOTH,
        "list_user_permissions",
        "Lists a user's permissions in all vhosts",
        |call| list_of_user(call, "permissions", "configure"),
    )
    .args("username"),
    spec(
        CTL,
        "set_topic_permissions",
        "Sets a user's permissions on a topic exchange",
        set_topic_permissions,
    )
    .args("username exchange write read"),
    spec(
        CTL,
        "clear_topic_permissions",
        "Revokes a user's permissions on topic exchanges",
        clear_topic_permissions,
    )
    .args("username exchange?"),
    spec(
        BOTH,
        "list_topic_permissions",
        "Lists topic permissions in a vhost",
        |call| list_of_vhost(call, "topic-permissions", "exchange"),
    ),
    spec(
        BOTH,
        "list_user_topic_permissions",
        "Lists a user's topic permissions in all vhosts",
        |call| list_of_user(call, "topic-permissions", "exchange"),
    )
    .args("username"),
];

const USER_ADDED: &str = "Done. Don't forget to grant the user permissions to some virtual hosts! \
                     See 'rabbitmqctl help set_permissions' to learn more.";

/// Returns the password from the arguments, or else from standard input.
fn password(call: &Invocation) -> Result<String, CommandFailure> {
    if let Some(password) = call.optional_arg("password") {
        return Ok(password.to_owned());
    }
    let mut text = String::new();
    let read = std::io::stdin()
        .take(PASSWORD_BYTES_MAX)
        .read_to_string(&mut text);
    let text = text.lines().next().unwrap_or_default();
    match read {
        Ok(_) if !text.is_empty() => Ok(text.to_owned()),
        _ => Err(CommandFailure::usage(
            "not enough arguments. Give the password as an argument or on standard input.",
        )),
    }
}

fn user(call: &Invocation, name: &str) -> Result<Value, CommandFailure> {
    call.find(&api_path(&["users", name]))?
        .ok_or_else(|| no_user(name))
}

fn add_user(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("username");
    let hashed = call.is_set("pre-hashed-password");
    let password = password(call)?;
    call.banner(format!("Adding user \"{name}\" ..."));
    if call.find(&api_path(&["users", name]))?.is_some() {
        let text = format!("User \"{name}\" already exists");
        return Err(CommandFailure::error(exit::SOFTWARE, text));
    }
    let body = match hashed {
        true => json!({"password_hash": password, "tags": ""}),
        false => json!({"password": password, "tags": ""}),
    };
    let reply = call.request("PUT", &api_path(&["users", name]), Some(&body))?;
    if !reply.is_success() {
        return Err(CommandFailure::error(exit::DATA, reply.reason()));
    }
    let value = json!({"status": "ok", "node": call.node(), "message": USER_ADDED});
    Ok(CommandOutput::Notice(USER_ADDED.to_owned(), value))
}

fn clear_auth_cache(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner("Will clear rabbitmq_auth_backend_cache cache on all nodes...");
    call.send("DELETE", "/api/leveret/auth-cache", None)?;
    Ok(CommandOutput::Nothing)
}

fn delete_user(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("username");
    call.banner(format!("Deleting user \"{name}\" ..."));
    let deleted = call.send_if_found("DELETE", &api_path(&["users", name]))?;
    deleted.ok_or_else(|| no_user(name))?;
    Ok(CommandOutput::Nothing)
}

/// Changes one field of an existing user, and keeps the others.
fn update_user(
    call: &Invocation,
    name: &str,
    key: &str,
    value: Value,
) -> Result<CommandOutput, CommandFailure> {
    let existing: UserRow = decode_body(&user(call, name)?)?;
    let mut body = json!({"tags": existing.tags});
    if !matches!(key, "password" | "password_hash") {
        body["password_hash"] = json!(existing.password_hash);
        body["hashing_algorithm"] = json!(existing.hashing_algorithm);
    }
    body[key] = value;
    call.put(&api_path(&["users", name]), &body)?;
    Ok(CommandOutput::Nothing)
}

fn change_password(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("username");
    let password = password(call)?;
    call.banner(format!("Changing password for user \"{name}\" ..."));
    update_user(call, name, "password", Value::from(password))
}

fn clear_password(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("username");
    call.banner(format!("Clearing password for user \"{name}\" ..."));
    update_user(call, name, "password_hash", Value::from(""))
}

fn authenticate_user(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("username");
    let password = password(call)?;
    call.banner(format!("Authenticating user \"{name}\" ..."));
    let body = json!(AuthenticateRequest {
        user: name.to_owned(),
        password
    });
    let reply = call.request("POST", "/control/authenticate", Some(&body))?;
    match reply.status {
        401 => Err(CommandFailure::error(
            exit::DATA,
            format!(
                "Error: failed to authenticate user \"{name}\"\nuser '{name}' - invalid credentials"
            ),
        )),
        _ if reply.is_success() => Ok(CommandOutput::Text("Success".to_owned())),
        _ => Err(api_failure(&reply)),
    }
}

fn hash_password(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let password = password(call)?;
    call.banner("Will hash password ...");
    let hash = hash(call.config.api.passwords.hashing, rand::random(), &password);
    Ok(CommandOutput::Text(hash))
}

fn set_user_tags(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("username");
    let tags = call.repeated_arg("tag");
    let shown = tags.join(", ");
    call.banner(format!("Setting tags for user \"{name}\" to [{shown}] ..."));
    update_user(call, name, "tags", json!(tags))
}

fn list_users(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner("Listing users ...");
    let users: Vec<UserRow> = call.get_as("/api/users")?;
    let row = |user: UserRow| json!({"user": user.name, "tags": user.tags});
    let users = users.into_iter().map(row);
    Ok(CommandOutput::rows(&["user", "tags"], users))
}

/// Fails if the vhost does not exist.
pub fn check_vhost(call: &Invocation, name: &str) -> Result<(), CommandFailure> {
    let vhost = call.find(&api_path(&["vhosts", name]))?;
    vhost.map(drop).ok_or_else(|| no_vhost(name))
}

/// Fails if the user does not exist.
pub fn check_user(call: &Invocation, name: &str) -> Result<(), CommandFailure> {
    user(call, name).map(drop)
}

fn check_vhost_and_user(call: &Invocation, name: &str) -> Result<(), CommandFailure> {
    check_vhost(call, call.vhost())?;
    check_user(call, name)
}

fn permissions_body(call: &Invocation) -> Value {
    json!({
        "configure": call.arg("configure"),
        "write": call.arg("write"),
        "read": call.arg("read"),
    })
}

fn set_permissions(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (name, vhost) = (call.arg("username"), call.vhost());
    call.banner(format!(
        "Setting permissions for user \"{name}\" in vhost \"{vhost}\" ..."
    ));
    check_vhost_and_user(call, name)?;
    call.put(
        &api_path(&["permissions", vhost, name]),
        &permissions_body(call),
    )?;
    Ok(CommandOutput::Nothing)
}

fn set_permissions_globally(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("username");
    call.banner(format!(
        "Setting permissions for user \"{name}\" in all virtual hosts ..."
    ));
    user(call, name)?;
    for vhost in call.get_as::<Vec<VhostRow>>("/api/vhosts")? {
        call.put(
            &api_path(&["permissions", &vhost.name, name]),
            &permissions_body(call),
        )?;
    }
    Ok(CommandOutput::Nothing)
}

fn clear_permissions(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (name, vhost) = (call.arg("username"), call.vhost());
    call.banner(format!(
        "Clearing permissions for user \"{name}\" in vhost \"{vhost}\" ..."
    ));
    check_vhost_and_user(call, name)?;
    call.send_if_found("DELETE", &api_path(&["permissions", vhost, name]))?;
    Ok(CommandOutput::Nothing)
}

fn set_topic_permissions(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (name, vhost, exchange) = (call.arg("username"), call.vhost(), call.arg("exchange"));
    call.banner(format!(
        "Setting topic permissions on \"{exchange}\" for user \"{name}\" in vhost \"{vhost}\" ..."
    ));
    check_vhost_and_user(call, name)?;
    let body = json!({"exchange": exchange, "write": call.arg("write"), "read": call.arg("read")});
    call.put(&api_path(&["topic-permissions", vhost, name]), &body)?;
    Ok(CommandOutput::Nothing)
}

fn clear_topic_permissions(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (name, vhost) = (call.arg("username"), call.vhost());
    let on = match call.optional_arg("exchange") {
        Some(exchange) => format!(" on \"{exchange}\""),
        None => String::new(),
    };
    call.banner(format!(
        "Clearing topic permissions{on} for user \"{name}\" in vhost \"{vhost}\" ..."
    ));
    check_vhost_and_user(call, name)?;
    let mut path = vec!["topic-permissions", vhost, name];
    path.extend(call.optional_arg("exchange"));
    call.send_if_found("DELETE", &api_path(&path))?;
    Ok(CommandOutput::Nothing)
}

/// Lists a vhost's `permissions` or `topic-permissions`. The two kinds differ only in `column`.
fn list_of_vhost(
    call: &Invocation,
    kind: &str,
    column: &str,
) -> Result<CommandOutput, CommandFailure> {
    let (vhost, title) = (call.vhost(), kind.replace('-', " "));
    call.banner(format!("Listing {title} for vhost \"{vhost}\" ..."));
    check_vhost(call, vhost)?;
    let rows = call.list(&api_path(&["vhosts", vhost, kind]))?;
    let columns = ["user", column, "write", "read"];
    Ok(CommandOutput::rows(&columns, rows))
}

/// Like [`list_of_vhost`], for a user.
fn list_of_user(
    call: &Invocation,
    kind: &str,
    column: &str,
) -> Result<CommandOutput, CommandFailure> {
    let (name, title) = (call.arg("username"), kind.replace('-', " "));
    call.banner(format!("Listing {title} for user \"{name}\" ..."));
    check_user(call, name)?;
    let rows = call.list(&api_path(&["users", name, kind]))?;
    let columns = ["vhost", column, "write", "read"];
    Ok(CommandOutput::rows(&columns, rows))
}
