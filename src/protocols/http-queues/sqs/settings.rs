//! Queue attributes: their valid values, and the queue settings that store them.
//!
//! An attribute is returned exactly as it was set, so that creating the queue again with the same attributes succeeds. Attributes that have
//! no effect in Leveret (encryption and `Policy`) are stored and returned.

use std::ops::RangeInclusive;

use serde_json::{Value, json};

use super::error::{self, SqsError};
use super::names::FIFO;
use super::policy;
use super::tags::Tags;
use super::{ActionResult, SqsCall, respond_with};
use crate::messages::DEFAULT_VISIBILITY_S;
use crate::settings::{
    REGION, number_setting, parse_switch, put_setting, text_setting, text_value,
};
use leveret_amqp::value::table;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_topology::QueueRecord;

const RETENTION_S: u64 = 345_600;
pub const SIZE_BYTES: u64 = 1 << 20;
/// The prefix of settings that only store text.
const TEXT_PREFIX: &str = "text.";

/// An attribute's valid values, and the setting that stores it.
enum AttributeRule {
    /// Seconds, stored as milliseconds: the setting, the range and the default.
    Seconds(&'static str, RangeInclusive<u64>, u64),
    Bytes(&'static str, RangeInclusive<u64>, u64),
    /// `true` or `false`. FIFO queues only.
    Flag(&'static str),
    /// One of these values, the first by default. FIFO queues only.
    OneOf(&'static [&'static str]),
    /// `true` or `false`, which has no effect.
    StoredFlag,
    /// Any text, which has no effect.
    StoredOnly,
    Fifo,
    Redrive,
    RedriveAllow,
    /// Computed from the queue's state.
    ReadOnly,
}

static ATTRIBUTES: [(&str, AttributeRule); 22] = [
    (
        "VisibilityTimeout",
        AttributeRule::Seconds("visibility-timeout", 0..=43_200, DEFAULT_VISIBILITY_S),
    ),
    ("DelaySeconds", AttributeRule::Seconds("delay", 0..=900, 0)),
    (
        "ReceiveMessageWaitTimeSeconds",
        AttributeRule::Seconds("polling-wait", 0..=20, 0),
    ),
    (
        "MessageRetentionPeriod",
        AttributeRule::Seconds("retention", 60..=1_209_600, 1_209_600),
    ),
    (
        "MaximumMessageSize",
        AttributeRule::Bytes("max-message-size", 1024..=SIZE_BYTES, SIZE_BYTES),
    ),
    ("RedrivePolicy", AttributeRule::Redrive),
    ("RedriveAllowPolicy", AttributeRule::RedriveAllow),
    ("FifoQueue", AttributeRule::Fifo),
    (
        "ContentBasedDeduplication",
        AttributeRule::Flag("content-based-deduplication"),
    ),
    (
        "DeduplicationScope",
        AttributeRule::OneOf(&["queue", "messageGroup"]),
    ),
    (
        "FifoThroughputLimit",
        AttributeRule::OneOf(&["perQueue", "perMessageGroupId"]),
    ),
    ("Policy", AttributeRule::StoredOnly),
    ("KmsMasterKeyId", AttributeRule::StoredOnly),
    ("KmsDataKeyReusePeriodSeconds", AttributeRule::StoredOnly),
    ("SqsManagedSseEnabled", AttributeRule::StoredFlag),
    ("QueueArn", AttributeRule::ReadOnly),
    ("CreatedTimestamp", AttributeRule::ReadOnly),
    ("LastModifiedTimestamp", AttributeRule::ReadOnly),
    ("ApproximateNumberOfMessages", AttributeRule::ReadOnly),
    (
        "ApproximateNumberOfMessagesNotVisible",
        AttributeRule::ReadOnly,
    ),
    (
        "ApproximateNumberOfMessagesDelayed",
        AttributeRule::ReadOnly,
    ),
    ("All", AttributeRule::ReadOnly),
];

/// Returns the default settings of a queue that is created in `region`.
pub fn defaults(region: &str) -> FieldTable {
    let retention = AMQPValue::LongLongInt(RETENTION_S as i64 * 1000);
    table([(REGION, text_value(region)), ("retention", retention)])
}

pub fn is_fifo(queue: &QueueRecord) -> bool {
    queue.name.ends_with(FIFO)
        && matches!(
            queue.setting("message-groups"),
            Some(AMQPValue::Boolean(true))
        )
}

/// Returns whether a queue attribute has this name.
pub fn is_attribute(name: &str) -> bool {
    rule(name).is_ok()
}

fn invalid(name: &str) -> SqsError {
    let text = format!("Invalid value for the parameter {name}.");
    SqsError::new(error::ATTRIBUTE_VALUE, text)
}

fn unknown(name: &str) -> SqsError {
    let text = format!("Unknown Attribute {name:.80}.");
    SqsError::new(error::ATTRIBUTE_NAME, text)
}

fn rule(name: &str) -> Result<&'static AttributeRule, SqsError> {
    let found = ATTRIBUTES.iter().find(|(known, _)| *known == name);
    found.map(|(_, rule)| rule).ok_or_else(|| unknown(name))
}

impl SqsCall {
    /// Converts attributes to the settings of a queue in `vhost`.
    ///
    /// # Errors
    /// Fails for an unknown attribute or an invalid value.
    pub fn settings(
        &self,
        (vhost, queue): (&str, &str),
        fifo: bool,
        attributes: &[(&str, &str)],
    ) -> Result<FieldTable, SqsError> {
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
            let refusal = |why| {
                SqsError::new(
                    error::ATTRIBUTE_VALUE,
                    format!("Invalid value for the parameter {name}: {why}."),
                )
            };
            self.queues
                .options
                .check_protection(name, value)
                .map_err(refusal)?;
            let flag = || parse_switch(value).ok_or_else(|| invalid(name));
            let text_name = || format!("{TEXT_PREFIX}{name}");
            let mut put =
                |setting: &str, value: AMQPValue| put_setting(&mut settings, setting, value);
            match rule(name)? {
                AttributeRule::Seconds(setting, range, _) => {
                    put(setting, AMQPValue::LongLongInt(within(range)? * 1000))
                }
                AttributeRule::Bytes(setting, range, _) => {
                    put(setting, AMQPValue::LongLongInt(within(range)?))
                }
                AttributeRule::Flag(_) | AttributeRule::OneOf(_) if !fifo => {
                    return Err(unknown(name));
                }
                AttributeRule::Flag(setting) => put(setting, AMQPValue::Boolean(flag()?)),
                AttributeRule::OneOf(words) if !words.contains(value) => return Err(invalid(name)),
                AttributeRule::OneOf(_) | AttributeRule::StoredOnly => {
                    put(&text_name(), text_value(value))
                }
                AttributeRule::StoredFlag => put(&text_name(), text_value(&flag()?.to_string())),
                AttributeRule::Fifo if parse_switch(value) == Some(fifo) => {}
                AttributeRule::Fifo => return Err(invalid(name)),
                AttributeRule::Redrive => {
                    self.apply_redrive_policy(&mut settings, (vhost, queue), fifo, value)?
                }
                AttributeRule::RedriveAllow => {
                    policy::check_redrive_allow_policy(value)?;
                    put(&text_name(), text_value(value));
                }
                AttributeRule::ReadOnly => return Err(unknown(name)),
            }
        }
        Ok(settings)
    }

