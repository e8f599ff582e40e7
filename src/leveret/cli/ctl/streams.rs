//! `rabbitmq-streams` commands for super streams, and for the connections, publishers, consumers and offsets of the stream protocol.

use std::collections::BTreeMap;

use leveret::config::value;
use leveret_api_types::protocols::{StreamConsumerRow, StreamMember, StreamTracking};
use leveret_api_types::rows::{BindingRow, ConnectionRow};
use serde_json::{Map, Value, json};

use super::call::{Invocation, decode_body};
use super::client::api_path;
use super::listing::{CONNECTION_COLUMNS, columns, derive_columns, pid};
use super::output::{CommandFailure, CommandOutput, exit};
use super::spec::{BOTH, CTL, CommandSpec, STREAMS, spec};

const LISTING: u8 = BOTH | STREAMS;
const SUPER_STREAM_OPTIONS: &str = "partitions= binding-keys= routing-keys= max-length-bytes= max-age= \
    stream-max-segment-size-bytes= leader-locator= initial-cluster-size=";

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        CTL | STREAMS,
        "add_super_stream",
        "Creates a super stream and its partitions",
        add_super_stream,
    )
    .args("name")
    .options(SUPER_STREAM_OPTIONS),
    spec(
        CTL | STREAMS,
        "delete_super_stream",
        "Deletes a super stream and its partitions",
        delete_super_stream,
    )
    .args("name"),
    spec(
        LISTING,
        "list_stream_connections",
        "Lists the connections of the stream protocol",
        list_connections,
    )
    .args("column*"),
    spec(
        LISTING,
        "list_stream_publishers",
        "Lists the stream publishers of a vhost",
        list_publishers,
    )
    .args("column*"),
    spec(
        LISTING,
        "list_stream_consumers",
        "Lists the stream consumers of a vhost",
        list_consumers,
    )
    .args("column*"),
    spec(
        LISTING,
        "list_stream_consumer_groups",
        "Lists the single active consumer groups of a vhost",
        list_groups,
    )
    .args("column*"),
    spec(
        LISTING,
        "list_stream_group_consumers",
        "Lists the consumers of a group",
        list_group_consumers,
    )
    .args("column*")
    .options("stream= reference="),
    spec(
        LISTING,
        "list_stream_tracking",
        "Lists a stream's stored offsets and publishers",
        list_tracking,
    )
    .args("stream")
    .options("all offset writer"),
    spec(
        CTL | STREAMS,
        "reset_offset",
        "Forgets a stored offset",
        reset_offset,
    )
    .options("stream= reference="),
];

const PUBLISHER_COLUMNS: [&str; 8] = [
    "connection_pid",
    "node",
    "publisher_id",
    "stream",
    "reference",
    "messages_published",
    "messages_confirmed",
    "messages_errored",
];
const CONSUMER_COLUMNS: [&str; 11] = [
    "connection_pid",
    "node",
    "subscription_id",
    "stream",
    "messages_consumed",
    "offset",
    "offset_lag",
    "credits",
    "active",
    "activity_status",
    "properties",
];

fn required<'a>(call: &'a Invocation, option: &str) -> Result<&'a str, CommandFailure> {
    call.optional_arg(option)
        .ok_or_else(|| CommandFailure::usage(format!("--{option} is required")))
}

fn add_super_stream(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (name, mut arguments) = (call.arg("name"), Map::new());
    let invalid = |option: &str, expected: String| {
        CommandFailure::usage(format!("--{option} expects {expected}"))
    };
    for option in [
        "max-length-bytes",
        "stream-max-segment-size-bytes",
        "initial-cluster-size",
    ] {
        let number = call
            .optional_arg(option)
            .map(value::bytes)
            .transpose()
            .map_err(|expected| invalid(option, expected))?;
        arguments.extend(number.map(|number| (format!("x-{option}"), json!(number))));
    }
    arguments.extend(
        call.optional_arg("max-age")
            .map(|age| ("x-max-age".to_owned(), json!(max_age(age)))),
    );
    arguments.extend(
        call.optional_arg("leader-locator")
            .map(|locator| ("x-queue-leader-locator".to_owned(), json!(locator))),
    );
    let partitions = call
        .optional_arg("partitions")
        .map(|count| value::number_u32(count, 1))
        .transpose()
        .map_err(|expected| invalid("partitions", expected))?;
    let keys = call
        .optional_arg("binding-keys")
        .or(call.optional_arg("routing-keys"));
    let body = json!({"partitions": partitions, "binding-keys": keys, "arguments": arguments});
    call.banner("Adding a super stream ...");
    call.send(
        "PUT",
        &api_path(&["stream", "super-streams", call.vhost(), name]),
        Some(&body),
    )?;
    Ok(CommandOutput::Text(format!(
        "Super stream {name} has been created"
    )))
}

/// Converts an ISO 8601 duration, such as `P1DT12H`, to seconds. Any other text is passed on as it is.
fn max_age(text: &str) -> String {
    let seconds = |part: &str, units: &[(char, u64)]| {
        part.split_inclusive(char::is_alphabetic)
            .try_fold(0_u64, |sum, one| {
                let (count, factor) = units
                    .iter()
                    .find_map(|(unit, factor)| Some((one.strip_suffix(*unit)?, factor)))?;
                sum.checked_add(count.parse::<u64>().ok()?.checked_mul(*factor)?)
            })
    };
    let total = text
        .strip_prefix('P')
        .map(|rest| rest.split_once('T').unwrap_or((rest, "")))
        .and_then(|(date, time)| {
            seconds(date, &[('Y', 31_536_000), ('M', 2_592_000), ('D', 86_400)])?
                .checked_add(seconds(time, &[('H', 3600), ('M', 60), ('S', 1)])?)
        });
    total.map_or_else(|| text.to_owned(), |total| format!("{total}s"))
}

