//! Sends operator commands to a cluster through its inter-node listener, with the cluster's secret and certificates.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use leveret::base::date_and_time;
use leveret::cluster::peer::control::{PeerRequest, PeerResponse};
use leveret::cluster::peer::{OwnIdentity, PeerLinks};
use leveret::config::Config;
use leveret::node::peer_security;
use leveret_api_types::status::ClusterStatus;

use super::ctl::align_columns;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a request to `node`, or to the configured node. Returns the response as text or JSON.
///
/// # Errors
/// The node is unreachable or refuses the request.
pub fn request_over_network(
    config: &Config,
    node: Option<String>,
    request: &PeerRequest,
    json: bool,
) -> Result<String, String> {
    let local_listener = config.cluster.listener.map(|at| at.to_string());
    let address = node
        .or_else(|| config.cluster.address.clone())
        .or(local_listener);
    let address = address.ok_or(
        "no cluster listener is configured; pass --config, or name a node with --node host:port",
    )?;
    let response = with_links(config, async |links| {
        let pending = links.control(&address, request.encode());
        match tokio::time::timeout(RESPONSE_TIMEOUT, pending).await {
            Ok(response) => response.map_err(|error| {
                format!(
                    "{address}: {error}; start that node, or name another with --node host:port"
                )
            }),
            Err(_) => Err(format!("the request to {address} timed out")),
        }
    })??;
    let response = PeerResponse::decode(&response);
    render(
        response.map_err(|_| format!("{address} sent an unexpected response"))?,
        request,
        json,
    )
}

/// Runs `work` with connections that have the cluster's secret and certificates.
///
/// # Errors
/// The certificates cannot be loaded.
pub fn with_links<T>(config: &Config, work: impl AsyncFnOnce(PeerLinks) -> T) -> Result<T, String> {
    let security = peer_security(config).map_err(|error| error.to_string())?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    Ok(runtime
        .block_on(async { work(PeerLinks::new(Arc::<OwnIdentity>::default(), security)).await }))
}

/// Renders a response as text or JSON.
///
/// # Errors
/// The response is a refusal.
pub fn render(response: PeerResponse, request: &PeerRequest, json: bool) -> Result<String, String> {
    match response {
        PeerResponse::Refused(reason) => Err(reason),
        PeerResponse::Text(text) if *request != PeerRequest::Status => Ok(format!("{text}\n")),
        other => {
            let status = other
                .into_status()
                .ok_or("the node sent an unexpected response")?;
            Ok(if json {
                format!("{}\n", json!(status))
            } else {
                tables(&status)
            })
        }
    }
}

/// The number of decisions in the table. JSON has all that the node remembers.
const DECISIONS_SHOWN: usize = 20;

/// Renders a table with a line for each of `$rows`, or nothing if there are none.
macro_rules! table {
    ($title:literal, $row:ident in $rows:expr => $($heading:literal: $cell:expr),+) => {{
        let mut lines = vec![vec![$($heading.to_owned()),+]];
        lines.extend($rows.iter().map(|$row| vec![$(ToString::to_string(&$cell)),+]));
        match lines.len() {
            1 => String::new(),
            _ => format!("{}\n  {}\n\n", $title, align_columns(&lines).join("\n  ")),
        }
    }};
}

fn sorted<T, K: Ord>(rows: &[T], key: impl Fn(&T) -> K) -> Vec<&T> {
    let mut rows = Vec::from_iter(rows);
    rows.sort_by_key(|row| key(row));
    rows
}

/// Returns a text with its control characters made visible.
fn text(raw: &str) -> String {
    let visible = |character: char| match character.is_control() {
        true => character.escape_default().to_string(),
        false => character.to_string(),
    };
    raw.chars().map(visible).collect()
}

fn size(bytes: u64) -> String {
    match bytes >> 30 {
        0 => format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20)),
        _ => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
    }
}

