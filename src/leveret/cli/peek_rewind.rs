//! `leveret peek` and `leveret rewind`: browse a queue's messages, and deliver consumed messages again.

use std::io::{self, Write};

use clap::{Args, ValueEnum};
use leveret::base::date_and_time;
use leveret::base::text::percent_encode;
use leveret::config::Config;
use leveret_api_types::messages::{BrowsedMessage, MessagePage, RewindCopy, RewindResult};
use serde_json::{Value, json};

use super::ctl::client::{api_path, decode};
use super::message::{api_call, api_send, delayed_hint, queue_exists, readable_body};
use super::redrive::{MessageFilterArgs, TransferArgs};

/// The message states that `peek` can show. The API uses the same names.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub enum PeekState {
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
    Retained,
}

/// Options of `leveret peek`.
#[derive(Debug, Args)]
pub struct PeekArgs {
    /// Queue name
    queue: String,
    /// State of the messages to show
    #[arg(long, value_enum, default_value_t)]
    state: PeekState,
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
    fits: MessageFilterArgs,
    /// Print each message as a line of JSON
    #[arg(long)]
    json: bool,
    /// Virtual host
    #[arg(short = 'p', long, default_value = "/")]
    vhost: String,
}

/// Options of `leveret rewind`.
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
pub struct RewindArgs {
    /// Queue name
    queue: String,
    /// Time to rewind to: a date (2027-01-31T12:00), a Unix timestamp, a duration before now (60s, 1h30m), or 0 for the beginning
    #[arg(required_unless_present_any = ["undo", "status", "stop"], conflicts_with_all = ["undo", "status", "stop"])]
    time: Option<String>,
    /// Undo the last rewind. Messages that were already delivered again are not affected
    #[arg(long, conflicts_with_all = ["to", "rate", "status", "stop", "MessageFilterArgs"])]
    undo: bool,
    /// Show the number of affected messages without changing anything
    #[arg(long, conflicts_with_all = ["status", "stop"])]
    dry_run: bool,
    /// Publish copies to this queue, declaring it if it does not exist
    #[arg(long, value_name = "QUEUE")]
    to: Option<String>,
    #[command(flatten)]
    fits: MessageFilterArgs,
    #[command(flatten)]
    going: TransferArgs,
    /// Virtual host
    #[arg(short = 'p', long, default_value = "/")]
    vhost: String,
}

fn time(ms: u64) -> String {
    date_and_time(ms / 1000)
}

/// Formats a number of messages.
pub(super) fn message_count(count: u64) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} message{plural}")
}

/// Prints each message as a summary line followed by its body.
///
/// # Errors
/// The queue does not exist or has no matching messages.
pub fn peek(config: &Config, args: &PeekArgs) -> Result<String, String> {
    let state = args.state.to_possible_value().unwrap_or_default();
    let times = [("since", &args.since), ("until", &args.until)];
    let times = times.into_iter();
    let times = times.filter_map(|(name, time)| Some((name, time.as_deref()?)));
    let mut query = format!("state={}", state.get_name());
    for (name, value) in times.chain(args.fits.conditions()) {
        query.push_str(&format!("&{name}={}", percent_encode(value)));
    }
    let path = api_path(&["leveret", "queues", &args.vhost, &args.queue, "messages"]);
    let (mut skip, mut remaining) = (args.skip, args.count);
    let mut out = io::stdout().lock();
    let failed = |error: io::Error| format!("standard output: {error}");
    while remaining > 0 {
        let page = format!("{path}?{query}&skip={skip}&count={remaining}");
        let body = api_send(config, "GET", &page, &Value::Null)?;
        let page: MessagePage = decode(&body)?;
        for set in page.skipped_sets.iter().filter(|_| skip == args.skip) {
            let note =
                format!("warning: broker set {set} is unavailable, so its messages are not shown");
            writeln!(io::stderr(), "{note}").map_err(|error| format!("standard error: {error}"))?;
        }
        for (at, item) in page.items.iter().enumerate() {
            remaining = remaining.saturating_sub(1);
            if args.json {
                // The node's own JSON includes the fields that only a newer release knows.
                writeln!(out, "{}", body["items"][at]).map_err(failed)?;
                continue;
            }
            writeln!(out, "{}", summary(item)).map_err(failed)?;
            let text = readable_body(&item.message);
            out.write_all(&text).map_err(failed)?;
            out.write_all(b"\n").map_err(failed)?;
        }
        match page.next {
            Some(next) => skip = next,
            None => break,
        }
    }
    if remaining < args.count {
        return Ok(String::new());
    }
    let hint = match args.state {
        PeekState::Ready => delayed_hint(config, &args.vhost, &args.queue),
        _ => "",
    };
    Err(format!(
        "queue '{}' has no matching messages{hint}",
        args.queue
    ))
}

