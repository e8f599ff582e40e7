//! `leveret trace`: prints the history of traced messages.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::Duration;

use clap::Args;
use leveret::base::text::percent_encode;
use leveret::base::{TimeFormat, UtcTime};
use leveret::config::Config;
use leveret_api_types::trace::{TraceEvent, TracePage};
use serde_json::{Value, json};

use super::ctl::client::{api_path, decode};
use super::message::api_request;

pub const EXAMPLES: &str = "Examples:
  leveret trace --message-id order-4711          the history of a message, across queues and nodes
  leveret trace --header customer=17 --since 2h  the history of each message with this header
  leveret trace --receipt HANDLE                 the history of the message with this receipt handle
  leveret trace --queue orders --since 10m       recent events in a queue

A message is traced if it has the header x-trace: true, or if its queue or exchange has the x-trace argument
or the `trace` policy key.";

/// Options of `leveret trace`.
#[derive(Debug, Args)]
pub struct TraceArgs {
    /// Messages with this message id
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    message_id: Option<String>,
    /// Messages with this correlation id
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    correlation_id: Option<String>,
    /// Messages with this header
    #[arg(long, value_name = "NAME=VALUE")]
    header: Option<String>,
    /// The message with this x-message-uid header
    #[arg(long, allow_hyphen_values = true)]
    uid: Option<String>,
    /// The message with this receipt handle, even if it is already acknowledged
    #[arg(long, value_name = "HANDLE", allow_hyphen_values = true)]
    receipt: Option<String>,
    /// Events in this queue, including publishes to it
    #[arg(long)]
    queue: Option<String>,
    /// Publishes to this exchange
    #[arg(long)]
    exchange: Option<String>,
    /// Start time: a date (2027-01-31T12:00), a Unix timestamp, or a duration before now (1h30m) [default: no limit when
    /// messages are selected, otherwise 1h]
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// End time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Maximum number of messages, or of events if no messages are selected [default: 10 messages or 100 events]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Print each event as a line of JSON
    #[arg(long)]
    json: bool,
    /// Virtual host
    #[arg(short = 'p', long, default_value = "/")]
    vhost: String,
}

/// Prints trace events, grouped by message if the options select messages.
///
/// # Errors
/// No events match.
pub fn trace(config: &Config, args: TraceArgs) -> Result<String, String> {
    let per_message = args.message_id.is_some()
        || args.correlation_id.is_some()
        || args.header.is_some()
        || args.receipt.is_some()
        || args.uid.is_some();
    let mut remaining = args.count.unwrap_or(if per_message { 10 } else { 100 });
    let filters = [
        ("message_id", args.message_id),
        ("correlation_id", args.correlation_id),
        ("header", args.header),
        ("uid", args.uid.clone()),
        ("receipt", args.receipt),
        ("queue", args.queue),
        ("exchange", args.exchange),
        ("until", args.until),
    ];
    let filters = filters.into_iter();
    let filters =
        filters.filter_map(|(name, value)| Some(format!("&{name}={}", percent_encode(&value?))));
    let query: String = filters.collect();
    let path = api_path(&["leveret", "trace", &args.vhost]);
    let mut since = args.since;
    let mut out = io::stdout().lock();
    let failed = |error: io::Error| format!("standard output: {error}");
    let mut found = false;
    let mut unreachable_nodes: Option<String> = None;
    while remaining > 0 {
        let mut page = match args.uid {
            Some(_) => format!("{path}?{}", &query[1..]),
            None => format!("{path}?count={remaining}{query}"),
        };
        if let Some(since) = &since {
            page.push_str(&format!("&since={}", percent_encode(since)));
        }
        let mut response = api_request(config, "GET", &page, &Value::Null)?;
        unreachable_nodes = response.unreachable_nodes.take().or(unreachable_nodes);
        let page: TracePage = decode(&response.into_body()?)?;
        let events = &page.items;
        found |= !events.is_empty();
        let timelines = by_message(events, per_message);
        remaining = remaining.saturating_sub(match (&args.uid, per_message) {
            (Some(_), _) => 0,
            (None, true) => timelines.len() as u64,
            (None, false) => events.len() as u64,
        });
        for (uid, events) in timelines {
            if per_message && !args.json {
                writeln!(out, "-- {}", title(uid, &events)).map_err(failed)?;
            }
            for event in events {
                match args.json {
                    true => writeln!(out, "{}", json!(event)),
                    false => writeln!(out, "{}", line(event, !per_message)),
                }
                .map_err(failed)?;
            }
        }
        if page.incomplete {
            eprintln!(
                "the history is incomplete; query each message with --uid to see all of its events"
            );
        }
        match page.next {
            Some(next) => since = Some(next.to_string()),
            None => break,
        }
    }
    if let Some(nodes) = &unreachable_nodes {
        eprintln!("warning: the trace lacks the events of these unreachable nodes: {nodes}");
    }
    match found {
        true => Ok(String::new()),
        false if unreachable_nodes.is_some() => {
            Err("the reachable nodes have no matching events".to_owned())
        }
        false => Err("no matching events in the trace; check that the queue, exchange or message is traced (x-trace)".to_owned()),
    }
}

