//! A topic's `Policy`, and what AddPermission and RemovePermission write into it. It is kept and given back: rights are those of
//! the broker's users.

use serde_json::{Value, json};

use super::fault::Fault;
use super::topics::POLICY;
use super::{Answer, Call, said};
use leveret_pubsub::topics::Topic;

/// What a policy may let others do.
const ACTIONS: [&str; 8] = [
    "GetTopicAttributes",
    "SetTopicAttributes",
    "AddPermission",
    "RemovePermission",
    "DeleteTopic",
    "Subscribe",
    "ListSubscriptionsByTopic",
    "Publish",
];

/// One is written without a list.
fn some(mut all: Vec<String>) -> Value {
    match all.len() {
        1 => json!(all.remove(0)),
        _ => json!(all),
    }
}

impl Call {
    /// A topic's policy, or the one that it has from the start.
    pub fn policy_of(&self, vhost: &str, topic: &Topic) -> Value {
        let own = topic.texts.get(POLICY);
        let own = own.and_then(|policy| serde_json::from_str(policy).ok());
        own.unwrap_or_else(|| {
            let actions = ACTIONS.map(|action| format!("SNS:{action}"));
            json!({
                "Version": "2008-10-17",
                "Id": "__default_policy_ID",
                "Statement": [{
                    "Effect": "Allow",
                    "Sid": "__default_statement_ID",
                    "Principal": {"AWS": "*"},
                    "Action": actions,
                    "Resource": self.arn(vhost, &topic.name),
                    "Condition": {"StringEquals": {"AWS:SourceOwner": self.queues.account(vhost)}},
                }],
            })
        })
    }

    async fn keep_policy(&self, vhost: &str, topic: &Topic, policy: &Value) -> Answer {
        let desk = self.desk(vhost);
        let keep = |known: &mut Topic| {
            known.texts.insert(POLICY.to_owned(), policy.to_string());
        };
        desk.change_topic(&topic.name, keep).await?;
        said(Value::Null)
    }

    pub async fn add_permission(&self) -> Answer {
        let ((vhost, topic), label) = (self.topic("TopicArn")?, self.need("Label")?);
        let mut policy = self.policy_of(&vhost, &topic);
        let statements = policy["Statement"].as_array_mut();
        let statements = statements.ok_or_else(|| Fault::invalid("Policy"))?;
        if statements.iter().any(|statement| statement["Sid"] == label) {
            let text = "Statement already exists";
            return Err(Fault::new("InvalidParameter", 400, text));
        }
        let actions = self.texts("ActionName");
        if actions.is_empty()
            || !actions
                .iter()
                .all(|action| ACTIONS.contains(&action.as_str()))
        {
            let text = "Policy statement action out of service scope!";
            return Err(Fault::new("InvalidParameter", 400, text));
        }
        let accounts = self.texts("AWSAccountId").into_iter();
        let accounts = accounts.map(|account| format!("arn:aws:iam::{account}:root"));
        let actions = actions.iter().map(|action| format!("SNS:{action}"));
        statements.push(json!({
            "Sid": label,
            "Effect": "Allow",
            "Principal": {"AWS": some(accounts.collect())},
            "Action": some(actions.collect()),
            "Resource": self.arn(&vhost, &topic.name),
        }));
        self.keep_policy(&vhost, &topic, &policy).await
    }

    pub async fn remove_permission(&self) -> Answer {
        let ((vhost, topic), label) = (self.topic("TopicArn")?, self.need("Label")?);
        let mut policy = self.policy_of(&vhost, &topic);
        if let Some(statements) = policy["Statement"].as_array_mut() {
            statements.retain(|statement| statement["Sid"] != label);
        }
        self.keep_policy(&vhost, &topic, &policy).await
    }
}
