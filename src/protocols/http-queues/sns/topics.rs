//! Creating, listing, updating, tagging and deleting topics.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::error::SnsError;
use super::fifo_topics::{self, BY_CONTENT, FIFO_TOPIC, SCOPE};
use super::{ActionResult, SnsCall, respond_with};
use leveret_pubsub::push::DeliveryPolicy;
use leveret_pubsub::topics::{FIFO_SUFFIX, Topic, TopicError};

/// Limited to AMQP's name length, because a topic's exchange and its subscriptions' queues are named after it.
const NAME_MAX: usize = 255;
const TAGS_MAX: usize = 50;
const SIZE_BYTES_MAX: u64 = 1 << 20;
const TEXT_BYTES_MAX: usize = 30 << 10;
const SIZE: &str = "MaximumMessageSize";
pub const DELIVERY_POLICY: &str = "DeliveryPolicy";
pub const DISPLAY_NAME: &str = "DisplayName";
pub const POLICY: &str = "Policy";

/// Whether an attribute is stored and returned but has no effect.
fn is_stored_only(name: &str) -> bool {
    let feedback = ["FeedbackRoleArn", "FeedbackSampleRate"];
    matches!(
        name,
        DISPLAY_NAME | POLICY | "KmsMasterKeyId" | "TracingConfig" | "ArchivePolicy"
    ) || feedback.iter().any(|suffix| name.ends_with(suffix))
}

/// Stores the text of an attribute of a topic or subscription. `None` removes it.
pub fn store_attribute(attributes: &mut BTreeMap<String, String>, name: &str, text: Option<&str>) {
    match text {
        Some(text) => drop(attributes.insert(name.to_owned(), text.to_owned())),
        None => drop(attributes.remove(name)),
    }
}

/// Sets a topic's attribute. An empty value removes it.
fn set_attribute(topic: &mut Topic, name: &str, value: &str) -> Result<(), SnsError> {
    if value.len() > TEXT_BYTES_MAX {
        return Err(SnsError::invalid(format!("{name} Reason: too long")));
    }
    match name {
        SIZE => {
            let size = value.parse().ok();
            let size = size.filter(|size| (1024..=SIZE_BYTES_MAX).contains(size));
            let invalid = || SnsError::invalid(format!("{SIZE} Reason: must be 1024 to 1048576"));
            topic.size_max = Some(size.ok_or_else(invalid)?);
            return Ok(());
        }
        "SignatureVersion" if !matches!(value, "1" | "2") => {
            return Err(SnsError::invalid("SignatureVersion Reason: must be 1 or 2"));
        }
        DELIVERY_POLICY if !value.is_empty() => {
            DeliveryPolicy::read(value, true).map_err(SnsError::invalid)?;
        }
        POLICY
            if !value.is_empty()
                && !serde_json::from_str::<Value>(value).is_ok_and(|policy| policy.is_object()) =>
        {
            return Err(SnsError::invalid("Policy Reason: not a JSON object"));
        }
        "SignatureVersion" | DELIVERY_POLICY => {}
        FIFO_TOPIC | BY_CONTENT | SCOPE => return fifo_topics::set_attribute(topic, name, value),
        name if is_stored_only(name) => {}
        _ => return Err(SnsError::invalid("AttributeName")),
    }
    let text = Some(value).filter(|text| !text.is_empty());
    store_attribute(&mut topic.attributes, name, text);
    Ok(())
}

fn check_name(name: &str) -> Result<(), SnsError> {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let stem = name.strip_suffix(FIFO_SUFFIX).unwrap_or(name);
    match !stem.is_empty() && name.len() <= NAME_MAX && stem.chars().all(plain) {
        true => Ok(()),
        false => Err(SnsError::invalid(
            "Topic Name Reason: must be 1 to 255 letters, digits, hyphens and underscores; a FIFO topic's name must end in .fifo",
        )),
    }
}

/// Returns the default delivery policy, overridden by the fields of the topic's `policy`.
pub fn effective_policy(policy: Option<&String>) -> String {
    let mut all = json!({
        "defaultHealthyRetryPolicy": {
            "numNoDelayRetries": 0,
            "numMinDelayRetries": 0,
            "minDelayTarget": 20,
            "maxDelayTarget": 20,
            "numMaxDelayRetries": 0,
            "numRetries": 3,
            "backoffFunction": "linear",
        },
        "disableSubscriptionOverrides": false,
        "defaultRequestPolicy": {"headerContentType": "text/plain; charset=UTF-8"},
    });
    let policy = policy.and_then(|policy| serde_json::from_str::<Value>(policy).ok());
    let overrides = policy
        .as_ref()
        .and_then(|policy| policy["http"].as_object());
    for (name, value) in overrides.into_iter().flatten() {
        match (all[name].as_object_mut(), value.as_object()) {
            (Some(existing), Some(value)) => existing.extend(value.clone()),
            _ => all[name] = value.clone(),
        }
    }
    json!({"http": all}).to_string()
}

