//! `leveret settle`: ends or extends a lease by its receipt.

use clap::Args;
use leveret::config::Config;
use serde_json::json;

use super::ctl::client::at;
use super::message::{ask, good};

/// Which lease, and what becomes of it.
#[derive(Debug, Args)]
pub struct Settle {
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

/// Settles, and says so.
///
/// # Errors
/// The lease had ended, or this is no receipt.
pub fn settle(config: &Config, wanted: &Settle) -> Result<String, String> {
    let (action, told) = match (wanted.requeue, wanted.reject, wanted.extend) {
        (true, ..) => ("requeue", "requeued\n"),
        (_, true, _) => ("reject", "rejected\n"),
        (.., Some(_)) => ("extend", "extended\n"),
        _ => ("ack", "settled\n"),
    };
    let mut body = json!({"receipt_handle": wanted.receipt, "action": action});
    if let Some(seconds) = wanted.extend {
        body["visibility_timeout"] = json!(u64::from(seconds) * 1_000);
    }
    good(ask(config, "POST", &at(&["leveret", "receipts"]), &body)?)?;
    Ok(told.to_owned())
}
