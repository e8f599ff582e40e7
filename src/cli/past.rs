//! `leveret peek` and `leveret rewind`: browse a queue's messages, and deliver consumed messages again.

use std::io::{self, Write};

use clap::{Args, ValueEnum};
use leveret::base::date_and_time;
use leveret::base::text::escaped;
use leveret::config::Config;
use serde_json::{Value, json};

use super::ctl::client::at;
use super::message::{ask, body_of, good, queue_exists};
use super::redrive::{Fits, Going};

/// Which messages of a queue.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub enum Shown {
    /// Messages that are ready for delivery
    #[default]
    Ready,
    /// Delivered messages that are not yet acknowledged
    Leased,
    /// Messages that are waiting for their delay to end
    Delayed,
    /// Dead-lettered messages that have not yet left the queue
    Dead,
    /// Consumed messages that a rewind would deliver again (requires x-rewind)
    Consumed,
    /// All retained messages, consumed or not (requires x-rewind)
    Kept,
}

/// What `peek` looks for.
#[derive(Debug, Args)]
pub struct Peek {
    /// Queue name
    queue: String,
    /// State of the messages to show
    #[arg(long, value_enum, default_value_t)]
    state: Shown,
    /// Number of messages to skip
    #[arg(long, default_value_t = 0)]
    skip: u64,
    /// Maximum number of messages
    #[arg(long, default_value_t = 10)]
    count: u64,
    /// Only messages published since this time: a date (2027-01-31T12:00), a Unix timestamp, or a duration before now (1h30m)
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Only messages published until this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    #[command(flatten)]
    fits: Fits,
    /// Print each message as a line of JSON
    #[arg(long)]
    json: bool,
    /// Virtual host
    #[arg(short = 'p', long, default_value = "/")]
    vhost: String,
}

/// How far `rewind` goes.
#[derive(Debug, Args)]
#[command(
    after_help = "With --to, --rate or a message filter, the queue is not rewound: copies of its retained messages are published instead.

Examples:
  leveret rewind orders 1h --dry-run              count the messages that would be delivered again
  leveret rewind orders 2027-01-31T12:00          make them ready again, in their original order
  leveret rewind orders --undo                    undo the rewind for messages not yet delivered again
  leveret rewind orders 1h --to replay            copy them to another queue, leaving this one unchanged
  leveret rewind orders 1h --header order=4711    append a copy of one message to the queue
  leveret rewind orders --status                  show the progress of a copy; --stop cancels it"
)]
pub struct Back {
    /// Queue name
    queue: String,
    /// Time to rewind to: a date (2027-01-31T12:00), a Unix timestamp, a duration before now (60s, 1h30m), or 0 for the beginning
    #[arg(required_unless_present_any = ["undo", "status", "stop"], conflicts_with_all = ["undo", "status", "stop"])]
    time: Option<String>,
    /// Undo the last rewind. Messages that were already delivered again are not affected
    #[arg(long, conflicts_with_all = ["to", "rate", "status", "stop", "Fits"])]
    undo: bool,
    /// Show the number of affected messages without changing anything
    #[arg(long, conflicts_with_all = ["status", "stop"])]
    dry_run: bool,
    /// Publish copies to this queue, declaring it if it does not exist
    #[arg(long, value_name = "QUEUE")]
    to: Option<String>,
    #[command(flatten)]
    fits: Fits,
    #[command(flatten)]
    going: Going,
    /// Virtual host
    #[arg(short = 'p', long, default_value = "/")]
    vhost: String,
}

fn time(ms: &Value) -> String {
    date_and_time(ms.as_u64().unwrap_or_default() / 1000)
}

/// Formats a number of messages.
fn counted(count: u64) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} message{plural}")
}

/// Prints messages, a line about each and then its body.
///
/// # Errors
/// There is none, or no such queue.
pub fn peek(config: &Config, wanted: &Peek) -> Result<String, String> {
    let state = match wanted.state {
        Shown::Ready => "ready",
        Shown::Leased => "leased",
        Shown::Delayed => "delayed",
        Shown::Dead => "dead",
        Shown::Consumed => "consumed",
        Shown::Kept => "kept",
    };
    let times = [("since", &wanted.since), ("until", &wanted.until)];
    let times = times.into_iter();
    let times = times.filter_map(|(name, time)| Some((name, time.as_deref()?)));
    let mut query = format!("state={state}");
    for (name, value) in times.chain(wanted.fits.given()) {
        query.push_str(&format!("&{name}={}", escaped(value)));
    }
    let path = at(&[
        "leveret",
        "queues",
        &wanted.vhost,
        &wanted.queue,
        "messages",
    ]);
    let (mut skip, mut left) = (wanted.skip, wanted.count);
    let mut out = io::stdout().lock();
    let failed = |error: io::Error| format!("standard output: {error}");
    while left > 0 {
        let page = format!("{path}?{query}&skip={skip}&count={left}");
        let page = good(ask(config, "GET", &page, &Value::Null)?)?;
        for message in page["items"].as_array().into_iter().flatten() {
            left = left.saturating_sub(1);
            if wanted.json {
                writeln!(out, "{message}").map_err(failed)?;
                continue;
            }
            writeln!(out, "{}", line(message)).map_err(failed)?;
            out.write_all(&body_of(message)).map_err(failed)?;
            out.write_all(b"\n").map_err(failed)?;
        }
        match page["next"].as_u64() {
            Some(next) => skip = next,
            None => break,
        }
    }
    match left < wanted.count {
        true => Ok(String::new()),
        false => Err(format!("queue '{}' has no matching messages", wanted.queue)),
    }
}

