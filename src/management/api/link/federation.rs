//! Federation links: their status in the whole cluster, and restarts.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::api::node::node_query::NodeQuery;
use crate::api::node::peers;
use crate::api::{Api, Context, HandlerResult};
use leveret_base::date_and_time;
use leveret_federation::{LinkKind, LinkState, LinkView, defined_links};

/// Lists the links, or with `/state/down` those that are neither starting nor running.
pub async fn list_all(context: &Context) -> HandlerResult {
    let mut rows = peers::query_rows(context, &NodeQuery::FederationLinks).await;
    // For a moment during a handover, two nodes may list a link or none.
    let mut listed = BTreeSet::new();
    rows.retain(|row| listed.insert(row["id"].to_string()));
    let defined = context.read_topology(defined_links);
    let starting = defined
        .values()
        .map(|link| row(&context.api, &LinkView::starting(link)));
    rows.extend(starting.filter(|row| !listed.contains(&row["id"].to_string())));
    let only_down = context.path().ends_with(&["state", "down"]);
    rows.retain(|row| {
        let vhost = row["vhost"].as_str().unwrap_or_default();
        context.lists_vhost(vhost) && (!only_down || row["status"] == "error")
    });
    context.list_response(rows)
}

/// Restarts a link on whichever node runs it now.
pub async fn restart(context: &Context, vhost: &str, id: &str) -> HandlerResult {
    let request = NodeQuery::RestartFederationLink {
        vhost: vhost.to_owned(),
        id: id.to_owned(),
    };
    peers::restart_link(context, &request).await
}

/// Returns the status of the links on this node.
pub fn local_rows(api: &Api) -> Value {
    api.federation
        .all()
        .iter()
        .map(|view| row(api, view))
        .collect()
}

fn row(api: &Api, view: &LinkView) -> Value {
    let (key, progress) = (&view.definition.key, &view.progress);
    let mut row = json!({
        "node": api.names.node,
        "type": key.kind.name(),
        "vhost": key.vhost,
        "upstream": key.upstream,
        "id": key.id(),
        "uri": view.uri(),
        "timestamp": date_and_time(progress.since.0 / 1000),
        "status": progress.state.name(),
        "lag": progress.lag,
        "forwarded": progress.forwarded,
    });
    row[key.kind.name()] = json!(key.name);
    row[format!("upstream_{}", key.kind.name())] = json!(key.upstream_name);
    if key.kind == LinkKind::Queue {
        row["consumer_tag"] = json!(view.definition.upstream.consumer_tag);
    }
    match &progress.state {
        LinkState::Error(error) => row["error"] = json!(error),
        LinkState::Running => {
            let name = view.definition.connection_name();
            row["local_connection"] = json!(name);
            let channel = format!("{name} (1)");
            row["local_channel"] = json!({"name": channel, "number": 1, "node": api.names.node, "vhost": key.vhost, "state": "running"});
        }
        LinkState::Starting => {}
    }
    if let Some(warning) = view.warning() {
        row["warning"] = json!(warning);
    }
    row
}
