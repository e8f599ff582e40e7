//! The queue attributes that are JSON documents: `RedrivePolicy`, `RedriveAllowPolicy` and `Policy`.
//!
//! `Policy` is stored and returned but not enforced; the broker's user permissions apply instead.

use serde_json::{Map, Value, json};

use super::error::{self, SqsError};
use super::names::parse_arn;
use super::settings;
use super::{ActionResult, SqsCall};
use crate::settings::{number_setting, put_setting, text_setting, text_value};
use leveret_amqp::value::table;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::json_limit::has_too_many_values;
use leveret_topology::QueueRecord;

use crate::settings::{DEAD_LETTER_QUEUE, RECEIVE_LIMIT};
const MAX_RECEIVES: &str = "maxReceiveCount";
const ALLOW: &str = "text.RedriveAllowPolicy";
const TARGET_ARN: &str = "text.DeadLetterTargetArn";
const POLICY: &str = "text.Policy";
const SOURCES_MAX: usize = 10;
const ACTIONS_MAX: usize = 7;
/// The actions that AddPermission can grant.
const SHAREABLE_ACTIONS: [&str; 8] = [
    "*",
    "ChangeMessageVisibility",
    "DeleteMessage",
    "GetQueueAttributes",
    "GetQueueUrl",
    "ListDeadLetterSourceQueues",
    "ReceiveMessage",
    "SendMessage",
];

/// Parses an attribute as a JSON object, converting a string `maxReceiveCount` to a number. Returns `None` if it is not an object,
/// or too large.
pub fn parse_policy(text: &str) -> Option<Map<String, Value>> {
    if has_too_many_values(text.as_bytes()) {
        return None;
    }
    let Ok(Value::Object(mut policy)) = serde_json::from_str(text) else {
        return None;
    };
    if let Some(receives) = policy.get_mut(MAX_RECEIVES)
        && let Some(number) = receives.as_str().and_then(|text| text.parse::<u64>().ok())
    {
        *receives = json!(number);
    }
    Some(policy)
}

/// Validates a `RedriveAllowPolicy`.
///
/// # Errors
/// Fails if the policy is malformed or inconsistent.
pub fn check_redrive_allow_policy(value: &str) -> Result<(), SqsError> {
    let invalid = |reason: &str| Err(SqsError::value(value, "RedriveAllowPolicy", reason));
    if value.is_empty() {
        return Ok(());
    }
    let Some(policy) = parse_policy(value) else {
        return invalid("It is not a JSON object.");
    };
    let sources = policy
        .get("sourceQueueArns")
        .map(|arns| arns.as_array().map_or(0, Vec::len));
    match (
        policy.get("redrivePermission").and_then(Value::as_str),
        sources,
    ) {
        (Some("allowAll" | "denyAll"), None) => Ok(()),
        (Some("byQueue"), Some(1..=SOURCES_MAX)) => Ok(()),
        (Some("byQueue"), _) => invalid("byQueue requires 1 to 10 sourceQueueArns."),
        (Some("allowAll" | "denyAll"), _) => invalid("sourceQueueArns is valid only with byQueue."),
        _ => invalid("redrivePermission must be allowAll, denyAll or byQueue."),
    }
}

/// Whether a queue accepts dead letters from the queue with the ARN `source`. The region does not identify a queue, so it is ignored.
fn accepts_dead_letters_from(queue: &QueueRecord, source: &str) -> bool {
    let Some(policy) = text_setting(queue, ALLOW).and_then(|text| parse_policy(&text)) else {
        return true;
    };
    match policy.get("redrivePermission").and_then(Value::as_str) {
        Some("denyAll") => false,
        Some("byQueue") => {
            let arns = policy.get("sourceQueueArns").and_then(Value::as_array);
            arns.is_some_and(|arns| {
                arns.iter()
                    .any(|arn| arn.as_str().and_then(parse_arn) == parse_arn(source))
            })
        }
        _ => true,
    }
}

