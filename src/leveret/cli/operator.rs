//! Sends operator commands to a cluster through its inter-node listener, with the cluster's secret and certificates.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use leveret::base::date_and_time;
use leveret::cluster::peer::control::{PeerRequest, PeerResponse};
use leveret::cluster::peer::{OwnIdentity, PeerLinks};
use leveret::cluster::unescape_status_field;
use leveret::config::Config;
use leveret::node::peer_security;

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
    match PeerResponse::decode(&response) {
        Ok(PeerResponse::Text(text)) => Ok(render(&text, request, json)),
        Ok(PeerResponse::Refused(reason)) => Err(reason),
        _ => Err(format!("{address} sent an unexpected response")),
    }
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
#[must_use]
pub fn render(text: &str, request: &PeerRequest, json: bool) -> String {
    match request {
        _ if json => format!("{}\n", as_json(text)),
        PeerRequest::Status => table(text),
        _ => format!("{text}\n"),
    }
}

/// The number of decisions in the table. JSON has all that the node remembers.
const DECISIONS_SHOWN: usize = 20;

/// The kinds of status lines, with their titles and the names of their fields in JSON.
const SECTIONS: [(&str, &str, &[&str]); 14] = [
    ("node", "Nodes", &["id", "name", "address", "state", "here"]),
    ("zone", "Zones and roles", &["node", "zone", "role"]),
    ("zoning", "Settings for zones", &["quorum", "main zone"]),
    ("home", "Home zones of the broker sets", &["set", "zone"]),
    (
        "set",
        "Broker sets",
        &["id", "members", "leader should be", "queues"],
    ),
    (
        "replica",
        "Replicas (set 0 is the topology)",
        &[
            "set",
            "node",
            "role",
            "term",
            "last entry",
            "committed",
            "applied",
            "group",
        ],
    ),
    (
        "snapshot",
        "Replicas that are catching up",
        &[
            "set",
            "leader",
            "node",
            "percent",
            "sent bytes",
            "remaining seconds",
        ],
    ),
    (
        "queue",
        "Queues in more than one broker set",
        &["vhost", "name", "parts"],
    ),
    (
        "move",
        "Moving queues",
        &["vhost", "name", "from", "to", "copied bytes", "total bytes"],
    ),
    ("pin", "Pinned queues", &["vhost", "name", "parts"]),
    ("balance", "Scheduling", &["mode", "waiting"]),
    (
        "load",
        "Load of the broker sets",
        &[
            "set",
            "state",
            "utilisation",
            "rate",
            "commit micros",
            "message bytes",
            "log bytes",
            "disk used",
        ],
    ),
    (
        "resource",
        "Load of the nodes",
        &["node", "cpu", "disk used", "disk headroom"],
    ),
    ("decision", "Recent decisions", &["time", "text"]),
];

/// The fields of each line of one kind.
fn rows<'a>(lines: &'a str, kind: &str) -> Vec<Vec<&'a str>> {
    let rows = lines.lines().filter_map(|line| {
        let fields = line.strip_prefix(kind)?.strip_prefix('\t')?;
        Some(fields.split('\t').collect())
    });
    rows.collect()
}

/// Converts status lines to JSON, with one array of objects per kind of line and one object each for `balance` and `zoning`.
/// Numbers and ID lists get their JSON types.
fn as_json(lines: &str) -> Value {
    let mut all = serde_json::Map::new();
    for (kind, _, names) in SECTIONS {
        let object = |row: &Vec<&str>| {
            let fields = names.iter().zip(row);
            let named =
                fields.map(|(name, field)| (name.replace(' ', "_"), json_field(name, field)));
            Value::Object(named.collect())
        };
        let mut list: Vec<Value> = rows(lines, kind).iter().map(object).collect();
        match kind {
            "balance" | "zoning" => all.insert(kind.to_owned(), list.pop().unwrap_or_default()),
            _ => all.insert(format!("{kind}s"), Value::Array(list)),
        };
    }
    Value::Object(all)
}

