//! FIFO topics: their attributes, and what their messages are ordered and known by.
//!
//! Shape: a topic is one by its name. Its messages carry the headers of those that SQS sends to FIFO queues, by which the queues of
//! its subscriptions keep each group's order and drop repeats. Limits: whoever subscribes after a message may get its repeat.

use std::time::Duration;

use serde_json::{Map, Value, json};

use super::Call;
use super::fault::Fault;
use crate::error::uuid_of;
use crate::sqs;
use leveret_amqp::attributes::word;
use leveret_amqp::{AMQPValue, FieldTable, LongString};
use leveret_core::fifo::{self, DEDUPLICATION, GROUP, SEQUENCE};
use leveret_pubsub::topics::{Post, Topic};
use leveret_queue::set::First;

pub const FIFO_TOPIC: &str = "FifoTopic";
pub const BY_CONTENT: &str = "ContentBasedDeduplication";
pub const SCOPE: &str = "FifoThroughputScope";
const BY_GROUP: &str = "MessageGroup";

const NO_GROUP: &str = "The MessageGroupId parameter is required for FIFO topics";
const UNKNOWN: &str = "The topic should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly";

/// Gives a topic one of these attributes.
pub fn set(topic: &mut Topic, name: &str, value: &str) -> Result<(), Fault> {
    let wrong = |why: &str| Err(Fault::invalid(format!("{name} Reason: {why}")));
    let kept = match (name, value) {
        (FIFO_TOPIC, _) if value == topic.is_fifo().to_string() => return Ok(()),
        (FIFO_TOPIC, _) => {
            return wrong("true for a topic whose name ends in .fifo, and only then");
        }
        (BY_CONTENT, "false") | (SCOPE, "Topic") | (_, "") => false,
        _ if !topic.is_fifo() => return wrong("only FIFO topics have it"),
        (BY_CONTENT, "true") | (SCOPE, BY_GROUP) => true,
        (BY_CONTENT, _) => return wrong("must be true or false"),
        _ => return wrong("must be Topic or MessageGroup"),
    };
    match kept {
        true => drop(topic.texts.insert(name.to_owned(), value.to_owned())),
        false => drop(topic.texts.remove(name)),
    }
    Ok(())
}

/// What they are if nobody has changed them.
pub fn tell(attributes: &mut Value) {
    for (name, value) in [
        (FIFO_TOPIC, "true"),
        (BY_CONTENT, "false"),
        (SCOPE, "Topic"),
    ] {
        attributes[name] = json!(value);
    }
}

fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(LongString::from(value))
}

/// An id that a client gives a message.
fn id<'a>(members: &'a Map<String, Value>, name: &str) -> Result<Option<&'a str>, Fault> {
    let Some(id) = members.get(name).and_then(Value::as_str) else {
        return Ok(None);
    };
    match (1..=128).contains(&id.len()) && id.bytes().all(|c| c.is_ascii_graphic()) {
        true => Ok(Some(id)),
        false => Err(Fault::invalid(name)),
    }
}

/// Puts the headers of a message by which it is ordered and known.
pub fn put(
    topic: &Topic,
    members: &Map<String, Value>,
    headers: &mut FieldTable,
) -> Result<(), Fault> {
    let group = id(members, "MessageGroupId")?;
    if let Some(group) = group {
        headers.insert(GROUP.into(), text(group));
    }
    let known = id(members, "MessageDeduplicationId")?;
    if !topic.is_fifo() {
        return match known {
            None => Ok(()),
            Some(_) => Err(Fault::invalid(
                "MessageDeduplicationId Reason: The request includes MessageDeduplicationId parameter that is not valid for this \
                 topic type",
            )),
        };
    }
    if group.is_none() {
        return Err(Fault::invalid(NO_GROUP));
    }
    let known = match (known, members.get("Message").and_then(Value::as_str)) {
        (Some(known), _) => known.to_owned(),
        (None, Some(message)) if topic.texts.contains_key(BY_CONTENT) => sqs::known_by(message),
        _ => return Err(Fault::invalid(UNKNOWN)),
    };
    headers.insert(DEDUPLICATION.into(), text(&known));
    if topic.texts.contains_key(SCOPE) {
        headers.insert(fifo::SCOPE.into(), text("messageGroup"));
    }
    headers.insert(SEQUENCE.into(), text(&sqs::sequence_number()));
    Ok(())
}

/// Whether a message has nothing by which a FIFO topic could order or know it.
pub fn lacks(fault: &Fault) -> bool {
    [NO_GROUP, UNKNOWN].map(Fault::invalid).contains(fault)
}

