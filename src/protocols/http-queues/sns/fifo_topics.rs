//! FIFO topics: their attributes, and the group and deduplication IDs of their messages.
//!
//! A topic is FIFO if its name ends in `.fifo`. Its messages carry the same headers as SQS FIFO messages, which the subscriptions' queues
//! use to keep each group in order and to drop duplicates. A subscription created after a message was published may therefore receive that
//! message's duplicate.

use serde_json::{Map, Value, json};

use super::error::SnsError;
use super::topics::store_attribute;
use crate::error::uuid_from_bytes;
use crate::settings::parse_switch;
use crate::sqs;
use leveret_amqp::attributes::string_header;
use leveret_amqp::value::long_string;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_core::fifo::{self, DEDUPLICATION, GROUP, SEQUENCE};
use leveret_pubsub::topics::{Topic, TopicMessage};
use leveret_queue::set::OriginalPublish;

pub const FIFO_TOPIC: &str = "FifoTopic";
pub const BY_CONTENT: &str = "ContentBasedDeduplication";
pub const SCOPE: &str = "FifoThroughputScope";
const BY_GROUP: &str = "MessageGroup";

const NO_GROUP: &str = "The MessageGroupId parameter is required for FIFO topics";
const NO_DEDUPLICATION_ID: &str = "The topic should either have ContentBasedDeduplication enabled or \
    MessageDeduplicationId provided explicitly";

/// Sets one of a topic's FIFO attributes.
pub fn set_attribute(topic: &mut Topic, name: &str, value: &str) -> Result<(), SnsError> {
    let invalid = |reason: &str| Err(SnsError::invalid(format!("{name} Reason: {reason}")));
    let value = match parse_switch(value) {
        Some(true) => "true",
        Some(false) => "false",
        None => value,
    };
    let store = match (name, value) {
        (FIFO_TOPIC, _) if value == topic.is_fifo().to_string() => return Ok(()),
        (FIFO_TOPIC, _) => {
            return invalid("must be true if and only if the topic name ends in .fifo");
        }
        (BY_CONTENT, "false") | (SCOPE, "Topic") | (_, "") => false,
        _ if !topic.is_fifo() => return invalid("valid only for FIFO topics"),
        (BY_CONTENT, "true") | (SCOPE, BY_GROUP) => true,
        (BY_CONTENT, _) => return invalid("must be true or false"),
        _ => return invalid("must be Topic or MessageGroup"),
    };
    store_attribute(&mut topic.attributes, name, store.then_some(value));
    Ok(())
}

/// Adds the default values of the FIFO attributes.
pub fn add_default_attributes(attributes: &mut Value) {
    for (name, value) in [
        (FIFO_TOPIC, "true"),
        (BY_CONTENT, "false"),
        (SCOPE, "Topic"),
    ] {
        attributes[name] = json!(value);
    }
}

/// Returns and validates a client-supplied group or deduplication ID.
fn id<'a>(members: &'a Map<String, Value>, name: &str) -> Result<Option<&'a str>, SnsError> {
    let Some(id) = members.get(name).and_then(Value::as_str) else {
        return Ok(None);
    };
    match (1..=128).contains(&id.len()) && id.bytes().all(|c| c.is_ascii_graphic()) {
        true => Ok(Some(id)),
        false => Err(SnsError::invalid(name)),
    }
}

/// Adds a message's headers for ordering and deduplication.
pub fn add_fifo_headers(
    topic: &Topic,
    members: &Map<String, Value>,
    headers: &mut FieldTable,
) -> Result<(), SnsError> {
    let group = id(members, "MessageGroupId")?;
    if let Some(group) = group {
        headers.insert(GROUP.into(), long_string(group));
        headers.insert(fifo::FAIR.into(), AMQPValue::Boolean(true));
    }
    let deduplication_id = id(members, "MessageDeduplicationId")?;
    if !topic.is_fifo() {
        return match deduplication_id {
            None => Ok(()),
            Some(_) => Err(SnsError::invalid(
                "MessageDeduplicationId Reason: The request includes MessageDeduplicationId parameter that is not valid for this \
                 topic type",
            )),
        };
    }
    if group.is_none() {
        return Err(SnsError::invalid(NO_GROUP));
    }
    let deduplication_id = match (
        deduplication_id,
        members.get("Message").and_then(Value::as_str),
    ) {
        (Some(deduplication_id), _) => deduplication_id.to_owned(),
        (None, Some(message)) if topic.attributes.contains_key(BY_CONTENT) => {
            sqs::content_deduplication_id(message)
        }
        _ => return Err(SnsError::invalid(NO_DEDUPLICATION_ID)),
    };
    headers.insert(DEDUPLICATION.into(), long_string(&deduplication_id));
    if topic.attributes.contains_key(SCOPE) {
        headers.insert(fifo::SCOPE.into(), long_string("messageGroup"));
    }
    headers.insert(SEQUENCE.into(), long_string(&sqs::sequence_number()));
    Ok(())
}

