//! Queue settings that can change after the declaration, tags, and the creation and modification times.
//!
//! The HTTP APIs change existing queues, yet a client that redeclares a queue with its original arguments must still succeed. The settings
//! are therefore a separate table. A setting overrides the `x-` argument of the same name, and policies limit it as they limit that
//! argument.
//!
//! Only the settings in [`KEYS`] and opaque texts are stored, and both the table and the tags are bounded. The message size, polling wait
//! and delay are enforced by the code that sends and receives for clients.

use std::collections::{BTreeMap, VecDeque};

use crate::command::TopologyReply;
use crate::queue::record::{DeadLetterTarget, QueueKind, QueueRecord};
use crate::table::Table;
use crate::table::{format_value, integer, lookup, text};
use crate::{QueueTable, Version, precondition};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::fields;
use leveret_base::limits::{
    BODY_SIZE_CEILING_BYTES, DELAY_MS_MAX, PARTS_MAX, RECEIVE_LIMIT_MAX, RETENTION_MS_MAX,
    RETENTION_MS_MIN, VISIBILITY_TIMEOUT_MS_MAX,
};
use leveret_base::{BrokerError, ErrorCode, Millis, QueueId, Timestamp};
use leveret_queue::set::DeathReason;

/// Maximum number of tags on a queue. The name and value limits are in bytes, where Amazon counts characters.
const TAGS_MAX: usize = 50;
const TAG_NAME_MAX: usize = 512;
const TAG_VALUE_MAX: usize = 1024;
/// Maximum size of an opaque text setting, in bytes. `TEXTS_MAX` limits their number.
const TEXT_MAX: usize = 32 * 1024;
const TEXTS_MAX: usize = 16;
/// Number of changes remembered for the task that reconfigures the queues' state machines.
const CHANGES_MAX: usize = 1024;

/// Settings with this prefix are stored and returned, and have no effect.
const TEXT_PREFIX: &str = "text.";
const DEAD_LETTER_QUEUE: &str = "dead-letter-queue";
const DEAD_LETTER_AFTER: &str = "dead-letter-after";

#[derive(Clone, Copy)]
enum SettingRule {
    Between(u64, u64),
    Word(&'static [&'static str]),
    Name,
    Flag,
}

/// Every setting with an effect; times are in milliseconds.
const KEYS: &[(&str, SettingRule)] = &[
    (
        "visibility-timeout",
        SettingRule::Between(0, VISIBILITY_TIMEOUT_MS_MAX),
    ),
    ("delay", SettingRule::Between(0, DELAY_MS_MAX)),
    (
        "retention",
        SettingRule::Between(RETENTION_MS_MIN, RETENTION_MS_MAX),
    ),
    ("rewind", SettingRule::Between(0, RETENTION_MS_MAX)),
    ("polling-wait", SettingRule::Between(0, 30_000)),
    (
        "max-message-size",
        SettingRule::Between(1, BODY_SIZE_CEILING_BYTES),
    ),
    ("max-length", SettingRule::Between(0, i64::MAX as u64)),
    (
        "overflow",
        SettingRule::Word(&["drop-head", "reject-publish"]),
    ),
    (DEAD_LETTER_QUEUE, SettingRule::Name),
    (DEAD_LETTER_AFTER, SettingRule::Between(1, RETENTION_MS_MAX)),
    ("receive-limit", SettingRule::Between(1, RECEIVE_LIMIT_MAX)),
    ("deduplication", SettingRule::Between(1, RETENTION_MS_MAX)),
    ("content-based-deduplication", SettingRule::Flag),
    // From feature level 6 on.
    ("max-parts", SettingRule::Between(1, PARTS_MAX)),
];

/// The changeable settings, tags and timestamps of a queue.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct QueueSettings {
    /// By name; [`QueueRecord::setting`] reads one.
    pub values: FieldTable,
    /// Tags, which have no effect on the broker.
    pub tags: BTreeMap<String, String>,
    /// When the queue was declared; 0 if that was below [`ClusterLevel::FOURTH`](leveret_base::ClusterLevel::FOURTH).
    pub created: Timestamp,
    /// When a setting or tag last changed, or else when the queue was declared.
    pub modified: Timestamp,
}

