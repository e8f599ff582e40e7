//! What a queue is given after it was declared: settings of its own, tags, and when it was made and changed.
//!
//! Need: the HTTP APIs change a queue that exists, and whoever declares it again with its arguments still succeeds. Shape: a table
//! beside the arguments; a setting takes the place of the argument `x-` of its name, and policies limit it as they limit that.
//! Invariants: only what [`KEYS`] allows is kept; tables and tags are bounded.
//! Not here: what a queue does about size, polling wait and delay: those who send and receive for clients read them here.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::BufMut;

use super::command::{CodecError, TopologyReply};
use super::record::{DeadLetterTarget, QueueKind, QueueRecord};
use super::table::{get_table, integer, lookup, put_table, show, text};
use super::{Topology, precondition};
use leveret_amqp::{AMQPValue, FieldTable, ProtocolError, ReplyCode};
use leveret_base::coding::{Reader, Writer};
use leveret_base::limits::{
    BODY_SIZE_CEILING_BYTES, DELAY_MS_MAX, RECEIVE_LIMIT_MAX, RETENTION_MS_MAX, RETENTION_MS_MIN,
    VISIBILITY_TIMEOUT_MS_MAX,
};
use leveret_base::{Millis, QueueId};
use leveret_queue::set::DeathReason;

/// Tags of a queue, and the longest name and value, in bytes (Amazon: characters).
const TAGS_MAX: usize = 50;
const TAG_NAME_MAX: usize = 512;
const TAG_VALUE_MAX: usize = 1024;
/// Bytes of one text that is only kept, and how many there may be.
const TEXT_MAX: usize = 32 * 1024;
const TEXTS_MAX: usize = 16;
/// Changes that are remembered for whoever tells the queues' machines.
const CHANGES_MAX: usize = 1024;

/// What begins so is kept and given back, and has no effect.
const TEXT: &str = "text.";
const DEAD_LETTER_QUEUE: &str = "dead-letter-queue";
const DEAD_LETTER_AFTER: &str = "dead-letter-after";

#[derive(Clone, Copy)]
enum Rule {
    Between(u64, u64),
    Word(&'static [&'static str]),
    Name,
    Flag,
}

/// Every setting with an effect; times are in milliseconds.
const KEYS: &[(&str, Rule)] = &[
    (
        "visibility-timeout",
        Rule::Between(0, VISIBILITY_TIMEOUT_MS_MAX),
    ),
    ("delay", Rule::Between(0, DELAY_MS_MAX)),
    (
        "retention",
        Rule::Between(RETENTION_MS_MIN, RETENTION_MS_MAX),
    ),
    ("rewind", Rule::Between(0, RETENTION_MS_MAX)),
    ("polling-wait", Rule::Between(0, 30_000)),
    (
        "max-message-size",
        Rule::Between(1, BODY_SIZE_CEILING_BYTES),
    ),
    ("max-length", Rule::Between(0, i64::MAX as u64)),
    ("overflow", Rule::Word(&["drop-head", "reject-publish"])),
    (DEAD_LETTER_QUEUE, Rule::Name),
    (DEAD_LETTER_AFTER, Rule::Between(1, RETENTION_MS_MAX)),
    ("receive-limit", Rule::Between(1, RECEIVE_LIMIT_MAX)),
    ("deduplication", Rule::Between(1, RETENTION_MS_MAX)),
    ("content-based-deduplication", Rule::Flag),
];

/// See the module's head.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Given {
    /// By name; [`QueueRecord::setting`] reads one.
    pub settings: FieldTable,
    /// For people and their tools.
    pub tags: BTreeMap<String, String>,
    /// When the queue was declared; 0 if that was below [`ClusterLevel::FOURTH`](leveret_base::ClusterLevel::FOURTH).
    pub created: Millis,
    /// When a setting or tag was changed last, or it was declared.
    pub modified: Millis,
}

/// A change of what a queue was given, from [`ClusterLevel::FOURTH`](leveret_base::ClusterLevel::FOURTH) on.
/// `Queue`, or `Failed`: 404 without the queue, 406 for what may not be.
#[derive(Clone, Debug, PartialEq)]
pub struct GiveQueue {
    /// Which.
    pub queue: QueueId,
    /// Settings by name; void ones are taken away.
    pub settings: FieldTable,
    /// Tags by name; `None` is taken away.
    pub tags: BTreeMap<String, Option<String>>,
}

/// Queues whose settings changed, the last of them with the number of the change.
#[derive(Debug, Default)]
pub(super) struct Changes {
    last: u64,
    queues: VecDeque<QueueId>,
}

