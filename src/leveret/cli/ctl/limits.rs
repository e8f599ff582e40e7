//! Commands for vhost and user limits.

use leveret_api_types::rows::LimitRow;
use serde_json::{Value, json};

use super::accounts::{check_user, check_vhost};
use super::call::Invocation;
use super::client::api_path;
use super::output::{CommandFailure, CommandOutput, exit};
use super::spec::{BOTH, CTL, CommandSpec, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(CTL, "set_vhost_limits", "Sets limits of a vhost", |call| {
        set(call, &VHOST, call.vhost())
    })
    .args("definition"),
    spec(
        CTL,
        "clear_vhost_limits",
        "Clears the limits of a vhost",
        clear_vhost_limits,
    ),
    spec(
        BOTH,
        "list_vhost_limits",
        "Lists limits of a vhost, or of all with --global",
        |call| list(call, &VHOST, call.vhost()),
    )
    .options("global"),
    spec(CTL, "set_user_limits", "Sets limits of a user", |call| {
        set(call, &USER, call.arg("username"))
    })
    .args("username definition"),
    spec(
        CTL,
        "clear_user_limits",
        "Clears one or all limits of a user",
        clear_user_limits,
    )
    .args("username limit_type"),
    spec(
        BOTH,
        "list_user_limits",
        "Lists limits of a user, or of all with --global",
        |call| list(call, &USER, call.optional_arg("user").unwrap_or("guest")),
    )
    .options("user= global"),
];

/// A kind of object that has limits.
struct LimitOwner {
    kind: &'static str,
    limits: [&'static str; 2],
    /// Fails if the named object does not exist.
    check: fn(&Invocation, &str) -> Result<(), CommandFailure>,
}

const VHOST: LimitOwner = LimitOwner {
    kind: "vhost",
    limits: ["max-connections", "max-queues"],
    check: check_vhost,
};
const USER: LimitOwner = LimitOwner {
    kind: "user",
    limits: ["max-connections", "max-channels"],
    check: check_user,
};

/// Parses a JSON object of limits. All are validated before any is set.
fn limits(text: &str, known: &[&str]) -> Result<Vec<(String, i64)>, CommandFailure> {
    let invalid = |reason: String| CommandFailure::error(exit::DATA, reason);
    let value: Value = serde_json::from_str(text)
        .map_err(|error| invalid(format!("JSON decoding error. Reason: {error}")))?;
    let Value::Object(map) = value else {
        return Err(invalid("limits must be a JSON object".to_owned()));
    };
    let mut limits = Vec::new();
    for (name, value) in map {
        let number = value.as_i64().filter(|_| known.contains(&name.as_str()));
        let number = number.ok_or_else(|| {
            invalid(format!(
                "Validation failed\n\nUnrecognised terms [{{<<\"{name}\">>,{value}}}] in limits\n"
            ))
        })?;
        limits.push((name, number));
    }
    Ok(limits)
}

fn set(call: &Invocation, owner: &LimitOwner, name: &str) -> Result<CommandOutput, CommandFailure> {
    let (kind, text) = (owner.kind, call.arg("definition"));
    call.banner(format!(
        "Setting {kind} limits to \"{text}\" for {kind} \"{name}\" ..."
    ));
    (owner.check)(call, name)?;
    for (limit, value) in limits(text, &owner.limits)? {
        let path = api_path(&[format!("{kind}-limits").as_str(), name, limit.as_str()]);
        call.put(&path, &json!({"value": value}))?;
    }
    Ok(CommandOutput::Nothing)
}

fn clear_vhost_limits(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let vhost = call.vhost();
    call.banner(format!("Clearing vhost \"{vhost}\" limits ..."));
    check_vhost(call, vhost)?;
    for name in VHOST.limits {
        call.send("DELETE", &api_path(&["vhost-limits", vhost, name]), None)?;
    }
    Ok(CommandOutput::Nothing)
}

/// Shows the limits of `name` as one line, or with `--global` all limits as a table.
fn list(
    call: &Invocation,
    owner: &LimitOwner,
    name: &str,
) -> Result<CommandOutput, CommandFailure> {
    let kind = owner.kind;
    let path = format!("/api/{kind}-limits");
    if call.is_set("global") {
        call.banner(format!("Listing limits for all {kind}s ..."));
        let row = |row: LimitRow| json!({"vhost": row.vhost, "user": row.user, "limits": row.value.to_string()});
        let rows = call.get_as::<Vec<LimitRow>>(&path)?.into_iter().map(row);
        return Ok(CommandOutput::rows(&[kind, "limits"], rows));
    }
    call.banner(format!("Listing limits for {kind} \"{name}\" ..."));
    (owner.check)(call, name)?;
    let rows: Vec<LimitRow> = call.get_as(&path)?;
    let is_own = |row: &LimitRow| row.vhost.as_deref().or(row.user.as_deref()) == Some(name);
    Ok(match rows.into_iter().find(is_own) {
        Some(row) => CommandOutput::TextAndJson(row.value.to_string(), row.value),
        // RabbitMQ prints an empty line here, or an empty list as JSON.
        None if kind == "vhost" => CommandOutput::TextAndJson(String::new(), json!([])),
        None => CommandOutput::TextAndJson("{}".to_owned(), json!({})),
    })
}

fn clear_user_limits(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (name, wanted) = (call.arg("username"), call.arg("limit_type"));
    call.banner(format!(
        "Clearing \"{wanted}\" limit for user \"{name}\" ..."
    ));
    check_user(call, name)?;
    let all = wanted == "all";
    if !all && !USER.limits.contains(&wanted) {
        let text =
            format!("Validation failed\n\nUnrecognised terms [<<\"{wanted}\">>] in limits\n");
        return Err(CommandFailure::error(exit::DATA, text));
    }
    for limit in USER.limits {
        if all || limit == wanted {
            call.send("DELETE", &api_path(&["user-limits", name, limit]), None)?;
        }
    }
    Ok(CommandOutput::Nothing)
}