/// Whether the error is a missing group ID or deduplication ID for a FIFO topic.
pub fn is_missing_fifo_parameter(error: &SnsError) -> bool {
    [NO_GROUP, NO_DEDUPLICATION_ID]
        .map(SnsError::invalid)
        .contains(error)
}

/// The IDs of published messages and, for FIFO topics, their sequence numbers.
pub struct PublishedIds(Vec<(String, Option<String>)>);

impl PublishedIds {
    pub fn from_posts(posts: &[TopicMessage]) -> Self {
        let names = posts.iter();
        let names = names.map(|post| (post.id.clone(), string_header(&post.headers, SEQUENCE)));
        Self(names.collect())
    }

    /// Replaces a duplicate's ID and sequence number with those of the original message.
    pub fn mark_duplicate(&mut self, index: usize, first: OriginalPublish) {
        if let Some(name) = self.0.get_mut(index) {
            let number = sqs::format_sequence_number(first.number);
            *name = (uuid_from_bytes(&first.id.to_be_bytes()), Some(number));
        }
    }

    /// Returns the response fields for one message.
    pub fn result(&self, index: usize) -> Value {
        let (id, number) = self.0.get(index).cloned().unwrap_or_default();
        let mut result = json!({"MessageId": id});
        if let Some(number) = number {
            result["SequenceNumber"] = json!(number);
        }
        result
    }
}

/// Checks that the name and the attribute of a new FIFO topic agree.
pub fn check_fifo(topic: &Topic, attributes: &[(String, String)]) -> Result<(), SnsError> {
    if topic.is_fifo() && !attributes.iter().any(|(name, _)| name == FIFO_TOPIC) {
        let text =
            "Topic Name Reason: a name that ends in .fifo needs the attribute FifoTopic=true";
        return Err(SnsError::invalid(text));
    }
    Ok(())
}

#[cfg(test)]
mod test {
    use super::*;

    fn topic(name: &str, attributes: &[(&str, &str)]) -> Result<Topic, SnsError> {
        let mut topic = Topic {
            name: name.to_owned(),
            ..Topic::default()
        };
        for (name, value) in attributes {
            set_attribute(&mut topic, name, value)?;
        }
        Ok(topic)
    }

    #[test]
    fn only_the_name_makes_a_topic_fifo() {
        for (name, attribute, valid) in [
            ("a.fifo", (FIFO_TOPIC, "true"), true),
            ("a.fifo", (FIFO_TOPIC, "True"), true),
            ("a.fifo", (BY_CONTENT, "FALSE"), true),
            ("a.fifo", (FIFO_TOPIC, "false"), false),
            ("a", (FIFO_TOPIC, "false"), true),
            ("a", (FIFO_TOPIC, "true"), false),
            ("a", (BY_CONTENT, "true"), false),
            ("a.fifo", (BY_CONTENT, "yes"), false),
            ("a.fifo", (SCOPE, "Queue"), false),
        ] {
            assert_eq!(
                topic(name, &[attribute]).is_ok(),
                valid,
                "{name} {attribute:?}"
            );
        }
    }

    #[test]
    fn fifo_message_needs_a_group_and_is_deduplicated_by_id_or_content() {
        let members = |value: Value| value.as_object().cloned().unwrap();
        let put = |topic: &Topic, value: Value| {
            let mut headers = FieldTable::default();
            add_fifo_headers(topic, &members(value), &mut headers).map(|()| headers)
        };
        let plain = topic("a.fifo", &[]).unwrap();
        let by_content = topic("a.fifo", &[(BY_CONTENT, "true"), (SCOPE, BY_GROUP)]).unwrap();
        let grouped = json!({"Message": "m", "MessageGroupId": "g"});
        assert!(is_missing_fifo_parameter(
            &put(&plain, json!({"Message": "m"})).unwrap_err()
        ));
        assert!(is_missing_fifo_parameter(
            &put(&plain, grouped.clone()).unwrap_err()
        ));
        let headers = put(&by_content, grouped).unwrap();
        let deduplication_id = string_header(&headers, DEDUPLICATION).unwrap();
        assert_eq!(deduplication_id, sqs::content_deduplication_id("m"));
        assert_eq!(
            string_header(&headers, fifo::SCOPE).as_deref(),
            Some("messageGroup")
        );
        let named = json!({"Message": "m", "MessageGroupId": "g", "MessageDeduplicationId": "d"});
        let headers = put(&plain, named.clone()).unwrap();
        assert_eq!(string_header(&headers, DEDUPLICATION).as_deref(), Some("d"));
        assert!(string_header(&headers, SEQUENCE).is_some());
        let standard = topic("a", &[]).unwrap();
        assert!(!is_missing_fifo_parameter(
            &put(&standard, named).unwrap_err()
        ));
        let long = json!({"Message": "m", "MessageGroupId": "g".repeat(129)});
        assert!(put(&standard, long).is_err());
    }
}
