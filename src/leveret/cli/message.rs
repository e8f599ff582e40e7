//! `leveret publish` and `leveret get`: send and receive messages without a client library or credentials.

use std::io::{self, BufRead, Read, Write};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret::config::Config;
use leveret_api_types::messages::{MessagePage, MessageRow, PublishedMessage};
use leveret_api_types::rows::QueueRow;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::ctl::client::{ControlClient, ControlResponse, api_path, decode};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const BODY_BYTES_MAX: u64 = 16 << 20;

/// Sends an API request to the local node.
///
/// # Errors
/// The node is unreachable.
pub fn api_request(
    config: &Config,
    method: &str,
    path: &str,
    body: &Value,
) -> Result<ControlResponse, String> {
    let client = ControlClient::new(&config.data_dir, Some(RESPONSE_TIMEOUT));
    let body = match method {
        "GET" => String::new(),
        _ => body.to_string(),
    };
    let reply = client.request(method, path, body.as_bytes());
    let directory = config.data_dir.display();
    reply.map_err(|_| format!("no response from a node with the data directory {directory}; start it, or check --config and --data-dir"))
}

/// Sends an API request that must succeed, and returns the response body.
///
/// # Errors
/// The node is unreachable or refuses the request.
pub fn api_send(config: &Config, method: &str, path: &str, body: &Value) -> Result<Value, String> {
    api_request(config, method, path, body)?.into_body()
}

/// Sends an API request that must succeed, and reads a response that has a fixed shape.
///
/// # Errors
/// The node is unreachable or refuses the request, or the response has another shape.
pub fn api_call<T: DeserializeOwned>(
    config: &Config,
    method: &str,
    path: &str,
    body: &Value,
) -> Result<T, String> {
    decode(&api_send(config, method, path, body)?)
}

/// Returns whether a queue exists.
///
/// # Errors
/// The node is not running, or the request fails.
pub fn queue_exists(config: &Config, vhost: &str, queue: &str) -> Result<bool, String> {
    let path = format!("{}?disable_stats=true", api_path(&["queues", vhost, queue]));
    let reply = api_request(config, "GET", &path, &Value::Null)?;
    Ok(reply.into_body_if_found()?.is_some())
}

/// Returns the error for a queue that does not exist.
pub fn no_queue(vhost: &str, queue: &str) -> String {
    format!("no queue '{queue}' in vhost '{vhost}'")
}

/// Checks that a queue exists.
///
/// # Errors
/// It does not exist, or the request fails.
pub fn require_queue(config: &Config, vhost: &str, queue: &str) -> Result<(), String> {
    if queue_exists(config, vhost, queue)? {
        return Ok(());
    }
    let hint = "; check the name with `leveret ctl list_queues`, or declare the queue first";
    Err(no_queue(vhost, queue) + hint)
}

