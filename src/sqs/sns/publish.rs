//! Messages are published: one, or the entries of a batch together.
//!
//! Shape: a message is stored as SQS stores it, so that who is bound to the topic's exchange reads the same. What is said to
//! other protocols in other words stands in a header. Limits: [`SIZE_BYTES`] unless the topic says more; other wordings together
//! [`WORDINGS_BYTES_MAX`], as headers must fit into a frame of AMQP.

use serde_json::{Map, Value, json};

use super::fault::Fault;
use super::order::{self, Numbers};
use super::{Answer, Call, said};
use crate::error::uuid;
use crate::sqs::{self, SENDER};
use leveret_amqp::attributes::{self, Attributes};
use leveret_amqp::{AMQPValue, FieldTable, LongString, ShortString};
use leveret_pubsub::topics::{Post, Topic, header};

const SIZE_BYTES: u64 = 256 << 10;
const WORDINGS_BYTES_MAX: usize = 64 << 10;
const SUBJECT_MAX: usize = 100;
const ENTRIES_MAX: usize = 10;

fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(LongString::from(value))
}

/// What a message says to queues, and what it says to others.
fn wordings(message: &str) -> Result<(String, FieldTable), Fault> {
    let wrong = |why: &str| Fault::invalid(format!("Message Structure - {why}"));
    let Ok(Value::Object(mut all)) = serde_json::from_str::<Value>(message) else {
        return Err(wrong("JSON message body failed to parse"));
    };
    all.retain(|_, text| text.is_string());
    let said = |name: &str| all.get(name).and_then(Value::as_str);
    let default = said("default").ok_or_else(|| wrong("No default entry in JSON message body"))?;
    let body = said("sqs").unwrap_or(default).to_owned();
    let mut others = FieldTable::default();
    let mut size = 0;
    for name in ["default", "http", "https"] {
        if let Some(other) = said(name).filter(|other| *other != body || name != "default") {
            size += other.len();
            others.insert(ShortString::from(name), text(other));
        }
    }
    if size > WORDINGS_BYTES_MAX {
        return Err(wrong(
            "what is said to http and https is longer than 64 KiB",
        ));
    }
    Ok((body, others))
}

fn check_subject(subject: &str) -> Result<(), Fault> {
    let plain = subject.chars().all(|c| !c.is_control());
    match plain && (1..=SUBJECT_MAX).contains(&subject.chars().count()) {
        true => Ok(()),
        false => Err(Fault::invalid("Subject")),
    }
}

impl Call {
    fn attributes(members: &Map<String, Value>) -> Result<Attributes, Fault> {
        let given = members.get("MessageAttributes").and_then(Value::as_object);
        let mut all = Attributes::new();
        for (name, value) in given.into_iter().flatten() {
            all.insert(name.clone(), sqs::attribute(name, value)?);
        }
        Ok(all)
    }

    /// One message, checked and ready.
    fn post(&self, topic: &Topic, members: &Map<String, Value>) -> Result<Post, Fault> {
        let member = |name: &str| members.get(name).and_then(Value::as_str);
        let message = member("Message").filter(|message| !message.is_empty());
        let message = message.ok_or_else(|| Fault::invalid("Empty message"))?;
        let mut headers = FieldTable::default();
        let body = match member("MessageStructure") {
            None | Some("") => message.to_owned(),
            Some("json") => {
                let (body, others) = wordings(message)?;
                if !others.inner().is_empty() {
                    headers.insert(header::WORDINGS.into(), AMQPValue::FieldTable(others));
                }
                body
            }
            Some(_) => return Err(Fault::invalid("MessageStructure")),
        };
        let given = Self::attributes(members)?;
        let sizes = given.iter();
        let size: usize = sizes
            .map(|(name, attribute)| name.len() + attribute.size())
            .sum();
        let size_max = topic.size_max.unwrap_or(SIZE_BYTES);
        if (message.len() + size) as u64 > size_max {
            return Err(Fault::invalid("Message too long"));
        }
        headers.insert(SENDER.into(), text(&self.user));
        attributes::add_to(&mut headers, &given);
        if let Some(subject) = member("Subject") {
            check_subject(subject)?;
            headers.insert(header::SUBJECT.into(), text(subject));
        }
        order::put(topic, members, &mut headers)?;
        Ok(Post {
            id: uuid(),
            routing_key: String::new(),
            headers,
            body: body.into(),
        })
    }

    pub async fn publish(&self) -> Answer {
        if self.text("PhoneNumber").is_some() {
            return Err(Fault::invalid(
                "PhoneNumber Reason: SMS are not served here",
            ));
        }
        let named = match self.text("TopicArn") {
            Some(_) => "TopicArn",
            None => "TargetArn",
        };
        let (vhost, topic) = self.topic(named)?;
        let post = self.post(&topic, &self.members)?;
        let (posts, desk) = (vec![post], self.desk(&vhost));
        let mut numbers = Numbers::of(&posts);
        let repeats = |of, first| numbers.repeat(of, first);
        let sent = desk.publish(&topic.name, posts, repeats).await?;
        // Without subscribers it has reached all there are.
        sent.into_iter().collect::<Result<Vec<bool>, _>>()?;
        said(numbers.answer(0))
    }

