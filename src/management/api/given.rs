//! What queues are given after they were declared, and account numbers of vhosts: read from bodies and definitions, and shown.
//!
//! Not here: what a setting may be and does ([`leveret_topology`]).

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use super::error::ApiError;
use super::request::JsonBody;
use super::{ApiResponse, Context, Handled, json as values};
use leveret_amqp::FieldTable;
use leveret_base::{ClusterLevel, Millis};
use leveret_core::Direct;
use leveret_topology::{ACCOUNT_DIGITS, QueueRecord, TopologyCommand, account_of, account_text};

/// How long a cluster that has just begun may take until it does what this release knows.
const BEGIN_LIMIT: Duration = Duration::from_secs(15);

/// `PUT leveret/queues/VHOST/QUEUE/settings`.
pub async fn answer(context: &Context, vhost: &str, queue: &str) -> Handled {
    let body = context.request.object()?;
    if body.get("settings").is_none() && body.get("tags").is_none() {
        return Err(ApiError::keys_missing(&["settings"]));
    }
    let (settings, tags) = of(&body)?;
    let direct = context.direct(vhost);
    let record = direct.give_queue(queue, settings, tags).await?;
    let mut row = json!({});
    show(&mut row, &record);
    Ok(ApiResponse::Json(row))
}

/// Settings and tags that a body names.
fn of(body: &JsonBody) -> Result<(FieldTable, BTreeMap<String, Option<String>>), ApiError> {
    let mut tags = BTreeMap::new();
    match body.get("tags") {
        None => {}
        Some(Value::Object(given)) => {
            for (tag, value) in given {
                let value = match value {
                    Value::Null => None,
                    Value::String(text) => Some(text.clone()),
                    _ => {
                        return Err(ApiError::bad_request(format!(
                            "the value of tag '{tag}' must be a string"
                        )));
                    }
                };
                tags.insert(tag.clone(), value);
            }
        }
        Some(_) => {
            return Err(ApiError::bad_request(
                "tags must be an object with string values",
            ));
        }
    }
    Ok((body.table("settings")?, tags))
}

/// Adds what a queue was given to its row.
pub fn show(row: &mut Value, record: &QueueRecord) {
    let given = &record.given;
    row["settings"] = values::from_table(&given.settings);
    row["tags"] = json!(given.tags);
    for (name, time) in [
        ("created_at", given.created),
        ("modified_at", given.modified),
    ] {
        row[name] = match time {
            Millis(0) => Value::Null,
            Millis(time) => json!(time),
        };
    }
}

/// The same for definitions, where there is any.
pub fn define(row: &mut Value, record: &QueueRecord) {
    let given = &record.given;
    if !given.settings.inner().is_empty() {
        row["settings"] = values::from_table(&given.settings);
    }
    if !given.tags.is_empty() {
        row["tags"] = json!(given.tags);
    }
}

/// Gives a queue what its definition says.
pub async fn import(direct: &Direct, name: &str, row: &JsonBody) -> Result<(), ApiError> {
    let (settings, tags) = of(row)?;
    direct.give_queue(name, settings, tags).await?;
    Ok(())
}

/// Whether a row of definitions needs what the cluster does from [`ClusterLevel::FOURTH`] on.
pub fn defined(row: &JsonBody) -> bool {
    row.get("settings").is_some() || matches!(row.get("tags"), Some(Value::Object(_)))
}

/// Whether the cluster does what the fourth level brought; one that has just begun does in a moment.
pub async fn known(context: &Context) -> bool {
    let topology = &context.node().cluster.topology;
    let mut changes = topology.changes();
    let raised = async {
        while topology.read(|topology| topology.level()) < ClusterLevel::FOURTH {
            if changes.changed().await.is_err() {
                return false;
            }
        }
        true
    };
    let raised = tokio::time::timeout(BEGIN_LIMIT, raised).await;
    let known = raised.unwrap_or(false);
    if !known {
        tracing::warn!(
            "skipping queue settings, queue tags and vhost account IDs; import them again when every node has been upgraded"
        );
    }
    known
}

/// An account as the HTTP APIs write it.
pub fn account(account: Option<u64>) -> Value {
    account.map_or(Value::Null, |account| json!(account_text(account)))
}

/// What makes a vhost the account that a body names, if it names one.
pub fn account_command(vhost: &str, body: &JsonBody) -> Result<Option<TopologyCommand>, ApiError> {
    let Some(account) = body.text("account")? else {
        return Ok(None);
    };
    let wrong = || {
        ApiError::bad_request(format!(
            "an account ID must be a string of {ACCOUNT_DIGITS} digits"
        ))
    };
    let account = account_of(&account).ok_or_else(wrong)?;
    let vhost = vhost.to_owned();
    Ok(Some(TopologyCommand::SetAccount { vhost, account }))
}

/// 400 if another vhost is the account.
pub fn check_account(context: &Context, command: &TopologyCommand) -> Result<(), ApiError> {
    let TopologyCommand::SetAccount { vhost, account } = command else {
        return Ok(());
    };
    let topology = &context.node().cluster.topology;
    let other = topology.read(|topology| {
        let known = topology.vhost_of_account(*account);
        known.filter(|known| known != vhost).map(str::to_owned)
    });
    match other {
        None => Ok(()),
        Some(other) => Err(ApiError::bad_request(format!(
            "account {account:012} already belongs to vhost '{other}'"
        ))),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn an_account_is_twelve_digits_as_text() {
        let of = |account: Value| {
            let body = json!({"account": account});
            let body = body.as_object().cloned().unwrap_or_default();
            account_command("v", &JsonBody(body))
        };
        let good = TopologyCommand::SetAccount {
            vhost: "v".to_owned(),
            account: 12,
        };
        assert_eq!(of(json!("000000000012")), Ok(Some(good)));
        assert_eq!(of(Value::Null), Ok(None));
        for wrong in [json!("12"), json!(12), json!("+00000000012"), json!("")] {
            assert!(of(wrong.clone()).is_err(), "{wrong}");
        }
    }
}
