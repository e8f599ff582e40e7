//! Commands that list, restart and delete shovels.

use serde_json::Value;

use super::call::Invocation;
use super::client::api_path;
use super::output::{CommandFailure, CommandOutput, exit};
use super::spec::{BOTH, CTL, CommandSpec, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        BOTH,
        "shovel_status",
        "Lists the shovels of all vhosts and their status",
        shovel_status,
    ),
    spec(CTL, "restart_shovel", "Restarts a shovel", restart_shovel).args("name"),
    spec(CTL, "delete_shovel", "Deletes a shovel", delete_shovel)
        .args("name")
        .options("force"),
];

/// Each column of the tool, with the API field that it comes from.
const COLUMNS: [(&str, &str); 20] = [
    ("name", "name"),
    ("vhost", "vhost"),
    ("type", "type"),
    ("state", "state"),
    ("node", "node"),
    ("last_changed", "timestamp"),
    ("source", "src_uri"),
    ("source_protocol", "src_protocol"),
    ("source_queue", "src_queue"),
    ("source_exchange", "src_exchange"),
    ("source_exchange_key", "src_exchange_key"),
    ("destination", "dest_uri"),
    ("destination_protocol", "dest_protocol"),
    ("destination_queue", "dest_queue"),
    ("destination_exchange", "dest_exchange"),
    ("destination_exchange_key", "dest_exchange_key"),
    ("remaining", "remaining"),
    ("forwarded", "forwarded"),
    ("termination_reason", "reason"),
    ("warning", "warning"),
];

fn shovel_status(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!("Shovel status on node {}", call.node()));
    let rows = call.list("/api/shovels")?;
    let renamed = rows
        .iter()
        .map(|row| Value::from_iter(COLUMNS.map(|(column, field)| (column, row[field].clone()))));
    let columns = COLUMNS.map(|(column, _)| column);
    Ok(CommandOutput::rows(&columns, renamed))
}

/// Sends a `DELETE` request for a shovel, and fails if the shovel does not exist.
fn send_delete(call: &Invocation, path: &str) -> Result<CommandOutput, CommandFailure> {
    if call.send_if_found("DELETE", path)?.is_some() {
        return Ok(CommandOutput::Nothing);
    }
    let (node, vhost) = (call.node(), call.vhost());
    let text = format!(
        "Shovel with the given name was not found on the target node '{node}' and / or virtual host '{vhost}'"
    );
    Err(CommandFailure::error(exit::DATA, text))
}

fn restart_shovel(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (vhost, name) = (call.vhost(), call.arg("name"));
    call.banner(format!(
        "Restarting dynamic Shovel {name} in vhost {vhost} ..."
    ));
    send_delete(
        call,
        &api_path(&["shovels", "vhost", vhost, name, "restart"]),
    )
}

fn delete_shovel(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (vhost, name) = (call.vhost(), call.arg("name"));
    call.banner(format!("Deleting shovel {name} in vhost {vhost}"));
    send_delete(call, &api_path(&["shovels", "vhost", vhost, name]))
}
