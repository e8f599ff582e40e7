//! Topics are made, found, listed, changed, tagged and deleted.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::fault::Fault;
use super::order::{self, BY_CONTENT, FIFO_TOPIC, SCOPE};
use super::{Answer, Call, said};
use leveret_pubsub::push::DeliveryPolicy;
use leveret_pubsub::topics::{FIFO, Topic, TopicError};

/// A queue of a subscription is called after its topic, and an exchange too.
const NAME_MAX: usize = 255;
const TAGS_MAX: usize = 50;
const SIZE_BYTES_MAX: u64 = 1 << 20;
const TEXT_BYTES_MAX: usize = 30 << 10;
const SIZE: &str = "MaximumMessageSize";
pub const DELIVERY_POLICY: &str = "DeliveryPolicy";
pub const DISPLAY_NAME: &str = "DisplayName";
pub const POLICY: &str = "Policy";

/// Attributes that are kept and given back, and have no effect.
fn is_kept(name: &str) -> bool {
    let feedback = ["FeedbackRoleArn", "FeedbackSampleRate"];
    matches!(
        name,
        DISPLAY_NAME | POLICY | "KmsMasterKeyId" | "TracingConfig" | "ArchivePolicy"
    ) || feedback.iter().any(|end| name.ends_with(end))
}

/// Gives a topic an attribute; an empty one is taken away.
fn set(topic: &mut Topic, name: &str, value: &str) -> Result<(), Fault> {
    if value.len() > TEXT_BYTES_MAX {
        return Err(Fault::invalid(format!("{name} Reason: too long")));
    }
    match name {
        SIZE => {
            let size = value.parse().ok();
            let size = size.filter(|size| (1024..=SIZE_BYTES_MAX).contains(size));
            let wrong = || Fault::invalid(format!("{SIZE} Reason: must be 1024 to 1048576"));
            topic.size_max = Some(size.ok_or_else(wrong)?);
            return Ok(());
        }
        "SignatureVersion" if !matches!(value, "1" | "2") => {
            return Err(Fault::invalid("SignatureVersion Reason: must be 1 or 2"));
        }
        DELIVERY_POLICY if !value.is_empty() => {
            DeliveryPolicy::read(value, true).map_err(Fault::invalid)?;
        }
        "SignatureVersion" | DELIVERY_POLICY => {}
        FIFO_TOPIC | BY_CONTENT | SCOPE => return order::set(topic, name, value),
        name if is_kept(name) => {}
        _ => return Err(Fault::invalid("AttributeName")),
    }
    match value {
        "" => drop(topic.texts.remove(name)),
        value => drop(topic.texts.insert(name.to_owned(), value.to_owned())),
    }
    Ok(())
}

fn check_name(name: &str) -> Result<(), Fault> {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let own = name.strip_suffix(FIFO).unwrap_or(name);
    match !own.is_empty() && name.len() <= NAME_MAX && own.chars().all(plain) {
        true => Ok(()),
        false => Err(Fault::invalid(
            "Topic Name Reason: made of letters, digits, hyphens and underscores, 1 to 255 of them; that of a FIFO topic ends in .fifo",
        )),
    }
}

/// What retries are like that nobody has changed, or as a topic's policy says.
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
    let own = policy
        .as_ref()
        .and_then(|policy| policy["http"].as_object());
    for (name, value) in own.into_iter().flatten() {
        match (all[name].as_object_mut(), value.as_object()) {
            (Some(known), Some(value)) => known.extend(value.clone()),
            _ => all[name] = value.clone(),
        }
    }
    json!({"http": all}).to_string()
}

impl Call {
    fn tags(&self) -> Result<BTreeMap<String, String>, Fault> {
        let pair = |tag: &Value| {
            let text = |name: &str| tag[name].as_str().unwrap_or_default().to_owned();
            let (key, value) = (text("Key"), text("Value"));
            match (1..=128).contains(&key.chars().count()) && value.chars().count() <= 256 {
                true => Ok((key, value)),
                false => Err(Fault::invalid(
                    "Tags Reason: a key has 1 to 128 characters, a value at most 256",
                )),
            }
        };
        self.list("Tags").iter().map(pair).collect()
    }

    pub async fn create_topic(&self) -> Answer {
        let name = self.text("Name").unwrap_or_default();
        check_name(name)?;
        let mut topic = Topic {
            name: name.to_owned(),
            tags: self.tags()?,
            ..Topic::default()
        };
        if topic.tags.len() > TAGS_MAX {
            return Err(too_many_tags());
        }
        let attributes = self.map("Attributes");
        for (name, value) in &attributes {
            set(&mut topic, name, value)?;
        }
        self.check_order(&topic, &attributes).await?;
        let given = topic.clone();
        match self.desk(&self.vhost).create(topic).await {
            Ok(_) => {}
            Err(TopicError::TopicExists(known)) => {
                let same = |(name, _): &(String, String)| match name.as_str() {
                    SIZE => known.size_max == given.size_max,
                    name => known.texts.get(name) == given.texts.get(name),
                };
                let differs = |what: &str| {
                    let text = format!(
                        "{what} Reason: Topic already exists with different {}",
                        what.to_lowercase()
                    );
                    Err(Fault::invalid(text))
                };
                if !attributes.iter().all(same) {
                    return differs("Attributes");
                }
                if !given.tags.is_empty() && given.tags != known.tags {
                    return differs("Tags");
                }
            }
            Err(error) => return Err(error.into()),
        }
        said(json!({"TopicArn": self.arn(&self.vhost, name)}))
    }

