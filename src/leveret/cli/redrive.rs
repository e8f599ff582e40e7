//! `leveret redrive`: moves dead-lettered messages back to their source queues, or to another queue.
//!
//! The cluster runs a redrive as a shovel with a well-known name; this module starts, inspects and stops that shovel.
//! `leveret rewind` uses the same options for its copies.

use clap::Args;
use leveret::base::text::percent_encode;
use leveret::config::Config;
use leveret_api_types::shovels::{EndedShovel, ShovelRow, ShovelRowState};
use serde_json::{Map, Value, json};

use super::ctl::client::api_path;
use super::message::{api_call, api_request, api_send, require_queue};

/// Options that select messages.
#[derive(Debug, Default, Args)]
pub struct MessageFilterArgs {
    /// Only messages whose routing key matches this topic pattern (`*` is one word, `#` is zero or more)
    #[arg(long, value_name = "PATTERN")]
    routing_key: Option<String>,
    /// Only messages with this header
    #[arg(long, value_name = "NAME=VALUE")]
    header: Option<String>,
    /// Only messages with this message id
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    message_id: Option<String>,
    /// Only messages with this correlation id
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    correlation_id: Option<String>,
    /// Only messages whose body contains this text
    #[arg(long)]
    text: Option<String>,
}

impl MessageFilterArgs {
    /// Returns the specified filters, under the API's field names.
    pub fn conditions(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let all = [
            ("routing_key", &self.routing_key),
            ("header", &self.header),
            ("message_id", &self.message_id),
            ("correlation_id", &self.correlation_id),
            ("text", &self.text),
        ];
        all.into_iter()
            .filter_map(|(name, value)| Some((name, value.as_deref()?)))
    }
}

/// Options that throttle, inspect or stop the shovel behind a redrive or a copy.
#[derive(Debug, Default, Args)]
pub struct TransferArgs {
    /// Maximum number of messages per second
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Show the progress of the running operation
    #[arg(long, conflicts_with_all = ["to", "rate", "stop", "MessageFilterArgs"])]
    pub status: bool,
    /// Stop the running operation. The remaining messages stay in the queue
    #[arg(long, conflicts_with_all = ["to", "rate", "MessageFilterArgs"])]
    pub stop: bool,
}

impl TransferArgs {
    /// Handles `--status` or `--stop` for the named shovel and returns the output. Returns `None` if neither is set.
    ///
    /// # Errors
    /// The request fails, or there is no shovel to stop.
    pub fn status_or_stop(
        &self,
        config: &Config,
        vhost: &str,
        name: &str,
    ) -> Result<Option<String>, String> {
        match (self.status, self.stop) {
            (true, _) => status(config, vhost, name).map(Some),
            (_, true) => stop(config, vhost, name).map(Some),
            _ => Ok(None),
        }
    }
}

/// Options of `leveret redrive`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  leveret redrive failed                          move every message back to its source queue
  leveret redrive failed --header order=4711      move one message; the others keep their order
  leveret redrive failed --to orders --rate 100   move them to 'orders', at most 100 per second
  leveret redrive failed --status                 show the progress; --stop cancels the redrive")]