/// A change to a queue's settings and tags, from [`ClusterLevel::FOURTH`](leveret_base::ClusterLevel::FOURTH) on. The reply is `Queue`, or
/// `Failed` with 404 if the queue does not exist and 406 for an invalid value.
#[derive(Clone, Debug, PartialEq)]
pub struct UpdateQueue {
    /// The queue to change.
    pub queue: QueueId,
    /// Settings by name. A void value removes the setting.
    pub values: FieldTable,
    /// Tags by name. `None` removes the tag.
    pub tags: BTreeMap<String, Option<String>>,
}

/// The queues whose settings changed recently, and the number of the last change.
#[derive(Debug, Default)]
pub(crate) struct RecentChanges {
    last: u64,
    queues: VecDeque<QueueId>,
}

impl RecentChanges {
    pub(crate) fn push(&mut self, queue: QueueId) {
        self.last += 1;
        self.queues.push_back(queue);
        if self.queues.len() > CHANGES_MAX {
            self.queues.pop_front();
        }
    }

    pub(crate) fn since(&self, number: u64) -> (u64, Option<Vec<QueueId>>) {
        let Self { last, queues } = self;
        let missed = last.checked_sub(number);
        let missed = missed.and_then(|missed| usize::try_from(missed).ok());
        let first = missed.and_then(|missed| queues.len().checked_sub(missed));
        let changed = first.map(|first| queues.range(first..).copied().collect());
        (*last, changed)
    }
}

/// Validates a setting.
fn check(key: &str, value: &AMQPValue) -> Result<(), String> {
    let word = text(value).and_then(|word| std::str::from_utf8(word).ok());
    if key.starts_with(TEXT_PREFIX) {
        let valid = word.is_some_and(|word| word.len() <= TEXT_MAX);
        let error = || format!("'{key}' must be a string of at most {TEXT_MAX} bytes");
        return valid.then_some(()).ok_or_else(error);
    }
    let Some((_, rule)) = KEYS.iter().find(|(known, _)| *known == key) else {
        return Err(format!("a queue has no setting '{key}'"));
    };
    let (valid, expected) = match rule {
        SettingRule::Between(least, most) => {
            let number = integer(value).and_then(|number| u64::try_from(number).ok());
            let valid = number.is_some_and(|number| (*least..=*most).contains(&number));
            (valid, format!("a number from {least} to {most}"))
        }
        SettingRule::Word(words) => {
            let valid = word.is_some_and(|word| words.contains(&word));
            (valid, format!("one of {}", words.join(", ")))
        }
        SettingRule::Name => {
            let valid = word.is_some_and(|word| (1..=255).contains(&word.len()));
            (valid, "a queue's name".to_owned())
        }
        SettingRule::Flag => (
            matches!(value, AMQPValue::Boolean(_)),
            "true or false".to_owned(),
        ),
    };
    let error = || format!("'{key}' must be {expected}, not {}", format_value(value));
    valid.then_some(()).ok_or_else(error)
}

impl QueueSettings {
    fn number(&self, key: &str) -> Option<u64> {
        let number = lookup(&self.values, key).and_then(integer)?;
        u64::try_from(number).ok()
    }

    fn string(&self, key: &str) -> Option<String> {
        let string = lookup(&self.values, key).and_then(text)?;
        Some(String::from_utf8_lossy(string).into_owned())
    }

    /// Applies a change. On an error `self` may be partly changed, so the caller works on a copy.
    fn change(&mut self, name: &str, change: UpdateQueue) -> Result<(), String> {
        let mut values = self.values.inner().clone();
        for (key, value) in &change.values {
            if matches!(value, AMQPValue::Void) {
                values.remove(key.as_str());
            } else {
                check(key.as_str(), value)?;
                values.insert(key.clone(), value.clone());
            }
        }
        let texts = values
            .keys()
            .filter(|key| key.as_str().starts_with(TEXT_PREFIX));
        if texts.count() > TEXTS_MAX {
            return Err(format!("a queue keeps at most {TEXTS_MAX} texts"));
        }
        self.values = FieldTable::from(values);
        if let (Some(rewind), Some(retention)) = (self.number("rewind"), self.number("retention"))
            && rewind > retention
        {
            return Err(format!(
                "'rewind' ({rewind}) is longer than 'retention' ({retention})"
            ));
        }
        if self.string(DEAD_LETTER_QUEUE).as_deref() == Some(name) {
            return Err("a queue cannot be its own dead-letter queue".to_owned());
        }
        for (tag, value) in change.tags {
            let Some(value) = value else {
                self.tags.remove(&tag);
                continue;
            };
            if !(1..=TAG_NAME_MAX).contains(&tag.len()) || value.len() > TAG_VALUE_MAX {
                return Err(format!(
                    "a tag has a name of 1 to {TAG_NAME_MAX} bytes and a value of at most {TAG_VALUE_MAX}"
                ));
            }
            self.tags.insert(tag, value);
        }
        match self.tags.len() <= TAGS_MAX {
            true => Ok(()),
            false => Err(format!("a queue has at most {TAGS_MAX} tags")),
        }
    }