    pub async fn delete_topic(&self) -> Answer {
        let (vhost, name) = self.place(self.need("TopicArn")?)?;
        match self.desk(&vhost).delete_topic(&name, true).await {
            Ok(()) | Err(TopicError::NoTopic) => said(Value::Null),
            Err(error) => Err(error.into()),
        }
    }

    pub fn list_topics(&self) -> Answer {
        let topics = self.desk(&self.vhost).topics();
        let arn = |topic: Topic| json!({"TopicArn": self.arn(&self.vhost, &topic.name)});
        self.page("Topics", topics, arn)
    }

    pub fn topic_attributes(&self) -> Answer {
        let (vhost, topic) = self.topic("TopicArn")?;
        let subscriptions = self.desk(&vhost).subscriptions(&topic.name)?;
        let pending = subscriptions.iter().filter(|one| one.pending).count();
        let policy = topic.texts.get(DELIVERY_POLICY);
        let mut attributes = json!({
            "TopicArn": self.arn(&vhost, &topic.name),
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
            order::tell(&mut attributes);
        }
        for (name, text) in &topic.texts {
            attributes[name] = json!(text);
        }
        said(json!({"Attributes": attributes}))
    }

    pub async fn set_topic(&self) -> Answer {
        let (vhost, mut topic) = self.topic("TopicArn")?;
        let name = self.need("AttributeName")?;
        let value = self.text("AttributeValue").unwrap_or_default();
        set(&mut topic, name, value)?;
        let desk = self.desk(&vhost);
        desk.change_topic(&topic.name, |known| {
            known.size_max = topic.size_max;
            match topic.texts.remove(name) {
                Some(text) => drop(known.texts.insert(name.to_owned(), text)),
                None => drop(known.texts.remove(name)),
            }
        })
        .await?;
        said(Value::Null)
    }

    /// The topic that `ResourceArn` names.
    fn resource(&self) -> Result<(String, Topic), Fault> {
        self.topic("ResourceArn").map_err(|fault| match fault.code {
            "NotFound" | "InvalidParameter" => {
                Fault::new("ResourceNotFound", 404, "Resource does not exist")
            }
            _ => fault,
        })
    }

    pub async fn tag(&self) -> Answer {
        let ((vhost, topic), tags) = (self.resource()?, self.tags()?);
        let mut all = topic.tags;
        all.extend(tags.clone());
        if all.len() > TAGS_MAX {
            return Err(too_many_tags());
        }
        let desk = self.desk(&vhost);
        let add = |known: &mut Topic| known.tags.extend(tags);
        desk.change_topic(&topic.name, add).await?;
        said(Value::Null)
    }

    pub async fn untag(&self) -> Answer {
        let (vhost, topic) = self.resource()?;
        let keys = self.texts("TagKeys");
        let desk = self.desk(&vhost);
        let remove = |known: &mut Topic| known.tags.retain(|key, _| !keys.contains(key));
        desk.change_topic(&topic.name, remove).await?;
        said(Value::Null)
    }

    pub fn list_tags(&self) -> Answer {
        let (_, topic) = self.resource()?;
        let tags = topic.tags.iter();
        let tags = tags.map(|(key, value)| json!({"Key": key, "Value": value}));
        said(json!({"Tags": tags.collect::<Vec<_>>()}))
    }
}

fn too_many_tags() -> Fault {
    let text = "Could not complete request: tag quota of per resource exceeded";
    Fault::new("TagLimitExceeded", 400, text)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn names_are_plain() {
        for good in ["a", "A_b-9", "a.fifo", &"n".repeat(255)] {
            assert_eq!(check_name(good), Ok(()), "{good}");
        }
        for bad in [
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
            assert!(check_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_policy_changes_only_what_it_names() {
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
            assert_eq!(set(&mut topic, name, value), Ok(()), "{name}");
        }
        assert_eq!((topic.texts.len(), topic.size_max), (2, Some(2048)));
        assert_eq!(set(&mut topic, "DisplayName", ""), Ok(()));
        assert_eq!(topic.texts.len(), 1);
        for (name, value) in [
            ("Colour", "red"),
            ("SignatureVersion", "3"),
            (SIZE, "1"),
            ("FifoTopic", "true"),
            (DELIVERY_POLICY, "no"),
        ] {
            assert!(set(&mut topic, name, value).is_err(), "{name}");
        }
    }
}
