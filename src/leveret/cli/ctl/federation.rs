//! Commands that list and restart federation links.

use leveret_api_types::rows::FederationLinkRow;

use super::call::Invocation;
use super::client::api_path;
use super::listing::derive_columns;
use super::output::{CommandFailure, CommandOutput};
use super::spec::{BOTH, CTL, CommandSpec, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        BOTH,
        "federation_status",
        "Lists the federation links of the cluster and their status",
        federation_status,
    )
    .options("only-down"),
    spec(
        CTL,
        "restart_federation_link",
        "Restarts a federation link",
        restart_link,
    )
    .args("link_id"),
];

const COLUMNS: [&str; 16] = [
    "queue",
    "exchange",
    "upstream_queue",
    "upstream_exchange",
    "type",
    "vhost",
    "upstream",
    "id",
    "status",
    "local_connection",
    "uri",
    "last_changed",
    "error",
    "node",
    "lag",
    "warning",
];

fn federation_status(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (which, path) = match call.is_set("only-down") {
        true => (
            "federation links which are down",
            "/api/federation-links/state/down",
        ),
        false => ("federation links", "/api/federation-links"),
    };
    call.banner(format!("Listing {which} on node {}...", call.node()));
    let rows = derive_columns(call, path, |link: FederationLinkRow, row| {
        row["last_changed"] = link.timestamp.into();
    })?;
    Ok(CommandOutput::rows(&COLUMNS, rows))
}

fn restart_link(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let id = call.arg("link_id");
    call.banner(format!(
        "Restarting federation link {id} on node {}",
        call.node()
    ));
    let links: Vec<FederationLinkRow> = call.get_as("/api/federation-links")?;
    let link = links.iter().find(|link| link.id == id);
    let link =
        link.ok_or_else(|| CommandFailure::unavailable("Link with the given ID was not found"))?;
    let (vhost, node) = (link.vhost.as_str(), link.node.as_str());
    let path = api_path(&["federation-links", "vhost", vhost, id, node, "restart"]);
    call.send("DELETE", &path, None)?;
    Ok(CommandOutput::Nothing)
}
