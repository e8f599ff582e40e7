//! Commands for vhosts.

use serde_json::{Value, json};

use super::accounts::check_vhost;
use super::call::{Invocation, no_vhost};
use super::client::api_path;
use super::listing::columns;
use super::output::{CommandFailure, CommandOutput};
use super::spec::{BOTH, CTL, CommandSpec, spec};

const OPTIONS: &str = "description= tags= default-queue-type= protected-from-deletion=";

pub static COMMANDS: &[CommandSpec] = &[
    spec(CTL, "add_vhost", "Creates a vhost", add_vhost)
        .args("vhost_name")
        .options(OPTIONS),
    spec(
        CTL,
        "delete_vhost",
        "Deletes a vhost and everything in it",
        delete_vhost,
    )
    .args("vhost_name"),
    spec(
        CTL,
        "update_vhost_metadata",
        "Updates a vhost's metadata",
        update_vhost_metadata,
    )
    .args("vhost_name")
    .options(OPTIONS),
    spec(CTL, "set_vhost_tags", "Sets a vhost's tags", set_vhost_tags).args("vhost_name tag*"),
    spec(
        CTL,
        "enable_vhost_deletion_protection",
        "Protects a vhost from deletion",
        protect,
    )
    .args("vhost_name"),
    spec(
        CTL,
        "disable_vhost_deletion_protection",
        "Removes a vhost's deletion protection",
        unprotect,
    )
    .args("vhost_name"),
    spec(
        CTL,
        "restart_vhost",
        "Has no effect: vhosts never stop",
        restart_vhost,
    ),
    spec(CTL, "trace_on", "Turns the vhost's tracing on", |call| {
        trace(call, true)
    }),
    spec(CTL, "trace_off", "Turns the vhost's tracing off", |call| {
        trace(call, false)
    }),
    spec(BOTH, "list_vhosts", "Lists vhosts", list_vhosts).args("column*"),
];

const COLUMNS: [&str; 9] = [
    "name",
    "description",
    "tags",
    "default_queue_type",
    "protected_from_deletion",
    "tracing",
    "cluster_state",
    "metadata",
    "protected",
];

/// Builds the body of a vhost `PUT` request from the command's options.
fn metadata(call: &Invocation) -> Value {
    let mut body = json!({});
    if let Some(text) = call.optional_arg("description") {
        body["description"] = json!(text);
    }
    if let Some(tags) = call.optional_arg("tags") {
        let tags = tags.split(',').map(str::trim);
        body["tags"] = tags.filter(|tag| !tag.is_empty()).collect();
    }
    if let Some(kind) = call.optional_arg("default-queue-type") {
        body["default_queue_type"] = json!(kind);
    }
    if let Some(flag) = call.optional_arg("protected-from-deletion") {
        body["protected_from_deletion"] = json!(flag);
    }
    body
}

fn add_vhost(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("vhost_name");
    call.banner(format!("Adding vhost \"{name}\" ..."));
    // As in RabbitMQ, an existing vhost is left unchanged.
    if call.find(&api_path(&["vhosts", name]))?.is_none() {
        call.put(&api_path(&["vhosts", name]), &metadata(call))?;
    }
    Ok(CommandOutput::Nothing)
}

fn delete_vhost(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("vhost_name");
    call.banner(format!("Deleting vhost \"{name}\" ..."));
    let deleted = call.send_if_found("DELETE", &api_path(&["vhosts", name]))?;
    deleted.ok_or_else(|| no_vhost(name))?;
    Ok(CommandOutput::Nothing)
}

fn update(call: &Invocation, name: &str, body: &Value) -> Result<CommandOutput, CommandFailure> {
    check_vhost(call, name)?;
    call.put(&api_path(&["vhosts", name]), body)?;
    Ok(CommandOutput::Nothing)
}

fn update_vhost_metadata(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("vhost_name");
    let body = metadata(call);
    if body.as_object().is_none_or(serde_json::Map::is_empty) {
        return Err(CommandFailure::usage(
            "not enough arguments. Specify at least one of --description, --tags, --default-queue-type, --protected-from-deletion.",
        ));
    }
    call.banner(format!("Updating metadata of vhost \"{name}\" ..."));
    update(call, name, &body)
}

fn set_vhost_tags(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (name, tags) = (call.arg("vhost_name"), call.repeated_arg("tag"));
    let shown = tags.join(", ");
    call.banner(format!(
        "Setting tags for virtual host \"{name}\" to [{shown}] ..."
    ));
    update(call, name, &json!({"tags": tags}))
}

fn protection(call: &Invocation, method: &str) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("vhost_name");
    check_vhost(call, name)?;
    let path = api_path(&["vhosts", name, "deletion", "protection"]);
    call.send(method, &path, None)?;
    Ok(CommandOutput::Nothing)
}

fn protect(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("vhost_name");
    call.banner(format!("Protecting virtual host '{name}' from deletion..."));
    protection(call, "POST")
}

fn unprotect(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("vhost_name");
    call.banner(format!(
        "Removing deletion protection from virtual host '{name}'..."
    ));
    protection(call, "DELETE")
}

fn restart_vhost(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (vhost, node) = (call.vhost(), call.node());
    call.banner(format!(
        "Trying to restart vhost '{vhost}' on node '{node}' ..."
    ));
    check_vhost(call, vhost)?;
    Ok(CommandOutput::Text(format!(
        "Vhost '{vhost}' is already running on node '{node}'"
    )))
}

fn trace(call: &Invocation, on: bool) -> Result<CommandOutput, CommandFailure> {
    let vhost = call.vhost();
    let (doing, done) = match on {
        true => ("Starting", "enabled"),
        false => ("Stopping", "disabled"),
    };
    call.banner(format!("{doing} tracing for vhost \"{vhost}\" ..."));
    update(call, vhost, &json!({"tracing": on}))?;
    Ok(CommandOutput::Text(format!(
        "Trace {done} for vhost {vhost}"
    )))
}

fn list_vhosts(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let wanted = columns(call, &COLUMNS, &["name"])?;
    call.banner("Listing vhosts ...");
    let rows = call.list("/api/vhosts?disable_stats=true")?;
    Ok(CommandOutput::rows(&wanted, rows))
}