fn json_field(name: &str, field: &str) -> Value {
    let number = |text: &str| text.parse::<u64>().map(Value::from);
    match name {
        "members" | "group" => {
            let ids: Result<Vec<Value>, _> = field.split(',').map(number).collect();
            ids.map_or(Value::Null, Value::Array)
        }
        "name" | "vhost" | "address" | "parts" | "text" => unescape_status_field(field).into(),
        _ if field.is_empty() => Value::Null,
        "zone" | "main zone" => field.into(),
        _ => number(field).unwrap_or_else(|_| field.into()),
    }
}

/// Returns the heading of a table column, given the field's name in JSON.
fn heading(name: &str) -> &str {
    match name {
        "here" => "status",
        "leader should be" => "preferred leader",
        "group" => "voters and learners",
        "commit micros" => "commit time",
        "message bytes" => "messages",
        "log bytes" => "log",
        "copied bytes" => "copied",
        "total bytes" => "size",
        "percent" => "done",
        "sent bytes" => "sent",
        "remaining seconds" => "remaining",
        "time" => "time (UTC)",
        "text" => "decision",
        "waiting" => "why it waits",
        _ => name,
    }
}

/// Returns a figure with its unit, or a text with its control characters made visible.
fn cell_text(name: &str, field: &str) -> String {
    match (name, field.parse::<u64>()) {
        ("utilisation" | "cpu" | "disk used" | "percent", Ok(percent)) => format!("{percent} %"),
        ("rate", Ok(rate)) => format!("{rate}/s"),
        ("commit micros", Ok(micros)) => format!("{:.1} ms", micros as f64 / 1e3),
        (
            "message bytes" | "log bytes" | "copied bytes" | "total bytes" | "sent bytes"
            | "disk headroom",
            Ok(bytes),
        ) => match bytes >> 30 {
            0 => format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20)),
            _ => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
        },
        ("remaining seconds", Ok(seconds)) => format!("{seconds} s"),
        ("time", Ok(millis)) => date_and_time(millis / 1000),
        ("here", _) if field == "away" => "unreachable".to_owned(),
        ("state", _) if field == "no_quorum" => "unavailable".to_owned(),
        ("mode", _) if field.is_empty() => "unknown".to_owned(),
        ("waiting" | "main zone", _) if field.is_empty() => "-".to_owned(),
        _ => {
            let visible = |character: char| match character.is_control() {
                true => character.escape_default().to_string(),
                false => character.to_string(),
            };
            unescape_status_field(field).chars().map(visible).collect()
        }
    }
}

/// Returns a row as the table shows it, with node names in place of node ids.
fn cells(names: &[&str], row: &[&str], nodes: &[Vec<&str>]) -> Vec<String> {
    let node_name = |id: &str| match nodes.iter().find(|node| node[0] == id).map(Vec::as_slice) {
        Some([_, name, ..]) if !name.is_empty() => (*name).to_owned(),
        _ => format!("#{id}"),
    };
    let cell = |(name, field): (&&str, &&str)| match *name {
        // A follower would only repeat its leader's list.
        "group" if row.get(2) == Some(&"follower") => String::new(),
        "members" | "leader should be" | "leader" | "node" | "group" => {
            let ids = field.split(',').filter(|id| !id.is_empty());
            ids.map(node_name).collect::<Vec<_>>().join(",")
        }
        _ => cell_text(name, field),
    };
    names.iter().zip(row).map(cell).collect()
}