/// Reads the first line of standard input, up to `bytes_max`.
///
/// # Errors
/// Standard input cannot be read.
pub fn read_line(bytes_max: u64) -> Result<String, String> {
    let mut line = String::new();
    let read = io::stdin().lock().take(bytes_max).read_line(&mut line);
    read.map_err(|error| format!("standard input: {error}"))?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Reads a message body from standard input. Input longer than [`BODY_BYTES_MAX`] is refused, not truncated.
fn read_body(input: impl Read) -> Result<Vec<u8>, String> {
    let mut body = Vec::new();
    let read = input.take(BODY_BYTES_MAX + 1).read_to_end(&mut body);
    read.map_err(|error| format!("standard input: {error}"))?;
    if body.len() as u64 > BODY_BYTES_MAX {
        return Err(format!(
            "standard input is longer than {} MiB; publish the message with an AMQP client",
            BODY_BYTES_MAX >> 20
        ));
    }
    Ok(body)
}

/// Publishes `text`, or standard input, to a queue. Declares the queue if it does not exist.
///
/// # Errors
/// The node is unreachable, or the message was not accepted.
pub fn publish(
    config: &Config,
    vhost: &str,
    queue: &str,
    text: Option<String>,
) -> Result<String, String> {
    let body = match text {
        Some(text) => text.into_bytes(),
        None => read_body(io::stdin())?,
    };
    let mut notice = String::new();
    if !queue_exists(config, vhost, queue)? {
        let path = api_path(&["queues", vhost, queue]);
        api_send(config, "PUT", &path, &json!({"durable": true}))?;
        notice = format!("declared queue '{queue}', which did not exist\n");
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
    let path = api_path(&["exchanges", vhost, "amq.default", "publish"]);
    let response: PublishedMessage = api_call(config, "POST", &path, &message)?;
    match response.routed {
        true => Ok(notice + "published\n"),
        false => Err(format!("queue '{queue}' did not accept the message")),
    }
}

/// Returns a message's body. An AMQP 1.0 string loses its section descriptor, type code and length.
pub fn readable_body(message: &MessageRow) -> Vec<u8> {
    let body = match message.payload_encoding.as_str() {
        "base64" => STANDARD.decode(&message.payload).unwrap_or_default(),
        _ => message.payload.as_bytes().to_vec(),
    };
    match &body[..] {
        [0x00, 0x53, 0x77, 0xa1, _, text @ ..]
        | [0x00, 0x53, 0x77, 0xb1, _, _, _, _, text @ ..]
            if message.properties["type"] == "amqp-1.0" =>
        {
            text.to_vec()
        }
        _ => body,
    }
}

/// Gets messages from a queue and prints one body per line. With `keep`, they are requeued.
///
/// # Errors
/// The queue does not exist, is paused or has no ready messages.
pub fn get(
    config: &Config,
    vhost: &str,
    queue: &str,
    count: u32,
    keep: bool,
) -> Result<String, String> {
    let request = json!({
        "count": count,
        "ackmode": if keep { "ack_requeue_true" } else { "ack_requeue_false" },
        "encoding": "auto",
    });
    require_queue(config, vhost, queue)?;
    let path = api_path(&["queues", vhost, queue, "get"]);
    let messages: Vec<MessageRow> = api_call(config, "POST", &path, &request)?;
    if messages.is_empty() {
        let path = api_path(&["queues", vhost, queue]);
        let fetch = |query: &str| {
            let response = api_request(config, "GET", &format!("{path}{query}"), &Value::Null);
            response.map(|response| decode::<QueueRow>(&response.value).unwrap_or_default())
        };
        let row = fetch("?disable_stats=true")?;
        if row.paused {
            return Err(format!(
                "queue '{queue}' is paused; `leveret resume` restarts its deliveries"
            ));
        }
        let partitions = row.details.unwrap_or_default().partitions;
        if let Some(lost) = partitions.iter().find(|partition| !partition.available) {
            return Err(format!(
                "queue '{queue}' has no message to deliver while broker set {} is unavailable",
                lost.set
            ));
        }
        let counts = fetch("")?.counts.unwrap_or_default();
        if let Some(limit) = counts.limited_by {
            let filled = counts.limit_filled_for.map(|ms| {
                format!(
                    "; the same deliveries have filled that limit for {} s",
                    ms / 1000
                )
            });
            let (ready, filled) = (counts.messages_ready, filled.unwrap_or_default());
            return Err(format!(
                "queue '{queue}' has {ready} ready messages, but {limit} holds them back{filled}"
            ));
        }
        let hint = delayed_hint(config, vhost, queue);
        return Err(format!("queue '{queue}' has no ready messages{hint}"));
    }
    let mut out = io::stdout().lock();
    for message in &messages {
        let written = out
            .write_all(&readable_body(message))
            .and_then(|()| out.write_all(b"\n"));
        written.map_err(|error| format!("standard output: {error}"))?;
    }
    Ok(String::new())
}

/// Returns the end of a sentence that points to a queue's delayed messages, or nothing if none are found.
pub fn delayed_hint(config: &Config, vhost: &str, queue: &str) -> &'static str {
    let path = api_path(&["leveret", "queues", vhost, queue, "messages"])
        + "?state=delayed&count=1&truncate=0";
    match api_call::<MessagePage>(config, "GET", &path, &Value::Null) {
        Ok(page) if !page.items.is_empty() => {
            "; it has delayed messages, which `leveret peek --state delayed` shows"
        }
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_over_the_limit_is_refused_instead_of_truncated() {
        let read = |bytes| read_body(io::repeat(b'x').take(bytes)).map(|body| body.len() as u64);
        assert_eq!(read(BODY_BYTES_MAX), Ok(BODY_BYTES_MAX));
        let error = read(BODY_BYTES_MAX + 1).unwrap_err();
        assert!(error.contains("longer than 16 MiB"), "{error}");
    }
}
