//! Federation links: their status in the whole cluster, and restarts.

use std::collections::BTreeSet;

use serde_json::json;

use crate::api::node::node_query::{FederationLinkRestart, FederationLinksQuery};
use crate::api::node::peers;
use crate::api::{Api, Context, HandlerResult};
use leveret_api_types::rows::FederationLinkRow;
use leveret_base::date_and_time;
use leveret_federation::{LinkKind, LinkState, LinkView, defined_links};

/// Lists the links, or with `/state/down` those that are neither starting nor running.
pub async fn list_all(context: &Context) -> HandlerResult {
    let mut rows = peers::ask_rows(context, FederationLinksQuery {}).await;
    // For a moment during a handover, two nodes may list a link or none.
    let mut listed = BTreeSet::new();
    rows.retain(|row| listed.insert(row.id.clone()));
    let defined = context.read_topology(defined_links);
    let starting = defined
        .values()
        .map(|link| row(&context.api, &LinkView::starting(link)));
    rows.extend(starting.filter(|row| !listed.contains(&row.id)));
    let only_down = context.path().ends_with(&["state", "down"]);
    rows.retain(|row| context.lists_vhost(&row.vhost) && (!only_down || row.status == "error"));
    context.list_response(rows.iter().map(|row| json!(row)).collect())
}

/// Restarts a link on whichever node runs it now.
pub async fn restart(context: &Context, vhost: &str, id: &str) -> HandlerResult {
    let request = FederationLinkRestart {
        vhost: vhost.to_owned(),
        id: id.to_owned(),
    };
    peers::restart_link(context, request).await
}

/// Returns the status of the links on this node.
pub fn local_rows(api: &Api) -> Vec<FederationLinkRow> {
    let views = api.federation.all();
    views.iter().map(|view| row(api, view)).collect()
}

fn row(api: &Api, view: &LinkView) -> FederationLinkRow {
    let (key, progress) = (&view.definition.key, &view.progress);
    let if_kind = |kind: LinkKind, text: &str| (key.kind == kind).then(|| text.to_owned());
    let connection =
        (progress.state == LinkState::Running).then(|| view.definition.connection_name());
    let channel = |connection: &str| {
        let name = format!("{connection} (1)");
        json!({"name": name, "number": 1, "node": api.names.node, "vhost": key.vhost, "state": "running"})
    };
    FederationLinkRow {
        id: key.id(),
        node: api.names.node.clone(),
        vhost: key.vhost.clone(),
        r#type: key.kind.name().to_owned(),
        upstream: key.upstream.clone(),
        uri: view.uri().to_owned(),
        status: progress.state.name().to_owned(),
        timestamp: date_and_time(progress.since.0 / 1000),
        forwarded: progress.forwarded,
        lag: progress.lag,
        exchange: if_kind(LinkKind::Exchange, &key.name),
        upstream_exchange: if_kind(LinkKind::Exchange, &key.upstream_name),
        queue: if_kind(LinkKind::Queue, &key.name),
        upstream_queue: if_kind(LinkKind::Queue, &key.upstream_name),
        consumer_tag: if_kind(LinkKind::Queue, &view.definition.upstream.consumer_tag),
        local_channel: connection.as_deref().map(channel),
        local_connection: connection,
        error: match &progress.state {
            LinkState::Error(error) => Some(error.clone()),
            LinkState::Starting | LinkState::Running => None,
        },
        warning: view.warning().map(str::to_owned),
    }
}
