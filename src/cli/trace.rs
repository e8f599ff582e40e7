//! `leveret trace`: prints the history of traced messages.

use std::collections::BTreeMap;
use std::io::{self, Write};

use clap::Args;
use leveret::base::date_and_time;
use leveret::base::text::escaped;
use leveret::config::Config;
use serde_json::Value;

use super::ctl::client::at;
use super::message::{ask, good};

pub const EXAMPLES: &str = "Examples:
  leveret trace --message-id order-4711          the history of a message, across queues and nodes
  leveret trace --header customer=17 --since 2h  the history of each message with this header
  leveret trace --receipt HANDLE                 the history of the message with this receipt handle
  leveret trace --queue orders --since 10m       recent events in a queue

A message is traced if it has the header x-trace: true, or if its queue or exchange has the x-trace argument
or the `trace` policy key.";

/// What `trace` looks for.
#[derive(Debug, Args)]
pub struct Tracked {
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

/// Prints events, by message if some are named.
///
/// # Errors
/// There are none.
pub fn trace(config: &Config, wanted: Tracked) -> Result<String, String> {
    let lives = wanted.message_id.is_some()
        || wanted.correlation_id.is_some()
        || wanted.header.is_some()
        || wanted.receipt.is_some()
        || wanted.uid.is_some();
    let mut left = wanted.count.unwrap_or(if lives { 10 } else { 100 });
    let given = [
        ("message_id", wanted.message_id),
        ("correlation_id", wanted.correlation_id),
        ("header", wanted.header),
        ("uid", wanted.uid.clone()),
        ("receipt", wanted.receipt),
        ("queue", wanted.queue),
        ("exchange", wanted.exchange),
        ("until", wanted.until),
    ];
    let given = given.into_iter();
    let given = given.filter_map(|(name, value)| Some(format!("&{name}={}", escaped(&value?))));
    let query: String = given.collect();
    let path = at(&["leveret", "trace", &wanted.vhost]);
    let mut since = wanted.since;
    let mut out = io::stdout().lock();
    let failed = |error: io::Error| format!("standard output: {error}");
    let mut found = false;
    while left > 0 {
        let mut page = match wanted.uid {
            Some(_) => format!("{path}?{}", &query[1..]),
            None => format!("{path}?count={left}{query}"),
        };
        if let Some(since) = &since {
            page.push_str(&format!("&since={}", escaped(since)));
        }
        let page = good(ask(config, "GET", &page, &Value::Null)?)?;
        let events = page["items"]
            .as_array()
            .map(Vec::as_slice)
            .unwrap_or_default();
        found |= !events.is_empty();
        let stories = by_message(events, lives);
        left = left.saturating_sub(match (&wanted.uid, lives) {
            (Some(_), _) => 0,
            (None, true) => stories.len() as u64,
            (None, false) => events.len() as u64,
        });
        for (uid, events) in stories {
            if lives && !wanted.json {
                writeln!(out, "-- {}", title(uid, &events)).map_err(failed)?;
            }
            for event in events {
                match wanted.json {
                    true => writeln!(out, "{event}"),
                    false => writeln!(out, "{}", line(event, !lives)),
                }
                .map_err(failed)?;
            }
        }
        if page["incomplete"] == true {
            eprintln!(
                "the history is incomplete; query each message with --uid to see all of its events"
            );
        }
        match page["next"].as_u64() {
            Some(next) => since = Some(next.to_string()),
            None => break,
        }
    }
    match found {
        true => Ok(String::new()),
        false => Err("no matching events in the trace; check that the queue, exchange or message is traced (x-trace)".to_owned()),
    }
}

/// The events of each message, in the order the messages began; or all of them as they came.
fn by_message(events: &[Value], lives: bool) -> Vec<(&str, Vec<&Value>)> {
    if !lives {
        return vec![("", events.iter().collect())];
    }
    let mut stories: Vec<(&str, Vec<&Value>)> = Vec::new();
    let mut places = BTreeMap::new();
    for event in events {
        let uid = event["uid"].as_str().unwrap_or_default();
        let place = *places.entry(uid).or_insert_with(|| {
            stories.push((uid, Vec::new()));
            stories.len() - 1
        });
        stories[place].1.push(event);
    }
    stories
}

fn title(uid: &str, events: &[&Value]) -> String {
    let told = events.iter().find(|event| event["properties"].is_object());
    let properties = told.map(|event| &event["properties"]);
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
    format!("{}.{:03}", date_and_time(ms / 1000), ms % 1000)
}

/// An event in words.
fn line(event: &Value, with_uid: bool) -> String {
    let text = |name: &str| event[name].as_str().unwrap_or_default();
    let said = |word: &str, name: &str| match text(name) {
        "" => String::new(),
        text => format!(" {word} {text}"),
    };
    let who = format!("{}{}", said("by", "user"), said("at", "connection"));
    let place = match text("exchange") {
        "" => "the default exchange".to_owned(),
        exchange => format!("exchange {exchange}"),
    };
    let queues = event["queues"].as_array().into_iter().flatten();
    let queues: Vec<&str> = queues.filter_map(Value::as_str).collect();
    let went = match queues.is_empty() {
        true => "no queue".to_owned(),
        false => queues.join(", "),
    };
    let sent = format!(
        "to {place} with key '{}', routed to {went}",
        text("routing_key")
    );
    let queue = text("queue");
    let what = match text("event") {
        "published" => format!("published{who} {sent}"),
        "returned" => "returned to its publisher".to_owned(),
        "refused" => format!("refused{}", said(":", "reason")),
        "delivered" => {
            let again = if event["redelivered"] == true {
                " again"
            } else {
                ""
            };
            let until = match event["leased_until"].as_u64() {
                Some(until) => format!(", leased until {}", time(until)),
                None => String::new(),
            };
            let who = who.replacen(" by ", " to ", 1);
            let tag = said("as consumer", "consumer_tag");
            format!("delivered{again} from {queue}{who}{tag}{until}")
        }
        "acked" => format!("acked in {queue}"),
        "settled" => format!("settled by receipt in {queue}"),
        "requeued" => format!("requeued in {queue}"),
        "rejected" => format!("rejected in {queue}"),
        "released" => {
            format!("visible again in {queue}: its consumer, channel or connection ended")
        }
        "extended" => {
            let until = event["leased_until"].as_u64().map(time).unwrap_or_default();
            format!("leased until {until} in {queue}")
        }
        "dead-lettered" => format!("dead-lettered from {queue} ({}) {sent}", text("reason")),
        "read" => format!("retained copy read from {queue}{who}"),
        "rewound" if text("reason") == "undo" => format!("rewind of {queue} undone{who}"),
        "moved" => format!("{queue} was moved to another broker set"),
        "rewound" => format!("{queue} was rewound{who}"),
        "purged" => format!("{queue} was purged{who}"),
        "lease-expired" => format!("visible again in {queue}: its visibility timeout expired"),
        "expired" => format!("expired in {queue}"),
        other => other.to_owned(),
    };
    let uid = if with_uid {
        said(" ", "uid")
    } else {
        String::new()
    };
    let at = event["time"].as_u64().unwrap_or_default();
    format!("{}  {what}{}{uid}", time(at), said(" on", "node"))
}
