//! `leveret keys`: access keys for programs that sign their requests.

use std::io::{self, BufRead, Read};

use clap::Subcommand;
use leveret::config::Config;
use leveret_api_types::keys::{AccessKeyRow, CreatedAccessKey};
use serde_json::{Value, json};

use super::ctl::client::api_path;
use super::message::{api_call, api_request, api_send};

const SECRET_BYTES_MAX: u64 = 4096;

/// Subcommands of `keys`.
#[derive(Debug, Subcommand)]
pub enum KeysCommand {
    /// List access keys without their secrets (the default)
    List,
    /// Create an access key. Its secret is shown only once
    Create {
        /// User whose permissions the key has
        user: String,
        /// Description of the key
        #[arg(long, default_value = "")]
        note: String,
        /// Virtual host that the key gives access to
        #[arg(short = 'p', long, default_value = "/")]
        vhost: String,
    },
    /// Import an existing access key, or replace the secret of an imported one
    Import {
        /// User whose permissions the key has
        user: String,
        /// Access key id
        id: String,
        /// Secret access key [default: the first line of standard input]
        #[arg(allow_hyphen_values = true)]
        secret: Option<String>,
        /// Description of the key
        #[arg(long, default_value = "")]
        note: String,
        /// Virtual host that the key gives access to
        #[arg(short = 'p', long, default_value = "/")]
        vhost: String,
    },
    /// Delete an access key. Requests signed with it are refused from then on
    Delete {
        /// Access key id
        id: String,
    },
}

/// Runs a `keys` subcommand and returns its output.
///
/// # Errors
/// The node is unreachable or refuses the request.
pub fn keys(config: &Config, command: Option<KeysCommand>) -> Result<String, String> {
    match command.unwrap_or(KeysCommand::List) {
        KeysCommand::List => {
            let path = api_path(&["leveret", "keys"]);
            let rows: Vec<AccessKeyRow> = api_call(config, "GET", &path, &Value::Null)?;
            Ok(format_table(&rows))
        }
        KeysCommand::Create { user, note, vhost } => {
            let body = json!({"user": user, "note": note, "vhost": vhost});
            let path = api_path(&["leveret", "keys"]);
            let CreatedAccessKey { key, secret } = api_call(config, "POST", &path, &body)?;
            Ok(format!(
                "id      {}\nsecret  {secret}\nThe secret is not shown again.\n",
                key.id
            ))
        }
        KeysCommand::Import {
            user,
            id,
            secret,
            note,
            vhost,
        } => {
            let secret = secret.map_or_else(read_secret, Ok)?;
            let body = json!({"user": user, "secret": secret, "note": note, "vhost": vhost});
            api_send(config, "PUT", &api_path(&["leveret", "keys", &id]), &body)?;
            Ok("imported\n".to_owned())
        }
        KeysCommand::Delete { id } => {
            let path = api_path(&["leveret", "keys", &id]);
            let deleted =
                api_request(config, "DELETE", &path, &Value::Null)?.into_body_if_found()?;
            deleted.ok_or_else(|| format!("there is no access key '{id}'"))?;
            Ok("deleted\n".to_owned())
        }
    }
}

fn read_secret() -> Result<String, String> {
    let mut line = String::new();
    let read = io::stdin()
        .lock()
        .take(SECRET_BYTES_MAX)
        .read_line(&mut line);
    read.map_err(|error| format!("standard input: {error}"))?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

fn format_table(rows: &[AccessKeyRow]) -> String {
    if rows.is_empty() {
        return "there are no access keys\n".to_owned();
    }
    let mut table = vec![["id", "user", "vhost", "note"]];
    table.extend(
        rows.iter()
            .map(|row| [&*row.id, &row.user, &row.vhost, &row.note]),
    );
    let width = |column: usize| {
        let lengths = table.iter().map(|cells| cells[column].chars().count());
        lengths.max().unwrap_or_default()
    };
    let widths: [usize; 4] = std::array::from_fn(width);
    let line = |cells: &[&str; 4]| {
        let cells = cells.iter().zip(widths);
        let cells: Vec<String> = cells
            .map(|(cell, width)| format!("{cell:width$}"))
            .collect();
        format!("{}\n", cells.join("  ").trim_end())
    };
    table.iter().map(line).collect()
}
