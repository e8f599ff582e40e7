//! Queue attributes: their valid ranges, and the queue settings that store them.
//!
//! Two of CMQ's restrictions are not enforced: a dead-letter queue may have its own dead-letter queue, and any number of queues may share
//! one.

use std::ops::RangeInclusive;

use serde_json::{Map, Value, json};

use super::error::{self, CmqError};
use super::parameters::range_error;
use super::{ActionResult, CmqCall, empty_response};
use crate::settings::{
    DEAD_LETTER_QUEUE, RECEIVE_LIMIT, number_setting, put_setting, text_setting, text_value,
};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::json_limit::has_too_many_values;
use leveret_topology::QueueRecord;

const DEAD_LETTER_AFTER: &str = "dead-letter-after";
const DEAD_LETTER_POLICY: &str = "deadLetterPolicy";
const RETENTION: &str = "msgRetentionSeconds";
const REWIND: &str = "rewindSeconds";
const RETENTION_S_MAX: u64 = 1_296_000;

/// The range and storage of a numeric attribute.
struct AttributeRule {
    name: &'static str,
    setting: &'static str,
    /// Setting units per attribute unit, such as 1000 for milliseconds per second.
    unit: u64,
    range: RangeInclusive<u64>,
    /// The value for a new queue, if it differs from the broker's default.
    initial: Option<u64>,
    /// The value reported if the setting is absent: the nearest one in range to the queue's actual behaviour.
    when_unset: u64,
}

static RULES: [AttributeRule; 6] = [
    AttributeRule {
        name: "maxMsgHeapNum",
        setting: "max-length",
        unit: 1,
        range: 1_000_000..=1_000_000_000,
        initial: Some(100_000_000),
        when_unset: 1_000_000_000,
    },
    AttributeRule {
        name: "pollingWaitSeconds",
        setting: "polling-wait",
        unit: 1000,
        range: 0..=30,
        initial: None,
        when_unset: 0,
    },
    AttributeRule {
        name: "visibilityTimeout",
        setting: "visibility-timeout",
        unit: 1000,
        range: 1..=43_200,
        initial: None,
        when_unset: 30,
    },
    AttributeRule {
        name: "maxMsgSize",
        setting: MAX_SIZE,
        unit: 1,
        range: 1024..=SIZE_BYTES,
        initial: Some(65_536),
        when_unset: SIZE_BYTES,
    },
    AttributeRule {
        name: RETENTION,
        setting: "retention",
        unit: 1000,
        range: 60..=RETENTION_S_MAX,
        initial: Some(345_600),
        when_unset: RETENTION_S_MAX,
    },
    AttributeRule {
        name: REWIND,
        setting: "rewind",
        unit: 1000,
        range: 0..=RETENTION_S_MAX,
        initial: None,
        when_unset: 0,
    },
];

pub const MAX_SIZE: &str = "max-message-size";
/// The maximum size of one message, and of a batch in total, in bytes.
pub const SIZE_BYTES: u64 = 1 << 20;

fn setting(value: u64) -> AMQPValue {
    AMQPValue::LongLongInt(i64::try_from(value).unwrap_or(i64::MAX))
}

impl AttributeRule {
    /// Returns the attribute's current value for a queue.
    fn value_for(&self, queue: &QueueRecord) -> u64 {
        let value = number_setting(queue, self.setting).map(|value| value.div_ceil(self.unit));
        let value = value.unwrap_or(self.when_unset);
        value.clamp(*self.range.start(), *self.range.end())
    }
}

fn rule(name: &str) -> Option<&'static AttributeRule> {
    RULES.iter().find(|rule| rule.name == name)
}

/// Returns an integer field of `deadLetterPolicy`, which may be written as a string.
fn policy_integer(policy: &Map<String, Value>, key: &str) -> Result<Option<u64>, CmqError> {
    let wrong_type = || CmqError::wrong_type(&format!("{DEAD_LETTER_POLICY}.{key}"));
    match policy.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => text.parse().map(Some).map_err(|_| wrong_type()),
        Some(other) => other.as_u64().map(Some).ok_or_else(wrong_type),
    }
}

fn policy_integer_in(
    policy: &Map<String, Value>,
    key: &str,
    range: RangeInclusive<u64>,
) -> Result<u64, CmqError> {
    let path = format!("{DEAD_LETTER_POLICY}.{key}");
    match policy_integer(policy, key)? {
        None => Err(CmqError::missing(&path)),
        Some(number) if range.contains(&number) => Ok(number),
        Some(_) => Err(range_error(&path, &range)),
    }
}