    /// The dead-letter target, if a setting defines one.
    pub(crate) fn dead_letter(&self) -> Option<DeadLetterTarget> {
        let routing_key = Some(self.string(DEAD_LETTER_QUEUE)?);
        let exchange = String::new();
        Some(DeadLetterTarget {
            exchange,
            routing_key,
        })
    }

    /// The age at which messages are dead-lettered.
    pub(crate) fn dead_letter_after(&self) -> Option<Millis> {
        self.number(DEAD_LETTER_AFTER).map(Millis)
    }
}

impl QueueRecord {
    /// Returns a setting, or else the `x-` argument of the same name. Policies are ignored.
    #[must_use]
    pub fn setting(&self, name: &str) -> Option<&AMQPValue> {
        let argument = || {
            let mut arguments = self.arguments.inner().iter();
            arguments.find_map(|(key, value)| {
                (key.as_str().strip_prefix("x-") == Some(name)).then_some(value)
            })
        };
        lookup(&self.settings.values, name).or_else(argument)
    }

    /// Returns the setting that overrides an `x-` argument, or else the argument.
    pub(crate) fn declared(&self, argument: &str) -> Option<&AMQPValue> {
        let own = argument.strip_prefix("x-");
        let own = own.and_then(|name| lookup(&self.settings.values, name));
        own.or_else(|| lookup(&self.arguments, argument))
    }

    /// The dead-letter target for a reason. A dead-letter queue that was set for the receive limit does not get expired messages.
    #[must_use]
    pub fn dead_letter_for(&self, reason: DeathReason) -> Option<&DeadLetterTarget> {
        let queue_settings = &self.settings;
        let by_count = lookup(&queue_settings.values, DEAD_LETTER_QUEUE).is_some()
            && lookup(&queue_settings.values, DEAD_LETTER_AFTER).is_none();
        let dropped = by_count && reason == DeathReason::Expired;
        self.dead_letter.as_ref().filter(|_| !dropped)
    }
}

impl QueueTable {
    pub(crate) fn update(
        &mut self,
        version: &mut Version,
        now: Timestamp,
        change: UpdateQueue,
    ) -> Result<TopologyReply, BrokerError> {
        let id = change.queue;
        let deleted = || BrokerError::new(ErrorCode::NotFound, "the queue has been deleted");
        let record = self.get(id).ok_or_else(deleted)?;
        if record.kind == QueueKind::Stream && !change.values.inner().is_empty() {
            return Err(precondition("a stream has no settings".to_owned()));
        }
        let mut queue_settings = record.settings.clone();
        queue_settings
            .change(&record.name, change)
            .map_err(precondition)?;
        queue_settings.modified = now;
        let record = self.set_settings(id, queue_settings).ok_or_else(deleted)?;
        self.note_settings_change(id);
        version.bump();
        Ok(TopologyReply::Queue {
            record: Box::new(record),
            created: false,
        })
    }

    /// Replaces a queue's settings, and returns its updated record.
    fn set_settings(&mut self, id: QueueId, queue_settings: QueueSettings) -> Option<QueueRecord> {
        let queue = self.change(id, |queue| {
            queue.settings = queue_settings;
            queue.set_effective(queue.effective.clone());
        })?;
        Some(queue.clone())
    }

    /// Encodes the settings of all queues that have any, for a snapshot.
    pub(crate) fn encode_settings(&self, out: &mut Vec<u8>) {
        let changed = || {
            self.all()
                .filter(|queue| queue.settings != QueueSettings::default())
        };
        changed().count().put(out);
        for queue in changed() {
            queue.id.put(out);
            queue.settings.put(out);
        }
    }

    pub(crate) fn decode_settings(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        for (id, settings) in <Vec<_> as Stored>::get(reader)? {
            self.set_settings(id, settings)
                .ok_or(CodecError::Inconsistent)?;
        }
        Ok(())
    }
}

fields!(UpdateQueue { queue, values as Table, tags });
fields!(QueueSettings { values as Table, tags, created, modified });