/// Formats a message's metadata as one line.
fn summary(item: &BrowsedMessage) -> String {
    let id = item.message.properties["message_id"].as_str();
    let consumer = item.consumer.clone().flatten();
    let fields = [
        ("key", Some(item.message.routing_key.clone())),
        ("id", id.map(str::to_owned)),
        ("bytes", Some(item.message.payload_bytes.to_string())),
        ("deliveries", Some(item.acquired_count.to_string())),
        ("failed", Some(item.delivery_count.to_string())),
        ("dead-lettered", item.reason.clone()),
        ("by", consumer.map(|consumer| consumer.consumer_tag)),
        ("leased until", item.leased_until.map(time)),
        ("visible at", item.visible_at.map(time)),
        ("expires at", item.expires_at.map(time)),
    ];
    let mut summary = format!("-- {}", time(item.published_at));
    for (name, value) in fields {
        summary.extend(value.map(|value| format!("  {name} {value}")));
    }
    summary
}

/// Describes a copy of retained messages that has started, or that a dry run would start.
fn describe_copy(config: &Config, args: &RewindArgs, copy: &RewindCopy) -> Result<String, String> {
    let kept = message_count(copy.messages_retained);
    let since = time(copy.kept_since);
    let queue = &args.queue;
    let to = match &args.to {
        Some(to) => format!("to '{to}'"),
        None => format!("to the end of '{queue}'"),
    };
    let all = format!("{kept} retained by '{queue}' since {since} UTC");
    if !args.dry_run {
        let which = match args.fits.conditions().next() {
            Some(_) => "copying the matches among",
            None => "copying",
        };
        return Ok(format!(
            "{which} {all} {to}; check progress with: leveret rewind {queue} --status\n"
        ));
    }
    if args.fits.conditions().next().is_none() {
        return Ok(format!("would copy {all} {to}\n"));
    }
    let (count, bytes) = count_matching(config, args, copy.kept_since)?;
    let count = message_count(count);
    Ok(format!(
        "would copy {count} ({bytes} bytes) of the {all} {to}\n"
    ))
}

/// Returns the number and total size of the retained messages that match the filter.
fn count_matching(config: &Config, args: &RewindArgs, since: u64) -> Result<(u64, u64), String> {
    let path = api_path(&["leveret", "queues", &args.vhost, &args.queue, "messages"]);
    let mut query = format!("state=retained&since={since}&count=1000&truncate=0");
    for (name, value) in args.fits.conditions() {
        query.push_str(&format!("&{name}={}", percent_encode(value)));
    }
    let (mut skip, mut count, mut bytes) = (Some(0), 0, 0);
    while let Some(from) = skip {
        let page = format!("{path}?{query}&skip={from}");
        let page: MessagePage = api_call(config, "GET", &page, &Value::Null)?;
        for item in &page.items {
            count += 1;
            bytes += item.message.payload_bytes;
        }
        skip = page.next;
    }
    Ok((count, bytes))
}

/// Makes consumed messages ready again or publishes copies of them. A dry run only reports the effect.
///
/// # Errors
/// The queue does not retain messages, or the time is invalid.
pub fn rewind(config: &Config, args: &RewindArgs) -> Result<String, String> {
    let shovel = format!("rewind {}", args.queue);
    if let Some(output) = args.going.status_or_stop(config, &args.vhost, &shovel)? {
        return Ok(output);
    }
    let path = api_path(&["leveret", "queues", &args.vhost, &args.queue, "rewind"]);
    let mut request = json!({
        "to": args.time,
        "undo": args.undo,
        "dry_run": args.dry_run,
        "target": args.to,
        "rate": args.going.rate,
    });
    for (name, value) in args.fits.conditions() {
        request[name] = json!(value);
    }
    let declared = match &args.to {
        Some(to) if !queue_exists(config, &args.vhost, to)? => {
            let verb = if args.dry_run { "would be" } else { "will be" };
            format!("queue '{to}' does not exist and {verb} declared\n")
        }
        _ => String::new(),
    };
    let response: RewindResult = api_call(config, "POST", &path, &request)?;
    if let Some(copy) = &response.copy {
        return Ok(declared + &describe_copy(config, args, copy)?);
    }
    let messages = message_count(response.messages);
    let bytes = response.message_bytes;
    let outcome = match (args.undo, args.dry_run) {
        (false, false) => "visible again",
        (false, true) => "would be visible again",
        (true, false) => "no longer visible",
        (true, true) => "would no longer be visible",
    };
    let span = match (response.first_published_at, response.last_published_at) {
        (Some(first), Some(last)) => {
            format!(", published from {} to {} UTC", time(first), time(last))
        }
        _ => String::new(),
    };
    Ok(format!("{outcome}: {messages}, {bytes} bytes{span}\n"))
}