    /// The entries of a batch with their ids, and what is wrong with all of them.
    fn entries(&self) -> Result<Vec<(&str, &Map<String, Value>)>, Fault> {
        let wrong = |code: &'static str, text: &str| Err(Fault::new(code, 400, text));
        let entries = self.list("PublishBatchRequestEntries");
        if entries.is_empty() {
            return wrong(
                "EmptyBatchRequest",
                "The batch request doesn't contain any entries.",
            );
        }
        if entries.len() > ENTRIES_MAX {
            let text = "The batch request contains more entries than permissible.";
            return wrong("TooManyEntriesInBatchRequest", text);
        }
        let mut all: Vec<(&str, &Map<String, Value>)> = Vec::with_capacity(entries.len());
        for entry in entries.iter().filter_map(Value::as_object) {
            let id = entry.get("Id").and_then(Value::as_str).unwrap_or_default();
            let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
            if !(1..=80).contains(&id.len()) || !id.chars().all(plain) {
                let text = "The Id of a batch entry in the batch request doesn't abide by the specification.";
                return wrong("InvalidBatchEntryId", text);
            }
            if all.iter().any(|(known, _)| *known == id) {
                let text = "Two or more batch entries in the request have the same Id.";
                return wrong("BatchEntryIdsNotDistinct", text);
            }
            all.push((id, entry));
        }
        Ok(all)
    }

    pub async fn publish_batch(&self) -> Answer {
        let (vhost, topic) = self.topic("TopicArn")?;
        let entries = self.entries()?;
        let sizes = entries.iter().filter_map(|(_, entry)| entry.get("Message"));
        let size: usize = sizes.filter_map(Value::as_str).map(str::len).sum();
        if size as u64 > topic.size_max.unwrap_or(SIZE_BYTES) {
            let text = "The length of all the batch messages put together is more than the limit.";
            return Err(Fault::new("BatchRequestTooLong", 400, text));
        }
        let (mut posts, mut results) = (Vec::new(), Vec::new());
        for (id, entry) in entries {
            let ready = self.post(&topic, entry).map(|post| {
                posts.push(post);
                posts.len() - 1
            });
            // Without these a FIFO topic takes nothing of a batch, as at Amazon.
            if let Some(fault) = ready.as_ref().err().filter(|fault| order::lacks(fault)) {
                return Err(fault.clone());
            }
            results.push((id, ready));
        }
        let (mut numbers, desk) = (Numbers::of(&posts), self.desk(&vhost));
        let repeats = |of, first| numbers.repeat(of, first);
        let sent = desk.publish(&topic.name, posts, repeats).await?;
        let mut sent = sent.into_iter();
        let (mut successful, mut failed) = (Vec::new(), Vec::new());
        for (id, result) in results {
            let result = result.and_then(|of| match sent.next() {
                Some(Err(refused)) => Err(Fault::from(refused)),
                _ => Ok(numbers.answer(of)),
            });
            match result {
                Ok(mut answer) => {
                    answer["Id"] = json!(id);
                    successful.push(answer);
                }
                Err(fault) => failed.push(json!({
                    "Id": id,
                    "Code": fault.code,
                    "Message": fault.text,
                    "SenderFault": fault.is_senders(),
                })),
            }
        }
        said(json!({"Successful": successful, "Failed": failed}))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_message_may_say_something_else_to_each_protocol() {
        let (body, others) = wordings(r#"{"default": "d", "sqs": "s", "sms": "x"}"#).unwrap();
        assert_eq!(body, "s");
        assert_eq!(others.inner().len(), 1);
        assert_eq!(attributes::word(&others, "default").as_deref(), Some("d"));
        let (body, others) = wordings(r#"{"default": "d", "http": "h"}"#).unwrap();
        assert_eq!((body.as_str(), others.inner().len()), ("d", 1));
        for wrong in ["", "d", r#"{"sqs": "s"}"#, r#"{"default": 1}"#] {
            assert!(wordings(wrong).is_err(), "{wrong}");
        }
        let long = json!({"default": "d", "http": "h".repeat(WORDINGS_BYTES_MAX + 1)});
        assert!(wordings(&long.to_string()).is_err());
    }

    #[test]
    fn a_subject_is_one_short_line() {
        assert_eq!(check_subject("Hällo"), Ok(()));
        for wrong in ["", "a\nb", &"s".repeat(101)] {
            assert!(check_subject(wrong).is_err(), "{wrong}");
        }
    }
}