pub struct RedriveArgs {
    /// Dead-letter queue
    queue: String,
    /// Move the messages to this existing queue instead of their source queues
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

/// Starts a redrive, shows its progress, or stops it.
///
/// # Errors
/// A queue does not exist, a redrive is already running, or there is none to stop.
pub fn redrive(config: &Config, args: &RedriveArgs) -> Result<String, String> {
    let (queue, vhost) = (&args.queue, &args.vhost);
    let name = format!("redrive {queue}");
    if let Some(output) = args.going.status_or_stop(config, vhost, &name)? {
        return Ok(output);
    }
    for queue in std::iter::once(queue).chain(&args.to) {
        require_queue(config, vhost, queue)?;
    }
    let previous = state(config, vhost, &name)?;
    if previous
        .as_ref()
        .is_some_and(|state| !matches!(state, ShovelRowState::Terminated { .. }))
    {
        return Err(format!(
            "a redrive of '{queue}' is already running; use --status to see its progress, or --stop to cancel it"
        ));
    }
    let address = format!("amqp:///{}", percent_encode(vhost));
    let mut shovel = json!({
        "src-uri": address,
        "dest-uri": address,
        "src-queue": queue,
        "src-delete-after": "queue-length",
        "src-predeclared": true,
        "dest-predeclared": true,
    });
    match &args.to {
        Some(to) => shovel["dest-queue"] = json!(to),
        None => shovel["dest-original-queue"] = json!(true),
    }
    let filter = args.fits.conditions();
    let filter: Map<String, Value> = filter
        .map(|(name, value)| (name.replace('_', "-"), json!(value)))
        .collect();
    if !filter.is_empty() {
        shovel["filter"] = json!(filter);
    }
    if let Some(rate) = args.going.rate {
        shovel["rate"] = json!(rate);
    }
    let path = api_path(&["parameters", "shovel", vhost, &name]);
    api_send(config, "PUT", &path, &json!({"value": shovel}))?;
    if previous.is_some() {
        // An unchanged definition does not restart a terminated shovel. If it has started in the meantime, this request either finds
        // nothing or restarts it.
        let path = api_path(&["shovels", "vhost", vhost, &name, "restart"]);
        api_request(config, "DELETE", &path, &Value::Null)?;
    }
    Ok(format!(
        "started; check progress with: leveret redrive {queue} --status\n"
    ))
}

/// Stops a shovel of this name.
fn stop(config: &Config, vhost: &str, name: &str) -> Result<String, String> {
    let path = api_path(&["parameters", "shovel", vhost, name]);
    let deleted = api_request(config, "DELETE", &path, &Value::Null)?.into_body_if_found()?;
    deleted
        .ok_or_else(|| format!("nothing to stop: '{name}' is not running in vhost '{vhost}'"))?;
    Ok("stopped\n".to_owned())
}

/// Returns a shovel's state from the API, if the shovel exists.
fn state(config: &Config, vhost: &str, name: &str) -> Result<Option<ShovelRowState>, String> {
    let path = api_path(&["shovels", vhost]);
    let rows: Vec<ShovelRow> = api_call(config, "GET", &path, &Value::Null)?;
    if let Some(row) = rows.into_iter().find(|row| row.name == name) {
        return Ok(Some(row.state));
    }
    // A shovel that is defined but has not started yet is not listed.
    let path = api_path(&["parameters", "shovel", vhost, name]);
    let defined = api_request(config, "GET", &path, &Value::Null)?;
    Ok(defined.is_success().then_some(ShovelRowState::Starting))
}

/// Describes how the last shovel of this name ended. A node forgets its results when it restarts.
fn last_result(config: &Config, vhost: &str, name: &str) -> Result<String, String> {
    let path = api_path(&["leveret", "shovels", vhost]);
    let newest_first: Vec<EndedShovel> = api_call(config, "GET", &path, &Value::Null)?;
    let Some(ended) = newest_first.iter().find(|ended| ended.name == name) else {
        return Ok("not running: finished or stopped\n".to_owned());
    };
    let outcome = if ended.stopped { "stopped" } else { "finished" };
    let (sent, skipped) = (ended.forwarded, ended.skipped);
    Ok(format!(
        "not running: {outcome}, {sent} sent, {skipped} skipped\n"
    ))
}

/// Describes a shovel's progress.
fn status(config: &Config, vhost: &str, name: &str) -> Result<String, String> {
    Ok(match state(config, vhost, name)? {
        None => last_result(config, vhost, name)?,
        Some(ShovelRowState::Starting) => "starting\n".to_owned(),
        Some(ShovelRowState::Running(progress)) => {
            let (sent, examined) = (progress.forwarded, progress.examined);
            let all = examined + progress.remaining.count().unwrap_or_default();
            format!("running: {sent} sent, {examined} of {all} examined\n")
        }
        Some(ShovelRowState::Terminated { reason }) => format!("failed: {reason}\n"),
    })
}