/// Returns a figure with its unit, or nothing if it is unknown.
fn figure(value: Option<impl std::fmt::Display>, unit: &str) -> String {
    value.map_or_else(String::new, |value| format!("{value}{unit}"))
}

#[rustfmt::skip]
fn tables(status: &ClusterStatus) -> String {
    let node = |id: u64| {
        let known = status.nodes.iter().find(|node| node.id == id && !node.name.is_empty());
        known.map_or_else(|| format!("#{id}"), |node| node.name.clone())
    };
    let nodes = |ids: &[u64]| Vec::from_iter(ids.iter().copied().map(node)).join(",");
    let decisions = sorted(&status.decisions, |row| row.time);
    [
        table!("Nodes", row in sorted(&status.nodes, |row| row.id) => "id": row.id, "name": text(&row.name), "address": text(&row.address),
            "state": text(&row.state), "status": text(if row.here == "away" { "unreachable" } else { row.here.as_str() })),
        table!("Zones and roles", row in sorted(&status.zones, |row| row.node) =>
            "node": node(row.node), "zone": text(row.zone.as_deref().unwrap_or_default()), "role": text(&row.role)),
        table!("Settings for zones", row in status.zoning =>
            "quorum": text(&row.quorum), "main zone": text(row.main_zone.as_deref().unwrap_or("-"))),
        table!("Home zones of the broker sets", row in sorted(&status.homes, |row| row.set) => "set": row.set, "zone": text(&row.zone)),
        table!("Broker sets", row in sorted(&status.sets, |row| row.id) =>
            "id": row.id, "members": nodes(&row.members), "preferred leader": node(row.leader_should_be), "queues": row.queues),
        table!("Replicas (set 0 is the topology)", row in sorted(&status.replicas, |row| row.set) => "set": row.set, "node": node(row.node),
            "role": text(&row.role), "term": row.term, "last entry": row.last_entry, "committed": row.committed, "applied": row.applied,
            // A follower would only repeat its leader's list.
            "voters and learners": if row.role == "follower" { String::new() } else { nodes(&row.group) }),
        table!("Replicas that are catching up", row in sorted(&status.snapshots, |row| row.set) =>
            "set": row.set, "leader": node(row.leader), "node": node(row.node), "done": format!("{} %", row.percent),
            "sent": size(row.sent_bytes), "remaining": figure(row.remaining_seconds, " s")),
        table!("Queues in more than one broker set", row in status.queues =>
            "vhost": text(&row.vhost), "name": text(&row.name), "parts": text(&row.parts)),
        table!("Moving queues", row in status.moves => "vhost": text(&row.vhost), "name": text(&row.name),
            "from": row.from, "to": row.to, "copied": size(row.copied_bytes), "size": size(row.total_bytes)),
        table!("Pinned queues", row in status.pins => "vhost": text(&row.vhost), "name": text(&row.name), "parts": text(&row.parts)),
        table!("Scheduling", row in status.balance =>
            "mode": text(row.mode.as_deref().unwrap_or("unknown")), "why it waits": text(row.waiting.as_deref().unwrap_or("-"))),
        table!("Load of the broker sets", row in sorted(&status.loads, |row| row.set) =>
            "set": row.set, "state": text(if row.state == "no_quorum" { "unavailable" } else { row.state.as_str() }),
            "utilisation": figure(row.utilisation, " %"), "rate": figure(row.rate, "/s"),
            "commit time": figure(row.commit_micros.map(|micros| format!("{:.1}", micros as f64 / 1e3)), " ms"),
            "messages": row.message_bytes.map(size).unwrap_or_default(), "log": row.log_bytes.map(size).unwrap_or_default(),
            "disk used": figure(row.disk_used, " %")),
        table!("Load of the nodes", row in sorted(&status.resources, |row| row.node) => "node": node(row.node),
            "cpu": format!("{} %", row.cpu), "disk used": format!("{} %", row.disk_used), "disk headroom": size(row.disk_headroom)),
        table!("Recent decisions", row in decisions[decisions.len().saturating_sub(DECISIONS_SHOWN)..] =>
            "time (UTC)": date_and_time(row.time / 1000), "decision": text(&row.text)),
    ].concat()
}

