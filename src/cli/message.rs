//! `leveret publish` and `leveret get`: a first message, without a client or an account.

use std::io::{self, Read, Write};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret::config::Config;
use serde_json::{Value, json};

use super::ctl::client::{Client, Reply, at};

const ANSWER_LIMIT: Duration = Duration::from_secs(30);
const BODY_BYTES_MAX: u64 = 16 << 20;

/// What the node of this configuration answers.
///
/// # Errors
/// None serves.
pub fn ask(config: &Config, method: &str, path: &str, body: &Value) -> Result<Reply, String> {
    let client = Client::new(&config.data_dir, Some(ANSWER_LIMIT));
    let body = match method {
        "GET" => String::new(),
        _ => body.to_string(),
    };
    let reply = client.ask(method, path, body.as_bytes());
    let directory = config.data_dir.display();
    reply.map_err(|_| format!("no response from a node with the data directory {directory}; start it, or check --data-dir"))
}

/// An answer that is none of an error.
///
/// # Errors
/// The reason it gives.
pub fn good(reply: Reply) -> Result<Value, String> {
    match reply.is_good() {
        true => Ok(reply.value),
        false => Err(reply.reason()),
    }
}

/// Returns whether a queue exists.
///
/// # Errors
/// The node is not running, or cannot tell.
pub fn queue_exists(config: &Config, vhost: &str, queue: &str) -> Result<bool, String> {
    let path = format!("{}?disable_stats=true", at(&["queues", vhost, queue]));
    match ask(config, "GET", &path, &Value::Null)? {
        reply if reply.status == 404 => Ok(false),
        reply => good(reply).map(|_| true),
    }
}

/// Checks that a queue exists.
///
/// # Errors
/// It does not, or the node cannot tell.
pub fn require_queue(config: &Config, vhost: &str, queue: &str) -> Result<(), String> {
    if queue_exists(config, vhost, queue)? {
        return Ok(());
    }
    Err(format!(
        "no queue '{queue}' in vhost '{vhost}'; check the name with `leveret ctl list_queues`, or declare the queue first"
    ))
}

/// Publishes `text`, or standard input, to a queue, which is declared if there is none.
///
/// # Errors
/// Why not.
pub fn publish(
    config: &Config,
    vhost: &str,
    queue: &str,
    text: Option<String>,
) -> Result<String, String> {
    let body = match text {
        Some(text) => text.into_bytes(),
        None => {
            let mut body = Vec::new();
            let read = io::stdin().take(BODY_BYTES_MAX).read_to_end(&mut body);
            read.map_err(|error| format!("standard input: {error}"))?;
            body
        }
    };
    let mut told = String::new();
    if !queue_exists(config, vhost, queue)? {
        let path = at(&["queues", vhost, queue]);
        good(ask(config, "PUT", &path, &json!({"durable": true}))?)?;
        told = format!("declared queue '{queue}', which did not exist\n");
    }
    let (payload, encoding) = match String::from_utf8(body) {
        Ok(text) => (text, "string"),
        Err(other) => (STANDARD.encode(other.as_bytes()), "base64"),
    };
    let message = json!({
        "properties": {"delivery_mode": 2},
        "routing_key": queue,
        "payload": payload,
        "payload_encoding": encoding,
    });
    let path = at(&["exchanges", vhost, "amq.default", "publish"]);
    let answer = good(ask(config, "POST", &path, &message)?)?;
    match answer["routed"].as_bool() {
        Some(true) => Ok(told + "published\n"),
        _ => Err(format!("queue '{queue}' did not accept the message")),
    }
}

/// A message's body, from the API's row.
pub fn body_of(message: &Value) -> Vec<u8> {
    let payload = message["payload"].as_str().unwrap_or_default();
    match message["payload_encoding"].as_str() {
        Some("base64") => STANDARD.decode(payload).unwrap_or_default(),
        _ => payload.as_bytes().to_vec(),
    }
}

/// Takes messages from a queue, or (`keep`) shows them and puts them back; a line each.
///
/// # Errors
/// There is none, or no such queue.
pub fn get(
    config: &Config,
    vhost: &str,
    queue: &str,
    count: u32,
    keep: bool,
) -> Result<String, String> {
    let wanted = json!({
        "count": count,
        "ackmode": if keep { "ack_requeue_true" } else { "ack_requeue_false" },
        "encoding": "auto",
    });
    require_queue(config, vhost, queue)?;
    let path = at(&["queues", vhost, queue, "get"]);
    let messages = good(ask(config, "POST", &path, &wanted)?)?;
    let messages = messages.as_array().map(Vec::as_slice).unwrap_or_default();
    if messages.is_empty() {
        return Err(format!("queue '{queue}' has no ready messages"));
    }
    let mut out = io::stdout().lock();
    for message in messages {
        let written = out
            .write_all(&body_of(message))
            .and_then(|()| out.write_all(b"\n"));
        written.map_err(|error| format!("standard output: {error}"))?;
    }
    Ok(String::new())
}