impl Changes {
    fn note(&mut self, queue: QueueId) {
        self.last += 1;
        self.queues.push_back(queue);
        if self.queues.len() > CHANGES_MAX {
            self.queues.pop_front();
        }
    }
}

/// Whether a setting may be so.
fn check(key: &str, value: &AMQPValue) -> Result<(), String> {
    let word = text(value).and_then(|word| std::str::from_utf8(word).ok());
    if key.starts_with(TEXT) {
        let fits = word.is_some_and(|word| word.len() <= TEXT_MAX);
        let wrong = || format!("'{key}' is a text of at most {TEXT_MAX} bytes");
        return fits.then_some(()).ok_or_else(wrong);
    }
    let Some((_, rule)) = KEYS.iter().find(|(known, _)| *known == key) else {
        return Err(format!("a queue has no setting '{key}'"));
    };
    let (fits, expected) = match rule {
        Rule::Between(least, most) => {
            let number = integer(value).and_then(|number| u64::try_from(number).ok());
            let fits = number.is_some_and(|number| (*least..=*most).contains(&number));
            (fits, format!("a number from {least} to {most}"))
        }
        Rule::Word(words) => {
            let fits = word.is_some_and(|word| words.contains(&word));
            (fits, format!("one of {}", words.join(", ")))
        }
        Rule::Name => {
            let fits = word.is_some_and(|word| (1..=255).contains(&word.len()));
            (fits, "a queue's name".to_owned())
        }
        Rule::Flag => (
            matches!(value, AMQPValue::Boolean(_)),
            "true or false".to_owned(),
        ),
    };
    let wrong = || format!("'{key}' is {expected}, not {}", show(value));
    fits.then_some(()).ok_or_else(wrong)
}

impl Given {
    fn number(&self, key: &str) -> Option<u64> {
        let number = lookup(&self.settings, key).and_then(integer)?;
        u64::try_from(number).ok()
    }

    fn word(&self, key: &str) -> Option<String> {
        let word = lookup(&self.settings, key).and_then(text)?;
        Some(String::from_utf8_lossy(word).into_owned())
    }