#[cfg(test)]
mod test {
    use serde_json::Value;

    use super::*;

    fn rendered(status: Value, json: bool) -> String {
        let response = PeerResponse::Status(serde_json::from_value(status).unwrap());
        render(response, &PeerRequest::Status, json).unwrap()
    }

    fn words(status: Value) -> String {
        Vec::from_iter(rendered(status, false).split_whitespace()).join(" ")
    }

    #[test]
    fn a_status_is_shown_as_tables_with_aligned_columns() {
        let status = json!({"nodes": [{"id": 1, "name": "n@a", "address": "a:1", "state": "active", "here": "away"}]});
        let expected = "Nodes\n  id  name  address  state   status\n  1   n@a   a:1      active  unreachable\n\n";
        assert_eq!(rendered(status, false), expected);
    }

    #[test]
    fn the_tables_name_nodes_and_number_only_those_that_have_left() {
        let replica = |node, role| json!({"set": 1, "node": node, "role": role, "term": 3, "applied": 9, "group": [1, 2, 3]});
        let words = words(json!({
            "nodes": [{"id": 1, "name": "n@a"}, {"id": 2, "name": "n@b"}],
            "sets": [{"id": 1, "members": [1, 2], "leader_should_be": 2, "queues": 14}],
            "replicas": [replica(2, "leader"), replica(1, "follower")],
        }));
        assert!(
            words.contains("preferred leader queues 1 n@a,n@b n@b 14"),
            "{words}"
        );
        assert!(
            words.ends_with("1 n@b leader 3 0 0 9 n@a,n@b,#3 1 n@a follower 3 0 0 9"),
            "{words}"
        );
    }

    #[test]
    fn a_status_as_json_has_every_part() {
        let status = json!({
            "nodes": [{"id": 1, "name": "7", "address": "a:1", "state": "active", "here": "away"}],
            "zones": [{"node": 1, "zone": "2", "role": "access"}],
            "sets": [{"id": 1, "members": [1, 2, 3], "leader_should_be": 2, "queues": 14}],
            "replicas": [{"set": 1, "node": 2, "role": "leader", "term": 3, "last_entry": 10, "committed": 10, "applied": 9,
                          "group": [1, 2, 3], "voters": [1, 2], "settled": true}],
            "queues": [{"vhost": "/", "name": "12", "parts": "1 active, 2 draining"}],
            "snapshots": [], "moves": [], "pins": [], "balance": null, "loads": [], "resources": [], "decisions": [],
            "zoning": null, "homes": [],
        });
        assert_eq!(rendered(status.clone(), true), format!("{status}\n"));
    }

    #[test]
    fn figures_have_units_and_control_characters_are_visible() {
        let words = words(json!({
            "balance": {"mode": "on"},
            "loads": [
                {"set": 1, "state": "normal", "utilisation": 71, "rate": 900, "commit_micros": 1500, "message_bytes": 1 << 20,
                 "log_bytes": 2_u64 << 30, "disk_used": 40},
                {"set": 2, "state": "no_quorum", "disk_used": 9},
            ],
            "pins": [{"vhost": "/", "name": "a\tb\n", "parts": "1 active"}],
            "decisions": [{"time": 86_400_000, "text": "the controller is moving"}],
        }));
        for expected in [
            r"/ a\tb\n 1 active",
            "mode why it waits on -",
            "1 normal 71 % 900/s 1.5 ms 1.0 MiB 2.0 GiB 40 % 2 unavailable 9 %",
            "decision 1970-01-02",
        ] {
            assert!(words.contains(expected), "{words}");
        }
    }
}
