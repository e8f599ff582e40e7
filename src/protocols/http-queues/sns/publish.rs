//! Publishing single messages and batches.
//!
//! A message is stored in the same format as an SQS message, so consumers bound to the topic's exchange see the same thing. Bodies for
//! other protocols are stored in a header. A message is limited to [`DEFAULT_SIZE_MAX`] unless the topic has its own limit, and always
//! to the node's `max_message_size`. The other protocols' bodies are limited to [`PROTOCOL_BODIES_BYTES_MAX`] in total, because headers
//! must fit in one AMQP frame.

use serde_json::{Map, Value, json};

use super::error::SnsError;
use super::fifo_topics::{self, PublishedIds};
use super::{ActionResult, SnsCall, respond_with};
use crate::error::uuid;
use crate::messages::{SENDER, attributes_size};
use crate::sqs;
use leveret_amqp::attributes::{self, Attributes, TRACE};
use leveret_amqp::value::long_string;
use leveret_amqp::{AMQPValue, FieldTable, ShortString};
use leveret_base::json_limit::has_too_many_values;
use leveret_pubsub::topics::{Topic, TopicMessage, header};

const DEFAULT_SIZE_MAX: u64 = 256 << 10;
const PROTOCOL_BODIES_BYTES_MAX: usize = 64 << 10;
const SUBJECT_MAX: usize = 100;
const ENTRIES_MAX: usize = 10;

/// Splits a JSON-structured message into the body for queues and the bodies for other protocols.
fn protocol_bodies(message: &str) -> Result<(String, FieldTable), SnsError> {
    let invalid = |reason: &str| SnsError::invalid(format!("Message Structure - {reason}"));
    if has_too_many_values(message.as_bytes()) {
        return Err(invalid("JSON message body has too many values"));
    }
    let Ok(Value::Object(mut all)) = serde_json::from_str::<Value>(message) else {
        return Err(invalid("JSON message body failed to parse"));
    };
    all.retain(|_, text| text.is_string());
    let body_for = |name: &str| all.get(name).and_then(Value::as_str);
    let default =
        body_for("default").ok_or_else(|| invalid("No default entry in JSON message body"))?;
    let body = body_for("sqs").unwrap_or(default).to_owned();
    let mut others = FieldTable::default();
    let mut size = 0;
    for name in ["default", "http", "https", "email", "email-json", "sms"] {
        let fallback = if name == "default" { &body } else { default };
        if let Some(other) = body_for(name).filter(|other| *other != fallback) {
            size += other.len();
            others.insert(ShortString::from(name), long_string(other));
        }
    }
    if size > PROTOCOL_BODIES_BYTES_MAX {
        return Err(invalid(
            "the messages for protocols other than sqs are longer than 64 KiB",
        ));
    }
    Ok((body, others))
}

fn check_subject(subject: &str) -> Result<(), SnsError> {
    let plain = subject.chars().all(|c| !c.is_control());
    match plain && (1..=SUBJECT_MAX).contains(&subject.chars().count()) {
        true => Ok(()),
        false => Err(SnsError::invalid("Subject")),
    }
}

impl SnsCall {
    fn attributes(members: &Map<String, Value>) -> Result<Attributes, SnsError> {
        let supplied = members.get("MessageAttributes").and_then(Value::as_object);
        let mut all = Attributes::new();
        for (name, value) in supplied.into_iter().flatten() {
            all.insert(name.clone(), sqs::attribute(name, &value.into())?);
        }
        Ok(all)
    }

    /// Validates one message and prepares it for publishing.
    fn prepare_message(
        &self,
        topic: &Topic,
        members: &Map<String, Value>,
    ) -> Result<TopicMessage, SnsError> {
        let member = |name: &str| members.get(name).and_then(Value::as_str);
        let message = member("Message").filter(|message| !message.is_empty());
        let message = message.ok_or_else(|| SnsError::invalid("Empty message"))?;
        let mut headers = FieldTable::default();
        let body = match member("MessageStructure") {
            None | Some("") => message.to_owned(),
            Some("json") => {
                let (body, others) = protocol_bodies(message)?;
                if !others.inner().is_empty() {
                    headers.insert(
                        header::PROTOCOL_MESSAGES.into(),
                        AMQPValue::FieldTable(others),
                    );
                }
                body
            }
            Some(_) => return Err(SnsError::invalid("MessageStructure")),
        };
        let supplied = Self::attributes(members)?;
        let size_max = topic.size_max.unwrap_or(DEFAULT_SIZE_MAX);
        if (message.len() + attributes_size(&supplied)) as u64 > size_max {
            return Err(SnsError::invalid("Message too long"));
        }
        headers.insert(SENDER.into(), long_string(self.user.name()));
        attributes::add_to_headers(&mut headers, &supplied);
        if let Some(trace) = &self.trace {
            headers.insert(TRACE.into(), long_string(trace));
        }
        if let Some(subject) = member("Subject") {
            check_subject(subject)?;
            headers.insert(header::SUBJECT.into(), long_string(subject));
        }
        fifo_topics::add_fifo_headers(topic, members, &mut headers)?;
        Ok(TopicMessage {
            id: uuid(),
            routing_key: String::new(),
            headers,
            body: body.into(),
        })
    }

