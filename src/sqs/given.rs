//! Queues as the APIs make them, and their settings: what an API knows of a queue and AMQP does not.

use std::collections::BTreeMap;

use super::Queues;
use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, FieldTable, LongString, ProtocolError, ShortString};
use leveret_core::Direct;
use leveret_topology::QueueRecord;

/// Where dead letters go, by the queue's name.
pub const DEAD_LETTER_QUEUE: &str = "dead-letter-queue";
/// Receives of a message before it is a dead letter.
pub const RECEIVE_LIMIT: &str = "receive-limit";

/// Takes one setting up.
pub fn put(settings: &mut FieldTable, name: &str, value: AMQPValue) {
    if let Ok(name) = ShortString::try_new(name.to_owned()) {
        settings.insert(name, value);
    }
}

/// A text as a setting; an empty one takes it away.
pub fn kept(text: &str) -> AMQPValue {
    match text {
        "" => AMQPValue::Void,
        text => AMQPValue::LongString(LongString::from(text)),
    }
}

/// A setting that is a number.
pub fn number(queue: &QueueRecord, setting: &str) -> Option<u64> {
    u64::try_from(queue.setting(setting).and_then(as_int)?).ok()
}

/// A setting that is a text.
pub fn word(queue: &QueueRecord, setting: &str) -> Option<String> {
    match queue.setting(setting)? {
        AMQPValue::LongString(text) => Some(String::from_utf8_lossy(text.as_bytes()).into_owned()),
        _ => None,
    }
}

impl Queues {
    /// Makes a durable queue with settings and tags, or none.
    ///
    /// # Errors
    /// As a client would get them.
    pub(super) async fn make(
        &self,
        direct: &Direct,
        name: &str,
        arguments: FieldTable,
        settings: FieldTable,
        tags: BTreeMap<String, Option<String>>,
    ) -> Result<QueueRecord, ProtocolError> {
        direct
            .declare_queue(name.to_owned(), true, false, arguments)
            .await?;
        let given = direct.give_queue(name, settings, tags).await;
        if given.is_err() {
            // A queue without what was asked for is none that was asked for.
            direct.delete_queue(name, false, false).await?;
        }
        given
    }
}