    /// Returns the current value of a queue's attribute, or `None` if it has none. Message counts are not handled here.
    fn attribute_value(&self, queue: &QueueRecord, name: &str) -> Option<String> {
        let fifo = is_fifo(queue);
        match rule(name).ok()? {
            AttributeRule::Seconds(setting, range, default) => {
                let seconds = number_setting(queue, setting).map(|ms| ms.div_ceil(1000));
                let seconds = seconds.unwrap_or(*default);
                Some(seconds.clamp(*range.start(), *range.end()).to_string())
            }
            AttributeRule::Bytes(setting, _, default) => Some(
                number_setting(queue, setting)
                    .unwrap_or(*default)
                    .to_string(),
            ),
            AttributeRule::Flag(setting) if fifo => {
                let flag = matches!(queue.setting(setting), Some(AMQPValue::Boolean(true)));
                Some(flag.to_string())
            }
            AttributeRule::OneOf(words) if fifo => {
                let word = text_setting(queue, &format!("{TEXT_PREFIX}{name}"));
                Some(word.unwrap_or_else(|| words[0].to_owned()))
            }
            AttributeRule::Fifo if fifo => Some("true".to_owned()),
            AttributeRule::Flag(_) | AttributeRule::OneOf(_) | AttributeRule::Fifo => None,
            AttributeRule::StoredOnly | AttributeRule::StoredFlag | AttributeRule::RedriveAllow => {
                text_setting(queue, &format!("{TEXT_PREFIX}{name}"))
            }
            AttributeRule::Redrive => self.redrive_policy(queue),
            AttributeRule::ReadOnly => match name {
                "QueueArn" => Some(self.arn(&queue.vhost, &queue.name)),
                "CreatedTimestamp" => Some((queue.settings.created.0 / 1000).to_string()),
                "LastModifiedTimestamp" => Some((queue.settings.modified.0 / 1000).to_string()),
                _ => None,
            },
        }
    }