    /// Takes a change over, if all of it may be.
    fn change(&mut self, name: &str, change: GiveQueue) -> Result<(), String> {
        let mut settings = self.settings.inner().clone();
        for (key, value) in &change.settings {
            if matches!(value, AMQPValue::Void) {
                settings.remove(key.as_str());
            } else {
                check(key.as_str(), value)?;
                settings.insert(key.clone(), value.clone());
            }
        }
        let texts = settings.keys().filter(|key| key.as_str().starts_with(TEXT));
        if texts.count() > TEXTS_MAX {
            return Err(format!("a queue keeps at most {TEXTS_MAX} texts"));
        }
        self.settings = FieldTable::from(settings);
        if let (Some(rewind), Some(retention)) = (self.number("rewind"), self.number("retention"))
            && rewind > retention
        {
            return Err(format!(
                "'rewind' ({rewind}) is longer than 'retention' ({retention})"
            ));
        }
        if self.word(DEAD_LETTER_QUEUE).as_deref() == Some(name) {
            return Err("a queue is not its own dead-letter queue".to_owned());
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

    /// Where its dead letters go, if that is a setting.
    pub(super) fn dead_letter(&self) -> Option<DeadLetterTarget> {
        let routing_key = Some(self.word(DEAD_LETTER_QUEUE)?);
        let exchange = String::new();
        Some(DeadLetterTarget {
            exchange,
            routing_key,
        })
    }

    /// After which time messages are dead letters.
    pub(super) fn dead_letter_after(&self) -> Option<Millis> {
        self.number(DEAD_LETTER_AFTER).map(Millis)
    }
}

impl QueueRecord {
    /// A setting of its own, or the argument whose place it takes; policies do not count.
    #[must_use]
    pub fn setting(&self, name: &str) -> Option<&AMQPValue> {
        let argument = || {
            let mut arguments = self.arguments.inner().iter();
            arguments.find_map(|(key, value)| {
                (key.as_str().strip_prefix("x-") == Some(name)).then_some(value)
            })
        };
        lookup(&self.given.settings, name).or_else(argument)
    }

    /// What was declared as `x-…`, or the setting that takes its place.
    pub(super) fn declared(&self, argument: &str) -> Option<&AMQPValue> {
        let own = argument.strip_prefix("x-");
        let own = own.and_then(|name| lookup(&self.given.settings, name));
        own.or_else(|| lookup(&self.arguments, argument))
    }

    /// Where a message goes that died so. A dead-letter queue that was given for what was received too often does not get what
    /// only became too old.
    #[must_use]
    pub fn dead_letter_for(&self, reason: DeathReason) -> Option<&DeadLetterTarget> {
        let given = &self.given;
        let by_count = lookup(&given.settings, DEAD_LETTER_QUEUE).is_some()
            && lookup(&given.settings, DEAD_LETTER_AFTER).is_none();
        let dropped = by_count && reason == DeathReason::Expired;
        self.dead_letter.as_ref().filter(|_| !dropped)
    }
}

impl Topology {
    pub(super) fn give_queue(
        &mut self,
        now: Millis,
        change: GiveQueue,
    ) -> Result<TopologyReply, ProtocolError> {
        let id = change.queue;
        let gone = || ProtocolError::new(ReplyCode::NotFound, "the queue has been deleted");
        let record = self.queues.get(&id).ok_or_else(gone)?;
        if record.kind == QueueKind::Stream && !change.settings.inner().is_empty() {
            return Err(precondition("a stream has no settings".to_owned()));
        }
        let mut given = record.given.clone();
        given.change(&record.name, change).map_err(precondition)?;
        given.modified = now;
        let record = self.put_given(id, given).ok_or_else(gone)?;
        self.given_changes.note(id);
        self.changed();
        Ok(TopologyReply::Queue {
            record: Box::new(record),
            created: false,
        })
    }

    /// The queue as it is with what it is given.
    fn put_given(&mut self, id: QueueId, given: Given) -> Option<QueueRecord> {
        let queue = Arc::make_mut(self.queues.get_mut(&id)?);
        queue.given = given;
        queue.set_effective(queue.effective.clone());
        match queue.takes_once() {
            true => self.once.insert(id),
            false => self.once.remove(&id),
        };
        Some(queue.clone())
    }

    /// Queues whose settings changed after the change of this number, and the number of the last; `None`: more than are
    /// remembered. Not kept in snapshots.
    #[must_use]
    pub fn given_since(&self, number: u64) -> (u64, Option<Vec<QueueId>>) {
        let Changes { last, queues } = &self.given_changes;
        let missed = last.checked_sub(number);
        let missed = missed.and_then(|missed| usize::try_from(missed).ok());
        let first = missed.and_then(|missed| queues.len().checked_sub(missed));
        let changed = first.map(|first| queues.range(first..).copied().collect());
        (*last, changed)
    }

    /// Queues that were given anything, for a snapshot.
    pub(super) fn put_all_given(&self, out: &mut Vec<u8>) {
        let given = |queue: &&QueueRecord| queue.given != Given::default();
        out.put_varint(self.queues().filter(given).count() as u64);
        for queue in self.queues().filter(given) {
            let given = &queue.given;
            out.put_varint(queue.id.0);
            put_table(out, &given.settings);
            out.put_varint(given.tags.len() as u64);
            for (tag, value) in &given.tags {
                out.put_blob(tag.as_bytes());
                out.put_blob(value.as_bytes());
            }
            out.put_varint(given.created.0);
            out.put_varint(given.modified.0);
        }
    }

    pub(super) fn get_all_given(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        for _ in 0..reader.varint()? {
            let id = QueueId(reader.varint()?);
            let mut given = Given {
                settings: get_table(reader)?,
                ..Given::default()
            };
            for _ in 0..reader.varint()? {
                given.tags.insert(reader.text()?, reader.text()?);
            }
            given.created = Millis(reader.varint()?);
            given.modified = Millis(reader.varint()?);
            self.put_given(id, given).ok_or(CodecError::Inconsistent)?;
        }
        Ok(())
    }
}

impl GiveQueue {
    pub(super) fn encode(&self, out: &mut impl BufMut) {
        out.put_varint(self.queue.0);
        put_table(out, &self.settings);
        out.put_varint(self.tags.len() as u64);
        for (tag, value) in &self.tags {
            out.put_blob(tag.as_bytes());
            out.put_flag(value.is_some());
            if let Some(value) = value {
                out.put_blob(value.as_bytes());
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let queue = QueueId(reader.varint()?);
        let settings = get_table(reader)?;
        let mut tags = BTreeMap::new();
        for _ in 0..reader.varint()? {
            let tag = reader.text()?;
            let value = match reader.flag()? {
                true => Some(reader.text()?),
                false => None,
            };
            tags.insert(tag, value);
        }
        Ok(Self {
            queue,
            settings,
            tags,
        })
    }
}
