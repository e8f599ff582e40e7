//! A queue's attributes: what each may be, and which of the queue's settings it is.
//!
//! Limits of CMQ's own that are not kept: a dead-letter queue may have one itself, and any number of queues may share it.

use std::ops::RangeInclusive;

use serde_json::{Map, Value, json};

use super::fault::{self, Fault};
use super::{Answer, Call, done};
use crate::given::{DEAD_LETTER_QUEUE, RECEIVE_LIMIT, kept, number, put, word};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_management::api;
use leveret_topology::QueueRecord;

const DEAD_LETTER_AFTER: &str = "dead-letter-after";
const DEAD_LETTER_POLICY: &str = "deadLetterPolicy";
const RETENTION: &str = "msgRetentionSeconds";
const REWIND: &str = "rewindSeconds";
const RETENTION_S_MAX: u64 = 1_296_000;

/// An attribute that is a number.
struct Rule {
    name: &'static str,
    setting: &'static str,
    /// What a setting counts in one of the attribute: milliseconds in a second.
    unit: u64,
    range: RangeInclusive<u64>,
    /// What a new queue is given, if not what any queue has.
    initial: Option<u64>,
    /// What a queue without the setting does, as near as the range comes.
    without: u64,
}

static RULES: [Rule; 6] = [
    Rule {
        name: "maxMsgHeapNum",
        setting: "max-length",
        unit: 1,
        range: 1_000_000..=1_000_000_000,
        initial: Some(100_000_000),
        without: 1_000_000_000,
    },
    Rule {
        name: "pollingWaitSeconds",
        setting: "polling-wait",
        unit: 1000,
        range: 0..=30,
        initial: None,
        without: 0,
    },
    Rule {
        name: "visibilityTimeout",
        setting: "visibility-timeout",
        unit: 1000,
        range: 1..=43_200,
        initial: None,
        without: 30,
    },
    Rule {
        name: "maxMsgSize",
        setting: MAX_SIZE,
        unit: 1,
        range: 1024..=SIZE_BYTES,
        initial: Some(65_536),
        without: SIZE_BYTES,
    },
    Rule {
        name: RETENTION,
        setting: "retention",
        unit: 1000,
        range: 60..=RETENTION_S_MAX,
        initial: Some(345_600),
        without: RETENTION_S_MAX,
    },
    Rule {
        name: REWIND,
        setting: "rewind",
        unit: 1000,
        range: 0..=RETENTION_S_MAX,
        initial: None,
        without: 0,
    },
];

pub const MAX_SIZE: &str = "max-message-size";
/// Bytes of the largest message, and of all of a batch.
pub const SIZE_BYTES: u64 = 1 << 20;

fn setting(value: u64) -> AMQPValue {
    AMQPValue::LongLongInt(i64::try_from(value).unwrap_or(i64::MAX))
}

impl Rule {
    /// The attribute of a queue as it is.
    fn of(&self, queue: &QueueRecord) -> u64 {
        let value = number(queue, self.setting).map(|value| value.div_ceil(self.unit));
        let value = value.unwrap_or(self.without);
        value.clamp(*self.range.start(), *self.range.end())
    }
}

fn rule(name: &str) -> Option<&'static Rule> {
    RULES.iter().find(|rule| rule.name == name)
}

/// `deadLetterPolicy`: a number that may be a text.
fn whole(policy: &Map<String, Value>, key: &str) -> Result<Option<u64>, Fault> {
    let wrong = || Fault::kind(&format!("{DEAD_LETTER_POLICY}.{key}"));
    match policy.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => text.parse().map(Some).map_err(|_| wrong()),
        Some(other) => other.as_u64().map(Some).ok_or_else(wrong),
    }
}

fn within(
    policy: &Map<String, Value>,
    key: &str,
    range: RangeInclusive<u64>,
) -> Result<u64, Fault> {
    let named = format!("{DEAD_LETTER_POLICY}.{key}");
    match whole(policy, key)? {
        None => Err(Fault::missing(&named)),
        Some(number) if range.contains(&number) => Ok(number),
        Some(_) => {
            let why = format!("it is {} to {}", range.start(), range.end());
            Err(Fault::range(&named, &why))
        }
    }
}

