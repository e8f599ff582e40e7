//! `leveret pause` and `leveret resume`: stop and restart a queue's deliveries.

use clap::Args;
use leveret::config::Config;
use serde_json::json;

use super::ctl::client::api_path;
use super::message::{api_request, no_queue};

/// Options of `leveret pause` and `leveret resume`.
#[derive(Debug, Args)]
pub struct PauseArgs {
    /// Queue name
    queue: String,
    /// Virtual host
    #[arg(short = 'p', long, default_value = "/")]
    vhost: String,
}

/// Pauses or resumes the queue, and returns the output.
///
/// # Errors
/// The queue does not exist, or the cluster cannot apply the change.
pub fn set_paused(config: &Config, args: &PauseArgs, paused: bool) -> Result<String, String> {
    let PauseArgs { queue, vhost } = args;
    let action = if paused { "pause" } else { "resume" };
    let path = api_path(&["queues", vhost, queue, action]);
    let body = api_request(config, "PUT", &path, &json!({}))?.into_body_if_found()?;
    body.ok_or_else(|| no_queue(vhost, queue))?;
    Ok(format!("{action}d queue '{queue}' in vhost '{vhost}'\n"))
}