/// What published messages are called: id, and of FIFO topics a sequence number.
pub struct Numbers(Vec<(String, Option<String>)>);

impl Numbers {
    pub fn of(posts: &[Post]) -> Self {
        let names = posts.iter();
        let names = names.map(|post| (post.id.clone(), word(&post.headers, SEQUENCE)));
        Self(names.collect())
    }

    /// It was published before, and is called as then.
    pub fn repeat(&mut self, of: usize, first: First) {
        if let Some(name) = self.0.get_mut(of) {
            let number = sqs::written(first.number);
            *name = (uuid_of(&first.id.to_be_bytes()), Some(number));
        }
    }

    /// The members of its answer.
    pub fn answer(&self, of: usize) -> Value {
        let (id, number) = self.0.get(of).cloned().unwrap_or_default();
        let mut answer = json!({"MessageId": id});
        if let Some(number) = number {
            answer["SequenceNumber"] = json!(number);
        }
        answer
    }
}

impl Call {
    /// Whether a new topic may be FIFO: name and attribute say the same, and the cluster knows message groups.
    pub async fn check_order(
        &self,
        topic: &Topic,
        attributes: &[(String, String)],
    ) -> Result<(), Fault> {
        if !topic.is_fifo() {
            return Ok(());
        }
        if !attributes.iter().any(|(name, _)| name == FIFO_TOPIC) {
            let text =
                "Topic Name Reason: a name that ends in .fifo needs the attribute FifoTopic=true";
            return Err(Fault::invalid(text));
        }
        match self.queues.node.knows_groups(Duration::ZERO).await {
            true => Ok(()),
            // While the cluster is upgraded: SDKs try again.
            false => Err(Fault::unavailable(
                "FIFO topics are there once every node runs a release that knows them.".to_owned(),
            )),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn topic(name: &str, attributes: &[(&str, &str)]) -> Result<Topic, Fault> {
        let mut topic = Topic {
            name: name.to_owned(),
            ..Topic::default()
        };
        for (name, value) in attributes {
            set(&mut topic, name, value)?;
        }
        Ok(topic)
    }

    #[test]
    fn only_a_name_makes_a_topic_fifo() {
        for (name, attribute, good) in [
            ("a.fifo", (FIFO_TOPIC, "true"), true),
            ("a.fifo", (FIFO_TOPIC, "false"), false),
            ("a", (FIFO_TOPIC, "false"), true),
            ("a", (FIFO_TOPIC, "true"), false),
            ("a", (BY_CONTENT, "true"), false),
            ("a.fifo", (BY_CONTENT, "yes"), false),
            ("a.fifo", (SCOPE, "Queue"), false),
        ] {
            assert_eq!(
                topic(name, &[attribute]).is_ok(),
                good,
                "{name} {attribute:?}"
            );
        }
    }

    #[test]
    fn a_message_has_a_group_and_is_known_by_its_id_or_its_text() {
        let members = |value: Value| value.as_object().cloned().unwrap();
        let put = |topic: &Topic, value: Value| {
            let mut headers = FieldTable::default();
            put(topic, &members(value), &mut headers).map(|()| headers)
        };
        let plain = topic("a.fifo", &[]).unwrap();
        let by_content = topic("a.fifo", &[(BY_CONTENT, "true"), (SCOPE, BY_GROUP)]).unwrap();
        let grouped = json!({"Message": "m", "MessageGroupId": "g"});
        assert!(lacks(&put(&plain, json!({"Message": "m"})).unwrap_err()));
        assert!(lacks(&put(&plain, grouped.clone()).unwrap_err()));
        let headers = put(&by_content, grouped).unwrap();
        let known = word(&headers, DEDUPLICATION).unwrap();
        assert_eq!(known, sqs::known_by("m"));
        assert_eq!(word(&headers, fifo::SCOPE).as_deref(), Some("messageGroup"));
        let named = json!({"Message": "m", "MessageGroupId": "g", "MessageDeduplicationId": "d"});
        let headers = put(&plain, named.clone()).unwrap();
        assert_eq!(word(&headers, DEDUPLICATION).as_deref(), Some("d"));
        assert!(word(&headers, SEQUENCE).is_some());
        let standard = topic("a", &[]).unwrap();
        assert!(!lacks(&put(&standard, named).unwrap_err()));
        let long = json!({"Message": "m", "MessageGroupId": "g".repeat(129)});
        assert!(put(&standard, long).is_err());
    }
}
