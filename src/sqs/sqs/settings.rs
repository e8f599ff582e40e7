//! A queue's attributes: what each may be, and which of the queue's settings it is.
//!
//! Invariant: an attribute that was set is answered as it was set, so that creating the queue again with the same attributes
//! succeeds. What has no effect here (encryption, who else may use the queue) is kept and given back.

use std::ops::RangeInclusive;

use serde_json::{Value, json};

use super::fault::{self, Fault};
use super::names::FIFO;
use super::policy::{self, MAX_RECEIVES};
use super::{Answer, Call, said};
use crate::given::{kept, number, put, word};
use crate::messages::VISIBILITY_S;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_topology::QueueRecord;

const RETENTION_S: u64 = 345_600;
pub const SIZE_BYTES: u64 = 1 << 20;
/// Settings that only keep what they were told begin so.
const TEXT: &str = "text.";

/// What an attribute may be, and where it is kept.
enum Rule {
    /// Seconds, kept as milliseconds; the default.
    Seconds(&'static str, RangeInclusive<u64>, u64),
    Bytes(&'static str, RangeInclusive<u64>, u64),
    /// `true` or `false`; of FIFO queues only.
    Flag(&'static str),
    /// One of these, the first by default; of FIFO queues only.
    Word(&'static [&'static str]),
    /// Anything.
    Kept,
    Fifo,
    Redrive,
    RedriveAllow,
    /// Of the queue as it is.
    Read,
}

static ATTRIBUTES: [(&str, Rule); 22] = [
    (
        "VisibilityTimeout",
        Rule::Seconds("visibility-timeout", 0..=43_200, VISIBILITY_S),
    ),
    ("DelaySeconds", Rule::Seconds("delay", 0..=900, 0)),
    (
        "ReceiveMessageWaitTimeSeconds",
        Rule::Seconds("polling-wait", 0..=20, 0),
    ),
    (
        "MessageRetentionPeriod",
        Rule::Seconds("retention", 60..=1_209_600, 1_209_600),
    ),
    (
        "MaximumMessageSize",
        Rule::Bytes("max-message-size", 1024..=SIZE_BYTES, SIZE_BYTES),
    ),
    ("RedrivePolicy", Rule::Redrive),
    ("RedriveAllowPolicy", Rule::RedriveAllow),
    ("FifoQueue", Rule::Fifo),
    (
        "ContentBasedDeduplication",
        Rule::Flag("content-based-deduplication"),
    ),
    ("DeduplicationScope", Rule::Word(&["queue", "messageGroup"])),
    (
        "FifoThroughputLimit",
        Rule::Word(&["perQueue", "perMessageGroupId"]),
    ),
    ("Policy", Rule::Kept),
    ("KmsMasterKeyId", Rule::Kept),
    ("KmsDataKeyReusePeriodSeconds", Rule::Kept),
    ("SqsManagedSseEnabled", Rule::Kept),
    ("QueueArn", Rule::Read),
    ("CreatedTimestamp", Rule::Read),
    ("LastModifiedTimestamp", Rule::Read),
    ("ApproximateNumberOfMessages", Rule::Read),
    ("ApproximateNumberOfMessagesNotVisible", Rule::Read),
    ("ApproximateNumberOfMessagesDelayed", Rule::Read),
    ("All", Rule::Read),
];

/// What is set when a queue is made and nobody says.
pub fn defaults() -> FieldTable {
    let mut settings = FieldTable::default();
    put(
        &mut settings,
        "retention",
        AMQPValue::LongLongInt(RETENTION_S as i64 * 1000),
    );
    settings
}

pub fn is_fifo(queue: &QueueRecord) -> bool {
    queue.name.ends_with(FIFO)
        && matches!(
            queue.setting("message-groups"),
            Some(AMQPValue::Boolean(true))
        )
}

fn invalid(name: &str) -> Fault {
    let text = format!("Invalid value for the parameter {name}.");
    Fault::new(fault::ATTRIBUTE_VALUE, text)
}

fn unknown(name: &str) -> Fault {
    let shown: String = name.chars().take(80).collect();
    Fault::new(fault::ATTRIBUTE_NAME, format!("Unknown Attribute {shown}."))
}

fn rule(name: &str) -> Result<&'static Rule, Fault> {
    let found = ATTRIBUTES.iter().find(|(known, _)| *known == name);
    found.map(|(_, rule)| rule).ok_or_else(|| unknown(name))
}

impl Call {
    /// Attributes as settings of a queue in `vhost`.
    ///
    /// # Errors
    /// For what is no attribute, and what one may not be.
    pub fn settings(
        &self,
        (vhost, queue): (&str, &str),
        fifo: bool,
        attributes: &[(&str, &str)],
    ) -> Result<FieldTable, Fault> {
        let mut settings = FieldTable::default();
        for (name, value) in attributes {
            let within = |range: &RangeInclusive<u64>| {
                let number = value
                    .parse::<u64>()
                    .ok()
                    .filter(|number| range.contains(number));
                let number = number.and_then(|number| i64::try_from(number).ok());
                number.ok_or_else(|| invalid(name))
            };
            match rule(name)? {
                Rule::Seconds(setting, range, _) => {
                    put(
                        &mut settings,
                        setting,
                        AMQPValue::LongLongInt(within(range)? * 1000),
                    );
                }
                Rule::Bytes(setting, range, _) => {
                    put(
                        &mut settings,
                        setting,
                        AMQPValue::LongLongInt(within(range)?),
                    );
                }
                Rule::Flag(_) | Rule::Word(_) if !fifo => return Err(unknown(name)),
                Rule::Flag(setting) => {
                    let flag = value.parse().map_err(|_| invalid(name))?;
                    put(&mut settings, setting, AMQPValue::Boolean(flag));
                }
                Rule::Word(words) if !words.contains(value) => return Err(invalid(name)),
                Rule::Word(_) | Rule::Kept => {
                    put(&mut settings, &format!("{TEXT}{name}"), kept(value))
                }
                Rule::Fifo if value.parse() == Ok(fifo) => {}
                Rule::Fifo => return Err(invalid(name)),
                Rule::Redrive => self.redrive(&mut settings, (vhost, queue), fifo, value)?,
                Rule::RedriveAllow => {
                    policy::check_allow(value)?;
                    put(&mut settings, &format!("{TEXT}{name}"), kept(value));
                }
                Rule::Read => return Err(unknown(name)),
            }
        }
        Ok(settings)
    }