impl SqsCall {
    /// Converts a `RedrivePolicy` to settings of the queue `name`.
    pub fn apply_redrive_policy(
        &self,
        settings: &mut FieldTable,
        (vhost, name): (&str, &str),
        fifo: bool,
        value: &str,
    ) -> Result<(), SqsError> {
        if matches!(value.trim(), "" | "{}") {
            put_setting(settings, DEAD_LETTER_QUEUE, AMQPValue::Void);
            put_setting(settings, RECEIVE_LIMIT, AMQPValue::Void);
            put_setting(settings, TARGET_ARN, AMQPValue::Void);
            return Ok(());
        }
        let invalid = |reason: &str| SqsError::value(value, "RedrivePolicy", reason);
        let policy = parse_policy(value).ok_or_else(|| invalid("It is not a JSON object."))?;
        let missing = |key: &str| {
            let reason = format!("Redrive policy does not contain mandatory attribute: {key}.");
            invalid(&reason)
        };
        let arn = policy.get("deadLetterTargetArn").and_then(Value::as_str);
        let arn = arn.ok_or_else(|| missing("deadLetterTargetArn"))?;
        let receives = policy
            .get(MAX_RECEIVES)
            .ok_or_else(|| missing(MAX_RECEIVES))?;
        let receives = receives
            .as_i64()
            .filter(|receives| (1..=1000).contains(receives));
        let receives = receives.ok_or_else(|| {
            invalid("Invalid value for maxReceiveCount: must be a number from 1 to 1000.")
        })?;
        let target = self.queue_in_arn(arn).map_err(|error| match error.kind {
            error::NO_QUEUE => SqsError::new(
                error::NO_QUEUE,
                format!("The dead-letter queue {arn} does not exist."),
            ),
            _ => error,
        })?;
        if *target.vhost != *vhost || target.name == name {
            return Err(invalid(
                "The dead-letter queue must be another queue of the same account.",
            ));
        }
        if settings::is_fifo(&target) != fifo {
            let text = "The dead-letter queue must be of the same type (FIFO or standard) as its source queue.";
            return Err(SqsError::new(error::COMBINATION, text));
        }
        if !accepts_dead_letters_from(&target, &self.arn(vhost, name)) {
            return Err(invalid(
                "The redrive allow policy of the dead-letter queue does not allow it.",
            ));
        }
        put_setting(settings, DEAD_LETTER_QUEUE, text_value(&target.name));
        put_setting(settings, RECEIVE_LIMIT, AMQPValue::LongLongInt(receives));
        put_setting(settings, TARGET_ARN, text_value(arn));
        Ok(())
    }

    /// Returns a queue's `RedrivePolicy`. The ARN is the one that the client gave, unless another API has changed the target since.
    pub fn redrive_policy(&self, queue: &QueueRecord) -> Option<String> {
        let target = text_setting(queue, DEAD_LETTER_QUEUE)?;
        let given = text_setting(queue, TARGET_ARN)
            .filter(|arn| parse_arn(arn).is_some_and(|(_, name)| name == target));
        let policy = json!({
            "deadLetterTargetArn": given.unwrap_or_else(|| self.arn(&queue.vhost, &target)),
            MAX_RECEIVES: number_setting(queue, RECEIVE_LIMIT)?,
        });
        Some(policy.to_string())
    }

    fn policy_of(&self, queue: &QueueRecord) -> Map<String, Value> {
        let policy = text_setting(queue, POLICY).and_then(|text| parse_policy(&text));
        policy.unwrap_or_else(|| {
            let mut policy = Map::new();
            let id = format!("{}/SQSDefaultPolicy", self.arn(&queue.vhost, &queue.name));
            policy.insert("Version".to_owned(), json!("2012-10-17"));
            policy.insert("Id".to_owned(), json!(id));
            policy
        })
    }

    async fn store_policy(
        &self,
        queue: &QueueRecord,
        mut policy: Map<String, Value>,
        statements: Vec<Value>,
    ) -> ActionResult {
        let text = match statements.is_empty() {
            true => String::new(),
            false => {
                policy.insert("Statement".to_owned(), Value::Array(statements));
                Value::Object(policy).to_string()
            }
        };
        let settings = table([(POLICY, text_value(&text))]);
        self.update_queue(queue, settings, Default::default()).await
    }