    /// Returns the first of these attributes whose value differs from the queue's.
    pub fn first_difference<'a>(
        &self,
        queue: &QueueRecord,
        attributes: &[(&'a str, &str)],
    ) -> Option<&'a str> {
        let same = |name: &str, requested: &str| {
            if name == "FifoQueue" {
                return parse_switch(requested) == Some(is_fifo(queue));
            }
            let current = self.attribute_value(queue, name).unwrap_or_default();
            let read = |text: &str| policy::parse_policy(text);
            current == requested
                || parse_switch(&current)
                    .is_some_and(|current| parse_switch(requested) == Some(current))
                || read(&current).is_some_and(|current| read(requested) == Some(current))
        };
        let mut names = attributes.iter().filter(|(name, value)| !same(name, value));
        names.next().map(|(name, _)| *name)
    }

    pub async fn set_attributes(&self) -> ActionResult {
        let queue = self.queue()?;
        let attributes = self.fields().map("Attributes")?;
        if attributes.is_empty() {
            return Err(SqsError::missing("Attributes"));
        }
        if !is_fifo(&queue) && attributes.iter().any(|(name, _)| *name == "FifoQueue") {
            return Err(unknown("FifoQueue"));
        }
        let widens_scope = attributes
            .iter()
            .any(|(name, value)| *name == "DeduplicationScope" && *value == "queue");
        if widens_scope && is_fifo(&queue) && queue.active_sets().count() > 1 {
            let text = "A partitioned queue cannot have the DeduplicationScope queue. Gather it into one partition first.";
            return Err(SqsError::new(error::ATTRIBUTE_VALUE, text));
        }
        let location = (&*queue.vhost, queue.name.as_str());
        let settings = self.settings(location, is_fifo(&queue), &attributes)?;
        self.update_queue(&queue, settings, Tags::new()).await
    }

    pub async fn get_attributes(&self) -> ActionResult {
        let queue = self.queue()?;
        let names = self.fields().list("AttributeNames")?;
        for name in &names {
            let fifo_only = matches!(
                rule(name)?,
                AttributeRule::Flag(_) | AttributeRule::OneOf(_) | AttributeRule::Fifo
            );
            if fifo_only && !is_fifo(&queue) {
                return Err(unknown(name));
            }
        }
        let all = names.iter().any(|name| name == "All");
        let wanted = |name: &str| all || names.iter().any(|wanted| wanted == name);
        let known = ATTRIBUTES.iter().filter(|(name, _)| wanted(name));
        let known = known.filter_map(|(name, _)| {
            Some((
                (*name).to_owned(),
                Value::from(self.attribute_value(&queue, name)?),
            ))
        });
        let mut attributes: serde_json::Map<String, Value> = known.collect();
        if ATTRIBUTES
            .iter()
            .any(|(name, _)| name.starts_with("Approximate") && wanted(name))
        {
            let stats = self.queues.queue_stats(&queue).await;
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
            true => respond_with(json!({})),
            false => respond_with(json!({"Attributes": attributes})),
        }
    }
}
