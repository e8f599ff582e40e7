//! A topic's `Policy` attribute, and the AddPermission and RemovePermission actions. The policy is stored and returned but not enforced;
//! the broker's user permissions apply instead.

use serde_json::{Value, json};

use super::error::SnsError;
use super::topics::POLICY;
use super::{ActionResult, SnsCall, respond_with};
use crate::sqs::allow_statement;
use leveret_pubsub::topics::Topic;

/// The actions that a policy may allow.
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

impl SnsCall {
    /// Returns a topic's policy, or the default policy if it has none.
    pub fn policy_of(&self, vhost: &str, topic: &Topic) -> Value {
        let stored = topic.attributes.get(POLICY);
        let stored = stored.and_then(|policy| serde_json::from_str(policy).ok());
        stored.unwrap_or_else(|| {
            let actions = ACTIONS.map(|action| format!("SNS:{action}"));
            json!({
                "Version": "2008-10-17",
                "Id": "__default_policy_ID",
                "Statement": [{
                    "Effect": "Allow",
                    "Sid": "__default_statement_ID",
                    "Principal": {"AWS": "*"},
                    "Action": actions,
                    "Resource": self.topic_arn(vhost, topic),
                    "Condition": {"StringEquals": {"AWS:SourceOwner": self.queues.account(vhost)}},
                }],
            })
        })
    }

    async fn store_policy(&self, vhost: &str, topic: &Topic, policy: &Value) -> ActionResult {
        let service = self.topic_service(vhost);
        let update = |existing: &mut Topic| {
            existing
                .attributes
                .insert(POLICY.to_owned(), policy.to_string());
        };
        service.update_topic(&topic.name, update).await?;
        respond_with(Value::Null)
    }

    pub async fn add_permission(&self) -> ActionResult {
        let ((vhost, topic), label) = (self.topic("TopicArn")?, self.require("Label")?);
        let mut policy = self.policy_of(&vhost, &topic);
        let statements = policy["Statement"].as_array_mut();
        let statements = statements.ok_or_else(|| SnsError::invalid("Policy"))?;
        if statements.iter().any(|statement| statement["Sid"] == label) {
            let text = "Statement already exists";
            return Err(SnsError::new("InvalidParameter", 400, text));
        }
        let actions = self.texts("ActionName");
        if actions.is_empty()
            || !actions
                .iter()
                .all(|action| ACTIONS.contains(&action.as_str()))
        {
            let text = "Policy statement action out of service scope!";
            return Err(SnsError::new("InvalidParameter", 400, text));
        }
        let (accounts, arn) = (self.texts("AWSAccountId"), self.topic_arn(&vhost, &topic));
        statements.push(allow_statement("SNS", label, &accounts, &actions, &arn));
        self.store_policy(&vhost, &topic, &policy).await
    }

    pub async fn remove_permission(&self) -> ActionResult {
        let ((vhost, topic), label) = (self.topic("TopicArn")?, self.require("Label")?);
        let mut policy = self.policy_of(&vhost, &topic);
        if let Some(statements) = policy["Statement"].as_array_mut() {
            statements.retain(|statement| statement["Sid"] != label);
        }
        self.store_policy(&vhost, &topic, &policy).await
    }
}
