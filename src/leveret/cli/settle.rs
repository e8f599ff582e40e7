//! `leveret settle`: ends or extends a lease by its receipt.

use clap::Args;
use leveret::config::Config;
use serde_json::json;

use super::ctl::client::api_path;
use super::message::api_send;

/// Options of `leveret settle`.
#[derive(Debug, Args)]
pub struct SettleArgs {
    /// Receipt handle, from the message's x-receipt-handle header. Without options the message is acknowledged
    #[arg(allow_hyphen_values = true)]
    receipt: String,
    /// Requeue the message
    #[arg(long, conflicts_with_all = ["reject", "extend"])]
    requeue: bool,
    /// Reject the message: it is dead-lettered or dropped
    #[arg(long, conflicts_with = "extend")]
    reject: bool,
    /// Extend the visibility timeout to this many seconds from now (at most 43200)
    #[arg(long, value_name = "SECONDS")]
    extend: Option<u32>,
}

/// Settles or extends the lease, and returns the output.
///
/// # Errors
/// The lease has already ended, or the receipt is invalid.
pub fn settle(config: &Config, args: &SettleArgs) -> Result<String, String> {
    let (action, output) = match (args.requeue, args.reject, args.extend) {
        (true, ..) => ("requeue", "requeued\n"),
        (_, true, _) => ("reject", "rejected\n"),
        (.., Some(_)) => ("extend", "extended\n"),
        _ => ("ack", "settled\n"),
    };
    let mut body = json!({"receipt_handle": args.receipt, "action": action});
    if let Some(seconds) = args.extend {
        body["visibility_timeout"] = json!(u64::from(seconds) * 1_000);
    }
    api_send(config, "POST", &api_path(&["leveret", "receipts"]), &body)?;
    Ok(output.to_owned())
}
