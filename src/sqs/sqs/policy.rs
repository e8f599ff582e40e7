//! Attributes that are JSON: where dead letters go, who may send theirs here, and who else may use a queue.
//!
//! The last is kept and given back: rights are those of the broker's users.

use serde_json::{Map, Value, json};

use super::fault::{self, Fault};
use super::settings;
use super::{Answer, Call};
use crate::given::{kept, put, word};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_topology::QueueRecord;

pub use crate::given::{DEAD_LETTER_QUEUE, RECEIVE_LIMIT};
pub const MAX_RECEIVES: &str = "maxReceiveCount";
const ALLOW: &str = "text.RedriveAllowPolicy";
const POLICY: &str = "text.Policy";
const SOURCES_MAX: usize = 10;
const ACTIONS_MAX: usize = 7;
/// What AddPermission can let others do.
const SHARED: [&str; 8] = [
    "*",
    "ChangeMessageVisibility",
    "DeleteMessage",
    "GetQueueAttributes",
    "GetQueueUrl",
    "ListDeadLetterSourceQueues",
    "ReceiveMessage",
    "SendMessage",
];

/// An attribute as an object of JSON, numbers in texts as numbers; `None` if it is none.
pub fn read(text: &str) -> Option<Map<String, Value>> {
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

fn redrive_fault(value: &str, reason: &str) -> Fault {
    Fault::value(value, "RedrivePolicy", reason)
}

/// Whether `RedriveAllowPolicy` may be so.
///
/// # Errors
/// If not.
pub fn check_allow(value: &str) -> Result<(), Fault> {
    let wrong = |reason: &str| Err(Fault::value(value, "RedriveAllowPolicy", reason));
    if value.is_empty() {
        return Ok(());
    }
    let Some(policy) = read(value) else {
        return wrong("It is not an object of JSON.");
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
        (Some("byQueue"), _) => wrong("byQueue needs sourceQueueArns, 1 to 10."),
        (Some("allowAll" | "denyAll"), _) => wrong("Only byQueue has sourceQueueArns."),
        _ => wrong("redrivePermission must be allowAll, denyAll or byQueue."),
    }
}

/// Whether a queue takes the dead letters of another.
fn allows(queue: &QueueRecord, source: &str) -> bool {
    let Some(policy) = word(queue, ALLOW).and_then(|text| read(&text)) else {
        return true;
    };
    match policy.get("redrivePermission").and_then(Value::as_str) {
        Some("denyAll") => false,
        Some("byQueue") => {
            let arns = policy.get("sourceQueueArns").and_then(Value::as_array);
            arns.is_some_and(|arns| arns.iter().any(|arn| arn == source))
        }
        _ => true,
    }
}

impl Call {
    /// `RedrivePolicy` as settings of the queue `name`.
    pub fn redrive(
        &self,
        settings: &mut FieldTable,
        (vhost, name): (&str, &str),
        fifo: bool,
        value: &str,
    ) -> Result<(), Fault> {
        if matches!(value.trim(), "" | "{}") {
            put(settings, DEAD_LETTER_QUEUE, AMQPValue::Void);
            put(settings, RECEIVE_LIMIT, AMQPValue::Void);
            return Ok(());
        }
        let policy = read(value);
        let policy = policy.ok_or_else(|| redrive_fault(value, "It is not an object of JSON."))?;
        let lacks = |key: &str| {
            let reason = format!("Redrive policy does not contain mandatory attribute: {key}.");
            redrive_fault(value, &reason)
        };
        let arn = policy.get("deadLetterTargetArn").and_then(Value::as_str);
        let arn = arn.ok_or_else(|| lacks("deadLetterTargetArn"))?;
        let receives = policy
            .get(MAX_RECEIVES)
            .ok_or_else(|| lacks(MAX_RECEIVES))?;
        let receives = receives
            .as_i64()
            .filter(|receives| (1..=1000).contains(receives));
        let receives = receives.ok_or_else(|| {
            redrive_fault(
                value,
                "Invalid value for maxReceiveCount: must be a number from 1 to 1000.",
            )
        })?;
        let target = self.queue_of(arn).map_err(|fault| match fault.kind {
            fault::NO_QUEUE => Fault::new(
                fault::NO_QUEUE,
                format!("The dead-letter queue {arn} does not exist."),
            ),
            _ => fault,
        })?;
        if *target.vhost != *vhost || target.name == name {
            return Err(redrive_fault(
                value,
                "The dead-letter queue must be another queue of the same account.",
            ));
        }
        if settings::is_fifo(&target) != fifo {
            let text = "The dead-letter queue of a FIFO queue is a FIFO queue, that of a standard queue a standard one.";
            return Err(Fault::new(fault::COMBINATION, text));
        }
        if !allows(&target, &self.arn(vhost, name)) {
            return Err(redrive_fault(
                value,
                "The redrive allow policy of the dead-letter queue does not allow it.",
            ));
        }
        put(settings, DEAD_LETTER_QUEUE, kept(&target.name));
        put(settings, RECEIVE_LIMIT, AMQPValue::LongLongInt(receives));
        Ok(())
    }

    fn policy_of(&self, queue: &QueueRecord) -> Map<String, Value> {
        let policy = word(queue, POLICY).and_then(|text| read(&text));
        policy.unwrap_or_else(|| {
            let mut policy = Map::new();
            let id = format!("{}/SQSDefaultPolicy", self.arn(&queue.vhost, &queue.name));
            policy.insert("Version".to_owned(), json!("2012-10-17"));
            policy.insert("Id".to_owned(), json!(id));
            policy
        })
    }

    async fn keep_policy(
        &self,
        queue: &QueueRecord,
        mut policy: Map<String, Value>,
        statements: Vec<Value>,
    ) -> Answer {
        let text = match statements.is_empty() {
            true => String::new(),
            false => {
                policy.insert("Statement".to_owned(), Value::Array(statements));
                Value::Object(policy).to_string()
            }
        };
        let mut settings = FieldTable::default();
        put(&mut settings, POLICY, kept(&text));
        let direct = self.direct(&queue.vhost);
        direct
            .give_queue(&queue.name, settings, Default::default())
            .await?;
        Ok(None)
    }

    pub async fn add_permission(&self) -> Answer {
        let fields = self.fields();
        let (queue, label) = (self.queue()?, fields.need("Label")?);
        let (accounts, actions) = (fields.list("AWSAccountIds")?, fields.list("Actions")?);
        if actions.is_empty() {
            return Err(Fault::missing("Actions"));
        }
        if accounts.is_empty() {
            return Err(Fault::value("[]", "PrincipalId", "Unable to verify."));
        }
        if actions.len() > ACTIONS_MAX {
            let text = format!(
                "{} Actions were found, maximum allowed is {ACTIONS_MAX}.",
                actions.len()
            );
            return Err(Fault::new(fault::OVER_LIMIT, text));
        }
        if let Some(other) = actions
            .iter()
            .find(|action| !SHARED.contains(&action.as_str()))
        {
            let reason = "Only the queue owner is allowed to invoke this action.";
            return Err(Fault::value(&format!("SQS:{other}"), "ActionName", reason));
        }
        let policy = self.policy_of(&queue);
        let mut statements = statements(&policy);
        if statements.iter().any(|statement| statement["Sid"] == label) {
            return Err(Fault::value(label, "Label", "Already exists."));
        }
        // One is written without a list.
        let some = |mut all: Vec<String>| match all.len() {
            1 => json!(all.remove(0)),
            _ => json!(all),
        };
        let accounts = accounts
            .iter()
            .map(|account| format!("arn:aws:iam::{account}:root"));
        let actions = actions.iter().map(|action| format!("SQS:{action}"));
        statements.push(json!({
            "Sid": label,
            "Effect": "Allow",
            "Principal": {"AWS": some(accounts.collect())},
            "Action": some(actions.collect()),
            "Resource": self.arn(&queue.vhost, &queue.name),
        }));
        self.keep_policy(&queue, policy, statements).await
    }

    pub async fn remove_permission(&self) -> Answer {
        let (queue, label) = (self.queue()?, self.fields().need("Label")?);
        let policy = self.policy_of(&queue);
        let mut statements = statements(&policy);
        let before = statements.len();
        statements.retain(|statement| statement["Sid"] != label);
        if statements.len() == before {
            return Err(Fault::value(
                label,
                "Label",
                "can't find label on existing policy.",
            ));
        }
        self.keep_policy(&queue, policy, statements).await
    }
}

fn statements(policy: &Map<String, Value>) -> Vec<Value> {
    let statements = policy.get("Statement").and_then(Value::as_array);
    statements.cloned().unwrap_or_default()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_policy_is_the_same_whether_its_number_is_a_text() {
        let text = r#"{"maxReceiveCount":"5","deadLetterTargetArn":"a"}"#;
        let number = r#"{"deadLetterTargetArn": "a", "maxReceiveCount": 5}"#;
        assert_eq!(read(text), read(number));
        assert_eq!(read("[]"), None);
    }

    #[test]
    fn who_may_send_dead_letters_is_said_completely() {
        for good in [
            "",
            r#"{"redrivePermission":"denyAll"}"#,
            r#"{"redrivePermission":"byQueue","sourceQueueArns":["a"]}"#,
        ] {
            assert_eq!(check_allow(good), Ok(()), "{good}");
        }
        for bad in [
            "denyAll",
            "{}",
            r#"{"redrivePermission":"some"}"#,
            r#"{"redrivePermission":"byQueue"}"#,
            r#"{"redrivePermission":"allowAll","sourceQueueArns":["a"]}"#,
        ] {
            assert!(check_allow(bad).is_err(), "{bad}");
        }
    }
}