fn table(lines: &str) -> String {
    let (mut out, nodes) = (String::new(), rows(lines, "node"));
    for (kind, title, names) in SECTIONS {
        let mut rows = rows(lines, kind);
        if rows.is_empty() {
            continue;
        }
        let number = |row: &Vec<&str>| row[0].parse::<u64>().unwrap_or(u64::MAX);
        rows.sort_by_key(|row| number(row));
        if kind == "decision" {
            rows.drain(..rows.len().saturating_sub(DECISIONS_SHOWN));
        }
        let mut rows: Vec<_> = rows.iter().map(|row| cells(names, row, &nodes)).collect();
        rows.insert(
            0,
            names.iter().map(|name| heading(name).to_owned()).collect(),
        );
        out += &format!("{title}\n");
        let column_width = |at: usize| {
            let column = rows.iter().filter_map(|row| row.get(at));
            column.map(|text| text.chars().count()).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..names.len()).map(column_width).collect();
        for row in &rows {
            out += " ";
            for (field, width) in row.iter().zip(&widths) {
                out += &format!(" {field:<width$} ");
            }
            out.truncate(out.trim_end().len());
            out += "\n";
        }
        out += "\n";
    }
    out
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_status_is_shown_as_tables_with_aligned_columns() {
        let lines = "replica\t1\t2\tleader\t3\t10\t10\t9\nset\t1\t1,2,3\t2\t14\nnode\t1\tn@a\ta:1\tactive\tup\n";
        let rendered = table(lines);
        assert!(rendered.starts_with(
            "Nodes\n  id  name  address  state   status\n  1   n@a   a:1      active  up\n"
        ));
        assert!(rendered.contains("Broker sets\n") && rendered.contains("Replicas"));
        assert!(!rendered.contains("Queues in more"));
    }

    #[test]
    fn an_unreachable_node_keeps_its_released_value_in_json() {
        let lines = "node\t1\tn@a\ta:1\tactive\taway\n";
        assert!(table(lines).contains("active  unreachable\n"));
        assert_eq!(as_json(lines)["nodes"][0]["here"], "away");
    }

    #[test]
    fn the_tables_name_nodes_and_number_only_those_that_have_left() {
        let lines = "node\t1\tn@a\ta:1\tactive\tup\nnode\t2\tn@b\tb:1\tactive\tup\nset\t1\t1,2\t2\t14\n\
                     replica\t1\t2\tleader\t3\t10\t10\t9\t1,2,3\nreplica\t1\t1\tfollower\t3\t10\t10\t9\t1,2,3\n";
        let rendered = table(lines)
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        assert!(
            rendered.contains("preferred leader queues 1 n@a,n@b n@b 14"),
            "{rendered}"
        );
        let replicas = "1 n@b leader 3 10 10 9 n@a,n@b,#3 1 n@a follower 3 10 10 9";
        assert!(rendered.ends_with(replicas), "{rendered}");
    }

    #[test]
    fn a_status_as_json_has_typed_fields_under_the_names_of_the_columns() {
        let lines = "replica\t1\t2\tleader\t3\t10\t10\t9\t1,2,3\nset\t1\t1,2,3\t2\t14\n\
                     node\t1\t7\ta:1\tactive\tup\nzone\t1\t2\taccess\nqueue\t/\t12\t1 active, 2 draining\n";
        assert_eq!(
            as_json(lines),
            serde_json::json!({
                "nodes": [{"id": 1, "name": "7", "address": "a:1", "state": "active", "here": "up"}],
                "zones": [{"node": 1, "zone": "2", "role": "access"}],
                "sets": [{"id": 1, "members": [1, 2, 3], "leader_should_be": 2, "queues": 14}],
                "replicas": [{"set": 1, "node": 2, "role": "leader", "term": 3, "last_entry": 10,
                              "committed": 10, "applied": 9, "group": [1, 2, 3]}],
                "queues": [{"vhost": "/", "name": "12", "parts": "1 active, 2 draining"}],
                "snapshots": [], "moves": [], "pins": [], "balance": null, "loads": [], "resources": [], "decisions": [],
                "zoning": null, "homes": [],
            })
        );
    }

    #[test]
    fn load_has_units_in_the_table_and_a_name_keeps_its_control_characters_in_json() {
        let lines = "balance\ton\t\nload\t1\tnormal\t71\t900\t1500\t1048576\t2147483648\t40\nload\t2\tunavailable\t\t\t\t\t\t9\n\
                     pin\t/\ta\u{10}09b\u{10}0a\t1 active\ndecision\t86400000\tthe controller is moving\n";
        let words = table(lines)
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        for expected in [
            r"/ a\tb\n 1 active",
            "mode why it waits on -",
            "1 normal 71 % 900/s 1.5 ms 1.0 MiB 2.0 GiB 40 % 2 unavailable 9 %",
            "decision 1970-01-02",
        ] {
            assert!(words.contains(expected), "{words}");
        }
        let json = as_json(lines);
        assert_eq!(json["pins"][0]["name"], "a\tb\n");
        assert_eq!(
            json["balance"],
            serde_json::json!({"mode": "on", "waiting": null})
        );
        assert_eq!(json["loads"][0]["commit_micros"], 1500);
        assert_eq!(json["loads"][1].get("rate"), Some(&Value::Null));
    }
}
