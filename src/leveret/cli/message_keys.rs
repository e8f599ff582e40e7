//! `leveret cancel` and `leveret reschedule`: change a waiting message by its key.

use clap::Args;
use leveret::config::Config;
use leveret_api_types::messages::ChangedMessages;
use serde_json::json;

use super::ctl::client::{api_path, decode};
use super::message::{api_request, no_queue};
use super::peek_rewind::message_count;

/// The arguments that select a message.
#[derive(Debug, Args)]
pub struct KeyArgs {
    /// Queue name
    queue: String,
    /// The message's x-message-key header
    key: String,
    /// Virtual host
    #[arg(short = 'p', long, default_value = "/")]
    vhost: String,
}

/// Reschedules the message, or without a delay cancels it. Returns the output.
///
/// # Errors
/// The queue does not exist or has no keys, or it is too late.
pub fn change_by_key(
    config: &Config,
    args: &KeyArgs,
    delay_ms: Option<u64>,
) -> Result<String, String> {
    let KeyArgs { queue, key, vhost } = args;
    let (action, done) =
        delay_ms.map_or(("cancel", "cancelled"), |_| ("reschedule", "rescheduled"));
    let path = api_path(&["queues", vhost, queue, action]);
    let request = json!({"key": key, "delay": delay_ms});
    let body = api_request(config, "POST", &path, &request)?.into_body_if_found()?;
    let body = body.ok_or_else(|| no_queue(vhost, queue))?;
    let count = message_count(decode::<ChangedMessages>(&body)?.messages);
    Ok(format!("{done} {count}\n"))
}

pub(super) fn parse_delay(text: &str) -> Result<u64, &'static str> {
    leveret_base::text::parse_duration_ms(text).ok_or("expected a duration such as 0s, 90s or 2h")
}