/// What is known of a message, without its body.
fn line(message: &Value) -> String {
    let mut line = format!("-- {}", time(&message["published_at"]));
    let mut add = |name: &str, value: &Value| match value {
        Value::Null => {}
        Value::String(text) => line.push_str(&format!("  {name} {text}")),
        value => line.push_str(&format!("  {name} {value}")),
    };
    add("key", &message["routing_key"]);
    add("id", &message["properties"]["message_id"]);
    add("bytes", &message["payload_bytes"]);
    add("deliveries", &message["acquired_count"]);
    add("failed", &message["delivery_count"]);
    add("dead-lettered", &message["reason"]);
    add("by", &message["consumer"]["consumer_tag"]);
    for until in ["leased_until", "visible_at", "expires_at"] {
        if message[until].is_u64() {
            add(&until.replace('_', " "), &json!(time(&message[until])));
        }
    }
    line
}

/// What there is to say of copies that are on their way, or would be.
fn copies(config: &Config, back: &Back, told: &Value) -> Result<String, String> {
    let kept = counted(told["messages_kept"].as_u64().unwrap_or_default());
    let since = time(&told["kept_since"]);
    let queue = &back.queue;
    let to = match &back.to {
        Some(to) => format!("to '{to}'"),
        None => format!("to the end of '{queue}'"),
    };
    let all = format!("{kept} retained by '{queue}' since {since} UTC");
    if !back.dry_run {
        let which = match back.fits.given().next() {
            Some(_) => "copying the matches among",
            None => "copying",
        };
        return Ok(format!(
            "{which} {all} {to}; check progress with: leveret rewind {queue} --status\n"
        ));
    }
    if back.fits.given().next().is_none() {
        return Ok(format!("would copy {all} {to}\n"));
    }
    let (count, bytes) = fitting(config, back, &told["kept_since"])?;
    let count = counted(count);
    Ok(format!(
        "would copy {count} ({bytes} bytes) of the {all} {to}\n"
    ))
}

/// How many messages are kept that fit, and their bytes.
fn fitting(config: &Config, back: &Back, since: &Value) -> Result<(u64, u64), String> {
    let path = at(&["leveret", "queues", &back.vhost, &back.queue, "messages"]);
    let mut query = format!("state=kept&since={since}&count=1000&truncate=0");
    for (name, value) in back.fits.given() {
        query.push_str(&format!("&{name}={}", escaped(value)));
    }
    let (mut skip, mut count, mut bytes) = (Some(0), 0, 0);
    while let Some(from) = skip {
        let page = format!("{path}?{query}&skip={from}");
        let page = good(ask(config, "GET", &page, &Value::Null)?)?;
        for message in page["items"].as_array().into_iter().flatten() {
            count += 1;
            bytes += message["payload_bytes"].as_u64().unwrap_or_default();
        }
        skip = page["next"].as_u64();
    }
    Ok((count, bytes))
}

/// Brings consumed messages back, or says which would come; or sends copies of them.
///
/// # Errors
/// The queue keeps none, or the time is none.
pub fn rewind(config: &Config, back: &Back) -> Result<String, String> {
    let shovel = format!("rewind {}", back.queue);
    if let Some(said) = back.going.only(config, &back.vhost, &shovel)? {
        return Ok(said);
    }
    let path = at(&["leveret", "queues", &back.vhost, &back.queue, "rewind"]);
    let mut wanted = json!({
        "to": back.time,
        "undo": back.undo,
        "dry_run": back.dry_run,
        "target": back.to,
        "rate": back.going.rate,
    });
    for (name, value) in back.fits.given() {
        wanted[name] = json!(value);
    }
    let declared = match &back.to {
        Some(to) if !queue_exists(config, &back.vhost, to)? => {
            let verb = if back.dry_run { "would be" } else { "will be" };
            format!("queue '{to}' does not exist and {verb} declared\n")
        }
        _ => String::new(),
    };
    let told = good(ask(config, "POST", &path, &wanted)?)?;
    if told["shovel"].is_string() {
        return Ok(declared + &copies(config, back, &told)?);
    }
    let messages = counted(told["messages"].as_u64().unwrap_or_default());
    let bytes = &told["message_bytes"];
    let what = match (back.undo, back.dry_run) {
        (false, false) => "visible again",
        (false, true) => "would be visible again",
        (true, false) => "no longer visible",
        (true, true) => "would no longer be visible",
    };
    let span = match told["first_published_at"].is_u64() {
        true => format!(
            ", published from {} to {} UTC",
            time(&told["first_published_at"]),
            time(&told["last_published_at"])
        ),
        false => String::new(),
    };
    Ok(format!("{what}: {messages}, {bytes} bytes{span}\n"))
}
