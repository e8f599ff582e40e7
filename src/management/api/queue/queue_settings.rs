//! Queue settings and tags that are set after declaration, and account IDs of virtual hosts: parsing them from request bodies and
//! definitions, and rendering them.
//!
//! [`leveret_topology`] validates and applies the settings.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::api::web::error::ApiError;
use crate::api::web::json as values;
use crate::api::web::request::JsonBody;
use crate::api::{ApiResponse, Context, HandlerResult};
use leveret_amqp::FieldTable;
use leveret_base::Timestamp;
use leveret_topology::{ACCOUNT_DIGITS, QueueRecord, TopologyCommand, parse_account};

/// `PUT leveret/queues/VHOST/QUEUE/settings`.
pub async fn put_settings(context: &Context, vhost: &str, queue: &str) -> HandlerResult {
    let body = context.request.object()?;
    if body.get("settings").is_none() && body.get("tags").is_none() {
        return Err(ApiError::keys_missing(&["settings"]));
    }
    let (settings, tags) = parse_body(&body)?;
    let direct = context.direct(vhost);
    let record = direct.update_queue_settings(queue, settings, tags).await?;
    let settings = &record.settings;
    Ok(ApiResponse::Json(json!({
        "settings": values::from_table(&settings.values),
        "tags": settings.tags,
        "created_at": known_time(settings.created),
        "modified_at": known_time(settings.modified),
    })))
}

/// Parses the settings and tags in a body.
pub fn parse_body(
    body: &JsonBody,
) -> Result<(FieldTable, BTreeMap<String, Option<String>>), ApiError> {
    let mut tags = BTreeMap::new();
    match body.get("tags") {
        None => {}
        Some(Value::Object(entries)) => {
            for (tag, value) in entries {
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

/// Returns a time in ms, or `None` if it was not recorded.
pub fn known_time(time: Timestamp) -> Option<u64> {
    (time.0 != 0).then_some(time.0)
}

/// Adds a queue's settings, tags and pause, if it has any, to its exported definition.
pub fn add_to_definition(row: &mut Value, record: &QueueRecord) {
    let metadata = &record.settings;
    if !metadata.values.inner().is_empty() {
        row["settings"] = values::from_table(&metadata.values);
    }
    if !metadata.tags.is_empty() {
        row["tags"] = json!(metadata.tags);
    }
    if record.is_paused() {
        row["paused"] = json!(true);
    }
}

/// Whether a queue definition has settings or tags.
pub fn has_settings(row: &JsonBody) -> bool {
    row.get("settings").is_some() || matches!(row.get("tags"), Some(Value::Object(_)))
}

/// Returns the command that assigns the body's account ID to a virtual host, if the body has one.
pub fn account_command(vhost: &str, body: &JsonBody) -> Result<Option<TopologyCommand>, ApiError> {
    let Some(account) = body.text("account")? else {
        return Ok(None);
    };
    let invalid = || {
        ApiError::bad_request(format!(
            "an account ID must be a string of {ACCOUNT_DIGITS} digits"
        ))
    };
    let account = parse_account(&account).ok_or_else(invalid)?;
    let vhost = vhost.to_owned();
    Ok(Some(TopologyCommand::SetAccount { vhost, account }))
}

/// Fails with 400 if another virtual host already has the account ID.
pub fn check_account(context: &Context, command: &TopologyCommand) -> Result<(), ApiError> {
    let TopologyCommand::SetAccount { vhost, account } = command else {
        return Ok(());
    };
    let other = context.read_topology(|topology| {
        let owner = topology.vhost_table().of_account(*account);
        owner.filter(|owner| owner != vhost).map(str::to_owned)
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
        let parse = |account: Value| {
            let body = json!({"account": account});
            let body = body.as_object().cloned().unwrap_or_default();
            account_command("v", &JsonBody(body))
        };
        let expected = TopologyCommand::SetAccount {
            vhost: "v".to_owned(),
            account: 12,
        };
        assert_eq!(parse(json!("000000000012")), Ok(Some(expected)));
        assert_eq!(parse(Value::Null), Ok(None));
        for invalid in [json!("12"), json!(12), json!("+00000000012"), json!("")] {
            assert!(parse(invalid.clone()).is_err(), "{invalid}");
        }
    }
}