    /// An attribute of a queue as it is; `None` if it has none. Not those of its messages.
    fn shown(&self, queue: &QueueRecord, name: &str) -> Option<String> {
        let fifo = is_fifo(queue);
        match rule(name).ok()? {
            Rule::Seconds(setting, range, default) => {
                let seconds = number(queue, setting).map(|ms| ms.div_ceil(1000));
                let seconds = seconds.unwrap_or(*default);
                Some(seconds.clamp(*range.start(), *range.end()).to_string())
            }
            Rule::Bytes(setting, _, default) => {
                Some(number(queue, setting).unwrap_or(*default).to_string())
            }
            Rule::Flag(setting) if fifo => {
                let flag = matches!(queue.setting(setting), Some(AMQPValue::Boolean(true)));
                Some(flag.to_string())
            }
            Rule::Word(words) if fifo => {
                let word = word(queue, &format!("{TEXT}{name}"));
                Some(word.unwrap_or_else(|| words[0].to_owned()))
            }
            Rule::Fifo if fifo => Some("true".to_owned()),
            Rule::Flag(_) | Rule::Word(_) | Rule::Fifo => None,
            Rule::Kept | Rule::RedriveAllow => word(queue, &format!("{TEXT}{name}")),
            Rule::Redrive => {
                let target = word(queue, policy::DEAD_LETTER_QUEUE)?;
                let receives = number(queue, policy::RECEIVE_LIMIT)?;
                let policy = json!({
                    "deadLetterTargetArn": self.arn(&queue.vhost, &target),
                    MAX_RECEIVES: receives,
                });
                Some(policy.to_string())
            }
            Rule::Read => match name {
                "QueueArn" => Some(self.arn(&queue.vhost, &queue.name)),
                "CreatedTimestamp" => Some((queue.given.created.0 / 1000).to_string()),
                "LastModifiedTimestamp" => Some((queue.given.modified.0 / 1000).to_string()),
                _ => None,
            },
        }
    }

    /// The first of these attributes in which a queue differs.
    pub fn differs<'a>(
        &self,
        queue: &QueueRecord,
        attributes: &[(&'a str, &str)],
    ) -> Option<&'a str> {
        let same = |name: &str, given: &str| {
            if name == "FifoQueue" {
                return given.parse() == Ok(is_fifo(queue));
            }
            let is = self.shown(queue, name).unwrap_or_default();
            let read = |text: &str| policy::read(text);
            is == given || read(&is).is_some_and(|is| read(given) == Some(is))
        };
        let mut names = attributes.iter().filter(|(name, value)| !same(name, value));
        names.next().map(|(name, _)| *name)
    }

    pub async fn set_attributes(&self) -> Answer {
        let queue = self.queue()?;
        let attributes = self.fields().map("Attributes")?;
        if attributes.is_empty() {
            return Err(Fault::missing("Attributes"));
        }
        if !is_fifo(&queue) && attributes.iter().any(|(name, _)| *name == "FifoQueue") {
            return Err(unknown("FifoQueue"));
        }
        let place = (&*queue.vhost, queue.name.as_str());
        let settings = self.settings(place, is_fifo(&queue), &attributes)?;
        let direct = self.direct(&queue.vhost);
        direct
            .give_queue(&queue.name, settings, Default::default())
            .await?;
        Ok(None)
    }

    pub async fn get_attributes(&self) -> Answer {
        let queue = self.queue()?;
        let names = self.fields().list("AttributeNames")?;
        for name in &names {
            let of_fifo = matches!(rule(name)?, Rule::Flag(_) | Rule::Word(_) | Rule::Fifo);
            if of_fifo && !is_fifo(&queue) {
                return Err(unknown(name));
            }
        }
        let all = names.iter().any(|name| name == "All");
        let wanted = |name: &str| all || names.iter().any(|wanted| wanted == name);
        let known = ATTRIBUTES.iter().filter(|(name, _)| wanted(name));
        let known = known.filter_map(|(name, _)| {
            Some(((*name).to_owned(), Value::from(self.shown(&queue, name)?)))
        });
        let mut attributes: serde_json::Map<String, Value> = known.collect();
        if ATTRIBUTES
            .iter()
            .any(|(name, _)| name.starts_with("Approximate") && wanted(name))
        {
            let stats = self.queues.figures(&queue).await;
            for (name, count) in [
                ("ApproximateNumberOfMessages", stats.ready),
                ("ApproximateNumberOfMessagesNotVisible", stats.unsettled),
                ("ApproximateNumberOfMessagesDelayed", stats.delayed),
            ] {
                if wanted(name) {
                    attributes.insert(name.to_owned(), Value::from(count.to_string()));
                }
            }
        }
        match attributes.is_empty() {
            true => said(json!({})),
            false => said(json!({"Attributes": attributes})),
        }
    }
}