fn delete_super_stream(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("name");
    call.banner("Deleting a super stream ...");
    call.send(
        "DELETE",
        &api_path(&["stream", "super-streams", call.vhost(), name]),
        None,
    )?;
    Ok(CommandOutput::Text(format!(
        "Super stream {name} has been deleted"
    )))
}

/// Lists rows. All known columns are shown by default.
fn table(
    call: &Invocation,
    title: &str,
    known: &[&'static str],
    rows: Vec<Value>,
) -> Result<CommandOutput, CommandFailure> {
    let wanted = columns(call, known, known)?;
    call.banner(format!("Listing {title} ..."));
    Ok(CommandOutput::rows(&wanted, rows))
}

fn list_connections(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let path = "/api/stream/connections";
    let rows = derive_columns(call, path, |connection: ConnectionRow, row| {
        row["conn_name"] = connection.name.into();
        row["connection_state"] = connection.state.into();
        row["heartbeat"] = connection.timeout.into();
    })?;
    let own = ["conn_name", "connection_state", "heartbeat"];
    let known = [CONNECTION_COLUMNS, own.as_slice()].concat();
    let wanted = columns(call, &known, &["conn_name"])?;
    call.banner("Listing stream connections ...");
    Ok(CommandOutput::rows(&wanted, rows))
}

/// Returns the `publishers` or the `consumers` of the vhost, with the names that the command line uses.
fn members(call: &Invocation, kind: &str) -> Result<Vec<Value>, CommandFailure> {
    let path = api_path(&["stream", kind, call.vhost()]);
    derive_columns(call, &path, |member: StreamMember, row| {
        row["connection_pid"] = pid(&member.node, &member.connection_details.name, 0);
        row["connection_name"] = member.connection_details.name.into();
        for counter in ["published", "confirmed", "errored", "consumed"] {
            row[format!("messages_{counter}")] = row[counter].clone();
        }
    })
}

fn list_publishers(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let rows = members(call, "publishers")?;
    table(call, "stream publishers", &PUBLISHER_COLUMNS, rows)
}

fn list_consumers(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let rows = members(call, "consumers")?;
    table(call, "stream consumers", &CONSUMER_COLUMNS, rows)
}

/// Returns the consumers of each group, by stream and name.
fn groups(call: &Invocation) -> Result<BTreeMap<[String; 2], Vec<Value>>, CommandFailure> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for mut row in members(call, "consumers")? {
        let consumer: StreamConsumerRow = decode_body(&row)?;
        if consumer.activity_status != "up" {
            let state = if consumer.active { "active" } else { "waiting" };
            row["state"] = format!("{state} (connected)").into();
            let name = consumer.properties["name"].as_str().unwrap_or_default();
            let key = [consumer.member.stream, name.to_owned()];
            groups.entry(key).or_default().push(row);
        }
    }
    Ok(groups)
}

fn list_groups(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    const COLUMNS: [&str; 4] = ["stream", "reference", "partition_index", "consumers"];
    let mut rows = Vec::new();
    for ([stream, reference], consumers) in groups(call)? {
        let path = api_path(&["queues", call.vhost(), &stream, "bindings"]);
        let bindings: Vec<BindingRow> = call.get_as(&path)?;
        let first: StreamConsumerRow = decode_body(&consumers[0])?;
        let super_stream = &first.properties["super-stream"];
        let binding = bindings.iter().find(|row| *super_stream == row.source);
        let index = binding
            .and_then(|binding| binding.arguments["x-stream-partition-order"].as_i64())
            .unwrap_or(-1);
        rows.push(json!({"stream": stream, "reference": reference, "partition_index": index, "consumers": consumers.len()}));
    }
    table(call, "stream consumer groups", &COLUMNS, rows)
}

fn list_group_consumers(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    const COLUMNS: [&str; 3] = ["subscription_id", "connection_name", "state"];
    let key = [
        required(call, "stream")?.to_owned(),
        required(call, "reference")?.to_owned(),
    ];
    let rows = groups(call)?
        .remove(&key)
        .ok_or_else(|| CommandFailure::error(exit::SOFTWARE, "The group does not exist"))?;
    table(call, "group consumers", &COLUMNS, rows)
}

fn list_tracking(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let stream = call.arg("stream");
    call.banner(format!(
        "Listing tracking information for stream {stream} ..."
    ));
    let path = api_path(&["stream", call.vhost(), stream, "tracking"]);
    let StreamTracking { offsets, writers } = call.get_as(&path)?;
    let mut rows = Vec::new();
    for (kind, other, entries) in [("offset", "writer", offsets), ("writer", "offset", writers)] {
        if call.is_set(kind) || !call.is_set(other) {
            for (name, value) in entries {
                rows.push(json!({"type": kind, "name": name, "tracking_value": value}));
            }
        }
    }
    let columns = ["type", "name", "tracking_value"];
    Ok(CommandOutput::rows(&columns, rows))
}

fn reset_offset(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let path = api_path(&[
        "stream",
        call.vhost(),
        required(call, "stream")?,
        "tracking",
        required(call, "reference")?,
    ]);
    call.banner("Resetting stored offset ...");
    call.send("DELETE", &path, None)?;
    Ok(CommandOutput::Text("Done".to_owned()))
}