    pub async fn publish(&self) -> ActionResult {
        if self.text("PhoneNumber").is_some() {
            return Err(SnsError::invalid(
                "PhoneNumber Reason: not supported; subscribe the number to a topic with the protocol sms",
            ));
        }
        let arn_parameter = match self.text("TopicArn") {
            Some(_) => "TopicArn",
            None => "TargetArn",
        };
        let (vhost, topic) = self.topic(arn_parameter)?;
        let post = self.prepare_message(&topic, &self.members)?;
        let (posts, service) = (vec![post], self.topic_service(&vhost));
        let mut ids = PublishedIds::from_posts(&posts);
        let on_duplicate = |index, first| ids.mark_duplicate(index, first);
        let sent = service.publish(&topic.name, posts, on_duplicate).await?;
        // A publish to a topic without subscribers succeeds.
        sent.into_iter().collect::<Result<Vec<bool>, _>>()?;
        respond_with(ids.result(0))
    }

    /// Validates a batch as a whole, and returns its entries with their IDs.
    fn entries(&self) -> Result<Vec<(&str, &Map<String, Value>)>, SnsError> {
        let invalid = |code: &'static str, text: &str| Err(SnsError::new(code, 400, text));
        let entries = self.list("PublishBatchRequestEntries");
        if entries.is_empty() {
            return invalid(
                "EmptyBatchRequest",
                "The batch request doesn't contain any entries.",
            );
        }
        if entries.len() > ENTRIES_MAX {
            let text = "The batch request contains more entries than permissible.";
            return invalid("TooManyEntriesInBatchRequest", text);
        }
        let mut all: Vec<(&str, &Map<String, Value>)> = Vec::with_capacity(entries.len());
        for entry in entries.iter().filter_map(Value::as_object) {
            let id = entry.get("Id").and_then(Value::as_str).unwrap_or_default();
            let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
            if !(1..=80).contains(&id.len()) || !id.chars().all(plain) {
                let text = "The Id of a batch entry in the batch request doesn't abide by the specification.";
                return invalid("InvalidBatchEntryId", text);
            }
            if all.iter().any(|(known, _)| *known == id) {
                let text = "Two or more batch entries in the request have the same Id.";
                return invalid("BatchEntryIdsNotDistinct", text);
            }
            all.push((id, entry));
        }
        Ok(all)
    }

    pub async fn publish_batch(&self) -> ActionResult {
        let (vhost, topic) = self.topic("TopicArn")?;
        let entries = self.entries()?;
        let sizes = entries.iter().map(|(_, entry)| {
            let message = entry
                .get("Message")
                .and_then(Value::as_str)
                .unwrap_or_default();
            message.len()
                + Self::attributes(entry).map_or(0, |attributes| attributes_size(&attributes))
        });
        let size: usize = sizes.sum();
        if size as u64 > topic.size_max.unwrap_or(DEFAULT_SIZE_MAX) {
            let text = "The length of all the batch messages put together is more than the limit.";
            return Err(SnsError::new("BatchRequestTooLong", 400, text));
        }
        let (mut posts, mut results) = (Vec::new(), Vec::new());
        for (id, entry) in entries {
            let ready = self.prepare_message(&topic, entry).map(|post| {
                posts.push(post);
                posts.len() - 1
            });
            // As at Amazon, a missing FIFO parameter fails the entire batch.
            if let Err(error) = &ready
                && fifo_topics::is_missing_fifo_parameter(error)
            {
                return Err(error.clone());
            }
            results.push((id, ready));
        }
        let (mut ids, service) = (PublishedIds::from_posts(&posts), self.topic_service(&vhost));
        let on_duplicate = |index, first| ids.mark_duplicate(index, first);
        let sent = service.publish(&topic.name, posts, on_duplicate).await?;
        let mut sent = sent.into_iter();
        let (mut successful, mut failed) = (Vec::new(), Vec::new());
        for (id, result) in results {
            let result = result.and_then(|index| match sent.next() {
                Some(Err(refused)) => Err(SnsError::from(refused)),
                _ => Ok(ids.result(index)),
            });
            match result {
                Ok(mut row) => {
                    row["Id"] = json!(id);
                    successful.push(row);
                }
                Err(error) => failed.push(json!({
                    "Id": id,
                    "Code": error.code,
                    "Message": error.text,
                    "SenderFault": error.is_client_error(),
                })),
            }
        }
        respond_with(json!({"Successful": successful, "Failed": failed}))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn message_may_have_a_different_body_per_protocol() {
        let (body, others) =
            protocol_bodies(r#"{"default": "d", "sqs": "s", "sms": "x"}"#).unwrap();
        assert_eq!(body, "s");
        assert_eq!(others.inner().len(), 2);
        assert_eq!(
            attributes::string_header(&others, "default").as_deref(),
            Some("d")
        );
        let (body, others) = protocol_bodies(r#"{"default": "d", "http": "h"}"#).unwrap();
        assert_eq!((body.as_str(), others.inner().len()), ("d", 1));
        for invalid in ["", "d", r#"{"sqs": "s"}"#, r#"{"default": 1}"#] {
            assert!(protocol_bodies(invalid).is_err(), "{invalid}");
        }
        let long = json!({"default": "d", "http": "h".repeat(PROTOCOL_BODIES_BYTES_MAX + 1)});
        assert!(protocol_bodies(&long.to_string()).is_err());
    }

    #[test]
    fn a_subject_is_one_short_line() {
        assert_eq!(check_subject("Hällo"), Ok(()));
        for invalid in ["", "a\nb", &"s".repeat(101)] {
            assert!(check_subject(invalid).is_err(), "{invalid}");
        }
    }
}