impl Call {
    /// The attributes of a request as settings of `queue`, which is there or is to be made.
    ///
    /// # Errors
    /// For what one may not be.
    pub fn settings(&self, name: &str, queue: Option<&QueueRecord>) -> Result<FieldTable, Fault> {
        let mut settings = FieldTable::default();
        let mut seconds = [RETENTION, REWIND].map(|name| {
            let rule = rule(name)?;
            match queue {
                Some(queue) => Some(rule.of(queue)),
                None => rule.initial,
            }
        });
        for rule in &RULES {
            let given = self.parameters.number(rule.name, rule.range.clone())?;
            let initial = rule.initial.filter(|_| queue.is_none());
            let Some(value) = given.or(initial) else {
                continue;
            };
            put(&mut settings, rule.setting, setting(value * rule.unit));
            match rule.name {
                // Whoever was told that a message is in the queue finds it there.
                "maxMsgHeapNum" => put(&mut settings, "overflow", kept("reject-publish")),
                RETENTION => seconds[0] = Some(value),
                REWIND => seconds[1] = Some(value),
                _ => {}
            }
        }
        let [retention, rewind] = seconds;
        let retention = retention.unwrap_or(RETENTION_S_MAX);
        if rewind.is_some_and(|rewind| rewind > retention) {
            let text = format!("{REWIND} is greater than {RETENTION}, {retention}");
            return Err(Fault::new(fault::REWIND_SECONDS, text));
        }
        if let Some(policy) = self.parameters.text(DEAD_LETTER_POLICY) {
            self.dead_letters(&mut settings, name, retention, policy)?;
        }
        Ok(settings)
    }

    fn dead_letters(
        &self,
        settings: &mut FieldTable,
        name: &str,
        retention: u64,
        policy: &str,
    ) -> Result<(), Fault> {
        for setting in [DEAD_LETTER_QUEUE, RECEIVE_LIMIT, DEAD_LETTER_AFTER] {
            put(settings, setting, AMQPValue::Void);
        }
        if matches!(policy.trim(), "" | "{}") {
            return Ok(());
        }
        let Ok(Value::Object(policy)) = serde_json::from_str(policy) else {
            return Err(Fault::kind(DEAD_LETTER_POLICY));
        };
        let target = policy.get("deadLetterQueue").and_then(Value::as_str);
        let target = target.filter(|target| !target.is_empty());
        let target = target
            .ok_or_else(|| Fault::missing(&format!("{DEAD_LETTER_POLICY}.deadLetterQueue")))?;
        if target == name {
            let why = "a queue is not its own dead-letter queue";
            return Err(Fault::range(DEAD_LETTER_POLICY, why));
        }
        let target = self.queue_named(target)?;
        put(settings, DEAD_LETTER_QUEUE, kept(&target.name));
        match whole(&policy, "policy")?.unwrap_or(0) {
            0 => {
                let receives = within(&policy, "maxReceiveCount", 1..=1000)?;
                put(settings, RECEIVE_LIMIT, setting(receives));
            }
            1 => {
                let most = retention.saturating_sub(1).min(43_200);
                let age = within(&policy, "maxTimeToLive", 300..=most)?;
                put(settings, DEAD_LETTER_AFTER, setting(age * 1000));
            }
            _ => {
                let named = format!("{DEAD_LETTER_POLICY}.policy");
                return Err(Fault::range(&named, "it is 0 or 1"));
            }
        }
        Ok(())
    }

    pub async fn set_attributes(&self) -> Answer {
        let queue = self.queue()?;
        let settings = self.settings(&queue.name, Some(&queue))?;
        let direct = self.direct();
        direct
            .give_queue(&queue.name, settings, Default::default())
            .await?;
        done()
    }

    pub async fn get_attributes(&self) -> Answer {
        let queue = self.queue()?;
        let attributes = RULES
            .iter()
            .map(|rule| (rule.name.to_owned(), json!(rule.of(&queue))));
        let mut attributes: Map<String, Value> = attributes.collect();
        let stats = self.queues.figures(&queue).await;
        let oldest = match stats.ready {
            0 => None,
            _ => api::oldest_of(&self.queues.api, &queue).await,
        };
        let deleted = stats.kept.saturating_sub(stats.ready + stats.unsettled);
        for (name, number) in [
            ("createTime", queue.given.created.0 / 1000),
            ("lastModifyTime", queue.given.modified.0 / 1000),
            ("activeMsgNum", stats.ready),
            ("inactiveMsgNum", stats.unsettled),
            ("delayMsgNum", stats.delayed),
            ("minMsgTime", oldest.unwrap_or_default().0 / 1000),
            // One SDK reads the first, another the second.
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
    let target = word(queue, DEAD_LETTER_QUEUE)?;
    Some(match number(queue, DEAD_LETTER_AFTER) {
        Some(ms) => json!({"deadLetterQueue": target, "policy": 1, "maxTimeToLive": ms / 1000}),
        None => {
            let receives = number(queue, RECEIVE_LIMIT);
            json!({"deadLetterQueue": target, "policy": 0, "maxReceiveCount": receives})
        }
    })
}
