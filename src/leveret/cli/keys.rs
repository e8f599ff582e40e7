//! `leveret keys`: access keys for programs that sign their requests.

use clap::Subcommand;
use leveret::config::Config;
use leveret_api_types::keys::{AccessKeyRow, CreatedAccessKey};
use serde_json::{Value, json};

use super::ctl::align_columns;
use super::ctl::client::api_path;
use super::message::{api_call, api_request, api_send, read_line};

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
            Ok(format_table(rows))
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
            let secret = secret.map_or_else(|| read_line(SECRET_BYTES_MAX), Ok)?;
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

fn format_table(rows: Vec<AccessKeyRow>) -> String {
    if rows.is_empty() {
        return "there are no access keys\n".to_owned();
    }
    let mut table = vec![["id", "user", "vhost", "note"].map(str::to_owned).to_vec()];
    for row in rows {
        table.push(vec![row.id, row.user, row.vhost, row.note]);
    }
    align_columns(&table).join("\n") + "\n"
}
