//! `leveret config show`: the local node's effective configuration, and the source of each value.

use clap::Args;
use leveret::config::Config;
use leveret_api_types::configuration::ConfigurationRow;
use serde_json::{Value, json};

use super::ctl::client::decode;
use super::message::api_call;

/// Options of `leveret config show`.
#[derive(Debug, Args)]
pub struct ConfigShowArgs {
    /// Include keys that have their default value
    #[arg(long)]
    all: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Returns the keys and their values, with secrets redacted.
///
/// # Errors
/// The node is not running.
pub fn show(config: &Config, args: &ConfigShowArgs) -> Result<String, String> {
    let rows: Vec<Value> = api_call(config, "GET", "/api/leveret/configuration", &Value::Null)?;
    // JSON is printed as it was received, with any fields that a newer node adds.
    let (mut received, mut text) = (Vec::new(), String::new());
    for value in rows {
        let row: ConfigurationRow = decode(&value)?;
        if args.all || row.is_configured() {
            text += &line(&row);
            received.push(value);
        }
    }
    Ok(if args.json {
        format!("{}\n", json!(received))
    } else {
        text
    })
}

fn line(row: &ConfigurationRow) -> String {
    let mut remark = row.place.as_ref().unwrap_or(&row.source).clone();
    if let Some(next) = &row.after_restart {
        remark += &format!("; after a restart: {next}");
    }
    if let Some(reason) = &row.without_effect {
        remark += &format!("; no effect: {reason}");
    }
    format!("{} = {}    # {remark}\n", row.key, row.value)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn line_shows_the_source_and_the_pending_value() {
        let row = json!({"key": "heartbeat", "value": "7", "source": "file", "place": "x.conf:3",
            "after_restart": null, "without_effect": null});
        let mut row: ConfigurationRow = decode(&row).unwrap();
        assert_eq!(line(&row), "heartbeat = 7    # x.conf:3\n");
        row.after_restart = Some("8".to_owned());
        row.place = None;
        assert_eq!(line(&row), "heartbeat = 7    # file; after a restart: 8\n");
    }
}