    pub async fn add_permission(&self) -> ActionResult {
        let fields = self.fields();
        let (queue, label) = (self.queue()?, fields.require("Label")?);
        let (accounts, actions) = (fields.list("AWSAccountIds")?, fields.list("Actions")?);
        if actions.is_empty() {
            return Err(SqsError::missing("Actions"));
        }
        if accounts.is_empty() {
            return Err(SqsError::value("[]", "PrincipalId", "Unable to verify."));
        }
        if actions.len() > ACTIONS_MAX {
            let text = format!(
                "{} Actions were found, maximum allowed is {ACTIONS_MAX}.",
                actions.len()
            );
            return Err(SqsError::new(error::OVER_LIMIT, text));
        }
        if let Some(other) = actions
            .iter()
            .find(|action| !SHAREABLE_ACTIONS.contains(&action.as_str()))
        {
            let reason = "Only the queue owner is allowed to invoke this action.";
            return Err(SqsError::value(
                &format!("SQS:{other}"),
                "ActionName",
                reason,
            ));
        }
        let policy = self.policy_of(&queue);
        let mut statements = statements(&policy);
        if statements.iter().any(|statement| statement["Sid"] == label) {
            return Err(SqsError::value(label, "Label", "Already exists."));
        }
        let arn = self.arn(&queue.vhost, &queue.name);
        statements.push(allow_statement("SQS", label, &accounts, &actions, &arn));
        self.store_policy(&queue, policy, statements).await
    }

    pub async fn remove_permission(&self) -> ActionResult {
        let (queue, label) = (self.queue()?, self.fields().require("Label")?);
        let policy = self.policy_of(&queue);
        let mut statements = statements(&policy);
        let before = statements.len();
        statements.retain(|statement| statement["Sid"] != label);
        if statements.len() == before {
            return Err(SqsError::value(
                label,
                "Label",
                "can't find label on existing policy.",
            ));
        }
        self.store_policy(&queue, policy, statements).await
    }
}

/// Returns the policy statement that AddPermission adds. `service` is `SQS` or `SNS`.
pub fn allow_statement(
    service: &str,
    label: &str,
    accounts: &[String],
    actions: &[String],
    arn: &str,
) -> Value {
    // A single item is written without an array.
    let one_or_many = |mut all: Vec<String>| match all.len() {
        1 => json!(all.remove(0)),
        _ => json!(all),
    };
    let accounts = accounts.iter().map(|id| format!("arn:aws:iam::{id}:root"));
    let actions = actions.iter().map(|action| format!("{service}:{action}"));
    json!({
        "Sid": label,
        "Effect": "Allow",
        "Principal": {"AWS": one_or_many(accounts.collect())},
        "Action": one_or_many(actions.collect()),
        "Resource": arn,
    })
}

fn statements(policy: &Map<String, Value>) -> Vec<Value> {
    let statements = policy.get("Statement").and_then(Value::as_array);
    statements.cloned().unwrap_or_default()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn max_receive_count_may_be_a_string_or_a_number() {
        let text = r#"{"maxReceiveCount":"5","deadLetterTargetArn":"a"}"#;
        let number = r#"{"deadLetterTargetArn": "a", "maxReceiveCount": 5}"#;
        assert_eq!(parse_policy(text), parse_policy(number));
        assert_eq!(parse_policy("[]"), None);
    }

    #[test]
    fn redrive_allow_policy_must_be_complete() {
        for valid in [
            "",
            r#"{"redrivePermission":"denyAll"}"#,
            r#"{"redrivePermission":"byQueue","sourceQueueArns":["a"]}"#,
        ] {
            assert_eq!(check_redrive_allow_policy(valid), Ok(()), "{valid}");
        }
        for invalid in [
            "denyAll",
            "{}",
            r#"{"redrivePermission":"some"}"#,
            r#"{"redrivePermission":"byQueue"}"#,
            r#"{"redrivePermission":"allowAll","sourceQueueArns":["a"]}"#,
        ] {
            assert!(check_redrive_allow_policy(invalid).is_err(), "{invalid}");
        }
    }
}
