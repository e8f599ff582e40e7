//! Sends operator commands to a cluster through its inter-node listener, with the cluster's secret and certificates.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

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

/// The parts of a status, with their titles and columns. A column is a field, and perhaps `:` and another heading.
#[rustfmt::skip]
const SECTIONS: [(&str, &str, &str); 14] = [
    ("nodes", "Nodes", "id,name,address,state,here:status"),
    ("zones", "Zones and roles", "node,zone,role"),
    ("zoning", "Settings for zones", "quorum,main_zone"),
    ("homes", "Home zones of the broker sets", "set,zone"),
    ("sets", "Broker sets", "id,members,leader_should_be:preferred leader,queues"),
    ("replicas", "Replicas (set 0 is the topology)", "set,node,role,term,last_entry,committed,applied,group:voters and learners"),
    ("snapshots", "Replicas that are catching up", "set,leader,node,percent:done,sent_bytes:sent,remaining_seconds:remaining"),
    ("queues", "Queues in more than one broker set", "vhost,name,parts"),
    ("moves", "Moving queues", "vhost,name,from,to,copied_bytes:copied,total_bytes:size"),
    ("pins", "Pinned queues", "vhost,name,parts"),
    ("balance", "Scheduling", "mode,waiting:why it waits"),
    ("loads", "Load of the broker sets",
        "set,state,utilisation,rate,commit_micros:commit time,message_bytes:messages,log_bytes:log,disk_used"),
    ("resources", "Load of the nodes", "node,cpu,disk_used,disk_headroom"),
    ("decisions", "Recent decisions", "time:time (UTC),text:decision"),
];

fn node_name(status: &ClusterStatus, id: &Value) -> String {
    let node = status
        .nodes
        .iter()
        .find(|node| *id == node.id && !node.name.is_empty());
    node.map_or_else(|| format!("#{id}"), |node| node.name.clone())
}

/// Returns a figure with its unit, a node's name, or a text with its control characters made visible.
fn cell(status: &ClusterStatus, row: &Value, field: &str) -> String {
    let value = &row[field];
    match (field, value, value.as_u64()) {
        // A follower would only repeat its leader's list.
        ("group", ..) if row["role"] == "follower" => String::new(),
        (_, Value::Array(ids), _) => {
            Vec::from_iter(ids.iter().map(|id| node_name(status, id))).join(",")
        }
        ("leader_should_be" | "leader" | "node", ..) => node_name(status, value),
        ("utilisation" | "cpu" | "disk_used" | "percent", _, Some(percent)) => {
            format!("{percent} %")
        }
        ("rate", _, Some(rate)) => format!("{rate}/s"),
        ("commit_micros", _, Some(micros)) => format!("{:.1} ms", micros as f64 / 1e3),
        (.., Some(bytes)) if field.ends_with("_bytes") || field == "disk_headroom" => {
            match bytes >> 30 {
                0 => format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20)),
                _ => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
            }
        }
        ("remaining_seconds", _, Some(seconds)) => format!("{seconds} s"),
        ("time", _, Some(millis)) => date_and_time(millis / 1000),
        (.., Some(number)) => number.to_string(),
        ("here", ..) if value == "away" => "unreachable".to_owned(),
        ("state", ..) if value == "no_quorum" => "unavailable".to_owned(),
        ("mode", Value::Null, _) => "unknown".to_owned(),
        ("waiting" | "main_zone", Value::Null, _) => "-".to_owned(),
        _ => {
            let visible = |character: char| match character.is_control() {
                true => character.escape_default().to_string(),
                false => character.to_string(),
            };
            value
                .as_str()
                .unwrap_or_default()
                .chars()
                .map(visible)
                .collect()
        }
    }
}

fn tables(status: &ClusterStatus) -> String {
    let (mut out, parts) = (String::new(), json!(status));
    for (part, title, columns) in SECTIONS {
        let columns = Vec::from_iter(
            columns
                .split(',')
                .map(|column| column.split_once(':').unwrap_or((column, column))),
        );
        let mut rows = match &parts[part] {
            Value::Array(rows) if !rows.is_empty() => Vec::from_iter(rows),
            row @ Value::Object(_) => vec![row],
            _ => continue,
        };
        rows.sort_by_key(|row| row[columns[0].0].as_u64());
        if part == "decisions" {
            rows.drain(..rows.len().saturating_sub(DECISIONS_SHOWN));
        }
        let cells =
            |row: &Value| Vec::from_iter(columns.iter().map(|(field, _)| cell(status, row, field)));
        let headings = Vec::from_iter(columns.iter().map(|(_, heading)| heading.replace('_', " ")));
        let rows = Vec::from_iter([headings].into_iter().chain(rows.into_iter().map(cells)));
        out += &format!("{title}\n");
        for line in align_columns(&rows) {
            out += &format!("  {line}\n");
        }
        out += "\n";
    }
    out
}

#[cfg(test)]
mod test {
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
