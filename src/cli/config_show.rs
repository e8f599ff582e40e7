//! `leveret config show`: the local node's effective configuration, and the source of each value.

use clap::Args;
use leveret::config::Config;
use serde_json::{Value, json};

use super::message::{api_request, success_body};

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
    let rows = success_body(api_request(
        config,
        "GET",
        "/api/leveret/configuration",
        &Value::Null,
    )?)?;
    let rows = rows.as_array().cloned().unwrap_or_default();
    let is_configured = |row: &Value| row["source"] != "default" || !row["after_restart"].is_null();
    let rows: Vec<Value> = rows
        .into_iter()
        .filter(|row| args.all || is_configured(row))
        .collect();
    Ok(match args.json {
        true => format!("{}\n", json!(rows)),
        false => rows.iter().map(line).collect(),
    })
}

fn line(row: &Value) -> String {
    let text = |key: &str| row[key].as_str();
    let source = text("place").or(text("source")).unwrap_or_default();
    let mut remark = source.to_owned();
    if let Some(next) = text("after_restart") {
        remark += &format!("; after a restart: {next}");
    }
    if let Some(reason) = text("without_effect") {
        remark += &format!("; no effect: {reason}");
    }
    let (key, value) = (text("key"), text("value"));
    let (key, value) = (key.unwrap_or_default(), value.unwrap_or_default());
    format!("{key} = {value}    # {remark}\n")
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn line_shows_the_source_and_the_pending_value() {
        let mut row = json!({"key": "heartbeat", "value": "7", "source": "file", "place": "x.conf:3",
            "after_restart": null, "without_effect": null});
        assert_eq!(line(&row), "heartbeat = 7    # x.conf:3\n");
        row["after_restart"] = json!("8");
        row["place"] = Value::Null;
        assert_eq!(line(&row), "heartbeat = 7    # file; after a restart: 8\n");
    }
}
