//! `leveret redrive`: moves dead-lettered messages back to their source queues, or to another queue.
//!
//! The cluster runs a redrive as a shovel with a well-known name; this module starts, inspects and stops that shovel.
//! `leveret rewind` uses the same options for its copies.

use clap::Args;
use leveret::base::text::escaped;
use leveret::config::Config;
use serde_json::{Map, Value, json};

use super::ctl::client::at;
use super::message::{ask, good, require_queue};

/// Which messages are meant, where not all are.
#[derive(Debug, Default, Args)]
pub struct Fits {
    /// Only messages whose routing key matches this topic pattern (`*` is one word, `#` is zero or more)
    #[arg(long, alias = "key", value_name = "PATTERN")]
    routing_key: Option<String>,
    /// Only messages with this header
    #[arg(long, value_name = "NAME=VALUE")]
    header: Option<String>,
    /// Only messages with this message id
    #[arg(long, alias = "id", value_name = "ID", allow_hyphen_values = true)]
    message_id: Option<String>,
    /// Only messages with this correlation id
    #[arg(
        long,
        alias = "correlation",
        value_name = "ID",
        allow_hyphen_values = true
    )]
    correlation_id: Option<String>,
    /// Only messages whose body contains this text
    #[arg(long)]
    text: Option<String>,
}

impl Fits {
    /// What is asked for, by the names of the API's fields.
    pub fn given(&self) -> impl Iterator<Item = (&'static str, &str)> {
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

/// How messages go that a shovel sends, or whether they do.
#[derive(Debug, Default, Args)]
pub struct Going {
    /// Maximum number of messages per second
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Show the progress of the running operation
    #[arg(long, conflicts_with_all = ["to", "rate", "stop", "Fits"])]
    pub status: bool,
    /// Stop the running operation. The remaining messages stay in the queue
    #[arg(long, conflicts_with_all = ["to", "rate", "Fits"])]
    pub stop: bool,
}

impl Going {
    /// What there is to say of a shovel of this name, if that is all that is wanted, or that it is stopped.
    ///
    /// # Errors
    /// The node does not say, or there is none to stop.
    pub fn only(&self, config: &Config, vhost: &str, name: &str) -> Result<Option<String>, String> {
        match (self.status, self.stop) {
            (true, _) => status(config, vhost, name).map(Some),
            (_, true) => stop(config, vhost, name).map(Some),
            _ => Ok(None),
        }
    }
}

/// What is sent home.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  leveret redrive failed                          move every message back to its source queue
  leveret redrive failed --header order=4711      move one message; the others keep their order
  leveret redrive failed --to orders --rate 100   move them to 'orders', at most 100 per second
  leveret redrive failed --status                 show the progress; --stop cancels the redrive")]
pub struct Redrive {
    /// Dead-letter queue
    queue: String,
    /// Move the messages to this existing queue instead of their source queues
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

/// Starts one, or says how it is, or stops it.
///
/// # Errors
/// There is no such queue, or no redrive of it.
pub fn redrive(config: &Config, wanted: &Redrive) -> Result<String, String> {
    let (queue, vhost) = (&wanted.queue, &wanted.vhost);
    let name = format!("redrive {queue}");
    if let Some(said) = wanted.going.only(config, vhost, &name)? {
        return Ok(said);
    }
    for queue in std::iter::once(queue).chain(&wanted.to) {
        require_queue(config, vhost, queue)?;
    }
    let before = row(config, vhost, &name)?;
    if before
        .as_ref()
        .is_some_and(|row| row["state"] != "terminated")
    {
        return Err(format!(
            "a redrive of '{queue}' is already running; use --status to see its progress, or --stop to cancel it"
        ));
    }
    let address = format!("amqp:///{}", escaped(vhost));
    let mut shovel = json!({
        "src-uri": address,
        "dest-uri": address,
        "src-queue": queue,
        "src-delete-after": "queue-length",
        "src-predeclared": true,
        "dest-predeclared": true,
    });
    match &wanted.to {
        Some(to) => shovel["dest-queue"] = json!(to),
        None => shovel["dest-home"] = json!(true),
    }
    let fits = wanted.fits.given();
    let fits: Map<String, Value> = fits
        .map(|(name, value)| (name.replace('_', "-"), json!(value)))
        .collect();
    if !fits.is_empty() {
        shovel["filter"] = json!(fits);
    }
    if let Some(rate) = wanted.going.rate {
        shovel["rate"] = json!(rate);
    }
    let path = at(&["parameters", "shovel", vhost, &name]);
    good(ask(config, "PUT", &path, &json!({"value": shovel}))?)?;
    if before.is_some() {
        // The same once more would not start it. If it has started since, it is not there to be restarted or begins anew.
        let path = at(&["shovels", "vhost", vhost, &name, "restart"]);
        ask(config, "DELETE", &path, &Value::Null)?;
    }
    Ok(format!(
        "started; check progress with: leveret redrive {queue} --status\n"
    ))
}

/// Stops a shovel of this name.
fn stop(config: &Config, vhost: &str, name: &str) -> Result<String, String> {
    let path = at(&["parameters", "shovel", vhost, name]);
    match ask(config, "DELETE", &path, &Value::Null)? {
        reply if reply.status == 404 => Err(format!(
            "nothing to stop: '{name}' is not running in vhost '{vhost}'"
        )),
        reply => good(reply).map(|_| "stopped\n".to_owned()),
    }
}

/// What the API says of a shovel, if there is one.
fn row(config: &Config, vhost: &str, name: &str) -> Result<Option<Value>, String> {
    let rows = good(ask(config, "GET", &at(&["shovels", vhost]), &Value::Null)?)?;
    let mut rows = rows.as_array().into_iter().flatten();
    if let Some(row) = rows.find(|row| row["name"] == name) {
        return Ok(Some(row.clone()));
    }
    // Between its definition and its start it is in no list.
    let path = at(&["parameters", "shovel", vhost, name]);
    let defined = ask(config, "GET", &path, &Value::Null)?;
    Ok(defined.is_good().then(|| json!({"state": "starting"})))
}

/// How far a shovel is.
fn status(config: &Config, vhost: &str, name: &str) -> Result<String, String> {
    let Some(row) = row(config, vhost, name)? else {
        return Ok("not running: finished or stopped\n".to_owned());
    };
    let number = |key: &str| row[key].as_u64().unwrap_or_default();
    Ok(match row["state"].as_str() {
        Some("running") => {
            let (sent, looked, left) = (
                number("forwarded"),
                number("looked_at"),
                number("remaining"),
            );
            let all = looked + left;
            format!("running: {sent} sent, {looked} of {all} examined\n")
        }
        Some("terminated") => format!("failed: {}\n", row["reason"].as_str().unwrap_or_default()),
        state => format!("{}\n", state.unwrap_or_default()),
    })
}