impl SnsCall {
    fn tags(&self) -> Result<BTreeMap<String, String>, SnsError> {
        let pair = |tag: &Value| {
            let text = |name: &str| tag[name].as_str().unwrap_or_default().to_owned();
            let (key, value) = (text("Key"), text("Value"));
            match (1..=128).contains(&key.chars().count()) && value.chars().count() <= 256 {
                true => Ok((key, value)),
                false => Err(SnsError::invalid(
                    "Tags Reason: a key has 1 to 128 characters, a value at most 256",
                )),
            }
        };
        self.list("Tags").iter().map(pair).collect()
    }

    pub async fn create_topic(&self) -> ActionResult {
        let name = self.text("Name").unwrap_or_default();
        check_name(name)?;
        let mut topic = Topic {
            name: name.to_owned(),
            region: Some(self.region.to_string()),
            tags: self.tags()?,
            ..Topic::default()
        };
        if topic.tags.len() > TAGS_MAX {
            return Err(too_many_tags());
        }
        let attributes = self.map("Attributes");
        for (name, value) in &attributes {
            self.check_protection(name, value)?;
            set_attribute(&mut topic, name, value)?;
        }
        fifo_topics::check_fifo(&topic, &attributes)?;
        let requested = topic.clone();
        let topic = match self.topic_service(&self.vhost).create(topic).await {
            Ok(created) => created,
            Err(TopicError::TopicExists(existing)) => {
                let same = |(name, _): &(String, String)| match name.as_str() {
                    SIZE => existing.size_max == requested.size_max,
                    name => existing.attributes.get(name) == requested.attributes.get(name),
                };
                let differs = |field: &str| {
                    let text = format!(
                        "{field} Reason: Topic already exists with different {}",
                        field.to_lowercase()
                    );
                    Err(SnsError::invalid(text))
                };
                if !attributes.iter().all(same) {
                    return differs("Attributes");
                }
                if !requested.tags.is_empty() && requested.tags != existing.tags {
                    return differs("Tags");
                }
                *existing
            }
            Err(error) => return Err(error.into()),
        };
        respond_with(json!({"TopicArn": self.topic_arn(&self.vhost, &topic)}))
    }

    pub async fn delete_topic(&self) -> ActionResult {
        let (vhost, name) = self.parse_topic_arn(self.require("TopicArn")?)?;
        match self.topic_service(&vhost).delete_topic(&name, true).await {
            Ok(()) | Err(TopicError::NoTopic) => respond_with(Value::Null),
            Err(error) => Err(error.into()),
        }
    }

    pub fn list_topics(&self) -> ActionResult {
        let topics = self.topic_service(&self.vhost).topics();
        let arn = |topic: Topic| json!({"TopicArn": self.topic_arn(&self.vhost, &topic)});
        let topics = topics.into_iter().map(|topic| (topic.name.clone(), topic));
        self.page("Topics", topics, arn)
    }

    pub fn topic_attributes(&self) -> ActionResult {
        let (vhost, topic) = self.topic("TopicArn")?;
        let subscriptions = self.topic_service(&vhost).subscriptions(&topic.name)?;
        let pending = subscriptions.iter().filter(|one| one.pending).count();
        let policy = topic.attributes.get(DELIVERY_POLICY);
        let mut attributes = json!({
            "TopicArn": self.topic_arn(&vhost, &topic),
            "Owner": self.queues.account(&vhost),
            "Policy": self.policy_of(&vhost, &topic).to_string(),
            "DisplayName": "",
            "SubscriptionsPending": pending.to_string(),
            "SubscriptionsConfirmed": (subscriptions.len() - pending).to_string(),
            "SubscriptionsDeleted": "0",
            "EffectiveDeliveryPolicy": effective_policy(policy),
        });
        if let Some(size) = topic.size_max {
            attributes[SIZE] = json!(size.to_string());
        }
        if topic.is_fifo() {
            fifo_topics::add_default_attributes(&mut attributes);
        }
        for (name, text) in &topic.attributes {
            attributes[name] = json!(text);
        }
        respond_with(json!({"Attributes": attributes}))
    }