impl CmqCall {
    /// Converts the request's attributes to queue settings. `queue` is `None` if the queue is being created.
    ///
    /// # Errors
    /// Fails if an attribute is invalid.
    pub fn settings(
        &self,
        name: &str,
        queue: Option<&QueueRecord>,
    ) -> Result<FieldTable, CmqError> {
        let mut settings = FieldTable::default();
        let mut seconds = [RETENTION, REWIND].map(|name| {
            let rule = rule(name)?;
            match queue {
                Some(queue) => Some(rule.value_for(queue)),
                None => rule.initial,
            }
        });
        for rule in &RULES {
            let requested = self.parameters.number(rule.name, rule.range.clone())?;
            let initial = rule.initial.filter(|_| queue.is_none());
            let Some(value) = requested.or(initial) else {
                continue;
            };
            put_setting(&mut settings, rule.setting, setting(value * rule.unit));
            match rule.name {
                // Reject new messages instead of dropping old ones, so that a confirmed message stays in the queue.
                "maxMsgHeapNum" => {
                    put_setting(&mut settings, "overflow", text_value("reject-publish"))
                }
                RETENTION => seconds[0] = Some(value),
                REWIND => seconds[1] = Some(value),
                _ => {}
            }
        }
        let [retention, rewind] = seconds;
        let retention = retention.unwrap_or(RETENTION_S_MAX);
        if rewind.is_some_and(|rewind| rewind > retention) {
            let text = format!("{REWIND} is greater than {RETENTION}, {retention}");
            return Err(CmqError::new(error::REWIND_SECONDS, text));
        }
        if let Some(policy) = self.parameters.text(DEAD_LETTER_POLICY) {
            self.apply_dead_letter_policy(&mut settings, name, retention, policy)?;
        }
        Ok(settings)
    }

    fn apply_dead_letter_policy(
        &self,
        settings: &mut FieldTable,
        name: &str,
        retention: u64,
        policy: &str,
    ) -> Result<(), CmqError> {
        for setting in [DEAD_LETTER_QUEUE, RECEIVE_LIMIT, DEAD_LETTER_AFTER] {
            put_setting(settings, setting, AMQPValue::Void);
        }
        if matches!(policy.trim(), "" | "{}") {
            return Ok(());
        }
        let policy = Some(policy).filter(|policy| !has_too_many_values(policy.as_bytes()));
        let Some(Ok(Value::Object(policy))) = policy.map(serde_json::from_str) else {
            return Err(CmqError::wrong_type(DEAD_LETTER_POLICY));
        };
        let target = policy.get("deadLetterQueue").and_then(Value::as_str);
        let target = target.filter(|target| !target.is_empty());
        let target = target
            .ok_or_else(|| CmqError::missing(&format!("{DEAD_LETTER_POLICY}.deadLetterQueue")))?;
        if target == name {
            let reason = "a queue cannot be its own dead-letter queue";
            return Err(CmqError::out_of_range(DEAD_LETTER_POLICY, reason));
        }
        let target = self.queue_named(target)?;
        put_setting(settings, DEAD_LETTER_QUEUE, text_value(&target.name));
        match policy_integer(&policy, "policy")?.unwrap_or(0) {
            0 => {
                let receives = policy_integer_in(&policy, "maxReceiveCount", 1..=1000)?;
                put_setting(settings, RECEIVE_LIMIT, setting(receives));
            }
            1 => {
                let max_age = retention.saturating_sub(1).min(43_200);
                let age = policy_integer_in(&policy, "maxTimeToLive", 300..=max_age)?;
                put_setting(settings, DEAD_LETTER_AFTER, setting(age * 1000));
            }
            _ => {
                let path = format!("{DEAD_LETTER_POLICY}.policy");
                return Err(CmqError::out_of_range(&path, "it must be 0 or 1"));
            }
        }
        Ok(())
    }

    pub async fn set_attributes(&self) -> ActionResult {
        let queue = self.queue()?;
        let settings = self.settings(&queue.name, Some(&queue))?;
        let direct = self.direct();
        direct
            .update_queue_settings(&queue.name, settings, Default::default())
            .await?;
        empty_response()
    }

    pub async fn get_attributes(&self) -> ActionResult {
        let queue = self.queue()?;
        let attributes = RULES
            .iter()
            .map(|rule| (rule.name.to_owned(), json!(rule.value_for(&queue))));
        let mut attributes: Map<String, Value> = attributes.collect();
        let stats = self.queues.queue_stats(&queue).await;
        let oldest = match stats.ready {
            0 => None,
            _ => self.queues.services.oldest_ready_time(&queue).await,
        };
        let deleted = stats.retained.saturating_sub(stats.ready + stats.unsettled);
        for (name, number) in [
            ("createTime", queue.settings.created.0 / 1000),
            ("lastModifyTime", queue.settings.modified.0 / 1000),
            ("activeMsgNum", stats.ready),
            ("inactiveMsgNum", stats.unsettled),
            ("delayMsgNum", stats.delayed),
            ("minMsgTime", oldest.unwrap_or_default().0 / 1000),
            // SDKs differ in which spelling they read.
            ("rewindmsgNum", deleted),
            ("rewindMsgNum", deleted),
        ] {
            attributes.insert(name.to_owned(), json!(number));
        }
        if let Some(policy) = dead_letter_policy(&queue) {
            attributes.insert(DEAD_LETTER_POLICY.to_owned(), policy);
        }
        Ok(attributes)
    }
}

fn dead_letter_policy(queue: &QueueRecord) -> Option<Value> {
    let target = text_setting(queue, DEAD_LETTER_QUEUE)?;
    Some(match number_setting(queue, DEAD_LETTER_AFTER) {
        Some(ms) => json!({"deadLetterQueue": target, "policy": 1, "maxTimeToLive": ms / 1000}),
        None => {
            let receives = number_setting(queue, RECEIVE_LIMIT);
            json!({"deadLetterQueue": target, "policy": 0, "maxReceiveCount": receives})
        }
    })
}
