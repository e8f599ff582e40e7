//! `leveret keys`: access keys for programs that sign their requests.

use std::io::{self, BufRead, Read};

use clap::Subcommand;
use leveret::config::Config;
use serde_json::{Value, json};

use super::ctl::client::api_path;
use super::message::{api_request, success_body};

const SECRET_BYTES_MAX: u64 = 4096;

/// Subcommands of `keys`.
#[derive(Debug, Subcommand)]
pub enum KeysCommand {
    /// List access keys without their secrets (the default)
    List,
    /// Create an access key. Its secret is shown only once
    #[command(alias = "make")]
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
    #[command(alias = "end")]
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
            let rows = success_body(api_request(
                config,
                "GET",
                &api_path(&["leveret", "keys"]),
                &Value::Null,
            )?)?;
            Ok(format_table(
                rows.as_array().map(Vec::as_slice).unwrap_or_default(),
            ))
        }
        KeysCommand::Create { user, note, vhost } => {
            let body = json!({"user": user, "note": note, "vhost": vhost});
            let created = success_body(api_request(
                config,
                "POST",
                &api_path(&["leveret", "keys"]),
                &body,
            )?)?;
            let text = |key: &str| created[key].as_str().unwrap_or_default().to_owned();
            Ok(format!(
                "id      {}\nsecret  {}\nThe secret is not shown again.\n",
                text("id"),
                text("secret")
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
            success_body(api_request(
                config,
                "PUT",
                &api_path(&["leveret", "keys", &id]),
                &body,
            )?)?;
            Ok("imported\n".to_owned())
        }
        KeysCommand::Delete { id } => {
            let path = api_path(&["leveret", "keys", &id]);
            match api_request(config, "DELETE", &path, &Value::Null)? {
                reply if reply.status == 404 => Err(format!("there is no access key '{id}'")),
                reply => success_body(reply).map(|_| "deleted\n".to_owned()),
            }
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

fn format_table(rows: &[Value]) -> String {
    if rows.is_empty() {
        return "there are no access keys\n".to_owned();
    }
    let columns = ["id", "user", "vhost", "note"];
    let text = |row: &Value, key: &str| row[key].as_str().unwrap_or_default().to_owned();
    let width = |key: &str| {
        let lengths = rows.iter().map(|row| text(row, key).chars().count());
        lengths.chain([key.len()]).max().unwrap_or_default()
    };
    let widths = columns.map(width);
    let line = |cells: [String; 4]| {
        let cells = cells.into_iter().zip(widths);
        let cells: Vec<String> = cells
            .map(|(cell, width)| format!("{cell:width$}"))
            .collect();
        format!("{}\n", cells.join("  ").trim_end())
    };
    let head = line(columns.map(str::to_owned));
    let rows = rows
        .iter()
        .map(|row| line(columns.map(|key| text(row, key))));
    head + &rows.collect::<String>()
}