    fn check_protection(&self, name: &str, value: &str) -> Result<(), SnsError> {
        let checked = self.queues.options.check_protection(name, value);
        checked.map_err(|why| SnsError::invalid(format!("{name} Reason: {why}")))
    }

    pub async fn set_topic(&self) -> ActionResult {
        let (vhost, mut topic) = self.topic("TopicArn")?;
        let name = self.require("AttributeName")?;
        let value = self.text("AttributeValue").unwrap_or_default();
        self.check_protection(name, value)?;
        set_attribute(&mut topic, name, value)?;
        let service = self.topic_service(&vhost);
        service
            .update_topic(&topic.name, |existing| {
                existing.size_max = topic.size_max;
                let text = topic.attributes.get(name).map(String::as_str);
                store_attribute(&mut existing.attributes, name, text);
            })
            .await?;
        respond_with(Value::Null)
    }

    /// The topic that `ResourceArn` names.
    fn resource(&self) -> Result<(String, Topic), SnsError> {
        self.topic("ResourceArn").map_err(|error| match error.code {
            "NotFound" | "InvalidParameter" => {
                SnsError::new("ResourceNotFound", 404, "Resource does not exist")
            }
            _ => error,
        })
    }

    pub async fn tag(&self) -> ActionResult {
        let ((vhost, topic), tags) = (self.resource()?, self.tags()?);
        let mut all = topic.tags;
        all.extend(tags.clone());
        if all.len() > TAGS_MAX {
            return Err(too_many_tags());
        }
        let service = self.topic_service(&vhost);
        let add = |existing: &mut Topic| existing.tags.extend(tags);
        service.update_topic(&topic.name, add).await?;
        respond_with(Value::Null)
    }

    pub async fn untag(&self) -> ActionResult {
        let (vhost, topic) = self.resource()?;
        let keys = self.texts("TagKeys");
        let service = self.topic_service(&vhost);
        let remove = |existing: &mut Topic| existing.tags.retain(|key, _| !keys.contains(key));
        service.update_topic(&topic.name, remove).await?;
        respond_with(Value::Null)
    }

    pub fn list_tags(&self) -> ActionResult {
        let (_, topic) = self.resource()?;
        let tags = topic.tags.iter();
        let tags = tags.map(|(key, value)| json!({"Key": key, "Value": value}));
        respond_with(json!({"Tags": tags.collect::<Vec<_>>()}))
    }
}

fn too_many_tags() -> SnsError {
    let text = "Could not complete request: tag quota of per resource exceeded";
    SnsError::new("TagLimitExceeded", 400, text)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn topic_names_are_validated() {
        for valid in ["a", "A_b-9", "a.fifo", &"n".repeat(255)] {
            assert_eq!(check_name(valid), Ok(()), "{valid}");
        }
        for invalid in [
            "",
            "a b",
            "a.b",
            "a/b",
            "a:b",
            "ä",
            ".fifo",
            "a.fifo.fifo",
            &"n".repeat(256),
        ] {
            assert!(check_name(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn policy_overrides_only_the_fields_it_specifies() {
        let policy = json!({"http": {"defaultHealthyRetryPolicy": {"numRetries": 5}}}).to_string();
        let all: Value = serde_json::from_str(&effective_policy(Some(&policy))).unwrap();
        let retries = &all["http"]["defaultHealthyRetryPolicy"];
        assert_eq!(
            (&retries["numRetries"], &retries["minDelayTarget"]),
            (&json!(5), &json!(20))
        );
    }

    #[test]
    fn attributes_are_checked() {
        let mut topic = Topic::default();
        for (name, value) in [
            ("DisplayName", "N"),
            ("SignatureVersion", "2"),
            (SIZE, "2048"),
            ("FifoTopic", "false"),
        ] {
            assert_eq!(set_attribute(&mut topic, name, value), Ok(()), "{name}");
        }
        assert_eq!((topic.attributes.len(), topic.size_max), (2, Some(2048)));
        assert_eq!(set_attribute(&mut topic, "DisplayName", ""), Ok(()));
        assert_eq!(topic.attributes.len(), 1);
        for (name, value) in [
            ("Colour", "red"),
            ("SignatureVersion", "3"),
            (SIZE, "1"),
            ("FifoTopic", "true"),
            (DELIVERY_POLICY, "no"),
        ] {
            assert!(set_attribute(&mut topic, name, value).is_err(), "{name}");
        }
    }
}