/// Groups events by message, in order of first appearance. Without `per_message`, returns all events as one group.
fn by_message(events: &[TraceEvent], per_message: bool) -> Vec<(&str, Vec<&TraceEvent>)> {
    if !per_message {
        return vec![("", events.iter().collect())];
    }
    let mut timelines: Vec<(&str, Vec<&TraceEvent>)> = Vec::new();
    let mut indexes = BTreeMap::new();
    for event in events {
        let uid = text(&event.uid);
        let index = *indexes.entry(uid).or_insert_with(|| {
            timelines.push((uid, Vec::new()));
            timelines.len() - 1
        });
        timelines[index].1.push(event);
    }
    timelines
}

fn title(uid: &str, events: &[&TraceEvent]) -> String {
    let with_properties = events.iter().find(|event| event.properties.is_object());
    let properties = with_properties.map(|event| &event.properties);
    let mut title = uid.to_owned();
    for (name, words) in [
        ("message_id", "message id"),
        ("correlation_id", "correlation id"),
    ] {
        if let Some(id) = properties.and_then(|properties| properties[name].as_str()) {
            title.push_str(&format!("  {words} {id}"));
        }
    }
    title
}

fn time(ms: u64) -> String {
    UtcTime(Duration::from_millis(ms), TimeFormat::PlainMillis).to_string()
}

fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

/// Describes an event in one line.
fn line(event: &TraceEvent, with_uid: bool) -> String {
    let labelled = |label: &str, field: &Option<String>| match text(field) {
        "" => String::new(),
        text => format!(" {label} {text}"),
    };
    let actor = labelled("by", &event.user) + labelled("at", &event.connection).as_str();
    let exchange_text = match text(&event.exchange) {
        "" => "the default exchange".to_owned(),
        exchange => format!("exchange {exchange}"),
    };
    let queues = event.queues.as_deref().unwrap_or_default();
    let routed_to = match queues.is_empty() {
        true => "no queue".to_owned(),
        false => queues.join(", "),
    };
    let sent = format!(
        "to {exchange_text} with key '{}', routed to {routed_to}",
        text(&event.routing_key)
    );
    let queue = text(&event.queue);
    let description = match event.event.as_str() {
        "published" => format!("published{actor} {sent}"),
        "returned" => "returned to its publisher".to_owned(),
        "refused" => format!("refused{}", labelled(":", &event.reason)),
        "delivered" => {
            let again = if event.redelivered == Some(true) {
                " again"
            } else {
                ""
            };
            let until = match event.leased_until {
                Some(until) => format!(", leased until {}", time(until)),
                None => String::new(),
            };
            let actor = actor.replacen(" by ", " to ", 1);
            let tag = labelled("as consumer", &event.consumer_tag);
            format!("delivered{again} from {queue}{actor}{tag}{until}")
        }
        "acked" => format!("acked in {queue}"),
        "settled" => format!("settled by receipt in {queue}"),
        "requeued" => format!("requeued in {queue}"),
        "rejected" => format!("rejected in {queue}"),
        "released" => {
            format!("visible again in {queue}: its consumer, channel or connection ended")
        }
        "extended" => {
            let until = event.leased_until.map(time).unwrap_or_default();
            format!("leased until {until} in {queue}")
        }
        "dead-lettered" => format!(
            "dead-lettered from {queue} ({}) {sent}",
            text(&event.reason)
        ),
        "read" => format!("retained copy read from {queue}{actor}"),
        "rewound" if text(&event.reason) == "undo" => format!("rewind of {queue} undone{actor}"),
        "moved" => format!("{queue} was moved to another broker set"),
        "rewound" => format!("{queue} was rewound{actor}"),
        "purged" => format!("{queue} was purged{actor}"),
        "lease-expired" => format!("visible again in {queue}: its visibility timeout expired"),
        "expired" => format!("expired in {queue}"),
        other => other.to_owned(),
    };
    let uid = if with_uid {
        labelled(" ", &event.uid)
    } else {
        String::new()
    };
    let node = labelled(" on", &event.node);
    format!("{}  {description}{node}{uid}", time(event.time))
}
