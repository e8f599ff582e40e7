//! Commands that list queues, exchanges, bindings, connections, channels and consumers, with selectable columns.

use leveret_api_types::overview::LoginAttempts;
use leveret_api_types::rows::{
    BindingRow, ChannelRow, ConnectionRow, ConsumerRow, NodeRow, QueueRow,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::accounts::check_vhost;
use super::call::{Invocation, decode_body};
use super::client::api_path;
use super::output::{CommandFailure, CommandOutput};
use super::spec::{BOTH, CommandSpec, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(BOTH, "list_queues", "Lists queues of a vhost", list)
        .args("column*")
        .options("online offline local"),
    spec(
        BOTH,
        "list_unresponsive_queues",
        "Lists queues that do not respond",
        list,
    )
    .args("column*")
    .options("all local queue-timeout="),
    spec(BOTH, "list_exchanges", "Lists exchanges of a vhost", list).args("column*"),
    spec(BOTH, "list_bindings", "Lists bindings of a vhost", list).args("column*"),
    spec(BOTH, "list_connections", "Lists client connections", list).args("column*"),
    spec(
        BOTH,
        "list_mqtt_connections",
        "Lists MQTT connections",
        list,
    )
    .args("column*"),
    spec(
        BOTH,
        "list_web_mqtt_connections",
        "Lists Web MQTT connections",
        list,
    )
    .args("column*"),
    spec(
        BOTH,
        "list_stomp_connections",
        "Lists STOMP and Web STOMP connections",
        list,
    )
    .args("column*"),
    spec(BOTH, "list_channels", "Lists channels", list).args("column*"),
    spec(BOTH, "list_consumers", "Lists consumers of a vhost", list).args("column*"),
    spec(
        BOTH,
        "list_node_auth_attempt_stats",
        "Counts logins",
        list_auth_attempts,
    )
    .options("by-source"),
];

/// Returns the requested columns, or the command's default columns.
///
/// # Errors
/// A column is unknown.
pub fn columns<'a>(
    call: &'a Invocation,
    known: &[&'static str],
    default_columns: &[&'static str],
) -> Result<Vec<&'a str>, CommandFailure> {
    let wanted = call.repeated_arg("column");
    // Several columns may be given as one comma-separated argument.
    let wanted = wanted.iter().flat_map(|text| text.split(','));
    let wanted: Vec<&str> = wanted
        .map(str::trim)
        .filter(|name| !name.is_empty())
        .collect();
    if wanted.is_empty() {
        return Ok(default_columns.to_vec());
    }
    let unknown: Vec<&str> = wanted
        .iter()
        .copied()
        .filter(|name| !known.contains(name))
        .collect();
    match unknown.is_empty() {
        true => Ok(wanted),
        false => Err(CommandFailure::usage(format!(
            "Info key(s) {} are not supported\n\nKnown keys: {}",
            unknown.join(","),
            known.join(", ")
        ))),
    }
}

/// Queue columns that are available without statistics.
const QUEUE_COLUMNS: [&str; 19] = [
    "name",
    "durable",
    "auto_delete",
    "arguments",
    "policy",
    "operator_policy",
    "effective_policy_definition",
    "exclusive",
    "messages_ready",
    "messages_unacknowledged",
    "messages",
    "state",
    "type",
    "leader",
    "members",
    "online",
    "pid",
    "owner_pid",
    "exclusive_consumer_pid",
];

const QUEUE_STATS_COLUMNS: [&str; 32] = [
    "consumers",
    "messages_delayed",
    "messages_dlx",
    "message_bytes_dlx",
    "limited_by",
    "slave_pids",
    "synchronised_slave_pids",
    "mirror_pids",
    "synchronised_mirror_pids",
    "exclusive_consumer_tag",
    "single_active_consumer_tag",
    "single_active_consumer_pid",
    "messages_ready_ram",
    "messages_unacknowledged_ram",
    "messages_ram",
    "messages_persistent",
    "messages_paged_out",
    "message_bytes",
    "message_bytes_ready",
    "message_bytes_unacknowledged",
    "message_bytes_ram",
    "message_bytes_persistent",
    "message_bytes_paged_out",
    "head_message_timestamp",
    "disk_reads",
    "disk_writes",
    "consumer_utilisation",
    "consumer_capacity",
    "memory",
    "segments",
    "storage_version",
    "reductions",
];

/// Returns the names of the running nodes.
pub fn running_nodes(call: &Invocation) -> Result<Vec<String>, CommandFailure> {
    let nodes: Vec<NodeRow> = call.get_as("/api/nodes?columns=name,running")?;
    let running = nodes.into_iter().filter(|node| node.running);
    Ok(running.map(|node| node.name).collect())
}

fn queue_rows(
    call: &Invocation,
    wanted: &[&str],
    is_listed: impl Fn(&QueueRow) -> bool,
) -> Result<Vec<Value>, CommandFailure> {
    let without_stats = wanted.iter().all(|name| QUEUE_COLUMNS.contains(name));
    let query = match without_stats {
        _ if wanted.contains(&"messages_delayed") || wanted.contains(&"messages_dlx") => {
            "?holding_queues=true"
        }
        true => "?disable_stats=true&enable_queue_totals=true",
        false => "",
    };
    let mut rows = Vec::new();
    for mut row in call.list(&(api_path(&["queues", call.vhost()]) + query))? {
        let queue: QueueRow = decode_body(&row)?;
        if !is_listed(&queue) {
            continue;
        }
        let leader = queue.replicas.and_then(|replicas| replicas.leader);
        row["pid"] = format!("<{}.0.0.0>", leader.unwrap_or(queue.node)).into();
        // RabbitMQ reports these for every queue type.
        for name in ["disk_reads", "disk_writes", "segments"] {
            row[name] = json!(0);
        }
        // The API's zeros for a queue that is down are placeholders.
        if queue.state == "down"
            && let Some(fields) = row.as_object_mut()
        {
            fields.retain(|name, _| !name.starts_with("message") && !name.starts_with("consumer"));
        }
        rows.push(row);
    }
    Ok(rows)
}

fn queues(call: &Invocation, wanted: &[&str]) -> Result<Vec<Value>, CommandFailure> {
    let (offline, online) = (call.is_set("offline"), call.is_set("online"));
    let local = call.is_set("local").then(|| call.about()).transpose()?;
    queue_rows(call, wanted, |queue| {
        (offline == online || offline == (queue.state == "down"))
            && local.is_none_or(|local| local.node == queue.node)
    })
}

/// Fetches a list, and lets `add` derive further columns from each row. The rows stay JSON, because the user selects columns by name.
pub fn derive_columns<T: DeserializeOwned>(
    call: &Invocation,
    path: &str,
    add: impl Fn(T, &mut Value),
) -> Result<Vec<Value>, CommandFailure> {
    let mut rows = call.list(path)?;
    for row in &mut rows {
        add(decode_body(row)?, row);
    }
    Ok(rows)
}

fn bindings(call: &Invocation, _: &[&str]) -> Result<Vec<Value>, CommandFailure> {
    let path = api_path(&["bindings", call.vhost()]);
    derive_columns(call, &path, |binding: BindingRow, row| {
        row["source_name"] = binding.source.into();
        row["source_kind"] = json!("exchange");
        row["destination_name"] = binding.destination.into();
        row["destination_kind"] = binding.destination_type.into();
    })
}

/// Builds a substitute for an Erlang pid. It is unique in the cluster and derived from the connection name, so that listings and
/// `close_connection` agree. A channel's pid ends with the channel number.
pub fn pid(node: &str, name: &str, channel: u16) -> Value {
    let port = name
        .split(" -> ")
        .next()
        .and_then(|peer| peer.rsplit(':').next());
    let sum = name.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |sum, byte| {
        (sum ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    json!(format!(
        "<{node}.{}.{}.{channel}>",
        port.unwrap_or("0"),
        sum & 0xffff_ffff
    ))
}

/// Returns the connections whose protocol begins with one of `protocols`.
fn connections_of(call: &Invocation, protocols: &[&str]) -> Result<Vec<Value>, CommandFailure> {
    let mut rows = Vec::new();
    for mut row in call.list("/api/connections")? {
        let one: ConnectionRow = decode_body(&row)?;
        if !protocols.iter().any(|name| one.protocol.starts_with(name)) {
            continue;
        }
        row["pid"] = pid(&one.node, &one.name, 0);
        row["conn_name"] = one.name.into();
        row["connection_state"] = one.state.into();
        (row["auth_login"], row["peer_addr"]) = (one.user.into(), one.peer_host.into());
        for name in [
            "session_id",
            "implicit_connect",
            "clean_sess",
            "user_property",
        ] {
            row[name] = one.client_properties[name].clone();
        }
        row["version"] = json!(one.protocol.rsplit(' ').next());
        rows.push(row);
    }
    Ok(rows)
}

fn channels(call: &Invocation, _: &[&str]) -> Result<Vec<Value>, CommandFailure> {
    derive_columns(call, "/api/channels", |channel: ChannelRow, row| {
        let connection = &channel.connection_details.name;
        row["connection"] = pid(&channel.node, connection, 0);
        row["pid"] = pid(&channel.node, connection, channel.number);
    })
}

fn consumers(call: &Invocation, _: &[&str]) -> Result<Vec<Value>, CommandFailure> {
    let path = api_path(&["consumers", call.vhost()]);
    derive_columns(call, &path, |consumer: ConsumerRow, row| {
        let channel = consumer.channel_details;
        row["queue_name"] = consumer.queue.name.into();
        row["channel_pid"] = pid(&channel.node, &channel.connection_name, channel.number);
    })
}

pub const CONNECTION_COLUMNS: &[&str] = &[
    "pid",
    "name",
    "port",
    "host",
    "peer_port",
    "peer_host",
    "ssl",
    "ssl_protocol",
    "ssl_key_exchange",
    "ssl_cipher",
    "ssl_hash",
    "peer_cert_subject",
    "peer_cert_issuer",
    "peer_cert_validity",
    "state",
    "channels",
    "protocol",
    "auth_mechanism",
    "user",
    "vhost",
    "container_id",
    "timeout",
    "frame_max",
    "channel_max",
    "client_properties",
    "user_provided_name",
    "recv_oct",
    "recv_cnt",
    "send_oct",
    "send_cnt",
    "send_pend",
    "connected_at",
    "node",
    "type",
    "reductions",
    "garbage_collection",
];

const MQTT_COLUMNS: &[&str] = &[
    "client_id",
    "conn_name",
    "clean_sess",
    "user_property",
    "connection_state",
];

const STOMP_COLUMNS: &[&str] = &[
    "session_id",
    "conn_name",
    "version",
    "auth_login",
    "implicit_connect",
    "connection_state",
    "peer_addr",
];

const CHANNEL_COLUMNS: &[&str] = &[
    "pid",
    "connection",
    "name",
    "number",
    "user",
    "vhost",
    "transactional",
    "confirm",
    "consumer_count",
    "messages_unacknowledged",
    "messages_uncommitted",
    "acks_uncommitted",
    "messages_unconfirmed",
    "prefetch_count",
    "global_prefetch_count",
    "node",
    "state",
];

/// The definition of a list command: its banner, its valid and default columns, and the function that fetches its rows. `{}` in the banner
/// stands for the vhost; without it, the list covers all vhosts.
struct ListCommand {
    command: &'static str,
    title: &'static str,
    known: &'static [&'static [&'static str]],
    default_columns: &'static [&'static str],
    rows: fn(&Invocation, &[&str]) -> Result<Vec<Value>, CommandFailure>,
}

const LISTS: [ListCommand; 10] = [
    ListCommand {
        command: "list_queues",
        title: "Listing queues for vhost {} ...",
        known: &[&QUEUE_COLUMNS, &QUEUE_STATS_COLUMNS],
        default_columns: &["name", "messages"],
        rows: queues,
    },
    ListCommand {
        command: "list_unresponsive_queues",
        title: "Listing unresponsive queues for vhost {} ...",
        known: &[&QUEUE_COLUMNS],
        default_columns: &["name"],
        rows: |call, wanted| queue_rows(call, wanted, |queue| queue.state == "down"),
    },
    ListCommand {
        command: "list_exchanges",
        title: "Listing exchanges for vhost {} ...",
        known: &[&[
            "name",
            "type",
            "durable",
            "auto_delete",
            "internal",
            "arguments",
            "policy",
            "user_who_performed_action",
        ]],
        default_columns: &["name", "type"],
        rows: |call, _| call.list(&api_path(&["exchanges", call.vhost()])),
    },
    ListCommand {
        command: "list_bindings",
        title: "Listing bindings for vhost {}...",
        known: &[&BINDING_COLUMNS, &["vhost"]],
        default_columns: &BINDING_COLUMNS,
        rows: bindings,
    },
    ListCommand {
        command: "list_connections",
        title: "Listing connections ...",
        known: &[CONNECTION_COLUMNS],
        default_columns: &["user", "peer_host", "peer_port", "state"],
        rows: |call, _| connections_of(call, &["AMQP", "Web AMQP", "Direct"]),
    },
    ListCommand {
        command: "list_mqtt_connections",
        title: "Listing MQTT connections ...",
        known: &[CONNECTION_COLUMNS, MQTT_COLUMNS],
        default_columns: &["client_id", "conn_name"],
        rows: |call, _| connections_of(call, &["MQTT"]),
    },
    ListCommand {
        command: "list_web_mqtt_connections",
        title: "Listing Web MQTT connections ...",
        known: &[CONNECTION_COLUMNS, MQTT_COLUMNS],
        default_columns: &["client_id", "conn_name"],
        rows: |call, _| connections_of(call, &["Web MQTT"]),
    },
    ListCommand {
        command: "list_stomp_connections",
        title: "Listing STOMP connections ...",
        known: &[CONNECTION_COLUMNS, STOMP_COLUMNS],
        default_columns: &["session_id", "conn_name"],
        rows: |call, _| connections_of(call, &["STOMP", "Web STOMP"]),
    },
    ListCommand {
        command: "list_channels",
        title: "Listing channels ...",
        known: &[CHANNEL_COLUMNS],
        default_columns: &["pid", "user", "consumer_count", "messages_unacknowledged"],
        rows: channels,
    },
    ListCommand {
        command: "list_consumers",
        title: "Listing consumers in vhost {} ...",
        known: &[&[
            "queue_name",
            "channel_pid",
            "consumer_tag",
            "ack_required",
            "prefetch_count",
            "active",
            "activity_status",
            "arguments",
            "consumer_timeout",
        ]],
        default_columns: &[
            "queue_name",
            "channel_pid",
            "consumer_tag",
            "ack_required",
            "prefetch_count",
            "active",
            "arguments",
        ],
        rows: consumers,
    },
];

const BINDING_COLUMNS: [&str; 6] = [
    "source_name",
    "source_kind",
    "destination_name",
    "destination_kind",
    "routing_key",
    "arguments",
];

fn list(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let list = LISTS.iter().find(|list| list.command == call.name);
    let list = list.ok_or_else(|| CommandFailure::usage("no such list"))?;
    let wanted = columns(call, &list.known.concat(), list.default_columns)?;
    let title = list.title.replace("{}", call.vhost());
    match list.command {
        "list_queues" => call.banner_with_timeout(title),
        _ => call.banner(title),
    }
    if list.title.contains("{}") {
        check_vhost(call, call.vhost())?;
    }
    let rows = (list.rows)(call, &wanted)?;
    Ok(CommandOutput::rows(&wanted, rows))
}

fn list_auth_attempts(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.check_node()?;
    let node = &call.about()?.node;
    call.banner(format!(
        "Listing authentication attempts for node \"{node}\" ..."
    ));
    let rows: Vec<LoginAttempts> = call.get_as(&api_path(&["auth", "attempts", node]))?;
    let rows = rows.iter().map(|row| json!(row));
    let columns = [
        "protocol",
        "auth_attempts",
        "auth_attempts_failed",
        "auth_attempts_succeeded",
    ];
    Ok(CommandOutput::rows(&columns, rows))
}
