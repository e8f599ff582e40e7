//! Commands for vhost and user limits.

use serde_json::{Value, json};

use super::accounts::check_vhost;
use super::call::{Invocation, no_user};
use super::client::api_path;
use super::output::{CommandFailure, CommandOutput, Rows, exit};
use super::spec::{BOTH, CTL, CommandSpec, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        CTL,
        "set_vhost_limits",
        "definition",
        "",
        "Sets limits of a vhost",
        set_vhost_limits,
    ),
    spec(
        CTL,
        "clear_vhost_limits",
        "",
        "",
        "Clears the limits of a vhost",
        clear_vhost_limits,
    ),
    spec(
        BOTH,
        "list_vhost_limits",
        "",
        "global",
        "Lists limits of a vhost, or of all with --global",
        list_vhost_limits,
    ),
    spec(
        CTL,
        "set_user_limits",
        "username definition",
        "",
        "Sets limits of a user",
        set_user_limits,
    ),
    spec(
        CTL,
        "clear_user_limits",
        "username limit_type",
        "",
        "Clears one or all limits of a user",
        clear_user_limits,
    ),
    spec(
        BOTH,
        "list_user_limits",
        "",
        "user= global",
        "Lists limits of a user, or of all with --global",
        list_user_limits,
    ),
];

const VHOST_LIMITS: [&str; 2] = ["max-connections", "max-queues"];
const USER_LIMITS: [&str; 2] = ["max-connections", "max-channels"];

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

fn set_vhost_limits(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (vhost, text) = (call.vhost(), call.arg("definition"));
    call.banner(format!(
        "Setting vhost limits to \"{text}\" for vhost \"{vhost}\" ..."
    ));
    check_vhost(call, vhost)?;
    for (name, value) in limits(text, &VHOST_LIMITS)? {
        call.put(
            &api_path(&["vhost-limits", vhost, &name]),
            &json!({"value": value}),
        )?;
    }
    Ok(CommandOutput::Nothing)
}

fn clear_vhost_limits(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let vhost = call.vhost();
    call.banner(format!("Clearing vhost \"{vhost}\" limits ..."));
    check_vhost(call, vhost)?;
    for name in VHOST_LIMITS {
        call.send("DELETE", &api_path(&["vhost-limits", vhost, name]), None)?;
    }
    Ok(CommandOutput::Nothing)
}

/// Formats the limits of `name` as one line, or all limits as a table.
fn limits_output(rows: &[Value], kind: &str, name: Option<&str>) -> CommandOutput {
    let Some(name) = name else {
        let rows = rows
            .iter()
            .map(|row| json!({kind: row[kind], "limits": row["value"].to_string()}));
        return CommandOutput::Rows(Rows::of(&[kind, "limits"], &rows.collect::<Vec<_>>()));
    };
    let own = rows.iter().find(|row| row[kind] == name);
    let limits = own.map_or_else(|| json!({}), |row| row["value"].clone());
    CommandOutput::TextAndJson(limits.to_string(), limits)
}

fn list_vhost_limits(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let vhost = call.vhost();
    let one = (!call.is_set("global")).then_some(vhost);
    match one {
        Some(_) => call.banner(format!("Listing limits for vhost \"{vhost}\" ...")),
        None => call.banner("Listing limits for all vhosts ..."),
    }
    if one.is_some() {
        check_vhost(call, vhost)?;
    }
    let rows = call.list("/api/vhost-limits")?;
    let none = one.is_some_and(|vhost| !rows.iter().any(|row| row["vhost"] == vhost));
    match none {
        // RabbitMQ prints an empty line here, or an empty list as JSON.
        true => Ok(CommandOutput::TextAndJson(String::new(), json!([]))),
        false => Ok(limits_output(&rows, "vhost", one)),
    }
}

fn check_user(call: &Invocation, name: &str) -> Result<(), CommandFailure> {
    match call.find(&api_path(&["users", name]))? {
        Some(_) => Ok(()),
        None => Err(no_user(name)),
    }
}

fn set_user_limits(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (name, text) = (call.arg("username"), call.arg("definition"));
    call.banner(format!(
        "Setting user limits to \"{text}\" for user \"{name}\" ..."
    ));
    check_user(call, name)?;
    for (limit, value) in limits(text, &USER_LIMITS)? {
        call.put(
            &api_path(&["user-limits", name, &limit]),
            &json!({"value": value}),
        )?;
    }
    Ok(CommandOutput::Nothing)
}

fn clear_user_limits(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (name, wanted) = (call.arg("username"), call.arg("limit_type"));
    call.banner(format!(
        "Clearing \"{wanted}\" limit for user \"{name}\" ..."
    ));
    check_user(call, name)?;
    let all = wanted == "all";
    if !all && !USER_LIMITS.contains(&wanted) {
        let text =
            format!("Validation failed\n\nUnrecognised terms [<<\"{wanted}\">>] in limits\n");
        return Err(CommandFailure::error(exit::DATA, text));
    }
    for limit in USER_LIMITS
        .into_iter()
        .filter(|limit| all || *limit == wanted)
    {
        call.send("DELETE", &api_path(&["user-limits", name, limit]), None)?;
    }
    Ok(CommandOutput::Nothing)
}

fn list_user_limits(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.optional_arg("user").unwrap_or("guest");
    let one = (!call.is_set("global")).then_some(name);
    match one {
        Some(_) => call.banner(format!("Listing limits for user \"{name}\" ...")),
        None => call.banner("Listing limits for all users ..."),
    }
    if one.is_some() {
        check_user(call, name)?;
    }
    let rows = call.list("/api/user-limits")?;
    Ok(limits_output(&rows, "user", one))
}
